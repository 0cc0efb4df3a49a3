//! Compares what the disk has stored of a file with what was written, before that file replaces the
//! only copy.
//!
//! A disk may drop a write without an error, and the page cache hides that until the block is
//! evicted.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};

use parking_lot::Mutex;

use etcd_base::disk::{BLOCK_BYTES, DiskFile};

/// The most blocks that are read at once.
const RUN_BLOCKS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct ReadBack(Mutex<Option<Unverified>>);

/// Checksums of blocks, by their offsets.
#[derive(Default)]
struct Unverified {
    /// Written since the last sync.
    dirty: BTreeMap<u64, u32>,
    /// Their writeback has begun.
    flushing: BTreeMap<u64, u32>,
}

impl ReadBack {
    pub(super) fn set_enabled(&self, is_enabled: bool) {
        *self.0.lock() = is_enabled.then(Unverified::default);
    }

    /// Records a write of whole blocks.
    pub(super) fn written(&self, offset: u64, parts: &[IoSlice<'_>]) {
        if let Some(unverified) = &mut *self.0.lock() {
            let blocks = parts.iter().flat_map(|part| part.chunks(BLOCK_BYTES));
            for (at, block) in (offset..).step_by(BLOCK_BYTES).zip(blocks) {
                unverified.flushing.remove(&at);
                unverified.dirty.insert(at, crc32c::crc32c(block));
            }
        }
    }

    pub(super) fn truncated(&self, size: u64) {
        if let Some(unverified) = &mut *self.0.lock() {
            unverified.dirty.split_off(&size);
            unverified.flushing.split_off(&size);
        }
    }

    /// Verifies the blocks whose writeback has ended: all after a durable sync, otherwise those
    /// before the previous one.
    pub(super) fn synced(&self, file: &dyn DiskFile, is_durable: bool) -> io::Result<()> {
        let mut due = BTreeMap::new();
        if let Some(Unverified { dirty, flushing }) = &mut *self.0.lock() {
            due = std::mem::replace(flushing, std::mem::take(dirty));
            if is_durable {
                due.append(flushing);
            }
        }
        let due = Vec::from_iter(due);
        let runs = due.chunk_by(|one, next| one.0 + BLOCK_BYTES as u64 == next.0);
        for run in runs.flat_map(|run| run.chunks(RUN_BLOCKS_MAX)) {
            let mut stored = vec![0; run.len() * BLOCK_BYTES];
            file.read_uncached(&mut stored, run[0].0)?;
            let mut blocks = run.iter().zip(stored.chunks(BLOCK_BYTES));
            if let Some(((at, _), _)) = blocks.find(|(it, block)| it.1 != crc32c::crc32c(block)) {
                return Err(io::Error::other(format!(
                    "the disk has not stored what was written to the copy at offset {at}: check the disk"
                )));
            }
        }
        Ok(())
    }
}
