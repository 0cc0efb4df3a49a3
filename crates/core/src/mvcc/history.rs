//! The older revisions of a leaf's keys.
//!
//! They are stored per leaf, not per key: recent ones in a small log that is copied with the leaf,
//! the others in a chain of shared immutable blocks. A put therefore only copies bytes and one
//! reference, however much history there is. Each key is identified by a tag that is unique in the
//! leaf over its whole lifetime. After a split, a half with much history shares the chain, and
//! looks up only its own tags. One with little copies its rows: otherwise the leaves that a job
//! queue leaves behind would each have a chain with the rows of all earlier ones.
//!
//! Invariant: the rows of *one key* are newest first, from the end of the log along the chain.
//! There is no order across keys: a row is added when it is superseded, so the newest block may
//! hold a very old row of a quiet key.
//!
//! New blocks are merged so that sizes roughly double along the chain, up to [`BLOCK_ROWS_MAX`]: a
//! row is only moved a few times, and a lookup visits few blocks.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::limits::StoreLimits;
use etcd_base::types::Revision;

/// Spare capacity of a copied log.
const RECENT_ROWS_SPARE: usize = 8;
/// Blocks are merged up to this number of rows.
const BLOCK_ROWS_MAX: usize = 4096;

/// An older revision of a key, in 20 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, packed(4))]
pub(super) struct Row {
    main: i64,
    sub: u32,
    /// The key's tag, with the bits [`TOMBSTONE`] and [`LEASED`].
    tag: u32,
    record_bytes: u32,
}

const TOMBSTONE: u32 = 1 << 31;
const LEASED: u32 = 1 << 30;
/// All tags are below this.
pub(super) const TAGS_END: u32 = LEASED;

impl Row {
    pub(super) fn new(tag: u32, revision: Revision, tombstone: bool, record_bytes: u32) -> Self {
        Self {
            main: revision.main,
            // The range is checked earlier: writes have fewer changes, and loaded rows are
            // validated.
            sub: revision.sub as u32,
            tag: if tombstone { tag | TOMBSTONE } else { tag },
            record_bytes,
        }
    }

    /// Notes whether the revision has a lease. Its ID would make each row eight bytes longer.
    pub(super) fn with_lease(mut self, lease: i64) -> Self {
        if lease != 0 {
            self.tag |= LEASED;
        }
        self
    }

    pub(super) fn is_leased(self) -> bool {
        self.tag & LEASED != 0
    }

    pub(super) fn main(self) -> i64 {
        self.main
    }

    pub(super) fn revision(self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }

    pub(super) fn tag(self) -> u32 {
        self.tag & (TAGS_END - 1)
    }

    pub(super) fn is_tombstone(self) -> bool {
        self.tag & TOMBSTONE != 0
    }

    pub(super) fn record_bytes(self) -> u32 {
        self.record_bytes
    }

    pub(super) fn with_tag(self, tag: u32) -> Self {
        let tag = tag | self.tag & (TOMBSTONE | LEASED);
        Self { tag, ..self }
    }
}

/// Immutable rows, sorted by tag, newest first for each tag.
struct Block {
    rows: Arc<[Row]>,
    oldest_main: i64,
    /// The highest tag in this block and all that follow.
    tag_max: u32,
    next: Option<Arc<Block>>,
}

impl Block {
    fn new(rows: Vec<Row>, next: Option<Arc<Self>>) -> Arc<Self> {
        debug_assert!(rows.is_sorted_by_key(|row| (row.tag(), Reverse(row.revision()))));
        let oldest_main = rows.iter().map(|row| row.main()).min();
        Self::linked(rows.into(), oldest_main.unwrap_or(i64::MAX), next)
    }

    fn linked(rows: Arc<[Row]>, oldest_main: i64, next: Option<Arc<Self>>) -> Arc<Self> {
        let tags = [
            rows.last().map(|row| row.tag()),
            next.as_ref().map(|next| next.tag_max),
        ];
        Arc::new(Self {
            tag_max: tags.into_iter().flatten().max().unwrap_or(0),
            rows,
            oldest_main,
            next,
        })
    }

    /// The rows of a tag up to a main revision.
    fn rows_of(&self, tag: u32, at: i64) -> impl Iterator<Item = Row> + '_ {
        let rows = self.rows[self.position(tag, at)..].iter().copied();
        rows.take_while(move |row| row.tag() == tag)
    }

    /// Where the rows of a tag up to a main revision begin.
    fn position(&self, tag: u32, at: i64) -> usize {
        let before = |row: &Row| (row.tag(), Reverse(row.main())) < (tag, Reverse(at));
        self.rows.partition_point(before)
    }
}

impl Drop for Block {
    /// Not recursive, since the chain of a hot key may be long.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut block) = next.and_then(Arc::into_inner) {
            next = block.next.take();
        }
    }
}

#[derive(Default)]
pub(super) struct History {
    /// Oldest first for each tag.
    recent: Vec<Row>,
    blocks: Option<Arc<Block>>,
}

impl Clone for History {
    fn clone(&self) -> Self {
        let spare = if self.recent.is_empty() {
            0
        } else {
            RECENT_ROWS_SPARE
        };
        let mut recent = Vec::with_capacity(self.recent.len() + spare);
        recent.extend_from_slice(&self.recent);
        Self {
            recent,
            blocks: self.blocks.clone(),
        }
    }
}

impl History {
    /// Creates a history from rows sorted by tag, newest first for each tag.
    pub(super) fn from_sorted(rows: Vec<Row>) -> Self {
        let blocks = (!rows.is_empty()).then(|| Block::new(rows, None));
        Self {
            recent: Vec::new(),
            blocks,
        }
    }

    /// Creates a history from rows in historical order.
    pub(super) fn from_log(mut rows: Vec<Row>, limits: &StoreLimits) -> Self {
        if rows.len() < limits.recent_rows_max {
            return Self {
                recent: rows,
                blocks: None,
            };
        }
        rows.sort_by_key(|row| (row.tag(), Reverse(row.revision())));
        Self::from_sorted(rows)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recent.is_empty() && self.blocks.is_none()
    }

    /// Adds a row that is newer than all others of its key.
    pub(super) fn push(&mut self, row: Row, limits: &StoreLimits) {
        if self.recent.len() == self.recent.capacity() {
            self.recent.reserve_exact(RECENT_ROWS_SPARE);
        }
        self.recent.push(row);
        if self.recent.len() >= limits.recent_rows_max {
            self.seal();
        }
    }

    /// Turns the log into a block, merged with the following blocks that are not much larger.
    fn seal(&mut self) {
        let mut rows = std::mem::take(&mut self.recent);
        rows.reverse();
        while let Some(block) = self.blocks.take() {
            let joined = rows.len() + block.rows.len();
            if block.rows.len() > 2 * rows.len() || joined > BLOCK_ROWS_MAX {
                self.blocks = Some(block);
                break;
            }
            rows.extend_from_slice(&block.rows);
            self.blocks = block.next.clone();
        }
        // The sort is stable, and newer rows already come first.
        rows.sort_by_key(|row| row.tag());
        self.blocks = Some(Block::new(rows, self.blocks.take()));
    }

    /// Calls `visit` with a key's rows up to a main revision, newest first.
    pub(super) fn visit<B>(
        &self,
        tag: u32,
        at: i64,
        mut visit: impl FnMut(Row) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        for &row in self.recent.iter().rev() {
            if row.tag() == tag && row.main() <= at {
                visit(row)?;
            }
        }
        for block in self.blocks() {
            for row in block.rows_of(tag, at) {
                visit(row)?;
            }
        }
        ControlFlow::Continue(())
    }

    /// A key's latest row up to a main revision.
    pub(super) fn find(&self, tag: u32, at: i64) -> Option<Row> {
        self.visit(tag, at, ControlFlow::Break).break_value()
    }

    /// The number of a key's rows above a main revision.
    pub(super) fn count_after(&self, tag: u32, at: i64) -> usize {
        let mut count = 0;
        for row in self.recent.iter().rev().filter(|row| row.tag() == tag) {
            if row.main() <= at {
                return count;
            }
            count += 1;
        }
        for block in self.blocks() {
            let end = block.position(tag, at);
            count += end - block.position(tag, i64::MAX);
            if block.rows.get(end).is_some_and(|row| row.tag() == tag) {
                break;
            }
        }
        count
    }

    /// Splits off the rows of some tags (in ascending order). The chain is shared.
    pub(super) fn split_off(&mut self, tags: &[u32]) -> Self {
        let mut recent = Vec::new();
        self.recent.retain(|row| {
            let moves = tags.binary_search(&row.tag()).is_ok();
            if moves {
                recent.push(*row);
            }
            !moves
        });
        Self {
            recent,
            blocks: self.blocks.clone(),
        }
    }

    /// Replaces the chain by the rows of some tags (in ascending order), if these are few.
    pub(super) fn unshare(&mut self, tags: &[u32], limits: &StoreLimits) {
        let may_have_rows =
            |block: &&Arc<Block>| tags.first().is_some_and(|it| *it <= block.tag_max);
        let mut rows = Vec::new();
        for block in self.blocks().take_while(may_have_rows) {
            let own = tags.iter().flat_map(|tag| block.rows_of(*tag, i64::MAX));
            rows.extend(own.take(limits.copied_rows_max + 1));
            if rows.len() > limits.copied_rows_max {
                return;
            }
        }
        // The sort is stable, and newer rows already come first.
        rows.sort_by_key(|row| row.tag());
        self.blocks = Self::from_sorted(rows).blocks;
    }

    /// All rows of some tags (in ascending order) in historical order; `None` if there are more
    /// than `rows_max`.
    pub(super) fn log(&self, tags: &[u32], rows_max: usize) -> Option<Vec<Row>> {
        let mut rows = Vec::new();
        let all = self.blocks().flat_map(|block| block.rows.iter());
        for row in self.recent.iter().chain(all) {
            if tags.binary_search(&row.tag()).is_ok() {
                rows.push(*row);
            }
            if rows.len() > rows_max {
                return None;
            }
        }
        rows.sort_by_key(|row| row.revision());
        Some(rows)
    }

    /// Filters the rows, newest first for each key. Blocks without a row at or below `revision` are
    /// left unchanged.
    pub(super) fn filter(&self, revision: i64, mut keep: impl FnMut(Row) -> bool) -> Self {
        let mut recent: Vec<Row> = self.recent.iter().rev().copied().collect();
        recent.retain(|&row| keep(row));
        recent.reverse();
        let chain: Vec<_> = self.blocks().collect();
        let is_affected = |block: &Block| block.oldest_main <= revision;
        let mut filtered = Vec::new();
        // Only adjacent blocks are merged: moving rows past another block would reorder the rows of
        // a key.
        for run in chain.chunk_by(|one, next| is_affected(one) && is_affected(next)) {
            if !is_affected(run[0]) {
                filtered.push(Arc::clone(run[0]));
                continue;
            }
            let rows = run.iter().flat_map(|block| block.rows.iter().copied());
            let mut kept: Vec<Row> = rows.filter(|&row| keep(row)).collect();
            kept.sort_by_key(|row| row.tag());
            if !kept.is_empty() {
                filtered.push(Block::new(kept, None));
            }
        }
        let blocks = filtered.iter().rev().fold(None, |next, block| {
            let rows = Arc::clone(&block.rows);
            Some(Block::linked(rows, block.oldest_main, next))
        });
        Self { recent, blocks }
    }

    /// The order of a key's rows across blocks is checked by its leaf.
    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn check_invariants(&self, tag_next: u32, limits: &StoreLimits) {
        assert!(self.recent.len() < limits.recent_rows_max);
        assert!(self.recent.iter().all(|row| row.tag() < tag_next));
        for block in self.blocks() {
            let rows = || block.rows.iter();
            assert!(rows().is_sorted_by_key(|row| (row.tag(), Reverse(row.revision()))));
            assert_eq!(rows().map(|row| row.main()).min(), Some(block.oldest_main));
            let following = block.next.as_ref().map(|next| next.tag_max);
            assert_eq!(
                rows().map(|row| row.tag()).max().max(following),
                Some(block.tag_max)
            );
            assert!(
                rows().all(|row| row.tag() < tag_next),
                "a new key would inherit rows"
            );
        }
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn block_count(&self) -> usize {
        self.blocks().count()
    }

    fn blocks(&self) -> impl Iterator<Item = &Arc<Block>> {
        std::iter::successors(self.blocks.as_ref(), |block| block.next.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(tag: u32, main: i64) -> Row {
        Row::new(tag, Revision::new(main, 0), false, 7)
    }

    #[test]
    fn a_row_is_small() {
        assert_eq!(size_of::<Row>(), 20);
    }

    #[test]
    fn a_hot_key_keeps_a_short_chain_and_is_found_at_every_revision() {
        let mut history = History::default();
        for main in 0..100_000 {
            history.push(row((main % 3) as u32, main), StoreLimits::SMALL);
        }
        assert!(history.block_count() < 60, "{}", history.block_count());
        for at in (0..100_000).step_by(977) {
            for tag in 0..3u32 {
                let expected = (0..=at).rev().find(|main| main % 3 == i64::from(tag));
                let found = history.find(tag, at).map(Row::main);
                assert_eq!(found, expected, "tag {tag} at {at}");
            }
        }
    }

    #[test]
    fn a_chain_of_a_million_rows_drops_without_recursion() {
        let mut history = History::default();
        for main in 0..1_000_000 {
            history.push(row(0, main), StoreLimits::SMALL);
        }
        let held = history.clone();
        drop(history);
        assert_eq!(held.find(0, i64::MAX).map(Row::main), Some(999_999));
    }

    #[test]
    fn a_quiet_key_does_not_reorder_a_busy_one() {
        for quiet_at in 10..200 {
            let mut history = History::default();
            for main in 10..200 {
                history.push(row(0, main), StoreLimits::SMALL);
                if main == quiet_at {
                    history.push(row(1, 2), StoreLimits::SMALL);
                }
            }
            let filtered = history.filter(5, |_| true);
            for at in 10..200 {
                assert_eq!(filtered.find(0, at).map(Row::main), Some(at));
            }
        }
    }

    #[test]
    fn a_filter_sees_each_keys_rows_newest_first() {
        let mut history = History::default();
        for main in 0..1000 {
            history.push(row((main % 5) as u32, main), StoreLimits::SMALL);
        }
        let mut last = [i64::MAX; 5];
        let filtered = history.filter(500, |row| {
            let last = &mut last[row.tag() as usize];
            assert!(row.main() < *last);
            *last = row.main();
            row.main() > 500 || row.main() == 498
        });
        assert_eq!(filtered.find(3, 500).map(Row::main), Some(498));
        assert_eq!(filtered.find(2, 500), None);
        assert_eq!(filtered.find(2, 502).map(Row::main), Some(502));
    }
}
