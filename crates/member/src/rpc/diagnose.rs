//! Who judges the cluster: the rules are those of `etcdctl doctor`, above this module.

use std::pin::Pin;

use etcd_base::pb::inspectpb::OverviewResponse;

/// The argument says whether the response may name keys.
pub type Diagnose =
    Box<dyn Fn(bool) -> Pin<Box<dyn Future<Output = OverviewResponse> + Send>> + Send + Sync>;
