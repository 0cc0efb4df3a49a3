//! How many failures a cluster tolerates, and whether members can be stopped.

use super::facts::Facts;
use etcd_base::pb::etcdserverpb as pb;

/// Limit for the number of entries a member is behind.
pub(super) const LAG_ENTRIES_MAX: u64 = 1000;

/// Whether the cluster keeps its quorum without some members.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StopVerdict {
    Safe,
    /// It would, if these voters were healthy.
    Waiting(Vec<String>),
    /// It has too few voters.
    Impossible,
}

/// `members`: each with whether it is healthy.
pub(crate) fn judge_stop<'a>(
    members: impl IntoIterator<Item = (&'a pb::Member, bool)>,
    stopped: &[u64],
) -> StopVerdict {
    let voters: Vec<_> = members
        .into_iter()
        .filter(|(it, _)| !it.is_learner)
        .collect();
    let others: Vec<_> = voters
        .iter()
        .filter(|(it, _)| !stopped.contains(&it.id))
        .collect();
    let unhealthy = others.iter().filter(|(_, is_healthy)| !is_healthy);
    let unhealthy: Vec<_> = unhealthy.map(|(it, _)| member_label(it)).collect();
    let majority = voters.len() / 2 + 1;
    if others.len() == voters.len() || others.len() - unhealthy.len() >= majority {
        StopVerdict::Safe
    } else if others.len() >= majority {
        StopVerdict::Waiting(unhealthy)
    } else {
        StopVerdict::Impossible
    }
}

/// A member's name, or its ID if it has not started.
pub(crate) fn member_label(member: &pb::Member) -> String {
    if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        member.name.clone()
    }
}

impl Facts {
    /// Whether a member has a leader and has caught up. One that only responds to other members counts if they are connected to it.
    pub(crate) fn is_healthy(&self, id: u64) -> bool {
        let Some(status) = self.endpoint_of(id).and_then(|it| it.status.as_ref()) else {
            let mut own = self
                .endpoints
                .iter()
                .filter(|it| it.advertised_by == Some(id));
            return self.is_healthy_upstream(id)
                || !own.any(|it| it.probe.is_silent) && self.is_connected(id) == Some(true);
        };
        let statuses = self.endpoints.iter().filter_map(|it| it.status.as_ref());
        let committed = statuses.map(|it| it.raft_index).max().unwrap_or(0);
        let reads = self
            .endpoint_of(id)
            .is_some_and(|it| it.read_seconds.is_some());
        // A linearizable read proves it even while entries are committed faster than members are asked.
        status.leader != 0
            && (reads || committed.saturating_sub(status.raft_applied_index) <= LAG_ENTRIES_MAX)
    }

    /// `None`: there is no quorum.
    pub(crate) fn tolerated_failures(&self) -> Option<usize> {
        let voters = self.members.iter().filter(|it| !it.is_learner);
        let healthy = voters.clone().filter(|it| self.is_healthy(it.id)).count();
        healthy.checked_sub(voters.count() / 2 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters are healthy (+) or not (-); l is a learner. The first members are stopped.
    #[test]
    fn a_stop_is_safe_if_a_healthy_majority_remains() {
        let waiting = |id: &str| StopVerdict::Waiting(vec![id.to_owned()]);
        for (states, stopped, expected) in [
            ("+++", 1, StopVerdict::Safe),
            ("-++", 1, StopVerdict::Safe),
            ("++-", 1, waiting("3")),
            ("++-l", 1, waiting("3")),
            ("l+--", 1, StopVerdict::Safe),
            ("++++-", 1, StopVerdict::Safe),
            ("++++-", 2, waiting("5")),
            ("+++", 2, StopVerdict::Impossible),
            ("++", 1, StopVerdict::Impossible),
            ("+l", 1, StopVerdict::Impossible),
        ] {
            let member = |(id, state)| pb::Member {
                id,
                is_learner: state == 'l',
                ..Default::default()
            };
            let members: Vec<_> = (1..).zip(states.chars()).map(member).collect();
            let members = members.iter().zip(states.chars().map(|it| it != '-'));
            assert_eq!(
                judge_stop(members, &Vec::from_iter(1..=stopped)),
                expected,
                "{states}"
            );
        }
    }
}
