//! [`Core`]: one member of a raft group, with inputs and outputs. See the parent module for the rules.
//!
//! Inputs change the adapter (`node.rs`) and the state of the extensions; [`Core::take_output`]
//! collects what follows. Each extension has its logic in `core/`, and its state in a file beside
//! this one. `docs/internals/protocol.md` has their safety arguments.
//!
//! This file decides which messages depend on a write, and [`Writes`] holds them until that write
//! is durable. `raft` is told that an entry is applied only once it is also durable here.

mod backpressure;
mod catch_up;
mod configuration;
mod disks;
mod failover;
mod invariants;
mod partner;
mod preference;
mod proposals;
mod single_member;
mod status;
mod succession;
mod wakeups;
mod witness;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use etcd_witness::is_witness;
use raft_proto::eraftpb::{
    ConfChange, ConfState, Entry, EntryType, HardState, Message, MessageType,
};

use super::conf_change::{self, ConfChangeRejected};
use super::config::Config;
use super::disks::{FollowerDisk, vote_ticks};
use super::failover::{Failover, HEAD_START_TICKS};
use super::lines::{LineKind, LineLevel, Lines};
use super::links::{Connectivity, Links};
use super::log::Log;
use super::node::RaftAdapter;
use super::output::{Output, Role, SoftState, Watermarks, Write};
use super::preference::Preference;
use super::reads::{self, Reads};
use super::rejected::ProposalRejected;
use super::restore::{self, CoreError, Restored};
use super::retention::Retention;
use super::succession::{EXTENSIONS_V1, FENCED, Succession};
use super::validate::{self, Rejected};
use super::witness::Witness;
use super::write_queue::{Deferred, WriteQueue};
use super::writes::{Writes, is_snapshot};
use etcd_base::mutation::{Mutation, is_mutated};

/// This member's attempts to become the leader.
#[derive(Default)]
struct Campaign {
    /// Number of campaigns started by this process; distinguishes election timeouts within a term.
    count: u64,
    /// Ticks for which a candidate still waits for the disks of the voters.
    vote_ticks: usize,
}

/// What a leader has requested from its own disk for followers that lag.
#[derive(Default)]
struct CatchUp {
    /// Members for which a snapshot is being created, and the lowest index that it can have.
    snapshots_asked: BTreeMap<u64, u64>,
    /// First entries of the ranges being read from disk.
    fetching: BTreeSet<u64>,
}

/// See the module `raft`.
pub struct Core {
    config: Config,
    node: RaftAdapter,
    lines: Lines,
    reads: Reads,
    failover: Failover,
    preference: Preference,
    succession: Succession,
    links: Links,
    /// `None`: the cluster has no witness.
    witness: Option<Box<Witness>>,
    writes: Writes,
    write_queue: WriteQueue,
    deferred: Option<Box<Deferred>>,
    /// Index of the latest snapshot that `raft` has restored, with its configuration.
    snapshot_index: u64,
    /// Committed entries that are not delivered yet; see [`Self::take_deliverable`].
    withheld: VecDeque<Entry>,
    /// The last index reported as applied; `raft` is told once it is durable too.
    applied: u64,
    /// The commit index when the configuration last changed. Members that it removed may have
    /// applied as much.
    shared_commit: u64,
    campaign: Campaign,
    /// Whether it gives up leadership as soon as possible.
    is_leaving: bool,
    catch_up: CatchUp,
    retention: Retention,
    announced: SoftState,
    watermarks: Watermarks,
}

impl Core {
    /// Starts a member from its state on disk.
    ///
    /// # Errors
    /// The parts of `restored` contradict each other, or the configuration is invalid.
    pub fn new(config: Config, restored: Restored) -> Result<Self, CoreError> {
        let hard_state = restore::check(&restored)?;
        let Restored {
            conf_state,
            applied,
            snapshot,
            entries,
            hard_state: on_disk,
        } = restored;
        let is_repeated = is_mutated(Mutation::ApplyTwice) && applied > snapshot.0;
        let delivered = applied - u64::from(is_repeated);
        let lines = Lines::new(config.id);
        lines.configuration(&conf_state);
        let log = Log::new((hard_state.clone(), conf_state.clone()), snapshot, &entries);
        let node = RaftAdapter::new(&config, delivered, log, &lines)?;
        let members: Vec<_> = conf_state
            .voters
            .iter()
            .map(|id| format!("{id:x}"))
            .collect();
        lines.push(
            LineLevel::Info,
            LineKind::General,
            format!(
                "newRaft {:x} [peers: [{}], term: {}, commit: {}, applied: {}, lastindex: {}, lastterm: {}]",
                config.id,
                members.join(","),
                hard_state.term,
                hard_state.commit,
                applied,
                node.last_index(),
                node.last_term(),
            ),
        );
        let mut core = Self {
            reads: Reads::new(config.id, config.seed),
            failover: Failover::default(),
            preference: Preference::default(),
            succession: Succession::default(),
            links: Links::default(),
            witness: None,
            watermarks: Watermarks {
                hard_state: hard_state.clone(),
                delivered: (delivered, node.term_at(delivered)),
            },
            node,
            lines,
            writes: Writes::new(hard_state.term, on_disk),
            write_queue: WriteQueue::new(&entries, applied),
            deferred: None,
            snapshot_index: 0,
            withheld: VecDeque::new(),
            applied,
            shared_commit: 0,
            campaign: Campaign::default(),
            is_leaving: false,
            catch_up: CatchUp::default(),
            retention: Retention::default(),
            announced: SoftState {
                term: hard_state.term,
                ..SoftState::default()
            },
            config,
        };
        core.settle_election_timeout();
        core.find_witness();
        core.expire_witness_additions();
        Ok(core)
    }

    /// Signals that one heartbeat interval has passed.
    pub fn tick(&mut self) {
        self.tick_timers();
        let view = self.read_view();
        self.reads.tick(&view, self.config.lag_ticks());
        self.settle_election_timeout();
        self.tick_followers();
        self.tick_disks();
        let is_stalled = self.tick_write_queue();
        self.preference.has_stalled |= is_stalled;
        if self.is_leaving || is_stalled {
            self.transfer_to_any();
        }
        self.links.tick(self.config.lag_ticks());
        self.tick_succession();
        self.tick_preference();
        self.tick_failover();
        self.tick_witness();
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    /// The message was rejected; [`Rejected::is_malformed`] distinguishes a faulty peer from a late
    /// message.
    pub fn step(&mut self, mut message: Message) -> Result<(), Rejected> {
        // Validation clears it, because `raft` would reject votes by it.
        let priority = message.priority;
        validate::validate(&mut message, &self.validation_view())?;
        if !self.hears(&mut message) {
            return Ok(());
        }
        self.check_history(&message)?;
        self.step_unchecked(message, priority)
    }

    /// Rejects entries and snapshots of a leader that lacks committed entries. `raft` would
    /// acknowledge the former as its own, and replace this member's data with the latter.
    fn check_history(&self, message: &Message) -> Result<(), Rejected> {
        let snapshot = message.get_snapshot().get_metadata();
        let previous = match message.get_msg_type() {
            // A deposed leader may have other entries.
            _ if message.term < self.node.term() => return Ok(()),
            MessageType::MsgAppend => (message.index, message.log_term),
            MessageType::MsgSnapshot => (snapshot.index, snapshot.term),
            _ => return Ok(()),
        };
        let committed = self.node.committed();
        let contradicts = |&(index, term): &(u64, u64)| match self.node.term_at(index) {
            0 => term > self.node.term_at(committed),
            own => term != own,
        };
        let entries = message.entries.iter().map(|it| (it.index, it.term));
        let mut shared = std::iter::once(previous)
            .chain(entries)
            .take_while(|(index, _)| *index <= committed);
        match shared.find(contradicts) {
            Some((index, _)) => Err(Rejected::Diverged {
                leader: message.from,
                index,
            }),
            None => self.check_sender(message),
        }
    }

    fn step_unchecked(&mut self, mut message: Message, priority: i64) -> Result<(), Rejected> {
        let is_leader = self.node.role() == Role::Leader;
        let kind = message.get_msg_type();
        if is_leader && kind == MessageType::MsgReadIndex && message.from == self.config.id {
            // Sent as a follower and forwarded back to this member, which now leads and has already
            // requeued the round.
            return Ok(());
        }
        if is_leader && kind == MessageType::MsgReadIndex {
            let view = self.read_view();
            let is_quorum = self.is_quorum_with(message.from);
            self.reads.ask_for_follower(message, is_quorum, &view);
            return Ok(());
        }
        if kind == MessageType::MsgPropose {
            if self.is_void(&message) {
                return Err(Rejected::NotLeader);
            }
            message.term = 0;
            self.can_propose().map_err(Rejected::Proposal)?;
            if self.leads_with_full_write_queue() {
                return Err(Rejected::Proposal(ProposalRejected::TooLarge));
            }
            if self.is_stranding(&message) {
                return Err(Rejected::Proposal(ProposalRejected::Transferring));
            }
        }
        if is_heartbeat_or_response(kind) && self.node.is_member(message.from) {
            self.links
                .report(message.from, std::mem::take(&mut message.undialable));
        }
        if !self.observe_features(&message) {
            return Ok(());
        }
        self.break_tie(&message);
        if !self.screen(&message, priority) {
            return Ok(());
        }
        let from = message.from;
        let has_backpressure = message.features & EXTENSIONS_V1 != 0;
        let is_from_follower = is_leader
            && is_response_to_leader(kind)
            && message.term == self.node.term()
            && self.node.is_member(from);
        // A fenced follower counts as silent, so the witness stays engaged and leadership stays
        // here.
        if is_from_follower && (message.features & FENCED == 0 || self.is_fenced()) {
            self.preference.heard(message.term, from, priority);
        }
        let is_vote = matches!(
            kind,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        let result = if is_vote && self.has_lost_leader() {
            self.node.step_without_lease(message)
        } else if self.must_defer(&message) {
            self.defer(message)
        } else if self.is_commit_notification(&message) {
            let stepped = self.node.step(message);
            self.node.drop_last_message_if(|it| {
                it.get_msg_type() == MessageType::MsgAppendResponse && !it.reject
            });
            stepped
        } else {
            self.node.step(message)
        };
        if kind == MessageType::MsgSnapshot {
            if let Some(index) = self.node.restored_snapshot() {
                self.snapshot_index = index;
            }
            self.find_witness();
        }
        if is_from_follower {
            self.observe_follower(from, has_backpressure);
        }
        self.settle_election_timeout();
        result
    }

    /// Whether this leader and another member are a quorum, and no membership change is in
    /// progress.
    fn is_quorum_with(&self, other: u64) -> bool {
        let node = &self.node;
        (node.is_quorum([node.id(), other]) && !node.has_pending_conf())
            || is_mutated(Mutation::TwoAreQuorum)
    }

    /// Whether the snapshot at `index`, which was just stepped, replaces log and state. Otherwise
    /// this member already has its contents.
    #[must_use]
    pub fn takes_snapshot(&self, index: u64) -> bool {
        self.node.restored_snapshot() == Some(index)
    }

    /// Requests the index that a linearizable read must wait for. The ticket is returned once in
    /// `Output::reads`. It stays pending while there is no leader; timeouts are up to the caller.
    pub fn read_index(&mut self, ticket: u64) {
        let view = self.read_view();
        self.reads.ask(ticket, &view);
    }

    /// Confirms that writes up to and including this number are on disk.
    pub fn persisted(&mut self, number: u64) {
        if !self.writes.awaits(number) {
            return;
        }
        let is_idle = cfg!(debug_assertions) && !self.awaits_persisted() && !self.has_output();
        self.campaign.vote_ticks = vote_ticks(self.writes.age_ticks(), &self.config);
        self.writes.complete(number);
        // Later outputs without a write do not depend on the disk.
        let settled = if self.writes.is_idle() {
            u64::MAX
        } else {
            number
        };
        self.node.on_persisted(settled);
        self.write_queue.unpersisted.release_through(number);
        self.settle_applied();
        self.request_pre_votes();
        debug_assert!(!is_idle || !self.has_output(), "the write was not awaited");
    }

    /// Confirms that the state machine has applied entries up to and including this index.
    pub fn applied(&mut self, index: u64) {
        self.applied = self.applied.max(index);
        self.write_queue.unapplied.release_through(index);
        self.settle_applied();
    }

    /// Applies a committed configuration change that the state machine has accepted. Returns the
    /// new configuration.
    ///
    /// # Errors
    /// The change is invalid; the configuration is unchanged.
    pub fn apply_conf_change(
        &mut self,
        change: &ConfChange,
    ) -> Result<ConfState, ConfChangeRejected> {
        conf_change::check(change)?;
        if !conf_change::concerns_raft(change) {
            return Ok(self.conf_state());
        }
        let leader = self.node.leader();
        let has_known_leader = self.node.is_member(leader);
        let conf_state = self
            .node
            .apply_conf_change(change)
            .map_err(|error| ConfChangeRejected::Contradiction(error.to_string()))?;
        if has_known_leader && !self.node.is_member(leader) {
            self.suspect_removed_leader();
        }
        self.lines.configuration(&conf_state);
        self.find_witness();
        self.expire_witness_additions();
        self.shared_commit = self.node.committed();
        self.catch_up
            .snapshots_asked
            .retain(|&id, _| self.node.is_member(id));
        let node = &mut self.node;
        if !node.is_promotable() && node.role() != Role::Follower {
            // `raft` would continue to lead and panic at the next commit because it has no progress
            // of its own. Notify the others of this commit, then step down.
            node.send_heartbeats();
            let term = node.term();
            node.step_down(term);
            self.settle_election_timeout();
        }
        Ok(conf_state)
    }

    /// Transfers leadership to a voter, whoever leads now. Gives up after an election timeout.
    pub fn transfer_leader(&mut self, to: u64) {
        if !is_witness(to) {
            self.node.transfer_leader(to);
        }
    }

    /// Moves leadership to another member: the best one if this member leads, otherwise this one if
    /// it is fit to lead.
    pub fn request_leadership_transfer(&mut self) {
        if self.node.role() == Role::Leader {
            self.transfer_to_any();
        } else if self.is_fit_to_lead() {
            self.node.transfer_leader(self.config.id);
        }
    }

    /// Prepares for shutdown: if this member leads, it transfers leadership as soon as there is a
    /// suitable successor.
    pub fn leave(&mut self) {
        self.is_leaving = true;
        self.transfer_to_any();
    }

    /// Skips most of an election timeout unless there is a leader. Members that start together need
    /// not wait for one.
    pub fn fast_forward_election(&mut self) {
        let node = &mut self.node;
        if node.role() == Role::Follower && node.leader() == 0 {
            let passed = self.config.election_ticks.saturating_sub(2);
            node.set_election_elapsed(node.election_elapsed().max(passed));
        }
    }

    /// Whether this member is a learner.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        let node = &self.node;
        node.is_learner(node.id())
    }

    /// Reports that a message to this member could not be sent.
    pub fn report_unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
        // The wait for it says nothing about its disk.
        if let Some(follower) = self.retention.followers.get_mut(&id) {
            follower.disk = FollowerDisk::default();
        }
    }

    /// Reports the state of this member's connections.
    pub fn report_connectivity(&mut self, connectivity: Connectivity) {
        self.links.own = connectivity;
    }

    /// Number of writes not yet on disk.
    #[must_use]
    pub(crate) fn writes_in_flight(&self) -> usize {
        self.writes.in_flight()
    }

    /// Campaigns immediately if there is no other voter: a single-member cluster need not wait for
    /// a timeout.
    pub(crate) fn lead_if_alone(&mut self) {
        if !self.node.is_promotable() || !self.node.has_single_voter() {
            return;
        }
        self.lines.leads_alone();
        for _ in 0..2 * self.config.election_ticks {
            if self.node.role() != Role::Leader {
                self.tick();
            }
        }
    }

    /// Whether this member leads and has applied an entry of its term. Its state then includes
    /// everything acknowledged before its term, including by itself before a restart.
    #[must_use]
    pub fn has_applied_own_term(&self) -> bool {
        let node = &self.node;
        node.role() == Role::Leader && self.term_at(node.applied()) == Some(node.term())
    }

    /// Whether [`Core::take_output`] would return anything.
    #[must_use]
    pub fn has_output(&self) -> bool {
        let view = self.read_view();
        self.node.has_ready()
            || self.writes.has_output()
            || self.withheld.front().is_some_and(|it| self.can_deliver(it))
            || self.can_resume()
            || (self.witness.as_ref()).is_some_and(|it| it.may_send(self.node.term()))
            || self.reads.has_ready()
            || self.reads.can_open(&view)
            || self.node.log().has_requests()
            || !self.lines.is_empty()
    }

    /// Collects the work caused by inputs since the last call.
    pub fn take_output(&mut self) -> Output {
        self.resume_appends();
        self.observe_own_election();
        self.open_reads();
        self.speak_for_witness();
        let mut output = Output {
            witness: self.take_witness_request(),
            messages: self.writes.take_released(),
            install: self.writes.take_install(),
            ..Output::default()
        };
        if self.node.has_ready() {
            self.take_ready(&mut output);
        } else {
            output.committed = self.take_deliverable(Vec::new());
        }
        if let Some(write) = &output.write {
            self.write_queue.add(write);
        }
        let view = self.read_view();
        self.reads.settle(&view);
        output.reads = self.reads.take_ready();
        let (from, term) = (self.config.id, view.term);
        let mut responses = self.reads.take_responses();
        responses.retain(|response| !self.reveals_commit(response));
        let responses = responses.into_iter();
        let responses = responses.map(|response| Message {
            from,
            term,
            ..response
        });
        if self.must_hide_commit(&output) {
            self.writes
                .send_after(responses.collect(), &mut output.messages);
        } else {
            output.messages.extend(responses);
        }
        output.state = self.announce();
        for id in self.node.log_mut().take_snapshots_wanted() {
            if !is_witness(id) && !self.catch_up.snapshots_asked.contains_key(&id) {
                self.catch_up
                    .snapshots_asked
                    .insert(id, self.node.applied());
                output.snapshots_wanted.push(id);
            }
        }
        self.expire_entries();
        self.node.limit_windows();
        if self.node.log_mut().take_entries_wanted() {
            output.fetches = self.fetches();
        }
        self.evict_entries();
        output.lines = self.lines.take();
        self.assert_invariants(&output);
        output
    }

    /// Index of the last entry.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.node.last_index()
    }

    /// The current term, role and leader.
    #[must_use]
    pub fn soft_state(&self) -> SoftState {
        let node = &self.node;
        SoftState {
            term: node.term(),
            role: node.role(),
            leader: node.leader(),
        }
    }

    /// The current term, vote and commit index, to be written last in an orderly shutdown.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.node.hard_state()
    }

    /// The members as of the last applied change, sorted by ID.
    #[must_use]
    pub fn conf_state(&self) -> ConfState {
        self.node.conf_state()
    }

    /// The term of an entry in the log, or of the one before the first.
    #[must_use]
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.node.log().term_at(index)
    }

    fn take_ready(&mut self, output: &mut Output) {
        let ready = self.node.take_ready();
        let (number, snapshot, entries) = (ready.number, ready.snapshot, ready.entries);
        // A changed commit index alone is not worth a write, unless it commits a configuration
        // change: if the members that saw it committed forgot that, they would need the removed
        // members to learn it again.
        let commits_members = ready.committed.iter().any(is_conf_change);
        if snapshot.is_some() {
            self.withheld.clear();
        }
        output.committed = self.take_deliverable(ready.committed);
        let view = self.read_view();
        for state in ready.reads {
            self.reads.confirm(&state.request_ctx, state.index, &view);
        }
        let mut late = self.sort_messages(ready.messages, output);
        if let Some(snapshot) = &snapshot {
            self.lines
                .configuration(snapshot.get_metadata().get_conf_state());
        }
        let must_write = ready.must_sync
            || commits_members
            || (self.must_hide_commit(output)
                && self.writes.latest().commit < self.node.committed());

        if must_write {
            let mut hard_state = self.node.hard_state();
            let has_changed = hard_state != *self.writes.latest();
            let snapshot_index = snapshot.as_ref().map(|it| it.get_metadata().index);
            self.writes.begin(number, &hard_state, snapshot_index);
            if is_mutated(Mutation::ForgetVote) {
                hard_state.vote = 0;
            }
            output.write = Some(Write {
                number,
                snapshot,
                entries,
                hard_state: has_changed.then_some(hard_state),
                // A snapshot can only be sent with its database, which the owner adds to messages
                // of outputs.
                messages: if late.iter().any(is_snapshot) {
                    Vec::new()
                } else {
                    std::mem::take(&mut late)
                },
            });
        }
        if self.writes.is_idle() {
            self.node.on_persisted(number);
        }
        self.writes.send_after(late, &mut output.messages);
    }

    /// Puts messages that may be sent immediately into the output and returns those that depend on
    /// the disk.
    fn sort_messages(&mut self, messages: Vec<Message>, output: &mut Output) -> Vec<Message> {
        let mut late = Vec::new();
        let must_hide_commit = self.must_hide_commit(output);
        // `raft` distinguishes the two kinds by role; what each message promises is a more precise
        // criterion.
        for mut message in messages {
            // Those for a witness that has just been removed.
            if is_witness(message.to) || !self.add_features(&mut message) {
                continue;
            }
            if self.reveals_commit(&message) {
                continue;
            }
            self.observe_append(&message);
            if self.is_fenced() {
                message.features |= FENCED;
            }
            let kind = message.get_msg_type();
            if is_heartbeat_or_response(kind) {
                message.undialable.clone_from(&self.links.own.undialable);
            }
            if is_response_to_leader(kind) || kind == MessageType::MsgRequestPreVote {
                message.priority = self.advertised_priority();
            }
            let is_safe = !must_hide_commit && can_send(&message, self.writes.persisted_term());
            if is_safe || is_mutated(Mutation::SendBeforeSync) {
                output.messages.push(message);
            } else {
                late.push(message);
            }
        }
        late
    }

    fn open_reads(&mut self) {
        let view = self.read_view();
        while let Some(context) = self.reads.open(&view) {
            self.node.read_index(context.to_vec());
        }
    }

    fn announce(&mut self) -> Option<SoftState> {
        let now = self.soft_state();
        let before = std::mem::replace(&mut self.announced, now);
        if now.leader != before.leader {
            self.lines.leader(before.leader, now.leader, now.term);
            self.observe_leader();
        }
        (now != before).then_some(now)
    }

    /// Whether this member could win an election without causing a panic in `raft`: everything it
    /// has promised or will promise is on disk, and the log reaches back to the applied index.
    fn can_campaign(&self) -> bool {
        let node = &self.node;
        self.writes.is_idle()
            && node.persisted() == node.last_index()
            && node.applied() + 1 >= node.first_index()
    }

    fn settle_applied(&mut self) {
        let node = &self.node;
        let applied = self.applied.min(node.committed()).min(node.persisted());
        if applied > node.applied() {
            self.node.advance_apply_to(applied);
            self.expire_witness_additions();
        }
    }

    /// `raft` picks a random timeout whenever its role changes; replace it before it is used.
    fn settle_election_timeout(&mut self) {
        let (config, node) = (&self.config, &self.node);
        let mut ticks = config.election_timeout_ticks(node.term(), self.campaign.count);
        if config.pre_vote && node.leader() != 0 {
            let earliest = config.election_ticks + HEAD_START_TICKS;
            ticks = ticks.max(earliest.min(2 * config.election_ticks - 1));
        }
        self.node.set_election_timeout(ticks);
    }

    fn read_view(&self) -> reads::View {
        let node = &self.node;
        let is_leader = node.role() == Role::Leader;
        reads::View {
            term: node.term(),
            leader: node.leader(),
            is_leader,
            committed_in_term: is_leader && node.has_committed_in_term(),
            is_single_voter: node.has_single_voter() || is_mutated(Mutation::SkipReadQuorum),
            committed: node.committed(),
            last_index: node.last_index(),
        }
    }

    fn validation_view(&self) -> validate::View {
        let node = &self.node;
        validate::View {
            id: node.id(),
            role: node.role(),
            term: node.term(),
            leader: node.leader(),
            last_index: node.last_index(),
            committed: (node.committed(), node.term_at(node.committed())),
            can_campaign: self.can_campaign(),
        }
    }
}

fn is_response_to_leader(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse
    )
}

fn is_heartbeat_or_response(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
    )
}

fn is_conf_change(entry: &Entry) -> bool {
    entry.entry_type == EntryType::EntryConfChange as i32
}

/// Whether a message promises nothing that is not on disk yet.
fn can_send(message: &Message, persisted_term: u64) -> bool {
    match message.get_msg_type() {
        MessageType::MsgHeartbeatResponse
        | MessageType::MsgPropose
        | MessageType::MsgReadIndex
        | MessageType::MsgTransferLeader => true,
        // Messages of a leader are valid once its term is durable. Usually it was before the votes
        // arrived. A sole voter, however, wins as it votes for itself, and if its entries reached a
        // learner before that vote is on disk, a crash could let it use the same term again.
        MessageType::MsgAppend
        | MessageType::MsgHeartbeat
        | MessageType::MsgSnapshot
        | MessageType::MsgTimeoutNow
        | MessageType::MsgReadIndexResp => message.term <= persisted_term,
        // Votes, vote requests and acknowledgements.
        _ => false,
    }
}

#[cfg(test)]
mod tests;
