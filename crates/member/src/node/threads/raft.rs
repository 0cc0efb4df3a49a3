//! The `raft` stage: adds a clock and queues to `raft::Driver`. It does no I/O and only waits for
//! its inbox and the next tick.

mod held_writes;
mod slow_reads;
pub(crate) mod status;
pub(crate) mod wakeup;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use crate::node::disk_space::DiskSpace;
use crate::node::error::NodeError;
use crate::node::host::Host;
use crate::node::messages::{ApplyInput, RaftDriver, RaftInput, ReadResponder, Waiter, WalTask};
use crate::node::observer::Observer;
use crate::node::queue::{OrderedOutbox, Receiver, Sender};
use crate::node::settings::Settings;
use crate::node::startup::lines;
use crate::node::startup::state::Received;
use crate::node::threads::heartbeats::Heartbeats;
use crate::node::threads::raft::held_writes::HeldWrites;
use crate::node::threads::raft::slow_reads::SlowReads;
use crate::node::threads::raft::status::Role;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use etcd_accounting::CallStage;
use etcd_base::failpoint;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::{Message, MessageType};
use etcd_base::types::{BoxError, MemberId};
use etcd_core::machine::Fatal;
use etcd_core::membership::Membership;
use etcd_core::raft::{
    Actions, Fetch, LineKind, LineLevel, LogLine, Rejected, RequestRejected, SoftState, Space,
    WitnessRequest, WitnessStatus,
};
use etcd_platform::metrics;

/// Maximum number of inputs processed before collecting raft's actions.
const INPUTS_PER_ROUND_MAX: usize = 512;

/// What the stage uses besides the queues of other stages.
pub(crate) struct RaftContext {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) tick: Duration,
    /// The stage's own queue.
    pub(crate) raft: Sender<RaftInput>,
    /// Members that need a snapshot, for the task that creates it.
    pub(crate) snapshots_wanted: mpsc::UnboundedSender<u64>,
    /// Raft has at most one request per witness in progress.
    pub(crate) witness_requests: mpsc::UnboundedSender<WitnessRequest>,
}

pub(crate) struct RaftStage {
    pub(crate) driver: RaftDriver,
    pub(crate) inputs: Receiver<RaftInput>,
    fetches: OrderedOutbox<Fetch>,
    wal: OrderedOutbox<WalTask>,
    /// Committed entries and snapshots share this queue, so they reach the state machine in order.
    apply: OrderedOutbox<ApplyInput>,
    observer: Arc<Observer>,
    context: RaftContext,
    next_tick: Instant,
    /// The applied membership that raft was last given.
    membership: Arc<Membership>,
    /// A snapshot that raft has accepted, until the log has recorded it.
    received: Option<Box<Received>>,
    /// Members for which raft is about to return a snapshot message.
    offered: Vec<(u64, oneshot::Sender<Message>)>,
    heartbeats: Heartbeats,
    slow_reads: SlowReads,
    /// Writes that are paused while a member is drained.
    held_writes: Option<HeldWrites>,
    /// Ticks since the last append or heartbeat of the leader.
    silent_ticks: usize,
    /// The witness status that was last published.
    witness: Option<WitnessStatus>,
}

impl PipelineStage for RaftStage {
    fn step(&mut self) -> Stepped {
        if self.context.raft.has_ended() {
            let is_flushed = self.wal.flush() & self.apply.flush();
            return Ok(if is_flushed {
                Next::Stopped
            } else {
                Next::Retry
            });
        }
        // Detect a pause of the process before taking inputs, so that the pause does not count
        // against their deadlines.
        self.notice_pause(self.observer.clock.now());
        if !self.drain()? {
            // The unsent messages can be dropped: their contents are either unacknowledged or
            // already in the WAL.
            self.inputs.close();
            self.wal.finish(WalTask::Stop);
            self.apply.finish(ApplyInput::Stop);
            return Ok(Next::Now);
        }
        let now = self.observer.clock.now();
        self.tick(now);
        if self
            .held_writes
            .as_ref()
            .is_some_and(|held| held.is_over(now))
        {
            self.release_writes()?;
        }
        let is_behind = self.act()?;
        self.observer
            .raft_status
            .rounds
            .fetch_add(1, Ordering::Relaxed);
        Ok(if is_behind {
            Next::Now
        } else {
            Next::Input(Some(self.next_tick))
        })
    }

    fn wait(&mut self, deadline: Option<Instant>) {
        self.inputs.wait(deadline);
    }
}

impl RaftStage {
    pub(crate) fn new(
        driver: RaftDriver,
        inputs: Receiver<RaftInput>,
        wal: Sender<WalTask>,
        apply: Sender<ApplyInput>,
        fetches: Sender<Fetch>,
        observer: Arc<Observer>,
        context: RaftContext,
    ) -> Self {
        let membership = observer.published.load().membership.clone();
        let mut this = Self {
            driver,
            inputs,
            fetches: OrderedOutbox::new(fetches),
            wal: OrderedOutbox::new(wal),
            apply: OrderedOutbox::new(apply),
            next_tick: observer.clock.now() + context.tick,
            membership,
            observer,
            context,
            received: None,
            offered: Vec::new(),
            heartbeats: Heartbeats::default(),
            slow_reads: SlowReads::default(),
            held_writes: None,
            silent_ticks: 0,
            witness: None,
        };
        this.publish_leadership(this.driver.core.soft_state());
        this
    }

    /// If the whole process was paused (a suspended machine), raft gets one tick rather than
    /// starting an election.
    fn notice_pause(&mut self, now: Instant) {
        let tick = self.context.tick;
        if now > self.next_tick + 3 * tick {
            let missed = (now - self.next_tick).div_duration_f64(tick);
            self.driver.resume_after(missed as u64);
            self.next_tick = now;
        }
    }

    fn tick(&mut self, now: Instant) {
        let tick = self.context.tick;
        self.notice_pause(now);
        while self.next_tick <= now {
            if let Some((request, ticks)) = self.driver.unconfirmed_reads() {
                // Includes the tick that follows, which may be the reader's last.
                let waited = tick * (ticks as u32 + 1);
                let timeout = self.observer.request_timeout;
                self.slow_reads.observe(request, waited, timeout, now);
            }
            self.driver
                .core
                .report_connectivity(self.context.host.connectivity());
            self.driver.tick();
            self.set_silent_ticks(self.silent_ticks.saturating_add(1));
            self.next_tick += tick;
        }
    }

    /// Passes queued inputs to raft; false if no more follow.
    fn drain(&mut self) -> Result<bool, BoxError> {
        // The number of unapplied entries decides whether more are accepted.
        self.poll_progress()?;
        for _ in 0..INPUTS_PER_ROUND_MAX {
            let Some(mut input) = self.inputs.take() else {
                break;
            };
            if let RaftInput::Propose(proposal) = &input
                && let Some(stages) = &proposal.waiter.stages
            {
                stages.taken();
            }
            if let Some(held) = &mut self.held_writes {
                input = held.hold(input).unwrap_or(RaftInput::Wake);
            }
            match input {
                RaftInput::Wake => {}
                RaftInput::HoldWrites { leaving, until } => {
                    self.release_writes()?;
                    self.held_writes = Some(HeldWrites::new(leaving, until));
                }
                RaftInput::ReleaseWrites => self.release_writes()?,
                RaftInput::Propose(proposal) => self.driver.propose(proposal),
                RaftInput::ChangeMembers(change) => self.driver.propose_conf_change(change),
                RaftInput::Read(responder)
                    if is_mutated(Mutation::StaleReplicaRead) && self.driver.core.is_learner() =>
                {
                    drop(responder.send(Ok(())))
                }
                RaftInput::Read(responder) => self.driver.read(responder),
                RaftInput::ConfirmLeader(responder) => self.driver.confirm_leader(responder),
                RaftInput::Status(responder) => {
                    // The caller may just have seen a membership change.
                    self.poll_progress()?;
                    let _ = responder.send(self.driver.core.status());
                }
                RaftInput::Checkpointed {
                    index,
                    term,
                    conf_state,
                } => {
                    let kept_behind = self.checkpointed(index);
                    self.wal.send(WalTask::Snapshot {
                        index,
                        term,
                        conf_state,
                        kept_behind,
                    });
                }
                RaftInput::Snapshot {
                    message,
                    received,
                    rejected,
                } => {
                    let (index, _) = received.applied();
                    if let Err(error @ Rejected::Diverged { .. }) = self.driver.step(*message) {
                        return Err(error.into());
                    }
                    let mut received = Some(received);
                    if self.driver.core.takes_snapshot(index) {
                        self.received = received.take();
                        self.observer
                            .raft_status
                            .snapshot_index
                            .store(index, Ordering::Release);
                    }
                    let _ = rejected.send(received);
                }
                RaftInput::Message(message) => self.receive(*message)?,
                RaftInput::Unreachable(member) => self.driver.report_unreachable(member.0),
                RaftInput::Dead(member) => self.driver.core.report_dead(member.0),
                RaftInput::Witness(id, response) => {
                    self.driver.core.witness_responded(id, response)
                }
                RaftInput::SnapshotSent { to, is_delivered } => {
                    self.driver.core.report_snapshot(to.0, is_delivered);
                }
                RaftInput::Fetched(fetch, entries) => self.driver.core.fetched(&fetch, entries),
                RaftInput::TransferLeader(to) => {
                    // The target may just have been promoted.
                    self.poll_progress()?;
                    self.driver.core.transfer_leader(to.0);
                }
                RaftInput::RequestLeadershipTransfer => {
                    self.driver.core.request_leadership_transfer()
                }
                RaftInput::Leave => self.driver.core.leave(),
                RaftInput::ReleaseWitness => self.driver.core.release_witness(),
                RaftInput::FastForwardElection => self.driver.core.fast_forward_election(),
                RaftInput::OfferSnapshot {
                    to,
                    snapshot,
                    message,
                } => {
                    self.offered.retain(|(member, _)| *member != to);
                    if self.driver.core.offer_snapshot(to, snapshot) {
                        self.offered.push((to, message));
                    }
                }
                RaftInput::Stop => return Ok(false),
            }
        }
        Ok(true)
    }

    fn checkpointed(&mut self, index: u64) -> u64 {
        let (free_bytes, is_database_elsewhere) = *self.context.disk_space.wal_volume.lock();
        self.driver.core.report_space(Space {
            database_bytes: self.observer.published.load().size_bytes.unsigned_abs(),
            free_bytes,
            is_database_elsewhere,
        });
        self.driver.core.checkpointed(index)
    }

    fn release_writes(&mut self) -> Result<(), Rejected> {
        let Some(held) = self.held_writes.take() else {
            return Ok(());
        };
        for proposal in held.proposals {
            self.driver.propose(proposal);
        }
        held.messages
            .into_iter()
            .try_for_each(|message| self.receive(message))
    }

    fn receive(&mut self, message: Message) -> Result<(), Rejected> {
        let from = MemberId(message.from);
        let status = &self.observer.raft_status;
        if message.msg_type == MessageType::MsgAppend as i32 && from.0 == status.leader() {
            status
                .leader_commit_index
                .store(message.commit, Ordering::Relaxed);
        }
        // A read replica that is cut off ignores read indexes. etcd answers any member with its
        // cluster ID, even one that a restore has dropped, so only appends and heartbeats show that
        // the index refers to this log.
        if message.msg_type == MessageType::MsgReadIndexResp as i32 && self.is_cut_off() {
            return Ok(());
        }
        let is_leading = [
            MessageType::MsgAppend as i32,
            MessageType::MsgHeartbeat as i32,
        ]
        .contains(&message.msg_type);
        let stepped = self.driver.step(message);
        if is_leading && from.0 == self.driver.core.soft_state().leader {
            self.set_silent_ticks(0);
        }
        match stepped.inspect_err(|error| self.context.host.rejected(error)) {
            Ok(()) => Ok(()),
            Err(error @ (Rejected::LostData { .. } | Rejected::Diverged { .. })) => Err(error),
            Err(error) if error.is_malformed() => {
                let failures = &metrics::global().peer_received_failures;
                failures.with(&[&from.to_string()]).inc();
                tracing::warn!("remote-peer-id" = %from, %error, "rejected a malformed message");
                Ok(())
            }
            // Happens after delays and leader changes; raft sends everything important again.
            Err(error) => {
                tracing::debug!("remote-peer-id" = %from, %error, "ignored a message");
                Ok(())
            }
        }
    }

    /// Passes on the progress of the other threads and performs raft's actions. Returns whether
    /// awaited progress has come meanwhile.
    fn act(&mut self) -> Result<bool, Fatal> {
        let (persisted, applied) = self.poll_progress()?;
        while let Some(actions) = self.driver.take_actions() {
            self.perform(actions);
        }
        // Being the sole leader also depends on the applied index, which can advance without any
        // raft action.
        self.publish_sole_leader();
        self.publish_witness();
        let has_unsent = !(self.wal.flush() & self.fetches.flush() & self.apply.flush());
        let driver = &self.driver;
        let status = &self.observer.raft_status;
        let has_persisted = status
            .awaits_persisted
            .request(has_unsent || driver.awaits_persisted(), || {
                self.observer.wal_status.persisted() > persisted
            });
        let has_applied = status
            .awaits_applied
            .request(has_unsent || driver.awaits_applied(), || {
                self.observer.published.applied_index() > applied
            });
        Ok(has_persisted || has_applied)
    }

    /// Reads the progress of the `wal` and `apply` stages. Returns the number of the last durable
    /// write, and the applied index.
    fn poll_progress(&mut self) -> Result<(u64, u64), Fatal> {
        let state = self.observer.published.load();
        let applied = state.applied_index;
        if !Arc::ptr_eq(&state.membership, &self.membership) {
            self.membership = state.membership.clone();
            let before = self.driver.core.is_learner();
            let configured = self
                .driver
                .core
                .configure(applied, &self.membership.conf_state());
            configured.map_err(|error| Fatal::Invariant(error.to_string()))?;
            if before != self.driver.core.is_learner() || !is_mutated(Mutation::StaleRole) {
                self.publish_leadership(self.driver.core.soft_state());
            }
            // Reads must stop skipping the read index before a new member receives any entry.
            self.publish_sole_leader();
        }
        let persisted = self.observer.wal_status.persisted();
        self.driver.core.persisted(persisted);
        self.driver.applied(applied);
        Ok((persisted, applied))
    }

    fn perform(&mut self, mut actions: Actions<Box<Waiter>, ReadResponder>) {
        self.context.host.acting(&actions);
        if let Some(state) = actions.state {
            self.publish_leadership(state);
        }
        let commit_index = &self.observer.raft_status.commit_index;
        commit_index.store(self.driver.committed(), Ordering::Release);
        if actions.install.is_some() {
            failpoint::hit("raftBeforeApplySnap");
            if let Some(received) = self.received.take() {
                self.apply.send(ApplyInput::Install(received));
            }
            failpoint::hit("raftAfterApplySnap");
        }
        if !actions.committed.is_empty() {
            let waiters = actions.committed.iter().filter_map(|it| it.1.as_ref());
            for permit in waiters.filter_map(|it| it.permit.as_ref()) {
                permit.meter.enter(CallStage::Apply);
            }
            // Queue committed entries before sending messages to peers, because clients are waiting
            // for the entries.
            self.apply.send(ApplyInput::Entries(actions.committed));
            self.apply.reorder_if_mutated();
        }
        if self.driver.core.soft_state().role == etcd_core::raft::Role::Leader {
            failpoint::hit("raftBeforeLeaderSend");
        }
        if !self.offered.is_empty() {
            self.send_snapshots(&mut actions.messages);
        }
        if !actions.messages.is_empty() {
            let interval = self.context.settings.heartbeat_interval;
            self.heartbeats.sending(&actions.messages, interval);
            self.context.host.send(actions.messages);
        }
        for fetch in actions.fetches {
            self.fetches.send(fetch);
        }
        if let Some(request) = actions.witness {
            let _ = self.context.witness_requests.send(request);
        }
        for member in actions.snapshots_wanted {
            let _ = self.context.snapshots_wanted.send(member);
        }
        // As in etcd, this failpoint is hit even if there is nothing to save.
        failpoint::hit("raftBeforeSave");
        if let Some(write) = actions.write {
            self.wal.send(WalTask::Write(write));
        }
        for (waiter, rejected) in actions.refused {
            let error = match rejected {
                RequestRejected::TimedOut => self.observer.timeout(),
                rejected => rejected.into(),
            };
            let _ = waiter.responder.send(Err(error));
        }
        for (responder, outcome) in actions.readers {
            let _ = responder.send(outcome.map_err(NodeError::from));
        }
        for line in &actions.lines {
            self.log(line);
        }
    }

    /// Passes snapshot messages to the tasks that have the databases.
    fn send_snapshots(&mut self, messages: &mut Vec<Message>) {
        let is_snapshot =
            |message: &mut Message| message.msg_type == MessageType::MsgSnapshot as i32;
        for message in messages.extract_if(.., is_snapshot) {
            let offered = self.offered.iter().position(|(to, _)| *to == message.to);
            if let Some(at) = offered {
                let _ = self.offered.swap_remove(at).1.send(message);
            }
        }
        // A member that no longer leads has no messages left to send.
        if self.driver.core.soft_state().role != etcd_core::raft::Role::Leader {
            self.offered.clear();
        }
    }

    /// Whether this is a read replica that has not heard from its leader for an election timeout. A
    /// learner never campaigns, so raft alone would never report the partition.
    fn is_cut_off(&self) -> bool {
        let settings = &self.context.settings;
        settings.is_read_replica
            && self.silent_ticks > settings.election_ticks()
            && self.driver.core.is_learner()
    }

    fn set_silent_ticks(&mut self, ticks: usize) {
        let was_cut_off = self.is_cut_off();
        self.silent_ticks = ticks;
        if was_cut_off != self.is_cut_off() {
            self.publish_leadership(self.driver.core.soft_state());
        }
    }

    fn publish_leadership(&mut self, mut state: SoftState) {
        if self.is_cut_off() {
            state.leader = 0;
        }
        let status = &self.observer.raft_status;
        let role = match state.role {
            etcd_core::raft::Role::Leader => Role::Leader,
            etcd_core::raft::Role::Candidate | etcd_core::raft::Role::PreCandidate => {
                Role::Candidate
            }
            etcd_core::raft::Role::Follower if self.driver.core.is_learner() => Role::Learner,
            etcd_core::raft::Role::Follower => Role::Follower,
        };
        status.role.store(role as u8, Ordering::Release);
        let led_term = if role == Role::Leader { state.term } else { 0 };
        if role == Role::Leader {
            let (settings, extra_ticks) =
                (&self.context.settings, self.driver.core.extra_lease_ticks());
            let extension =
                settings.election_timeout + settings.heartbeat_interval * extra_ticks as u32;
            status
                .lease_extension_milliseconds
                .store(extension.as_millis() as u64, Ordering::Release);
        }
        status.led_term.store(led_term, Ordering::Release);
        let metrics = metrics::global();
        metrics.has_leader.set(i64::from(state.leader != 0));
        metrics.is_leader.set(i64::from(role == Role::Leader));
        if status.leader() != state.leader {
            self.heartbeats.reset();
            if state.leader != 0 {
                metrics.leader_changes.inc();
            }
            let now = self.observer.clock.now_milliseconds();
            status.led_since.store(now.max(1), Ordering::Release);
            status.leader.store(state.leader, Ordering::Release);
            status.leader_changed.send_replace(state.leader);
        }
    }

    fn publish_sole_leader(&self) {
        let is_sole = self.driver.core.is_sole_leader();
        let status = &self.observer.raft_status;
        status.sole_leader.store(is_sole, Ordering::Release);
    }

    fn publish_witness(&mut self) {
        let status = self.driver.core.witness_status();
        if status == self.witness {
            return;
        }
        let before = std::mem::replace(&mut self.witness, status).and_then(|it| it.rejected);
        if let (None, Some(reason)) = (before, status.and_then(|it| it.rejected)) {
            tracing::warn!(%reason, "the witness does not vote for this member: waiting for the other one");
        }
        *self.observer.raft_status.witness.lock() = status;
    }

    fn log(&self, line: &LogLine) {
        match (line.kind, line.level) {
            (LineKind::NewLeader, _) => {
                let message_id = etcd_platform::logging::message_id::LEADER_CHANGED;
                tracing::info!(target: "raft", message_id, "{}", line.text);
            }
            (LineKind::LeadsAlone, _) => {
                lines::fast_forwarding(self.observer.id(), &self.context.settings)
            }
            (LineKind::General, LineLevel::Info) => tracing::info!(target: "raft", "{}", line.text),
            (LineKind::General, LineLevel::Warning) => {
                tracing::warn!(target: "raft", "{}", line.text)
            }
            (LineKind::General, _) => {
                tracing::error!(target: "raft", "{}", line.text);
            }
        }
    }
}

impl From<RequestRejected> for NodeError {
    fn from(rejected: RequestRejected) -> Self {
        match rejected {
            RequestRejected::TooMany => Self::TooManyRequests,
            RequestRejected::NoLeader => Self::DeadlineExceeded,
            RequestRejected::LeaderChanged => Self::LeaderChanged,
            RequestRejected::LeaderFailed => Self::TimeoutLeaderFailed,
            RequestRejected::TimedOut => Self::Timeout,
        }
    }
}
