//! Pending proposals and their waiters.
//!
//! For its own proposals the leader knows the index and finds the waiter there. A follower's proposals may be committed
//! at any index and are identified by the ID in the entry.

use std::collections::{BTreeMap, VecDeque};

use prost::Message;
use raft_proto::eraftpb::{ConfChange, Entry, EntryType};

use super::refused::Refused;
use etcd_base::fault::{Fault, is_planted};

/// Waiters that get no response, with the reason.
pub(super) type Refusals<W> = Vec<(W, Refused)>;

/// A proposal appended by this leader.
struct Placed<W> {
    index: u64,
    term: u64,
    deadline: u64,
    waiter: W,
}

impl<W> Placed<W> {
    /// Another leader's entry was committed instead.
    fn overwritten(self) -> (W, Refused) {
        (self.waiter, Refused::LeaderChanged)
    }

    fn unknown(self) -> (W, Refused) {
        (self.waiter, Refused::LeaderFailed)
    }
}

/// See the module documentation. Deadlines are in ticks.
pub(super) struct Pending<W> {
    /// In log order.
    placed: VecDeque<Placed<W>>,
    /// By request ID, with deadlines.
    forwarded: BTreeMap<u64, (u64, W)>,
    /// Forwarded to a previous leader that is probably alive, and passes them on.
    orphaned: BTreeMap<u64, (u64, W)>,
    /// Forwarded to a leader that has failed, in `failed_term` or earlier.
    stranded: BTreeMap<u64, (u64, W)>,
    failed_term: u64,
}

impl<W> Pending<W> {
    pub(super) fn new() -> Self {
        Self {
            placed: VecDeque::new(),
            forwarded: BTreeMap::new(),
            orphaned: BTreeMap::new(),
            stranded: BTreeMap::new(),
            failed_term: 0,
        }
    }

    /// Registers a proposal appended by this leader at this index and term.
    pub(super) fn place(
        &mut self,
        (index, term): (u64, u64),
        deadline: u64,
        waiter: W,
        refused: &mut Refusals<W>,
    ) {
        // Entries appended there by this member in an earlier term have been overwritten. Another member may still have
        // them, and commit them as a later leader.
        while self.placed.back().is_some_and(|last| last.index >= index) {
            refused.extend(self.placed.pop_back().map(Placed::unknown));
        }
        self.placed.push_back(Placed {
            index,
            term,
            deadline,
            waiter,
        });
    }

    /// Registers a proposal forwarded to the leader.
    pub(super) fn forward(&mut self, id: u64, deadline: u64, waiter: W) {
        self.forwarded.insert(id, (deadline, waiter));
    }

    /// The leader has changed, so proposals forwarded to the previous one may be lost: they get this deadline. `failed_term`:
    /// its term, if it seems to have failed.
    pub(super) fn change_leader(&mut self, deadline: u64, failed_term: Option<u64>) {
        let forwarded = std::mem::take(&mut self.forwarded).into_iter();
        let waiting = match failed_term {
            Some(term) => {
                self.failed_term = term;
                &mut self.stranded
            }
            None => &mut self.orphaned,
        };
        waiting.extend(forwarded.map(|(id, (due, waiter))| (id, (due.min(deadline), waiter))));
    }

    /// Answers the proposals of earlier terms, after [`Pending::take`] has seen the log up to this entry.
    pub(super) fn reach(&mut self, entry: &Entry, refused: &mut Refusals<W>) {
        // Terms never decrease along the log.
        while self
            .placed
            .front()
            .is_some_and(|placed| placed.term < entry.term)
        {
            refused.extend(self.placed.pop_front().map(Placed::overwritten));
        }
        if entry.term > self.failed_term {
            // The previous leader may be alive after all and still forward them, so they must not be proposed again.
            let reason = match is_planted(Fault::ProposeAgain) {
                true => Refused::LeaderChanged,
                false => Refused::LeaderFailed,
            };
            let stranded = std::mem::take(&mut self.stranded).into_values();
            refused.extend(stranded.map(|(_, waiter)| (waiter, reason)));
        }
    }

    /// Takes the waiter of a committed entry.
    pub(super) fn take(&mut self, entry: &Entry, refused: &mut Refusals<W>) -> Option<W> {
        while self
            .placed
            .front()
            .is_some_and(|placed| placed.index <= entry.index)
        {
            let placed = self.placed.pop_front()?;
            if (placed.index, placed.term) == (entry.index, entry.term) {
                return Some(placed.waiter);
            }
            refused.push(match placed.index == entry.index {
                true => placed.overwritten(),
                // A snapshot has skipped it.
                false => placed.unknown(),
            });
        }
        if self.forwarded.is_empty() && self.orphaned.is_empty() && self.stranded.is_empty() {
            return None;
        }
        let id = request_id(entry)?;
        let waiting = [&mut self.forwarded, &mut self.orphaned, &mut self.stranded];
        let (_, waiter) = waiting
            .into_iter()
            .find_map(|waiting| waiting.remove(&id))?;
        Some(waiter)
    }

    /// Rejects proposals whose deadline has passed.
    pub(super) fn expire(&mut self, now: u64, refused: &mut Refusals<W>) {
        while self
            .placed
            .front()
            .is_some_and(|placed| placed.deadline <= now)
        {
            let late = self.placed.pop_front();
            refused.extend(late.map(|placed| (placed.waiter, Refused::TimedOut)));
        }
        for (waiting, reason) in [
            (&mut self.forwarded, Refused::TimedOut),
            (&mut self.orphaned, Refused::LeaderFailed),
            (&mut self.stranded, Refused::LeaderFailed),
        ] {
            let late = waiting.iter().filter(|(_, (due, _))| *due <= now);
            for id in late.map(|(&id, _)| id).collect::<Vec<_>>() {
                let late = waiting.remove(&id);
                refused.extend(late.map(|(_, waiter)| (waiter, reason)));
            }
        }
    }
}

/// The part of a request that names it; the rest is passed over. Requests of etcd 3.5 have no header.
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

    #[test]
    fn a_leaders_waiter_is_found_by_place_and_an_overwritten_one_is_told() {
        let (mut pending, mut refused) = (Pending::new(), Vec::new());
        pending.place((5, 2), 10, "first", &mut refused);
        pending.place((6, 2), 10, "second", &mut refused);
        assert_eq!(pending.take(&entry(4, 2, 0), &mut refused), None);
        let others = entry(5, 3, 9);
        assert_eq!(pending.take(&others, &mut refused), None);
        assert_eq!(refused, [("first", Refused::LeaderChanged)]);
        let ours = pending.take(&entry(6, 2, 2), &mut refused);
        assert_eq!((ours, refused.len()), (Some("second"), 1));
    }

    #[test]
    fn a_leader_that_comes_back_forgets_what_was_overwritten_meanwhile() {
        let (mut pending, mut refused) = (Pending::new(), Vec::new());
        pending.place((7, 2), 10, "lost", &mut refused);
        pending.place((6, 4), 10, "kept", &mut refused);
        assert_eq!(refused, [("lost", Refused::LeaderFailed)]);
        let ours = pending.take(&entry(6, 4, 0), &mut refused);
        assert_eq!((ours, refused.len()), (Some("kept"), 1));
    }

    #[test]
    fn a_later_term_ends_proposals_beyond_its_entry_but_says_nothing_of_those_in_a_snapshot() {
        let (mut pending, mut refused) = (Pending::new(), Vec::new());
        pending.place((5, 2), 10, "skipped", &mut refused);
        pending.place((9, 2), 10, "beyond", &mut refused);
        assert_eq!(pending.take(&entry(7, 3, 0), &mut refused), None);
        pending.reach(&entry(7, 3, 0), &mut refused);
        assert_eq!(
            refused,
            [
                ("skipped", Refused::LeaderFailed),
                ("beyond", Refused::LeaderChanged)
            ]
        );
    }

    #[test]
    fn a_followers_waiter_is_found_by_id() {
        let (mut pending, mut refused) = (Pending::new(), Vec::new());
        pending.forward(7, 10, "forwarded");
        assert_eq!(pending.take(&entry(1, 1, 8), &mut refused), None);
        let found = pending.take(&entry(2, 1, 7), &mut refused);
        assert_eq!(found, Some("forwarded"));
        assert_eq!(pending.take(&entry(3, 1, 7), &mut refused), None);
    }

    #[test]
    fn what_waits_too_long_times_out() {
        let (mut pending, mut refused) = (Pending::new(), Vec::new());
        pending.place((1, 1), 10, "placed", &mut refused);
        pending.forward(2, 11, "forwarded");
        pending.expire(9, &mut refused);
        assert_eq!(refused, []);
        pending.expire(10, &mut refused);
        assert_eq!(refused, [("placed", Refused::TimedOut)]);
        pending.expire(11, &mut refused);
        assert_eq!(refused[1..], [("forwarded", Refused::TimedOut)]);
    }
}
