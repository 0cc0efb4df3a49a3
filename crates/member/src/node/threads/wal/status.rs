//! The status that the `wal` thread publishes. It is the only writer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::syncs::RecentSyncs;

#[derive(Default)]
pub(crate) struct WalStatus {
    pub(super) persisted: AtomicU64,
    /// Start of the current write in milliseconds on the member's clock, plus one; 0: none.
    pub(super) write_started: AtomicU64,
    pub(super) rounds: AtomicU64,
    pub(crate) syncs: RecentSyncs,
}

impl WalStatus {
    /// Number of the last write that is durable.
    pub(crate) fn persisted(&self) -> u64 {
        self.persisted.load(Ordering::Acquire)
    }

    /// For how long the current write has been under way.
    pub(crate) fn write_age(&self, now_milliseconds: u64) -> Duration {
        let age = match self.write_started.load(Ordering::Acquire) {
            0 => 0,
            started => (now_milliseconds + 1).saturating_sub(started),
        };
        Duration::from_millis(age)
    }

    /// Number of loop iterations since startup, for a watchdog.
    pub(crate) fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }
}
