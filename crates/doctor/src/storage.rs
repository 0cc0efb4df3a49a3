//! The rules about the storage quota, unused space and alarms.

use super::collector::{FindingCollector, member_name};
use super::facts::{DAY_SECONDS, EndpointFacts, Facts, seconds_now};
use etcd_base::go::HumanBytes;
use etcd_base::pb::etcdserverpb as pb;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

/// Usage of the quota that causes a critical finding.
const QUOTA_SHARE_CRITICAL: f64 = 0.95;

/// Warn if the database is full sooner than this at its current growth.
const QUOTA_DAYS_MIN: f64 = 14.0;

/// Share of free space that makes defragmentation worthwhile.
const FREE_SHARE_MAX: f64 = 0.5;
const FREE_BYTES_MIN: i64 = 100 * 1000 * 1000;

pub(super) fn space(
    all: &Facts,
    facts: &EndpointFacts,
    status: &pb::StatusResponse,
    collector: &mut FindingCollector,
) {
    let (size, used, quota) = (status.db_size, status.db_size_in_use, status.db_size_quota);
    if quota > 0 {
        let share = size as f64 / quota as f64;
        if facts.is_nearly_full() {
            let largest = largest_prefix(all);
            let problem = format!(
                "the database uses {} of {} ({:.0} %); at 100 % writes are refused{}",
                HumanBytes(size as u64),
                HumanBytes(quota as u64),
                share * 100.0,
                largest
            );
            let fix = Fix::citing(
                "run `{}` and `{}`, delete unneeded keys, or raise --quota-backend-bytes",
                &[
                    &["etcdctl", "compaction", "REVISION"],
                    &["etcdctl", "defrag"],
                ],
            );
            let finding = Diagnostic::warning(Code::QuotaHigh, problem).with_fix(fix);
            collector.found(finding.critical_if(share >= QUOTA_SHARE_CRITICAL));
        } else if let Some(days) = days_until_full(facts, size, quota)
            && days < QUOTA_DAYS_MIN
        {
            collector.warning(
                Code::QuotaForecast,
                format!("at its current growth the database will be full in {days:.1} days"),
                "set --auto-compaction-retention, or raise --quota-backend-bytes",
            );
        }
    }
    let free = size - used;
    if free > FREE_BYTES_MIN && free as f64 > size as f64 * FREE_SHARE_MAX {
        let [free, size] = [free, size].map(|bytes| HumanBytes(bytes as u64));
        collector.notice(
            Code::Fragmented,
            format!("{free} of {size} on disk are unused"),
            Fix::citing(
                "run `{}` to release them, one member at a time",
                &[&["etcdctl", "defrag"]],
            ),
        );
    }
}

/// What fills the database, as the end of a sentence.
fn largest_prefix(facts: &Facts) -> String {
    let largest = facts.largest_prefix.as_ref();
    largest.map_or(String::new(), |prefix| {
        format!("; most of it is in {prefix}")
    })
}

/// Extrapolates from the current size and the time since the server started, if it has run long
/// enough.
fn days_until_full(facts: &EndpointFacts, size: i64, quota: i64) -> Option<f64> {
    let metrics = facts.metrics.as_ref()?;
    let started = metrics.value("process_start_time_seconds")?;
    let days = (seconds_now() - started) / DAY_SECONDS as f64;
    let growth = size as f64 / days;
    (days > 1.0 && growth > 0.0).then(|| (quota - size) as f64 / growth)
}

pub(super) fn alarms(facts: &Facts, collector: &mut FindingCollector) {
    let largest = largest_prefix(facts);
    let replace: &[&str] = if facts.is_enrolled() {
        &["etcd", "cluster", "repair", "--replace"]
    } else {
        &["etcdctl", "member", "replace", "NAME", "NAME"]
    };
    for alarm in &facts.alarms {
        collector.subject = Subject::Named(member_name(facts, alarm.member_id));
        match alarm.alarm() {
            pb::AlarmType::Nospace if super::disks::is_full(facts, alarm.member_id) => collector
                .critical(
                    Code::AlarmNospace,
                    "no quorum of members has free disk space: the cluster refuses writes",
                    Fix::citing(
                        "free disk space, or delete keys and run `{}`; the alarm then clears by \
                         itself",
                        &[&["etcdctl", "compaction", "REVISION"]],
                    ),
                ),
            pb::AlarmType::Nospace => collector.critical(
                Code::AlarmNospace,
                format!("the storage quota is exceeded: the cluster refuses writes{largest}"),
                Fix::citing(
                    "run `{}`, `{}`, then `{}`",
                    &[
                        &["etcdctl", "compaction", "REVISION"],
                        &["etcdctl", "defrag", "--cluster"],
                        &["etcdctl", "alarm", "disarm"],
                    ],
                ),
            ),
            pb::AlarmType::Corrupt => collector.critical(
                Code::AlarmCorrupt,
                "the member's data differs from the others'",
                Fix::citing(
                    "identify the inconsistent members: `{}`. Replace the members that differ \
                     from the majority, one at a time (`{}`), then run `{}`",
                    &[
                        &["etcdctl", "endpoint", "hashkv", "--cluster"],
                        replace,
                        &["etcdctl", "alarm", "disarm"],
                    ],
                ),
            ),
            pb::AlarmType::None => {}
        }
    }
}
