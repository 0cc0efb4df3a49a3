//! What a database learns from reads that miss the page cache: that it is cold, and what to read
//! ahead.
//!
//! redb reuses freed pages, so leaves that are adjacent in a table are scattered over the file, and
//! the kernel sees no sequential access. A scan would wait for the disk once per leaf. Here, two
//! misses on nearby children of one branch count as a scan, and the remaining children are
//! requested at once.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::branch;

/// Number of lookups without a miss after which a database is warm again.
const WARMING_LOOKUPS: usize = 4096;
/// Number of recently read branches that are remembered.
const BRANCHES_MAX: usize = 64;
/// Maximum distance of two children whose misses count as a scan.
const SCAN_GAP_MAX: usize = 8;
/// Larger pages are read efficiently one by one.
const PAGE_BLOCKS_MAX: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct Readahead {
    /// Lookups that must still succeed without a miss until the database is warm.
    lookups_left: AtomicUsize,
    misses: AtomicUsize,
    branches: Mutex<VecDeque<Branch>>,
}

#[derive(Debug)]
struct Branch {
    children: Vec<Range<u64>>,
    last_missed: Option<usize>,
}

impl Readahead {
    /// Whether a read has recently had to wait for the disk.
    pub(super) fn is_cold(&self) -> bool {
        self.lookups_left.load(Ordering::Relaxed) > 0
    }

    /// Changes whenever a read has to wait for the disk.
    pub(super) fn misses(&self) -> usize {
        self.misses.load(Ordering::Relaxed)
    }

    /// Counts lookups of records, before they are made.
    pub(super) fn looking_up(&self, count: usize) {
        let reduced = |left: usize| (left > 0).then(|| left.saturating_sub(count));
        let _ = (self.lookups_left).try_update(Ordering::Relaxed, Ordering::Relaxed, reduced);
    }

    /// Records an intact page that was read from the file.
    pub(super) fn read(&self, page: &[u8]) {
        if self.is_cold()
            && let Some(children) = branch::children(page)
        {
            let mut branches = self.branches.lock();
            branches.truncate(BRANCHES_MAX - 1);
            branches.push_front(Branch {
                children,
                last_missed: None,
            });
        }
    }

    /// Records a miss on the page that begins at a data block. Returns the data blocks to read
    /// ahead.
    pub(super) fn missed(&self, block: u64) -> Vec<Range<u64>> {
        self.lookups_left.store(WARMING_LOOKUPS, Ordering::Relaxed);
        self.misses.fetch_add(1, Ordering::Relaxed);
        let mut branches = self.branches.lock();
        let found = branches.iter().enumerate().find_map(|(parent, branch)| {
            let child = branch.children.iter().position(|it| it.start == block)?;
            Some((parent, child))
        });
        let Some((parent, child)) = found else {
            return Vec::new();
        };
        let last = branches[parent].last_missed.replace(child);
        if !last.is_some_and(|last| last < child && child - last <= SCAN_GAP_MAX) {
            return Vec::new();
        }
        let mut rest = branches[parent].children.split_off(child + 1);
        drop(branches);
        rest.retain(|page| page.end - page.start <= PAGE_BLOCKS_MAX);
        rest.sort_unstable_by_key(|page| page.start);
        rest.dedup_by(|next, run| {
            let is_adjacent = run.end == next.start;
            if is_adjacent {
                run.end = next.end;
            }
            is_adjacent
        });
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A branch whose children have one block each.
    fn branch(children: &[u64]) -> Vec<u8> {
        let mut page = vec![branch::BRANCH, 0, children.len() as u8 - 1, 0];
        page.resize(8 + 16 * children.len(), 0);
        page.extend(children.iter().flat_map(|block| block.to_le_bytes()));
        page
    }

    #[test]
    fn a_scan_is_read_ahead_once_and_lookups_are_not() {
        let readahead = Readahead::default();
        readahead.missed(0);
        readahead.read(&branch(&[70, 30, 52, 9, 50, 51]));
        assert_eq!(readahead.missed(9), []);
        assert_eq!(readahead.missed(70), [], "backwards");
        assert_eq!(readahead.missed(30), [9..10, 50..53]);
        assert_eq!(readahead.missed(52), []);
    }

    #[test]
    fn a_database_is_cold_from_a_miss_until_many_lookups_have_had_none() {
        let readahead = Readahead::default();
        assert!(!readahead.is_cold());
        readahead.missed(0);
        readahead.looking_up(WARMING_LOOKUPS - 1);
        assert!(readahead.is_cold());
        readahead.looking_up(5);
        assert!(!readahead.is_cold());
    }
}
