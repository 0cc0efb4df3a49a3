//! The hash of a compaction, at a cost that depends on what has changed since the previous one.
//!
//! etcd hashes every revision up to the compact revision (see `hash.rs`). The CRC of a
//! concatenation follows from the CRCs and the lengths of its parts, so history is divided into
//! *segments*, and a segment is only read again if it has lost a revision.
//!
//! Invariant: a segment's CRC covers exactly the revisions that the index has in its range, and
//! none of them is a tombstone by the time that it is used again, because a compaction removes all
//! tombstones below it.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use super::MvccError;
use super::hash::{KvHash, ROWS};
use super::read::batches;
use super::view::View;
use etcd_base::types::Revision;
use etcd_storage::store::RevisionRow;

/// CRC-32C's polynomial, reflected.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The polynomial 1, reflected.
const ONE: u32 = 1 << 31;

/// Computes the hashes of successive compactions. It must see all of them, or be replaced.
#[derive(Default)]
pub struct CompactionHasher {
    segments: Vec<Segment>,
    /// The main revision from which unchanged segments are read again.
    unverified: i64,
    /// Size of the revisions between the last two compactions.
    written_bytes: u64,
}

/// A compaction that has been pruned from the index, and not yet from the database.
pub struct PrunedCompaction<'a> {
    pub revision: i64,
    /// The revision of the compaction before it; -1 if there was none.
    pub previous: i64,
    /// What the index has lost, sorted.
    pub removed: &'a [Revision],
    /// Whether that includes what earlier compactions have removed.
    pub is_merged: bool,
    /// Called after each read of up to a few MiB.
    pub between_reads: &'a dyn Fn(),
}

/// The main revisions after those of the preceding segment, up to `last`.
#[derive(Clone, Copy)]
struct Segment {
    last: i64,
    crc: u32,
    /// The length of what the CRC covers; `None` once the segment has lost a revision.
    bytes: Option<NonZeroU32>,
}

impl CompactionHasher {
    /// The hash that [`View::hash_compaction`] computes before pruning. `view` is from after it.
    /// There is none if merged compactions have left no key, since [`KvHash::legacy_hash`] is
    /// unknown then.
    pub fn hash(
        &mut self,
        view: &View,
        compaction: &PrunedCompaction<'_>,
    ) -> Result<Option<KvHash>, MvccError> {
        let is_newest = |row: &RevisionRow| view.is_newest(row, compaction.revision);
        let hash = self.advance(view, compaction, &is_newest)?;
        let mut legacy_hash = None;
        if !view.any_alive(compaction.revision, |_| true) {
            if compaction.is_merged {
                return Ok(None);
            }
            let was_newest =
                |row: &RevisionRow| compaction.removed.binary_search(&row.revision).is_ok();
            let legacy = Self::default().advance(view, compaction, &was_newest)?;
            legacy_hash = Some(legacy).filter(|legacy| *legacy != hash);
        }
        Ok(Some(KvHash {
            hash,
            compact_revision: compaction.previous,
            revision: compaction.revision,
            legacy_hash,
        }))
    }

    /// `counts` selects the puts up to the previous compaction. After an error, no segment is
    /// known.
    fn advance(
        &mut self,
        view: &View,
        compaction: &PrunedCompaction<'_>,
        counts: &dyn Fn(&RevisionRow) -> bool,
    ) -> Result<u32, MvccError> {
        let counts = |row: &RevisionRow| !row.tombstone && counts(row);
        let mut pass = Pass {
            view,
            hash: crc32c::crc32c(b"key"),
            segments: Vec::with_capacity(self.segments.len()),
            removed: compaction.removed,
            between_reads: compaction.between_reads,
        };
        let mut verified_bytes_left = view.limits().verified_bytes_min.max(self.written_bytes / 4);
        // The start of the segments that are still to be read.
        let (mut first, mut unread) = (0, 0);
        for Segment { last, crc, bytes } in std::mem::take(&mut self.segments) {
            let is_intact = pass.is_intact(first..=last);
            match bytes.filter(|_| is_intact).map(|it| u64::from(it.get())) {
                Some(bytes) if verified_bytes_left > 0 && last >= self.unverified => {
                    verified_bytes_left = verified_bytes_left.saturating_sub(bytes);
                    self.unverified = last + 1;
                }
                Some(bytes) => {
                    pass.read(unread..=first - 1, Some(&counts))?;
                    pass.push(last, (crc, bytes), true);
                    unread = last + 1;
                }
                None => {}
            }
            first = last + 1;
        }
        if verified_bytes_left > 0 {
            self.unverified = 0;
        }
        pass.read(unread..=compaction.previous, Some(&counts))?;
        self.written_bytes = pass.read(compaction.previous + 1..=compaction.revision, None)?;
        self.segments = pass.segments;
        Ok(pass.hash)
    }
}

/// One hash in progress, and the segments that it leaves.
struct Pass<'a> {
    view: &'a View,
    hash: u32,
    segments: Vec<Segment>,
    /// The removed revisions from the last range that was asked about on.
    removed: &'a [Revision],
    between_reads: &'a dyn Fn(),
}

impl Pass<'_> {
    /// Whether the compaction has left a range unchanged. Ranges must ascend.
    fn is_intact(&mut self, mains: RangeInclusive<i64>) -> bool {
        let is_before = |it: &&Revision| it.main < *mains.start();
        self.removed = &self.removed[self.removed.iter().take_while(is_before).count()..];
        self.removed.first().is_none_or(|it| it.main > *mains.end())
    }

    /// Hashes the rows of some main revisions that the index has kept, or all of them. Returns
    /// their size.
    fn read(
        &mut self,
        mains: RangeInclusive<i64>,
        is_kept: Option<&dyn Fn(&RevisionRow) -> bool>,
    ) -> Result<u64, MvccError> {
        let (view, mut next, end) = (self.view, *mains.start(), mains.end() + 1);
        let (mut open, mut crc, mut bytes, mut read_bytes) = (next..=next, 0, 0, 0);
        let between_reads = self.between_reads;
        let mut close = |open: &RangeInclusive<i64>, digest: (u32, u64)| {
            let stays = is_kept.is_some() || self.is_intact(open.clone());
            self.push(*open.end(), digest, stays);
            read_bytes += digest.1;
        };
        while next < end {
            let rows = view.values.rows(next, end, ROWS)?;
            next = rows.last().map_or(end, |row| row.revision.main + 1);
            let rows = rows.iter().filter(|row| is_kept.is_none_or(|it| it(row)));
            for rows in batches(&Vec::from_iter(rows), |row| row.record_bytes) {
                view.hashed_bytes(rows, |main, part| {
                    if bytes >= view.limits().hash_segment_bytes && main > *open.end() {
                        close(&open, (crc, bytes));
                        (open, crc, bytes) = (main..=main, 0, 0);
                    }
                    open = *open.start()..=main;
                    crc = crc32c::crc32c_append(crc, part);
                    bytes += part.len() as u64;
                })?;
                between_reads();
            }
        }
        if bytes > 0 {
            close(&open, (crc, bytes));
        }
        Ok(read_bytes)
    }

    fn push(&mut self, last: i64, (crc, bytes): (u32, u64), stays: bool) {
        self.hash = shifted(self.hash, bytes) ^ crc;
        let bytes = u32::try_from(bytes).ok().filter(|_| stays);
        let bytes = bytes.and_then(NonZeroU32::new);
        match self.segments.last_mut() {
            Some(before) if bytes.or(before.bytes).is_none() => before.last = last,
            _ => self.segments.push(Segment { last, crc, bytes }),
        }
    }
}

/// The product of two polynomials modulo [`POLYNOMIAL`]. The library's `crc32c_combine` builds a
/// matrix for every call, which takes longer than hashing a segment.
const fn multiply(one: u32, mut other: u32) -> u32 {
    let (mut product, mut bit) = (0, 32);
    while bit > 0 {
        bit -= 1;
        product ^= other * (one >> bit & 1);
        other = (other >> 1) ^ (POLYNOMIAL * (other & 1));
    }
    product
}

/// What a CRC contributes to that of its data followed by this many bytes: it is multiplied by x
/// once for each bit.
fn shifted(crc: u32, bytes: u64) -> u32 {
    let digits = bytes.to_le_bytes().into_iter().zip(&POWERS);
    let factors = digits.filter(|(digit, _)| *digit > 0);
    factors.fold(crc, |crc, (digit, powers)| {
        multiply(crc, powers[usize::from(digit)])
    })
}

/// The factor for each value of each byte of a length.
static POWERS: [[u32; 256]; 8] = {
    let (mut powers, mut base, mut at) = ([[ONE; 256]; 8], ONE >> 8, 0);
    while at < 8 * 256 {
        let (place, digit) = (at / 256, at % 256);
        if digit > 0 {
            powers[place][digit] = multiply(powers[place][digit - 1], base);
        }
        if digit == 255 {
            base = multiply(powers[place][digit], base);
        }
        at += 1;
    }
    powers
};

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::prelude::*;

    use super::super::Mvcc;
    use super::super::tests::Disk;
    use super::*;
    use crate::mvcc::StoreLimits;
    use etcd_base::pb::etcdserverpb::PutRequest;
    use etcd_storage::store::Values;

    struct Member {
        mvcc: Mvcc,
        disk: Arc<Disk>,
        hasher: CompactionHasher,
        /// What purges have yet to remove.
        unpurged: Vec<Revision>,
    }

    impl Member {
        fn new() -> Self {
            let disk = Arc::new(Disk::default());
            Self {
                mvcc: Mvcc::with_limits(Values::new(Some(disk.clone()), 1, 0), StoreLimits::SMALL),
                disk,
                hasher: CompactionHasher::default(),
                unpurged: Vec::new(),
            }
        }

        /// Deletes some keys and puts others in one transaction.
        fn write(&mut self, deleted: impl Iterator<Item = u32>, put: &[u32]) {
            let mut write = self.mvcc.write();
            write.delete_keys(deleted.map(u32::to_be_bytes));
            for key in put {
                let request = PutRequest {
                    key: key.to_be_bytes().to_vec().into(),
                    value: vec![7; *key as usize % 90].into(),
                    ..PutRequest::default()
                };
                write.put(&request).unwrap();
            }
            for change in write.finish().iter().flat_map(|it| it.iter()) {
                let stored = (change.row.clone(), change.record.clone());
                self.disk.0.lock().insert(change.row.revision, stored);
            }
            self.mvcc.values.durable(self.mvcc.revision());
        }

        /// Merges compactions. Returns the hash, that of a full scan, and the number of records
        /// read for the former.
        fn compact(&mut self, revisions: &[i64]) -> (Option<KvHash>, KvHash, usize) {
            let mut previous = 0;
            for revision in revisions {
                previous = self.mvcc.compact_revision();
                self.mvcc.compact(*revision).unwrap();
            }
            let revision = self.mvcc.compact_revision();
            let expected = self.mvcc.view().hash_compaction(previous, revision);
            self.mvcc.merge_compactions();
            let pruned = self.mvcc.prune_index(usize::MAX);
            assert!(pruned.done);
            let mut removed = pruned.removed;
            removed.sort_unstable();
            let compaction = PrunedCompaction {
                revision,
                previous,
                removed: &removed,
                is_merged: revisions.len() > 1,
                between_reads: &|| {},
            };
            *self.disk.2.lock() = 0;
            let hash = self.hasher.hash(&self.mvcc.view(), &compaction).unwrap();
            self.unpurged.append(&mut removed);
            (hash, expected.unwrap(), *self.disk.2.lock())
        }
    }

    #[test]
    fn hashes_equal_those_of_a_full_scan() {
        let (mut reused, mut merged, mut legacy, mut unknown) = (0, 0, 0, 0);
        for seed in 0..40 {
            let (mut random, mut member) = (SmallRng::seed_from_u64(seed), Member::new());
            let keys = random.random_range(1..300);
            for _ in 0..30 {
                for _ in 0..random.random_range(2..40) {
                    let hot = random.random_range(1..=keys);
                    let mut some =
                        |count| Vec::from_iter((0..count).map(|_| random.random_range(0..hot)));
                    let (deleted, put) = (some(seed % 2), some(1 + seed % 3));
                    member.write(deleted.into_iter(), &put);
                }
                let is_cleared = random.random_ratio(1, 15);
                if is_cleared {
                    member.write(0..keys, &[]);
                }
                let (first, current) = (
                    member.mvcc.compact_revision().max(0) + 1,
                    member.mvcc.revision(),
                );
                let last = random.random_range(if is_cleared { current } else { first }..=current);
                let mut revisions = vec![last];
                if first < last && random.random_ratio(1, 4) {
                    revisions.insert(0, random.random_range(first..last));
                    merged += 1;
                }
                let (hash, expected, read) = member.compact(&revisions);
                match hash {
                    Some(hash) => assert_eq!(hash, expected, "seed {seed}"),
                    None => {
                        assert!(revisions.len() > 1, "seed {seed}");
                        unknown += 1;
                    }
                }
                legacy += usize::from(hash.is_some_and(|it| it.legacy_hash.is_some()));
                reused += usize::from(
                    !is_cleared && read + 20 < member.mvcc.view().live_count() as usize,
                );
                let purged = random.random_range(0..=member.unpurged.len());
                for revision in member.unpurged.drain(..purged) {
                    member.disk.0.lock().remove(&revision);
                }
            }
        }
        let reached = [reused, merged, legacy, unknown];
        assert!(reached.iter().all(|count| *count > 5), "{reached:?}");
    }

    #[test]
    fn idle_history_is_read_in_turns_which_finds_a_changed_record() {
        let mut member = Member::new();
        (0..200).for_each(|key| member.write(0..0, &[key]));
        let compact = |member: &mut Member| {
            member.write(0..0, &[999]);
            member.compact(&[member.mvcc.revision()])
        };
        (0..2).for_each(|_| _ = compact(&mut member));
        let changed = Revision::new(190, 0);
        member.disk.0.lock().get_mut(&changed).unwrap().1 = "other".into();
        let mut is_found = false;
        for _ in 0..60 {
            let (hash, expected, read) = compact(&mut member);
            assert!(read < 40, "{read}");
            is_found = hash == Some(expected);
        }
        assert!(is_found);
    }

    #[test]
    fn crcs_combine_as_in_the_library() {
        for bytes in [1, 2, 255, 32_768, 5_000_000_001_u64] {
            let Ok(length) = usize::try_from(bytes) else {
                continue;
            };
            assert_eq!(
                shifted(0x1234_5678, bytes) ^ 77,
                crc32c::crc32c_combine(0x1234_5678, 77, length)
            );
        }
    }
}
