//! The rules for two members with a witness, from the metric `etcd_witness_state`.

use super::facts::Facts;
use super::prometheus::Metrics;
use etcd_base::pb::inspectpb::MemberReport;
use etcd_core::membership::Member;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Severity, Subject};

pub(super) const STATE: &str = "etcd_witness_state";

pub(super) fn is(metrics: &Metrics, state: &str) -> bool {
    metrics.value_of(STATE, "state", state) == Some(1.0)
}

/// Whether every member that responds could continue alone.
pub fn has_standby_witness<E>(reports: &[(Member, Result<MemberReport, E>)]) -> bool {
    let voters = reports.iter().filter(|(member, _)| !member.is_learner);
    let mut metrics = voters
        .flat_map(|(_, report)| report)
        .map(|it| Metrics::new(it.metrics.clone()));
    metrics.all(|it| is(&it, "available") && !is(&it, "single_copy"))
}

impl Facts {
    pub fn has_witness(&self) -> bool {
        self.member_metrics()
            .iter()
            .any(|(_, it)| !it.active_labels(STATE, "state").is_empty())
    }
}

pub(super) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let mut findings = Vec::new();
    for (endpoint, metrics) in facts.member_metrics() {
        let mut found = |severity, code, problem: &str, fix: Fix| {
            findings.push(
                Diagnostic::new(severity, code, problem)
                    .about(Subject::named(&endpoint.endpoint))
                    .with_fix(fix),
            );
        };
        if is(metrics, "vote_rejected") {
            found(
                Severity::Critical,
                Code::WitnessRejects,
                "the witness does not vote for this member, which may lack committed entries",
                Fix::citing(
                    "start the other member. Only if its data is permanently lost: `{}`",
                    &[&["etcd", "cluster", "recover"]],
                ),
            );
        }
        if is(metrics, "single_copy") && facts.members.len() == 1 {
            found(
                Severity::Warning,
                Code::SingleCopy,
                "the only member depends on its witness",
                Fix::citing(
                    "add a second member, or run `{}`",
                    &[&["etcd", "cluster", "witness", "remove"]],
                ),
            );
        } else if is(metrics, "single_copy") {
            found(
                Severity::Warning,
                Code::SingleCopy,
                "new writes have a single copy: the other member is down or catching up",
                "start the other member, or replace it; do not stop this one".into(),
            );
        }
        if is(metrics, "unavailable") {
            found(
                Severity::Warning,
                Code::WitnessUnavailable,
                "this member cannot use the witness, so it cannot take over",
                Fix::citing(
                    "`{}` on its host names the cause",
                    &[&["systemctl", "status", "etcd"]],
                ),
            );
        }
    }
    findings
}
