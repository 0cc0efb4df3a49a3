//! etcd's warnings about linearizable reads that wait for a read index. Support tools count these
//! lines.

use std::time::{Duration, Instant};

use etcd_platform::logging::GoDuration;

/// A wait of this length is logged, as in etcd.
const SLOW: Duration = Duration::from_millis(500);

/// When each warning was last logged. Any number of readers share one.
#[derive(Default)]
pub(super) struct SlowReads {
    slow: Option<Instant>,
    timed_out: Option<Instant>,
}

impl SlowReads {
    /// `waited`: for how long the oldest reader has had no response to `request`.
    pub(super) fn observe(
        &mut self,
        request: u64,
        waited: Duration,
        timeout: Duration,
        now: Instant,
    ) {
        if is_due(&mut self.timed_out, waited, timeout, now) {
            tracing::warn!(
                timeout = %GoDuration::from(timeout),
                "timed out waiting for read index response (local node might have slow network)"
            );
        } else if is_due(&mut self.slow, waited, SLOW, now) {
            tracing::warn!(
                "sent-request-id" = request,
                "retry-timeout" = %GoDuration::from(SLOW),
                "waiting for ReadIndex response took too long, retrying"
            );
        }
    }
}

fn is_due(last: &mut Option<Instant>, waited: Duration, interval: Duration, now: Instant) -> bool {
    let is_due = waited >= interval && last.is_none_or(|last| now - last >= interval);
    if is_due {
        *last = Some(now);
    }
    is_due
}
