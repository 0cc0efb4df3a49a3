//! How many failures a cluster tolerates, and whether members can be stopped.

use super::facts::Facts;
use super::prometheus::Metrics;
use super::witness;
use etcd_base::pb::etcdserverpb as pb;
use etcd_core::membership::{Votes, majority};

/// Limit for the number of entries a member is behind.
pub(super) const LAG_ENTRIES_MAX: u64 = 1000;

/// Broken links between further voters are not considered.
const VOTERS_EXAMINED_MAX: usize = 9;

/// Whether the cluster keeps its quorum without some members.
#[derive(Debug, PartialEq, Eq)]
pub enum StopVerdict {
    Safe,
    /// It would, if these voters were healthy and connected.
    Waiting(Vec<String>),
    /// It has too few voters.
    Impossible,
}

/// `members`: each with whether it is healthy. `is_cut`: whether one member reports that it is not
/// connected to another.
pub fn judge_stop<'a>(
    members: impl IntoIterator<Item = (&'a pb::Member, bool)>,
    is_cut: impl Fn(u64, u64) -> bool,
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
    let (healthy, unhealthy): (Vec<_>, Vec<_>) =
        others.iter().partition(|(_, is_healthy)| *is_healthy);
    let ids: Vec<_> = healthy
        .iter()
        .map(|(it, _): &&(&pb::Member, bool)| it.id)
        .collect();
    let links = |id: u64| {
        ids.iter()
            .filter(|other| !is_cut(id, **other) && !is_cut(**other, id))
            .count()
    };
    let majority = majority(voters.len());
    // The next leader must reach a majority.
    if others.len() == voters.len() || ids.iter().any(|id| links(*id) >= majority) {
        StopVerdict::Safe
    } else if others.len() >= majority {
        let partitioned = healthy.iter().filter(|(it, _)| links(it.id) < ids.len());
        StopVerdict::Waiting(
            unhealthy
                .iter()
                .chain(partitioned)
                .map(|(it, _)| member_label(it))
                .collect(),
        )
    } else {
        StopVerdict::Impossible
    }
}

/// `voters`: each with its metrics, if it is healthy. A leader whose metrics are unknown may have
/// the only copy.
fn judge_stop_with_witness(
    voters: &[(&pb::Member, Option<&Metrics>)],
    leader: u64,
    stopped: &[u64],
) -> StopVerdict {
    let remaining: Vec<_> = voters
        .iter()
        .filter(|(it, _)| !stopped.contains(&it.id))
        .collect();
    let (survivor, metrics) = match remaining[..] {
        _ if remaining.len() == voters.len() => return StopVerdict::Safe,
        [one] => one,
        _ => return StopVerdict::Impossible,
    };
    let is_redundant = |(it, metrics): &(&pb::Member, Option<&Metrics>)| {
        it.id == leader && metrics.is_some_and(|it| !witness::is(it, "single_copy"))
    };
    match metrics {
        Some(metrics) if !witness::is(metrics, "available") => StopVerdict::Waiting(vec![format!(
            "the witness, as seen from {}",
            member_label(survivor)
        )]),
        Some(_) if survivor.id == leader || voters.iter().any(is_redundant) => StopVerdict::Safe,
        _ => StopVerdict::Waiting(vec![member_label(survivor)]),
    }
}

/// A member's name, or its ID if it has not started.
pub fn member_label(member: &pb::Member) -> String {
    if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        member.name.clone()
    }
}

impl Facts {
    /// Whether a member has a leader and has caught up. One that only responds to other members
    /// counts if they are connected to it.
    pub fn is_healthy(&self, id: u64) -> bool {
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
        // A linearizable read proves it even while entries are committed faster than members are
        // asked.
        status.leader != 0
            && (reads || committed.saturating_sub(status.raft_applied_index) <= LAG_ENTRIES_MAX)
    }

    /// `None`: there is no quorum.
    pub fn tolerated_failures(&self) -> Option<usize> {
        let voters = || self.members.iter().filter(|it| !it.is_learner);
        let healthy: Vec<_> = voters()
            .map(|it| it.id)
            .filter(|id| self.is_healthy(*id))
            .collect();
        let has_quorum = self.endpoints.iter().any(|it| it.read_seconds.is_some());
        let spare = Votes::new(healthy.len(), voters().count())
            .with_witness(self.has_witness() && healthy.len() == 2)
            .spare()
            .or(has_quorum.then_some(0))?;
        // Each set of members that may fail is a bit mask.
        let breaking = (1..1u32 << healthy.len().min(VOTERS_EXAMINED_MAX)).filter(|mask| {
            let failed = (0..)
                .zip(&healthy)
                .filter(|(bit, _)| mask.checked_shr(*bit).is_some_and(|it| it & 1 == 1));
            self.judge_stop(&Vec::from_iter(failed.map(|(_, id)| *id))) != StopVerdict::Safe
        });
        Some(
            breaking
                .map(|mask| mask.count_ones() as usize - 1)
                .fold(spare, usize::min),
        )
    }

    pub fn judge_stop(&self, stopped: &[u64]) -> StopVerdict {
        if self.has_witness() {
            let voters = self.members.iter().filter(|it| !it.is_learner);
            let voters: Vec<_> = voters
                .map(|it| {
                    (
                        it,
                        self.metrics_of(it.id).filter(|_| self.is_healthy(it.id)),
                    )
                })
                .collect();
            let statuses = self.endpoints.iter().filter_map(|it| it.status.as_ref());
            let newest = statuses.max_by_key(|it| (it.raft_term, it.leader));
            return judge_stop_with_witness(&voters, newest.map_or(0, |it| it.leader), stopped);
        }
        let members = self.members.iter().map(|it| (it, self.is_healthy(it.id)));
        judge_stop(
            members,
            |from, to| self.metrics_of(from).is_some_and(|it| is_cut(it, to)),
            stopped,
        )
    }
}

/// Whether a member's metrics show that it is not connected to another.
pub fn is_cut(metrics: &Metrics, other: u64) -> bool {
    metrics.value_of("etcd_network_active_peers", "Remote", &format!("{other:x}")) == Some(0.0)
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
                judge_stop(members, |_, _| false, &Vec::from_iter(1..=stopped)),
                expected,
                "{states}"
            );
        }
    }

    /// Member 1 leads. An empty list of states: the member is not healthy.
    #[test]
    fn with_a_witness_a_stop_is_safe_if_the_survivor_can_continue_alone() {
        let waiting = |name: &str| StopVerdict::Waiting(vec![name.to_owned()]);
        for (states, stopped, expected) in [
            (["available", "available"], &[1][..], StopVerdict::Safe),
            (["available", "available"], &[2], StopVerdict::Safe),
            (["available", "available"], &[1, 2], StopVerdict::Impossible),
            (["available single_copy", "available"], &[1], waiting("2")),
            (["available single_copy", ""], &[1], waiting("2")),
            (["available single_copy", ""], &[2], StopVerdict::Safe),
            (["", "available"], &[1], waiting("2")),
            (
                ["available", "unavailable"],
                &[1],
                waiting("the witness, as seen from 2"),
            ),
            (["available", "unavailable"], &[2], StopVerdict::Safe),
        ] {
            let members = [1, 2].map(|id| pb::Member {
                id,
                ..Default::default()
            });
            let metrics = states.map(|states| {
                let lines = states
                    .split(' ')
                    .map(|it| format!("etcd_witness_state{{state=\"{it}\"}} 1\n"));
                (!states.is_empty()).then(|| Metrics::new(lines.collect::<String>()))
            });
            let voters: Vec<_> = members
                .iter()
                .zip(metrics.iter().map(Option::as_ref))
                .collect();
            assert_eq!(
                judge_stop_with_witness(&voters, 1, stopped),
                expected,
                "{states:?} {stopped:?}"
            );
        }
    }

    #[test]
    fn the_remaining_voters_must_reach_each_other() {
        let members = [1, 2, 3].map(|id| pb::Member {
            id,
            ..Default::default()
        });
        let judge = |stopped| {
            judge_stop(
                members.iter().map(|it| (it, true)),
                |from, to| (from, to) == (2, 3),
                &[stopped],
            )
        };
        assert_eq!(
            judge(1),
            StopVerdict::Waiting(vec!["2".to_owned(), "3".to_owned()])
        );
        assert_eq!(judge(2), StopVerdict::Safe);
    }
}
