//! The status that the `checkpoint` thread publishes. It is the only writer.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct CheckpointStatus {
    pub(super) index: AtomicU64,
    /// Total duration of completed database operations in milliseconds, plus one for each.
    over: AtomicU64,
    /// Start of the current operation on the caller's clock, plus one; 0: none.
    began: AtomicU64,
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

    /// A progress counter for database operations, whose duration is unknown: it advances whenever one is running.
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
