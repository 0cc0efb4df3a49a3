//! Advice on error messages for people at a terminal, printed below etcd's message.
//!
//! Only texts that etcd, Cobra, gRPC or Go define are recognized. Those of the server include their
//! prefix, so that no other message has them by chance, such as `open FILE: permission denied`.

use etcd_client::text;

pub(super) fn hint(message: &str) -> Option<&'static str> {
    if message == "EOF" {
        return Some(
            "standard input has ended; for `etcdctl txn`, end each of the three sections with an empty line",
        );
    }
    HINTS
        .iter()
        .find(|(part, _)| message.contains(part))
        .map(|(_, hint)| *hint)
}

/// Parts of upstream's error messages, and what to do about them.
const HINTS: &[(&str, &str)] = &[
    // Commands of etcdctl 2, which many guides still use.
    ("unknown command \"set\"", "`etcdctl put KEY VALUE`"),
    ("unknown command \"mk\"", "`etcdctl put KEY VALUE`"),
    ("unknown command \"update\"", "`etcdctl put KEY VALUE`"),
    (
        "unknown command \"mkdir\"",
        "there are no directories: `etcdctl put DIRECTORY/KEY VALUE` needs none",
    ),
    (
        "unknown command \"ls\"",
        "`etcdctl get DIRECTORY/ --prefix --keys-only`, or `etcdctl get --tree`",
    ),
    (
        "unknown command \"rm\"",
        "`etcdctl del KEY`, or `etcdctl del DIRECTORY/ --prefix`",
    ),
    ("unknown command \"delete\"", "`etcdctl del KEY`"),
    (
        "unknown command \"cluster-health\"",
        "`etcdctl endpoint health --cluster`",
    ),
    (
        "unknown command \"health\"",
        "`etcdctl endpoint health --cluster`",
    ),
    (
        "unknown command \"status\"",
        "`etcdctl endpoint status --cluster -w table`",
    ),
    ("unknown command \"backup\"", "`etcdctl snapshot save FILE`"),
    (
        "unknown command \"restore\"",
        "`etcdutl snapshot restore FILE`",
    ),
    ("bad TTL", "write seconds without a unit, for example 60"),
    (
        "context deadline exceeded",
        "the request timed out. `etcdctl doctor` finds the cause; --command-timeout allows more time",
    ),
    (
        text::USER_EMPTY,
        "authentication is enabled: pass --user name[:password]",
    ),
    (
        text::AUTH_FAILED,
        "check user name and password; the user root can list users with `etcdctl user list`",
    ),
    (
        text::PERMISSION_DENIED,
        "`etcdctl user get NAME --detail` shows a user's permissions; the user root has all of them",
    ),
    (
        text::INVALID_AUTH_TOKEN,
        "get a new token, or pass --user name[:password] instead",
    ),
    (
        "unknown service inspectpb",
        "this endpoint runs upstream etcd, which does not support this command: select another one with --endpoints",
    ),
    (
        "etcdserver: mvcc: database space exceeded",
        "`etcdctl usage` shows space usage by prefix; to free space: `etcdctl compaction REVISION`, `etcdctl defrag \
         --cluster`, and only then `etcdctl alarm disarm`",
    ),
    (
        text::NO_LEADER,
        "the cluster has no quorum: `etcdctl endpoint status --cluster -w table` shows which members are up",
    ),
    (
        text::LEASE_NOT_FOUND,
        "it expired or was revoked: `etcdctl lease list` lists the remaining leases",
    ),
    (
        text::COMPACTED,
        "that revision is no longer available: read or watch without --rev, or from a later revision",
    ),
    (
        text::FUTURE_REVISION,
        "`etcdctl get KEY -w json` shows the current revision",
    ),
    (
        text::NOT_SUPPORTED_FOR_LEARNER,
        "this endpoint is a learner: use a voting member",
    ),
    (
        "etcdserver: request is too large",
        "split large values, or raise --max-request-bytes on the server",
    ),
    (
        "etcdserver: unhealthy cluster",
        "start the members that are down (`etcdctl doctor` finds them); a member counts as healthy 5 seconds after \
         it connects",
    ),
    (
        "unhealthy cluster",
        "`etcdctl doctor` diagnoses the cluster",
    ),
    (
        "etcdserver: member not found",
        "`etcdctl member list` lists the members and their IDs",
    ),
    (
        "etcdserver: re-configuration failed due to not enough started members",
        "first start the members that were added but have never run: `etcdctl member list` shows them as unstarted",
    ),
    (
        "etcdclient: no available endpoints",
        "pass --endpoints, or set ETCDCTL_ENDPOINTS",
    ),
    (
        "KeyFile and CertFile must both be present",
        "--cert and --key must be used together; to verify the server, --cacert is enough",
    ),
    (
        "etcdserver: corrupt cluster",
        "the members' data differs: `etcdctl endpoint hashkv --cluster` shows which members",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_errors_have_a_hint() {
        assert!(hint("failed to grant lease (etcdserver: no leader)").is_some());
        assert_eq!(hint("bad number of arguments"), None);
        assert_eq!(hint("open ca.crt: permission denied"), None);
        let unknown = "unknown command \"ls\" for \"etcdctl\"";
        assert!(hint(unknown).is_some_and(|hint| hint.contains("get")));
    }
}
