//! The rules about disk corruption and disk space.

use super::facts::{EndpointFacts, Facts, seconds_now};
use super::finding::{Finding, Severity};
use super::prometheus::Metrics;
use etcd_base::go::HumanBytes;

/// As in `packaging/monitoring/etcd.rules.yml`.
const REPAIR_SECONDS: f64 = 86_400.0;

pub fn diagnose(facts: &Facts) -> Vec<Finding> {
    let members = facts.member_metrics().into_iter();
    let findings = members.flat_map(|(endpoint, metrics)| {
        let found = [
            corruption(metrics),
            repair(endpoint, metrics),
            space(metrics),
        ];
        found.into_iter().flatten().map(|finding| Finding {
            subject: endpoint.endpoint.clone(),
            ..finding
        })
    });
    findings.collect()
}

pub(super) fn is_full(facts: &Facts, member_id: u64) -> bool {
    let mut members = facts.member_metrics().into_iter();
    members.any(|(endpoint, metrics)| {
        endpoint.member_id() == Some(member_id) && is_set(metrics, "etcd_disk_full")
    })
}

fn is_set(metrics: &Metrics, name: &str) -> bool {
    metrics.value(name).is_some_and(|value| value > 0.0)
}

fn finding(severity: Severity, code: &'static str, problem: String, fix: &str) -> Finding {
    Finding {
        severity,
        code,
        subject: String::new(),
        problem,
        fix: fix.to_owned(),
    }
}

fn corruption(metrics: &Metrics) -> Option<Finding> {
    let values = metrics.value("etcd_disk_damaged_values").unwrap_or(0.0);
    let has = |file| metrics.value_of("etcd_disk_damaged_files", "file", file) == Some(1.0);
    let problem = match (has("database"), has("wal")) {
        (true, _) => "the database is damaged on disk".to_owned(),
        (_, true) => "the WAL is damaged on disk: the member may not survive a restart".to_owned(),
        _ if values > 0.0 => format!("values that are damaged on disk: {values}"),
        _ => return None,
    };
    let fix = "`etcdctl scrub` names the damage; run `etcd cluster repair` on that host, and check its disk";
    Some(finding(Severity::Critical, "disk-damaged", problem, fix))
}

fn repair(endpoint: &EndpointFacts, metrics: &Metrics) -> Option<Finding> {
    let now = seconds_now() + endpoint.clock_ahead_seconds.unwrap_or_default();
    let repairs = metrics.samples("etcd_disk_last_repair_timestamp_seconds");
    let recent = repairs.filter(|(_, at)| now - at < REPAIR_SECONDS);
    let kinds: Vec<_> = recent
        .filter_map(|(labels, _)| labels.get("kind"))
        .collect();
    let problem = format!(
        "disk damage was repaired in the last 24 hours ({})",
        kinds.join(", ")
    );
    let fix = "check the disk and the kernel log; then remove the files named *.damaged-*";
    (!kinds.is_empty()).then(|| finding(Severity::Warning, "disk-repaired", problem, fix))
}

fn space(metrics: &Metrics) -> Option<Finding> {
    let free = HumanBytes(metrics.value("etcd_disk_free_bytes")? as u64);
    let fix = "free space or enlarge the file system; or delete keys, compact and defragment";
    match (
        is_set(metrics, "etcd_disk_full"),
        is_set(metrics, "etcd_disk_space_low"),
    ) {
        (true, _) => Some(finding(
            Severity::Critical,
            "disk-full",
            format!("the disk is full: {free} free"),
            fix,
        )),
        (_, true) => Some(finding(
            Severity::Warning,
            "disk-filling",
            format!("the disk is filling up: {free} free"),
            fix,
        )),
        _ => None,
    }
}
