//! The log line `starting an etcd server`, which lists the effective settings under etcd's names.
//!
//! It is built from the settings rather than from [`Config`](super::Config): a field read only by
//! this line would look like an option that has an effect.

use std::fmt::Display;
use std::path::Path;

use super::help::{COMPATIBLE_VERSION, GIT_SHA, architecture};
use super::initial_cluster::InitialCluster;
use super::resolve::{auto_compaction, quota_bytes, snapshot_count};
use super::settings::Settings;
use super::table::{OPTIONS, position};
use super::value::Value;
use etcd_base::settings::AutoCompaction;
use etcd_platform::logging::{FieldValue, GoDuration, Line};
use etcd_platform::net::Url;

impl Settings {
    /// The line, to be logged once it is known whether the member has data. `local_address` is the
    /// source address for peer connections; empty: any.
    #[track_caller]
    pub fn startup_line(&self, member_initialized: bool, local_address: &str) -> Line {
        let value = |name| match (&self.get(name).value, position(name)) {
            (Value::Text(text), Some(at)) => OPTIONS[at].concealed(text).into(),
            (value, _) => FieldValue::from(value),
        };
        let option = |name| (name, value(name));
        let text = |value: &dyn Display| FieldValue::Text(value.to_string());
        let milliseconds = |name| {
            let value = self.uint(name).saturating_mul(1_000_000);
            text(&GoDuration::from_nanos(
                i64::try_from(value).unwrap_or(i64::MAX),
            ))
        };
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let member_dir = Path::new(self.text("data-dir")).join("member");
        // A member that has data ignores the initial cluster.
        let (initial_cluster, token) = if member_initialized {
            (InitialCluster::default(), "".into())
        } else {
            (
                InitialCluster::parse(self.text("initial-cluster")).unwrap_or_default(),
                value("initial-cluster-token"),
            )
        };
        let quota = self.int("quota-backend-bytes");
        let quota = quota_bytes(quota).map_or(quota, |bytes| bytes as i64);
        let retention = self.text("auto-compaction-retention");
        let retention = match auto_compaction(self.text("auto-compaction-mode"), retention) {
            Ok(Some(AutoCompaction::Periodic(time))) => time.as_nanos() as i64,
            Ok(Some(AutoCompaction::Revisions(count))) => count,
            Ok(None) | Err(_) => 0,
        };
        let retention = text(&GoDuration::from_nanos(retention));
        let checks = self.gates("feature-gates").enabled("InitialCorruptCheck");
        let endpoints = self.texts("discovery-endpoints").join(",");
        let fields = [
            ("etcd-version", COMPATIBLE_VERSION.into()),
            ("git-sha", GIT_SHA.into()),
            ("go-version", env!("COMPILER").into()),
            ("go-os", std::env::consts::OS.into()),
            ("go-arch", architecture().into()),
            ("max-cpu-set", cpus.into()),
            ("max-cpu-available", cpus.into()),
            ("member-initialized", member_initialized.into()),
            option("name"),
            option("data-dir"),
            option("wal-dir"),
            ("wal-dir-dedicated", value("wal-dir")),
            ("member-dir", text(&member_dir.display())),
            option("force-new-cluster"),
            ("heartbeat-interval", milliseconds("heartbeat-interval")),
            ("election-timeout", milliseconds("election-timeout")),
            option("initial-election-tick-advance"),
            ("snapshot-count", snapshot_count(self).into()),
            option("max-wals"),
            option("max-snapshots"),
            option("snapshot-catchup-entries"),
            option("initial-advertise-peer-urls"),
            option("listen-peer-urls"),
            option("advertise-client-urls"),
            option("listen-client-urls"),
            option("listen-metrics-urls"),
            ("local-address", local_address.into()),
            option("cors"),
            option("host-whitelist"),
            ("initial-cluster", text(&initial_cluster)),
            option("initial-cluster-state"),
            ("initial-cluster-token", token),
            ("quota-backend-bytes", quota.into()),
            option("max-request-bytes"),
            option("max-concurrent-streams"),
            option("pre-vote"),
            option("feature-gates"),
            ("initial-corrupt-check", checks.into()),
            ("corrupt-check-time-interval", value("corrupt-check-time")),
            (
                "compact-check-time-interval",
                value("compact-hash-check-time"),
            ),
            option("auto-compaction-mode"),
            ("auto-compaction-retention", retention.clone()),
            ("auto-compaction-interval", retention),
            option("discovery-token"),
            ("discovery-endpoints", endpoints.into()),
            option("discovery-dial-timeout"),
            option("discovery-request-timeout"),
            option("discovery-keepalive-time"),
            option("discovery-keepalive-timeout"),
            option("discovery-insecure-transport"),
            option("discovery-insecure-skip-tls-verify"),
            option("discovery-cert"),
            option("discovery-key"),
            option("discovery-cacert"),
            option("discovery-user"),
            ("downgrade-check-interval", value("downgrade-check-time")),
            option("max-learners"),
            ("v2-deprecation", "write-only".into()),
        ];
        let line = Line::info("starting an etcd server");
        let add = |line: Line, (name, value)| line.with(name, value);
        fields.into_iter().fold(line, add)
    }
}

impl From<&Value> for FieldValue {
    fn from(value: &Value) -> Self {
        match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(number) => Self::Int(*number),
            Value::Uint(number) => Self::Uint(*number),
            Value::Urls(urls) => Self::List(urls.iter().map(Url::to_string).collect()),
            Value::Texts(texts) => Self::List(texts.clone()),
            Value::Duration(_) | Value::Text(_) | Value::Gates(_) => Self::Text(value.to_string()),
        }
    }
}
