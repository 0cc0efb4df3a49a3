//! Estimates the space that a compaction would reclaim.

use std::ops::ControlFlow;

use super::range::KeyRange;
use super::view::View;
use etcd_base::keys::ALL_KEYS;

/// Number of equal parts into which the revisions since the last compaction are divided.
const PARTS: i64 = 1024;

impl View {
    /// About the oldest revision at which a compaction frees half of the history's bytes; `None` if
    /// none frees anything. Visits every changed key.
    pub fn revision_freeing_half(&self) -> Option<i64> {
        let first = self.compact_revision.max(0);
        let width = (self.revision - first) / PARTS + 1;
        let mut freed = vec![0; PARTS as usize];
        let all = KeyRange::new(ALL_KEYS, ALL_KEYS);
        let _: ControlFlow<()> = self.tree.walk_changed(&all, first + 1, |leaf, at| {
            // A record is removed once the revision that replaces it is compacted.
            let mut replaced_at = None;
            leaf.revisions(at, |revision, _, record_bytes| {
                if let Some(main) = replaced_at
                    .replace(revision.main)
                    .filter(|main| *main > first)
                {
                    freed[((main - first - 1) / width) as usize] += u64::from(record_bytes);
                }
                ControlFlow::Continue(())
            })
        });
        let (total, mut sum) = (freed.iter().sum::<u64>(), 0);
        let part = freed.iter().position(|bytes| {
            sum += bytes;
            sum > 0 && 2 * sum >= total
        })?;
        Some(self.revision.min(first + (part as i64 + 1) * width))
    }
}

#[cfg(test)]
mod tests {
    use super::super::usage::tests::store;

    #[test]
    fn the_history_is_halved_by_its_bytes() {
        let half = |keys: &[(&str, usize)]| store(keys).view().revision_freeing_half();
        assert_eq!(half(&[("a", 9_000), ("b", 9_000)]), None);
        assert_eq!(
            half(&[("a", 9_000), ("a", 1), ("b", 1), ("b", 1), ("b", 1)]),
            Some(3)
        );
        assert_eq!(
            half(&[("b", 1), ("b", 1), ("a", 9_000), ("a", 1), ("b", 1)]),
            Some(5)
        );
    }
}
