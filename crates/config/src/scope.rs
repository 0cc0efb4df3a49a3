//! Which options are the cluster's, so that all members should agree on them (ADR 67). The others
//! are the host's.

use super::options::Opt;
use super::settings::Settings;
use super::table::OPTIONS;

const OF_CLUSTER: &[&str] = &[
    "auto-compaction-retention",
    "auto-compaction-mode",
    "auto-compaction-early",
    "quota-backend-bytes",
    "heartbeat-interval",
    "election-timeout",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "watch-progress-notify-interval",
    "auth-token-ttl",
    "max-txn-ops",
    "max-request-bytes",
    "max-concurrent-streams",
    "max-learners",
    "metrics",
    "listen-metrics-urls",
    "audit-log",
    "audit-log-events",
    "audit-log-prefixes",
    "tls-min-version",
    "tls-max-version",
    "cipher-suites",
    "enable-grpc-gateway",
    "enable-console",
    "enable-pprof",
    "browser-cert-cn",
    "cors",
    "host-whitelist",
];

/// The options on which all members should agree, in the order of the table.
pub fn cluster_options() -> impl Iterator<Item = &'static Opt> {
    OPTIONS.iter().filter(|it| OF_CLUSTER.contains(&it.name))
}

impl Settings {
    /// The value of each of the [`cluster_options`], as the text of its variable.
    pub fn of_cluster(&self) -> impl Iterator<Item = (&'static Opt, String)> {
        cluster_options().map(|option| (option, self.get(option.name).value.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Group;

    /// Names, paths, addresses, keys, resources and diagnostics of one host, what only its first
    /// start reads, and what has no effect.
    const OF_HOST: &str = "
        name data-dir wal-dir snapshot-count initial-election-tick-advance listen-peer-urls listen-client-urls listen-client-http-urls
        max-snapshots max-wals memory-mlock memory-budget-bytes backend-bbolt-freelist-type backend-batch-interval backend-batch-limit
        grpc-keepalive-min-time socket-reuse-port socket-reuse-address raft-read-timeout raft-write-timeout feature-gates
        initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token advertise-client-urls discovery-token
        discovery-endpoints discovery-dial-timeout discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout
        discovery-insecure-transport discovery-insecure-skip-tls-verify discovery-cert discovery-key discovery-cacert discovery-server-name
        discovery-user discovery-password discovery-auth-token discovery discovery-proxy discovery-fallback discovery-srv discovery-srv-name
        strict-reconfig-check cluster-version-max pre-vote leader-priority read-replica witness witness-credentials-file auto-repair
        scrub-interval drop-v2-keys v2-deprecation cert-file key-file client-cert-auth client-cert-file client-key-file client-crl-file
        client-cert-allowed-hostname client-cert-allowed-cn client-skip-client-san-verification trusted-ca-file auto-tls peer-cert-file
        peer-key-file peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-trusted-ca-file peer-cert-allowed-cn
        peer-cert-allowed-hostname peer-auto-tls self-signed-cert-validity peer-crl-file auth-token bcrypt-cost logger log-outputs log-level
        log-format enable-log-rotation log-rotation-config-json warning-unary-request-duration enable-distributed-tracing
        distributed-tracing-address distributed-tracing-service-name distributed-tracing-instance-id distributed-tracing-sampling-rate
        corrupt-check-time compact-hash-check-time compaction-batch-limit peer-skip-client-san-verification warning-apply-duration
        bootstrap-defrag-threshold-megabytes compaction-sleep-interval downgrade-check-time snapshot-catchup-entries force-new-cluster
        unsafe-no-fsync";

    #[test]
    fn each_option_is_either_the_clusters_or_the_hosts() {
        let listed = OPTIONS.iter().filter(|it| it.group != Group::Hidden);
        let mut options = Vec::from_iter(listed.map(|it| it.name));
        let mut classed = Vec::from_iter(OF_HOST.split_whitespace());
        classed.extend(OF_CLUSTER);
        let unclassed = Vec::from_iter(options.iter().filter(|it| !classed.contains(it)));
        assert!(unclassed.is_empty(), "class these options: {unclassed:?}");
        options.sort_unstable();
        classed.sort_unstable();
        assert_eq!(classed, options);
    }
}
