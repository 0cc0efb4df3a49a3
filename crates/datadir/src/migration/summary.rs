//! Reads a member's identity from its WAL and `.snap` files, in both formats. The member may be
//! running: nothing is locked.

use std::path::Path;
use std::sync::Arc;

use super::members::History;
use super::snap_file;
use etcd_base::disk::{Disk, RealDisk};
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_base::types::{BoxError, MemberId, RestoreId};
use etcd_core::machine::{Command, Request, V2Change};
use etcd_core::membership::Membership;
use etcd_storage::store::{self, Bucket, Rescue};
use etcd_storage::wal::{self, LogTailer, Recovered, WalError, WalSnapshot};

#[derive(Debug)]
pub struct StoredMember {
    pub member_id: MemberId,
    /// The membership as of the last entry in the WAL.
    pub membership: Membership,
    /// As of the last entry that is known to be committed. The commit index on disk may lag.
    pub committed: Membership,
    /// Whether it has always been alone and no client has written to it, like the member that the
    /// package starts.
    pub is_unused: bool,
    /// Index and term of the last entry in the WAL.
    pub last_entry: (u64, u64),
    /// When the last request in the WAL was proposed, since 1970. Upstream etcd does not record
    /// that.
    pub last_request_milliseconds: Option<u64>,
}

fn last_request_milliseconds(entries: &[Entry]) -> Option<u64> {
    Some(
        entries
            .iter()
            .rev()
            .find_map(Request::of_entry)?
            .header
            .time_milliseconds,
    )
    .filter(|it| *it > 0)
}

/// `None`: there is no WAL. `learners_max` is the member's setting: the log also has the additions
/// that it made fail.
pub fn summarize(
    disk: &dyn Disk,
    member_dir: &Path,
    wal_dir: &Path,
    learners_max: usize,
) -> Result<Option<StoredMember>, BoxError> {
    if !wal::exists(disk, wal_dir)? {
        return Ok(None);
    }
    let mut marks = wal::valid_snapshots(disk, wal_dir)?;
    marks.sort_by_key(|mark| mark.index);
    let snap_dir = member_dir.join("snap");
    let newest = marks.into_iter().rev().find_map(|mark| {
        let file = snap_file::read(disk, &snap_dir, mark.index, mark.term)?;
        Some((mark, Some(file)))
    });
    let (mark, file) = newest.unwrap_or((WalSnapshot::default(), None));
    let log = wal::read(disk, wal_dir, &mark)?;
    let mut history = History::new(file, learners_max);
    let committed = history.follow_past(&log.entries, log.hard_state.commit);
    let (member_id, mut membership) = (log.metadata.node_id, history.membership);
    // The membership has seen only the removals after the `.snap` file.
    for id in &history.removed {
        membership.restore(Bucket::MembersRemoved, format!("{id:x}").as_bytes(), b"");
    }
    let is_restored = log
        .metadata
        .restore_id
        .is_some_and(|id| id != RestoreId::default());
    let is_alone =
        membership.members().map(|it| it.id).eq([member_id.0]) && history.removed.is_empty();
    Ok(Some(StoredMember {
        member_id,
        membership,
        committed,
        last_request_milliseconds: last_request_milliseconds(&log.entries),
        last_entry: log
            .entries
            .last()
            .map_or((mark.index, mark.term), |it| (it.index, it.term)),
        // A restore by etcd shows only by its snapshot record, whose file may be missing.
        is_unused: log.snapshots.iter().all(|it| it.index == 0)
            && !is_restored
            && is_alone
            && log.entries.iter().all(is_housekeeping),
    }))
}

/// Like [`summarize`], for a stopped member with a corrupt WAL: reads its database, and the intact
/// entries after it.
pub fn summarize_database(
    disk: Arc<dyn Disk>,
    member_dir: &Path,
    wal_dir: &Path,
    learners_max: usize,
) -> Result<StoredMember, BoxError> {
    let loaded = Rescue::open(disk.clone(), &store::locate(&*disk, member_dir))?.loaded;
    let applied = (loaded.applied_index, loaded.applied_term);
    let log = wal::salvage(&*disk, wal_dir, applied)?.log;
    let entries = log.entries;
    let mut history = History::new(None, learners_max);
    for row in &loaded.buckets {
        history.membership.restore(row.bucket, &row.key, &row.value);
    }
    let committed = history.follow_past(&entries, log.hard_state.commit);
    Ok(StoredMember {
        member_id: wal::metadata(&*disk, wal_dir)?.node_id,
        membership: history.membership,
        committed,
        is_unused: false,
        last_request_milliseconds: last_request_milliseconds(&entries),
        last_entry: entries.last().map_or(applied, |it| (it.index, it.term)),
    })
}

/// Whether replaying the WAL on an empty database gives the member's state.
pub fn has_every_entry(disk: &dyn Disk, wal_dir: &Path) -> Result<bool, WalError> {
    match wal::read(disk, wal_dir, &WalSnapshot::default()) {
        Err(error @ WalError::Io { .. }) => Err(error),
        read => Ok(read.is_ok_and(|log| is_whole_history(&log))),
    }
}

/// False only if the WAL proves that no key was ever written. The database of a running member
/// cannot be read.
pub fn may_have_keys(wal_dir: &Path) -> bool {
    may_have(wal_dir, |entry| match Request::of_entry(entry) {
        Some(request) => matches!(request.command, Command::Put(_) | Command::Txn(_)),
        None => V2Change::of_entry(entry).is_some(),
    })
}

/// Like [`may_have_keys`], but users, roles and leases count too.
pub fn may_have_client_data(wal_dir: &Path) -> bool {
    may_have(wal_dir, |entry| !is_housekeeping(entry))
}

fn may_have(wal_dir: &Path, is_wanted: fn(&Entry) -> bool) -> bool {
    // A large log has such an entry near its beginning, and need not be held in memory.
    let mut committed = LogTailer::new(Arc::new(RealDisk), wal_dir, 1);
    while let Ok(Some(entries)) = committed.read((u64::MAX, 0), 1 << 20)
        && !entries.is_empty()
    {
        if entries.iter().any(is_wanted) {
            return true;
        }
    }
    let log = wal::read(&RealDisk, wal_dir, &WalSnapshot::default());
    !log.is_ok_and(|log| is_whole_history(&log) && !log.entries.iter().any(is_wanted))
}

fn is_whole_history(log: &Recovered) -> bool {
    // A restore begins its log with entries that do not lead to its data. That of etcd shows only
    // by a snapshot record in term 1.
    let is_restored = log
        .metadata
        .restore_id
        .is_some_and(RestoreId::is_of_snapshot);
    let follows_from_entries = |mark: &WalSnapshot| {
        let entry = log.entries.get(mark.index as usize - 1);
        mark.term > 1 && entry.is_some_and(|entry| entry.term == mark.term)
    };
    let mut marks = log.snapshots.iter().filter(|mark| mark.index > 0);
    !is_restored && marks.all(follows_from_entries)
}

fn is_housekeeping(entry: &Entry) -> bool {
    if entry.entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return true;
    }
    Request::of_entry(entry).is_some_and(|request| {
        matches!(
            request.command,
            Command::ClusterMemberAttrSet(_)
                | Command::ClusterVersionSet(_)
                | Command::Alarm(_)
                | Command::AuthStatus(_)
                | Command::Compaction(_)
        )
    })
}
