//! Linearizable reads: determines which index a reader must wait for.
//!
//! Readers are collected into a batch, and a batch becomes a *round*: one exchange that proves that
//! the leader was still leader after all readers of the batch had asked. Up to [`ROUNDS_MAX`]
//! rounds can be in progress at once, so that late readers do not have to wait for two. A
//! follower's round is a request to the leader, where it is one reader among others: one exchange
//! of heartbeats serves the readers of all members.
//!
//! The leader's round is confirmed by whichever of these comes first:
//!
//! * **Heartbeats**: `raft`'s ReadIndex, in which a quorum echoes the context of the round.
//! * **A commit**, without extra cost: an entry appended after the start of the round is committed
//!   in the same term. A quorum accepted it in this term after the round had started, so no member
//!   had won a later term before that, and the commit index recorded at the start covers every
//!   acknowledged write.
//!
//! A sole voter needs neither; it can use its commit index. Nor does a follower's request, if that
//! follower and the leader are a quorum: it was sent in this term after its readers had asked,
//! which is all that an echo would prove (ADR 38).
//!
//! Rounds that become invalid (because term or leader changed, or a follower got no response for a
//! while) return their readers, which are then part of a new round. Each ticket is returned exactly
//! once; timeouts are up to the caller. Every attempt has a unique context: member ID, seed of this
//! process, counter, term. With repeated contexts a delayed echo could confirm a later round (etcd
//! issue 20418).

use std::collections::VecDeque;

use bytes::Bytes;
use raft_proto::eraftpb::{Message, MessageType};

use super::output::ReadReady;

/// Maximum number of concurrent rounds.
const ROUNDS_MAX: usize = 4;
/// Maximum number of follower requests waiting for a round, for example until the leader has
/// committed an entry in its term. Further ones are dropped, and their senders ask again.
const REQUESTS_MAX: usize = 256;

/// The member's state as far as it is relevant to reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct View {
    pub(super) term: u64,
    /// 0: unknown.
    pub(super) leader: u64,
    pub(super) is_leader: bool,
    /// Whether the commit index is of the current term. It then covers everything ever committed.
    pub(super) committed_in_term: bool,
    pub(super) is_single_voter: bool,
    pub(super) committed: u64,
    pub(super) last_index: u64,
}

impl View {
    fn authority(&self) -> (u64, u64) {
        (self.term, self.leader)
    }

    /// Marks the current moment, to be confirmed by a later commit; `None` unless this member leads
    /// and has committed in its term.
    fn mark(&self) -> Option<Mark> {
        (self.is_leader && self.committed_in_term).then_some(Mark {
            term: self.term,
            committed: self.committed,
            last_index: self.last_index,
        })
    }
}

/// A moment in a leader's term.
#[derive(Clone, Copy, Debug)]
struct Mark {
    term: u64,
    committed: u64,
    last_index: u64,
}

impl Mark {
    fn is_proved(&self, view: &View) -> bool {
        view.is_leader && view.term == self.term && view.committed > self.last_index
    }
}

/// Identifies a round. Other members echo it.
struct Context {
    member: u64,
    seed: u64,
    counter: u64,
    /// The term in which the round started. A request for a read index has none of its own.
    term: u64,
}

impl Context {
    fn encode(&self) -> Bytes {
        let words = [self.member, self.seed, self.counter, self.term];
        words.iter().flat_map(|word| word.to_be_bytes()).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[member, seed, counter, term], []) = bytes.as_chunks() else {
            return None;
        };
        let [member, seed, counter, term] = [member, seed, counter, term].map(u64::from_be_bytes);
        Some(Self {
            member,
            seed,
            counter,
            term,
        })
    }
}

/// A caller or follower that waits for a read index.
enum Requester {
    /// A caller of this member.
    Ticket(u64),
    /// A follower, with its request.
    Follower(Message),
}

struct Round {
    counter: u64,
    readers: Vec<Requester>,
    authority: (u64, u64),
    mark: Option<Mark>,
    age_ticks: usize,
}

/// See the module documentation.
pub(super) struct Reads {
    member: u64,
    seed: u64,
    counter: u64,
    waiting: Vec<Requester>,
    /// The moment at which the last waiting reader arrived.
    waiting_mark: Option<Mark>,
    rounds: VecDeque<Round>,
    ready: Vec<ReadReady>,
    /// Responses to followers, still without sender and term.
    responses: Vec<Message>,
}

impl Reads {
    pub(super) fn new(member: u64, seed: u64) -> Self {
        Self {
            member,
            seed,
            counter: 0,
            waiting: Vec::new(),
            waiting_mark: None,
            rounds: VecDeque::new(),
            ready: Vec::new(),
            responses: Vec::new(),
        }
    }

    /// Adds a reader.
    pub(super) fn ask(&mut self, ticket: u64, view: &View) {
        self.waiting.push(Requester::Ticket(ticket));
        self.waiting_mark = view.mark();
    }

    /// Adds a follower that sent this request to the leader. `is_quorum`: whether the two of them
    /// are one.
    pub(super) fn ask_for_follower(&mut self, request: Message, is_quorum: bool, view: &View) {
        let context = request.entries.first().map_or(&[][..], |entry| &entry.data);
        // Contexts of upstream etcd are shorter.
        let is_of_term = Context::decode(context)
            .is_some_and(|it| (it.member, it.term) == (request.from, view.term));
        if is_quorum && is_of_term && view.committed_in_term {
            return self.respond(vec![Requester::Follower(request)], view.committed);
        }
        let waiting = self.waiting.iter();
        let requests = waiting.filter(|reader| matches!(reader, Requester::Follower(_)));
        if requests.count() < REQUESTS_MAX {
            self.waiting.push(Requester::Follower(request));
            self.waiting_mark = view.mark();
        }
    }

    /// Whether [`Reads::open`] has something to do.
    pub(super) fn can_open(&self, view: &View) -> bool {
        let can_respond = if view.is_leader {
            view.committed_in_term
        } else {
            view.leader != 0
        };
        let room = self.rounds.len() < ROUNDS_MAX || (view.is_leader && view.is_single_voter);
        !self.waiting.is_empty() && can_respond && room
    }

    /// Confirms the batch immediately if this member is the only voter. Otherwise starts a round
    /// and returns the context to pass to `raft`.
    pub(super) fn open(&mut self, view: &View) -> Option<Bytes> {
        if !self.can_open(view) {
            return None;
        }
        let readers = std::mem::take(&mut self.waiting);
        if view.is_leader && view.is_single_voter {
            self.respond(readers, view.committed);
            return None;
        }
        let context = self.next_context(view.term);
        self.rounds.push_back(Round {
            counter: self.counter,
            readers,
            authority: view.authority(),
            mark: view.mark(),
            age_ticks: 0,
        });
        Some(context)
    }

    /// Handles `raft`'s confirmation of `context` at `index`.
    pub(super) fn confirm(&mut self, context: &[u8], index: u64, view: &View) {
        let Some(counter) = self.own_counter(context) else {
            return;
        };
        let mut rounds = self.rounds.iter();
        let at = rounds.position(|round| round.counter == counter);
        let Some(round) = at.and_then(|at| self.rounds.remove(at)) else {
            return;
        };
        if round.authority == view.authority() {
            self.respond(round.readers, index);
        } else {
            self.put_back(round.readers);
        }
    }

    fn respond(&mut self, readers: Vec<Requester>, index: u64) {
        let mut tickets = Vec::new();
        for reader in readers {
            match reader {
                Requester::Ticket(ticket) => tickets.push(ticket),
                Requester::Follower(request) => self.responses.push(Message {
                    msg_type: MessageType::MsgReadIndexResp as i32,
                    to: request.from,
                    index,
                    entries: request.entries,
                    ..Message::default()
                }),
            }
        }
        if !tickets.is_empty() {
            self.ready.push(ReadReady { tickets, index });
        }
    }

    /// Confirms rounds by commits where possible, and takes back the readers of invalid ones.
    pub(super) fn settle(&mut self, view: &View) {
        while let Some(round) = self.rounds.front_mut()
            && let Some(mark) = round.mark.filter(|mark| mark.is_proved(view))
        {
            let readers = std::mem::take(&mut round.readers);
            self.rounds.pop_front();
            self.respond(readers, mark.committed);
        }
        if let Some(mark) = self.waiting_mark.filter(|mark| mark.is_proved(view)) {
            let readers = std::mem::take(&mut self.waiting);
            self.waiting_mark = None;
            self.respond(readers, mark.committed);
        }
        self.take_back(|round| round.authority != view.authority());
        if !view.is_leader {
            // Followers ask the new leader.
            self.waiting
                .retain(|reader| matches!(reader, Requester::Ticket(_)));
        }
    }

    /// Ages rounds; a follower asks again if a response seems lost. A leader need not, since its
    /// heartbeats repeat the latest context, whose echo confirms all earlier rounds.
    pub(super) fn tick(&mut self, view: &View, timeout_ticks: usize) {
        for round in &mut self.rounds {
            round.age_ticks += 1;
        }
        if !view.is_leader {
            self.take_back(|round| round.age_ticks > timeout_ticks);
        }
    }

    pub(super) fn take_ready(&mut self) -> Vec<ReadReady> {
        std::mem::take(&mut self.ready)
    }

    /// Responses to followers, without sender and term.
    pub(super) fn take_responses(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.responses)
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty() || !self.responses.is_empty()
    }

    fn next_context(&mut self, term: u64) -> Bytes {
        self.counter += 1;
        Context {
            member: self.member,
            seed: self.seed,
            counter: self.counter,
            term,
        }
        .encode()
    }

    fn own_counter(&self, context: &[u8]) -> Option<u64> {
        let context = Context::decode(context)?;
        ((context.member, context.seed) == (self.member, self.seed)).then_some(context.counter)
    }

    fn take_back(&mut self, lost: impl Fn(&Round) -> bool) {
        if !self.rounds.iter().any(&lost) {
            return;
        }
        let mut readers = Vec::new();
        self.rounds.retain_mut(|round| {
            let is_lost = lost(round);
            if is_lost {
                readers.append(&mut round.readers);
            }
            !is_lost
        });
        self.put_back(readers);
    }

    fn put_back(&mut self, mut readers: Vec<Requester>) {
        readers.append(&mut self.waiting);
        self.waiting = readers;
        // Confirms nothing until the next reader or round sets a mark that covers all of them.
        self.waiting_mark = None;
    }
}

#[cfg(test)]
mod tests {
    use raft_proto::eraftpb::Entry;

    use super::*;

    fn leader() -> View {
        View {
            term: 2,
            leader: 1,
            is_leader: true,
            committed_in_term: true,
            is_single_voter: false,
            committed: 10,
            last_index: 12,
        }
    }

    fn ready(reads: &mut Reads) -> Vec<(Vec<u64>, u64)> {
        reads
            .take_ready()
            .into_iter()
            .map(|ready| (ready.tickets, ready.index))
            .collect()
    }

    #[test]
    fn batches_become_rounds_and_rounds_are_limited() {
        let mut reads = Reads::new(1, 5);
        let view = leader();
        let mut contexts = Vec::new();
        for ticket in 0..6 {
            reads.ask(ticket, &view);
            contexts.extend(reads.open(&view));
        }
        assert_eq!(contexts.len(), ROUNDS_MAX);
        reads.confirm(&contexts[1], 10, &view);
        assert_eq!(ready(&mut reads), [(vec![1], 10)]);
        contexts.extend(reads.open(&view));
        reads.confirm(&contexts[4], 11, &view);
        assert_eq!(ready(&mut reads), [(vec![4, 5], 11)]);
        reads.confirm(&contexts[4], 11, &view);
        assert!(ready(&mut reads).is_empty(), "answered once");
    }

    #[test]
    fn a_later_commit_proves_rounds_for_free() {
        let mut reads = Reads::new(1, 5);
        let view = leader();
        reads.ask(7, &view);
        let context = reads.open(&view).expect("a round");
        reads.settle(&View {
            committed: 12,
            last_index: 13,
            ..view
        });
        assert!(
            ready(&mut reads).is_empty(),
            "12 was appended before the round opened"
        );
        reads.settle(&View {
            term: 3,
            committed: 13,
            last_index: 13,
            ..view
        });
        assert!(ready(&mut reads).is_empty(), "another term proves nothing");
        // The round was returned; start a new one.
        let again = reads.open(&view).expect("a new round");
        assert_ne!(context, again);
        reads.settle(&View {
            committed: 13,
            last_index: 13,
            ..view
        });
        assert_eq!(ready(&mut reads), [(vec![7], 10)]);
        reads.confirm(&again, 13, &view);
        assert!(ready(&mut reads).is_empty());
    }

    #[test]
    fn waiting_tickets_are_proved_by_what_came_after_the_last_of_them() {
        let mut reads = Reads::new(1, 5);
        let view = leader();
        for ticket in 0..4 {
            reads.ask(ticket, &view);
            assert!(reads.open(&view).is_some());
        }
        reads.ask(4, &view);
        reads.ask(
            5,
            &View {
                last_index: 14,
                ..view
            },
        );
        let late = View {
            committed: 13,
            last_index: 14,
            ..view
        };
        reads.settle(&late);
        assert_eq!(ready(&mut reads).len(), 4);
        reads.settle(&View {
            committed: 15,
            last_index: 15,
            ..view
        });
        assert_eq!(ready(&mut reads), [(vec![4, 5], 10)]);
    }

    #[test]
    fn a_changed_leader_asks_again_with_a_new_context() {
        let mut reads = Reads::new(1, 5);
        let follower = View {
            is_leader: false,
            leader: 2,
            ..leader()
        };
        reads.ask(1, &follower);
        let first = reads.open(&follower).expect("asks the leader");
        let leaderless = View {
            leader: 0,
            ..follower
        };
        reads.settle(&leaderless);
        assert!(reads.open(&leaderless).is_none());
        let other = View {
            leader: 3,
            term: 3,
            ..follower
        };
        let second = reads.open(&other).expect("asks the new leader");
        reads.confirm(&first, 99, &other);
        assert!(ready(&mut reads).is_empty(), "an answer to the old context");
        reads.confirm(&second, 20, &leaderless);
        assert!(
            ready(&mut reads).is_empty(),
            "the response came from a former leader"
        );
        let third = reads.open(&other).expect("asked again");
        reads.confirm(&third, 21, &other);
        assert_eq!(ready(&mut reads), [(vec![1], 21)]);
    }

    #[test]
    fn a_request_is_retried_after_a_lost_response() {
        let mut reads = Reads::new(1, 5);
        let follower = View {
            is_leader: false,
            leader: 2,
            ..leader()
        };
        reads.ask(1, &follower);
        assert!(reads.open(&follower).is_some());
        for _ in 0..3 {
            reads.tick(&follower, 3);
            assert!(!reads.can_open(&follower));
        }
        reads.tick(&follower, 3);
        assert!(reads.can_open(&follower));
    }

    #[test]
    fn a_single_voter_responds_at_once_but_not_before_its_first_commit() {
        let mut reads = Reads::new(1, 5);
        let fresh = View {
            is_single_voter: true,
            committed_in_term: false,
            ..leader()
        };
        reads.ask(1, &fresh);
        assert!(reads.open(&fresh).is_none());
        assert!(!reads.has_ready());
        let settled = View {
            committed_in_term: true,
            ..fresh
        };
        assert!(reads.open(&settled).is_none());
        assert_eq!(ready(&mut reads), [(vec![1], 10)]);
    }

    #[test]
    fn followers_share_the_rounds_of_the_leader() {
        let mut reads = Reads::new(1, 5);
        let request = |from, context: &'static [u8]| {
            let entry = Entry {
                data: Bytes::from_static(context),
                ..Entry::default()
            };
            Message {
                from,
                entries: vec![entry],
                ..Message::default()
            }
        };
        let fresh = View {
            committed_in_term: false,
            ..leader()
        };
        reads.ask_for_follower(request(2, b"two"), true, &fresh);
        assert!(reads.open(&fresh).is_none(), "its commit index may be old");
        reads.ask(7, &leader());
        reads.ask_for_follower(request(3, b"three"), true, &leader());
        let context = reads.open(&leader()).expect("one round for all");
        assert!(!reads.can_open(&leader()));
        reads.confirm(&context, 10, &leader());
        assert_eq!(ready(&mut reads), [(vec![7], 10)]);
        let responses = reads.take_responses().into_iter();
        let responses: Vec<_> = responses
            .map(|message| (message.to, message.index, message.entries[0].data.clone()))
            .collect();
        let expected = [(2, "two"), (3, "three")].map(|(to, context)| (to, 10, context.into()));
        assert_eq!(responses, expected);

        reads.ask_for_follower(request(2, b"late"), true, &leader());
        reads.settle(&View {
            is_leader: false,
            leader: 3,
            ..leader()
        });
        assert!(
            !reads.can_open(&leader()),
            "the new leader is asked instead"
        );
    }

    #[test]
    fn a_limited_number_of_requests_waits() {
        let mut reads = Reads::new(1, 5);
        for _ in 0..=REQUESTS_MAX {
            reads.ask_for_follower(Message::default(), true, &leader());
        }
        let context = reads.open(&leader()).expect("a round");
        reads.confirm(&context, 10, &leader());
        assert_eq!(reads.take_responses().len(), REQUESTS_MAX);
    }

    #[test]
    fn a_current_term_request_that_completes_a_quorum_is_confirmed_at_once() {
        let has_response = |(member, term), is_quorum, view: View| {
            let data = Context {
                member,
                seed: 1,
                counter: 1,
                term,
            }
            .encode();
            let entries = vec![raft_proto::eraftpb::Entry {
                data,
                ..Default::default()
            }];
            let mut reads = Reads::new(1, 1);
            reads.ask_for_follower(
                Message {
                    from: 2,
                    entries,
                    ..Message::default()
                },
                is_quorum,
                &view,
            );
            reads
                .take_responses()
                .iter()
                .any(|response| (response.to, response.index) == (2, view.committed))
        };
        let term = leader().term;
        assert!(has_response((2, term), true, leader()));
        assert!(!has_response((2, term), false, leader()));
        assert!(!has_response((2, term - 1), true, leader()));
        assert!(!has_response((3, term), true, leader()));
        assert!(!has_response(
            (2, term),
            true,
            View {
                committed_in_term: false,
                ..leader()
            }
        ));
    }
}
