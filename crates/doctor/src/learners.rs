//! What the voters report about learners.

use std::collections::BTreeSet;

use super::facts::{EndpointFacts, Facts};
use etcd_base::types::ClusterId;
use etcd_platform::diagnostic::{Code, Diagnostic, Fix, Subject};

impl Facts {
    /// Forgets what the endpoints of drills have reported, if production has responded too.
    pub fn exclude_drills(&mut self) {
        if self
            .endpoints
            .iter()
            .any(|endpoint| is_drill(endpoint) == Some(false))
        {
            for drill in self
                .endpoints
                .iter_mut()
                .filter(|endpoint| is_drill(endpoint) == Some(true))
            {
                *drill = EndpointFacts {
                    endpoint: drill.endpoint.clone(),
                    advertised_by: drill.member_id(),
                    is_in_drill: true,
                    ..EndpointFacts::default()
                };
            }
        }
    }

    /// The members that are in a drill, according to themselves or to a voter.
    pub(crate) fn drills(&self) -> BTreeSet<u64> {
        let mut ids = BTreeSet::new();
        for endpoint in &self.endpoints {
            let labels = endpoint
                .metrics
                .iter()
                .flat_map(|page| page.active_labels("etcd_server_drill", "member"));
            ids.extend(labels.flat_map(|label| u64::from_str_radix(&label, 16)));
            if is_drill(endpoint) == Some(true) || endpoint.is_in_drill {
                ids.extend(endpoint.member_id().or(endpoint.advertised_by));
            }
        }
        ids
    }

    /// How far a learner is behind, in revisions and seconds. The leader is preferred, or else the
    /// most advanced voter.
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

fn is_drill(endpoint: &EndpointFacts) -> Option<bool> {
    Some(ClusterId(endpoint.status.as_ref()?.header?.cluster_id).is_drill())
}

pub(crate) fn diagnose(facts: &Facts) -> Vec<Diagnostic> {
    let pages = facts.member_metrics().into_iter();
    let ids = BTreeSet::from_iter(
        pages.flat_map(|(_, it)| it.active_labels("etcd_server_learner_hash_mismatch", "member")),
    );
    ids.into_iter()
        .map(|id| {
            let problem = "the learner's data differs from the leader's";
            let fix = Fix::citing(
                "do not promote or recover it; run `{}` on its host",
                &[&["etcd", "cluster", "repair", "--replace"]],
            );
            Diagnostic::critical(Code::LearnerCorrupt, problem)
                .about(Subject::named(format!("member {id}")))
                .with_fix(fix)
        })
        .collect()
}
