//! The rules about maintenance that nobody has set up. They are notices, because other programs may
//! do it unseen.

use super::facts::{EndpointFacts, Facts, seconds_now};
use super::prometheus::Metrics;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

/// Upstream etcd lacks this metric, and knows nothing of backups.
const AUTO_COMPACTION: &str = "etcd_server_auto_compaction_enabled";
/// Fewer superseded revisions are not worth a finding.
const HISTORY_REVISIONS_MIN: f64 = 100.0;
const COMPACTION_AGE_SECONDS_MAX: f64 = 7.0 * 86_400.0;

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut members = facts.member_metrics();
    members
        .retain(|(endpoint, it)| endpoint.status.is_some() && it.value(AUTO_COMPACTION).is_some());
    let mut findings = Vec::new();
    let mut notice = |code, problem: &str, fix: Fix| {
        findings.push(
            Diagnostic::notice(code, problem)
                .about(Subject::Cluster)
                .with_fix(fix),
        )
    };
    if !members.is_empty()
        && members
            .iter()
            .flat_map(|it| &it.0.backups)
            .all(|it| it.is_forgotten)
    {
        notice(
            Code::BackupNone,
            "no backup is known",
            Fix::citing(
                "see /usr/share/doc/etcd-server/backup.md; hourly snapshots of your own can use \
                 `{}`",
                &[&["etcdctl", "snapshot", "report"]],
            ),
        );
    }
    // Only the leader's setting has an effect.
    let leads = |it: &EndpointFacts| it.status.as_ref().map(|it| it.leader) == it.member_id();
    let is_off = |it: &(&EndpointFacts, &Metrics)| it.1.value(AUTO_COMPACTION) == Some(0.0);
    if (members.iter().all(is_off) || members.iter().any(|it| leads(it.0) && is_off(it)))
        && members.iter().any(|it| is_uncompacted(it.1) == Some(true))
    {
        notice(
            Code::HistoryUncompacted,
            "nothing compacts its history, which grows until the quota stops all writes",
            "set ETCD_AUTO_COMPACTION_RETENTION on all members, unless a client such as \
             kube-apiserver compacts"
                .into(),
        );
    }
    findings
}

fn is_uncompacted(metrics: &Metrics) -> Option<bool> {
    let value = |name| metrics.value(&format!("etcd_debugging_mvcc_{name}"));
    let compacted = value("compact_revision")?.max(0.0);
    let last = value("db_compaction_last")?.max(metrics.value("process_start_time_seconds")?);
    let has_history =
        value("current_revision")? - compacted - value("keys_total")? >= HISTORY_REVISIONS_MIN;
    Some(has_history && (compacted == 0.0 || seconds_now() - last > COMPACTION_AGE_SECONDS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_counts_as_uncompacted_if_no_client_has_compacted_it_lately() {
        for (revision, compacted, days, expected) in [
            (5000, -1, 0.0, true),
            (20, -1, 9.0, false),
            (5000, 9, 1.0, false),
            (5000, 9, 9.0, true),
        ] {
            let (name, last) = ("etcd_debugging_mvcc", seconds_now() - days * 86_400.0);
            let page = format!(
                "{name}_current_revision {revision}\n{name}_compact_revision {compacted}\n{name}_keys_total 10\n\
                 {name}_db_compaction_last {last}\nprocess_start_time_seconds 1\n"
            );
            assert_eq!(
                is_uncompacted(&Metrics::new(page)),
                Some(expected),
                "{revision} {compacted} {days}"
            );
        }
    }
}
