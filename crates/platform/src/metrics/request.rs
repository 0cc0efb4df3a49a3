//! Histograms by request type and outcome in fixed arrays, without locks or hashing per request.

use super::family::{Buckets, Family, LabelPair, MetricType, Series, labels};
use super::value::{Collect, Histogram};
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;

macro_rules! requests {
    ($($command:ident)+; $($other:ident)+) => {
        /// The request types distinguished by etcd's latency metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Request { $($command,)+ $($other),+ }

        impl Request {
            /// Every kind.
            pub const ALL: &[Request] = &[$(Request::$command,)+ $(Request::$other),+];

            /// The label value.
            pub fn name(self) -> &'static str {
                match self {
                    $(Request::$command => stringify!($command),)+
                    $(Request::$other => stringify!($other),)+
                }
            }
        }

        impl From<&Command> for Request {
            fn from(command: &Command) -> Self {
                match command { $(Command::$command(_) => Request::$command),+ }
            }
        }

        const REQUESTS: usize = Request::ALL.len();
    };
}

requests! {
    Range Put DeleteRange Txn Compaction
    LeaseGrant LeaseRevoke LeaseCheckpoint Alarm
    Authenticate AuthEnable AuthDisable AuthStatus
    AuthUserAdd AuthUserDelete AuthUserChangePassword AuthUserGrantRole AuthUserRevokeRole
    AuthUserGet AuthUserList
    AuthRoleAdd AuthRoleDelete AuthRoleGet AuthRoleList AuthRoleGrantPermission
    AuthRoleRevokePermission
    ClusterVersionSet ClusterMemberAttrSet DowngradeInfoSet DowngradeVersionTest;
    ReadonlyTxn
}

/// One histogram per request type and outcome; a series appears with its first observation.
pub struct RequestHistograms {
    /// Indexed by request type, then by success.
    series: [[Histogram; 2]; REQUESTS],
    labels: fn(Request, &str) -> Vec<LabelPair>,
}

impl RequestHistograms {
    pub(super) const fn new(
        bounds: &'static [f64],
        labels: fn(Request, &str) -> Vec<LabelPair>,
    ) -> Self {
        let mut series = [const { [const { Histogram::new(&[]) }; 2] }; REQUESTS];
        let mut i = 0;
        while i < REQUESTS {
            series[i] = [Histogram::new(bounds), Histogram::new(bounds)];
            i += 1;
        }
        Self { series, labels }
    }

    pub fn observe(&self, request: Request, success: bool, seconds: f64) {
        self.series[request as usize][usize::from(success)].observe(seconds);
    }
}

/// Labels of `etcd_server_request_duration_seconds`.
pub(super) fn request_labels(request: Request, success: &str) -> Vec<LabelPair> {
    labels(&["success", "type"], [success, request.name()])
}

/// Labels of `etcd_server_apply_duration_seconds`; etcd has no name for one of the operations there.
pub(super) fn apply_labels(request: Request, success: &str) -> Vec<LabelPair> {
    let op = if request == Request::AuthStatus {
        "unknown"
    } else {
        request.name()
    };
    labels(&["op", "success", "version"], [op, success, "v3"])
}

/// One histogram per outcome.
pub struct SuccessHistograms([Histogram; 2]);

impl SuccessHistograms {
    pub(super) const fn new(bounds: &'static [f64]) -> Self {
        Self([Histogram::new(bounds), Histogram::new(bounds)])
    }

    pub fn observe(&self, success: bool, seconds: f64) {
        self.0[usize::from(success)].observe(seconds);
    }
}

const OUTCOMES: [&str; 2] = ["false", "true"];

/// Collects the series that have observations.
fn collect_used(
    name: &str,
    help: &str,
    all: impl Iterator<Item = (Buckets, Vec<LabelPair>)>,
    out: &mut Vec<Family>,
) {
    let used = all.filter(|(buckets, _)| buckets.sample_count() > 0);
    let series = used.map(|(buckets, label)| Series {
        label,
        histogram: Some(buckets),
        ..Series::default()
    });
    let series: Vec<_> = series.collect();
    if !series.is_empty() {
        out.push(Family::new(name, help, MetricType::Histogram, series));
    }
}

impl Collect for RequestHistograms {
    fn collect(&self, name: &str, help: &str, out: &mut Vec<Family>) {
        let all = Request::ALL
            .iter()
            .zip(&self.series)
            .flat_map(|(request, pair)| {
                let labelled = |(histogram, outcome): (&Histogram, &str)| {
                    (histogram.buckets(), (self.labels)(*request, outcome))
                };
                pair.iter().zip(OUTCOMES).map(labelled).collect::<Vec<_>>()
            });
        collect_used(name, help, all, out);
    }
}

impl Collect for SuccessHistograms {
    fn collect(&self, name: &str, help: &str, out: &mut Vec<Family>) {
        let all = self.0.iter().zip(OUTCOMES);
        let all = all.map(|(h, outcome)| (h.buckets(), labels(&["success"], [outcome])));
        collect_used(name, help, all, out);
    }
}
