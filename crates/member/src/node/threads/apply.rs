//! The `apply` thread: applies committed entries and sends out responses and events.

mod compaction;
mod meter;
pub(crate) mod status;
pub(crate) mod zones;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flume::RecvTimeoutError;
use tokio::sync::{mpsc, oneshot};

use crate::node::admission::{Permit, SLOW_WORK_MIN};
use crate::node::error::NodeError;
use crate::node::messages::{
    AfterCheckpoint, ApplyInput, CheckpointInput, CheckpointTask, RaftInput, Responses, Waiter,
};
use crate::node::queue::{Receiver, Sender, queue};
use crate::node::responses::ResponseSender;
use crate::node::shared::Shared;
use crate::node::startup::lines;
use crate::node::startup::state::Received;
use crate::node::threads::apply::compaction::Compactions;
use crate::node::threads::apply::meter::ApplyMeter;
use etcd_base::failpoint;
use etcd_base::pb::raftpb::{ConfChange, Entry};
use etcd_base::types::{BoxError, LeaseId};
use etcd_core::auth::Auth;
use etcd_core::lease::Expiry;
use etcd_core::machine::{
    Applied, ApplyError, Command, Effect, Fatal, KeySpaceError, Machine, Request, Response,
};
use etcd_datadir::state::State;
use etcd_platform::metrics;
use etcd_storage::store::Change;

/// Maximum number of batches waiting for this thread.
const INPUTS_MAX: usize = 256;
/// Interval for refreshing sizes and looking for a due checkpoint; the same as that of etcd's backend commits.
const TIMER: Duration = Duration::from_millis(100);
/// Maximum number of entries applied before their responses are sent.
const BATCH_ENTRIES_MAX: usize = 1000;
/// Number of changes that makes a checkpoint due.
const CHECKPOINT_CHANGES_MAX: usize = 5_000;
/// Size of changes that makes a checkpoint due.
const CHECKPOINT_BYTES_MAX: usize = 4 << 20;
/// Size of changes at which expensive writes wait for the next checkpoint, so that the apply thread does not have to.
const BACKPRESSURE_BYTES: usize = CHECKPOINT_BYTES_MAX;
/// Size of changes not yet durable at which the apply thread waits for the disk.
const NOT_DURABLE_BYTES_MAX: usize = 32 << 20;
/// Maximum time until applied entries are checkpointed.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(5);
/// Delay before retrying to submit a due checkpoint.
const CHECKPOINT_RETRY: Duration = Duration::from_millis(1);
/// Number of keys examined between two batches during a compaction.
const PRUNE_KEYS_MAX: usize = 500;

pub(crate) struct ApplyLoop {
    applier: Applier,
    input: Receiver<ApplyInput>,
}

/// The state, and everything that follows from a change to it.
struct Applier {
    machine: Machine,
    checkpoints: Sender<CheckpointInput>,
    effects: mpsc::UnboundedSender<Effect>,
    /// Effects to be sent once the published state shows them.
    unpublished_effects: Vec<Effect>,
    responses: ResponseSender,
    shared: Arc<Shared>,
    compactions: Compactions,
    checkpoint: CheckpointDue,
    meter: ApplyMeter,
    /// The users and roles that the zones of leases are for.
    auth: Arc<Auth>,
}

/// The results of entries that are published together.
#[derive(Default)]
struct Batch {
    responses: Responses,
    changes: Vec<Arc<[Change]>>,
    #[expect(clippy::vec_box, reason = "they arrive boxed")]
    permits: Vec<Box<Permit>>,
    log_bytes: usize,
}

/// When the next checkpoint is due, and who is waiting for it.
struct CheckpointDue {
    last: Instant,
    bytes: usize,
    applied_index: u64,
    /// Index of the last snapshot of raft.
    snapshot_index: u64,
    then: Vec<AfterCheckpoint>,
    /// Released when the checkpoint is submitted.
    permits: Vec<Permit>,
}

impl CheckpointDue {
    fn new(applied_index: u64, snapshot_index: u64) -> Self {
        Self {
            last: Instant::now(),
            bytes: 0,
            applied_index,
            snapshot_index,
            then: Vec::new(),
            permits: Vec::new(),
        }
    }
}

impl ApplyLoop {
    pub(crate) fn new(
        (state, snapshot_index): (State, u64),
        checkpoints: Sender<CheckpointInput>,
        effects: mpsc::UnboundedSender<Effect>,
        responses: ResponseSender,
        shared: Arc<Shared>,
    ) -> (Self, Sender<ApplyInput>) {
        let (sender, input) = queue(INPUTS_MAX);
        let mut applier = Applier {
            auth: state.machine.auth().clone(),
            checkpoint: CheckpointDue::new(state.machine.applied_index(), snapshot_index),
            machine: state.machine,
            checkpoints,
            effects,
            unpublished_effects: Vec::new(),
            responses,
            compactions: Compactions::new(sender.clone(), shared.clone()),
            meter: ApplyMeter::new(shared.settings.warning_apply_duration),
            shared,
        };
        applier.resume_compaction(state.unfinished_compaction);
        (Self { applier, input }, sender)
    }

    /// Runs until told to stop, then submits the last checkpoint.
    pub(crate) fn run(self) -> Result<(), BoxError> {
        let Self {
            mut applier,
            input: inputs,
        } = self;
        let mut next_timer = Instant::now() + TIMER;
        loop {
            let held_up = applier.checkpoints.is_full() && applier.is_checkpoint_due();
            // Removed history is also written by checkpoints.
            let next_step = applier.compactions.next_step().filter(|_| !held_up);
            let input = match (next_step, held_up) {
                (_, true) => inputs.recv_timeout(CHECKPOINT_RETRY),
                (Some(at), false) => inputs.recv_deadline(at.min(next_timer)),
                (None, false) => inputs.recv_deadline(next_timer),
            };
            let go_on = match input {
                Ok(input) => applier.round(input, &inputs)?,
                Err(error) => error == RecvTimeoutError::Timeout,
            };
            if !go_on {
                break;
            }
            if next_step.is_some_and(|at| at <= Instant::now()) {
                applier.prune();
            }
            if Instant::now() >= next_timer {
                next_timer = Instant::now() + TIMER;
                applier.timer();
            }
            applier.checkpoint_if_due();
            applier
                .shared
                .published
                .rounds
                .fetch_add(1, Ordering::Relaxed);
        }
        applier.send_checkpoint();
        applier.shared.watches.0.stop();
        Ok(())
    }
}

impl Applier {
    /// Processes one input; false if no more follow.
    fn round(&mut self, first: ApplyInput, queue: &Receiver<ApplyInput>) -> Result<bool, Fatal> {
        // Combine queued entries into one batch with a single publication.
        let mut entries = Vec::new();
        let mut next = Some(first);
        let mut go_on = true;
        while let Some(input) = next.take() {
            match input {
                ApplyInput::Entries(more) if entries.is_empty() => entries = more,
                ApplyInput::Entries(more) => entries.extend(more),
                // What compactions are about to remove is to be released as well.
                ApplyInput::Checkpoint(then @ AfterCheckpoint::Defragment(_)) => {
                    self.after_compactions(then)
                }
                // It covers everything applied by the time it is submitted.
                ApplyInput::Checkpoint(then) => self.checkpoint.then.push(then),
                ApplyInput::Ask(question) => question(&self.machine),
                ApplyInput::Prune { revision, hash } => self.compactions.hashed(revision, hash),
                ApplyInput::Install(received) => {
                    self.apply_batch(std::mem::take(&mut entries))?;
                    go_on = self.install(received);
                }
                ApplyInput::Stop => go_on = false,
            }
            if go_on && !entries.is_empty() && entries.len() < BATCH_ENTRIES_MAX {
                next = queue.try_recv().ok();
            }
        }
        if !entries.is_empty() {
            self.apply_batch(entries)?;
        }
        Ok(go_on)
    }

    fn apply_batch(&mut self, entries: Vec<(Entry, Option<Box<Waiter>>)>) -> Result<(), Fatal> {
        let mut batch = Batch::default();
        batch.responses.reserve(entries.len());
        for (entry, waiter) in entries {
            // Also at the proposer, so that all members apply the same request.
            let request = Request::of_entry(&entry);
            let is_expensive = request
                .as_ref()
                .is_some_and(|request| self.work(&request.command) > SLOW_WORK_MIN);
            if is_expensive {
                // Earlier entries are acknowledged first.
                self.finish(std::mem::take(&mut batch));
                self.shared
                    .published
                    .is_at_expensive_entry
                    .store(true, Ordering::Relaxed);
            }
            self.apply_entry(&entry, request, waiter, &mut batch)?;
            if is_expensive {
                self.shared
                    .published
                    .is_at_expensive_entry
                    .store(false, Ordering::Relaxed);
                // A batch of them may take longer than the watchdog waits.
                self.shared.published.rounds.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.finish(batch);
        Ok(())
    }

    fn work(&self, command: &Command) -> u64 {
        match command {
            Command::LeaseRevoke(revoke) => self
                .machine
                .leases()
                .get(LeaseId(revoke.id))
                .map_or(0, |lease| lease.keys.len() as u64),
            Command::Txn(_) | Command::DeleteRange(_) => self.shared.published.load().work(command),
            _ => 0,
        }
    }

    fn apply_entry(
        &mut self,
        entry: &Entry,
        request: Option<Request>,
        waiter: Option<Box<Waiter>>,
        batch: &mut Batch,
    ) -> Result<(), Fatal> {
        let (responder, stages, permit) = match waiter {
            Some(waiter) => (Some(waiter.responder), waiter.stages, waiter.permit),
            None => (None, None, None),
        };
        if let Some(stages) = &stages {
            stages.applying(entry.index, &self.shared.wal_status.syncs);
        }
        batch.log_bytes += entry.data.len();
        if request.is_some() {
            failpoint::hit("beforeApplyOneEntryNormal");
        }
        let measured = request
            .as_ref()
            .map(|request| ApplyMeter::begin(&request.command));
        let is_physical = request
            .as_ref()
            .is_some_and(|request| is_physical(&request.command));
        let applied = self.machine.apply(entry, request)?;
        let took = measured.map(|measured| self.meter.end(&measured, entry, &applied.result));
        zones::follow(
            &self.shared.lease_zones,
            &mut self.auth,
            &self.machine,
            &applied,
        );
        self.perform(&applied);
        if let Some(permit) = permit {
            permit.meter.used(took.unwrap_or_default());
            batch.permits.push(permit);
        }
        if let Some(stages) = stages {
            stages.applied();
        }
        batch.changes.extend(applied.changes);
        if let Some(responder) = responder {
            if let Ok(Response::Deferred(deferred)) = &applied.result {
                self.shared.read_pool.keep_for(deferred);
            }
            let waits = is_physical && is_compacted(&applied.result);
            let response = applied.result.map_err(NodeError::from);
            if waits {
                self.after_compactions(AfterCheckpoint::Respond(responder, Box::new(response)))
            } else {
                batch.responses.push((responder, response))
            }
        }
        Ok(())
    }

    /// Publishes the state, and then sends events and responses.
    fn finish(&mut self, batch: Batch) {
        self.meter.count(self.machine.operations());
        self.checkpoint.bytes += batch.log_bytes;
        metrics::global()
            .checkpoint_lag_bytes
            .add(batch.log_bytes as i64);
        failpoint::hit("beforeWritebackBuf");
        self.publish();
        failpoint::hit("afterWritebackBuf");
        // Between the two, so that neither a quota check nor the caller's next write counts an entry twice or not at all.
        let is_behind = self.checkpoint.bytes >= BACKPRESSURE_BYTES;
        for mut permit in batch.permits {
            permit.settle();
            if is_behind && permit.is_expensive() {
                self.checkpoint.permits.push(*permit);
            }
        }
        for changes in batch.changes {
            self.shared.watches.0.notify(changes);
        }
        if !batch.responses.is_empty() {
            self.responses.send(batch.responses);
        }
    }

    /// Does something once the compactions accepted so far have ended, and the result is durable.
    fn after_compactions(&mut self, then: AfterCheckpoint) {
        let then = self.compactions.hold(then);
        self.checkpoint.then.extend(then);
    }

    /// Performs the follow-up work of an entry.
    fn perform(&mut self, applied: &Applied) {
        let Some(effect) = &applied.effect else {
            return;
        };
        let led_term = self.shared.raft_status.led_term();
        let extension = self.shared.raft_status.lease_extension_milliseconds();
        let follow = |leases: &mut _, now| effect.set_clock(leases, now, led_term, extension);
        self.shared.leases.with(follow);
        let tokens = &self.shared.tokens;
        match effect {
            Effect::LeaseGranted { ttl_seconds, .. } => {
                metrics::global().lease_granted.inc();
                metrics::global().lease_ttl.observe(*ttl_seconds as f64);
            }
            Effect::LeaseRevoked(_) => metrics::global().lease_revoked.inc(),
            Effect::CompactionScheduled { revision, previous } => {
                return self
                    .compactions
                    .schedule(*revision, Some(*previous), &mut self.machine);
            }
            Effect::ConfigurationDecided(change) => self.configure(change),
            Effect::LoggedIn { user, token } => {
                tokens.with(|tokens, now| tokens.add(token, user, now));
            }
            Effect::TokensEnded(user) => tokens.with(|tokens, _| tokens.end(user.as_deref())),
            _ => {}
        }
        self.unpublished_effects.push(effect.clone());
    }

    /// Has raft apply a configuration change, and stores the resulting configuration with the entry's changes.
    fn configure(&mut self, change: &ConfChange) {
        failpoint::hit("beforeApplyOneConfChange");
        // Must come first, so that raft's messages to a new member can be delivered.
        self.shared
            .peers
            .set_members(&self.machine.publish().membership);
        let (responder, response) = flume::bounded(1);
        let input = RaftInput::Configure {
            change: change.clone(),
            responder,
        };
        if self.shared.raft.send(input).is_err() {
            return;
        }
        if let Ok(Some(conf_state)) = response.recv() {
            self.machine.set_conf_state(conf_state);
        }
    }

    /// Replaces the state by a received snapshot. Returns false on failure: the old state must not be used any more.
    fn install(&mut self, received: Box<Received>) -> bool {
        let applied = received.applied();
        lines::installing("applying", &self.shared, applied);
        metrics::global().snapshot_apply_in_progress.set(1);
        let next = CheckpointDue::new(applied.0, applied.0);
        let replaced = std::mem::replace(&mut self.checkpoint, next);
        let log_bytes = replaced.bytes as i64;
        metrics::global().checkpoint_lag_bytes.add(-log_bytes);
        let (responder, state) = oneshot::channel();
        let input = CheckpointInput::Install {
            received,
            responder,
            // For callers waiting for a checkpoint, the newer state is as good.
            then: replaced.then,
        };
        failpoint::hit("applyBeforeOpenSnapshot");
        let _ = self.checkpoints.send(input);
        let Ok(state) = state.blocking_recv() else {
            return false;
        };
        tracing::info!("applySnapshot: opened snapshot backend");
        failpoint::hit("applyAfterOpenSnapshot");
        self.machine = state.machine;
        // The new machine counts from zero.
        self.meter = ApplyMeter::new(self.shared.settings.warning_apply_duration);
        let leases = Expiry::of(self.machine.leases());
        self.shared.leases.with(|known, _| *known = leases);
        let zones = zones::lease_zones(&self.machine);
        *self.shared.lease_zones.write() = zones;
        self.shared.clients.forget_leases();
        // Tokens are not part of the state.
        self.shared.tokens.with(|tokens, _| tokens.end(None));
        self.publish();
        let published = self.shared.published.load();
        self.shared.peers.set_members(&published.membership);
        self.shared.watches.0.skip_to(published.mvcc.revision());
        self.checkpoint.then.extend(self.compactions.clear());
        self.resume_compaction(state.unfinished_compaction);
        metrics::global().snapshot_apply_in_progress.set(0);
        lines::installing("applied", &self.shared, applied);
        true
    }

    /// Resumes a compaction that was unfinished when the state was stored.
    fn resume_compaction(&mut self, revision: Option<i64>) {
        if let Some(revision) = revision {
            tracing::info!(
                "scheduled-compact-revision" = revision,
                "resume scheduled compaction"
            );
            self.compactions.schedule(revision, None, &mut self.machine);
        }
    }

    fn publish(&mut self) {
        let published = self.machine.publish();
        let (applied_index, term) = (published.applied_index, published.applied_term);
        let status = &self.shared.published;
        status.state.store(Arc::new(published));
        status.term.store(term, Ordering::Release);
        status.applied_index.store(applied_index, Ordering::SeqCst);
        if self.shared.raft_status.awaits_apply() {
            self.shared.wake_raft();
        }
        for effect in self.unpublished_effects.drain(..) {
            let _ = self.effects.send(effect);
        }
    }

    fn prune(&mut self) {
        let began = Instant::now();
        failpoint::hit("compactBeforeCommitBatch");
        let (finished, removed) = self.machine.prune(PRUNE_KEYS_MAX);
        failpoint::hit("compactAfterCommitBatch");
        self.compactions.slice(removed, began.elapsed());
        let Some(revision) = finished else {
            return;
        };
        failpoint::hit("compactBeforeSetFinishedCompact");
        self.machine.finish_compaction(revision);
        failpoint::hit("compactAfterSetFinishedCompact");
        self.machine.refresh_size();
        self.publish();
        let then = self.compactions.finished(revision);
        self.checkpoint.then.extend(then);
        self.compactions.retry(&mut self.machine);
    }

    fn timer(&mut self) {
        let before = self.shared.published.load().size_bytes;
        self.machine.refresh_size();
        self.compactions.retry(&mut self.machine);
        self.checkpoint
            .then
            .extend(self.compactions.retain_for_readers());
        let published = self.machine.publish();
        if published.size_bytes != before {
            self.shared.published.state.store(Arc::new(published));
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        let entries = (self.machine.applied_index()).saturating_sub(self.checkpoint.applied_index);
        let applied = entries > 0;
        let pending = self.machine.pending_changes();
        pending >= CHECKPOINT_CHANGES_MAX
            || self.is_snapshot_due()
            || self.checkpoint.bytes >= CHECKPOINT_BYTES_MAX
            || !self.checkpoint.then.is_empty()
            || (applied || pending > 0) && self.checkpoint.last.elapsed() >= CHECKPOINT_AGE_MAX
    }

    fn is_snapshot_due(&self) -> bool {
        let entries = self.machine.applied_index() - self.checkpoint.snapshot_index;
        entries > self.shared.settings.snapshot_entries
    }

    fn checkpoint_if_due(&mut self) {
        // While checkpoints are being written, the next one grows up to a limit instead of delaying responses.
        let room = !self.checkpoints.is_full() || self.checkpoint.bytes >= NOT_DURABLE_BYTES_MAX;
        if room && self.is_checkpoint_due() {
            self.send_checkpoint();
        }
    }

    /// Passes all changes since the last checkpoint to the checkpoint thread. Blocks while two are already queued,
    /// which limits the memory used by changes that are not durable.
    fn send_checkpoint(&mut self) {
        let published = self.shared.published.load();
        let former_index = self.checkpoint.snapshot_index;
        let snapshot = self.is_snapshot_due().then_some(former_index);
        let checkpoint = self.machine.take_checkpoint();
        let snapshot_index = match &snapshot {
            Some(_) => checkpoint.applied_index,
            None => former_index,
        };
        let next = CheckpointDue::new(checkpoint.applied_index, snapshot_index);
        let due = std::mem::replace(&mut self.checkpoint, next);
        let task = CheckpointTask {
            checkpoint,
            revision: published.mvcc.revision(),
            log_bytes: due.bytes,
            snapshot,
            membership: published.membership.clone(),
            then: due.then,
        };
        let _ = self.checkpoints.send(CheckpointInput::Write(task));
    }
}

/// Whether the caller waits until the history has been removed.
fn is_physical(command: &Command) -> bool {
    matches!(command, Command::Compaction(compaction) if compaction.physical)
}

/// Whether the history is being removed, be it because of an earlier request.
fn is_compacted(result: &Result<Response, ApplyError>) -> bool {
    let earlier = ApplyError::Mvcc(KeySpaceError::Compacted);
    result.as_ref().err().is_none_or(|error| *error == earlier)
}
