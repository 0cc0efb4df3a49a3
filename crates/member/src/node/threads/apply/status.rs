//! The status that the `apply` thread publishes. It is the only writer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use etcd_core::machine::Published;
use etcd_core::mvcc::CompactionHashes;

pub(crate) struct ApplyStatus {
    pub(super) state: ArcSwap<Published>,
    pub(super) applied_index: AtomicU64,
    pub(super) term: AtomicU64,
    pub(super) compaction_hashes: Mutex<CompactionHashes>,
    pub(super) rounds: AtomicU64,
    pub(super) is_at_expensive_entry: AtomicBool,
}

impl ApplyStatus {
    pub(crate) fn new(state: Published) -> Self {
        Self {
            applied_index: AtomicU64::new(state.applied_index),
            term: AtomicU64::new(state.applied_term),
            state: ArcSwap::from_pointee(state),
            compaction_hashes: Mutex::default(),
            rounds: AtomicU64::new(0),
            is_at_expensive_entry: AtomicBool::new(false),
        }
    }

    /// The state as of the last applied entry.
    pub(crate) fn load(&self) -> Guard<Arc<Published>> {
        self.state.load()
    }

    /// Index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Acquire)
    }

    /// Term of the last applied entry.
    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// Whether an entry is being applied that is expected to take long.
    pub(crate) fn is_at_expensive_entry(&self) -> bool {
        self.is_at_expensive_entry.load(Ordering::Relaxed)
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn pretend_expensive_entry(&self) {
        self.is_at_expensive_entry.store(true, Ordering::Relaxed);
    }

    /// Hashes of the latest compactions.
    pub(crate) fn compaction_hashes(&self) -> CompactionHashes {
        self.compaction_hashes.lock().clone()
    }

    /// Number of loop iterations since startup, for a watchdog.
    pub(crate) fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }
}
