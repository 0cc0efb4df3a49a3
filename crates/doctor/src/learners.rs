//! What the voters report about learners.

use super::facts::Facts;
use super::finding::{Finding, Severity};

impl Facts {
    /// How far a learner is behind, in revisions and seconds. The leader is preferred, or else the most advanced voter.
    pub fn learner_lag(&self, id: u64) -> Option<(u64, u64)> {
        let label = format!("{id:x}");
        let lags = self
            .member_metrics()
            .into_iter()
            .filter_map(|(endpoint, metrics)| {
                let value = |name| Some(metrics.value_of(name, "member", &label)? as u64);
                let status = endpoint.status.as_ref()?;
                let rank = (
                    status.raft_term,
                    endpoint.member_id() == Some(status.leader),
                    status.raft_applied_index,
                );
                Some((
                    rank,
                    (
                        value("etcd_server_learner_lag_revisions")?,
                        value("etcd_server_learner_lag_seconds")?,
                    ),
                ))
            });
        lags.max().map(|(_, lag)| lag)
    }
}

pub fn diagnose(facts: &Facts) -> Vec<Finding> {
    let pages = facts.member_metrics().into_iter();
    let ids = std::collections::BTreeSet::from_iter(
        pages.flat_map(|(_, it)| it.active_labels("etcd_server_learner_hash_mismatch", "member")),
    );
    ids.into_iter()
        .map(|id| Finding {
            severity: Severity::Critical,
            code: "learner-corrupt",
            subject: format!("member {id}"),
            problem: "the learner's data differs from the leader's".to_owned(),
            fix: "do not promote or recover it; run `etcd cluster repair --replace` on its host"
                .to_owned(),
        })
        .collect()
}
