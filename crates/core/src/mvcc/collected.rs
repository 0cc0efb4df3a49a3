//! The rows collected at startup: sorted by key, and encoded in a few large blocks because there
//! may be many millions.
//!
//! Rows stay where they were encoded; only small positions are sorted. Each carries a *rank*, the
//! next few bytes of its key after the common prefix, so most comparisons read no key. Rows of
//! equal rank are sorted again by the bytes that follow. The rows of one key stay in the order of
//! history.

use prost::encoding::{decode_varint, encode_varint};

use super::fork::Fork;
use super::leaf::Head;
use super::limits::StoreLimits;
use etcd_base::types::Revision;

/// Size of a block. A longer row gets one of its own.
const BLOCK_BYTES: usize = 256 << 10;
/// Maximum size of an encoded row without its key.
const ROW_BYTES_MAX: usize = 7 * 10;
/// Number of times that rows are compared by a few bytes of their keys. Afterwards whole keys are
/// compared.
const LEVELS_MAX: usize = 64;

/// Rows in the order of history.
#[derive(Default)]
pub(super) struct Collected {
    blocks: Vec<Block>,
    pub(super) limits: &'static StoreLimits,
}

struct Block {
    rows: Vec<u8>,
    /// Where each row begins.
    starts: Vec<u32>,
}

/// The location and sort key of a row. The derived order is by `rank`, then by history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowPosition {
    /// While sorting, a part of the key: most comparisons then need not read it. Afterwards 1 for
    /// the first row of a key, 0 for the others.
    rank: u64,
    /// The number of the block, and the offset in it.
    at: u64,
}

impl RowPosition {
    pub(super) fn begins_key(self) -> bool {
        self.rank == 1
    }
}

impl Collected {
    /// Adds a row that is newer than all others.
    pub(super) fn push(&mut self, key: &[u8], head: Head, tombstone: bool) {
        let bytes_max = key.len() + ROW_BYTES_MAX;
        let has_room = |block: &Block| block.rows.capacity() - block.rows.len() >= bytes_max;
        if !self.blocks.last().is_some_and(has_room) {
            self.blocks.push(Block {
                rows: Vec::with_capacity(BLOCK_BYTES.max(bytes_max)),
                starts: Vec::new(),
            });
        }
        let Some(Block {
            rows: block,
            starts,
        }) = self.blocks.last_mut()
        else {
            return;
        };
        starts.push(block.len() as u32);
        put((key.len() as u64) << 1 | u64::from(tombstone), block);
        block.extend_from_slice(key);
        let Revision { main, sub } = head.revision;
        let age = main.wrapping_sub(head.create_revision);
        for number in [main, sub, age, head.version, head.lease] {
            put(number as u64, block);
        }
        put(head.record_bytes.into(), block);
    }

    /// Adds rows that are all newer.
    pub(super) fn append(&mut self, mut newer: Self) {
        self.blocks.append(&mut newer.blocks);
    }

    fn encoded(&self, place: RowPosition) -> &[u8] {
        &self.blocks[(place.at >> 32) as usize].rows[place.at as u32 as usize..]
    }

    pub(super) fn key(&self, place: RowPosition) -> &[u8] {
        let mut row = self.encoded(place);
        let start = next(&mut row);
        &row[..(start >> 1) as usize]
    }

    /// A row without its key, and whether it is a tombstone.
    pub(super) fn row(&self, place: RowPosition) -> (Head, bool) {
        let mut row = self.encoded(place);
        let start = next(&mut row);
        row = &row[(start >> 1) as usize..];
        let [main, sub, age, version, lease] = std::array::from_fn(|_| next(&mut row) as i64);
        let head = Head {
            revision: Revision { main, sub },
            create_revision: main.wrapping_sub(age),
            version,
            lease,
            record_bytes: next(&mut row) as u32,
        };
        (head, start & 1 == 1)
    }

    /// The positions of all rows, by key and then by revision.
    pub(super) fn sort(&self, fork: &impl Fork) -> Vec<RowPosition> {
        let count = self.blocks.iter().map(|block| block.starts.len()).sum();
        let mut rows = Vec::with_capacity(count);
        for (number, block) in (0_u64..).zip(&self.blocks) {
            rows.extend(block.starts.iter().map(|&start| RowPosition {
                rank: 0,
                at: number << 32 | u64::from(start),
            }));
        }
        self.sort_with_common_prefix(fork, &mut rows, 0, LEVELS_MAX);
        rows
    }

    /// Sorts rows whose keys have the same first bytes, and which are in the order of history.
    fn sort_with_common_prefix(
        &self,
        fork: &impl Fork,
        rows: &mut [RowPosition],
        same_bytes: usize,
        levels: usize,
    ) {
        let [first, .., last] = rows else {
            rows.iter_mut().for_each(|row| row.rank = 1);
            return;
        };
        if levels == 0 {
            return self.sort_by_whole_keys(rows);
        }
        let first = self.key(*first);
        // Keys often share much more, as those of one directory do. Two of them give a good guess.
        let mut shared_bytes = common_bytes(first, self.key(*last), same_bytes);
        if !self.rank(fork, rows, &first[..shared_bytes], same_bytes) {
            shared_bytes = rows.iter().fold(shared_bytes, |shared, row| {
                common_bytes(&first[..shared], self.key(*row), same_bytes)
            });
            self.rank(fork, rows, &first[..shared_bytes], same_bytes);
        }
        sort_by_rank(fork, rows, self.limits);
        self.sort_groups(fork, rows, shared_bytes + RANK_KEY_BYTES, levels - 1);
    }

    /// Ranks rows by what follows a prefix. Returns false if a key does not have it.
    fn rank(
        &self,
        fork: &impl Fork,
        rows: &mut [RowPosition],
        prefix: &[u8],
        same_bytes: usize,
    ) -> bool {
        if rows.len() > self.limits.forked_rows_min {
            let (one, other) = rows.split_at_mut(rows.len() / 2);
            let (one, other) = fork.both(
                || self.rank(fork, one, prefix, same_bytes),
                || self.rank(fork, other, prefix, same_bytes),
            );
            return one && other;
        }
        rows.iter_mut().all(|row| {
            let key = self.key(*row);
            let has_prefix =
                key.len() >= prefix.len() && key[same_bytes..prefix.len()] == prefix[same_bytes..];
            if has_prefix {
                row.rank = rank(&key[prefix.len()..]);
            }
            has_prefix
        })
    }

    /// Sorts the rows of the same rank by the rest of their keys.
    fn sort_groups(
        &self,
        fork: &impl Fork,
        rows: &mut [RowPosition],
        same_bytes: usize,
        levels: usize,
    ) {
        if rows.len() > self.limits.forked_rows_min {
            let middle = rows.len() / 2;
            let rank = rows[middle].rank;
            let middle = middle + rows[middle..].partition_point(|row| row.rank == rank);
            if middle < rows.len() {
                let (one, other) = rows.split_at_mut(middle);
                fork.both(
                    || self.sort_groups(fork, one, same_bytes, levels),
                    || self.sort_groups(fork, other, same_bytes, levels),
                );
                return;
            }
        }
        for alike in rows.chunk_by_mut(|a, b| a.rank == b.rank) {
            match alike[0].rank as u8 {
                KEY_CONTINUES => self.sort_with_common_prefix(fork, alike, same_bytes, levels),
                _ => mark_first(alike),
            }
        }
    }

    fn sort_by_whole_keys(&self, rows: &mut [RowPosition]) {
        rows.sort_unstable_by(|a, b| self.key(*a).cmp(self.key(*b)).then(a.at.cmp(&b.at)));
        for same in rows.chunk_by_mut(|a, b| self.key(*a) == self.key(*b)) {
            mark_first(same);
        }
    }
}

/// Sorts rows that are in the order of history, which remains for the same rank.
fn sort_by_rank(fork: &impl Fork, rows: &mut [RowPosition], limits: &StoreLimits) {
    if rows.len() > limits.forked_rows_min {
        let (one, other) = rows.split_at_mut(rows.len() / 2);
        fork.both(
            || sort_by_rank(fork, one, limits),
            || sort_by_rank(fork, other, limits),
        );
    }
    // This sort detects and merges sorted runs.
    rows.sort_by_key(|row| row.rank);
}

/// Marks the first row of a key.
fn mark_first(rows: &mut [RowPosition]) {
    for (number, row) in rows.iter_mut().enumerate() {
        row.rank = u64::from(number == 0);
    }
}

/// Number of bytes of a key in a rank.
const RANK_KEY_BYTES: usize = 7;
/// The last byte of a rank whose key has more bytes than those in it.
const KEY_CONTINUES: u8 = RANK_KEY_BYTES as u8 + 1;

/// The next bytes of a key, and then their number, so that shorter keys come first.
fn rank(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let count = key.len().min(RANK_KEY_BYTES);
    bytes[..count].copy_from_slice(&key[..count]);
    bytes[RANK_KEY_BYTES] = key.len().min(KEY_CONTINUES.into()) as u8;
    u64::from_be_bytes(bytes)
}

/// Length of the common prefix of two keys that have the same first bytes.
fn common_bytes(a: &[u8], b: &[u8], same_bytes: usize) -> usize {
    let pairs = a.iter().zip(b).skip(same_bytes);
    same_bytes + pairs.take_while(|(a, b)| a == b).count()
}

fn put(number: u64, row: &mut Vec<u8>) {
    match u8::try_from(number) {
        Ok(byte) if byte < 0x80 => row.push(byte),
        _ => encode_varint(number, row),
    }
}

fn next(row: &mut &[u8]) -> u64 {
    match row.split_first() {
        Some((byte, rest)) if *byte < 0x80 => {
            *row = rest;
            (*byte).into()
        }
        // It was encoded here.
        _ => decode_varint(row).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::fork::Sequential;

    fn sorted(keys: &[&[u8]]) -> Vec<(Vec<u8>, i64, bool)> {
        let mut rows = Collected {
            limits: StoreLimits::SMALL,
            ..Collected::default()
        };
        for (number, key) in keys.iter().enumerate() {
            let head = Head::tombstone(Revision::new(number as i64, 0), 0);
            rows.push(key, head, false);
        }
        let places = rows.sort(&Sequential);
        let row = |place: &RowPosition| {
            let (head, _) = rows.row(*place);
            (
                rows.key(*place).to_vec(),
                head.revision.main,
                place.begins_key(),
            )
        };
        places.iter().map(row).collect()
    }

    #[test]
    fn rows_are_sorted_by_key_and_revision_whatever_the_keys_have_in_common() {
        let long = vec![b'a'; 600];
        let nested: Vec<_> = (0..600).map(|bytes| &long[..bytes]).collect();
        let mut keys: Vec<&[u8]> = vec![
            b"ab\0",
            b"ab",
            b"ab\0\0",
            b"/registry/pods/kube-system/b",
            b"/registry/pods/kube-system/a",
            b"/registry/pods/default/a",
            b"/registry/nodes/a",
            b"\xff\xff\xff\xff\xff\xff\xff\xff",
            b"\xff\xff\xff\xff\xff\xff\xff",
        ];
        keys.extend(&nested);
        // Each key twice, in another order.
        let reversed: Vec<_> = keys.iter().rev().copied().collect();
        keys.extend(reversed);
        let mut expected: Vec<_> = keys.iter().zip(0_i64..).collect();
        expected.sort();
        let found = sorted(&keys);
        let same = expected.iter().zip(&found);
        assert!(
            same.clone()
                .all(|((key, at), (found, main, _))| **key == found && at == main)
        );
        assert_eq!(same.len(), keys.len());
        let begins: Vec<_> = found.iter().map(|(.., begins)| *begins).collect();
        let expected = (0..keys.len()).map(|at| at == 0 || found[at].0 != found[at - 1].0);
        assert!(begins.into_iter().eq(expected));
    }

    #[test]
    fn rows_round_trip() {
        let mut rows = Collected::default();
        let heads = [
            (Revision::new(7, 3), 5, 2, -4, 9),
            (Revision::new(i64::MAX, 0), 0, 0, i64::MAX, u32::MAX),
        ]
        .map(
            |(revision, create_revision, version, lease, record_bytes)| Head {
                revision,
                create_revision,
                version,
                lease,
                record_bytes,
            },
        );
        let long = vec![b'x'; BLOCK_BYTES];
        for (head, key) in heads.iter().zip([b"k".as_slice(), &long]) {
            rows.push(key, *head, head.version == 0);
        }
        let places = rows.sort(&Sequential);
        for ((place, head), tombstone) in places.iter().zip(heads).zip([false, true]) {
            let (found, is_tombstone) = rows.row(*place);
            assert_eq!(format!("{found:?}"), format!("{head:?}"));
            assert_eq!(is_tombstone, tombstone);
        }
        assert_eq!(rows.key(places[1]).len(), BLOCK_BYTES);
    }
}
