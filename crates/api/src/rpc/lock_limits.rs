//! Concurrency limits for lock operations, shared by all calls.

use tokio::sync::Semaphore;

/// Maximum number of long queues read at the same time; further calls wait. Only concerns locks
/// with more than a thousand waiters.
const LONG_QUEUES_READ_MAX: usize = 16;
/// Maximum number of keys deleted at the same time for callers that have gone, so that thousands
/// which leave together do not displace other writes.
const LEAVING_MAX: usize = 256;

pub(super) struct LockLimits {
    pub(super) reading: Semaphore,
    pub(super) leaving: Semaphore,
}

impl Default for LockLimits {
    fn default() -> Self {
        Self {
            reading: Semaphore::new(LONG_QUEUES_READ_MAX),
            leaving: Semaphore::new(LEAVING_MAX),
        }
    }
}
