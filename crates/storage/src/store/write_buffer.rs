//! Buffers blocks so that adjacent ones are written in a single system call.
//!
//! redb writes the pages of a commit individually, and not in file order, because its buffer is
//! sharded by offset. The overhead of a system call for each would exceed the cost of writing the
//! data.
//!
//! A commit that exceeds half of redb's cache also reads each spilled page back for its checksum,
//! and then writes it again unchanged. That second write is dropped here.
//!
//! redb pads a page with zeros to a power of two. Long padding is passed on separately, so that the
//! file system can zero it without a write (ADR 11).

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
}

impl Default for WriteBuffer {
    fn default() -> Self {
        Self {
            blocks: BTreeMap::new(),
            uncommitted: HashMap::new(),
            seed: RandomState::new().hash_one(()),
        }
    }
}

impl WriteBuffer {
    /// Adds whole blocks at `offset` in the file, replacing buffered ones. Returns the size of
    /// those besides zeros that it did not have already, or `None` if nothing has changed.
    pub(super) fn put(&mut self, offset: u64, data: &[u8]) -> Option<u64> {
        let (offsets, mut bytes) = ((offset..).step_by(BLOCK_BYTES), None);
        for (at, block) in offsets.zip(data.chunks(BLOCK_BYTES)) {
            let content = Some(block).filter(|it| **it != ZEROS);
            let hash = content.map(|it| XxHash3_128::oneshot_with_seed(self.seed, it));
            if self.uncommitted.insert(at, hash) != Some(hash) {
                self.blocks.insert(at, content.map(Box::from));
                *bytes.get_or_insert(0) += content.map_or(0, <[u8]>::len) as u64;
            }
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

    /// Makes later blocks be written whatever the file has: after a commit, or a truncation.
    pub(super) fn forget_written(&mut self) {
        self.uncommitted = HashMap::new();
    }

    /// Whether any of the bytes at `offset` are buffered.
    pub(super) fn overlaps(&self, offset: u64, bytes: usize) -> bool {
        let mut there = self.blocks.range(offset..offset + bytes as u64);
        there.next().is_some()
    }

    pub(super) fn clear(&mut self) {
        self.blocks.clear();
    }

    /// Passes all blocks to `write`, with adjacent ones combined, and says whether they are a long
    /// run of zeros. They remain buffered, so that readers can still find them.
    pub(super) fn write_all(
        &self,
        mut write: impl FnMut(u64, &[IoSlice<'_>], bool) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_adjacent = |at: u64, next: u64| at + BLOCK_BYTES as u64 == next;
        let mut all = Vec::from_iter(self.blocks.iter().map(|(at, it)| (*at, it.is_none(), it)));
        for run in all.chunk_by_mut(|a, b| is_adjacent(a.0, b.0) && a.1 && b.1) {
            if run.len() < GAP_BLOCKS_MIN {
                run.iter_mut().for_each(|(_, is_gap, _)| *is_gap = false);
            }
        }
        let runs = all.chunk_by(|a, b| is_adjacent(a.0, b.0) && a.1 == b.1);
        for run in runs.flat_map(|run| run.chunks(CALL_BLOCKS_MAX)) {
            let parts = Vec::from_iter(run.iter().map(|(.., block)| IoSlice::new(content(block))));
            let (offset, is_gap, _) = run[0];
            write(offset, &parts, is_gap)?;
        }
        Ok(())
    }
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
        let mut buffered = WriteBuffer::default();
        buffered.put(at(5), &block(5));
        buffered.put(at(3), &[block(3), block(4)].concat());
        buffered.put(at(9), &block(1));
        buffered.put(at(9), &block(9));
        assert!(buffered.overlaps(at(4), 2 * BLOCK_BYTES));
        assert!(!buffered.overlaps(at(6), 3 * BLOCK_BYTES));
        let mut written = Vec::new();
        let write = |offset, blocks: &[IoSlice<'_>], _| {
            let blocks: Vec<u8> = blocks.iter().flat_map(|it| it.to_vec()).collect();
            written.push((offset, blocks));
            Ok(())
        };
        buffered.write_all(write).unwrap();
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
        let (mut dropped, mut served, mut gaps) = (0, 0, 0);
        let expand = |bytes: &[u8]| {
            bytes
                .iter()
                .map(|it| vec![*it; BLOCK_BYTES])
                .collect::<Vec<_>>()
        };
        for seed in 0..50 {
            let mut random = rand::rngs::SmallRng::seed_from_u64(seed);
            let (mut file, mut model) = ([9u8; BLOCKS], [9u8; BLOCKS]);
            let mut buffer = WriteBuffer::default();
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
                    let write = |offset: u64, parts: &[IoSlice<'_>], is_gap: bool| {
                        gaps += u32::from(is_gap);
                        let blocks = file[offset as usize / BLOCK_BYTES..].iter_mut();
                        for (block, part) in blocks.zip(parts) {
                            *block = if is_gap { 0 } else { part[0] };
                        }
                        Ok(())
                    };
                    buffer.write_all(write).unwrap();
                    buffer.clear();
                    assert_eq!(file, model, "seed {seed}");
                    if random.random_bool(0.3) {
                        buffer.forget_written();
                        file[first..].fill(9);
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
            dropped.min(served).min(gaps) > 50,
            "{dropped} {served} {gaps}"
        );
    }

    #[test]
    fn a_long_run_is_split() {
        let mut buffered = WriteBuffer::default();
        buffered.put(0, &vec![1; 3 * CALL_BLOCKS_MAX / 2 * BLOCK_BYTES]);
        let mut calls = Vec::new();
        let write = |offset, blocks: &[IoSlice<'_>], _| {
            calls.push((offset, blocks.len()));
            Ok(())
        };
        buffered.write_all(write).unwrap();
        let second = (CALL_BLOCKS_MAX * BLOCK_BYTES) as u64;
        assert_eq!(calls, [(0, CALL_BLOCKS_MAX), (second, CALL_BLOCKS_MAX / 2)]);
    }
}
