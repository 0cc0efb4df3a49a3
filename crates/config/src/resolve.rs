//! Turns settings into a [`Config`]: derives defaults, validates, and converts to typed parts.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::help::COMPATIBLE_VERSION;
use super::legacy;
use super::model::{
    Cluster, Config, DiscoveryService, DiscoveryUrl, Http, Listen, Member, Raft, Rpc, Storage, Tls,
};
use super::secrets::concealed_words;
use super::settings::{Settings, suite_name};
use super::validate::{self, ConfigError};
use super::value::Value;
use crate::diagnostics::protection;
use etcd_base::go::parse_duration;
use etcd_base::settings::{AutoCompaction, AutoRepair};
use etcd_client::TlsOptions;
use etcd_platform::logging::Line;
use etcd_platform::net::Url;
use etcd_platform::traces::{self, TraceOptions};

/// 2 GiB, the meaning of `--quota-backend-bytes=0`.
const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
const V2_DROPPING: [&str; 3] = ["write-only-skip-check", "write-only-drop-data", "gone"];
/// Minimum of `--raft-read-timeout` and `--raft-write-timeout`.
const PEER_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// etcd's minimums of `--grpc-keepalive-interval` and `--watch-progress-notify-interval`.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// X.509 has no dates after the year 9999.
const SELF_SIGNED_YEARS_MAX: u64 = 7000;

/// Derives values after reading flags and variables; files have their own rules.
pub(super) fn derive_from_flags(settings: &mut Settings, notes: &mut Vec<Line>) {
    for name in ["raft-read-timeout", "raft-write-timeout"] {
        if settings.duration(name) < PEER_TIMEOUT_MIN {
            let minimum = i64::try_from(PEER_TIMEOUT_MIN.as_nanos()).unwrap_or(i64::MAX);
            settings.derive(name, Value::Duration(minimum), "raised to the minimum");
            notes.push(Line::info(format!("{name} increased to minimum value: 5s")));
        }
    }
    if settings.is_set("listen-client-urls") && !settings.is_set("advertise-client-urls") {
        let how = "listen-client-urls is set, so it must be set too";
        settings.derive("advertise-client-urls", Value::Urls(Vec::new()), how);
    }
    let discovery = !settings.text("discovery-srv").is_empty()
        || !settings.text("discovery-srv-name").is_empty()
        || !settings.texts("discovery-endpoints").is_empty()
        || given_discovery_url(settings).is_ok();
    if discovery && !settings.is_set("initial-cluster") {
        clear_initial_cluster(settings);
    }
}

/// Derives values after reading a file.
pub(super) fn derive_from_file(settings: &mut Settings) {
    let discovery = !settings.text("discovery-srv").is_empty()
        || !settings.texts("discovery-endpoints").is_empty()
        || (given_discovery_url(settings).is_ok() && !settings.is_set("initial-cluster"));
    if discovery && settings.is_default("initial-cluster") {
        clear_initial_cluster(settings);
    }
    if settings.uint("self-signed-cert-validity") == 0 {
        settings.derive(
            "self-signed-cert-validity",
            Value::Uint(1),
            "0 in a file means 1",
        );
    }
}

fn clear_initial_cluster(settings: &mut Settings) {
    settings.derive(
        "initial-cluster",
        Value::Text(String::new()),
        "discovery provides the members",
    );
}

/// Validates the settings, derives the remaining values and builds the configuration. `notes`
/// receives all log lines in etcd's order, including `Running: ` with the command line in `words`.
/// `path` is the configuration file, if one was read, and `default_host` determines the host's
/// address.
pub(super) fn resolve(
    mut settings: Settings,
    path: Option<&str>,
    words: &[String],
    default_host: &dyn Fn() -> Option<IpAddr>,
    notes: &mut Vec<Line>,
) -> Result<Config, ConfigError> {
    let mut warnings = Vec::new();
    let checked = legacy::translate(&mut settings, notes)
        .and_then(|()| validate::check(&settings, &mut warnings));
    notes.extend(warnings.iter().cloned());
    if let (Ok(_), Some(path)) = (&checked, path) {
        let line = Line::info(
            "loaded server configuration, other configuration command line flags and environment \
             variables will be ignored if provided",
        );
        notes.push(line.with("path", path));
    }
    notes.extend(validate::deprecations(&settings));
    notes.push(running(words));
    let checked = checked?;
    notes.extend(validate::not_served(&settings));
    notes.extend(unused_discovery_url(&settings));
    derive_advertised(&mut settings, default_host, notes);
    if settings.text("data-dir").is_empty() {
        let dir = format!("{}.etcd", settings.text("name"));
        settings.derive("data-dir", Value::Text(dir.clone()), "from name");
        let line = Line::warn("'data-dir' was empty; using default");
        notes.push(line.with("data-dir", dir));
    }
    let config = build(settings, checked, warnings);
    notes.extend(protection::warnings(&config));
    Ok(config)
}

/// etcd's log line with the command line.
pub(super) fn running(words: &[String]) -> Line {
    Line::info("Running: ").list("args", &concealed_words(words))
}

/// Derives advertised URLs of hosts that listen on all addresses, and the cluster of a single
/// member.
fn derive_advertised(
    settings: &mut Settings,
    default_host: &dyn Fn() -> Option<IpAddr>,
    notes: &mut Vec<Line>,
) {
    let host = default_host();
    let mut used = false;
    if let Some(host) = &host {
        used |= advertise(
            settings,
            "listen-peer-urls",
            "initial-advertise-peer-urls",
            host,
        );
    }
    if settings.text("name") != "default" && settings.is_default("initial-cluster") {
        let name = match settings.text("name") {
            "" => "default",
            name => name,
        };
        let urls = settings.urls("initial-advertise-peer-urls");
        let pairs: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
        let how = "from name and initial-advertise-peer-urls";
        settings.derive("initial-cluster", Value::Text(pairs.join(",")), how);
    }
    match &host {
        Some(host) => {
            used |= advertise(
                settings,
                "listen-client-urls",
                "advertise-client-urls",
                host,
            );
            if used {
                let line = Line::info("detected default host for advertise");
                notes.push(line.display("host", host));
            }
        }
        None => {
            let line = Line::info("failed to detect default host");
            notes.push(line.with("error", "could not find default route"));
        }
    }
}

fn advertise(
    settings: &mut Settings,
    listen: &'static str,
    advertised: &'static str,
    host: &IpAddr,
) -> bool {
    let (urls, listening) = (settings.urls(advertised), settings.urls(listen));
    let ([url], Some(("0.0.0.0", port))) = (urls, listening.first().and_then(Url::host_port))
    else {
        return false;
    };
    if !settings.is_default(advertised) {
        return false;
    }
    let host = match host {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    let derived = Value::Urls(vec![url.with_host(&host, port)]);
    settings.derive(
        advertised,
        derived,
        "the host's address, because it listens on all interfaces",
    );
    true
}

fn build(settings: Settings, checked: validate::Checked, warnings: Vec<Line>) -> Config {
    let s = &settings;
    let exports_traces = s.bool("enable-distributed-tracing")
        && traces::check_address(s.text("distributed-tracing-address")).is_ok();
    Config {
        member: Member {
            name: s.text("name").to_owned(),
            data_dir: PathBuf::from(s.text("data-dir")),
            dedicated_wal_dir: path(s, "wal-dir"),
        },
        raft: raft(s),
        witness: Some(s.text("witness").to_owned()).filter(|it| !it.is_empty()),
        witness_credentials_file: path(s, "witness-credentials-file"),
        storage: storage(s),
        listen: Listen {
            peer_urls: s.urls("listen-peer-urls").to_vec(),
            client_urls: s.urls("listen-client-urls").to_vec(),
            client_http_urls: s.urls("listen-client-http-urls").to_vec(),
            metrics_urls: s.urls("listen-metrics-urls").to_vec(),
            reuse_port: s.bool("socket-reuse-port"),
        },
        cluster: cluster(s),
        client_tls: settle_auto_tls(client_tls(s, checked.tls)),
        peer_tls: settle_auto_tls(peer_tls(s, checked.tls)),
        rpc: rpc(s),
        http: Http {
            json: s.bool("enable-grpc-gateway"),
            console: s.bool("enable-console") && s.bool("enable-grpc-gateway"),
            browser_names: s.texts("browser-cert-cn").to_vec(),
            cors: s.texts("cors").to_vec(),
            host_whitelist: s.texts("host-whitelist").to_vec(),
            pprof: s.bool("enable-pprof") || s.text("log-level").eq_ignore_ascii_case("debug"),
            extensive_metrics: s.text("metrics") == "extensive",
        },
        auto_compaction: auto_compaction(
            s.text("auto-compaction-mode"),
            s.text("auto-compaction-retention"),
        ),
        auth_token: s.text("auth-token").to_owned(),
        auth_token_ttl: Duration::from_secs(s.uint("auth-token-ttl")),
        bcrypt_cost: s.uint("bcrypt-cost"),
        log: checked.log,
        audit: checked.audit,
        corrupt_check_interval: s.duration("corrupt-check-time"),
        compact_hash_check_interval: s.duration("compact-hash-check-time"),
        tracing: exports_traces.then(|| TraceOptions {
            address: s.text("distributed-tracing-address").to_owned(),
            service_name: s.text("distributed-tracing-service-name").to_owned(),
            instance_id: s.text("distributed-tracing-instance-id").to_owned(),
            samples_per_million: u32::try_from(s.int("distributed-tracing-sampling-rate"))
                .unwrap_or(0),
        }),
        feature_gates: s.gates("feature-gates").clone(),
        warnings,
        settings,
    }
}

fn raft(s: &Settings) -> Raft {
    Raft {
        heartbeat_interval: Duration::from_millis(s.uint("heartbeat-interval")),
        election_timeout: Duration::from_millis(s.uint("election-timeout")),
        pre_vote: s.bool("pre-vote"),
        leader_priority: s.int("leader-priority"),
        hurries_first_election: s.bool("initial-election-tick-advance"),
        snapshot_count: snapshot_count(s),
        snapshot_files_max: s.uint("max-snapshots"),
        snapshot_catchup_entries: Some(s.uint("snapshot-catchup-entries"))
            .filter(|count| *count > 0 && s.is_set("snapshot-catchup-entries")),
        wal_files_max: s.uint("max-wals"),
        unsafe_no_fsync: s.bool("unsafe-no-fsync"),
        peer_timeout: s
            .duration("raft-read-timeout")
            .max(s.duration("raft-write-timeout"))
            .max(PEER_TIMEOUT_MIN),
    }
}

/// The quota set by `--quota-backend-bytes`; `None`: no limit.
pub(super) fn quota_bytes(given: i64) -> Option<u64> {
    match given {
        0 => Some(QUOTA_BYTES_DEFAULT),
        bytes => u64::try_from(bytes).ok(),
    }
}

/// Applied entries between snapshots.
pub(super) fn snapshot_count(s: &Settings) -> u64 {
    match s.uint("snapshot-count") {
        0 => 10_000,
        count => count,
    }
}

fn storage(s: &Settings) -> Storage {
    let quota = s.int("quota-backend-bytes");
    Storage {
        quota_bytes: quota_bytes(quota),
        quota_is_default: quota == 0,
        memory_budget_bytes: Some(s.uint("memory-budget-bytes")).filter(|bytes| *bytes > 0),
        memory_mlock: s.bool("memory-mlock"),
        bootstrap_defrag_threshold_mib: s.uint("bootstrap-defrag-threshold-megabytes"),
        compaction_pause: s.duration("compaction-sleep-interval"),
        compaction_batch_revisions: match s.int("compaction-batch-limit") {
            0 => 1000,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        },
        compacts_early: s.bool("auto-compaction-early"),
        auto_repair: match s.text("auto-repair") {
            "off" => AutoRepair::Off,
            "member" => AutoRepair::Member,
            _ => AutoRepair::Data,
        },
        scrub_interval: s.duration("scrub-interval"),
        // With the other stages, the operator has told etcd 3.6 the same.
        drops_v2_keys: s.bool("drop-v2-keys")
            || s.texts("v2-deprecation")
                .iter()
                .any(|stage| V2_DROPPING.contains(&&**stage)),
    }
}

fn cluster(s: &Settings) -> Cluster {
    Cluster {
        advertise_peer_urls: s.urls("initial-advertise-peer-urls").to_vec(),
        advertise_client_urls: s.urls("advertise-client-urls").to_vec(),
        initial_cluster: s.text("initial-cluster").to_owned(),
        join_existing: s.text("initial-cluster-state") == "existing",
        token: s.text("initial-cluster-token").to_owned(),
        learners_max: s.int("max-learners"),
        is_read_replica: s.bool("read-replica"),
        reported_version: reported_version(s.text("cluster-version-max")),
        strict_reconfiguration: s.bool("strict-reconfig-check"),
        force_new: s.bool("force-new-cluster"),
        discovery_domain: s.text("discovery-srv").to_owned(),
        discovery_domain_suffix: s.text("discovery-srv-name").to_owned(),
        discovery_service: discovery_service(s),
        discovery_url: discovery_url(s),
    }
}

/// Servers up to 3.6 neither start nor join once the cluster has a later version. The patch
/// releases are recent ones, because clients avoid features that early ones got wrong: Kubernetes
/// requests no watch progress before 3.5.13.
fn reported_version(cluster_version_max: &str) -> &'static str {
    match cluster_version_max {
        "3.5" => "3.5.36",
        "3.6" => "3.6.17",
        _ => COMPATIBLE_VERSION,
    }
}

fn given_discovery_url(s: &Settings) -> Result<DiscoveryUrl, String> {
    DiscoveryUrl::parse(s.text("discovery"), s.text("discovery-proxy"))
}

/// etcd 3.7 ignores `--discovery`, so all other ways to bootstrap take precedence.
fn discovery_url(s: &Settings) -> Option<DiscoveryUrl> {
    let is_only = s.text("initial-cluster").is_empty()
        && s.text("discovery-srv").is_empty()
        && s.texts("discovery-endpoints").is_empty();
    given_discovery_url(s).ok().filter(|_| is_only)
}

/// Warns about `--discovery` and `--discovery-proxy` if they are not used.
fn unused_discovery_url(s: &Settings) -> Vec<Line> {
    if discovery_url(s).is_some() {
        return Vec::new();
    }
    let reason = match given_discovery_url(s) {
        Ok(_) => "initial-cluster, discovery-srv or discovery-endpoints is set".to_owned(),
        Err(_) if s.text("discovery").is_empty() => "discovery is not set".to_owned(),
        Err(reason) => reason,
    };
    let given = ["discovery", "discovery-proxy"]
        .into_iter()
        .filter(|name| !s.text(name).is_empty());
    let line = |name| {
        Line::warn("option has no effect")
            .with("option", name)
            .display("origin", &s.get(name).origin)
            .with("reason", reason.as_str())
    };
    given.map(line).collect()
}

fn discovery_service(s: &Settings) -> DiscoveryService {
    DiscoveryService {
        token: s.text("discovery-token").to_owned(),
        endpoints: s.texts("discovery-endpoints").to_vec(),
        dial_timeout: s.duration("discovery-dial-timeout"),
        request_timeout: s.duration("discovery-request-timeout"),
        keepalive_time: s.duration("discovery-keepalive-time"),
        keepalive_timeout: s.duration("discovery-keepalive-timeout"),
        tls: TlsOptions {
            cert: s.text("discovery-cert").to_owned(),
            key: s.text("discovery-key").to_owned(),
            cacert: s.text("discovery-cacert").to_owned(),
            server_name: s.text("discovery-server-name").to_owned(),
            insecure_transport: s.bool("discovery-insecure-transport"),
            insecure_skip_verify: s.bool("discovery-insecure-skip-tls-verify"),
        },
        user: s.text("discovery-user").to_owned(),
        password: s.text("discovery-password").to_owned(),
        auth_token: s.text("discovery-auth-token").to_owned(),
    }
}

fn rpc(s: &Settings) -> Rpc {
    let interval = s.duration("grpc-keepalive-interval");
    let timeout = s.duration("grpc-keepalive-timeout");
    Rpc {
        txn_ops_max: s.uint("max-txn-ops"),
        request_bytes_max: s.uint("max-request-bytes"),
        concurrent_streams_max: match u32::try_from(s.uint("max-concurrent-streams")) {
            Ok(0) | Err(_) => u32::MAX,
            Ok(count) => count,
        },
        keepalive_interval: if interval.is_zero() || timeout.is_zero() {
            Duration::ZERO
        } else {
            interval.max(KEEPALIVE_INTERVAL_MIN)
        },
        keepalive_timeout: timeout,
        warning_unary_duration: or_duration(
            s.duration("warning-unary-request-duration"),
            Duration::from_millis(300),
        ),
        warning_apply_duration: s.duration("warning-apply-duration"),
        watch_progress_interval: or_duration(
            s.duration("watch-progress-notify-interval"),
            Duration::from_secs(600),
        )
        .max(WATCH_PROGRESS_INTERVAL_MIN),
    }
}

/// Parses the retention: a plain number is in hours or revisions, anything else a duration.
pub(super) fn auto_compaction(
    mode: &str,
    retention: &str,
) -> Result<Option<AutoCompaction>, String> {
    let periodic = mode == "periodic";
    let hour = 3600 * 1_000_000_000;
    let amount = match retention.parse::<i64>() {
        _ if retention.is_empty() => 0,
        Ok(number @ 0..) if periodic => number.saturating_mul(hour),
        Ok(number @ 0..) => number,
        _ => parse_duration(retention)
            .map_err(|reason| format!("error parsing CompactionRetention: {reason}"))?,
    };
    Ok(match u64::try_from(amount) {
        Ok(0) | Err(_) => None,
        Ok(nanos) if periodic => Some(AutoCompaction::Periodic(Duration::from_nanos(nanos))),
        Ok(_) => Some(AutoCompaction::Revisions(amount)),
    })
}

/// Allows only the suites with these numbers, if there are any. Without a supported one, only TLS
/// 1.3 remains.
fn restrict_suites(mut tls: Tls, ids: &[u16]) -> Tls {
    if !ids.is_empty() {
        tls.cipher_suites = ids
            .iter()
            .copied()
            .filter_map(suite_name)
            .map(str::to_owned)
            .collect();
        tls.tls12 &= !tls.cipher_suites.is_empty();
    }
    tls
}

fn client_tls(s: &Settings, versions: validate::TlsVersions) -> Tls {
    let tls = Tls {
        cert_file: path(s, "cert-file"),
        key_file: path(s, "key-file"),
        client_cert_file: None,
        client_key_file: None,
        trusted_ca_file: path(s, "trusted-ca-file"),
        crl_file: path(s, "client-crl-file"),
        client_cert_auth: s.bool("client-cert-auth"),
        auto_tls: s.bool("auto-tls"),
        self_signed_years: s
            .uint("self-signed-cert-validity")
            .min(SELF_SIGNED_YEARS_MAX),
        allowed_cns: s.texts("client-cert-allowed-cn").to_vec(),
        allowed_hostnames: s.texts("client-cert-allowed-hostname").to_vec(),
        verify_client_address: false,
        cipher_suites: s.texts("cipher-suites").to_vec(),
        tls12: versions.tls12,
        tls13: versions.tls13,
    };
    restrict_suites(tls, &s.client_suites)
}

/// With a self-signed certificate, etcd does not verify other certificates, whatever the other
/// options say.
fn settle_auto_tls(tls: Tls) -> Tls {
    if !tls.auto_tls || tls.cert_file.is_some() || tls.key_file.is_some() {
        return tls;
    }
    Tls {
        client_cert_file: None,
        client_key_file: None,
        trusted_ca_file: None,
        crl_file: None,
        client_cert_auth: false,
        allowed_cns: Vec::new(),
        allowed_hostnames: Vec::new(),
        ..tls
    }
}

fn peer_tls(s: &Settings, versions: validate::TlsVersions) -> Tls {
    let tls = Tls {
        cert_file: path(s, "peer-cert-file"),
        key_file: path(s, "peer-key-file"),
        client_cert_file: path(s, "peer-client-cert-file"),
        client_key_file: path(s, "peer-client-key-file"),
        trusted_ca_file: path(s, "peer-trusted-ca-file"),
        crl_file: path(s, "peer-crl-file"),
        client_cert_auth: s.bool("peer-client-cert-auth"),
        auto_tls: s.bool("peer-auto-tls"),
        self_signed_years: s
            .uint("self-signed-cert-validity")
            .min(SELF_SIGNED_YEARS_MAX),
        allowed_cns: s.texts("peer-cert-allowed-cn").to_vec(),
        allowed_hostnames: s.texts("peer-cert-allowed-hostname").to_vec(),
        verify_client_address: !s.bool("peer-skip-client-san-verification"),
        cipher_suites: s.texts("cipher-suites").to_vec(),
        tls12: versions.tls12,
        tls13: versions.tls13,
    };
    restrict_suites(tls, &s.peer_suites)
}

fn path(s: &Settings, name: &'static str) -> Option<PathBuf> {
    let text = s.text(name);
    (!text.is_empty()).then(|| PathBuf::from(text))
}

fn or_duration(duration: Duration, default: Duration) -> Duration {
    if duration.is_zero() {
        default
    } else {
        duration
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_trusts_watch_progress_of_a_limited_version() {
        let patch = reported_version("3.5").strip_prefix("3.5.").unwrap();
        assert!(patch.parse::<u32>().unwrap() >= 13, "3.5.{patch}");
    }

    #[test]
    fn retention_in_both_modes() {
        let periodic = |text| auto_compaction("periodic", text);
        let hours = |n: u64| {
            Ok(Some(AutoCompaction::Periodic(Duration::from_secs(
                3600 * n,
            ))))
        };
        assert_eq!(periodic("5"), hours(5));
        assert_eq!(
            periodic("90m"),
            Ok(Some(AutoCompaction::Periodic(Duration::from_secs(5400))))
        );
        assert_eq!(periodic("0"), Ok(None));
        assert_eq!(periodic(""), Ok(None));
        assert_eq!(periodic("-1h"), Ok(None));
        assert_eq!(
            auto_compaction("revision", "1000"),
            Ok(Some(AutoCompaction::Revisions(1000)))
        );
        assert_eq!(
            auto_compaction("revision", "1us"),
            Ok(Some(AutoCompaction::Revisions(1000)))
        );
        assert_eq!(
            periodic("-1"),
            Err("error parsing CompactionRetention: time: missing unit in duration \"-1\"".into())
        );
        assert_eq!(
            periodic("x"),
            Err("error parsing CompactionRetention: time: invalid duration \"x\"".into())
        );
    }

    #[test]
    fn zero_catch_up_entries_are_the_default() {
        let entries = |flag: &str| {
            crate::tests::config_of(&[flag])
                .raft
                .snapshot_catchup_entries
        };
        assert_eq!(entries("--snapshot-catchup-entries=0"), None);
        assert_eq!(entries("--snapshot-catchup-entries=7"), Some(7));
    }

    #[test]
    fn self_signed_certificates_expire_at_a_valid_date() {
        let config = crate::tests::config_of(&["--self-signed-cert-validity=9999"]);
        assert_eq!(config.client_tls.self_signed_years, SELF_SIGNED_YEARS_MAX);
        assert_eq!(config.peer_tls.self_signed_years, SELF_SIGNED_YEARS_MAX);
    }

    #[test]
    fn zero_and_tiny_limits_mean_what_they_do_in_etcd() {
        let rpc = |flag: &str| crate::tests::config_of(&[flag]).rpc;
        assert_eq!(
            rpc("--max-concurrent-streams=0").concurrent_streams_max,
            u32::MAX
        );
        assert_eq!(rpc("--max-concurrent-streams=7").concurrent_streams_max, 7);
        for (flag, seconds) in [
            ("--grpc-keepalive-timeout=0", 0),
            ("--grpc-keepalive-interval=0", 0),
            ("--grpc-keepalive-interval=60ns", 1),
            ("--grpc-keepalive-interval=7s", 7),
        ] {
            assert_eq!(
                rpc(flag).keepalive_interval,
                Duration::from_secs(seconds),
                "{flag}"
            );
        }
        let progress = rpc("--watch-progress-notify-interval=5ns").watch_progress_interval;
        assert_eq!(progress, WATCH_PROGRESS_INTERVAL_MIN);
    }
}
