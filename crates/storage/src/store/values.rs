//! Looks up records by revision: in changes not yet checkpointed, then in a bounded cache, then in
//! the database.
//!
//! A revision's record never changes, so the cache needs no invalidation, except that compaction
//! removes records.
//!
//! Invariants:
//! - Recent changes have one batch per main revision, without gaps.
//! - A batch leaves them only once the database has it. A lookup that tries memory first therefore
//!   misses nothing.
//! - The database's rows are complete above the pruned revision. A scan checks that afterwards.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;

use super::record_cache::RecordCache;
use super::{Change, RevisionRow, StoreError};
use etcd_base::types::Revision;

/// Maximum number of records looked up while holding the lock; limits how long a large read delays
/// writes.
const LOOKUP_RECORDS: usize = 128;

/// Where records that are no longer in memory are read from.
pub trait RevisionSource: Send + Sync {
    /// The record of a revision; `None` if compaction has removed it.
    fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError>;
    /// The records of several revisions, in the given order.
    fn records(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>, StoreError> {
        revisions.iter().map(|&one| self.record(one)).collect()
    }
    /// Like [`Self::records`], but lends each record to `show`, which saves a copy.
    fn visit(
        &self,
        revisions: &[Revision],
        show: &mut dyn FnMut(Option<&[u8]>),
    ) -> Result<(), StoreError> {
        for record in self.records(revisions)? {
            show(record.as_deref());
        }
        Ok(())
    }
    /// The rows of several revisions, in the given order; `None` if compaction has removed one.
    fn rows_at(&self, revisions: &[Revision]) -> Result<Vec<Option<RevisionRow>>, StoreError> {
        let row = |revision: &Revision| {
            let rows = self.rows(revision.main, revision.main + 1, 1)?;
            Ok(rows.into_iter().find(|row| row.revision == *revision))
        };
        revisions.iter().map(row).collect()
    }
    /// Rows with `from <= revision.main < to` in order. Returns at most `limit_rows`, but only
    /// complete main revisions, and at least one.
    fn rows(&self, from: i64, to: i64, limit_rows: usize) -> Result<Vec<RevisionRow>, StoreError>;
    /// Whether a read has recently had to wait for the disk.
    fn is_cold(&self) -> bool {
        false
    }
}

/// All existing records, in memory or on disk.
///
/// The apply thread adds records, the checkpoint thread advances the durable revision, and any
/// thread can read.
pub struct Values {
    recent: RwLock<Recent>,
    cache: RecordCache,
    source: Option<Arc<dyn RevisionSource>>,
    /// Compaction may have removed rows at or below this main revision.
    pruned_revision: AtomicI64,
}

/// Options and state of reading many records.
#[derive(Clone, Copy, Debug)]
pub struct Lookup {
    /// Skip records that are not in memory.
    pub only_memory: bool,
    /// How much more of the cache this read may displace; `None` if it adds nothing.
    kept_bytes_left: Option<usize>,
}

/// Changes since the last durable checkpoint: one batch per main revision, without gaps.
#[derive(Default)]
struct Recent {
    /// Main revision of the first batch.
    base: i64,
    batches: VecDeque<Arc<[Change]>>,
}

impl Values {
    /// Creates the store on top of `source`, whose last main revision is `durable_revision`.
    /// Without a source, everything stays in memory, for tests and simulations.
    pub fn new(
        source: Option<Arc<dyn RevisionSource>>,
        durable_revision: i64,
        cache_bytes_max: usize,
    ) -> Arc<Self> {
        let cache = RecordCache::default();
        cache.raise_base_size(cache_bytes_max);
        Arc::new(Self {
            recent: RwLock::new(Recent {
                base: durable_revision + 1,
                batches: VecDeque::new(),
            }),
            cache,
            source,
            pruned_revision: AtomicI64::new(-1),
        })
    }

    /// Raises the base size of the cache.
    pub fn grow_cache(&self, bytes_max: usize) {
        self.cache.raise_base_size(bytes_max);
    }

    /// Lets the misses of clients enlarge the cache up to this size.
    pub fn allow_cache_growth(&self, bytes_max: usize) {
        self.cache.allow_growth(bytes_max);
    }

    /// Whether reading a record that is not in memory is likely to wait for the disk. Threads that
    /// serve many callers avoid that.
    pub fn is_cold(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.is_cold())
    }

    /// Whether all rows and records from a main revision on are in memory.
    pub fn is_recent(&self, main: i64) -> bool {
        main >= self.recent.read().base
    }

    /// Adds the changes of the next main revision. There must be no gaps.
    pub fn push(&self, batch: Arc<[Change]>) {
        let mut recent = self.recent.write();
        debug_assert_eq!(
            batch.first().map(|change| change.row.revision.main),
            Some(recent.base + recent.batches.len() as i64)
        );
        recent.batches.push_back(batch);
    }

    /// Records that everything up to this main revision can be read from the source. Its records in
    /// memory become part of the cache.
    pub fn durable(&self, revision: i64) {
        if self.source.is_none() {
            return;
        }
        let batches: Vec<_> = {
            let mut recent = self.recent.write();
            let count = (revision + 1 - recent.base).clamp(0, recent.batches.len() as i64);
            // An installed snapshot ends after the last revision that was added here.
            recent.base = recent.base.max(revision + 1);
            recent.batches.drain(..count as usize).collect()
        };
        for change in batches.iter().flat_map(|batch| batch.iter()) {
            if !change.row.tombstone {
                self.cache.written(change.row.revision, &change.record);
            }
        }
    }

    /// The record of a revision; `None` if it never existed or compaction has removed it.
    pub fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError> {
        if let Some(record) = self.remembered(revision) {
            return Ok(Some(record));
        }
        let Some(source) = &self.source else {
            return Ok(None);
        };
        let record = source.record(revision)?;
        if let Some(record) = &record {
            self.cache
                .missed(revision, record, &mut self.cache.kept_bytes_max());
        }
        Ok(record)
    }

    /// The records of several revisions, in the given order. With `keep`, records read from the
    /// source may displace others in the cache: right for a client's range, wrong for a scan of
    /// everything.
    pub fn records(
        &self,
        revisions: &[Revision],
        keep: bool,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut kept_bytes_left = self.cache.kept_bytes_max();
        let mut records = self.in_memory(revisions);
        let missing = Vec::from_iter((0..records.len()).filter(|&at| records[at].is_none()));
        let Some(source) = self.source.as_ref().filter(|_| !missing.is_empty()) else {
            return Ok(records);
        };
        let wanted: Vec<_> = missing.iter().map(|&at| revisions[at]).collect();
        for (&at, record) in missing.iter().zip(source.records(&wanted)?) {
            if let Some(record) = record.as_ref().filter(|_| keep) {
                self.cache
                    .missed(revisions[at], record, &mut kept_bytes_left);
            }
            records[at] = record;
        }
        Ok(records)
    }

    /// The state to pass to successive calls of [`Values::visit`].
    pub fn lookup(&self) -> Lookup {
        Lookup {
            only_memory: false,
            kept_bytes_left: Some(self.cache.kept_bytes_max()),
        }
    }

    /// Calls `show` with the records of the given revisions in order; returns how many there were.
    /// Stops at the first revision without a record. Records in memory are not copied; some of
    /// those read from the source are added to the cache.
    pub fn visit(
        &self,
        revisions: &[Revision],
        lookup: &mut Lookup,
        mut show: impl FnMut(&[u8]),
    ) -> Result<usize, StoreError> {
        let in_memory = self.in_memory(revisions);
        // Shows the records in memory from a position on, and returns the position after them.
        let show_from = |at: usize, show: &mut dyn FnMut(&[u8])| {
            let records = in_memory[at..].iter().map_while(Option::as_deref);
            at + records.inspect(|record| show(record)).count()
        };
        let mut seen = show_from(0, &mut show);
        let is_needed = seen < revisions.len() && !lookup.only_memory;
        let Some(source) = self.source.as_ref().filter(|_| is_needed) else {
            return Ok(seen);
        };
        let missing = revisions
            .iter()
            .zip(&in_memory)
            .filter(|(_, it)| it.is_none());
        let missing = Vec::from_iter(missing.map(|(revision, _)| *revision));
        let mut has_gap = false;
        source.visit(&missing, &mut |record| {
            let Some(record) = record.filter(|_| !has_gap) else {
                has_gap = true;
                return;
            };
            if let Some(bytes_left) = &mut lookup.kept_bytes_left {
                self.cache.missed(revisions[seen], record, bytes_left);
            }
            show(record);
            seen = show_from(seen + 1, &mut show);
        })?;
        Ok(seen)
    }

    /// For each revision, its record if that is in memory.
    fn in_memory(&self, revisions: &[Revision]) -> Vec<Option<Bytes>> {
        let mut records = Vec::with_capacity(revisions.len());
        // One lock at a time, so that the writer does not wait for a range.
        for some in revisions.chunks(LOOKUP_RECORDS) {
            let recent = self.recent.read();
            records.extend(some.iter().map(|&one| recent.record(one)));
        }
        for (record, &revision) in records.iter_mut().zip(revisions) {
            if record.is_none() {
                *record = self.cache.get(revision);
            }
        }
        records
    }

    /// The rows of several revisions, in the given order; `None` for those that are not in the
    /// database.
    pub fn durable_rows(
        &self,
        revisions: &[Revision],
    ) -> Result<Vec<Option<RevisionRow>>, StoreError> {
        match self.source.as_ref().filter(|_| !revisions.is_empty()) {
            Some(source) => source.rows_at(revisions),
            None => Ok(vec![None; revisions.len()]),
        }
    }

    /// Records that compaction up to `revision` starts to remove rows and records.
    pub fn prune(&self, revision: i64) {
        self.pruned_revision.fetch_max(revision, Ordering::AcqRel);
    }

    /// Rows above this main revision are complete. Checked after a scan, it shows whether the
    /// result is reliable.
    pub fn pruned_revision(&self) -> i64 {
        self.pruned_revision.load(Ordering::Acquire)
    }

    /// Rows of the main revisions `from..to` in order. Returns at least one main revision if there
    /// is one, and stops once `limit_rows` is reached.
    pub fn rows(
        &self,
        from: i64,
        to: i64,
        limit_rows: usize,
    ) -> Result<Vec<RevisionRow>, StoreError> {
        // Memory first: anything that leaves it in the meantime is already in the source.
        let (base, recent) = self.recent.read().rows(from, to, limit_rows);
        let mut rows: Vec<RevisionRow> = Vec::new();
        let mut next = from;
        while let Some(source) = self.source.as_ref().filter(|_| next < base) {
            if rows.len() >= limit_rows {
                return Ok(rows);
            }
            // Fewer rows than requested may mean that the next main revision did not fit.
            let some = source.rows(next, to.min(base), limit_rows - rows.len())?;
            next = some.last().map_or(base, |row| row.revision.main + 1);
            rows.extend(some);
        }
        if rows.len() < limit_rows {
            rows.extend(recent);
        }
        Ok(rows)
    }

    /// Drops removed revisions from the cache; the next checkpoint removes them from the source.
    pub fn forget(&self, removed: &[Revision]) {
        for revision in removed {
            self.cache.forget(*revision);
        }
    }

    /// For tests: panics if recent changes have a gap, or if the cache's index or size is wrong.
    #[cfg(any(test, feature = "test-support"))]
    pub fn check_invariants(&self) {
        let recent = self.recent.read();
        for (main, batch) in (recent.base..).zip(&recent.batches) {
            for (sub, change) in (0..).zip(batch.iter()) {
                assert_eq!(change.row.revision, Revision::new(main, sub));
            }
        }
        self.cache.check_invariants();
    }

    /// A record, if it is in memory.
    pub fn remembered(&self, revision: Revision) -> Option<Bytes> {
        let recent = self.recent.read().record(revision);
        recent.or_else(|| self.cache.get(revision))
    }
}

impl Lookup {
    /// For a scan of everything, which must not displace what others read.
    pub const UNCACHED: Self = Self {
        only_memory: false,
        kept_bytes_left: None,
    };
}

impl Recent {
    fn record(&self, revision: Revision) -> Option<Bytes> {
        let main = usize::try_from(revision.main - self.base).ok()?;
        let batch = self.batches.get(main)?;
        let change = batch.get(usize::try_from(revision.sub).ok()?)?;
        Some(change.record.clone())
    }

    fn rows(&self, from: i64, to: i64, limit_rows: usize) -> (i64, Vec<RevisionRow>) {
        let mut rows = Vec::new();
        let skip = usize::try_from(from - self.base).unwrap_or(0);
        let take = usize::try_from(to - from.max(self.base)).unwrap_or(0);
        for batch in self.batches.iter().skip(skip).take(take) {
            if rows.len() >= limit_rows {
                break;
            }
            rows.extend(batch.iter().map(|change| change.row.clone()));
        }
        (self.base, rows)
    }
}

#[cfg(test)]
mod tests {
    use super::super::record_cache::{CACHED_RECORD_OVERHEAD_BYTES, KEPT_PART};
    use super::*;

    struct Disk;

    impl RevisionSource for Disk {
        fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError> {
            Ok((revision.main <= 4).then(|| Bytes::from(format!("disk {}", revision.main))))
        }
        fn rows(&self, from: i64, to: i64, limit: usize) -> Result<Vec<RevisionRow>, StoreError> {
            // One main revision at a time, as if each nearly reached the limit.
            let rows = (from..to.min(5)).map(row);
            Ok(rows.take(limit.min(1)).collect())
        }
    }

    fn row(main: i64) -> RevisionRow {
        RevisionRow {
            revision: Revision::new(main, 0),
            tombstone: false,
            key: Bytes::from_static(b"k"),
            create_revision: 2,
            version: main - 1,
            lease: 0,
            record_bytes: 0,
        }
    }

    fn change(main: i64) -> Arc<[Change]> {
        let record = Bytes::from(format!("memory {main}"));
        Arc::new([Change {
            row: row(main),
            record,
            previous: None,
            previous_lease: 0,
        }])
    }

    fn text(values: &Values, main: i64) -> Option<String> {
        let record = values.record(Revision::new(main, 0)).unwrap();
        record.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[test]
    fn records_come_from_memory_until_durable_then_from_cache_or_disk() {
        let values = Values::new(Some(Arc::new(Disk)), 2, 1 << 20);
        for main in 3..=6 {
            values.push(change(main));
        }
        assert_eq!(text(&values, 2).as_deref(), Some("disk 2"));
        assert_eq!(text(&values, 3).as_deref(), Some("memory 3"));
        values.durable(4);
        assert_eq!(text(&values, 3).as_deref(), Some("memory 3"), "cached");
        values.forget(&[Revision::new(3, 0)]);
        assert_eq!(text(&values, 3).as_deref(), Some("disk 3"));
        assert_eq!(text(&values, 6).as_deref(), Some("memory 6"));
        assert_eq!(text(&values, 7), None);
    }

    #[test]
    fn batch_reads_merge_memory_cache_and_disk_in_order() {
        let values = Values::new(Some(Arc::new(Disk)), 2, 1 << 20);
        for main in 3..=6 {
            values.push(change(main));
        }
        values.durable(3);
        let wanted = [6, 3, 9, 2].map(|main| Revision::new(main, 0));
        let texts: Vec<_> = values.records(&wanted, true).unwrap();
        let texts: Vec<_> = texts.iter().map(|record| record.as_deref()).collect();
        assert_eq!(
            texts,
            [
                Some(&b"memory 6"[..]),
                Some(b"memory 3"),
                None,
                Some(b"disk 2")
            ]
        );
        assert!(values.cache.get(wanted[3]).is_some(), "kept");
        values.records(&[Revision::new(1, 0)], false).unwrap();
        assert!(values.cache.get(Revision::new(1, 0)).is_none(), "not kept");
    }

    #[test]
    fn a_visit_shows_every_record_in_order_and_stops_at_the_first_that_is_missing() {
        let values = Values::new(Some(Arc::new(Disk)), 2, 1 << 20);
        for main in 3..=300 {
            values.push(change(main));
        }
        values.durable(3);
        let visit = |mains: &[i64]| {
            let revisions: Vec<_> = mains.iter().map(|&main| Revision::new(main, 0)).collect();
            let mut texts = Vec::new();
            let shown = values.visit(&revisions, &mut values.lookup(), |record| {
                texts.push(String::from_utf8(record.to_vec()).unwrap());
            });
            assert_eq!(shown.unwrap(), texts.len());
            texts
        };
        let texts = visit(&[6, 3, 2, 300, 4]);
        assert_eq!(
            texts,
            ["memory 6", "memory 3", "disk 2", "memory 300", "memory 4"]
        );
        assert_eq!(visit(&[5, 2, 301, 6]).len(), 2);
        assert_eq!(visit(&[301]).len(), 0);
        let all: Vec<_> = (4..=300).rev().collect();
        let texts = visit(&all);
        assert!(
            texts
                .iter()
                .zip(&all)
                .all(|(text, main)| *text == format!("memory {main}"))
        );
        assert_eq!(texts.len(), all.len());
    }

    #[test]
    fn a_visit_of_memory_stops_before_the_source() {
        let values = Values::new(Some(Arc::new(Disk)), 2, 1 << 20);
        for main in 3..=6 {
            values.push(change(main));
        }
        let mut lookup = values.lookup();
        lookup.only_memory = true;
        let mut shown = 0;
        let revisions = [5, 6, 1, 3].map(|main| Revision::new(main, 0));
        let seen = values.visit(&revisions, &mut lookup, |_| shown += 1);
        assert_eq!((seen.unwrap(), shown), (2, 2));
    }

    #[test]
    fn a_long_read_leaves_most_of_the_cache_to_others() {
        struct Sized(usize);
        impl RevisionSource for Sized {
            fn record(&self, _: Revision) -> Result<Option<Bytes>, StoreError> {
                Ok(Some(Bytes::from(vec![0; self.0])))
            }
            fn rows(&self, _: i64, _: i64, _: usize) -> Result<Vec<RevisionRow>, StoreError> {
                Ok(Vec::new())
            }
        }
        let revisions = |mains: std::ops::Range<i64>| -> Vec<_> {
            mains.map(|main| Revision::new(main, 0)).collect()
        };
        // For small records, most of the cost is overhead.
        for record_bytes in [10, 1000] {
            let cost = record_bytes + CACHED_RECORD_OVERHEAD_BYTES;
            let values = Values::new(Some(Arc::new(Sized(record_bytes))), 100_000, 1 << 20);
            let cached = |revisions: &[Revision]| {
                let found = revisions
                    .iter()
                    .filter(|&&one| values.cache.get(one).is_some());
                found.count()
            };
            let few = revisions(0..((1 << 19) / cost) as i64);
            for &revision in &few {
                values.record(revision).unwrap();
            }
            let many = revisions(10_000..20_000);
            let mut shown = 0;
            let mut lookup = values.lookup();
            for some in many.chunks(1000) {
                values.visit(some, &mut lookup, |_| shown += 1).unwrap();
            }
            let displaced = (1_usize << 20).div_ceil(KEPT_PART * cost);
            assert_eq!((shown, cached(&few)), (10_000, few.len() - displaced));
            assert!(cached(&many) > displaced);
        }
    }

    #[test]
    fn rows_join_disk_and_memory_without_gap_or_repeat() {
        let values = Values::new(Some(Arc::new(Disk)), 2, 0);
        for main in 3..=6 {
            values.push(change(main));
        }
        values.durable(4);
        let mains = |from, to, limit| -> Vec<i64> {
            let rows = values.rows(from, to, limit).unwrap();
            rows.iter().map(|row| row.revision.main).collect()
        };
        assert_eq!(mains(2, 7, 100), [2, 3, 4, 5, 6]);
        assert_eq!(mains(5, 6, 100), [5]);
        assert_eq!(mains(6, 100, 100), [6]);
        assert_eq!(mains(5, 7, 1), [5]);
    }
}
