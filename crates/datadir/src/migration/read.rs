//! Inspects a data directory of upstream etcd without modifying it.
//!
//! The database gives the state up to its last applied entry, and the log must continue from there.
//! Either may be behind the other: a snapshot from the leader may not be installed yet, a power
//! failure may have cost the end of the log, or an operator may have put a snapshot file in place.
//! Each case is resolved, or rejected with a remedy.
//!
//! [`read()`] changes nothing. Only the methods of its result write, once the caller has decided to
//! migrate.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Rejection;
use super::members::{self, History, Lists};
use super::snap_file;
use super::v2_keys::V2Keys;
use etcd_base::disk::{Access, Disk, DiskFile};
use etcd_base::pb::raftpb::{ConfState, Entry};
use etcd_base::types::RestoreId;
use etcd_core::membership::{Member, Membership};
use etcd_storage::bbolt::{BboltError, File, Offline, has_sha256};
use etcd_storage::store::{
    Bucket, Checkpoint, Edit, Imported, Importer, StoreError, applied_index, link_path, staging_dir,
};
use etcd_storage::wal::{self, Metadata, Recovered, Wal, WalError, WalSnapshot};

/// The name of the bucket of revisions.
const KEY_BUCKET: &str = "key";
/// The latest minor version of 3 whose data is understood.
const NEWEST_MINOR: u64 = 7;
const BEFORE_3_4: &str = "3.3 or older";
/// etcd 3.4 allows a single learner, and its database does not say who votes.
const LEARNERS_MAX: usize = 1;

/// The new database needs up to this fraction more space than upstream's, with a fixed minimum.
const OVERHEAD_DIVISOR: u64 = 2;
const SPACE_BYTES_MIN: u64 = 1 << 20;

/// What a directory holds.
#[derive(Debug)]
pub enum Found {
    /// No data of etcd.
    Nothing,
    /// A database without content. The state of the member follows from its log, if it has one.
    Unused(V2Keys),
    Member(Box<UpstreamMember>),
}

impl Found {
    /// Rejects data with keys of the v2 API, unless they may be dropped.
    pub fn check_v2_keys(&self, may_drop: bool) -> Result<(), Rejection> {
        match self {
            Self::Nothing => Ok(()),
            Self::Unused(v2_keys) => v2_keys.check(may_drop),
            Self::Member(member) => member.check_v2_keys(may_drop),
        }
    }
}

/// A member of upstream etcd.
#[derive(Debug)]
pub struct UpstreamMember {
    pub metadata: Metadata,
    /// The minor version of the etcd that it belonged to, such as `3.5`.
    pub version: String,
    /// The file with its state.
    pub database: PathBuf,
    file: File,
    /// Index and term of the last entry whose effects the database has.
    pub applied: (u64, u64),
    /// The last entry in the log.
    pub last_index: u64,
    /// If the log ends before the database: the snapshot record from which it can be read.
    log_start: Option<WalSnapshot>,
    /// Voters and learners as of the last applied entry.
    pub conf_state: ConfState,
    /// The voters and learners with their names and addresses.
    pub members: Vec<Member>,
    removed: BTreeSet<u64>,
    v2_keys: V2Keys,
    /// Why the database, if it is a snapshot file, may not be a state that the log has led to.
    doubt: Option<&'static str>,
    /// What the new data does not have, or has corrected, in sentences.
    pub notes: Vec<String>,
}

/// Locks a directory against other etcd processes until the result is dropped. `None`: there is no
/// log.
pub fn lock(
    disk: &dyn Disk,
    member_dir: &Path,
    wal_dir: &Path,
) -> Result<Option<Box<dyn DiskFile>>, Rejection> {
    let names = disk.names(wal_dir).unwrap_or_default();
    let Some(last) = names.iter().rfind(|name| name.ends_with(".wal")) else {
        return Ok(None);
    };
    let path = wal_dir.join(last);
    let file = disk.open(&path, Access::Write);
    let file = file.map_err(Rejection::io("open", &path, member_dir))?;
    match file.try_lock() {
        Ok(true) => Ok(Some(file)),
        Ok(false) => Err(Rejection::InUse(member_dir.to_owned())),
        Err(error) => Err(Rejection::io("lock", &path, member_dir)(error)),
    }
}

/// Reads the data of a stopped etcd. While it runs, the result may be an error.
pub fn read(disk: &dyn Disk, member_dir: &Path, wal_dir: &Path) -> Result<Found, Rejection> {
    let snap_dir = member_dir.join("snap");
    let path = snap_dir.join("db");
    let is_absent = match disk.names(&snap_dir) {
        Ok(names) => !names.iter().any(|name| name == "db"),
        Err(error) => [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()),
    };
    if is_absent {
        return Ok(Found::Nothing);
    }
    let mut database = Database::open(disk, path, member_dir)?;
    if !wal::exists(disk, wal_dir).map_err(|error| log_error(error, member_dir))? {
        // etcd creates the file before it knows whether it may join a cluster.
        return if database.is_unused()? {
            Ok(Found::Unused(V2Keys::default()))
        } else {
            Err(Rejection::LogMissing {
                database: database.path,
                wal_dir: wal_dir.to_owned(),
            })
        };
    }
    let log = Log::new(disk, wal_dir, member_dir, database.applied)?;
    let newest = log.newest(u64::MAX).cloned().unwrap_or_default();
    // Only a snapshot file ends with a checksum, and only this server makes the link.
    let size = disk
        .open(&database.path, Access::Read)
        .and_then(|it| it.size());
    let size = size.map_err(Rejection::io("read", &database.path, member_dir))?;
    let is_placed = has_sha256(size) || link_path(member_dir).is_symlink();
    if newest.index > database.applied {
        match database.received(disk, &newest, member_dir) {
            Err(Rejection::SnapshotMissing { .. }) if is_placed => {
                let start = log.newest(database.applied);
                if start.is_none_or(|start| log.read(start).is_err()) {
                    return Err(database.unrelated("it is older than the log"));
                }
            }
            received => database = received?,
        }
    }
    if database.applied == 0 {
        return if database.has_keys()? {
            Err(Rejection::IndexMissing(database.path))
        } else {
            // Writes through the v2 API do not advance the index of etcd 3.4.
            let mut v2_keys = V2Keys::default();
            v2_keys.follow(&log.read(&WalSnapshot::default())?.entries);
            Ok(Found::Unused(v2_keys))
        };
    }
    member(&log, database, is_placed, &snap_dir).map(|member| Found::Member(Box::new(member)))
}

/// `is_placed`: an operator has put the database there, so it says nothing about what the log
/// should have.
fn member(
    log: &Log<'_>,
    database: Database,
    is_placed: bool,
    snap_dir: &Path,
) -> Result<UpstreamMember, Rejection> {
    let applied = database.applied;
    let start = log.newest(applied).cloned().unwrap_or_default();
    let mut recovered = log.read(&start)?;
    let last_index = (recovered.entries.last()).map_or(start.index, |entry| entry.index);
    let reached = applied.max(recovered.hard_state.commit);
    let is_alone = |conf_state: &ConfState| {
        conf_state.voters == [log.metadata.node_id.0] && conf_state.learners.is_empty()
    };
    let commit = recovered.hard_state.commit;
    let term_at = |index| {
        let entry = recovered.entries.iter().find(|entry| entry.index == index);
        entry
            .map(|entry| entry.term)
            .or((index == start.index).then_some(start.term))
    };
    // The end of the log can get lost in a power failure. A single member loses nothing if its
    // database has all of it: no peer depends on the log indices.
    let mut is_log_behind = applied > last_index
        && applied >= commit
        && database.conf_state.as_ref().is_some_and(is_alone);
    let is_restored = log
        .metadata
        .restore_id
        .is_some_and(RestoreId::is_of_snapshot);
    let offline = database.file.offline().map_err(Rejection::Database)?;
    // `etcdutl snapshot save` applies the whole log. The files of earlier releases have no marker.
    let may_be_uncommitted = applied > commit.max(start.index)
        && (offline.is_some() || term_at(applied) == Some(database.term));
    let doubt = if is_restored && !database.is_snapshot_file() {
        Some(
            "it may predate the restore of this cluster (if upstream etcd was the last to run on these files, remove 1.tmp from the WAL directory instead)",
        )
    } else if is_restored {
        // Indexes and terms begin again with a restore.
        Some("it may predate the restore of this cluster")
    } else if database.conf_state.as_ref().is_some_and(is_alone) {
        None
    } else if offline == Some(Offline::Rescued) {
        Some("it was rescued from a damaged database and may lack data")
    } else {
        may_be_uncommitted.then_some("it may include uncommitted writes")
    };
    let doubt = doubt.filter(|_| {
        is_restored && wal::requires_restore_id(log.disk, log.wal_dir)
            || database.is_snapshot_file()
    });
    if is_placed && !is_log_behind && database.term > 0 && term_at(applied) != Some(database.term) {
        if applied <= commit || term_at(commit.max(start.index)) > Some(database.term) {
            return Err(database.unrelated("it contradicts the log"));
        }
        if is_restored {
            return Err(database.unrelated("it may predate the restore of this cluster"));
        }
        // It counts as a snapshot from the leader.
        is_log_behind = commit <= last_index;
        recovered.entries.retain(|entry| entry.index <= commit);
    }
    if reached > last_index && !is_log_behind {
        return Err(Rejection::LogTooShort {
            last: last_index,
            reached,
        });
    }
    let term = if applied == start.index {
        start.term
    } else {
        (recovered.entries.iter())
            .find(|entry| entry.index == applied)
            .map_or(database.term, |entry| entry.term)
    };
    let version = database.version()?;
    let is_noted = database.storage_version.is_some();
    let (done, tail) = recovered.entries.split_at(
        recovered
            .entries
            .partition_point(|entry| entry.index <= applied),
    );
    // etcd 3.4 and its `snapshot restore` keep the configuration only in the `.snap` file. They do
    // not update what later versions have recorded in the database, which then describes an earlier
    // membership or another cluster.
    let marked = start.conf_state.clone().filter(|it| !it.voters.is_empty());
    let is_marked_by_3_4 = start.index > 0 && marked.is_none();
    // Any cluster has version 3.0 until all of its founders have started.
    let is_run_by_3_4 = !is_log_behind
        && database.is_cluster_older_than(5)?
        && (is_marked_by_3_4 || !database.is_cluster_older_than(1)?);
    let marked = marked
        .or_else(|| Some(snap_file::read(log.disk, snap_dir, start.index, start.term)?.conf_state));
    // Changes may be among the entries that the log has lost.
    let marked = marked.as_ref().filter(|_| !is_log_behind);
    let stored = database
        .conf_state
        .as_ref()
        .filter(|_| !is_run_by_3_4 || start.index > 0 && marked.is_none())
        .map(|stored| members::configuration(stored, marked, done).clone());
    let tail = tail.to_vec();

    let learners_max = match &stored {
        Some(_) => usize::MAX,
        None => LEARNERS_MAX,
    };
    let (history, v2_keys) = match log.history(recovered, &start, applied, snap_dir) {
        Some((file, entries)) => {
            let mut v2_keys = file
                .as_ref()
                .map(|file| file.v2_keys.clone())
                .unwrap_or_default();
            v2_keys.follow(&entries);
            let mut history = History::new(file, learners_max);
            history.follow(entries.iter().take_while(|entry| entry.index <= applied));
            (Some(history), v2_keys)
        }
        None => (None, V2Keys::default()),
    };
    let conf_state = match (stored, &history) {
        (Some(conf_state), _) => conf_state,
        (None, Some(history)) => history.conf_state(),
        (None, None) => {
            let reason = "the newest .snap file is missing or damaged";
            return Err(Rejection::Members(reason.to_owned()));
        }
    };
    if !conf_state.voters_outgoing.is_empty() || !conf_state.learners_next.is_empty() {
        return Err(Rejection::Members(
            "a joint configuration change was in progress".to_owned(),
        ));
    }
    let listed = database.members()?;
    let lists = Lists {
        log: history.as_ref().map(|history| &history.membership),
        database: &listed.0,
        // The storage version survives a restore, whichever etcd runs afterwards.
        is_log_right: !is_noted || is_marked_by_3_4 || database.is_cluster_older_than(6)?,
    };
    let members = lists
        .members(&conf_state)
        .map_err(|id| Rejection::Members(format!("no peer URL is recorded for member {id}")))?;
    if !is_noted && history.is_none() && members.len() > 1 {
        let reason = "the newest .snap file is missing or damaged, and the database of this version can be outdated";
        return Err(Rejection::Members(reason.to_owned()));
    }
    let mut removed = listed.1;
    removed.extend(history.iter().flat_map(|history| &history.removed));
    // Those whose removal follows in the log are still members, or may not have been added yet.
    let (added_later, removed_later) = members::changed_by(&tail);
    removed
        .retain(|id| !removed_later.contains(id) && !members.iter().any(|member| member.id == *id));
    let metadata = log.metadata;
    let own = metadata.node_id;
    // 3.4 may not have noted yet that the member was added.
    if !members.iter().any(|member| member.id == own.0) && !added_later.contains(&own.0) {
        return Err(Rejection::Removed(own));
    }
    let mut notes = lists.differences(&members);
    if is_log_behind {
        notes.push(format!(
            "the log ends at entry {last_index}, behind the database: it continues after entry {applied}"
        ));
    }
    notes.extend(v2_keys.note());
    if version == BEFORE_3_4 {
        notes.push(
            "there is no rollback to that version, and its members must all be stopped and migrated together. Its TLS settings \
             can mean something else here: run etcd config check first"
                .to_owned(),
        );
    }
    Ok(UpstreamMember {
        metadata,
        version,
        database: database.path,
        file: database.file,
        applied: (applied, term),
        last_index,
        log_start: is_log_behind.then_some(start),
        conf_state,
        members,
        removed,
        v2_keys,
        doubt,
        notes,
    })
}

impl UpstreamMember {
    /// Builds this server's database. It is not installed yet.
    pub fn import(&self, importer: &Importer) -> Result<Imported, StoreError> {
        let edit = Edit {
            without: vec![Bucket::Members, Bucket::MembersRemoved],
            then: Some(Checkpoint {
                applied_index: self.applied.0,
                applied_term: self.applied.1,
                conf_state: self.conf_state.clone(),
                buckets: members::rows(&self.members, &self.removed),
                ..Checkpoint::default()
            }),
        };
        let imported = importer.import(&self.file, &edit)?;
        if let Some(restore_id) = self.metadata.restore_id.filter(|id| id.is_of_snapshot()) {
            imported.set_restore_id(restore_id)?;
        }
        Ok(imported)
    }

    /// Makes the log continue after the database, if it ends earlier. No other process may have the
    /// log open.
    pub fn extend_log(&self, disk: &Arc<dyn Disk>, wal_dir: &Path) -> Result<(), WalError> {
        let Some(start) = &self.log_start else {
            return Ok(());
        };
        let (index, term) = self.applied;
        let options = wal::Options::default();
        let (mut wal, recovered) = Wal::open(disk.clone(), wal_dir, start, options)?;
        let mut hard_state = recovered.hard_state;
        hard_state.commit = index;
        hard_state.term = hard_state.term.max(term);
        wal.append_snapshot(index, term, &self.conf_state)?;
        wal.append(Some(&hard_state), &[])?;
        wal.sync().map(drop)
    }

    /// Writes the `.snap` file for the record of [`UpstreamMember::extend_log`], if any. Tools
    /// cannot read the log from an earlier one.
    pub fn write_snap_file(&self, disk: &dyn Disk, snap_dir: &Path) -> std::io::Result<()> {
        let (index, term) = self.applied;
        if self.log_start.is_none() || snap_file::read(disk, snap_dir, index, term).is_some() {
            return Ok(());
        }
        let members = Membership::from_iter(self.members.iter().cloned()).to_tree();
        snap_file::write(
            disk,
            snap_dir,
            self.applied,
            self.conf_state.clone(),
            members,
        )
    }

    /// Rejects a snapshot file that may not belong with the log, unless the operator forces a new
    /// cluster.
    pub fn check_snapshot(&self, is_forced: bool) -> Result<(), Rejection> {
        match self.doubt {
            Some(reason) if !is_forced => Err(Rejection::Unverified {
                database: self.database.clone(),
                reason,
            }),
            _ => Ok(()),
        }
    }

    /// Rejects data with keys of the v2 API, unless they may be dropped.
    pub fn check_v2_keys(&self, may_drop: bool) -> Result<(), Rejection> {
        self.v2_keys.check(may_drop)
    }

    /// Rejects a file system without space for the new database.
    pub fn check_space(&self, disk: &dyn Disk, member_dir: &Path) -> Result<(), Rejection> {
        let directory = &staging_dir(member_dir);
        let Some(free_bytes) = disk.free_bytes(directory) else {
            return Ok(());
        };
        let needed_bytes = |pages: u64| {
            let content_bytes = pages.saturating_mul(self.file.page_bytes());
            let needed_bytes = content_bytes.saturating_add(content_bytes / OVERHEAD_DIVISOR);
            needed_bytes.max(SPACE_BYTES_MIN)
        };
        if needed_bytes(self.file.high_water_pages()) <= free_bytes {
            return Ok(());
        }
        // Unused pages are not migrated, but finding them means reading everything.
        let pages = self.file.pages_in_use().map_err(Rejection::Database)?;
        match needed_bytes(pages) {
            needed_bytes if needed_bytes > free_bytes => Err(Rejection::Space {
                directory: directory.to_owned(),
                needed_bytes,
                free_bytes,
            }),
            _ => Ok(()),
        }
    }
}

/// A log with its snapshot records.
struct Log<'a> {
    disk: &'a dyn Disk,
    wal_dir: &'a Path,
    member_dir: &'a Path,
    metadata: Metadata,
    /// The snapshot records from which a member can start.
    marks: Vec<WalSnapshot>,
}

impl<'a> Log<'a> {
    /// `applied` is the last entry in the database: it is committed, even if the log does not say
    /// so yet.
    fn new(
        disk: &'a dyn Disk,
        wal_dir: &'a Path,
        member_dir: &'a Path,
        applied: u64,
    ) -> Result<Self, Rejection> {
        let failed = |error| log_error(error, member_dir);
        let mut marks = wal::valid_snapshots(disk, wal_dir).map_err(failed)?;
        marks.extend(wal::newest_snapshot(disk, wal_dir, applied).map_err(failed)?);
        let mut log = Self {
            disk,
            wal_dir,
            member_dir,
            metadata: Metadata::default(),
            marks,
        };
        let newest = log.newest(u64::MAX).cloned().unwrap_or_default();
        log.metadata = log.read(&newest)?.metadata;
        Ok(log)
    }

    /// The latest snapshot record up to an entry.
    fn newest(&self, index: u64) -> Option<&WalSnapshot> {
        let marks = self.marks.iter().filter(|mark| mark.index <= index);
        marks.max_by_key(|mark| mark.index)
    }

    fn read(&self, from: &WalSnapshot) -> Result<Recovered, Rejection> {
        let read = wal::read(self.disk, self.wal_dir, from);
        read.map_err(|error| log_error(error, self.member_dir))
    }

    /// The newest `.snap` file up to the entry `applied`, or nothing if the log is complete, and
    /// the entries after it. `recovered` are the contents of the log after `start`.
    fn history(
        &self,
        recovered: Recovered,
        start: &WalSnapshot,
        applied: u64,
        snap_dir: &Path,
    ) -> Option<(Option<snap_file::SnapFile>, Vec<Entry>)> {
        let mut marks: Vec<_> = (self.marks.iter())
            .filter(|mark| mark.index <= applied)
            .collect();
        marks.sort_by_key(|mark| std::cmp::Reverse(mark.index));
        let mut recovered = Some(recovered);
        for mark in marks {
            let file = match mark.index {
                0 => None,
                index => Some(snap_file::read(self.disk, snap_dir, index, mark.term)),
            };
            if matches!(file, Some(None)) {
                continue;
            }
            let log = if mark.index == start.index {
                recovered.take()
            } else {
                self.read(mark).ok()
            };
            return Some((file.flatten(), log?.entries));
        }
        None
    }
}

fn log_error(error: WalError, member_dir: &Path) -> Rejection {
    match error {
        WalError::Io {
            operation,
            path,
            source,
        } => Rejection::io(operation, &path, member_dir)(source),
        error => Rejection::Log(error),
    }
}

/// etcd's database file.
struct Database {
    path: PathBuf,
    file: File,
    /// The last applied entry; 0 if the file does not name one.
    applied: u64,
    /// The term of the last applied entry; 0 in files of etcd 3.4.
    term: u64,
    conf_state: Option<ConfState>,
    /// The storage version, recorded since etcd 3.6.
    storage_version: Option<String>,
}

impl Database {
    fn open(disk: &dyn Disk, path: PathBuf, member_dir: &Path) -> Result<Self, Rejection> {
        let file = File::open(disk, &path).map_err(|error| match error {
            BboltError::Io { error, .. } => {
                let error = std::io::Error::new(error.kind(), error.to_string());
                Rejection::io("read", &path, member_dir)(error)
            }
            error => Rejection::Database(error),
        })?;
        let mut this = Self {
            applied: applied_index(&file)?,
            term: 0,
            conf_state: None,
            storage_version: None,
            path,
            file,
        };
        let mut meta = Vec::new();
        this.visit(Bucket::Meta, |key, value| {
            meta.push((key.to_vec(), value.to_vec()));
            Some(())
        })?;
        for (key, value) in meta {
            let malformed = || this.malformed(&key);
            match key.as_slice() {
                b"term" => {
                    let bytes = value.as_slice().try_into().map_err(|_| malformed())?;
                    this.term = u64::from_be_bytes(bytes);
                }
                b"confState" => {
                    let conf_state = serde_json::from_slice(&value);
                    this.conf_state = Some(conf_state.map_err(|_| malformed())?);
                }
                b"storageVersion" => {
                    this.storage_version = Some(String::from_utf8_lossy(&value).into_owned());
                }
                _ => {}
            }
        }
        Ok(this)
    }

    /// Whether it is a snapshot file on which no etcd has run.
    fn is_snapshot_file(&self) -> bool {
        has_sha256(self.file.file_bytes()) && self.file.verify_sha256().is_ok()
    }

    fn unrelated(&self, reason: &'static str) -> Rejection {
        let database = self.path.clone();
        Rejection::Unrelated { database, reason }
    }

    /// The database of a snapshot from the leader, which replaces this one.
    fn received(
        &self,
        disk: &dyn Disk,
        snapshot: &WalSnapshot,
        member_dir: &Path,
    ) -> Result<Self, Rejection> {
        let name = format!("{:016x}.snap.db", snapshot.index);
        let path = self.path.with_file_name(name);
        let mut received = match Self::open(disk, path.clone(), member_dir) {
            Err(Rejection::Io { error, .. }) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(Rejection::SnapshotMissing {
                    database: self.path.clone(),
                    applied: self.applied,
                    index: snapshot.index,
                    missing: path,
                });
            }
            opened => opened?,
        };
        // It is the state as of the snapshot, whatever 3.4 has noted in it.
        received.applied = received.applied.max(snapshot.index);
        Ok(received)
    }

    /// Passes all rows of a bucket to `row`, which returns `None` for an invalid one.
    fn visit(
        &self,
        bucket: Bucket,
        mut row: impl FnMut(&[u8], &[u8]) -> Option<()>,
    ) -> Result<(), Rejection> {
        let found = self.file.find_bucket(bucket.name());
        let Some(found) = found.map_err(Rejection::Database)? else {
            return Ok(());
        };
        let mut rows = self.file.rows(&found);
        while let Some((key, value)) = rows.next().map_err(Rejection::Database)? {
            row(key, value).ok_or_else(|| self.malformed(key))?;
        }
        Ok(())
    }

    fn malformed(&self, key: &[u8]) -> Rejection {
        Rejection::Row {
            database: self.path.clone(),
            row: String::from_utf8_lossy(key).into_owned(),
        }
    }

    fn has_keys(&self) -> Result<bool, Rejection> {
        let found = self.file.find_bucket(KEY_BUCKET);
        let Some(found) = found.map_err(Rejection::Database)? else {
            return Ok(false);
        };
        let mut rows = self.file.rows(&found);
        Ok(rows.next().map_err(Rejection::Database)?.is_some())
    }

    /// Whether no member has ever stored anything in it.
    fn is_unused(&self) -> Result<bool, Rejection> {
        let (members, _) = self.members()?;
        Ok(self.applied == 0 && members.members().next().is_none() && !self.has_keys()?)
    }

    /// The members, and the IDs of removed ones.
    fn members(&self) -> Result<(Membership, BTreeSet<u64>), Rejection> {
        let mut members = Membership::default();
        let mut removed = BTreeSet::new();
        self.visit(Bucket::Members, |key, value| {
            members.restore(Bucket::Members, key, value)
        })?;
        self.visit(Bucket::MembersRemoved, |key, _| {
            let id = std::str::from_utf8(key).ok()?;
            removed.insert(u64::from_str_radix(id, 16).ok()?);
            Some(())
        })?;
        Ok((members, removed))
    }

    /// Whether the cluster version is below this minor version of 3.
    fn is_cluster_older_than(&self, minor: u64) -> Result<bool, Rejection> {
        let mut cluster = Membership::default();
        self.visit(Bucket::Cluster, |key, value| {
            cluster.restore(Bucket::Cluster, key, value)
        })?;
        let version = cluster.version().map(semver::Version::parse);
        Ok(matches!(version, Some(Ok(it)) if (it.major, it.minor) < (3, minor)))
    }

    /// The minor version of the etcd that wrote it.
    fn version(&self) -> Result<String, Rejection> {
        let Some(noted) = &self.storage_version else {
            // Any cluster has version 3.0 until all of its founders have started.
            let is_before_3_4 = self.is_cluster_older_than(4)? && !self.is_cluster_older_than(1)?;
            let version = match self.term {
                0 if is_before_3_4 => BEFORE_3_4,
                0 => "3.4",
                _ => "3.5",
            };
            return Ok(version.to_owned());
        };
        let mut numbers = noted.split('.').map(str::parse::<u64>);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(3)), Some(Ok(minor))) if minor <= NEWEST_MINOR => Ok(format!("3.{minor}")),
            _ => Err(Rejection::TooNew(noted.clone())),
        }
    }
}
