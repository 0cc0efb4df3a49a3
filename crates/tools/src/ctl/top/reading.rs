//! One sample of a member's status and metrics.

use std::sync::Arc;
use std::time::Instant;

use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::Sample;
use etcd_client::{Client, Endpoint};
use etcd_doctor::prometheus::Metrics;
use etcd_platform::tls;

/// A monitored member.
pub(super) struct Watched {
    pub(super) name: String,
    pub(super) endpoint: Endpoint,
    /// Whether the member advertises its peer port to clients, so that it cannot be asked.
    pub(super) is_peer_port: bool,
    pub(super) client: Client,
    pub(super) tls: Option<Arc<tls::Client>>,
}

/// A reading of one member.
#[derive(Clone, Default)]
pub(super) struct Reading {
    pub(super) status: Option<pb::StatusResponse>,
    pub(super) metrics: Option<Metrics>,
    /// The member's own sample, if its metrics cannot be read.
    pub(super) sample: Option<Sample>,
    pub(super) at: Option<Instant>,
    pub(super) error: Option<String>,
}
