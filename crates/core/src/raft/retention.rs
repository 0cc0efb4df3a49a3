//! What decides how much of the log a leader keeps for other members: their progress, and the free
//! disk space.

use std::collections::BTreeMap;

use super::disks::FollowerDisk;

/// The log leaves a quarter of the space that it could take to the database and other programs, up
/// to this much.
const SPARE_BYTES_MAX: u64 = 4 << 30;

/// The sizes that [`Core::report_space`](super::Core::report_space) has reported.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// The size of a snapshot.
    pub database_bytes: u64,
    /// Free space on the log's file system; `None`: unknown.
    pub free_bytes: Option<u64>,
    /// Whether the database is on another file system.
    pub is_database_elsewhere: bool,
}

impl Space {
    /// The size that a log of `log_bytes` may have.
    pub(super) fn log_bytes_max(self, log_bytes: u64) -> Option<u64> {
        let available = self.free_bytes?.saturating_add(log_bytes);
        Some(available - SPARE_BYTES_MAX.min(available / 4))
    }

    /// The size of the log that is kept for an absent member. Replaying entries is cheaper than a
    /// snapshot of the same size.
    pub(super) fn absent_bytes_max(self, log_bytes: u64) -> u64 {
        self.database_bytes
            .min(self.beside_defragmentation(log_bytes))
    }

    /// The size of a log that leaves room for twice the data.
    pub(super) fn beside_defragmentation(self, log_bytes: u64) -> u64 {
        let available = self
            .free_bytes
            .map_or(u64::MAX, |it| it.saturating_add(log_bytes));
        available.saturating_sub(2 * self.database_bytes * u64::from(!self.is_database_elsewhere))
    }
}

/// A leader's view of another member. `raft` only knows whether it has responded since the last
/// quorum check.
#[derive(Clone, Copy, Default)]
pub(super) struct Follower {
    pub(super) matched: u64,
    /// Ticks since its last response.
    pub(super) silent_ticks: usize,
    /// Ticks for which it has lacked entries and acknowledged none.
    pub(super) stalled_ticks: usize,
    /// It was sent a snapshot and has not caught up since.
    pub(super) is_joining: bool,
    /// It takes no more entries than it can apply. etcd queues them in memory without a limit.
    pub(super) has_backpressure: bool,
    pub(super) disk: FollowerDisk,
}

#[derive(Default)]
pub(super) struct Retention {
    pub(super) space: Space,
    pub(super) followers: BTreeMap<u64, Follower>,
}
