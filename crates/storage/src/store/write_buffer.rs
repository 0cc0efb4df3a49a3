//! Buffers blocks so that adjacent ones are written in a single system call.
//!
//! redb writes the pages of a commit individually, and not in file order, because its buffer is
//! sharded by offset. The overhead of a system call for each would exceed the cost of writing the
//! data.
//!
//! A commit that exceeds half of redb's cache also reads each spilled page back for its checksum,
//! and then writes it again unchanged. That second write is dropped here.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice};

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

/// Blocks by file offset.
pub(super) struct WriteBuffer {
    blocks: BTreeMap<u64, Box<[u8]>>,
    /// The hashes of the blocks that were added since the last commit, whether they are still
    /// buffered or not.
    uncommitted: HashMap<u64, u128>,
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
    /// those that it did not have already.
    pub(super) fn put(&mut self, offset: u64, data: &[u8]) -> u64 {
        let (offsets, mut bytes) = ((offset..).step_by(BLOCK_BYTES), 0);
        for (at, block) in offsets.zip(data.chunks(BLOCK_BYTES)) {
            let hash = XxHash3_128::oneshot_with_seed(self.seed, block);
            if self.uncommitted.insert(at, hash) != Some(hash) {
                self.blocks.insert(at, block.into());
                bytes += block.len() as u64;
            }
        }
        bytes
    }

    /// Copies whole blocks at `offset` if all are buffered.
    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> bool {
        let offsets = (offset..).step_by(BLOCK_BYTES);
        offsets.zip(out.chunks_mut(BLOCK_BYTES)).all(|(at, out)| {
            let block = self.blocks.get(&at);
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

    /// Passes all blocks to `write`, with adjacent ones combined. They remain buffered, so that
    /// readers can still find them.
    pub(super) fn write_all(
        &self,
        mut write: impl FnMut(u64, &[IoSlice<'_>]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut start = 0;
        let mut run = Vec::with_capacity(CALL_BLOCKS_MAX);
        for (&offset, block) in &self.blocks {
            let end = start + (run.len() * BLOCK_BYTES) as u64;
            let goes_on = offset == end && run.len() < CALL_BLOCKS_MAX;
            if !goes_on {
                if !run.is_empty() {
                    write(start, &run)?;
                }
                run.clear();
                start = offset;
            }
            run.push(IoSlice::new(block));
        }
        if run.is_empty() {
            return Ok(());
        }
        write(start, &run)
    }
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
        let write = |offset, blocks: &[IoSlice<'_>]| {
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
        let (mut dropped, mut served) = (0, 0);
        for seed in 0..50 {
            let mut random = rand::rngs::SmallRng::seed_from_u64(seed);
            let (mut buffer, mut file, mut model) = (WriteBuffer::default(), [0u8; 8], [0u8; 8]);
            let expand =
                |bytes: &[u8]| Vec::from_iter(bytes.iter().flat_map(|it| [*it; BLOCK_BYTES]));
            for _ in 0..60 {
                let first = random.random_range(0..7);
                let (blocks, offset) = (
                    first..first + random.random_range(1..3),
                    (first * BLOCK_BYTES) as u64,
                );
                if random.random_bool(0.7) {
                    model[blocks.clone()].fill_with(|| random.random_range(1..3));
                    dropped += u32::from(buffer.put(offset, &expand(&model[blocks.clone()])) == 0);
                } else {
                    let write = |offset: u64, parts: &[IoSlice<'_>]| {
                        let blocks = file[offset as usize / BLOCK_BYTES..].iter_mut();
                        Ok(blocks.zip(parts).for_each(|(block, part)| *block = part[0]))
                    };
                    buffer.write_all(write).unwrap();
                    buffer.clear();
                    assert_eq!(file, model, "seed {seed}");
                    if random.random_bool(0.3) {
                        buffer.forget_written();
                        file[first..].fill(0);
                        model = file;
                    }
                }
                let mut read = vec![0; blocks.len() * BLOCK_BYTES];
                if buffer.read(offset, &mut read) {
                    served += 1;
                    assert!(read == expand(&model[blocks]), "seed {seed}");
                }
            }
        }
        assert!(dropped > 50 && served > 50, "{dropped} {served}");
    }

    #[test]
    fn a_long_run_is_split() {
        let mut buffered = WriteBuffer::default();
        buffered.put(0, &vec![1; 3 * CALL_BLOCKS_MAX / 2 * BLOCK_BYTES]);
        let mut calls = Vec::new();
        let write = |offset, blocks: &[IoSlice<'_>]| {
            calls.push((offset, blocks.len()));
            Ok(())
        };
        buffered.write_all(write).unwrap();
        let second = (CALL_BLOCKS_MAX * BLOCK_BYTES) as u64;
        assert_eq!(calls, [(0, CALL_BLOCKS_MAX), (second, CALL_BLOCKS_MAX / 2)]);
    }
}
