//! Looks up records by revision: in changes not yet checkpointed, then in a bounded cache, then in the database.
//!
//! A revision's record never changes, so the cache needs no invalidation, except that compaction removes records. The cache
//! is sharded, and evicts in order of arrival, with a second chance for records that were read. One read may fill only a
//! part of it.
//!
//! Invariants:
//! - Recent changes have one batch per main revision, without gaps.
//! - A batch leaves them only once the database has it. A lookup that tries memory first therefore misses nothing.
//! - The database's rows are complete above the pruned revision. A scan checks that afterwards.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};

use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashTable};
use parking_lot::{Mutex, RwLock};

use super::{Change, RevisionRow, StoreError};
use etcd_base::types::Revision;

/// Number of cache shards; readers of different revisions rarely use the same one.
const SHARDS: usize = 16;
/// Memory overhead of a cached record: queue slot, index entry, allocation header.
const CACHED_RECORD_OVERHEAD_BYTES: usize = 96;
/// Maximum number of records looked up while holding the lock; limits how long a large read delays writes.
const LOOKUP_RECORDS: usize = 128;
/// Number of records read from the source at once; limits the memory used by a large read.
const READ_RECORDS: usize = 256;
/// A single read may fill this fraction of the cache; more would only displace what others read.
const KEPT_PART: usize = 4;

/// Where records that are no longer in memory are read from.
pub trait RevisionSource: Send + Sync {
    /// The record of a revision; `None` if compaction has removed it.
    fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError>;
    /// The records of several revisions, in the given order.
    fn records(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>, StoreError> {
        revisions.iter().map(|&one| self.record(one)).collect()
    }
    /// Rows with `from <= revision.main < to` in order. Returns at most `limit_rows`, but only complete main revisions,
    /// and at least one.
    fn rows(&self, from: i64, to: i64, limit_rows: usize) -> Result<Vec<RevisionRow>, StoreError>;
    /// Whether a read has recently had to wait for the disk.
    fn is_cold(&self) -> bool {
        false
    }
}

/// All existing records, in memory or on disk.
///
/// The apply thread adds records, the checkpoint thread advances the durable revision, and any thread can read.
pub struct Values {
    recent: RwLock<Recent>,
    shards: [Mutex<Shard>; SHARDS],
    source: Option<Arc<dyn RevisionSource>>,
    shard_bytes_max: AtomicUsize,
    /// Compaction may have removed rows at or below this main revision.
    pruned_revision: AtomicI64,
}

/// Options and state of reading many records.
#[derive(Clone, Copy, Debug)]
pub struct Lookup {
    /// Skip records that are not in memory.
    pub only_memory: bool,
    /// How much more of the cache this read may fill.
    kept_bytes_left: usize,
}

/// Changes since the last durable checkpoint: one batch per main revision, without gaps.
#[derive(Default)]
struct Recent {
    /// Main revision of the first batch.
    base: i64,
    batches: VecDeque<Arc<[Change]>>,
}

/// Records are stored in the queue, and the table only has their positions: half of a hash table is empty, so a table
/// of records would be larger than the queue.
#[derive(Default)]
struct Shard {
    /// Eviction order. Records read since they were queued get a second round.
    queue: VecDeque<Cached>,
    /// Position of the first record in the queue. Positions wrap around.
    first_place: u32,
    places: HashTable<u32>,
    hash_builder: DefaultHashBuilder,
    bytes: usize,
}

struct Cached {
    revision: Revision,
    /// Empty if the record has been removed.
    record: Bytes,
    read: AtomicBool,
}

/// Cache space used by a record.
fn cost_bytes(record: &Bytes) -> usize {
    record.len() + CACHED_RECORD_OVERHEAD_BYTES
}

impl Values {
    /// Creates the store on top of `source`, whose last main revision is `durable_revision`. Without a source,
    /// everything stays in memory, for tests and simulations.
    pub fn new(
        source: Option<Arc<dyn RevisionSource>>,
        durable_revision: i64,
        cache_bytes_max: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            recent: RwLock::new(Recent {
                base: durable_revision + 1,
                batches: VecDeque::new(),
            }),
            shards: Default::default(),
            source,
            shard_bytes_max: AtomicUsize::new(cache_bytes_max / SHARDS),
            pruned_revision: AtomicI64::new(-1),
        })
    }

    /// Raises the size of the cache.
    pub fn grow_cache(&self, bytes_max: usize) {
        (self.shard_bytes_max).fetch_max(bytes_max / SHARDS, Ordering::Relaxed);
    }

    /// Whether reading a record that is not in memory is likely to wait for the disk. Threads that serve many callers avoid that.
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

    /// Records that everything up to this main revision can be read from the source. Its records in memory become part
    /// of the cache.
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
                self.cache(change.row.revision, &change.record);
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
            self.cache(revision, record);
        }
        Ok(record)
    }

    /// The records of several revisions, in the given order. With `keep`, records read from the source may displace
    /// others in the cache: right for a client's range, wrong for a scan of everything.
    pub fn records(
        &self,
        revisions: &[Revision],
        keep: bool,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut kept_bytes_left = if keep { self.kept_bytes_max() } else { 0 };
        self.records_kept(revisions, &mut kept_bytes_left)
    }

    fn records_kept(
        &self,
        revisions: &[Revision],
        kept_bytes_left: &mut usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut records = Vec::with_capacity(revisions.len());
        let mut missing = Vec::new();
        for some in revisions.chunks(LOOKUP_RECORDS) {
            let recent = self.recent.read();
            records.extend(some.iter().map(|&one| recent.get(one).cloned()));
        }
        for (at, record) in records.iter_mut().enumerate() {
            if record.is_none() {
                *record = self.cached(revisions[at]);
                if record.is_none() {
                    missing.push(at);
                }
            }
        }
        let Some(source) = self.source.as_ref().filter(|_| !missing.is_empty()) else {
            return Ok(records);
        };
        let wanted: Vec<_> = missing.iter().map(|&at| revisions[at]).collect();
        for (&at, record) in missing.iter().zip(source.records(&wanted)?) {
            if let Some(record) = record.as_ref().filter(|_| *kept_bytes_left > 0) {
                *kept_bytes_left = kept_bytes_left.saturating_sub(cost_bytes(record));
                self.cache(revisions[at], record);
            }
            records[at] = record;
        }
        Ok(records)
    }

    /// The state to pass to successive calls of [`Values::visit`].
    pub fn lookup(&self) -> Lookup {
        Lookup {
            only_memory: false,
            kept_bytes_left: self.kept_bytes_max(),
        }
    }

    /// Calls `show` with the records of the given revisions in order; returns how many there were. Stops at the first
    /// revision without a record. Records in memory are not copied; some of those read from the source are added to the
    /// cache.
    pub fn visit(
        &self,
        revisions: &[Revision],
        lookup: &mut Lookup,
        mut show: impl FnMut(&[u8]),
    ) -> Result<usize, StoreError> {
        let mut seen = 0;
        while seen < revisions.len() {
            let rest = &revisions[seen..];
            let shown = self.visit_in_memory(rest, &mut show);
            seen += shown;
            if shown > 0 {
                continue;
            }
            if lookup.only_memory {
                break;
            }
            let some = &rest[..rest.len().min(READ_RECORDS)];
            for record in self.records_kept(some, &mut lookup.kept_bytes_left)? {
                let Some(record) = record else {
                    return Ok(seen);
                };
                show(&record);
                seen += 1;
            }
        }
        Ok(seen)
    }

    /// Handles the first records as long as they are in memory; returns their number, which may be 0.
    fn visit_in_memory(&self, revisions: &[Revision], show: &mut impl FnMut(&[u8])) -> usize {
        let revisions = &revisions[..revisions.len().min(LOOKUP_RECORDS)];
        // One lock at a time, and none while the records are copied, so that the writer does not wait for a range.
        let recent = self.recent.read();
        let found = Vec::from_iter(revisions.iter().map(|&one| recent.get(one).cloned()));
        drop(recent);
        for (at, record) in found.into_iter().enumerate() {
            match record.or_else(|| self.cached(revisions[at])) {
                Some(record) => show(&record),
                None => return at,
            }
        }
        revisions.len()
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

    /// Rows of the main revisions `from..to` in order. Returns at least one main revision if there is one, and stops
    /// once `limit_rows` is reached.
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
            self.shard(*revision).lock().forget(*revision);
        }
    }

    /// For tests: panics if recent changes have a gap, or if the cache's index or size is wrong.
    #[doc(hidden)]
    pub fn check_invariants(&self) {
        let recent = self.recent.read();
        for (main, batch) in (recent.base..).zip(&recent.batches) {
            for (sub, change) in (0..).zip(batch.iter()) {
                assert_eq!(change.row.revision, Revision::new(main, sub));
            }
        }
        for (number, shard) in self.shards.iter().enumerate() {
            let shard = shard.lock();
            let (mut bytes, mut indexed) = (0, 0);
            for (at, cached) in shard.queue.iter().enumerate() {
                assert_eq!(shard_of(cached.revision), number);
                let is_indexed = shard.find(cached.revision) == Some(at);
                assert!(is_indexed || cached.record.is_empty());
                indexed += usize::from(is_indexed);
                bytes += cost_bytes(&cached.record);
            }
            assert_eq!((shard.bytes, shard.places.len()), (bytes, indexed));
            assert!(bytes <= self.shard_bytes_max());
        }
    }

    fn kept_bytes_max(&self) -> usize {
        self.shard_bytes_max() * SHARDS / KEPT_PART
    }

    fn shard_bytes_max(&self) -> usize {
        self.shard_bytes_max.load(Ordering::Relaxed)
    }

    fn shard(&self, revision: Revision) -> &Mutex<Shard> {
        &self.shards[shard_of(revision)]
    }

    /// A record, if it is in memory.
    pub fn remembered(&self, revision: Revision) -> Option<Bytes> {
        let recent = self.recent.read().get(revision).cloned();
        recent.or_else(|| self.cached(revision))
    }

    fn cached(&self, revision: Revision) -> Option<Bytes> {
        self.shard(revision).lock().get(revision).cloned()
    }

    fn cache(&self, revision: Revision, record: &Bytes) {
        self.shard(revision)
            .lock()
            .insert(revision, record.clone(), self.shard_bytes_max());
    }
}

fn shard_of(revision: Revision) -> usize {
    (revision.main as usize).wrapping_add(revision.sub as usize) % SHARDS
}

impl Recent {
    fn get(&self, revision: Revision) -> Option<&Bytes> {
        let main = usize::try_from(revision.main - self.base).ok()?;
        let batch = self.batches.get(main)?;
        let change = batch.get(usize::try_from(revision.sub).ok()?)?;
        Some(&change.record)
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

impl Shard {
    fn get(&self, revision: Revision) -> Option<&Bytes> {
        let cached = &self.queue[self.find(revision)?];
        cached.read.store(true, Ordering::Relaxed);
        Some(&cached.record)
    }

    fn insert(&mut self, revision: Revision, record: Bytes, bytes_max: usize) {
        let cached = Cached {
            revision,
            record,
            read: AtomicBool::new(false),
        };
        if cost_bytes(&cached.record) > bytes_max || self.find(revision).is_some() {
            return;
        }
        self.bytes += cost_bytes(&cached.record);
        self.push(cached);
        while self.bytes > bytes_max {
            let Some(oldest) = self.pop() else {
                break;
            };
            if oldest.read.swap(false, Ordering::Relaxed) {
                self.push(oldest);
            } else {
                self.bytes -= cost_bytes(&oldest.record);
            }
        }
    }

    /// Its slot remains, and is counted, until it is due for eviction.
    fn forget(&mut self, revision: Revision) {
        let Some(at) = self.find(revision) else {
            return;
        };
        let position = self.first_place.wrapping_add(at as u32);
        self.forget_place(revision, position);
        let cached = &mut self.queue[at];
        self.bytes -= cached.record.len();
        cached.record = Bytes::new();
        *cached.read.get_mut() = false;
    }

    /// The position of a revision in the queue.
    fn find(&self, revision: Revision) -> Option<usize> {
        let at = |position: u32| position.wrapping_sub(self.first_place) as usize;
        let hash = self.hash_builder.hash_one(revision);
        let is_it = |&position: &u32| self.queue[at(position)].revision == revision;
        self.places.find(hash, is_it).map(|&position| at(position))
    }

    fn push(&mut self, cached: Cached) {
        let (first, hash_builder) = (self.first_place, &self.hash_builder);
        let position = first.wrapping_add(self.queue.len() as u32);
        let hash = hash_builder.hash_one(cached.revision);
        self.queue.push_back(cached);
        let queue = &self.queue;
        self.places.insert_unique(hash, position, |&position| {
            hash_builder.hash_one(queue[position.wrapping_sub(first) as usize].revision)
        });
    }

    fn pop(&mut self) -> Option<Cached> {
        let oldest = self.queue.pop_front()?;
        self.forget_place(oldest.revision, self.first_place);
        self.first_place = self.first_place.wrapping_add(1);
        Some(oldest)
    }

    fn forget_place(&mut self, revision: Revision, position: u32) {
        let hash = self.hash_builder.hash_one(revision);
        if let Ok(found) = self.places.find_entry(hash, |&other| other == position) {
            found.remove();
        }
    }
}

#[cfg(test)]
mod tests {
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
        assert!(values.cached(wanted[3]).is_some(), "kept");
        values.records(&[Revision::new(1, 0)], false).unwrap();
        assert!(values.cached(Revision::new(1, 0)).is_none(), "not kept");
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
                    .filter(|&&one| values.cached(one).is_some());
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
            assert_eq!((shown, cached(&few)), (10_000, few.len()));
            assert_eq!(cached(&many), (1_usize << 20).div_ceil(KEPT_PART * cost));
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

    #[test]
    fn the_cache_keeps_within_its_bytes_and_prefers_what_was_read() {
        let mut shard = Shard::default();
        let bytes_max = 3 * (CACHED_RECORD_OVERHEAD_BYTES + 10);
        for main in 0..3 {
            shard.insert(Revision::new(main, 0), Bytes::from(vec![0; 10]), bytes_max);
        }
        assert!(shard.get(Revision::new(0, 0)).is_some());
        shard.insert(Revision::new(3, 0), Bytes::from(vec![0; 10]), bytes_max);
        assert!(shard.bytes <= bytes_max);
        assert!(shard.find(Revision::new(0, 0)).is_some());
        assert!(shard.find(Revision::new(1, 0)).is_none());
    }

    #[test]
    fn a_removed_record_is_gone_and_its_slot_is_evicted_in_order() {
        let mut shard = Shard {
            first_place: u32::MAX - 1,
            ..Shard::default()
        };
        let bytes_max = 3 * (CACHED_RECORD_OVERHEAD_BYTES + 10);
        let revision = |main| Revision::new(main, 0);
        let record = |main: i64| Bytes::from(vec![main as u8; 10]);
        for main in 0..3 {
            shard.insert(revision(main), record(main), bytes_max);
        }
        assert!(shard.get(revision(1)).is_some());
        shard.forget(revision(1));
        assert_eq!(shard.get(revision(1)), None);
        // The same revision is in a second slot: evicting the first must not remove it.
        shard.insert(revision(1), record(1), bytes_max);
        shard.insert(revision(3), record(3), bytes_max);
        assert_eq!(shard.get(revision(0)), None);
        for main in 1..4 {
            assert_eq!(shard.get(revision(main)), Some(&record(main)), "{main}");
        }
        assert_eq!(shard.queue.len(), shard.places.len());
        for main in 1..4 {
            shard.forget(revision(main));
        }
        for main in 4..40 {
            shard.insert(revision(main), record(main), bytes_max);
        }
        assert_eq!((shard.queue.len(), shard.bytes), (3, bytes_max));
    }
}
