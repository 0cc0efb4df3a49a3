//! Reads the WAL files of a member, which may be running: nothing is locked or changed.

use std::path::Path;

use etcd_base::disk::RealDisk;
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_base::types::RestoreId;
use etcd_storage::wal::{self, Recovered, WalError, WalSnapshot};

/// What a member's log still has.
pub(super) struct MemberLog {
    /// Consecutive entries, without gaps.
    pub(super) entries: Vec<Entry>,
    /// Whether the cluster began with them, with nothing before.
    pub(super) starts_at_bootstrap: bool,
    /// The last entry of which this log says that it is committed, or that cannot be replaced by others.
    pub(super) last_certain: u64,
}

impl MemberLog {
    /// Reads the log in a directory as far back as possible.
    pub(super) fn read(directory: &Path) -> Result<Self, WalError> {
        let metadata = wal::metadata(&RealDisk, directory)?;
        let of = |log: Recovered, starts_at_bootstrap| Self {
            last_certain: last_certain(&log),
            entries: log.entries,
            starts_at_bootstrap,
        };
        let bootstrap = wal::read(&RealDisk, directory, &WalSnapshot::default());
        // The log of a restored cluster begins as well, but not with an empty state.
        if let Ok(log) = bootstrap {
            return Ok(of(log, metadata.restore_id == Some(RestoreId::default())));
        }
        let mut marks = wal::valid_snapshots(&RealDisk, directory)?;
        marks.sort_by_key(|mark| mark.index);
        let mut last = bootstrap;
        for mark in marks {
            last = wal::read(&RealDisk, directory, &mark);
            // Where the leader's snapshot took the place of entries, the log has a gap.
            if last.is_ok() {
                break;
            }
        }
        last.map(|log| of(log, false))
    }
}

fn last_certain(log: &Recovered) -> u64 {
    let is_initial_member = |entry: &&Entry| entry.entry_type() == EntryType::EntryConfChange;
    let mut states = log.snapshots.iter().rev();
    let voters = match states.find_map(|mark| mark.conf_state.as_ref()) {
        Some(state) => state.voters.len(),
        None => log.entries.iter().take_while(is_initial_member).count(),
    };
    match (voters, log.entries.last()) {
        // There is no other voter.
        (1, Some(last)) => last.index,
        _ => log.hard_state.commit,
    }
}
