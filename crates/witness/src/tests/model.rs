//! The steps that the model checker interleaves, their bounds, and the properties.

use stateright::{Model, Property};

use super::cluster::{A, B, COPY, Cluster, Role, W};
use crate::TokenState;
use etcd_base::mutation::{Mutation, set_mutation};

/// Limits for a whole run. Crashes, timeouts, failed swaps, reads and false hints are not limited.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) terms: u8,
    /// Writes of clients in a log, besides each leader's first entry and membership changes.
    pub(super) writes: u8,
    /// Changes of the object.
    pub(super) swaps: u8,
}

#[derive(Debug)]
pub(super) struct Check {
    /// The voters that the cluster goes through.
    pub(super) configurations: &'static [u8],
    /// See [`Cluster::plain_voters`].
    pub(super) plain_voters: u8,
    /// Whether an operator may run `etcd cluster recover` at any time.
    pub(super) has_recovery: bool,
    /// Whether an outdated copy of the first member may start at any time.
    pub(super) has_copy: bool,
    pub(super) bounds: Bounds,
    pub(super) mutation: Option<Mutation>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    Campaign(usize),
    RequestVote(usize, usize),
    Write(usize),
    Reconfigure(usize, u8),
    Sync(usize),
    Replicate(usize, usize),
    AcknowledgeForWitness(usize),
    Restart(usize),
    /// With the hint whether the member is alone, which may be wrong.
    AskStore(usize, bool),
    ContinueSwap(usize),
    TimeOut(usize, bool),
    DeliverDelayed,
    Revoke,
    /// Whether it finds the revocation in its fencing token.
    ProbeRevoked(usize, bool),
    StartCopy,
    CheckToken,
}

impl Check {
    /// Whether it makes no difference which member campaigns first.
    fn is_symmetric(&self) -> bool {
        !self.has_copy
            && self.plain_voters == 0
            && self.configurations.iter().all(|it| it & (A | B) == A | B)
    }

    fn leader_steps(&self, cluster: &Cluster, at: usize, steps: &mut Vec<Step>) {
        let member = &cluster.members[at];
        steps.extend([Step::Sync(at), Step::AcknowledgeForWitness(at)]);
        // A new member starts empty, which is the worst case.
        steps.extend(others(cluster, at).map(|to| Step::Replicate(at, to)));
        if member.log.writes() < self.bounds.writes {
            steps.push(Step::Write(at));
        }
        let changes = member.log.changes();
        let next = self.configurations.get(member.log.changes().count() + 1);
        if changes.last().is_none_or(|index| index <= member.commit) {
            // A leader transfers leadership instead of removing itself.
            let next = next.filter(|voters| *voters & 1 << at != 0);
            steps.extend(next.map(|voters| Step::Reconfigure(at, *voters)));
        }
    }
}

impl Model for Check {
    type State = Cluster;
    type Action = Step;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster::new(self.configurations[0], self.plain_voters)]
    }

    fn actions(&self, cluster: &Cluster, steps: &mut Vec<Step>) {
        for (at, member) in cluster.members.iter().enumerate() {
            let voters = cluster.voters(at);
            if member.role == Role::Leader {
                self.leader_steps(cluster, at, steps);
            }
            // For a leader, this stands for stepping down and campaigning again.
            let is_mirror = at > 0 && cluster.members[0].term == 0 && self.is_symmetric();
            let may_campaign = voters & 1 << cluster.identity(at) != 0
                && member.proxy.token_state() != TokenState::Unchecked;
            if may_campaign && member.term < self.bounds.terms && !is_mirror {
                steps.push(Step::Campaign(at));
            }
            if member.role == Role::Candidate {
                steps.extend(others(cluster, at).map(|to| Step::RequestVote(at, to)));
            }
            if member.term > 0 && member.swap.is_none() {
                steps.push(Step::Restart(at));
            }
            if cluster.identity(at) != at {
                steps.push(Step::CheckToken);
            } else if member.swap.is_some() {
                steps.extend([Step::ContinueSwap(at), Step::TimeOut(at, false)]);
                steps.extend(cluster.delayed.is_none().then_some(Step::TimeOut(at, true)));
            } else if voters & W != 0 && member.role != Role::Follower {
                steps.extend([Step::AskStore(at, true), Step::AskStore(at, false)]);
            }
            if cluster.record.is_revoked() && member.swap.is_none() && voters & 1 << at != 0 {
                steps.extend([Step::ProbeRevoked(at, true), Step::ProbeRevoked(at, false)]);
            }
        }
        steps.extend((self.has_recovery && !cluster.record.is_revoked()).then_some(Step::Revoke));
        steps.extend((self.has_copy && cluster.copy.is_none()).then_some(Step::StartCopy));
        steps.extend(cluster.delayed.map(|_| Step::DeliverDelayed));
    }

    fn next_state(&self, before: &Cluster, step: Step) -> Option<Cluster> {
        // The checker has its own threads.
        set_mutation(self.mutation);
        let mut cluster = before.clone();
        match step {
            Step::Campaign(at) => cluster.campaign(at),
            Step::RequestVote(from, to) => cluster.request_vote(from, to),
            Step::Write(at) => {
                cluster.propose(at, 0);
            }
            Step::Reconfigure(at, voters) => cluster.propose(at, voters),
            Step::Sync(at) => cluster.sync(at),
            Step::Replicate(from, to) => cluster.replicate(from, to),
            Step::AcknowledgeForWitness(at) => cluster.acknowledge_for_witness(at),
            Step::Restart(at) => {
                cluster.restart(at);
            }
            Step::AskStore(at, is_alone) => cluster.ask_store(at, is_alone),
            Step::ContinueSwap(at) => cluster.continue_swap(at),
            Step::TimeOut(at, is_delayed) => cluster.time_out(at, is_delayed),
            Step::DeliverDelayed => drop(cluster.compare_and_swap(cluster.delayed?)),
            Step::Revoke => cluster.revoke(),
            Step::StartCopy => cluster.start_copy(),
            Step::CheckToken => cluster.check_token(),
            Step::ProbeRevoked(at, is_in_token) => cluster.probe_revoked(at, is_in_token),
        }
        cluster.fail_outdated_swaps();
        // Swaps beyond the bound could never take effect.
        let mut swaps = cluster.members.iter().filter_map(|it| it.swap);
        let is_within = swaps.all(|(record, _)| record.serial <= self.bounds.swaps.into());
        (is_within && cluster != *before).then_some(cluster)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one leader per term", |_, cluster: &Cluster| {
                cluster.leaders.iter().all(|it| it.count_ones() <= 1)
            }),
            Property::always("no committed entry is lost", |_, cluster: &Cluster| {
                !cluster.has_lost_entry
            }),
            Property::always("no stale read", |_, cluster: &Cluster| {
                let mut readers =
                    confirming_alone(cluster).filter(|at| cluster.has_committed_in_term(*at));
                readers.all(|at| cluster.members[at].commit == cluster.committed.len)
            }),
            // A new leader restarts all TTLs, and a renewal is only acknowledged after a quorum's
            // confirmation (ADR 41).
            Property::always("no lease is cut short", |_, cluster: &Cluster| {
                let later =
                    |at: usize| &cluster.leaders[usize::from(cluster.members[at].term) + 1..];
                confirming_alone(cluster).all(|at| later(at).iter().all(|it| *it == 0))
            }),
            Property::always(
                "writes resume after any single failure",
                |_, cluster: &Cluster| {
                    let pair = healthy_pair(cluster).filter(|_| !cluster.record.is_revoked());
                    // A copy's acknowledgements pass for the original's, until the next term.
                    pair.filter(|_| cluster.copy.is_none())
                        .into_iter()
                        .flatten()
                        .all(|at| cluster.continues_alone(at))
                },
            ),
            Property::always(
                "one member continues during a partition",
                |check: &Self, cluster: &Cluster| {
                    check.configurations.len() > 1
                        || cluster.record.is_revoked()
                        || (0..2).any(|at| cluster.continues_alone(at))
                },
            ),
            Property::always(
                "a member continues after the other is removed",
                |_, cluster: &Cluster| {
                    cluster.committed.last_voters() != Some(A | W) || cluster.continues_alone(0)
                },
            ),
            Property::always(
                "after a recovery, only the holder continues, until it reads the revocation",
                |_, cluster: &Cluster| {
                    let may_continue = |at: usize| {
                        cluster.record.holder == at as u64 + 1 && cluster.informed & 1 << at == 0
                    };
                    !cluster.record.is_revoked() || confirming_alone(cluster).all(may_continue)
                },
            ),
            Property::always(
                "no intact leader is accused of a rollback",
                |_, cluster: &Cluster| {
                    let leaders = cluster.members.iter().zip(1..);
                    let mut leaders = leaders.filter(|(it, _)| it.role == Role::Leader);
                    leaders.all(|(leader, id)| {
                        // Any committed entry may be the last that a follower knows to be
                        // committed.
                        let committed = &cluster.committed;
                        let mut entries = (1..=committed.len).map(|len| committed.id(len));
                        !entries.any(|it| cluster.record.lacks(id, leader.term.into(), it))
                    })
                },
            ),
            Property::sometimes(
                "a holder continues after a recovery",
                |check: &Self, cluster: &Cluster| {
                    !check.has_recovery
                        || cluster.record.is_revoked() && confirming_alone(cluster).count() > 0
                },
            ),
            Property::sometimes(
                "a fenced copy follows",
                |check: &Self, cluster: &Cluster| {
                    !check.has_copy || cluster.members[COPY].commit > cluster.members[0].log.len
                },
            ),
            Property::sometimes("a leader commits alone", |_, cluster: &Cluster| {
                let copies = cluster
                    .members
                    .iter()
                    .filter(|it| it.log.len >= cluster.committed.len);
                copies.count() == 1
            }),
            Property::sometimes(
                "a pair is healthy after the witness was used",
                |_, cluster: &Cluster| cluster.record.serial > 0 && healthy_pair(cluster).is_some(),
            ),
            Property::sometimes(
                "all membership changes are committed",
                |check: &Self, cluster: &Cluster| {
                    cluster.committed.changes().count() + 1 == check.configurations.len()
                },
            ),
        ]
    }
}

/// The processes of the other voters.
fn others(cluster: &Cluster, at: usize) -> impl Iterator<Item = usize> {
    let voters = cluster.voters(at) & !(1 << cluster.identity(at));
    (0..3).filter(move |to| voters & 1 << cluster.identity(*to) != 0)
}

/// The leaders that confirm their leadership without any other member.
fn confirming_alone(cluster: &Cluster) -> impl Iterator<Item = usize> {
    (0..3).filter(|at| {
        let member = &cluster.members[*at];
        member.role == Role::Leader
            && member.proxy.is_engaged()
            && cluster.is_quorum(*at, 1 << at | W)
    })
}

/// A leader that would report two copies and a witness, and its follower, if they have applied the
/// same entries.
fn healthy_pair(cluster: &Cluster) -> Option<[usize; 2]> {
    let mut pairs = (0..3).flat_map(|leader| (0..3).map(move |follower| [leader, follower]));
    pairs.find(|&[at, other]| {
        let [leader, follower] = [&cluster.members[at], &cluster.members[other]];
        let voters = 1 << at | 1 << other | W;
        at != other
            && cluster.has_committed_in_term(at)
            && leader.proxy.is_redundant(leader.matched[other].into())
            && leader.log.changes().all(|index| index <= follower.commit)
            && cluster.members.iter().all(|it| it.term <= leader.term)
            && leader.matched[other] >= leader.commit
            && [at, other].iter().all(|it| cluster.voters(*it) == voters)
    })
}
