//! etcd's checks of the whole configuration, in etcd's order: the first failure is reported.

use std::net::IpAddr;

use super::audit;
use super::gates::GATES;
use super::settings::Settings;
use super::support::Support;
use super::table::OPTIONS;
use super::value::Kind;
use etcd_base::go::quote;
use etcd_base::settings::MEMORY_BUDGET_BYTES_MIN;
use etcd_platform::logging::{self, GoDuration, Line, OptionsError};
use etcd_platform::net::url;
use etcd_platform::traces;

/// Maximum election timeout in milliseconds.
pub(super) const ELECTION_MS_MAX: u64 = 50_000;

/// Why a configuration was rejected.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ConfigError {
    /// etcd's error message.
    pub text: String,
    /// The option to check first.
    pub option: &'static str,
    pub fix: &'static str,
}

pub(super) fn invalid(
    option: &'static str,
    fix: &'static str,
    text: impl Into<String>,
) -> ConfigError {
    ConfigError {
        text: text.into(),
        option,
        fix,
    }
}

/// The accepted TLS versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TlsVersions {
    pub tls12: bool,
    pub tls13: bool,
}

/// Values parsed during validation.
#[derive(Debug)]
pub(super) struct Checked {
    pub log: logging::Options,
    pub audit: Option<audit::Audit>,
    pub tls: TlsVersions,
}

/// Performs all checks that need no access to the system.
pub(super) fn check(s: &Settings, warnings: &mut Vec<Line>) -> Result<Checked, ConfigError> {
    let log = log_options(s)?;
    check_bind_urls(s, "listen-peer-urls")?;
    check_bind_urls(s, "listen-client-urls")?;
    check_bind_urls(s, "listen-client-http-urls")?;
    check_bind_urls(s, "listen-metrics-urls")?;
    check_advertised(s)?;
    check_bootstrap(s)?;
    check_cluster_version(s)?;
    check_raft_timing(s)?;
    if s.urls("advertise-client-urls").is_empty() {
        return Err(invalid(
            "advertise-client-urls",
            "set it to URLs at which clients reach this member",
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ));
    }
    check_compaction_mode(s)?;
    check_features(s)?;
    check_memory_budget(s)?;
    if s.text("name") == "default" {
        warnings.push(
            Line::warn(
                "it isn't recommended to use default name, please set a value for --name. Note \
                 that etcd might run into issue when multiple members have the same default name",
            )
            .with("name", "default"),
        );
    }
    Ok(Checked {
        log,
        audit: audit::parse(s).map_err(|(option, fix, text)| invalid(option, fix, text))?,
        tls: tls_versions(s)?,
    })
}

fn check_memory_budget(s: &Settings) -> Result<(), ConfigError> {
    match s.uint("memory-budget-bytes") {
        bytes @ 1..MEMORY_BUDGET_BYTES_MIN => Err(invalid(
            "memory-budget-bytes",
            "give it in bytes, or 0 to derive it from the available memory",
            format!(
                "--memory-budget-bytes is {bytes}; the minimum is {MEMORY_BUDGET_BYTES_MIN} (16 MiB)"
            ),
        )),
        _ => Ok(()),
    }
}

fn log_options(s: &Settings) -> Result<logging::Options, ConfigError> {
    let rejected = |text: String| invalid("logger", "use zap", text);
    match s.text("logger") {
        "zap" => {}
        other => return Err(rejected(format!("unknown logger option {}", quote(other)))),
    }
    let rotation = s
        .bool("enable-log-rotation")
        .then(|| s.text("log-rotation-config-json"));
    let outputs = s.texts("log-outputs");
    logging::Options::parse(s.text("log-level"), s.text("log-format"), outputs, rotation).map_err(
        |error| {
            let (option, fix) = match error {
                OptionsError::Level(_) => {
                    ("log-level", "use debug, info, warn, error, panic or fatal")
                }
                OptionsError::Format(_) => ("log-format", "use json or console"),
                OptionsError::Rotation(_) => {
                    ("log-rotation-config-json", "write it like the default")
                }
                OptionsError::Outputs(_) => (
                    "log-outputs",
                    "use default, or one of stderr, stdout and a file",
                ),
            };
            invalid(option, fix, error.to_string())
        },
    )
}

/// Listeners must bind to an address, not to a name that may resolve to any.
fn check_bind_urls(s: &Settings, option: &'static str) -> Result<(), ConfigError> {
    for url in s.urls(option).iter().filter(|url| !url.is_unix()) {
        let host = url.host();
        let address = host.split('%').next().unwrap_or_default();
        if host != "localhost" && address.parse::<IpAddr>().is_err() {
            let fix = "use an IP address of this host, or 0.0.0.0 for all";
            return Err(invalid(
                option,
                fix,
                format!("expected IP in URL for binding ({url})"),
            ));
        }
    }
    Ok(())
}

fn check_advertised(s: &Settings) -> Result<(), ConfigError> {
    let peer = "must be \"host:port\"";
    let client = "must be in the format \"host:port\", \"unix:/path/to/socket\" or \
                  \"unixs:/path/to/socket\"";
    for (option, form) in [
        ("initial-advertise-peer-urls", peer),
        ("advertise-client-urls", client),
    ] {
        let urls = s.urls(option);
        if let Some(url) = urls
            .iter()
            .find(|url| !url.is_unix() && url.host().is_empty())
        {
            let all = quote(url::join(urls));
            let text = format!("--{option} {all} {form} (unexpected empty host ({url}))");
            return Err(invalid(
                option,
                "add the host name or address at which others reach this member",
                text,
            ));
        }
    }
    Ok(())
}

fn check_bootstrap(s: &Settings) -> Result<(), ConfigError> {
    let state = s.text("initial-cluster-state");
    if state != "new" && state != "existing" {
        let text = format!("unexpected clusterState {}", quote(state));
        return Err(invalid(
            "initial-cluster-state",
            "use new or existing",
            text,
        ));
    }
    let endpoints = s.texts("discovery-endpoints");
    let ways = [
        !s.text("initial-cluster").is_empty(),
        !s.text("discovery-srv").is_empty(),
        !endpoints.is_empty(),
    ];
    if ways.iter().filter(|given| **given).count() > 1 {
        return Err(invalid(
            "initial-cluster",
            "remove all but one of them",
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
        ));
    }
    if s.text("discovery-token").is_empty() != endpoints.is_empty() {
        return Err(invalid(
            "discovery-token",
            "set both or none",
            "both --discovery-token and --discovery-endpoints must be set",
        ));
    }
    if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        let text = "--discovery-endpoints must not contain empty endpoints";
        return Err(invalid(
            "discovery-endpoints",
            "remove the empty ones",
            text,
        ));
    }
    Ok(())
}

/// Flags and variables have been checked when they were read, files have not.
fn check_cluster_version(s: &Settings) -> Result<(), ConfigError> {
    let text = s.text("cluster-version-max");
    if ["3.5", "3.6", "3.7"].contains(&text) {
        return Ok(());
    }
    let text = format!("unexpected cluster-version-max {}", quote(text));
    Err(invalid("cluster-version-max", "use 3.5, 3.6 or 3.7", text))
}

fn check_raft_timing(s: &Settings) -> Result<(), ConfigError> {
    let heartbeat = s.uint("heartbeat-interval");
    let election = s.uint("election-timeout");
    if heartbeat == 0 {
        let text = "--heartbeat-interval must be >0 (set to 0ms)";
        return Err(invalid(
            "heartbeat-interval",
            "use the round-trip time, or 100",
            text,
        ));
    }
    let fix = "use ten times the heartbeat interval, at most 50000";
    if election == 0 {
        let text = "--election-timeout must be >0 (set to 0ms)";
        return Err(invalid("election-timeout", fix, text));
    }
    if heartbeat.saturating_mul(5) > election {
        let text = format!(
            "--election-timeout[{election}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat}ms]"
        );
        return Err(invalid("election-timeout", fix, text));
    }
    if election > ELECTION_MS_MAX {
        let text = format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {ELECTION_MS_MAX}ms"
        );
        return Err(invalid("election-timeout", fix, text));
    }
    Ok(())
}

fn check_compaction_mode(s: &Settings) -> Result<(), ConfigError> {
    let text = match s.text("auto-compaction-mode") {
        "periodic" | "revision" => return Ok(()),
        "" => "undefined auto-compaction-mode".to_owned(),
        other => format!("unknown auto-compaction-mode {}", quote(other)),
    };
    Err(invalid(
        "auto-compaction-mode",
        "use periodic or revision",
        text,
    ))
}

fn check_features(s: &Settings) -> Result<(), ConfigError> {
    let rate = s.int("distributed-tracing-sampling-rate");
    if s.bool("enable-distributed-tracing") && !(0..=1_000_000).contains(&rate) {
        let reason = if rate < 0 {
            "positive"
        } else {
            "less than 1000000"
        };
        let text = format!(
            "distributed tracing configurition is not valid: (tracing sampling rate must be {reason})"
        );
        return Err(invalid(
            "distributed-tracing-sampling-rate",
            "use 0 to 1000000",
            text,
        ));
    }
    let gates = s.gates("feature-gates");
    if gates.enabled("LeaseCheckpointPersist") && !gates.enabled("LeaseCheckpoint") {
        let text = "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint";
        return Err(invalid("feature-gates", "add LeaseCheckpoint=true", text));
    }
    let check_time = s.nanos("compact-hash-check-time");
    if check_time <= 0 {
        let text = GoDuration::from_nanos(check_time);
        let text = format!("--compact-hash-check-time must be >0 (set to {text})");
        return Err(invalid(
            "compact-hash-check-time",
            "use a duration such as 1m",
            text,
        ));
    }
    let witness = s.text("witness");
    if !witness.is_empty()
        && !["s3://", "gs://", "az://"]
            .iter()
            .any(|it| witness.starts_with(it))
    {
        let text = "--witness must be an s3://, gs:// or az:// URL".to_owned();
        return Err(invalid(
            "witness",
            "use a URL such as s3://bucket/witness",
            text,
        ));
    }
    // etcd panics over the first after it has started.
    for name in ["corrupt-check-time", "scrub-interval"] {
        if s.nanos(name) < 0 {
            let text = GoDuration::from_nanos(s.nanos(name));
            let text = format!("--{name} must not be negative (set to {text})");
            return Err(invalid(name, "use 0s for never", text));
        }
    }
    Ok(())
}

fn tls_versions(s: &Settings) -> Result<TlsVersions, ConfigError> {
    let minor = |option: &'static str| match s.text(option) {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(2)),
        "TLS1.3" => Ok(Some(3)),
        other => {
            let text = quote(other);
            let text = format!("unexpected TLS version {text} (must be one of: TLS1.2, TLS1.3)");
            Err(invalid(option, "use TLS1.2 or TLS1.3", text))
        }
    };
    let oldest = minor("tls-min-version")?.unwrap_or(2);
    let newest = minor("tls-max-version")?.unwrap_or(3);
    if oldest > newest {
        let (min, max) = (s.text("tls-min-version"), s.text("tls-max-version"));
        let text = format!("min version ({min}) is greater than max version ({max})");
        return Err(invalid(
            "tls-max-version",
            "raise it, or lower tls-min-version",
            text,
        ));
    }
    if oldest == 3 && !s.texts("cipher-suites").is_empty() {
        let text = "cipher suites cannot be configured when only TLS1.3 is enabled";
        return Err(invalid("cipher-suites", "remove it, or allow TLS1.2", text));
    }
    Ok(TlsVersions {
        tls12: oldest == 2,
        tls13: newest == 3,
    })
}

/// etcd's warnings about deprecated options.
pub(super) fn deprecations(s: &Settings) -> Vec<Line> {
    let rows = OPTIONS.iter().zip(s.rows());
    let warning = |(option, row): (&super::options::Opt, &super::settings::Setting)| {
        option.deprecation.filter(|_| row.is_set).map(Line::warn)
    };
    rows.filter_map(warning).collect()
}

/// Warnings about unsupported options.
pub(super) fn not_served(s: &Settings) -> Vec<Line> {
    let mut lines = Vec::new();
    for (option, row) in OPTIONS.iter().zip(s.rows()) {
        if !row.is_set || row.value == option.default_value() {
            continue;
        }
        let line = |message| {
            Line::warn(message)
                .with("option", option.name)
                .with("value", option.shown(&row.value))
                .display("origin", &row.origin)
        };
        if let (Support::NoEffect(reason), None) = (option.support, option.deprecation) {
            lines.push(line("option has no effect").with("reason", reason));
        }
        if let Kind::Choice(words) = option.kind
            && !words.contains(&row.value.to_string().as_str())
        {
            let fix = format!("write {}", words.join(" or "));
            lines.push(line("option has an unknown value; using the default").with("fix", fix));
        }
        if option.name.starts_with("distributed-tracing-") && !s.bool("enable-distributed-tracing")
        {
            lines.push(
                line("option has no effect")
                    .with("reason", "enable-distributed-tracing is not set"),
            );
        }
    }
    // etcd starts with any address.
    if s.bool("enable-distributed-tracing")
        && let Err(reason) = traces::check_address(s.text("distributed-tracing-address"))
    {
        lines.push(
            Line::warn("no traces are exported: the collector's address is invalid")
                .with("option", "distributed-tracing-address")
                .display("reason", reason)
                .with("fix", "write host:port, dns:///host:port or unix:///path"),
        );
    }
    for gate in GATES
        .iter()
        .filter(|gate| s.gates("feature-gates").is_set(gate.name))
    {
        if let Support::NoEffect(reason) = gate.support {
            let line = Line::warn("feature gate has no effect").with("gate", gate.name);
            lines.push(line.with("reason", reason));
        }
    }
    lines
}
