//! A bounded cache of records (ADR 12).
//!
//! It is sharded, and evicts in order of arrival, with a second chance for records that were read.
//! Misses of clients let it grow beyond its base size, and writes shrink it again. So only a member
//! that reads much more from its database than it writes spends memory on it.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashTable};
use parking_lot::{Mutex, MutexGuard};

use etcd_base::types::Revision;

/// Number of cache shards; readers of different revisions rarely use the same one.
const SHARDS: usize = 16;
/// Memory overhead of a cached record: queue slot, index entry, allocation header.
pub(super) const CACHED_RECORD_OVERHEAD_BYTES: usize = 96;
/// A shard keeps this many unused slots, so that a few large records do not cause reallocations.
const SPARE_SLOTS_MAX: usize = 16;
/// A single read may displace this fraction of the base size, which leaves the rest to other reads.
pub(super) const KEPT_PART: usize = 16;

#[derive(Default)]
pub(super) struct RecordCache {
    shards: [Mutex<Shard>; SHARDS],
    /// The base size of a shard, and the size to which misses can make it grow.
    base_bytes: AtomicUsize,
    grown_bytes_max: AtomicUsize,
}

/// Records are stored in the queue, and the table only has their positions: half of a hash table is
/// empty, so a table of records would be larger than the queue.
#[derive(Default)]
struct Shard {
    /// Eviction order. Records read since they were queued get a second round.
    queue: VecDeque<Cached>,
    /// Position of the first record in the queue. Positions wrap around.
    first_place: u32,
    places: HashTable<u32>,
    hash_builder: DefaultHashBuilder,
    bytes: usize,
    /// How much it may hold beyond the base size.
    growth_bytes: usize,
}

struct Cached {
    revision: Revision,
    /// Empty if the record has been removed.
    record: Bytes,
    read: AtomicBool,
}

/// Cache space used by a record.
fn cost_bytes(record: &[u8]) -> usize {
    record.len() + CACHED_RECORD_OVERHEAD_BYTES
}

fn shard_of(revision: Revision) -> usize {
    (revision.main as usize).wrapping_add(revision.sub as usize) % SHARDS
}

impl RecordCache {
    pub(super) fn raise_base_size(&self, bytes: usize) {
        self.base_bytes.fetch_max(bytes / SHARDS, Ordering::Relaxed);
    }

    pub(super) fn allow_growth(&self, bytes_max: usize) {
        self.grown_bytes_max
            .store(bytes_max / SHARDS, Ordering::Relaxed);
    }

    /// How much one read may displace.
    pub(super) fn kept_bytes_max(&self) -> usize {
        self.base_bytes() * SHARDS / KEPT_PART
    }

    pub(super) fn get(&self, revision: Revision) -> Option<Bytes> {
        self.shard(revision).get(revision).cloned()
    }

    pub(super) fn forget(&self, revision: Revision) {
        self.shard(revision).forget(revision);
    }

    /// Adds a record that has just been written.
    pub(super) fn written(&self, revision: Revision, record: &Bytes) {
        let mut shard = self.shard(revision);
        shard.growth_bytes = shard.growth_bytes.saturating_sub(cost_bytes(record));
        let bytes_max = self.base_bytes() + shard.growth_bytes;
        shard.insert(revision, record.clone(), bytes_max);
        shard.release_spare_slots();
    }

    /// Offers a record that a client has missed. It is added if there is room, or else at the
    /// expense of the read's `kept_bytes_left`.
    pub(super) fn missed(&self, revision: Revision, record: &[u8], kept_bytes_left: &mut usize) {
        let (cost, base_bytes) = (cost_bytes(record), self.base_bytes());
        let growth_bytes_max = self
            .grown_bytes_max
            .load(Ordering::Relaxed)
            .saturating_sub(base_bytes);
        let mut shard = self.shard(revision);
        // Only by half, because a single list of everything gains nothing from it.
        let step = growth_bytes_max
            .saturating_sub(shard.growth_bytes)
            .min(cost / 2);
        shard.growth_bytes += step;
        let bytes_max = base_bytes + shard.growth_bytes;
        if shard.bytes + cost > bytes_max {
            if *kept_bytes_left == 0 || cost > bytes_max {
                return;
            }
            *kept_bytes_left = kept_bytes_left.saturating_sub(cost);
        }
        shard.insert(revision, Bytes::copy_from_slice(record), bytes_max);
    }

    /// Panics if the index or the size is wrong.
    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn check_invariants(&self) {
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
            assert!(bytes <= self.base_bytes() + shard.growth_bytes);
        }
    }

    fn base_bytes(&self) -> usize {
        self.base_bytes.load(Ordering::Relaxed)
    }

    fn shard(&self, revision: Revision) -> MutexGuard<'_, Shard> {
        self.shards[shard_of(revision)].lock()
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
        if cost_bytes(&cached.record) <= bytes_max && self.find(revision).is_none() {
            self.bytes += cost_bytes(&cached.record);
            self.push(cached);
        }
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

    fn release_spare_slots(&mut self) {
        if self.queue.capacity() > 4 * self.queue.len() + SPARE_SLOTS_MAX {
            self.queue.shrink_to_fit();
            self.places.shrink_to_fit(|position| {
                let at = position.wrapping_sub(self.first_place) as usize;
                self.hash_builder.hash_one(self.queue[at].revision)
            });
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
    use rand::prelude::*;

    use super::*;

    #[test]
    fn misses_grow_the_cache_to_its_limit_and_writes_shrink_it() {
        const BASE_BYTES: usize = 64 << 10;
        let (cache, mut random) = (RecordCache::default(), StdRng::seed_from_u64(1));
        cache.raise_base_size(BASE_BYTES);
        cache.allow_growth(8 * BASE_BYTES);
        // Some are larger than a shard of the base size.
        let record =
            |main: i64| Bytes::from(vec![main as u8; if main % 97 == 0 { 5000 } else { 500 }]);
        for (write_share, expected) in [(0.05, 6..=8), (0.9, 0..=1), (0.0, 6..=8)] {
            for step in 0..6000 {
                let revision = Revision::new(random.random_range(0..5000), 0);
                let record = record(revision.main);
                if random.random_bool(write_share) {
                    cache.written(revision, &record);
                } else if let Some(cached) = cache.get(revision) {
                    assert_eq!(cached, record);
                } else {
                    cache.missed(revision, &record, &mut random.random_range(0..2));
                }
                if step % 20 == 0 {
                    cache.forget(revision);
                    cache.check_invariants();
                }
            }
            let bytes: usize = cache.shards.iter().map(|it| it.lock().bytes).sum();
            assert!(
                expected.contains(&(bytes / BASE_BYTES)),
                "{write_share}: {bytes}"
            );
        }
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
