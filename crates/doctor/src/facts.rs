//! What is known about a cluster. Facts that cannot be determined are left out; the rules handle
//! missing ones.

use std::time::{SystemTime, UNIX_EPOCH};

use super::certificate::Certificate;
use super::prometheus::Metrics;
use etcd_base::go::HumanBytes;
use etcd_base::pb::etcdserverpb as pb;
use etcd_base::pb::inspectpb::{Backup, SettingsResponse, UsageEntry};
use etcd_client::{Error, Probe};
use etcd_platform::net::ConnectError;

pub(super) const DAY_SECONDS: i64 = 24 * 3600;

/// Usage of the quota that is worth a warning.
const QUOTA_PERCENT_WARNING: u64 = 80;

/// Everything known about the cluster.
#[derive(Default)]
pub struct Facts {
    /// The given endpoints, followed by those of members not covered by them.
    pub endpoints: Vec<EndpointFacts>,
    /// The members; empty if unknown.
    pub members: Vec<pb::Member>,
    /// The peer ports that were probed, with their member's ID and their URL.
    pub peers: Vec<(u64, String, Probe)>,
    /// The raised alarms.
    pub alarms: Vec<pb::AlarmMember>,
    /// The client certificate in use, and its file.
    pub client_certificate: Option<(String, Certificate)>,
    /// The largest prefix of a database that is nearly full.
    pub largest_prefix: Option<String>,
}

impl Facts {
    /// The metrics of each member that has any, once.
    pub(super) fn member_metrics(&self) -> Vec<(&EndpointFacts, &Metrics)> {
        let mut members: Vec<(&EndpointFacts, &Metrics)> = Vec::new();
        for endpoint in &self.endpoints {
            let is_new = members
                .iter()
                .all(|(known, _)| known.member_id() != endpoint.member_id());
            members.extend(
                endpoint
                    .metrics
                    .as_ref()
                    .filter(|_| is_new)
                    .map(|metrics| (endpoint, metrics)),
            );
        }
        members
    }

    /// Whether a member responds at any endpoint.
    pub(crate) fn is_responding(&self, id: u64) -> bool {
        self.endpoints.iter().any(|it| it.member_id() == Some(id))
    }

    /// Whether a member takes part in the cluster. One that cannot be reached from here may well
    /// do.
    pub(crate) fn is_up(&self, id: u64) -> bool {
        self.is_responding(id)
            || self.is_healthy_upstream(id)
            || self
                .is_connected(id)
                .unwrap_or_else(|| self.has_unseen_quorum())
    }

    pub(super) fn is_healthy_upstream(&self, id: u64) -> bool {
        self.endpoints
            .iter()
            .any(|it| it.is_upstream && it.advertised_by == Some(id))
    }

    /// Whether the members that respond are connected to another one; `None`: they do not report
    /// it.
    pub(super) fn is_connected(&self, id: u64) -> Option<bool> {
        let pages = self.endpoints.iter().filter_map(|it| it.metrics.as_ref());
        let id = format!("{id:x}");
        let known =
            pages.filter_map(|page| page.value_of("etcd_network_active_peers", "Remote", &id));
        known
            .map(|active| active > 0.0)
            .reduce(|one, other| one || other)
    }

    /// Whether there is a leader although fewer voters than it needs respond here.
    fn has_unseen_quorum(&self) -> bool {
        let voters = self.members.iter().filter(|member| !member.is_learner);
        let (all, responding) = voters.fold((0, 0), |(all, responding), voter| {
            (
                all + 1,
                responding + usize::from(self.is_responding(voter.id)),
            )
        });
        self.has_leader() && responding <= all / 2
    }

    /// Whether any member knows a leader.
    pub(crate) fn has_leader(&self) -> bool {
        let mut statuses = self.endpoints.iter().filter_map(|it| it.status.as_ref());
        statuses.any(|status| status.leader != 0)
    }
}

/// Everything known about one endpoint.
#[derive(Clone, Default)]
pub struct EndpointFacts {
    /// The endpoint as given by the user, or as advertised by its member.
    pub endpoint: String,
    /// Whether the user gave it.
    pub given: bool,
    /// The member that advertises it as a client URL.
    pub advertised_by: Option<u64>,
    /// Whether the client uses TLS with it.
    pub uses_tls: bool,
    pub probe: Probe,
    /// Its certificate.
    pub certificate: Option<Certificate>,
    pub status: Option<pb::StatusResponse>,
    /// Whether it has no status because it runs upstream etcd, but has served a linearizable read
    /// on its peer port.
    pub is_upstream: bool,
    /// Whether its report was set aside, because it comes from a drill.
    pub is_in_drill: bool,
    /// Why the status could not be read.
    pub error: Option<Error>,
    /// Why the login failed.
    pub login_error: Option<Error>,
    /// Why no connection could be made.
    pub connection_error: Option<ConnectError>,
    /// Duration of a linearizable read.
    pub read_seconds: Option<f64>,
    /// Why the read failed.
    pub read_error: Option<Error>,
    /// How far its clock is ahead of the local one.
    pub clock_ahead_seconds: Option<f64>,
    pub metrics: Option<Metrics>,
    /// What it knows about the cluster's backups.
    pub backups: Vec<Backup>,
    /// `None`: it does not report them, or not to this user.
    pub settings: Option<SettingsResponse>,
}

impl EndpointFacts {
    /// The id of the member that responds.
    pub fn member_id(&self) -> Option<u64> {
        Some(self.status.as_ref()?.header?.member_id)
    }

    /// Whether writes will soon be rejected.
    pub fn is_nearly_full(&self) -> bool {
        let status = self.status.as_ref();
        let unsigned = |bytes| u64::try_from(bytes).unwrap_or(0);
        status.is_some_and(|status| {
            is_nearly_full(unsigned(status.db_size), unsigned(status.db_size_quota))
        })
    }
}

/// Whether so much of the quota is used that a warning is due.
pub fn is_nearly_full(size: u64, quota: u64) -> bool {
    quota > 0 && size >= quota / 100 * QUOTA_PERCENT_WARNING
}

/// A prefix as findings name it.
pub fn named_with_size(prefix: &UsageEntry) -> String {
    let taken = prefix.usage.unwrap_or_default();
    let size = HumanBytes(taken.live_bytes + taken.history_bytes);
    if prefix.name.is_empty() {
        format!("keys of different prefixes ({size})")
    } else {
        format!("{} ({size})", prefix.name.escape_ascii())
    }
}

pub fn seconds_now() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64()
}
