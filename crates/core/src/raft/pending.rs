//! Proposals that were appended or sent to the leader, and their waiters (ADR 40).
//!
//! For its own proposals the leader knows the index and finds the waiter there. A follower's
//! proposals may be committed at any index and are identified by the ID in the entry.
//!
//! Invariants:
//! - Placed and bound proposals all belong to one term, and can only be committed in it. No
//!   proposal is made in a later term while any is left.
//! - [`Pending::reach`] returns a proposal only if it can never be committed. One that a snapshot
//!   may hide is rejected instead.
//! - An unbound proposal may be committed in any term, so it ends only with its entry or its
//!   deadline.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;
use raft_proto::eraftpb::{ConfChange, Entry, EntryType};

use super::proposal::{Accepted, Interest, Proposer};
use super::rejected::RequestRejected;
use etcd_base::mutation::{Mutation, is_mutated};

/// Waiters that get no response, with the reason.
pub(super) type Rejections<W> = Vec<(W, RequestRejected)>;

/// A proposal that was sent to the leader.
struct Forwarded<W> {
    accepted: Accepted<W>,
    /// Whether an installed snapshot may contain its entry.
    may_be_hidden: bool,
}

/// See the module documentation. Deadlines are in ticks.
pub(super) struct Pending<W> {
    /// The only term in which `placed` and `bound` can be committed.
    term: u64,
    /// The leader's own proposals with their indices, in log order.
    placed: VecDeque<(u64, Accepted<W>)>,
    /// Forwarded proposals that are bound to the term, by request ID.
    bound: BTreeMap<u64, Forwarded<W>>,
    /// Proposals sent to a leader that may forward them, so they can be committed in any term. With
    /// terms and deadlines.
    unbound: BTreeMap<u64, (u64, u64, W)>,
}

impl<W: Proposer> Pending<W> {
    pub(super) fn new() -> Self {
        Self {
            term: 0,
            placed: VecDeque::new(),
            bound: BTreeMap::new(),
            unbound: BTreeMap::new(),
        }
    }

    /// Whether proposals can be made in this term. Those of an earlier one may have to be made
    /// again first.
    pub(super) fn is_ready_for(&self, term: u64) -> bool {
        self.term == term || (self.placed.is_empty() && self.bound.is_empty())
    }

    /// Registers a proposal appended by this leader at this index and term.
    pub(super) fn place(&mut self, (index, term): (u64, u64), accepted: Accepted<W>) {
        self.enter(term);
        self.placed.push_back((index, accepted));
    }

    /// Registers a proposal sent to the leader of this term.
    pub(super) fn forward(&mut self, term: u64, is_bound: bool, accepted: Accepted<W>) {
        let id = accepted.proposal.id;
        if is_bound || is_mutated(Mutation::ProposeAgain) {
            self.enter(term);
            self.bound.insert(
                id,
                Forwarded {
                    accepted,
                    may_be_hidden: false,
                },
            );
        } else {
            self.unbound
                .insert(id, (term, accepted.deadline, accepted.proposal.waiter));
        }
    }

    fn enter(&mut self, term: u64) {
        debug_assert!(self.is_ready_for(term));
        self.term = term;
    }

    /// Takes the waiter of a committed entry.
    pub(super) fn take(&mut self, entry: &Entry) -> Option<W> {
        let is_placed = |(index, _): &(u64, _)| (*index, self.term) == (entry.index, entry.term);
        if self.placed.front().is_some_and(is_placed) {
            return self.placed.pop_front().map(|(_, it)| it.proposal.waiter);
        }
        if self.bound.is_empty() && self.unbound.is_empty() {
            return None;
        }
        let id = request_id(entry)?;
        match self.bound.remove(&id) {
            Some(forwarded) => Some(forwarded.accepted.proposal.waiter),
            None => self.unbound.remove(&id).map(|(.., waiter)| waiter),
        }
    }

    /// The log up to this index was replaced by a snapshot, so [`Pending::take`] never sees it.
    /// `term`: of that index, if known.
    pub(super) fn skip_to(&mut self, index: u64, term: Option<u64>, rejected: &mut Rejections<W>) {
        if term.is_some_and(|term| term < self.term) {
            return;
        }
        let hidden = self.placed.partition_point(|(placed, _)| *placed <= index);
        let hidden = self.placed.drain(..hidden);
        rejected.extend(hidden.map(|(_, it)| (it.proposal.waiter, RequestRejected::LeaderFailed)));
        for forwarded in self.bound.values_mut() {
            forwarded.may_be_hidden = true;
        }
    }

    /// The proposals that were sent to a leader and are bound to its term.
    pub(super) fn bound(&mut self) -> impl Iterator<Item = &mut Accepted<W>> {
        self.bound.values_mut().map(|it| &mut it.accepted)
    }

    /// The committed log has reached this term. Returns the proposals that can never be committed
    /// now, oldest first.
    pub(super) fn reach(&mut self, term: u64, rejected: &mut Rejections<W>) -> Vec<Accepted<W>> {
        if is_mutated(Mutation::FailEarly) {
            let (early, rest) = std::mem::take(&mut self.unbound)
                .into_iter()
                .partition(|(_, it)| it.0 < term);
            self.unbound = rest;
            rejected.extend(
                BTreeMap::into_values(early)
                    .map(|(.., waiter)| (waiter, RequestRejected::LeaderFailed)),
            );
        }
        if term <= self.term {
            return Vec::new();
        }
        let mut dead: Vec<_> = self.placed.drain(..).map(|(_, it)| it).collect();
        for forwarded in std::mem::take(&mut self.bound).into_values() {
            if forwarded.may_be_hidden {
                rejected.push((
                    forwarded.accepted.proposal.waiter,
                    RequestRejected::LeaderFailed,
                ));
            } else {
                dead.push(forwarded.accepted);
            }
        }
        dead.sort_unstable_by_key(|it| it.sequence);
        dead
    }

    /// Rejects proposals whose deadline has passed. A leader's own ones for its term wait for their
    /// outcome instead: after a timeout, it would revoke a lease a second time, and hit the next
    /// holder of that ID.
    pub(super) fn expire(&mut self, now: u64, rejected: &mut Rejections<W>) {
        let late = self
            .placed
            .iter()
            .take_while(|(_, it)| it.deadline <= now)
            .count();
        let (kept, placed): (Vec<_>, Vec<_>) = self.placed.drain(..late).partition(|(_, it)| {
            it.proposal.only_in_term.is_some() && it.proposal.waiter.interest() == Interest::Waiting
        });
        for waiting in kept.into_iter().rev() {
            self.placed.push_front(waiting);
        }
        let placed = placed.into_iter().map(|(_, it)| it.proposal.waiter);
        let bound = take_late(&mut self.bound, |it| it.accepted.deadline <= now);
        let unbound = take_late(&mut self.unbound, |(_, deadline, _)| *deadline <= now);
        let late = placed
            .chain(bound.map(|it| it.accepted.proposal.waiter))
            .chain(unbound.map(|(.., waiter)| waiter));
        rejected.extend(late.map(|waiter| (waiter, RequestRejected::TimedOut)));
    }
}

fn take_late<T>(
    waiting: &mut BTreeMap<u64, T>,
    is_late: impl Fn(&T) -> bool,
) -> impl Iterator<Item = T> {
    let late = waiting.iter().filter(|(_, it)| is_late(it));
    let ids: Vec<_> = late.map(|(id, _)| *id).collect();
    ids.into_iter().filter_map(|id| waiting.remove(&id))
}

/// The part of a request that contains its ID; the rest is skipped. Requests of etcd 3.5 have no
/// header.
#[derive(Clone, PartialEq, Message)]
struct Named {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, optional, tag = "100")]
    header: Option<NamedHeader>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedHeader {
    #[prost(uint64, tag = "1")]
    id: u64,
}

/// The request ID contained in an entry.
fn request_id(entry: &Entry) -> Option<u64> {
    match entry.get_entry_type() {
        EntryType::EntryNormal => {
            let request = Named::decode(&*entry.data).ok()?;
            Some(request.header.map_or(request.id, |header| header.id))
        }
        EntryType::EntryConfChange => Some(ConfChange::decode(entry.data.clone()).ok()?.id),
        EntryType::EntryConfChangeV2 => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::proposal::Proposal;
    use etcd_base::pb::etcdserverpb::internal_raft_request::Command;
    use etcd_base::pb::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader};

    fn entry(index: u64, term: u64, id: u64) -> Entry {
        let header = Some(RequestHeader {
            id,
            ..RequestHeader::default()
        });
        let request = InternalRaftRequest {
            header,
            command: Some(Command::Put(PutRequest::default())),
            ..InternalRaftRequest::default()
        };
        Entry {
            index,
            term,
            data: request.encode_to_vec().into(),
            ..Entry::default()
        }
    }

    fn accepted(sequence: u64, id: u64) -> Accepted<u64> {
        Accepted {
            sequence,
            deadline: 10,
            repeat_until: None,
            is_conf_change: false,
            proposal: Proposal {
                id,
                data: bytes::Bytes::new(),
                waiter: id,
                only_in_term: None,
            },
        }
    }

    fn reach(pending: &mut Pending<u64>, term: u64, rejected: &mut Rejections<u64>) -> Vec<u64> {
        let dead = pending.reach(term, rejected).into_iter();
        dead.map(|it| it.proposal.id).collect()
    }

    #[test]
    fn a_leader_proposal_is_found_by_index_or_ends_with_its_term() {
        let (mut pending, mut rejected) = (Pending::new(), Vec::new());
        pending.place((5, 2), accepted(1, 50));
        pending.place((6, 2), accepted(2, 60));
        assert_eq!(pending.take(&entry(4, 2, 0)), None);
        assert_eq!(pending.take(&entry(5, 2, 0)), Some(50));
        assert!(reach(&mut pending, 2, &mut rejected).is_empty());
        assert!(pending.is_ready_for(2) && !pending.is_ready_for(3));
        assert_eq!(pending.take(&entry(6, 3, 0)), None);
        assert_eq!(reach(&mut pending, 3, &mut rejected), [60]);
        assert!(pending.is_ready_for(3) && rejected.is_empty());
    }

    #[test]
    fn only_bound_proposals_end_with_their_term_and_they_keep_their_order() {
        let (mut pending, mut rejected) = (Pending::new(), Vec::new());
        pending.forward(1, false, accepted(0, 5));
        for (sequence, id) in [(1, 9), (2, 8), (3, 7)] {
            pending.forward(2, true, accepted(sequence, id));
        }
        assert_eq!(pending.take(&entry(1, 2, 8)), Some(8));
        assert_eq!(reach(&mut pending, 3, &mut rejected), [9, 7]);
        assert_eq!(pending.take(&entry(3, 3, 5)), Some(5));
        assert_eq!(rejected, []);
    }

    #[test]
    fn a_proposal_that_a_snapshot_may_contain_is_never_repeated() {
        let (mut pending, mut rejected) = (Pending::new(), Vec::new());
        pending.place((5, 2), accepted(1, 50));
        pending.place((9, 2), accepted(2, 90));
        pending.skip_to(7, Some(3), &mut rejected);
        assert_eq!(reach(&mut pending, 3, &mut rejected), [90]);

        pending.forward(4, true, accepted(3, 1));
        pending.skip_to(10, Some(3), &mut rejected);
        assert_eq!(
            reach(&mut pending, 5, &mut rejected),
            [1],
            "the snapshot is older"
        );

        pending.forward(5, true, accepted(4, 2));
        pending.skip_to(20, Some(5), &mut rejected);
        assert!(reach(&mut pending, 5, &mut rejected).is_empty());
        assert_eq!(
            rejected,
            [(50, RequestRejected::LeaderFailed)],
            "2 can still be committed"
        );
        assert!(reach(&mut pending, 6, &mut rejected).is_empty());
        assert_eq!(rejected[1..], [(2, RequestRejected::LeaderFailed)]);
    }

    #[test]
    fn pending_proposals_time_out() {
        let (mut pending, mut rejected) = (Pending::new(), Vec::new());
        pending.place((1, 1), accepted(1, 1));
        pending.forward(1, true, accepted(2, 2));
        pending.forward(1, false, accepted(3, 3));
        let mut revocation = accepted(4, 4);
        revocation.proposal.only_in_term = Some(1);
        pending.place((2, 1), revocation);
        pending.expire(9, &mut rejected);
        assert_eq!(rejected, []);
        pending.expire(10, &mut rejected);
        assert_eq!(
            rejected,
            [1, 2, 3].map(|id| (id, RequestRejected::TimedOut))
        );
        assert_eq!(pending.take(&entry(2, 1, 4)), Some(4));
    }
}
