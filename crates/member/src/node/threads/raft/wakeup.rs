//! Lets a stage wake `raft` only while that waits for the stage's progress (ADR 22).

use std::sync::atomic::{AtomicBool, Ordering, fence};

/// `raft` requests a wake-up and then reads the progress. The stage publishes its progress and then
/// takes the request. The fences ensure that at least one sees what the other wrote.
#[derive(Default)]
pub(crate) struct Wakeup(AtomicBool);

impl Wakeup {
    /// Returns whether `raft` must continue at once, because the stage may have missed the request.
    pub(super) fn request(&self, is_wanted: bool, has_advanced: impl FnOnce() -> bool) -> bool {
        self.0.store(is_wanted, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        is_wanted && has_advanced()
    }

    pub(crate) fn take(&self) -> bool {
        fence(Ordering::SeqCst);
        self.0.swap(false, Ordering::Relaxed)
    }
}
