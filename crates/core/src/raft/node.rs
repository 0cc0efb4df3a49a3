//! [`RaftAdapter`]: wraps the `raft` crate's `RawNode`, and is the only code that accesses its
//! internals.
//!
//! Many of them are public but undocumented. `node/tests.rs` has a test for each assumption about
//! them.

mod replication;

use ::raft::{GetEntriesContext, RawNode, ReadState, SnapshotStatus};
use raft_proto::eraftpb::{ConfChange, ConfState, Entry, HardState, Message, Snapshot};

use super::config::Config;
use super::lines::Lines;
use super::log::{ENTRY_OVERHEAD_BYTES, Log};
use super::output::{ProgressState, Role};
use super::rejected::ProposalRejected;
use super::restore::CoreError;
use super::validate::Rejected;

const SLOW_LINK_APPEND_BYTES_MAX: u64 = 64 << 10;

/// The replication state of a member. Only meaningful on a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) state: ProgressState,
    pub(super) matched: u64,
    pub(super) next: u64,
    pub(super) pending_snapshot: u64,
    pub(super) recent_active: bool,
    pub(super) is_paused: bool,
}

impl Progress {
    fn of(progress: &::raft::Progress) -> Self {
        Self {
            state: progress.state,
            matched: progress.matched,
            next: progress.next_idx,
            pending_snapshot: progress.pending_snapshot,
            recent_active: progress.recent_active,
            is_paused: progress.is_paused(),
        }
    }
}

/// Work from `raft`. The snapshot and the entries are already in the [`Log`].
#[derive(Default)]
pub(super) struct Ready {
    /// For [`RaftAdapter::on_persisted`].
    pub(super) number: u64,
    pub(super) must_sync: bool,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) entries: Vec<Entry>,
    pub(super) committed: Vec<Entry>,
    pub(super) reads: Vec<ReadState>,
    /// Includes those that must wait for a write.
    pub(super) messages: Vec<Message>,
}

/// See the module documentation.
pub(super) struct RaftAdapter {
    raw: RawNode<Log>,
    /// Number of the latest [`Ready`].
    newest: u64,
    /// Whether that is not reported as persisted yet.
    is_writing: bool,
    /// The unpersisted writes that replace entries: their numbers, and the first index that each
    /// changes.
    overwrites: Vec<(u64, u64)>,
    /// The paused followers that got another append since the last tick.
    retried: Vec<u64>,
    inflight_messages_max: usize,
}

impl RaftAdapter {
    pub(super) fn new(
        config: &Config,
        applied: u64,
        log: Log,
        lines: &Lines,
    ) -> Result<Self, CoreError> {
        let config = config.to_raft(applied);
        config
            .validate()
            .map_err(|error| CoreError::Config(error.to_string()))?;
        let raw = RawNode::new(&config, log, &lines.logger())
            .map_err(|error| CoreError::Raft(error.to_string()))?;
        Ok(Self {
            raw,
            newest: 0,
            is_writing: false,
            overwrites: Vec::new(),
            retried: Vec::new(),
            inflight_messages_max: config.max_inflight_msgs,
        })
    }

    pub(super) fn id(&self) -> u64 {
        self.raw.raft.id
    }

    pub(super) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub(super) fn vote(&self) -> u64 {
        self.raw.raft.vote
    }

    pub(super) fn role(&self) -> Role {
        self.raw.raft.state
    }

    pub(super) fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    pub(super) fn transferee(&self) -> Option<u64> {
        self.raw.raft.lead_transferee
    }

    pub(super) fn hard_state(&self) -> HardState {
        self.raw.raft.hard_state()
    }

    pub(super) fn election_elapsed(&self) -> usize {
        self.raw.raft.election_elapsed
    }

    pub(super) fn set_election_elapsed(&mut self, ticks: usize) {
        self.raw.raft.election_elapsed = ticks;
    }

    pub(super) fn election_timeout(&self) -> usize {
        self.raw.raft.randomized_election_timeout()
    }

    /// Holds until the role or the term changes.
    pub(super) fn set_election_timeout(&mut self, ticks: usize) {
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    /// The log as of the latest [`Ready`]. The other methods include later changes.
    pub(super) fn log(&self) -> &Log {
        self.raw.store()
    }

    pub(super) fn log_mut(&mut self) -> &mut Log {
        self.raw.mut_store()
    }

    pub(super) fn first_index(&self) -> u64 {
        self.raw.raft.raft_log.first_index()
    }

    pub(super) fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    pub(super) fn last_term(&self) -> u64 {
        self.raw.raft.raft_log.last_term()
    }

    /// 0 outside the log.
    pub(super) fn term_at(&self, index: u64) -> u64 {
        self.raw.raft.raft_log.term(index).unwrap_or(0)
    }

    pub(super) fn committed(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub(super) fn persisted(&self) -> u64 {
        self.raw.raft.raft_log.persisted
    }

    pub(super) fn applied(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    pub(super) fn has_committed_in_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    /// `None` while a snapshot is not applied.
    pub(super) fn unapplied_entries(&self) -> Option<Vec<Entry>> {
        let context = GetEntriesContext::empty(false);
        self.raw
            .raft
            .raft_log
            .entries(self.applied() + 1, None, context)
            .ok()
    }

    /// Approximate memory used by the entries of the next [`Ready`].
    pub(super) fn unstable_bytes(&self) -> u64 {
        let unstable = &self.raw.raft.raft_log.unstable;
        unstable.entries_size as u64 + unstable.entries.len() as u64 * ENTRY_OVERHEAD_BYTES
    }

    /// The index of the snapshot in the next [`Ready`].
    pub(super) fn restored_snapshot(&self) -> Option<u64> {
        self.raw.snap().map(|it| it.get_metadata().index)
    }

    /// Sorted by ID.
    pub(super) fn conf_state(&self) -> ConfState {
        let mut conf_state = self.raw.raft.prs().conf().to_conf_state();
        conf_state.voters.sort_unstable();
        conf_state.learners.sort_unstable();
        conf_state
    }

    /// Voters and learners.
    pub(super) fn members(&self) -> impl ExactSizeIterator<Item = (u64, Progress)> {
        self.raw
            .raft
            .prs()
            .iter()
            .map(|(id, it)| (*id, Progress::of(it)))
    }

    pub(super) fn progress(&self, id: u64) -> Option<Progress> {
        self.raw.raft.prs().get(id).map(Progress::of)
    }

    pub(super) fn is_member(&self, id: u64) -> bool {
        self.raw.raft.prs().get(id).is_some()
    }

    pub(super) fn is_voter(&self, id: u64) -> bool {
        self.raw.raft.prs().conf().voters().contains(id)
    }

    pub(super) fn is_learner(&self, id: u64) -> bool {
        self.raw.raft.prs().conf().learners().contains(&id)
    }

    /// Whether this member is a voter.
    pub(super) fn is_promotable(&self) -> bool {
        self.raw.raft.promotable()
    }

    pub(super) fn has_single_voter(&self) -> bool {
        self.raw.raft.prs().is_singleton()
    }

    pub(super) fn is_quorum(&self, ids: impl IntoIterator<Item = u64>) -> bool {
        self.raw.raft.prs().has_quorum(&ids.into_iter().collect())
    }

    /// Whether a leader's log may contain a configuration change that is not applied.
    pub(super) fn has_pending_conf(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    pub(super) fn apply_conf_change(&mut self, change: &ConfChange) -> ::raft::Result<ConfState> {
        self.raw.apply_conf_change(change)
    }

    pub(super) fn tick(&mut self) {
        self.retried.clear();
        self.raw.tick();
    }

    pub(super) fn step_down(&mut self, term: u64) {
        self.raw.raft.become_follower(term, 0);
    }

    pub(super) fn transfer_leader(&mut self, to: u64) {
        self.raw.transfer_leader(to);
    }

    pub(super) fn abort_leader_transfer(&mut self) {
        self.raw.raft.abort_leader_transfer();
    }

    pub(super) fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    pub(super) fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// The entry must be committed and persisted.
    pub(super) fn advance_apply_to(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
    }

    pub(super) fn send_heartbeats(&mut self) {
        self.raw.ping();
    }

    pub(super) fn send_append(&mut self, to: u64) {
        self.raw.raft.send_append(to);
    }

    /// Queues messages unchanged, in order with those of `raft`.
    pub(super) fn send(&mut self, messages: impl IntoIterator<Item = Message>) {
        self.raw.raft.msgs.extend(messages);
    }

    /// Drops the latest queued message, which after an append is the response. Returns whether it
    /// did.
    pub(super) fn drop_last_message_if(
        &mut self,
        is_unwanted: impl FnOnce(&Message) -> bool,
    ) -> bool {
        self.raw.raft.msgs.pop_if(|it| is_unwanted(it)).is_some()
    }

    pub(super) fn take_messages_to(&mut self, id: u64) -> Vec<Message> {
        self.raw
            .raft
            .msgs
            .extract_if(.., |it| it.to == id)
            .collect()
    }

    pub(super) fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    /// Processes a validated message.
    pub(super) fn step(&mut self, message: Message) -> Result<(), Rejected> {
        let from = message.from;
        self.step_corrected(message).map_err(|error| match error {
            ::raft::Error::StepPeerNotFound => Rejected::NotMember(from),
            ::raft::Error::ProposalDropped => Rejected::Proposal(ProposalRejected::TooLarge),
            error => Rejected::Raft(error.to_string()),
        })
    }

    /// Processes a vote request even within an election timeout of the leader's last message.
    pub(super) fn step_without_lease(&mut self, message: Message) -> Result<(), Rejected> {
        self.raw.raft.check_quorum = false;
        let result = self.step(message);
        self.raw.raft.check_quorum = true;
        result
    }

    /// Campaigns with the grants of a pre-vote round that is already won. Does nothing while a
    /// membership change is committed but not applied.
    pub(super) fn campaign(&mut self, grants: impl Iterator<Item = Message>) {
        let queued = self.raw.raft.msgs.len();
        let _ = self.raw.campaign();
        if self.role() == Role::PreCandidate {
            self.raw.raft.msgs.truncate(queued);
            for grant in grants {
                let _ = self.raw.step(grant);
            }
        }
    }

    pub(super) fn report_snapshot(&mut self, id: u64, is_delivered: bool) {
        let status = if is_delivered {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.raw.report_snapshot(id, status);
    }

    /// Sends a snapshot if the member needs one. Returns whether it did.
    pub(super) fn send_snapshot(&mut self, to: u64, snapshot: Snapshot) -> bool {
        let progress = self.raw.raft.mut_prs().get_mut(to);
        let Some(progress) = progress.filter(|it| it.state != ProgressState::Snapshot) else {
            return false;
        };
        progress.resume();
        self.log_mut().offer(to, snapshot);
        self.send_append(to);
        self.log_mut().withdraw()
    }

    /// Makes a follower's progress visible within an election timeout even on a slow link, or ends
    /// that: appends are small.
    pub(super) fn expect_slow_links(&mut self, is_expected: bool, config: &Config) {
        self.raw.raft.max_msg_size = if is_expected {
            config.message_bytes_max.min(SLOW_LINK_APPEND_BYTES_MAX)
        } else {
            config.message_bytes_max
        };
    }

    /// For the rest of the term, the member gets heartbeats but no entries or snapshots. Its
    /// acknowledgements still count.
    pub(super) fn stop_replication(&mut self, id: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(id)
            && progress.state != ProgressState::Snapshot
        {
            progress.become_snapshot(u64::MAX);
        }
    }

    pub(super) fn take_ready(&mut self) -> Ready {
        let messages = std::mem::take(&mut self.raw.raft.msgs);
        let reads = std::mem::take(&mut self.raw.raft.read_states);
        // `raft` keeps a record of each of its own until the disk has caught up.
        if self.is_writing && !self.raw.has_ready() {
            return Ready {
                number: self.newest,
                reads,
                messages,
                ..Ready::default()
            };
        }
        let mut raw = self.raw.ready();
        (self.newest, self.is_writing) = (raw.number(), true);
        let ready = Ready {
            number: raw.number(),
            must_sync: raw.must_sync(),
            snapshot: (!raw.snapshot().is_empty()).then(|| raw.snapshot().clone()),
            entries: raw.take_entries(),
            committed: raw.take_committed_entries(),
            reads,
            messages,
        };
        let first = self
            .restored_snapshot()
            .or(ready.entries.first().map(|it| it.index));
        if let Some(first) =
            first.filter(|it| ready.snapshot.is_some() || *it <= self.log().last_index())
        {
            self.overwrites.push((ready.number, first));
        }
        if let Some(snapshot) = &ready.snapshot {
            let metadata = snapshot.get_metadata();
            self.log_mut().restore(metadata.index, metadata.term);
        }
        self.log_mut().append(&ready.entries);
        self.raw.advance_append_async(raw);
        ready
    }

    /// Confirms that every [`Ready`] up to this number is on disk.
    pub(super) fn on_persisted(&mut self, number: u64) {
        self.raw.on_persist_ready(number);
        self.is_writing = number < self.newest;
        // `raft` only compares index and term, which also match if an entry was replaced and then
        // brought back.
        self.overwrites.retain(|(write, _)| *write > number);
        let log = &mut self.raw.raft.raft_log;
        for (_, first) in &self.overwrites {
            log.persisted = log.persisted.min(first - 1);
        }
    }
}

#[cfg(test)]
mod tests;
