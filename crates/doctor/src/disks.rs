//! The rules about disk corruption and disk space.

use super::facts::{EndpointFacts, Facts, seconds_now};
use super::prometheus::Metrics;
use etcd_base::go::HumanBytes;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

/// As in `packaging/monitoring/etcd.rules.yml`.
const REPAIR_SECONDS: f64 = 86_400.0;

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let members = facts.member_metrics().into_iter();
    let findings = members.flat_map(|(endpoint, metrics)| {
        let found = [
            corruption(metrics),
            repair(endpoint, metrics),
            space(metrics),
        ];
        let about_member = |finding: Diagnostic| finding.about(Subject::named(&endpoint.endpoint));
        found.into_iter().flatten().map(about_member)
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

fn corruption(metrics: &Metrics) -> Option<Diagnostic> {
    let values = metrics.value("etcd_disk_damaged_values").unwrap_or(0.0);
    let has = |file| metrics.value_of("etcd_disk_damaged_files", "file", file) == Some(1.0);
    let problem = match (has("database"), has("wal")) {
        (true, _) => "the database is damaged on disk".to_owned(),
        (_, true) => "the WAL is damaged on disk, or files of it were deleted: the member may not survive a restart".to_owned(),
        _ if values > 0.0 => format!("values that are damaged on disk: {values}"),
        _ => return None,
    };
    let fix = Fix::citing(
        "`{}` names the damage; run `{}` on that host, and check its disk",
        &[&["etcdctl", "scrub"], &["etcd", "cluster", "repair"]],
    );
    Some(Diagnostic::critical(Code::DiskDamaged, problem).with_fix(fix))
}

fn repair(endpoint: &EndpointFacts, metrics: &Metrics) -> Option<Diagnostic> {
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
    (!kinds.is_empty()).then(|| Diagnostic::warning(Code::DiskRepaired, problem).with_fix(fix))
}

fn space(metrics: &Metrics) -> Option<Diagnostic> {
    let free = HumanBytes(metrics.value("etcd_disk_free_bytes")? as u64);
    let fix = "free space or enlarge the file system; or delete keys, compact and defragment";
    match (
        is_set(metrics, "etcd_disk_full"),
        is_set(metrics, "etcd_disk_space_low"),
    ) {
        (true, _) => Some(
            Diagnostic::critical(Code::DiskFull, format!("the disk is full: {free} free"))
                .with_fix(fix),
        ),
        (_, true) => Some(
            Diagnostic::warning(
                Code::DiskFilling,
                format!("the disk is filling up: {free} free"),
            )
            .with_fix(fix),
        ),
        _ => None,
    }
}
