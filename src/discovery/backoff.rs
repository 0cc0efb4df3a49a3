//! etcd's pauses between attempts to reach a discovery service.

use std::time::Duration;

/// Pauses double until they are 2 to the power of this many seconds.
const DOUBLED_PAUSES_MAX: u32 = 8;

pub(super) fn backoff(attempt: u32) -> Duration {
    Duration::from_secs(1 << attempt.min(DOUBLED_PAUSES_MAX))
}
