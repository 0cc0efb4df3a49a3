//! The status that the `checkpoint` thread publishes. It is the only writer.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Every commit stores redb's allocator, which has 512 KiB for each region of this size.
const REGION_BYTES: u64 = 4 << 30;
/// The memory that the changes between two checkpoints may take, for each unit of the scale.
const SCALE_MEMORY_BYTES: u64 = 32 << 20;

#[derive(Default)]
pub(crate) struct CheckpointStatus {
    pub(super) index: AtomicU64,
    /// Total duration of completed database operations in milliseconds, plus one for each.
    over: AtomicU64,
    /// Start of the current operation on the caller's clock, plus one; 0: none.
    began: AtomicU64,
    scale: AtomicUsize,
    pub(super) generation: AtomicU64,
    pub(super) defragmented: Mutex<Option<(u64, u64)>>,
}

impl CheckpointStatus {
    pub(crate) fn new(index: u64) -> Self {
        Self {
            index: AtomicU64::new(index),
            ..Self::default()
        }
    }

    /// Index of the last entry in a durable checkpoint.
    pub(crate) fn index(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }

    /// Changes when the database file is replaced.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// The factor by which checkpoints are rarer than in a small database, so that their fixed cost
    /// keeps its share.
    pub(crate) fn scale(&self) -> usize {
        self.scale.load(Ordering::Relaxed).max(1)
    }

    pub(super) fn rescale(&self, file_bytes: u64, memory_bytes: u64) {
        let scale = (file_bytes.div_ceil(REGION_BYTES)).min(memory_bytes / SCALE_MEMORY_BYTES);
        self.scale.store(scale as usize, Ordering::Relaxed);
    }

    /// Bytes that the current defragmentation has copied, and their total.
    pub(crate) fn defragmentation_progress(&self) -> Option<(u64, u64)> {
        *self.defragmented.lock()
    }

    pub(super) fn begin(&self, now_milliseconds: u64) {
        self.began.store(now_milliseconds + 1, Ordering::Release);
    }

    pub(super) fn end(&self, now_milliseconds: u64) {
        let began = self.began.swap(0, Ordering::AcqRel);
        let took = (now_milliseconds + 1).saturating_sub(began);
        self.over.fetch_add(took + 1, Ordering::AcqRel);
    }

    /// A progress counter for database operations, whose duration is unknown: it advances whenever
    /// one is running.
    pub(crate) fn moved(&self, now_milliseconds: u64) -> u64 {
        let under_way = match self.began.load(Ordering::Acquire) {
            0 => 0,
            began => (now_milliseconds + 1).saturating_sub(began) + 1,
        };
        self.over.load(Ordering::Acquire) + under_way
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scale_follows_the_file_as_far_as_memory_permits() {
        let status = CheckpointStatus::default();
        for (file_gib, memory_mib, scale) in [(0, 16, 1), (4, 999, 1), (100, 999, 25), (100, 64, 2)]
        {
            status.rescale(file_gib << 30, memory_mib << 20);
            assert_eq!(status.scale(), scale);
        }
    }

    #[test]
    fn progress_advances_only_during_an_operation() {
        let status = CheckpointStatus::default();
        assert_eq!(status.moved(5), 0);
        status.begin(10);
        let (first, second) = (status.moved(10), status.moved(5000));
        assert!(0 < first && first < second);
        status.end(5000);
        assert_eq!(status.moved(5000), second);
        assert_eq!(status.moved(9000), second);
    }
}
