//! Reads the state of a member that is stopped or dead, without changing its files.
//!
//! The database is only a checkpoint, so the log is replayed on it. As with `--force-new-cluster`,
//! every entry counts as committed: the commit index in the log lags behind what was acknowledged.
//!
//! Corruption, or a log that lacks entries, is an error. With `--omit-damaged`, a copy of what is
//! readable is used instead, and each omission is logged. The replay then ends before the first
//! entry whose outcome depends on lost data.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::bump::{database_revision, upstream_revision};
use crate::latest_state::MemberRevision;
use crate::scratch::private_scratch;
use etcd_archive::Replay;
use etcd_archive::storage::ScratchDirectory;
use etcd_base::disk::{RealDisk, ScratchDisk, follow_links};
use etcd_base::pb::authpb::User;
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::BoxError;
use etcd_cli::Flag;
use etcd_core::auth::ROOT;
use etcd_core::machine::{Fatal, Request};
use etcd_core::mvcc::MvccError;
use etcd_datadir::pairing::{self, Mismatch};
use etcd_platform::logging::{Line, log};
use etcd_storage::bbolt::Offline;
use etcd_storage::store::{
    self, Bucket, BucketRow, Frozen, Loaded, Remains, RevisionRow, Store, StoreError, shown_key,
};
use etcd_storage::wal::{self, WalError};
use prost::Message;

pub(super) const OMIT_DAMAGED: Flag = Flag::bool(
    "omit-damaged",
    "rescue a corrupt member: omit and list corrupt values, and replay its WAL only up to the first corruption",
)
.beyond();

/// Number of keys that an error names.
const NAMED_KEYS_MAX: usize = 20;

pub(super) struct Files {
    pub(super) database: PathBuf,
    pub(super) wal_dir: Option<PathBuf>,
    pub(super) omit_damaged: bool,
    /// Otherwise a log that ends before the database, as in a copy of a running member, is ignored.
    pub(super) needs_log: bool,
}

pub(super) struct ReplayedState {
    pub(super) frozen: Frozen,
    pub(super) revision: i64,
    /// Has the copy of a corrupt database.
    scratch: Option<ScratchDirectory>,
}

impl ReplayedState {
    pub(super) fn kind(&self) -> Offline {
        if self.scratch.is_some() {
            Offline::Rescued
        } else {
            Offline::Replayed
        }
    }
}

struct OpenedDatabase {
    store: Store,
    loaded: Loaded,
    corrupt: Vec<RevisionRow>,
    scratch: Option<ScratchDirectory>,
    /// Its revision, if the log has been replayed already or cannot be.
    final_revision: Option<i64>,
}

/// The revision of a stopped member's database, which is committed, unlike the end of its log.
/// `None`: its files cannot be read, which is a common reason for a restore.
pub(crate) fn applied_revision(member_dir: &Path, wal_dir: &Path) -> Option<MemberRevision> {
    let metadata = wal::metadata(&RealDisk, wal_dir).ok()?;
    let revision = if Store::exists(&RealDisk, member_dir) {
        database_revision(member_dir)?
    } else {
        upstream_revision(member_dir)?
    };
    Some(MemberRevision {
        member: "this host's member".to_owned(),
        cluster_id: metadata.cluster_id,
        origin: metadata.origin.map(|origin| origin.cluster_id),
        revision,
    })
}

/// Like [`applied_revision`], with the entries that a crash has left in the log only. A single
/// voter has committed all of them.
pub fn committed_revision(member_dir: &Path, wal_dir: &Path) -> Option<MemberRevision> {
    let applied = applied_revision(member_dir, wal_dir)?;
    let replayed = || {
        let (store, loaded) =
            Store::open_copy(&RealDisk, &store::locate(&RealDisk, member_dir)).ok()?;
        let log = wal::salvage(
            &RealDisk,
            wal_dir,
            (loaded.applied_index, loaded.applied_term),
        )
        .ok()?
        .log;
        let (mut entries, is_alone) = (log.entries, loaded.conf_state.voters.len() <= 1);
        entries.retain(|entry| {
            entry.index > loaded.applied_index && (is_alone || entry.index <= log.hard_state.commit)
        });
        entries.first()?;
        Some(replay(store, &loaded, &entries).ok()?.1)
    };
    Some(MemberRevision {
        revision: replayed().unwrap_or(applied.revision),
        ..applied
    })
}

/// Why an intact log does not continue the database.
#[derive(Debug, thiserror::Error)]
enum MissingEntries {
    #[error("it starts after entry {0}")]
    StartsAfter(u64),
    #[error("it is older, and its entries after {0} are uncommitted")]
    UncommittedAfter(u64),
    #[error("it ends at entry {last}, before entry {required}")]
    EndsEarly { last: u64, required: u64 },
}

impl Files {
    /// A database, with the log beside it if it is in a member's directory.
    pub(super) fn beside(database: &Path, omit_damaged: bool) -> Result<Self, BoxError> {
        let path = std::path::absolute(database)?;
        let is_own = |member_dir: &&Path| {
            [
                store::database_path(member_dir),
                store::link_path(member_dir),
                store::staged_path(member_dir),
            ]
            .contains(&path)
        };
        let wal_dir = path.ancestors().find(is_own).map(|it| it.join("wal"));
        let has_log = wal_dir.as_ref().map(|dir| wal::exists(&RealDisk, dir));
        Ok(Self {
            database: database.to_owned(),
            wal_dir: has_log.transpose()?.filter(|it| *it).and(wal_dir),
            omit_damaged,
            needs_log: false,
        })
    }

    /// A corrupt database is first copied to a temporary directory in `scratch`.
    pub(super) fn read(&self, scratch: &Path) -> Result<ReplayedState, BoxError> {
        let mut opened = self.open(&self.database, scratch)?;
        let received = store::received_path(&follow_links(&self.database));
        let marked = self
            .wal_dir
            .as_ref()
            .and_then(|dir| wal::last_snapshot(&RealDisk, dir).ok()?);
        let marked = marked.map_or(0, |mark| mark.index);
        // The member ended while it installed a snapshot from the leader.
        if marked > opened.loaded.applied_index
            && opened.final_revision.is_none()
            && received.exists()
        {
            opened = self.open(&received, scratch)?;
        }
        let OpenedDatabase {
            store,
            loaded,
            corrupt,
            scratch,
            final_revision,
        } = opened;
        let entries = match &self.wal_dir {
            _ if final_revision.is_some() => Vec::new(),
            Some(wal_dir) => self.entries(wal_dir, &loaded)?,
            None => {
                let line = Line::warn(
                    "restoring a database without its WAL: unless its member was stopped cleanly, the last seconds of changes are \
                     missing. etcdutl snapshot save --data-dir includes them",
                );
                log(line.with("revision", loaded.current_revision()));
                Vec::new()
            }
        };
        let (store, revision) = if entries.is_empty() {
            (store, final_revision.unwrap_or(loaded.current_revision()))
        } else {
            replay(store, &loaded, &entries)?
        };
        for row in &corrupt {
            log(
                Line::warn("omitted a damaged value: its key is deleted as of that revision")
                    .with("key", shown_key(&row.key))
                    .with("revision", row.revision.main),
            );
        }
        let omitted: BTreeSet<_> = corrupt.iter().map(|row| row.revision).collect();
        Ok(ReplayedState {
            frozen: store.frozen()?.omitting(omitted),
            revision,
            scratch,
        })
    }

    fn open(&self, path: &Path, scratch: &Path) -> Result<OpenedDatabase, BoxError> {
        let failure = match Store::open_copy(&RealDisk, path) {
            // A defragmentation leaves no trace of a corrupt value but its row.
            Ok((store, loaded)) => match store.frozen()?.hash() {
                Ok(_) => {
                    return Ok(OpenedDatabase {
                        store,
                        loaded,
                        corrupt: Vec::new(),
                        scratch: None,
                        final_revision: None,
                    });
                }
                Err(error) => error,
            },
            Err(error @ StoreError::Torn { .. }) if self.omit_damaged => error,
            Err(
                error @ StoreError::Torn {
                    has_corrupt_blocks: true,
                    ..
                },
            ) => error,
            Err(error) => return Err(error.into()),
        };
        match Remains::read(&RealDisk, path) {
            Ok(remains) if self.omit_damaged => self.rescue(remains, scratch),
            Err(error) if self.omit_damaged => {
                let error = error.without_remedy();
                Err(
                    format!("nothing can be rescued: {error}. Use another member or a backup")
                        .into(),
                )
            }
            Ok(remains) if !remains.corrupt.is_empty() => {
                Err(name_keys(path, &remains.corrupt).into())
            }
            Ok(_) => {
                let failure = failure.without_remedy();
                Err(format!("{failure}. Or add --omit-damaged to rescue what is readable").into())
            }
            Err(_) => Err(failure.into()),
        }
    }

    fn rescue(&self, mut remains: Remains, scratch: &Path) -> Result<OpenedDatabase, BoxError> {
        // Otherwise it would count as a database from before the restore.
        if let Some(wal_dir) = self.wal_dir.as_ref().filter(|_| remains.has_lost_ids()) {
            let restore_id = wal::metadata(&RealDisk, wal_dir)
                .ok()
                .and_then(|it| it.restore_id);
            remains.loaded.restore_id = restore_id.filter(|id| id.is_of_snapshot());
        }
        let copy = |remains: &Remains| -> Result<_, BoxError> {
            let directory = private_scratch(scratch);
            let directory = directory.map_err(|failure| failure.message.unwrap_or_default())?;
            let store = remains.copy_to(Arc::new(ScratchDisk), directory.path())?;
            Ok((store, directory))
        };
        let opened = |remains: Remains, (store, directory), final_revision| OpenedDatabase {
            store,
            loaded: remains.loaded,
            corrupt: remains.corrupt,
            scratch: Some(directory),
            final_revision,
        };
        let revision = remains.loaded.current_revision();
        if remains.may_be_outdated && self.continuation(&remains.loaded).is_none() {
            return Err(format!(
                "nothing can be rescued: the database may have lost its last checkpoint. It has one at revision {revision}, but \
                 only an intact WAL could add what came later. Check --wal-dir, or use another member or a backup"
            )
            .into());
        }
        if remains.is_searched {
            let text =
                "the header of the database is damaged: using its newest complete checkpoint";
            log(Line::warn(text).with("revision", revision));
        }
        let is_partial = remains.lost_rows + remains.lost_changes > 0;
        if is_partial
            && let Some(earlier) = remains.earlier()?
            && let Some(entries) = self.continuation(&earlier.loaded)
        {
            let (store, directory) = copy(&earlier)?;
            let (store, reached) = replay(store, &earlier.loaded, &entries)?;
            let last_index = entries
                .last()
                .map_or(earlier.loaded.applied_index, |it| it.index);
            if reached >= revision && last_index >= remains.loaded.applied_index {
                // Its index is among the lost rows, and these changes raise no revision.
                if remains.lost_ranges.iter().any(|it| it.0 == Bucket::Meta) {
                    log(Line::warn(
                        "if the WAL was copied before the database, the last changes of users, roles and leases may be missing: \
                         check etcdctl auth status after a restore",
                    ));
                }
                log(Line::warn(
                    "the last checkpoint is damaged: rebuilt it from an earlier one and the WAL",
                ));
                return Ok(opened(earlier, (store, directory), Some(reached)));
            }
        }
        let final_revision = is_partial.then_some(revision);
        if is_partial {
            report_lost_rows(&remains);
            keep_closed(&mut remains);
        }
        let copied = copy(&remains)?;
        Ok(opened(remains, copied, final_revision))
    }

    /// The entries after a checkpoint, if the log is intact and has them all.
    fn continuation(&self, loaded: &Loaded) -> Option<Vec<Entry>> {
        let (wal_dir, applied) = (self.wal_dir.as_ref()?, loaded.applied_index);
        if pairing::mismatch(&RealDisk, wal_dir, loaded)
            .ok()?
            .is_some()
        {
            return None;
        }
        self.read_log(wal_dir, (applied, loaded.applied_term))
            .ok()?
            .ok()
    }

    /// The entries that the database has not applied.
    fn entries(&self, wal_dir: &Path, loaded: &Loaded) -> Result<Vec<Entry>, BoxError> {
        let applied = loaded.applied_index;
        let mismatch = |reason: &dyn std::fmt::Display| {
            format!(
                "the log in {} does not continue the database: {reason}. Check --wal-dir, or add --omit-damaged to do without the \
                 latest changes",
                wal_dir.display(),
            )
        };
        if let Some(other) = pairing::mismatch(&RealDisk, wal_dir, loaded)? {
            let other = match other {
                Mismatch::Cluster => "cluster than the database",
                Mismatch::Restore => "restore",
            };
            let wal_dir = wal_dir.display();
            return Err(format!(
                "the log in {wal_dir} belongs to another {other}: check --wal-dir"
            )
            .into());
        }
        let reason = match self.read_log(wal_dir, (applied, loaded.applied_term)) {
            Ok(Ok(entries)) => return Ok(entries),
            Ok(Err(missing)) => missing.to_string(),
            Err(WalError::Corrupt { path, offset, what }) => {
                format!("{} is damaged at offset {offset}: {what}", path.display())
            }
            Err(WalError::MissingSegment { missing, .. }) => {
                format!("the segment {missing} is missing")
            }
            Err(error @ WalError::NotFound { .. }) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        if !self.omit_damaged {
            return Err(mismatch(&reason).into());
        }
        let entries = match wal::salvage(&RealDisk, wal_dir, (applied, loaded.applied_term)) {
            Err(WalError::NotFound { .. }) => Vec::new(),
            salvaged => salvaged?.log.entries,
        };
        let last = entries.last().map_or(applied, |entry| entry.index);
        log(Line::warn("omitted the damaged part of the WAL: later changes are lost, even if they were acknowledged")
            .with("last-entry", last)
            .with("error", reason));
        Ok(entries)
    }

    /// The inner error says which entries are missing.
    fn read_log(
        &self,
        wal_dir: &Path,
        (applied, applied_term): (u64, u64),
    ) -> Result<Result<Vec<Entry>, MissingEntries>, WalError> {
        let read = wal::newest_snapshot(&RealDisk, wal_dir, applied).and_then(|start| {
            let read = |start| Ok((wal::read_with_end(&RealDisk, wal_dir, &start)?, start));
            start.map(read).transpose()
        });
        let (mut recovered, last, is_torn) = match read {
            Ok(None) => return Ok(Err(MissingEntries::StartsAfter(applied))),
            Ok(Some(((log, is_torn), start))) => {
                let last = log.entries.last().map_or(start.index, |it| it.index);
                (log, last, is_torn)
            }
            Err(error) if error.is_corruption() => {
                let salvaged = wal::salvage(&RealDisk, wal_dir, (applied, applied_term))?;
                salvaged.loss.map_or(Ok(()), Err)?;
                log(
                    Line::warn("skipped a damaged part of the WAL that the database has applied")
                        .with("error", error.without_remedy()),
                );
                (salvaged.log, salvaged.last_index, false)
            }
            Err(error) => return Err(error),
        };
        let commit = recovered.hard_state.commit;
        let found = recovered.entries.iter().find(|it| it.index == applied);
        if recovered.is_superseded((applied, applied_term), found.map(|it| it.term)) {
            if self.needs_log {
                return Ok(Err(MissingEntries::UncommittedAfter(commit)));
            }
            recovered.entries.clear();
        }
        let required = if self.needs_log {
            applied.max(commit)
        } else {
            commit
        };
        if last < required {
            return Ok(Err(MissingEntries::EndsEarly { last, required }));
        }
        let is_replaced = |mark: &&wal::WalSnapshot| {
            let has_it = |entry: &Entry| (entry.index, entry.term) == (mark.index, mark.term);
            (applied + 1..=commit).contains(&mark.index) && !recovered.entries.iter().any(has_it)
        };
        if let Some(mark) = recovered.snapshots.iter().find(is_replaced) {
            return Ok(Err(MissingEntries::StartsAfter(mark.index)));
        }
        if is_torn {
            log(Line::warn(
                "the WAL ends with an incomplete write. After a crash, that write was never acknowledged; if the directory is a \
                 copy, the copy may have been interrupted and the snapshot lacks the later changes",
            ));
        }
        recovered.entries.retain(|entry| entry.index > applied);
        Ok(Ok(recovered.entries))
    }
}

/// Returns the database and its revision.
fn replay(store: Store, loaded: &Loaded, entries: &[Entry]) -> Result<(Store, i64), BoxError> {
    let mut replay = Replay::resume(store, loaded)?;
    let mut replayed = 0;
    for entry in entries {
        // Only a rescue has corrupt values. A guess at this write's outcome could make all later
        // ones wrong.
        if let Err(error) = replay.apply_entry(entry, Request::of_entry(entry)) {
            let Some(Fatal::Storage(MvccError::Store(StoreError::DamagedRecord { .. }))) =
                error.downcast_ref()
            else {
                return Err(error);
            };
            log(Line::warn("omitted the end of the WAL, which depends on a damaged value: later changes are lost")
                .with("last-entry", entry.index - 1));
            break;
        }
        replayed += 1_u64;
    }
    let revision = replay.revision();
    log(Line::info("replayed the log on the database")
        .with("database-revision", loaded.current_revision())
        .with("revision", revision)
        .with("entries", replayed));
    Ok((replay.finish()?, revision))
}

/// Enables authentication if its state is lost. That needs the user root, who gets no password:
/// only a certificate with that name, which had full access before, still has it.
fn keep_closed(remains: &mut Remains) {
    let enabled = BucketRow::auth_enabled();
    if remains.may_have_lost(enabled.bucket, &enabled.key) {
        log(Line::warn(
            "the state of authentication is lost, so it is enabled. If it was disabled, use etcdutl snapshot restore --disable-auth",
        ));
        remains.loaded.buckets.push(enabled);
    }
    let is_enabled = remains
        .loaded
        .buckets
        .iter()
        .any(BucketRow::is_auth_enabled);
    if is_enabled && remains.may_have_lost(Bucket::AuthUsers, ROOT.as_bytes()) {
        log(Line::warn(
            "the password of root is lost. Without a client certificate for root, use etcdutl snapshot restore --disable-auth, \
             then etcdctl user passwd root and etcdctl auth enable",
        ));
        let root = User {
            name: ROOT.into(),
            roles: vec![ROOT.into()],
            ..User::default()
        };
        remains.loaded.buckets.push(BucketRow {
            bucket: Bucket::AuthUsers,
            key: ROOT.into(),
            value: root.encode_to_vec().into(),
        });
    }
    let rows = &mut remains.loaded.buckets;
    rows.sort_by(|a, b| (a.bucket.name(), &a.key).cmp(&(b.bucket.name(), &b.key)));
}

fn report_lost_rows(remains: &Remains) {
    for (first, last) in remains.lost_revisions() {
        let last = last.map_or("the last".to_owned(), |it| it.to_string());
        log(Line::warn(
            "omitted changes whose keys are unknown: those keys are missing, have an earlier value, or are no longer deleted. \
             Prefer another member or a backup; otherwise restore with --bump-revision",
        ).with("revisions", format!("among {first} to {last}")));
    }
    for (bucket, keys) in &remains.lost_ranges {
        let effect = match bucket {
            Bucket::Auth => "authentication is enabled, unless it is known to be disabled",
            Bucket::AuthRoles | Bucket::AuthUsers => "add them again",
            Bucket::Lease => "keys that were attached to them no longer expire",
            Bucket::Meta => "history may be compacted up to the last revision",
            Bucket::Alarm => "these alarms are off",
            Bucket::Cluster | Bucket::Members | Bucket::MembersRemoved => {
                "none: a restore replaces them"
            }
        };
        log(Line::warn("omitted the rows of a damaged page")
            .with("bucket", bucket.name().to_owned())
            .with("keys", keys.clone())
            .with("effect", effect.to_owned()));
    }
    // The outcome of a write depends on leases and permissions.
    log(Line::warn(
        "omitted the WAL, which cannot be replayed without those rows: changes after this revision are lost. There are none if \
         the member was stopped cleanly",
    )
    .with("omitted-rows", remains.lost_rows + remains.lost_changes)
    .with("revision", remains.loaded.current_revision()));
}

fn name_keys(path: &Path, corrupt: &[RevisionRow]) -> String {
    let named = corrupt.iter().take(NAMED_KEYS_MAX);
    let mut named: Vec<_> = named
        .map(|row| {
            format!(
                "{:?} at revision {}",
                shown_key(&row.key),
                row.revision.main
            )
        })
        .collect();
    if corrupt.len() > NAMED_KEYS_MAX {
        named.push(format!("and {} more", corrupt.len() - NAMED_KEYS_MAX));
    }
    format!(
        "{} has damaged values: {}. Use another member or a backup, or add --omit-damaged to rescue everything else. If the file \
         was copied while its member ran, use another copy",
        path.display(),
        named.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::raftpb::HardState;
    use etcd_storage::wal::{Metadata, Options, Wal};

    #[test]
    fn the_entries_of_a_deposed_leader_are_not_replayed_on_a_newer_database() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        let options = Options {
            segment_bytes: 4096,
            sync: true,
        };
        let mut wal = Wal::create(Arc::new(RealDisk), dir, Metadata::default(), options).unwrap();
        let entries = [(1, 1), (2, 3), (3, 3)].map(|(index, term)| Entry {
            index,
            term,
            ..Entry::default()
        });
        wal.append(
            Some(&HardState {
                term: 3,
                vote: 0,
                commit: 1,
            }),
            &entries,
        )
        .unwrap();
        wal.sync().unwrap();
        let read = |applied_term, needs_log, omit_damaged| {
            let files = Files {
                database: PathBuf::new(),
                wal_dir: None,
                omit_damaged,
                needs_log,
            };
            let loaded = Loaded {
                applied_index: 2,
                applied_term,
                ..Loaded::default()
            };
            files.entries(dir, &loaded).map(|entries| entries.len())
        };
        assert_eq!(read(3, true, false).unwrap(), 1);
        for term in [2, 4] {
            let error = read(term, true, false).unwrap_err().to_string();
            assert!(error.contains("add --omit-damaged"), "{error}");
            assert_eq!(read(term, true, true).unwrap(), 0);
            assert_eq!(read(term, false, false).unwrap(), 0);
        }
    }
}
