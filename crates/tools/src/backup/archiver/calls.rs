//! What the archiver's calls to any member have in common.

use std::time::Duration;

use tokio::time::Instant;

use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_client::Deadline;

/// Timeout for connecting and for short calls.
pub(super) const CALL_MAX: Duration = Duration::from_secs(5);

/// The cheapest read.
pub(super) fn health_read(serializable: bool) -> RangeRequest {
    RangeRequest {
        key: "health".into(),
        count_only: true,
        serializable,
        ..RangeRequest::default()
    }
}

pub(super) fn soon() -> Deadline {
    Some(Instant::now() + CALL_MAX)
}
