//! The rules about admission control, prefix quotas and the audit log.

use super::facts::{EndpointFacts, Facts, seconds_now};
use super::prometheus::Metrics;
use etcd_base::go::HumanBytes;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

/// Limits as in `packaging/monitoring/etcd.rules.yml`.
const USED_SHARE_MAX: f64 = 0.8;
const EXHAUSTION_SECONDS: f64 = 600.0;

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let members = facts.member_metrics();
    let of_members = members
        .iter()
        .flat_map(|(endpoint, metrics)| [memory(endpoint, metrics), audit(endpoint, metrics)]);
    let mut findings: Vec<_> = of_members.flatten().collect();
    // Quotas are replicated, so any member that enforces them will do.
    if let Some((_, metrics)) = members
        .iter()
        .find(|(_, metrics)| metrics.value(ALLOTTED).is_some())
    {
        let lacks_compaction = members
            .iter()
            .any(|(_, it)| it.value("etcd_server_auto_compaction_enabled") == Some(0.0));
        findings.extend(prefixes(metrics, lacks_compaction));
        findings.extend(allotment(facts, metrics));
    }
    findings
}

const ALLOTTED: &str = "etcd_prefix_quota_allotted_bytes";

fn memory(endpoint: &EndpointFacts, metrics: &Metrics) -> Option<Diagnostic> {
    let value = |name| metrics.value(&format!("etcd_server_admission_memory_{name}"));
    let (used, budget) = (value("used_bytes")?, value("budget_bytes")?);
    let now = seconds_now() + endpoint.clock_ahead_seconds.unwrap_or_default();
    let was_exhausted =
        value("exhausted_timestamp_seconds").is_some_and(|at| now - at < EXHAUSTION_SECONDS);
    let sizes = format!(
        "{} of {} are in use",
        HumanBytes(used as u64),
        HumanBytes(budget as u64)
    );
    let problem = match was_exhausted {
        true => format!(
            "clients have had to wait for the memory budget in the last 10 minutes; {sizes}"
        ),
        false if used > budget * USED_SHARE_MAX => {
            format!("the memory budget is nearly exhausted: {sizes}")
        }
        false => return None,
    };
    let fix = Fix::citing(
        "find stalled or greedy clients with `{}`, or raise --memory-budget-bytes",
        &[&["etcdctl", "top", "--clients"]],
    );
    Some(
        Diagnostic::warning(Code::MemoryBudgetExhausted, problem)
            .about(Subject::named(&endpoint.endpoint))
            .with_fix(fix),
    )
}

fn audit(endpoint: &EndpointFacts, metrics: &Metrics) -> Option<Diagnostic> {
    let dropped = metrics
        .value("etcd_server_audit_records_dropped_total")
        .filter(|dropped| *dropped > 0.0)?;
    let problem =
        format!("the audit log is incomplete; records dropped since the member started: {dropped}");
    let fix = "check the free space and speed of the audit log's disk, or audit fewer events";
    Some(
        Diagnostic::warning(Code::AuditRecordsDropped, problem)
            .about(Subject::named(&endpoint.endpoint))
            .with_fix(fix),
    )
}

fn prefixes(metrics: &Metrics, lacks_compaction: bool) -> Vec<Diagnostic> {
    let mut findings = Vec::new();
    let mut limits_history = false;
    for (labels, share) in metrics.samples("etcd_prefix_quota_usage_ratio") {
        let (Some(limit), Some(prefix)) = (labels.get("limit"), labels.get("prefix")) else {
            continue;
        };
        let delete = Fix::citing(
            "delete keys, or raise the limit with `{}`",
            &[&["etcdctl", "quota", "set"]],
        );
        let (what, fix) = match limit.as_str() {
            "keys" => ("keys", delete),
            "bytes" => ("size", delete),
            _ => (
                "size including history",
                Fix::citing(
                    "run `{}`, or raise --history-bytes with `{}`",
                    &[
                        &["etcdctl", "compaction", "REVISION"],
                        &["etcdctl", "quota", "set"],
                    ],
                ),
            ),
        };
        limits_history |= limit == "bytes_with_history";
        if share > USED_SHARE_MAX {
            let prefix = prefix.replace('\n', "\\n");
            let problem = format!(
                "it has used {:.0} % of its quota for {what}; at 100 % writes are rejected",
                share * 100.0
            );
            findings.push(
                Diagnostic::warning(Code::PrefixQuotaHigh, problem)
                    .about(Subject::named(format!("prefix {prefix}")))
                    .with_fix(fix),
            );
        }
    }
    // Kubernetes, for one, compacts by itself.
    let is_compacted = metrics
        .value("etcd_debugging_mvcc_compact_revision")
        .is_some_and(|revision| revision > 0.0);
    if limits_history && lacks_compaction && (!is_compacted || !findings.is_empty()) {
        let problem = "prefixes have size limits, but automatic compaction is off: their history \
                       will grow until it locks them out";
        let fix = "set --auto-compaction-retention on all members";
        let finding = Diagnostic::warning(Code::PrefixQuotaWithoutCompaction, problem)
            .about(Subject::Cluster);
        findings.push(finding.with_fix(fix));
    }
    findings
}

fn allotment(facts: &Facts, metrics: &Metrics) -> Option<Diagnostic> {
    let statuses = facts.endpoints.iter().filter_map(|it| it.status.as_ref());
    let quota = statuses
        .map(|status| status.db_size_quota)
        .filter(|quota| *quota > 0)
        .min()?;
    let allotted = metrics
        .value(ALLOTTED)
        .filter(|allotted| *allotted > quota as f64)?;
    let problem = format!(
        "the quotas of prefixes allow {} including history, but the storage quota is {}: tenants \
         can fill the database for all",
        HumanBytes(allotted as u64),
        HumanBytes(quota as u64)
    );
    let fix = Fix::citing(
        "lower them with `{}`, or raise --quota-backend-bytes",
        &[&["etcdctl", "quota", "set"]],
    );
    Some(
        Diagnostic::warning(Code::PrefixQuotasExceedStorage, problem)
            .about(Subject::Cluster)
            .with_fix(fix),
    )
}
