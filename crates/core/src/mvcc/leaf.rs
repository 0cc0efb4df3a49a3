//! A leaf of the index: consecutive keys, each with its latest revision, and their older revisions.
//!
//! All of it is copyable as plain bytes; see [`super::keys`] and [`super::history`]. A key takes 44
//! bytes plus 4 for its offset in the key buffer and the part not shared with its neighbours; each
//! older revision takes 20 bytes.

use std::ops::ControlFlow;

use super::history::{History, Row, TAGS_END};
use super::keys::{KeyRef, Keys};
use super::limits::StoreLimits;
use etcd_base::pb::inspectpb::Usage;
use etcd_base::types::Revision;

/// Spare capacity added when a leaf grows.
const GROWTH_ENTRIES: usize = 4;
/// Leaves are only merged if they have at most this many older rows.
const JOINED_ROWS_MAX: usize = 256;

/// The latest revision of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) revision: Revision,
    /// 0 in a tombstone, like the version and the lease.
    pub(super) create_revision: i64,
    pub(super) version: i64,
    pub(super) lease: i64,
    pub(super) record_bytes: u32,
}

impl Head {
    pub(super) fn tombstone(revision: Revision, record_bytes: u32) -> Self {
        Self {
            revision,
            create_revision: 0,
            version: 0,
            lease: 0,
            record_bytes,
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// What remains of it once it is superseded.
    pub(super) fn row(&self, tag: u32) -> Row {
        Row::new(tag, self.revision, self.is_tombstone(), self.record_bytes).with_lease(self.lease)
    }
}

/// [`Head`] in its compact form.
#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct Entry {
    main: i64,
    create_revision: i64,
    version: i64,
    lease: i64,
    sub: u32,
    /// The key's tag in the history; the top bit is set if it may have rows there.
    tag: u32,
    record_bytes: u32,
}

const HAS_OLDER: u32 = 1 << 31;

impl Entry {
    fn new(head: &Head, tag: u32) -> Self {
        Self {
            main: head.revision.main,
            create_revision: head.create_revision,
            version: head.version,
            lease: head.lease,
            // The range is checked earlier; see `Row::new`.
            sub: head.revision.sub as u32,
            tag,
            record_bytes: head.record_bytes,
        }
    }

    fn head(&self) -> Head {
        Head {
            revision: Revision::new(self.main, self.sub.into()),
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
            record_bytes: self.record_bytes,
        }
    }

    fn tag(&self) -> u32 {
        self.tag & !HAS_OLDER
    }

    fn has_older(&self) -> bool {
        self.tag & HAS_OLDER != 0
    }

    fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    fn is_prunable(&self) -> bool {
        self.has_older() || self.is_tombstone()
    }
}

/// Totals of a subtree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// The space usage of the subtree's keys.
    pub(super) usage: Usage,
    /// Number of keys that compaction may have to process: deleted ones, and those with older
    /// revisions.
    pub(super) prunable: u64,
    /// Upper bound for the main revisions in the subtree.
    pub(super) newest: i64,
}

impl Summary {
    pub(super) fn add(&mut self, other: Self) {
        self.usage.add(other.usage);
        self.prunable += other.prunable;
        self.newest = self.newest.max(other.newest);
    }

    /// Exchanges one part for another.
    pub(super) fn replace(&mut self, before: Self, after: Self) {
        self.usage.subtract(before.usage);
        self.prunable -= before.prunable;
        self.add(after);
    }
}

impl Head {
    /// The usage of a key without its older revisions.
    pub(super) fn usage(&self) -> Usage {
        let bytes = u64::from(self.record_bytes);
        if self.is_tombstone() {
            Usage {
                history_bytes: bytes,
                ..Usage::default()
            }
        } else {
            Usage {
                keys: 1,
                live_bytes: bytes,
                ..Usage::default()
            }
        }
    }

    /// Accounts for this revision superseding `previous`.
    pub(super) fn supersede(&self, previous: &Head, usage: &mut Usage) {
        usage.subtract(previous.usage());
        usage.add(self.usage());
        usage.history_bytes += u64::from(previous.record_bytes);
        usage.changes += 1;
    }
}

/// A key at some revision.
#[derive(Clone, Copy)]
pub(super) struct Found<'a> {
    pub(super) key: KeyRef<'a>,
    pub(super) revision: Revision,
    pub(super) record_bytes: u32,
    /// Its metadata; `None` for an older revision.
    pub(super) head: Option<Head>,
    /// `None` for an older revision that has one.
    pub(super) lease: Option<i64>,
    latest: &'a Entry,
    history: &'a History,
}

impl Found<'_> {
    /// The create revision and the version; `None` if the key has been deleted since.
    pub(super) fn creation_and_version(&self) -> Option<(i64, i64)> {
        let (latest, main) = (self.latest, self.revision.main);
        if latest.is_tombstone() || latest.create_revision > main && self.head.is_none() {
            return None;
        }
        let later_puts = match self.head {
            Some(_) => 0,
            None => 1 + self.history.count_after(latest.tag(), main) as i64,
        };
        Some((latest.create_revision, latest.version - later_puts))
    }
}

/// See the module documentation.
#[derive(Clone, Default)]
pub(super) struct Leaf {
    keys: Keys,
    entries: Vec<Entry>,
    history: History,
    tag_next: u32,
}

impl Leaf {
    /// Creates a leaf from sorted keys, each with its latest revision followed by older ones,
    /// newest first.
    pub(super) fn load<'a>(
        keys: impl DoubleEndedIterator<Item = KeyRef<'a>> + Clone,
        heads: impl Iterator<Item = Head>,
        older: Vec<Row>,
    ) -> Self {
        let mut entries: Vec<Entry> = Vec::with_capacity(keys.size_hint().0);
        entries.extend(heads.zip(0..).map(|(head, tag)| Entry::new(&head, tag)));
        for row in &older {
            entries[row.tag() as usize].tag |= HAS_OLDER;
        }
        Self {
            keys: Keys::pack(keys),
            tag_next: entries.len() as u32,
            entries,
            history: History::from_sorted(older),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_full(&self, limits: &StoreLimits) -> bool {
        self.len() >= limits.leaf_keys_max
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    pub(super) fn head(&self, at: usize) -> Head {
        self.entries[at].head()
    }

    pub(super) fn summary(&self) -> Summary {
        let mut summary = Summary::default();
        for (at, entry) in self.entries.iter().enumerate() {
            summary.usage.add(self.usage(at));
            summary.prunable += u64::from(entry.is_prunable());
            summary.newest = summary.newest.max(entry.main);
        }
        summary
    }

    /// A key at a main revision, if it existed.
    pub(super) fn found(&self, at: usize, main: i64) -> Option<Found<'_>> {
        let entry = &self.entries[at];
        let (revision, record_bytes, head, lease) = if entry.main <= main {
            let head = Some(entry.head()).filter(|head| !head.is_tombstone())?;
            (
                head.revision,
                head.record_bytes,
                Some(head),
                Some(head.lease),
            )
        } else if entry.has_older() {
            let row = self.history.find(entry.tag(), main);
            let row = row.filter(|row| !row.is_tombstone())?;
            let lease = (!row.is_leased()).then_some(0);
            (row.revision(), row.record_bytes(), None, lease)
        } else {
            return None;
        };
        Some(Found {
            key: self.keys.get(at),
            revision,
            record_bytes,
            head,
            lease,
            latest: entry,
            history: &self.history,
        })
    }

    /// Calls `visit` with the revisions of a key, newest first, whether each is a tombstone, and
    /// the size of its record.
    pub(super) fn revisions<B>(
        &self,
        at: usize,
        mut visit: impl FnMut(Revision, bool, u32) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let entry = &self.entries[at];
        visit(
            entry.head().revision,
            entry.is_tombstone(),
            entry.record_bytes,
        )?;
        if entry.has_older() {
            let row = |row: Row| visit(row.revision(), row.is_tombstone(), row.record_bytes());
            self.history.visit(entry.tag(), i64::MAX, row)?;
        }
        ControlFlow::Continue(())
    }

    /// The space usage of a key, including its history.
    pub(super) fn usage(&self, at: usize) -> Usage {
        let entry = &self.entries[at];
        let mut usage = entry.head().usage();
        if entry.has_older() {
            let _: ControlFlow<()> = self.history.visit(entry.tag(), i64::MAX, |row| {
                usage.history_bytes += u64::from(row.record_bytes());
                usage.changes += 1;
                ControlFlow::Continue(())
            });
        }
        usage
    }

    /// Whether a key is deleted or has older revisions.
    pub(super) fn is_prunable(&self, at: usize) -> bool {
        self.entries[at].is_prunable()
    }

    /// Sets the latest revision of a key; the previous one moves to the history.
    pub(super) fn update(&mut self, at: usize, head: Head, limits: &StoreLimits) {
        let entry = &mut self.entries[at];
        let tag = entry.tag();
        let old = entry.head();
        *entry = Entry::new(&head, tag | HAS_OLDER);
        self.history.push(old.row(tag), limits);
    }

    /// Inserts a key at the index returned by [`Keys::search`].
    pub(super) fn insert(&mut self, at: usize, key: &[u8], head: Head, limits: &StoreLimits) {
        if self.tag_next >= limits.tags_max {
            self.renumber(limits);
        }
        if self.entries.len() == self.entries.capacity() {
            let room = limits
                .leaf_keys_max
                .saturating_sub(self.entries.len())
                .max(1);
            self.entries.reserve_exact(GROWTH_ENTRIES.min(room));
        }
        self.keys.insert(at, key);
        self.entries.insert(at, Entry::new(&head, self.tag_next));
        self.tag_next += 1;
    }

    /// Splits off the keys from `at` on.
    pub(super) fn split_off(&mut self, at: usize, limits: &StoreLimits) -> Self {
        let keys = self.keys.split_off(at);
        let entries = self.entries[at..].to_vec();
        self.entries.truncate(at);
        self.entries.shrink_to_fit();
        let mut right = Self {
            keys,
            history: self.history.split_off(&tags(&entries)),
            entries,
            tag_next: self.tag_next,
        };
        for half in [&mut *self, &mut right] {
            let older = half.entries.iter().copied().filter(Entry::has_older);
            half.history.unshare(&tags(&Vec::from_iter(older)), limits);
            half.drop_foreign(limits);
        }
        right
    }

    /// Appends the keys of the next leaf, unless the two have too much history. Returns whether it
    /// did.
    pub(super) fn join(&mut self, right: &Self, limits: &StoreLimits) -> bool {
        if self.len() + right.len() > limits.leaf_keys_max * 3 / 4 {
            return false;
        }
        let old = |leaf: &Self| leaf.history.log(&tags(&leaf.entries), JOINED_ROWS_MAX / 2);
        let (Some(mut rows), Some(right_rows)) = (old(self), old(right)) else {
            return false;
        };
        let shift = self.tag_next;
        if shift.saturating_add(right.tag_next) >= TAGS_END {
            return false;
        }
        rows.extend(right_rows.iter().map(|row| row.with_tag(row.tag() + shift)));
        rows.sort_by_key(|row| row.revision());
        self.history = History::from_log(rows, limits);
        self.keys = Keys::pack(self.keys.iter().chain(right.keys.iter()));
        self.entries.reserve_exact(right.entries.len());
        self.entries.extend(right.entries.iter().map(|entry| Entry {
            tag: entry.tag + shift,
            ..*entry
        }));
        self.tag_next += right.tag_next;
        true
    }

    /// The leaf after a compaction at `revision`, or `None` if there is nothing to remove. Calls
    /// `removed` with each removed revision, the length of its record and whether it was a
    /// tombstone.
    ///
    /// The latest revision at or below `revision` of every key is kept, unless it is a tombstone
    /// below it.
    pub(super) fn pruned(
        &self,
        revision: i64,
        limits: &StoreLimits,
        mut removed: impl FnMut(Row),
    ) -> Option<Self> {
        let mut work = Pruning::new(self, revision);
        let history = self.history.filter(revision, |row| {
            let keep = work.keep(row);
            if keep == Keep::Remove {
                removed(row);
            }
            keep == Keep::Yes
        });
        if !work.changed {
            return None;
        }
        for (at, entry) in self.entries.iter().enumerate() {
            if work.gone[at] {
                removed(entry.head().row(entry.tag()));
            }
        }
        let stays = |at: &usize| !work.gone[*at];
        let mut leaf = Self {
            keys: Keys::pack((0..self.len()).filter(stays).map(|at| self.keys.get(at))),
            entries: (0..self.len())
                .filter(stays)
                .map(|at| self.entries[at])
                .collect(),
            history,
            tag_next: self.tag_next,
        };
        leaf.mark_older(limits);
        Some(leaf)
    }

    /// Drops the history if none of it belongs to keys of this leaf.
    fn drop_foreign(&mut self, limits: &StoreLimits) {
        if !self.entries.iter().any(Entry::has_older) {
            self.history = History::default();
            self.renumber(limits);
        }
    }

    /// Marks the keys that have older revisions.
    fn mark_older(&mut self, limits: &StoreLimits) {
        for entry in &mut self.entries {
            let tag = entry.tag();
            if entry.has_older() && self.history.find(tag, i64::MAX).is_none() {
                entry.tag = tag;
            }
        }
        self.drop_foreign(limits);
    }

    /// Renumbers the tags from 0.
    fn renumber(&mut self, limits: &StoreLimits) {
        if !self.history.is_empty() {
            let old = tags(&self.entries);
            let rows = self.history.log(&old, usize::MAX).unwrap_or_default();
            let mut by_tag: Vec<(u32, u32)> = (0..)
                .zip(&self.entries)
                .map(|(new, entry)| (entry.tag(), new))
                .collect();
            by_tag.sort_unstable();
            let renamed = rows.into_iter().filter_map(|row| {
                let at = by_tag
                    .binary_search_by_key(&row.tag(), |pair| pair.0)
                    .ok()?;
                Some(row.with_tag(by_tag[at].1))
            });
            self.history = History::from_log(renamed.collect(), limits);
        }
        for (entry, tag) in self.entries.iter_mut().zip(0..) {
            entry.tag = tag | (entry.tag & HAS_OLDER);
        }
        self.tag_next = self.entries.len() as u32;
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn block_count(&self) -> usize {
        self.history.block_count()
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn check_invariants(&self, limits: &StoreLimits) {
        self.keys.check_invariants();
        self.history.check_invariants(self.tag_next, limits);
        assert_eq!(self.keys.len(), self.len());
        assert!(self.len() <= limits.leaf_keys_max);
        assert!(
            tags(&self.entries).is_sorted_by(|a, b| a < b),
            "duplicate tag"
        );
        for entry in &self.entries {
            assert!(entry.tag() < self.tag_next.min(TAGS_END));
            let mut newer = entry.head().revision;
            let _: ControlFlow<()> = self.history.visit(entry.tag(), i64::MAX, |row| {
                assert!(entry.has_older(), "unreachable history");
                assert!(row.revision() < newer, "order of a key's history");
                newer = row.revision();
                ControlFlow::Continue(())
            });
        }
    }
}

/// The tags of some entries in ascending order.
fn tags(entries: &[Entry]) -> Vec<u32> {
    let mut tags: Vec<u32> = entries.iter().map(Entry::tag).collect();
    tags.sort_unstable();
    tags
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Keep {
    Yes,
    Remove,
    /// The row belongs to a key that moved to another leaf in a split, and is handled there.
    Foreign,
}

/// A single pass over the revisions of a leaf, newest first for each key.
struct Pruning {
    revision: i64,
    /// Tag and index of each key with history, sorted by tag.
    index: Vec<(u32, usize)>,
    /// Per key: whether its latest revision at or below `revision` has been seen.
    settled: Vec<bool>,
    /// Per key: whether it is removed completely.
    gone: Vec<bool>,
    changed: bool,
}

impl Pruning {
    fn new(leaf: &Leaf, revision: i64) -> Self {
        let entries = leaf.entries.iter();
        let older = entries
            .clone()
            .enumerate()
            .filter(|(_, entry)| entry.has_older());
        let mut index: Vec<_> = older.map(|(at, entry)| (entry.tag(), at)).collect();
        index.sort_unstable();
        let gone: Vec<bool> = entries
            .clone()
            .map(|entry| entry.is_tombstone() && entry.main < revision)
            .collect();
        Self {
            revision,
            index,
            settled: entries.map(|entry| entry.main <= revision).collect(),
            changed: gone.contains(&true),
            gone,
        }
    }

    fn keep(&mut self, row: Row) -> Keep {
        let at = self.index.binary_search_by_key(&row.tag(), |pair| pair.0);
        let keep = match at.map(|at| self.index[at].1) {
            Err(_) => Keep::Foreign,
            Ok(_) if row.main() > self.revision => Keep::Yes,
            Ok(at) if self.settled[at] => Keep::Remove,
            Ok(at) => {
                self.settled[at] = true;
                if row.is_tombstone() && row.main() < self.revision {
                    Keep::Remove
                } else {
                    Keep::Yes
                }
            }
        };
        self.changed |= keep != Keep::Yes;
        keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_queue_leaves_no_shared_chains_behind() {
        let limits = StoreLimits::SMALL;
        let head = |main| Head {
            version: 1,
            ..Head::tombstone(Revision::new(main, 0), 1)
        };
        // The last key is hot, and stays in the leaf that gets the new jobs.
        let mut moving = Leaf::default();
        moving.insert(0, &[0xff; 3], head(0), limits);
        for job in 1..100_u16 {
            if moving.is_full(limits) {
                let right = moving.split_off(limits.leaf_keys_max - 2, limits);
                let behind = std::mem::replace(&mut moving, right);
                behind.check_invariants(limits);
                assert!(behind.block_count() <= 1, "job {job}");
            }
            let (at, main) = (moving.len() - 1, i64::from(job) * 100);
            moving.insert(at, &job.to_be_bytes(), head(main), limits);
            moving.update(at, head(main + 1), limits);
            (2..50).for_each(|more| moving.update(at + 1, head(main + more), limits));
        }
        assert!(moving.block_count() > 1);
    }

    #[test]
    fn renumbering_after_a_split_keeps_each_keys_history() {
        let limits = StoreLimits::SMALL;
        let head = |main| Head {
            version: 1,
            ..Head::tombstone(Revision::new(main, 0), 1)
        };
        let mut left = Leaf::default();
        (0..4).for_each(|at| left.insert(at, &[at as u8], head(at as i64), limits));
        (4..100).for_each(|main| left.update(main as usize % 4, head(main), limits));
        let mut right = left.split_off(2, limits);
        right.tag_next = limits.tags_max;
        right.insert(2, &[4], head(100), limits);
        right.check_invariants(limits);
        assert_eq!(right.tag_next, 3);
        for main in (0..100).filter(|main| main % 4 >= 2) {
            let found = right.found(main as usize % 4 - 2, main).unwrap();
            assert_eq!(found.revision.main, main);
        }
    }
}
