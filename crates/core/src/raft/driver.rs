//! [`Driver`]: runs a member's raft on behalf of its single owner.
//!
//! [`Core`] deals with entries and tickets. The driver knows who is waiting for them: it holds
//! proposals until the log can accept them, repeats those that a leader change has voided, finds
//! the waiter of each committed entry, and releases readers once the required state is applied.
//! Like the core it is a plain value: inputs are method calls, all resulting work is returned by
//! [`Driver::take_actions`], and time is [`Driver::tick`]. The `raft` thread runs it with channels
//! and a real clock, the simulation with virtual ones.
//!
//! The types of waiters are up to the caller: `W` for writers, `R` for readers. Each waiter is
//! returned exactly once: with its entry, as a reader that may proceed, or as
//! [`RequestRejected`].

use std::collections::VecDeque;

use raft_proto::eraftpb::{Entry, Message, MessageType};

use super::config::Config;
use super::core::Core;
use super::lines::LogLine;
use super::output::{Fetch, Output, Role, SoftState, WitnessRequest, Write};
use super::pending::{Pending, Rejections};
use super::proposal::{Accepted, Interest, Proposal, Proposer};
use super::rejected::{ProposalRejected, RequestRejected};
use super::restore::{CoreError, Restored};
use super::validate::Rejected;
use etcd_base::mutation::{Mutation, is_mutated};

/// Maximum size of proposals combined into one append.
const APPEND_BYTES_MAX: usize = 1 << 20;
/// Maximum number of writes in progress; further proposals wait and make the next append larger.
const WRITES_MAX: usize = 256;
/// Maximum number of entries between commit and apply, and of proposals waiting for the log; as in
/// etcd, further ones are rejected.
const APPLY_GAP_MAX: u64 = 5000;
/// Maximum size of other members' proposals that wait for a leader, or for room in its write queue.
/// Further ones are dropped, and their callers time out.
const FORWARDED_BYTES_MAX: usize = 64 << 20;

/// Work for the owner of the driver. Every part may be empty.
#[derive(Debug)]
pub struct Actions<W, R> {
    /// Send immediately.
    pub messages: Vec<Message>,
    /// Append to the log and sync, then call [`Core::persisted`].
    pub write: Option<Write>,
    /// Replace the state machine by the received snapshot that ends at this index, then call
    /// [`Driver::applied`]. From now on, a restart finds the snapshot in the log.
    pub install: Option<u64>,
    /// Afterwards apply these in order, each with its waiting caller, then call
    /// [`Driver::applied`].
    pub committed: Vec<(Entry, Option<W>)>,
    /// Writers that get no entry.
    pub refused: Vec<(W, RequestRejected)>,
    /// Readers that may proceed, or that never will.
    pub readers: Vec<(R, Result<(), RequestRejected>)>,
    /// Set if term, role or leader has changed.
    pub state: Option<SoftState>,
    /// Read from disk, then call [`Core::fetched`].
    pub fetches: Vec<Fetch>,
    /// Members that need a snapshot; see [`Core::offer_snapshot`].
    pub snapshots_wanted: Vec<u64>,
    /// Execute at the store, then call [`Core::witness_responded`].
    pub witness: Option<WitnessRequest>,
    /// Log lines for the logger `raft`.
    pub lines: Vec<LogLine>,
}

struct Reader<R> {
    /// The deadline, in ticks.
    deadline: u64,
    /// Whether the read index must also be applied.
    needs_state: bool,
    waiter: R,
}

type Readers<R> = Vec<Reader<R>>;

/// Another member's proposal that the log cannot accept yet.
struct Forwarded {
    deadline: u64,
    /// The sequence number of this member's last earlier proposal.
    after: u64,
    message: Message,
}

/// See the module documentation.
pub struct Driver<W, R> {
    /// Inputs for which the driver has no method go directly to the core.
    pub core: Core,
    /// The current tick, counted from 1.
    now: u64,
    /// The tick of the last message from a leader.
    leader_heard: u64,
    config: Config,
    /// Number of proposals accepted so far.
    accepted: u64,
    /// Proposals not in the log yet, oldest first.
    proposals: VecDeque<Accepted<W>>,
    /// Configuration changes not in the log yet. They are proposed one at a time.
    changes: VecDeque<Accepted<W>>,
    /// Term, role and leader at the last check of proposals that are limited to a term.
    state: SoftState,
    /// Whether a message to the leader was lost, and none has come from it since. It would lose
    /// proposals, too.
    is_leader_unreachable: bool,
    /// Whether `proposals` or `changes` have had to wait for a leader, or for room in the log.
    is_stalled: bool,
    pending: Pending<W>,
    /// Their origins repeat them only in a later term, if at all. They and `proposals` enter the
    /// log in order of arrival, so that a write that has timed out does not overwrite a later one.
    forwarded: VecDeque<Forwarded>,
    forwarded_bytes: usize,
    /// Readers without a ticket.
    new_readers: Readers<R>,
    /// Readers waiting for a read index, by ticket.
    awaiting_read_index: Vec<(u64, Readers<R>)>,
    /// Readers waiting for an index to be applied.
    confirmed: Vec<(u64, Readers<R>)>,
    tickets: u64,
    /// Index of the last committed entry.
    committed: u64,
    applied: u64,
    /// Whether entries committed before the start are still being applied.
    is_starting: bool,
    rejected: Rejections<W>,
    readers: Vec<(R, Result<(), RequestRejected>)>,
}

impl<W: Proposer, R> Driver<W, R> {
    /// Starts a member from its state on disk.
    ///
    /// # Errors
    /// See [`Core::new`].
    pub fn new(config: Config, restored: Restored) -> Result<Self, CoreError> {
        let applied = restored.applied;
        let core = Core::new(config.clone(), restored)?;
        let committed = core.hard_state().commit.max(applied);
        Ok(Self {
            core,
            now: 1,
            leader_heard: 0,
            config,
            accepted: 0,
            proposals: VecDeque::new(),
            changes: VecDeque::new(),
            state: SoftState::default(),
            is_leader_unreachable: false,
            is_stalled: false,
            pending: Pending::new(),
            forwarded: VecDeque::new(),
            forwarded_bytes: 0,
            new_readers: Vec::new(),
            awaiting_read_index: Vec::new(),
            confirmed: Vec::new(),
            tickets: 0,
            committed,
            applied,
            is_starting: true,
            rejected: Vec::new(),
            readers: Vec::new(),
        })
    }

    /// Signals that one heartbeat interval has passed.
    pub fn tick(&mut self) {
        self.now += 1;
        self.core.tick();
        self.expire();
        // The first transfer may have failed.
        if let Some(removal) = self
            .forwarded
            .iter()
            .find(|it| self.core.is_stranding(&it.message))
        {
            self.core.transfer_before_removal(&removal.message);
        }
    }

    /// Signals that this member did not run for so many heartbeat intervals. They count for
    /// deadlines, but not for elections: the leader's messages may be waiting.
    pub fn resume_after(&mut self, ticks: u64) {
        if is_mutated(Mutation::RepeatOutOfContact) {
            return;
        }
        self.now += ticks;
        if ticks >= self.config.lag_ticks() as u64 {
            self.forbid_repetitions();
        }
        self.expire();
    }

    fn expire(&mut self) {
        self.pending.expire(self.now, &mut self.rejected);
        let reason = if self.core.leads_with_full_write_queue() {
            RequestRejected::TooMany
        } else {
            RequestRejected::NoLeader
        };
        for waiting in [&mut self.proposals, &mut self.changes] {
            while waiting.front().is_some_and(|it| it.deadline <= self.now) {
                let late = waiting.pop_front();
                self.rejected
                    .extend(late.map(|late| (late.proposal.waiter, reason)));
            }
        }
        self.expire_readers();
        let now = self.now;
        self.forwarded.retain(|it| it.deadline > now);
        self.forwarded_bytes = self.forwarded.iter().map(|it| bytes(&it.message)).sum();
    }

    fn forbid_repetitions(&mut self) {
        self.repeat_until(0);
    }

    /// Moves the time limit for repetitions, of all proposals that have been sent and may still be
    /// repeated.
    fn repeat_until(&mut self, tick: u64) {
        for sent in self.pending.bound().chain(&mut self.proposals) {
            if sent.repeat_until.is_some() && !sent.is_stale(self.now) {
                sent.repeat_until = Some(tick);
            }
        }
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    /// See [`Core::step`].
    pub fn step(&mut self, message: Message) -> Result<(), Rejected> {
        let is_proposal =
            message.msg_type == MessageType::MsgPropose as i32 && !self.core.is_void(&message);
        if is_proposal {
            // Those that wait come first.
            self.step_forwarded();
            self.core.transfer_before_removal(&message);
        }
        let is_queued = is_proposal
            && (self.core.leads_with_full_write_queue()
                || self.next_forwarded().is_some()
                || self.is_stalled && self.has_own_up_to(self.accepted));
        let is_early = is_queued || is_proposal && !self.core.can_take(&message);
        if is_early && self.forwarded_bytes < FORWARDED_BYTES_MAX {
            self.forwarded_bytes += bytes(&message);
            self.forwarded.push_back(Forwarded {
                deadline: self.now + self.config.request_ticks,
                after: self.accepted,
                message,
            });
            return Ok(());
        }
        if is_queued {
            return Err(Rejected::Proposal(ProposalRejected::TooLarge));
        }
        self.is_leader_unreachable &= message.from != self.state.leader;
        let before = self.core.soft_state();
        let was_suspected = self.core.suspects(before);
        let was_silent = self.now + 1 >= self.leader_heard + self.config.lag_ticks() as u64;
        if message.from == before.leader {
            self.leader_heard = self.now;
        }
        let outcome = self.core.step(message);
        // The leader has not failed, so this member was partitioned from it. Without silence, a
        // failure hint has only overtaken the leader's last messages.
        if was_silent && was_suspected && !self.core.suspects(before) {
            self.forbid_repetitions();
        }
        outcome
    }

    /// The oldest forwarded proposal that waits only for its turn in this leader's log.
    fn next_forwarded(&self) -> Option<&Forwarded> {
        if self.forwarded.is_empty() || !self.is_appending() {
            return None;
        }
        self.forwarded
            .iter()
            .find(|it| self.core.can_take(&it.message))
    }

    /// Whether this leader's own proposals up to `sequence` still wait for their turn.
    fn has_own_up_to(&self, sequence: u64) -> bool {
        self.proposals
            .front()
            .is_some_and(|it| it.sequence <= sequence)
            && self.is_appending()
    }

    fn is_appending(&self) -> bool {
        self.core.soft_state().role == Role::Leader && self.can_propose()
    }

    fn has_room(&self) -> bool {
        self.core.writes_in_flight() < WRITES_MAX && !self.core.leads_with_full_write_queue()
    }

    fn has_leader(&self) -> bool {
        !self.is_leader_unreachable && self.core.can_propose().is_ok()
    }

    fn can_propose(&self) -> bool {
        self.has_leader() && self.pending.is_ready_for(self.core.soft_state().term)
    }

    /// Other members' proposals go into the log or, if they are not bound to a term, on to the new
    /// leader.
    fn step_forwarded(&mut self) {
        if self.forwarded.is_empty() || !self.has_leader() {
            return;
        }
        let mut early = Vec::new();
        while !self.core.leads_with_full_write_queue()
            && self
                .forwarded
                .front()
                .is_some_and(|it| !self.has_own_up_to(it.after))
            && let Some(next) = self.forwarded.pop_front()
        {
            if self.core.can_take(&next.message) {
                self.forwarded_bytes -= bytes(&next.message);
                // Malformed and void ones are dropped.
                let _ = self.core.step(next.message);
            } else {
                early.push(next);
            }
        }
        for waiting in early.into_iter().rev() {
            self.forwarded.push_front(waiting);
        }
    }

    /// Puts a request into the log as soon as a leader accepts it.
    pub fn propose(&mut self, proposal: Proposal<W>) {
        if let Some(accepted) = self.accept(proposal, false) {
            self.proposals.push_back(accepted);
        }
    }

    /// Proposes a configuration change, encoded as etcd's `ConfChange`, once the previous one is
    /// applied.
    pub fn propose_conf_change(&mut self, proposal: Proposal<W>) {
        if let Some(accepted) = self.accept(proposal, true) {
            self.changes.push_back(accepted);
        }
    }

    fn accept(&mut self, proposal: Proposal<W>, is_conf_change: bool) -> Option<Accepted<W>> {
        let not_applied = self.committed.saturating_sub(self.applied);
        let waiting = self.proposals.len() + self.changes.len();
        if not_applied + waiting as u64 > APPLY_GAP_MAX {
            self.rejected
                .push((proposal.waiter, RequestRejected::TooMany));
            return None;
        }
        if !proposal.is_allowed(self.core.soft_state()) {
            self.rejected
                .push((proposal.waiter, RequestRejected::LeaderChanged));
            return None;
        }
        self.accepted += 1;
        Some(Accepted {
            sequence: self.accepted,
            deadline: self.now + self.config.request_ticks,
            repeat_until: None,
            is_conf_change,
            proposal,
        })
    }

    /// Releases a reader once everything acknowledged before this call is applied here.
    pub fn read(&mut self, reader: R) {
        self.add_reader(reader, true);
    }

    /// Releases a reader once a quorum has confirmed the leader after this call, however far the
    /// state machine lags.
    pub fn confirm_leader(&mut self, reader: R) {
        self.add_reader(reader, false);
    }

    fn add_reader(&mut self, waiter: R, needs_state: bool) {
        let deadline = self.now + self.config.request_ticks;
        self.new_readers.push(Reader {
            deadline,
            needs_state,
            waiter,
        });
    }

    /// Confirms that the state machine has applied entries up to and including this index.
    pub fn applied(&mut self, index: u64) {
        if index > self.applied {
            let is_idle =
                cfg!(debug_assertions) && !self.awaits_applied() && !self.core.has_output();
            self.applied = index;
            self.core.applied(index);
            debug_assert!(
                !is_idle || !self.core.has_output(),
                "the entry was not awaited"
            );
        }
    }

    /// See [`Core::report_unreachable`].
    pub fn report_unreachable(&mut self, id: u64) {
        self.is_leader_unreachable |= id == self.state.leader;
        self.core.report_unreachable(id);
    }

    /// Index of the last entry known to be committed.
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// The number of the latest read index request, and for how many ticks the oldest reader has
    /// waited for a response.
    pub fn unconfirmed_reads(&self) -> Option<(u64, u64)> {
        let asked = self
            .awaiting_read_index
            .iter()
            .flat_map(|(_, readers)| readers.first());
        let oldest = asked.chain(self.new_readers.first()).next()?;
        Some((
            self.tickets,
            self.now + self.config.request_ticks - oldest.deadline,
        ))
    }

    /// Whether something is held back until more is applied. If not, [`Driver::applied`] can be
    /// called together with the next input.
    pub fn awaits_applied(&self) -> bool {
        let begins_to_lead =
            self.core.soft_state().role == Role::Leader && !self.core.has_applied_own_term();
        let has_changes = !self.changes.is_empty() || !self.forwarded.is_empty();
        self.is_starting
            || begins_to_lead
            || has_changes
            || !self.confirmed.is_empty()
            || !self.core.is_steady()
    }

    /// Like [`Driver::awaits_applied`], for [`Core::persisted`].
    pub fn awaits_persisted(&self) -> bool {
        let is_waiting =
            !(self.proposals.is_empty() && self.changes.is_empty() && self.forwarded.is_empty());
        is_waiting || self.core.awaits_persisted()
    }

    /// Returns the work caused by inputs since the last call. Call it until it returns `None`.
    pub fn take_actions(&mut self) -> Option<Actions<W, R>> {
        self.start();
        self.reject_outdated();
        self.step_forwarded();
        self.drop_abandoned();
        self.append_change();
        self.append();
        self.ask();
        self.core.speak_for_witness();
        let has_output = self.core.has_output();
        let output = if has_output {
            self.core.take_output()
        } else {
            Output::default()
        };
        for ready in output.reads {
            let is_asked = |(ticket, _): &mut (u64, _)| ready.tickets.contains(ticket);
            for (_, mut readers) in self.awaiting_read_index.extract_if(.., is_asked) {
                let done = readers.extract_if(.., |reader| !reader.needs_state);
                self.readers
                    .extend(done.map(|reader| (reader.waiter, Ok(()))));
                if !readers.is_empty() {
                    self.confirmed.push((ready.index, readers));
                }
            }
        }
        self.release_readers();
        if !has_output && self.rejected.is_empty() && self.readers.is_empty() {
            return None;
        }
        let last = output.committed.last().map(|entry| entry.index);
        self.committed = last.or(output.install).unwrap_or(self.committed);
        if let Some(index) = output.install {
            let term = self.core.term_at(index);
            self.pending.skip_to(index, term, &mut self.rejected);
            self.propose_again(term.unwrap_or(0));
        }
        let committed = self.deliver(output.committed);
        Some(Actions {
            messages: output.messages,
            write: output.write,
            install: output.install,
            committed,
            refused: std::mem::take(&mut self.rejected),
            readers: std::mem::take(&mut self.readers),
            state: output.state,
            fetches: output.fetches,
            snapshots_wanted: output.snapshots_wanted,
            witness: output.witness,
            lines: output.lines,
        })
    }

    /// Finds the callers of entries.
    fn deliver(&mut self, entries: Vec<Entry>) -> Vec<(Entry, Option<W>)> {
        let take = |entry| {
            let waiter = self.pending.take(&entry);
            (entry, waiter)
        };
        let entries: Vec<_> = entries.into_iter().map(take).collect();
        if let Some((last, _)) = entries.last() {
            self.propose_again(last.term);
        }
        entries
    }

    /// Requeues the proposals of earlier terms once the committed log has reached `term` without
    /// them (ADR 40). Only a member that has stayed in contact knows that their callers still wait,
    /// and a deposed leader has not.
    fn propose_again(&mut self, term: u64) {
        for dead in self
            .pending
            .reach(term, &mut self.rejected)
            .into_iter()
            .rev()
        {
            let is_out_of_contact = dead.repeat_until.is_none() || dead.is_stale(self.now);
            if is_out_of_contact
                && dead.proposal.only_in_term.is_none()
                && !is_mutated(Mutation::RepeatOutOfContact)
            {
                self.rejected
                    .push((dead.proposal.waiter, RequestRejected::LeaderFailed));
                continue;
            }
            // The caller has to check a membership change again: the old leader may be dead.
            let is_repeatable = dead.proposal.only_in_term.is_none()
                && !dead.is_conf_change
                && dead.proposal.waiter.interest() == Interest::Waiting;
            if is_repeatable {
                self.proposals.push_front(dead);
                self.is_stalled = true;
            } else {
                self.rejected
                    .push((dead.proposal.waiter, RequestRejected::LeaderChanged));
            }
        }
    }

    /// Drops the proposals whose callers have given up during the wait for a leader or for room, as
    /// etcd does, and stale repetitions.
    fn drop_abandoned(&mut self) {
        let is_idle = self.proposals.is_empty() && self.changes.is_empty();
        let is_stalled = !(is_idle || self.can_propose() && self.has_room());
        let has_waited = std::mem::replace(&mut self.is_stalled, is_stalled);
        // Configuration changes need no room.
        if !has_waited || !self.can_propose() || is_stalled && self.changes.is_empty() {
            return;
        }
        for waiting in [&mut self.proposals, &mut self.changes] {
            for it in std::mem::take(waiting) {
                let reason = if it.proposal.waiter.interest() == Interest::Abandoned {
                    RequestRejected::LeaderChanged
                } else if it.is_stale(self.now) && !is_mutated(Mutation::RepeatOutOfContact) {
                    RequestRejected::LeaderFailed
                } else {
                    waiting.push_back(it);
                    continue;
                };
                self.rejected.push((it.proposal.waiter, reason));
            }
        }
    }

    /// Campaigns alone, if possible, once all entries committed before the start are applied: the
    /// log may contain the change that makes this member the only one, and raft does not campaign
    /// before applying it.
    fn start(&mut self) {
        if self.is_starting && self.applied >= self.core.hard_state().commit {
            self.is_starting = false;
            self.core.lead_if_alone();
        }
    }

    /// Rejects proposals whose leader has lost its leadership.
    fn reject_outdated(&mut self) {
        let state = self.core.soft_state();
        let before = std::mem::replace(&mut self.state, state);
        if before == state {
            return;
        }
        if (state.term, state.leader) != (before.term, before.leader) {
            self.is_leader_unreachable = false;
        }
        // With pre-vote, only contact with a quorum starts a term.
        if state.term != before.term && self.config.pre_vote {
            self.repeat_until(self.now + self.config.failover_ticks());
        }
        let waiting = std::mem::take(&mut self.proposals).into_iter();
        let (kept, late): (_, VecDeque<_>) = waiting.partition(|it| it.proposal.is_allowed(state));
        self.proposals = kept;
        let late = late.into_iter().map(|it| it.proposal.waiter);
        self.rejected
            .extend(late.map(|waiter| (waiter, RequestRejected::LeaderChanged)));
    }

    /// Appends all waiting proposals at once, which takes a single write and one message per
    /// follower.
    fn append(&mut self) {
        if self.proposals.is_empty() || !self.has_room() || !self.can_propose() {
            return;
        }
        let last = self.next_forwarded().map_or(u64::MAX, |it| it.after);
        let mut bytes = 0;
        let fits = |accepted: &&Accepted<W>| {
            let is_first = bytes == 0;
            bytes += accepted.proposal.data.len();
            accepted.sequence <= last && (is_first || bytes <= APPEND_BYTES_MAX)
        };
        let count = self.proposals.iter().take_while(fits).count();
        if count == 0 {
            return;
        }
        let batch = self.proposals.iter().take(count);
        let payloads = batch.map(|it| it.proposal.data.clone());
        let first_index = self.core.last_index() + 1;
        let outcome = self.core.propose(payloads.collect());
        let batch: Vec<_> = self.proposals.drain(..count).collect();
        for (index, proposal) in (first_index..).zip(batch) {
            self.proposed(index, proposal, outcome);
        }
    }

    fn append_change(&mut self) {
        let Some(change) = self.changes.front().filter(|_| self.can_propose()) else {
            return;
        };
        let index = self.core.last_index() + 1;
        let outcome = self.core.propose_conf_change(change.proposal.data.clone());
        let is_early = matches!(
            outcome,
            Err(ProposalRejected::NoLeader
                | ProposalRejected::Transferring
                | ProposalRejected::PendingConfChange)
        );
        if !is_early && let Some(change) = self.changes.pop_front() {
            self.proposed(index, change, outcome);
        }
    }

    /// Records the result of a proposal: it is in the log at `index`, was forwarded to the leader,
    /// or was rejected.
    fn proposed(
        &mut self,
        index: u64,
        mut accepted: Accepted<W>,
        outcome: Result<(), ProposalRejected>,
    ) {
        let state = self.core.soft_state();
        if outcome.is_err() {
            self.rejected
                .push((accepted.proposal.waiter, RequestRejected::TooMany));
        } else if state.role == Role::Leader {
            accepted.repeat_until = None;
            self.pending.place((index, state.term), accepted);
        } else {
            accepted.repeat_until = Some(self.now + self.config.failover_ticks());
            self.pending
                .forward(state.term, self.core.binds_proposals(), accepted);
        }
    }

    /// Requests one read index for all readers since the last request.
    fn ask(&mut self) {
        if !self.new_readers.is_empty() && self.core.soft_state().leader != 0 {
            self.tickets += 1;
            let readers = std::mem::take(&mut self.new_readers);
            self.awaiting_read_index.push((self.tickets, readers));
            self.core.read_index(self.tickets);
        }
    }

    fn release_readers(&mut self) {
        let applied = self.applied;
        let is_due =
            |(index, _): &mut (u64, _)| *index <= applied || is_mutated(Mutation::ReadTooEarly);
        let due = self.confirmed.extract_if(.., is_due);
        let due = due.flat_map(|(_, readers)| readers);
        self.readers
            .extend(due.map(|reader| (reader.waiter, Ok(()))));
    }

    fn expire_readers(&mut self) {
        let now = self.now;
        let asked = self
            .awaiting_read_index
            .iter_mut()
            .chain(&mut self.confirmed);
        let waiting = asked.map(|(_, readers)| readers);
        for readers in waiting.chain([&mut self.new_readers]) {
            let late = readers.extract_if(.., |reader| reader.deadline <= now);
            self.readers
                .extend(late.map(|reader| (reader.waiter, Err(RequestRejected::TimedOut))));
        }
        self.awaiting_read_index
            .retain(|(_, readers)| !readers.is_empty());
        self.confirmed.retain(|(_, readers)| !readers.is_empty());
    }
}

/// The memory used by a proposal.
fn bytes(proposal: &Message) -> usize {
    let entry = |entry: &Entry| size_of::<Entry>() + entry.data.len();
    size_of::<Message>() + proposal.entries.iter().map(entry).sum::<usize>()
}

#[cfg(test)]
mod backpressure_tests;
#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod failover_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trio;
