//! The latency histograms by request type and outcome. A series appears with its first observation.

use super::table::Metrics;
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;

macro_rules! requests {
    ($($command:ident)+; $($other:ident)+) => {
        /// The request types distinguished by etcd's latency metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Request { $($command,)+ $($other),+ }

        impl Request {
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

impl Metrics {
    /// Records the duration of a request from acceptance to result.
    pub fn observe_request(&self, request: Request, success: bool, seconds: f64) {
        let labels = [outcome(success), request.name()];
        self.request.with(&labels).observe(seconds);
    }

    /// Records the time to apply a request to the state machine.
    pub fn observe_apply(&self, request: Request, success: bool, seconds: f64) {
        // etcd has no name for this operation here.
        let op = match request {
            Request::AuthStatus => "unknown",
            _ => request.name(),
        };
        let labels = [op, outcome(success), "v3"];
        self.apply.with(&labels).observe(seconds);
    }

    /// Records the duration of a range read.
    pub fn observe_range(&self, success: bool, seconds: f64) {
        let labels = [outcome(success)];
        self.range_duration.with(&labels).observe(seconds);
    }
}

fn outcome(success: bool) -> &'static str {
    if success { "true" } else { "false" }
}
