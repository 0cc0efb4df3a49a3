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
    /// The last entry of which this log says that it is committed, or that cannot be replaced by
    /// others.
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
    let is_change = |entry: &&Entry| entry.entry_type() != EntryType::EntryNormal;
    let mut marks = log.snapshots.iter().rev();
    let marked = marks.find_map(|mark| Some((mark.conf_state.as_ref()?.voters.len(), mark.index)));
    let (voters, as_of) = marked.unwrap_or_else(|| {
        let initial = log.entries.iter().take_while(is_change).count();
        (initial, initial as u64)
    });
    // A single voter commits by itself, until the membership changes.
    let later = log.entries.iter().filter(|entry| entry.index > as_of);
    let alone = later.take_while(|entry| voters == 1 && !is_change(entry));
    let commit = log.hard_state.commit;
    alone.last().map_or(commit, |last| last.index.max(commit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_voter_is_certain_until_the_membership_changes() {
        let certain = |changes: &[u64]| {
            let entry = |index: u64| Entry {
                index,
                entry_type: if changes.contains(&index) {
                    EntryType::EntryConfChange as i32
                } else {
                    EntryType::EntryNormal as i32
                },
                ..Entry::default()
            };
            let mut log = Recovered {
                entries: (1..=8).map(entry).collect(),
                ..Recovered::default()
            };
            log.hard_state.commit = 5;
            last_certain(&log)
        };
        assert_eq!(certain(&[1]), 8);
        assert_eq!(certain(&[1, 2, 3]), 5);
        assert_eq!(certain(&[1, 4]), 5);
        assert_eq!(certain(&[1, 7]), 6);
    }
}
