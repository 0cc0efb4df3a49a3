//! Maps paths to RPCs.

use hashbrown::HashMap;

use etcd_base::pb::schema::{METHODS, Method};

/// Paths below `/v3/`, and rpcs without the package of their service.
const ROUTES: &[(&str, &str)] = &[
    ("kv/range", "KV/Range"),
    ("kv/put", "KV/Put"),
    ("kv/deleterange", "KV/DeleteRange"),
    ("kv/txn", "KV/Txn"),
    ("kv/compaction", "KV/Compact"),
    ("watch", "Watch/Watch"),
    ("lease/grant", "Lease/LeaseGrant"),
    ("lease/revoke", "Lease/LeaseRevoke"),
    ("kv/lease/revoke", "Lease/LeaseRevoke"),
    ("lease/keepalive", "Lease/LeaseKeepAlive"),
    ("lease/timetolive", "Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "Lease/LeaseTimeToLive"),
    ("lease/leases", "Lease/LeaseLeases"),
    ("kv/lease/leases", "Lease/LeaseLeases"),
    ("cluster/member/add", "Cluster/MemberAdd"),
    ("cluster/member/remove", "Cluster/MemberRemove"),
    ("cluster/member/update", "Cluster/MemberUpdate"),
    ("cluster/member/list", "Cluster/MemberList"),
    ("cluster/member/promote", "Cluster/MemberPromote"),
    ("maintenance/alarm", "Maintenance/Alarm"),
    ("maintenance/status", "Maintenance/Status"),
    ("maintenance/defragment", "Maintenance/Defragment"),
    ("maintenance/hash", "Maintenance/Hash"),
    ("maintenance/hashkv", "Maintenance/HashKV"),
    ("maintenance/snapshot", "Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "Maintenance/MoveLeader"),
    ("maintenance/downgrade", "Maintenance/Downgrade"),
    ("auth/enable", "Auth/AuthEnable"),
    ("auth/disable", "Auth/AuthDisable"),
    ("auth/status", "Auth/AuthStatus"),
    ("auth/authenticate", "Auth/Authenticate"),
    ("auth/user/add", "Auth/UserAdd"),
    ("auth/user/get", "Auth/UserGet"),
    ("auth/user/list", "Auth/UserList"),
    ("auth/user/delete", "Auth/UserDelete"),
    ("auth/user/changepw", "Auth/UserChangePassword"),
    ("auth/user/grant", "Auth/UserGrantRole"),
    ("auth/user/revoke", "Auth/UserRevokeRole"),
    ("auth/role/add", "Auth/RoleAdd"),
    ("auth/role/get", "Auth/RoleGet"),
    ("auth/role/list", "Auth/RoleList"),
    ("auth/role/delete", "Auth/RoleDelete"),
    ("auth/role/grant", "Auth/RoleGrantPermission"),
    ("auth/role/revoke", "Auth/RoleRevokePermission"),
    ("lock/lock", "Lock/Lock"),
    ("lock/unlock", "Lock/Unlock"),
    ("election/campaign", "Election/Campaign"),
    ("election/proclaim", "Election/Proclaim"),
    ("election/leader", "Election/Leader"),
    ("election/observe", "Election/Observe"),
    ("election/resign", "Election/Resign"),
    ("inspection/usage", "Inspection/Usage"),
    ("inspection/level", "Inspection/Level"),
    ("inspection/search", "Inspection/Search"),
    ("inspection/history", "Inspection/History"),
    ("inspection/revisionat", "Inspection/RevisionAt"),
    ("inspection/changetimes", "Inspection/ChangeTimes"),
    ("inspection/space", "Inspection/Space"),
    ("inspection/leases", "Inspection/Leases"),
    ("inspection/session", "Inspection/Session"),
    ("inspection/logout", "Inspection/Logout"),
    ("inspection/explain", "Inspection/Explain"),
    ("inspection/overview", "Inspection/Overview"),
    ("inspection/samples", "Inspection/Samples"),
    ("inspection/backups", "Inspection/Backups"),
    ("inspection/hosts", "Inspection/Hosts"),
    ("inspection/settings", "Inspection/Settings"),
    ("inspection/clients", "Inspection/Clients"),
    ("inspection/quotas", "Inspection/Quotas"),
    ("inspection/scrub", "Inspection/Scrub"),
    ("archive/barrier", "Archive/Barrier"),
    ("archive/report", "Archive/Report"),
];

pub(super) type Routes = HashMap<&'static str, &'static Method>;

pub(super) fn routes() -> Routes {
    let methods = METHODS
        .iter()
        .filter_map(|method| Some((rpc(method.path)?, method)));
    let methods: HashMap<_, _> = methods.collect();
    let routes = ROUTES
        .iter()
        .filter_map(|(path, rpc)| Some((*path, *methods.get(rpc)?)));
    routes.collect()
}

/// Every path below `/v3/`, with its RPC.
pub fn paths() -> Vec<(&'static str, &'static str)> {
    let routes = routes().into_iter();
    routes.map(|(path, method)| (path, method.path)).collect()
}

/// `KV/Range` of `/etcdserverpb.KV/Range`.
fn rpc(path: &str) -> Option<&str> {
    path.split_once('.').map(|(_, rpc)| rpc)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The RPCs without a route: one that etcd's gateway also lacks, and one whose responses are
    /// not JSON.
    const WITHOUT: &[&str] = &["/etcdserverpb.KV/RangeStream", "/archivepb.Archive/Follow"];

    #[test]
    fn every_rpc_has_a_route() {
        let routes = routes();
        assert_eq!(routes.len(), ROUTES.len(), "a route has no rpc");
        let served = METHODS.iter().map(|method| method.path);
        for path in served.filter(|path| !WITHOUT.contains(path)) {
            let has_route = routes.values().any(|method| method.path == path);
            assert!(has_route, "{path} has no route");
        }
    }
}
