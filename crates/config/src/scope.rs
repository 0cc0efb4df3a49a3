//! Which options are the cluster's, so that all members should agree on them (ADR 67). The others
//! are the host's.

use std::collections::BTreeSet;

use super::model::Config;
use super::options::Opt;
use super::settings::Settings;
use super::table::OPTIONS;
use etcd_base::go::GoDuration;
use etcd_base::pb::inspectpb::Setting;
use etcd_base::settings::AutoCompaction;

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

impl Config {
    /// The [`cluster_options`] that have an effect, in a form that members can compare.
    pub fn compared_settings(&self) -> Vec<Setting> {
        let compared = self.settings.of_cluster().filter_map(|(option, text)| {
            let (name, value) = (option.variable(), self.meaning(option.name, text)?);
            Some(Setting { name, value })
        });
        compared.collect()
    }

    /// One text for all spellings of a value, without what belongs to the host.
    fn meaning(&self, option: &str, text: String) -> Option<String> {
        let compaction = self.auto_compaction.clone().ok().flatten();
        let duration = |duration| GoDuration::from(duration).to_string();
        let set = |text: &str| {
            let items = BTreeSet::from_iter(text.split(',').map(str::trim));
            Vec::from_iter(items.into_iter().filter(|it| !it.is_empty())).join(",")
        };
        Some(match option {
            "auto-compaction-retention" => match compaction {
                Some(AutoCompaction::Periodic(period)) => duration(period),
                Some(AutoCompaction::Revisions(count)) => count.to_string(),
                None => "0".into(),
            },
            "auto-compaction-mode" | "auto-compaction-early" => compaction.and(Some(text))?,
            "quota-backend-bytes" => self.storage.quota_bytes.map_or(-1, i128::from).to_string(),
            "grpc-keepalive-interval" => duration(self.rpc.keepalive_interval),
            "grpc-keepalive-timeout" if self.rpc.keepalive_interval.is_zero() => return None,
            "watch-progress-notify-interval" => duration(self.rpc.watch_progress_interval),
            "auth-token-ttl" if self.auth_token_ttl.is_zero() => "300".into(),
            "max-concurrent-streams" => self.rpc.concurrent_streams_max.to_string(),
            "metrics" if !self.http.extensive_metrics => "basic".into(),
            "listen-metrics-urls" => {
                let urls = self.listen.metrics_urls.iter().filter(|url| !url.is_unix());
                let urls =
                    urls.filter_map(|url| Some(url.with_host("0.0.0.0", url.host_port()?.1)));
                set(&etcd_platform::net::url::join(&Vec::from_iter(urls)))
            }
            "audit-log" => if self.audit.is_some() { "on" } else { "off" }.into(),
            "audit-log-events" | "audit-log-prefixes" => self.audit.as_ref().map(|_| set(&text))?,
            "tls-min-version" if text.is_empty() => "TLS1.2".into(),
            "tls-max-version" if text.is_empty() => "TLS1.3".into(),
            "enable-console" if !self.http.json => return None,
            "host-whitelist" if text.is_empty() => "*".into(),
            "cors" | "host-whitelist" if text.split(',').any(|it| it == "*") => "*".into(),
            "cipher-suites" | "browser-cert-cn" | "host-whitelist" => set(&text),
            _ => text,
        })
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
    fn members_compare_meanings() {
        let compared = |flags: &str| {
            let flags = Vec::from_iter(flags.split_whitespace().map(|it| format!("--{it}")));
            crate::tests::config_of(&flags).compared_settings()
        };
        for (one, other, is_same) in [
            (
                "auto-compaction-retention=1",
                "auto-compaction-retention=60m",
                true,
            ),
            (
                "auto-compaction-retention=1",
                "auto-compaction-retention=2",
                false,
            ),
            (
                "auto-compaction-retention=1",
                "auto-compaction-retention=1 auto-compaction-mode=revision",
                false,
            ),
            (
                "",
                "auto-compaction-mode=revision auto-compaction-early=false",
                true,
            ),
            ("", "quota-backend-bytes=2147483648", true),
            ("quota-backend-bytes=-1", "quota-backend-bytes=-2", true),
            ("", "quota-backend-bytes=-1", false),
            (
                "grpc-keepalive-interval=0",
                "grpc-keepalive-timeout=0",
                true,
            ),
            (
                "",
                "watch-progress-notify-interval=10m auth-token-ttl=0 max-concurrent-streams=0",
                true,
            ),
            (
                "",
                "tls-min-version= tls-max-version=TLS1.3 host-whitelist= metrics=",
                true,
            ),
            ("", "tls-min-version=TLS1.3", false),
            (
                "listen-metrics-urls=http://10.0.0.1:9,http://[::1]:9",
                "listen-metrics-urls=http://10.0.0.2:9",
                true,
            ),
            (
                "listen-metrics-urls=http://10.0.0.1:9",
                "listen-metrics-urls=http://10.0.0.1:8",
                false,
            ),
            (
                "listen-metrics-urls=http://10.0.0.1:9",
                "listen-metrics-urls=https://10.0.0.1:9",
                false,
            ),
            (
                "audit-log=/a",
                "audit-log=/b audit-log-events=denied,admin",
                true,
            ),
            ("audit-log=/a", "", false),
            ("audit-log=/a", "audit-log=/a audit-log-events=reads", false),
            ("browser-cert-cn=a,b", "browser-cert-cn=b,a", true),
            (
                "enable-grpc-gateway=false",
                "enable-grpc-gateway=false enable-console=false",
                true,
            ),
        ] {
            assert_eq!(compared(one) == compared(other), is_same, "{one} | {other}");
        }
    }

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
