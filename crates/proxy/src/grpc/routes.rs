//! How the proxy handles each method. With a namespace, a method that is not listed as translated
//! or forwarded is rejected.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Forwarded unchanged, also behind a namespace.
    Forwarded,
    /// Forwarded unchanged, but rejected behind a namespace: it shows other keys.
    Unscoped,
    Watch,
    MemberList,
    Range,
    RangeStream,
    Put,
    DeleteRange,
    Txn,
    TimeToLive,
}

/// What etcd's proxy forwards regardless of the namespace, and the health service.
#[rustfmt::skip]
const FORWARDED: [(&str, &[&str]); 8] = [
    ("etcdserverpb.KV", &["Compact"]),
    ("etcdserverpb.Lease", &["LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseLeases"]),
    ("etcdserverpb.Cluster", &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"]),
    ("etcdserverpb.Maintenance", &["Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"]),
    ("etcdserverpb.Auth", &[
        "AuthEnable", "AuthDisable", "AuthStatus", "Authenticate",
        "UserAdd", "UserGet", "UserList", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole",
        "RoleAdd", "RoleGet", "RoleList", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission",
    ]),
    ("v3lockpb.Lock", &["Lock", "Unlock"]),
    ("v3electionpb.Election", &["Campaign", "Proclaim", "Leader", "Observe", "Resign"]),
    ("grpc.health.v1.Health", &["Check", "List", "Watch"]),
];

#[rustfmt::skip]
const UNSCOPED: [(&str, &[&str]); 2] = [
    ("archivepb.Archive", &["Follow", "Barrier", "Report"]),
    ("inspectpb.Inspection", &[
        "Usage", "Level", "Search", "History", "RevisionAt", "Space", "Leases", "Session", "Explain", "Overview", "Samples",
        "Backups", "Clients", "Quotas", "Scrub", "Hosts", "ChangeTimes", "Settings", "Logout",
    ]),
];

impl Route {
    pub(super) fn of(path: &str) -> Self {
        Self::classified(path).unwrap_or(Self::Unscoped)
    }

    fn classified(path: &str) -> Option<Self> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let is_in = |list: &[(&str, &[&str])]| {
            (list.iter()).any(|(name, methods)| *name == service && methods.contains(&method))
        };
        Some(match (service, method) {
            ("etcdserverpb.Watch", "Watch") => Self::Watch,
            ("etcdserverpb.Cluster", "MemberList") => Self::MemberList,
            ("etcdserverpb.KV", "Range") => Self::Range,
            ("etcdserverpb.KV", "RangeStream") => Self::RangeStream,
            ("etcdserverpb.KV", "Put") => Self::Put,
            ("etcdserverpb.KV", "DeleteRange") => Self::DeleteRange,
            ("etcdserverpb.KV", "Txn") => Self::Txn,
            ("etcdserverpb.Lease", "LeaseTimeToLive") => Self::TimeToLive,
            _ if is_in(&FORWARDED) => Self::Forwarded,
            _ if is_in(&UNSCOPED) => Self::Unscoped,
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::schema::METHODS;

    #[test]
    fn every_method_is_classified() {
        let paths = METHODS.iter().map(|method| method.path);
        let unclassified: Vec<_> = paths.filter(|it| Route::classified(it).is_none()).collect();
        assert!(
            unclassified.is_empty(),
            "decide what a namespace means for {unclassified:?}"
        );
        assert_eq!(Route::of("/etcdserverpb.KV/New"), Route::Unscoped);
    }
}
