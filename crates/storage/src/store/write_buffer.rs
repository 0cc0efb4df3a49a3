//! Buffers blocks so that adjacent ones are written in a single system call.
//!
//! redb writes the pages of a commit individually, and not in file order, because its buffer is
//! sharded by offset. The overhead of a system call for each would exceed the cost of writing the
//! data.
//!
//! A commit that exceeds half of redb's cache also reads each spilled page back for its checksum,
//! and then writes it again unchanged. That second write is dropped here.
//!
//! redb pads a page with zeros to a power of two. Long padding is not written either where the file
//! is known to have zeros, so the file has the same content as if it had been (ADR 11).

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice};

use hashbrown::HashMap;
use twox_hash::XxHash3_128;

use etcd_base::disk::PARTS_MAX;

/// Size of a block, and of redb's pages.
pub(super) const BLOCK_BYTES: usize = 4096;
/// How much may be buffered: more than most commits write, because adjacent blocks may arrive far
/// apart.
pub(super) const BUFFERED_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of blocks in a single write: 1 MiB.
const CALL_BLOCKS_MAX: usize = 256;
const _: () = assert!(CALL_BLOCKS_MAX <= PARTS_MAX);
/// Fewer zero blocks are written, because a gap costs the disk another operation, and the file
/// another extent.
const GAP_BLOCKS_MIN: usize = 8;

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Blocks by file offset.
pub(super) struct WriteBuffer {
    /// `None` for a block of zeros.
    blocks: BTreeMap<u64, Option<Box<[u8]>>>,
    /// The hashes of the blocks that were added since the last commit, whether they are still
    /// buffered or not.
    uncommitted: HashMap<u64, Option<u128>>,
    /// Random, so that no client can craft values with equal hashes.
    seed: u64,
    /// Which blocks of the file have zeros, because this process has written those or has grown the
    /// file. The checksums cannot tell: after a crash, free blocks need not match them.
    has_zeros: Vec<bool>,
}

impl WriteBuffer {
    /// For a file of this size.
    pub(super) fn new(file_bytes: u64) -> Self {
        Self {
            blocks: BTreeMap::new(),
            uncommitted: HashMap::new(),
            seed: RandomState::new().hash_one(()),
            has_zeros: vec![false; (file_bytes as usize).div_ceil(BLOCK_BYTES)],
        }
    }

    /// Adds whole blocks at `offset` in the file, replacing buffered ones. Returns how much more
    /// there is to write, or `None` if it has had all of them already.
    pub(super) fn put(&mut self, offset: u64, data: &[u8]) -> Option<u64> {
        let (offsets, mut bytes) = ((offset..).step_by(BLOCK_BYTES), None);
        for (at, block) in offsets.zip(data.chunks(BLOCK_BYTES)) {
            let content = Some(block).filter(|it| **it != ZEROS);
            let hash = content.map(|it| XxHash3_128::oneshot_with_seed(self.seed, it));
            if self.uncommitted.insert(at, hash) == Some(hash) {
                continue;
            }
            self.blocks.insert(at, content.map(Box::from));
            let is_there = self.has_zeros.get_mut(index(at)).is_some_and(|has_zeros| {
                *has_zeros &= content.is_none();
                *has_zeros
            });
            *bytes.get_or_insert(0) += if is_there { 0 } else { BLOCK_BYTES as u64 };
        }
        bytes
    }

    /// Copies whole blocks at `offset` if all are buffered.
    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> bool {
        let offsets = (offset..).step_by(BLOCK_BYTES);
        offsets.zip(out.chunks_mut(BLOCK_BYTES)).all(|(at, out)| {
            let block = self.blocks.get(&at).map(content);
            block.inspect(|it| out.copy_from_slice(it)).is_some()
        })
    }

    /// Makes later blocks be written even if they were added before: after a commit.
    pub(super) fn forget_written(&mut self) {
        self.uncommitted = HashMap::new();
    }

    /// Records that the file has been truncated, or extended with a hole. Nothing may be buffered.
    pub(super) fn resized(&mut self, file_bytes: u64) {
        if index(file_bytes) < self.has_zeros.len() {
            self.forget_written();
        }
        self.has_zeros.resize(index(file_bytes), true);
    }

    /// Whether any of the bytes at `offset` are buffered.
    pub(super) fn overlaps(&self, offset: u64, bytes: usize) -> bool {
        let mut there = self.blocks.range(offset..offset + bytes as u64);
        there.next().is_some()
    }

    /// Drops the blocks, which must have been written.
    pub(super) fn clear(&mut self) {
        for (at, block) in std::mem::take(&mut self.blocks) {
            if let Some(has_zeros) = self.has_zeros.get_mut(index(at)) {
                *has_zeros = block.is_none();
            }
        }
    }

    /// Passes the blocks to `write`, with adjacent ones combined. They remain buffered, so that
    /// readers can still find them. Unless the file `is_sound`, its zeros are written again too.
    pub(super) fn write_all(
        &self,
        is_sound: bool,
        mut write: impl FnMut(u64, &[IoSlice<'_>]) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_adjacent = |at: u64, next: u64| at + BLOCK_BYTES as u64 == next;
        let is_there = |at: u64| is_sound && self.has_zeros.get(index(at)) == Some(&true);
        let all = Vec::from_iter(self.blocks.iter().map(|(at, it)| (*at, content(it))));
        let alike = all.chunk_by(|a, b| is_adjacent(a.0, b.0) && is_there(a.0) == is_there(b.0));
        let needed = alike.filter(|run| run.len() < GAP_BLOCKS_MIN || !is_there(run[0].0));
        let needed = Vec::from_iter(needed.flatten());
        let runs = needed.chunk_by(|a, b| is_adjacent(a.0, b.0));
        for run in runs.flat_map(|run| run.chunks(CALL_BLOCKS_MAX)) {
            let parts = Vec::from_iter(run.iter().map(|(_, block)| IoSlice::new(block)));
            write(run[0].0, &parts)?;
        }
        Ok(())
    }
}

fn index(offset: u64) -> usize {
    offset as usize / BLOCK_BYTES
}

fn content(block: &Option<Box<[u8]>>) -> &[u8] {
    block.as_deref().unwrap_or(&ZEROS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_blocks_are_coalesced_and_the_last_write_wins() {
        let block = |byte: u8| vec![byte; BLOCK_BYTES];
        let at = |block: u64| block * BLOCK_BYTES as u64;
        let mut buffered = WriteBuffer::new(0);
        buffered.put(at(5), &block(5));
        buffered.put(at(3), &[block(3), block(4)].concat());
        buffered.put(at(9), &block(1));
        buffered.put(at(9), &block(9));
        assert!(buffered.overlaps(at(4), 2 * BLOCK_BYTES));
        assert!(!buffered.overlaps(at(6), 3 * BLOCK_BYTES));
        let mut written = Vec::new();
        let write = |offset, blocks: &[IoSlice<'_>]| {
            let blocks: Vec<u8> = blocks.iter().flat_map(|it| it.to_vec()).collect();
            written.push((offset, blocks));
            Ok(())
        };
        buffered.write_all(true, write).unwrap();
        let run = [block(3), block(4), block(5)].concat();
        assert_eq!(written, [(at(3), run), (at(9), block(9))]);
        assert!(buffered.overlaps(at(9), BLOCK_BYTES));
        buffered.clear();
        assert!(!buffered.overlaps(0, 100 * BLOCK_BYTES));
    }

    #[test]
    fn the_file_has_the_last_content_of_each_block() {
        use rand::{RngExt, SeedableRng};
        const BLOCKS: usize = 4 * GAP_BLOCKS_MIN;
        let (mut dropped, mut served, mut skipped) = (0, 0, 0);
        let expand = |bytes: &[u8]| {
            bytes
                .iter()
                .map(|it| vec![*it; BLOCK_BYTES])
                .collect::<Vec<_>>()
        };
        for seed in 0..50 {
            let mut random = rand::rngs::SmallRng::seed_from_u64(seed);
            // Whatever an earlier process has left.
            let (mut file, mut model) = ([9u8; BLOCKS], [9u8; BLOCKS]);
            let mut buffer = WriteBuffer::new((BLOCKS * BLOCK_BYTES) as u64);
            for _ in 0..100 {
                let count = [1, 2, 2 * GAP_BLOCKS_MIN][random.random_range(0..3)];
                let first = random.random_range(0..=BLOCKS - count);
                let (blocks, offset) = (first..first + count, (first * BLOCK_BYTES) as u64);
                if random.random_bool(0.7) {
                    model[blocks.clone()].fill(0);
                    model[first..first + count.min(3)].fill_with(|| random.random_range(0..3));
                    let added = buffer.put(offset, &expand(&model[blocks.clone()]).concat());
                    dropped += u32::from(added.is_none());
                } else {
                    let (is_sound, mut written) = (random.random_bool(0.8), 0);
                    let write = |offset: u64, parts: &[IoSlice<'_>]| {
                        written += parts.len();
                        let blocks = file[index(offset)..].iter_mut();
                        Ok(blocks.zip(parts).for_each(|(block, part)| *block = part[0]))
                    };
                    buffer.write_all(is_sound, write).unwrap();
                    assert!(is_sound || written == buffer.blocks.len());
                    skipped += u32::from(written < buffer.blocks.len());
                    buffer.clear();
                    assert_eq!(file, model, "seed {seed}");
                    if random.random_bool(0.5) {
                        buffer.forget_written();
                    } else if random.random_bool(0.3) {
                        buffer.resized(offset);
                        buffer.resized((BLOCKS * BLOCK_BYTES) as u64);
                        file[first..].fill(0);
                        model = file;
                    }
                }
                let mut read = vec![7; blocks.len() * BLOCK_BYTES];
                if buffer.read(offset, &mut read) {
                    served += 1;
                    assert!(read == expand(&model[blocks]).concat(), "seed {seed}");
                }
            }
        }
        assert!(
            dropped.min(served).min(skipped) > 50,
            "{dropped} {served} {skipped}"
        );
    }

    #[test]
    fn a_long_run_is_split() {
        let mut buffered = WriteBuffer::new(0);
        buffered.put(0, &vec![1; 3 * CALL_BLOCKS_MAX / 2 * BLOCK_BYTES]);
        let mut calls = Vec::new();
        let write = |offset, blocks: &[IoSlice<'_>]| {
            calls.push((offset, blocks.len()));
            Ok(())
        };
        buffered.write_all(true, write).unwrap();
        let second = (CALL_BLOCKS_MAX * BLOCK_BYTES) as u64;
        assert_eq!(calls, [(0, CALL_BLOCKS_MAX), (second, CALL_BLOCKS_MAX / 2)]);
    }
}
