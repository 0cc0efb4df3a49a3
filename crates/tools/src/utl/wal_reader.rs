//! Reads the WAL files of a member, which may be running: nothing is locked or changed.

use std::path::Path;
use std::sync::Arc;

use etcd_base::disk::RealDisk;
use etcd_base::pb::raftpb::{Entry, EntryType};
use etcd_base::types::{BoxError, RestoreId};
use etcd_storage::wal::{self, LogTailer, Recovered, WalError};

/// Entries are read this many bytes at a time.
const STEP_BYTES: usize = 1 << 20;

/// What a member's log still has: consecutive entries, without gaps.
pub(super) struct MemberLog {
    /// Reads the entries up to the last snapshot record, which can be gigabytes.
    older: LogTailer,
    /// The index and term of that record.
    mark: (u64, u64),
    /// The entries after it, which a start of the member holds in memory too.
    newer: Vec<Entry>,
    /// Whether the cluster began with the entries, with nothing before.
    pub(super) starts_at_bootstrap: bool,
    /// The last entry of which this log says that it is committed, or that cannot be replaced by
    /// others.
    pub(super) last_certain: u64,
}

impl MemberLog {
    /// Opens the log in a directory as far back as possible.
    pub(super) fn open(directory: &Path) -> Result<Self, WalError> {
        let metadata = wal::metadata(&RealDisk, directory)?;
        let mut marks = wal::valid_snapshots(&RealDisk, directory)?;
        marks.sort_by_key(|mark| mark.index);
        let last = marks.last().cloned().unwrap_or_default();
        let newer = wal::read(&RealDisk, directory, &last)?;
        let after = |index: u64| LogTailer::new(Arc::new(RealDisk), directory, index + 1);
        let (mark, mut start) = ((last.index, last.term), 0);
        let mut trial = after(start);
        while trial.next_index() <= last.index {
            // Where files were purged, or the leader's snapshot took the place of entries, the log
            // has a gap.
            if trial.read(mark, STEP_BYTES)?.is_none_or(|it| it.is_empty()) {
                let next = marks.iter().find(|it| it.index >= trial.next_index());
                start = next.unwrap_or(&last).index;
                trial = after(start);
            }
        }
        Ok(Self {
            older: after(start),
            mark,
            // The log of a restored cluster begins as well, but not with an empty state.
            starts_at_bootstrap: start == 0 && metadata.restore_id == Some(RestoreId::default()),
            last_certain: last_certain(&newer),
            newer: newer.entries,
        })
    }

    /// The next entries; none at the end.
    pub(super) fn read(&mut self) -> Result<Vec<Entry>, BoxError> {
        if self.older.next_index() > self.mark.0 {
            return Ok(std::mem::take(&mut self.newer));
        }
        let entries = self.older.read(self.mark, STEP_BYTES)?;
        let entries = entries.filter(|entries| !entries.is_empty());
        Ok(entries
            .ok_or("the member has deleted its oldest WAL file meanwhile: repeat the command")?)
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
