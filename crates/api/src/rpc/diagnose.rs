//! The callback for cluster diagnostics. Its rules are those of `etcdctl doctor`, which are
//! implemented above this crate.

use std::pin::Pin;

use etcd_base::pb::inspectpb::OverviewResponse;

/// Runs the diagnostics. The argument is whether the response may contain key names.
pub type Diagnose =
    Box<dyn Fn(bool) -> Pin<Box<dyn Future<Output = OverviewResponse> + Send>> + Send + Sync>;
