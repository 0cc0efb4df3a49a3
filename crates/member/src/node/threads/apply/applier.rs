//! The state machine with everything that a member derives from it.
//!
//! [`Applier::new`] is the only place that builds derived state. Startup calls it, and so does a
//! snapshot, which replaces the whole value.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::compaction::{CompactionContext, Compactions};
use super::meter::ApplyMeter;
use super::zones;
use crate::node::clock::Timed;
use crate::node::disk_space::DiskSpace;
use crate::node::error::NodeError;
use crate::node::host::{Host, Limits};
use crate::node::lease_state::LeaseState;
use crate::node::messages::{
    AfterCheckpoint, ApplyInput, CheckpointTask, Committed, RaftInput, Responses, Waiter,
};
use crate::node::observer::Observer;
use crate::node::queue::Sender;
use crate::node::reads::read_pool::ReadPool;
use crate::node::v2_keys::ReceivedV2Keys;
use crate::node::watch::inbox::Inbox;
use crate::node::writes::admission::{Admission, Permit, SLOW_WORK_MIN};
use etcd_accounting::{CallStage, Clients, Meter};
use etcd_base::failpoint;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::Entry;
use etcd_base::types::LeaseId;
use etcd_core::auth::{Auth, Tokens};
use etcd_core::lease::Expiry;
use etcd_core::machine::{
    Applied, ApplyError, Command, Effect, Fatal, KeySpaceError, Machine, Published, Request,
    Response,
};
use etcd_core::mvcc::ColdReads;
use etcd_datadir::state::State;
use etcd_platform::metrics;
use etcd_storage::store::{Change, Values};

// These three grow with the database: see `CheckpointStatus::scale`.

/// Number of changes that makes a checkpoint due.
const CHECKPOINT_CHANGES_MAX: usize = 5_000;
/// Size of changes that makes a checkpoint due. Expensive writes then wait for it, so that the
/// apply thread does not have to.
const CHECKPOINT_BYTES_MAX: usize = 4 << 20;
/// Maximum time until applied entries are checkpointed.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(5);

/// What the stage keeps up to date, and where the results of entries go.
pub(crate) struct ApplyContext {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) raft: Sender<RaftInput>,
    /// The stage's own queue.
    pub(crate) apply: Sender<ApplyInput>,
    pub(crate) effects: mpsc::UnboundedSender<Effect>,
    pub(crate) responses: mpsc::UnboundedSender<Responses>,
    pub(crate) watches: Arc<Inbox>,
    pub(crate) lease_state: Arc<LeaseState>,
    pub(crate) tokens: Arc<Timed<Tokens>>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) v2_keys: Arc<ReceivedV2Keys>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) values: Arc<Values>,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) limits: Limits,
    /// Number of entries between snapshot records in the log.
    pub(crate) snapshot_entries: u64,
    pub(crate) warning_apply_duration: Duration,
}

pub(crate) struct Applier {
    pub(crate) machine: Machine,
    /// Effects to be sent once the published state shows them.
    unpublished_effects: Vec<Effect>,
    observer: Arc<Observer>,
    context: Arc<ApplyContext>,
    pub(super) compactions: Compactions,
    checkpoint: CheckpointDue,
    meter: ApplyMeter,
    /// The users and roles from which [`LeaseState::zones`] was computed.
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
    disk_bytes: u64,
    applied_index: u64,
    /// Index of the last snapshot of raft.
    snapshot_index: u64,
    then: Vec<AfterCheckpoint>,
    /// Released when the checkpoint is submitted.
    permits: Vec<Permit>,
}

impl CheckpointDue {
    fn new(applied_index: u64, snapshot_index: u64, now: Instant) -> Self {
        Self {
            last: now,
            bytes: 0,
            disk_bytes: 0,
            applied_index,
            snapshot_index,
            then: Vec::new(),
            permits: Vec::new(),
        }
    }
}

impl Applier {
    /// Derives everything from a state, and publishes it. `snapshot_index`: the WAL's last snapshot
    /// record.
    pub(super) fn new(
        state: State,
        snapshot_index: u64,
        observer: Arc<Observer>,
        context: Arc<ApplyContext>,
    ) -> Result<Self, Fatal> {
        let machine = state.machine;
        let former_auth = observer.published.load().auth.clone();
        // Built before the locks are taken, since keep-alives need them.
        let leases = Expiry::of(machine.leases());
        let zones = zones::lease_zones(&machine);
        context
            .lease_state
            .deadlines
            .with(|known, _| *known = leases);
        *context.lease_state.zones.write() = zones;
        context.clients.forget_leases();
        context
            .tokens
            .with(|tokens, _| tokens.skip(&former_auth, machine.auth()));
        context.host.set_members(&machine.publish().membership);
        let mut this = Self {
            auth: if is_mutated(Mutation::StaleLeaseZones) {
                former_auth
            } else {
                machine.auth().clone()
            },
            checkpoint: CheckpointDue::new(
                machine.applied_index(),
                snapshot_index,
                observer.clock.now(),
            ),
            machine,
            unpublished_effects: Vec::new(),
            compactions: Compactions::new(
                observer.clone(),
                CompactionContext {
                    host: context.host.clone(),
                    admission: context.admission.clone(),
                    apply: context.apply.clone(),
                    prune_keys: context.limits.prune_keys,
                },
            ),
            meter: ApplyMeter::new(context.warning_apply_duration),
            observer,
            context,
        };
        if let Some(revision) = state.unfinished_compaction {
            tracing::info!(
                "scheduled-compact-revision" = revision,
                "resume scheduled compaction"
            );
            this.compactions.schedule(revision, None, &mut this.machine);
            // Prune before publishing: clients may already have reused the quota that the
            // compaction freed, so its history must not count again.
            while !this.compactions.prune(&mut this.machine) {}
            this.machine.refresh_size();
        }
        this.publish(Vec::new())?;
        Ok(this)
    }

    /// Gives up this state because a snapshot replaces it. Returns the actions that wait for a
    /// checkpoint, which the snapshot satisfies too.
    pub(super) fn abandon(&mut self) -> Vec<AfterCheckpoint> {
        metrics::global()
            .checkpoint_lag_bytes
            .add(-(self.checkpoint.bytes as i64));
        self.context.disk_space.written(self.checkpoint.disk_bytes);
        let mut then = std::mem::take(&mut self.checkpoint.then);
        then.retain(|then| !matches!(then, AfterCheckpoint::Purge(_)));
        then
    }

    /// Schedules `then` to run after the next checkpoint, which covers everything applied so far.
    pub(super) fn after_checkpoint(&mut self, then: AfterCheckpoint) {
        self.checkpoint.then.push(then);
    }

    pub(super) fn apply_batch(&mut self, entries: Committed) -> Result<(), Fatal> {
        let mut batch = Batch::default();
        let defers_cold_reads = self
            .context
            .read_pool
            .takes_cold_reads(&self.context.values);
        batch.responses.reserve(entries.len());
        for (entry, waiter) in entries {
            // Even the proposer decodes the request from the entry, so that all members apply the
            // same request.
            let request = Request::of_entry(&entry);
            if request.is_none() {
                self.context.v2_keys.follow_entry(&entry);
            }
            let is_expensive = request
                .as_ref()
                .is_some_and(|request| self.work(&request.command) > SLOW_WORK_MIN);
            if is_expensive {
                // Earlier entries are acknowledged first.
                self.finish(std::mem::take(&mut batch))?;
                self.observer
                    .published
                    .is_at_expensive_entry
                    .store(true, Ordering::Relaxed);
            }
            self.machine.set_cold_reads(match waiter {
                Some(_) if defers_cold_reads => ColdReads::Defer,
                Some(_) => ColdReads::Wait,
                None => ColdReads::Skip,
            });
            self.apply_entry(&entry, request, waiter, &mut batch)?;
            if is_expensive {
                self.observer
                    .published
                    .is_at_expensive_entry
                    .store(false, Ordering::Relaxed);
                // Report progress now, because a batch of expensive entries may outlast the
                // watchdog's timeout.
                self.observer
                    .published
                    .rounds
                    .fetch_add(1, Ordering::Relaxed);
            }
        }
        self.finish(batch)
    }

    fn work(&self, command: &Command) -> u64 {
        match command {
            Command::LeaseRevoke(revoke) => self
                .machine
                .leases()
                .get(LeaseId(revoke.id))
                .map_or(0, |lease| lease.keys.len() as u64),
            Command::Txn(_) | Command::DeleteRange(_) => {
                self.observer.published.load().work(command)
            }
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
            stages.applying(entry.index, &self.observer.wal_status.syncs);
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
        self.context
            .host
            .applied(entry, &applied, self.machine.revision());
        let took = measured.map(|measured| self.meter.end(&measured, entry, &applied.result));
        zones::follow(
            &self.context.lease_state.zones,
            &mut self.auth,
            &self.machine,
            &applied,
        );
        self.perform(&applied);
        if let Some(mut permit) = permit {
            permit.meter.used(took.unwrap_or_default());
            if is_physical {
                // Detach the meter, so that the call is reported as applying until the compaction
                // has removed the history.
                permit.meter = Meter::default();
            }
            batch.permits.push(permit);
        }
        if let Some(stages) = stages {
            stages.applied();
        }
        batch.changes.extend(applied.changes);
        if let Some(responder) = responder {
            if let Ok(Response::Deferred(deferred)) = &applied.result {
                self.context.read_pool.needs.add_deferred(deferred);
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

    /// Publishes the state with its events, and then sends responses.
    fn finish(&mut self, batch: Batch) -> Result<(), Fatal> {
        self.meter.count(self.machine.operations());
        self.checkpoint.bytes += batch.log_bytes;
        metrics::global()
            .checkpoint_lag_bytes
            .add(batch.log_bytes as i64);
        let changes = batch.changes.iter().flat_map(|changes| changes.iter());
        let disk_bytes = changes.map(Change::disk_bytes).sum();
        self.checkpoint.disk_bytes += disk_bytes;
        self.context.disk_space.applied(disk_bytes);
        failpoint::hit("beforeWritebackBuf");
        self.publish(batch.changes)?;
        failpoint::hit("afterWritebackBuf");
        // Release quota reservations after publishing, so that no quota check misses a write, and
        // before responding, so that the caller's next write does not count it twice.
        let is_behind = self.checkpoint.bytes >= CHECKPOINT_BYTES_MAX * self.scale();
        for mut permit in batch.permits {
            permit.settle();
            permit.meter.enter(CallStage::Response);
            if is_behind && permit.is_expensive() {
                self.checkpoint.permits.push(*permit);
            }
        }
        if !batch.responses.is_empty() {
            // During shutdown, the receiver may be gone.
            let _ = self.context.responses.send(batch.responses);
        }
        Ok(())
    }

    /// Does something once the compactions accepted so far have ended, and the result is durable.
    pub(super) fn after_compactions(&mut self, then: AfterCheckpoint) {
        let then = self.compactions.hold(then);
        self.checkpoint.then.extend(then);
    }

    /// Performs the follow-up work of an entry.
    fn perform(&mut self, applied: &Applied) {
        let Some(effect) = &applied.effect else {
            return;
        };
        let led_term = self.observer.raft_status.led_term();
        let extension = self.observer.raft_status.lease_extension_milliseconds();
        let follow = |leases: &mut _, now| effect.set_clock(leases, now, led_term, extension);
        self.context.lease_state.deadlines.with(follow);
        let tokens = &self.context.tokens;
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
            Effect::ConfigurationDecided(_) => {
                failpoint::hit("beforeApplyOneConfChange");
                // Before raft sees the change, so that its messages to a new member can be
                // delivered.
                self.context
                    .host
                    .set_members(&self.machine.publish().membership);
            }
            Effect::LoggedIn { user, token } => {
                tokens.with(|tokens, now| tokens.add(token, user, now));
            }
            Effect::TokensEnded(user) => tokens.with(|tokens, _| tokens.end(user.as_deref())),
            _ => {}
        }
        self.unpublished_effects.push(effect.clone());
    }

    /// Makes the applied state visible to readers and watchers. The invariants are checked here
    /// because every response, event and checkpoint comes after a publication.
    fn publish(&mut self, changes: Vec<Arc<[Change]>>) -> Result<(), Fatal> {
        let published = self.machine.publish();
        let applied_index = published.applied_index;
        let term = published.applied_term;
        let status = &self.observer.published;
        let former = status.load();
        let committed = self.observer.raft_status.commit_index();
        let position = |it: &Published| {
            [
                it.applied_index,
                it.applied_term,
                it.mvcc.revision().unsigned_abs(),
            ]
        };
        let before = position(&former);
        let after = position(&published);
        if applied_index > committed
            || after
                .iter()
                .zip(&before)
                .any(|(after, before)| after < before)
        {
            return Err(Fatal::Invariant(format!(
                "index, term and revision went from {before:?} to {after:?}, with {committed} committed"
            )));
        }
        let changes_members = !Arc::ptr_eq(&former.membership, &published.membership);
        // `former` keeps the old view from being freed while the watchers' lock is held.
        let published = Arc::new(published);
        self.context.watches.advance(
            (self.machine.revision(), self.observer.clock.now()),
            self.machine.auth(),
            changes,
            || status.state.store(published),
        );
        status.term.store(term, Ordering::Release);
        status.applied_index.store(applied_index, Ordering::Release);
        if self.observer.raft_status.awaits_applied.take() || changes_members {
            self.context.raft.wake();
        }
        for effect in self.unpublished_effects.drain(..) {
            let _ = self.context.effects.send(effect);
        }
        Ok(())
    }

    /// Takes the step of a compaction that is due.
    pub(super) fn compact(&mut self, now: Instant) -> Result<(), Fatal> {
        if self.compactions.next_step().is_some_and(|at| at <= now)
            && self.compactions.prune(&mut self.machine)
        {
            self.machine.refresh_size();
            self.publish(Vec::new())?;
        }
        let purge = self.compactions.take_purge(&mut self.machine);
        self.checkpoint.then.extend(purge);
        Ok(())
    }

    pub(super) fn timer(&mut self) {
        let before = self.observer.published.load().size_bytes;
        self.machine.refresh_size();
        let published = self.machine.publish();
        if published.size_bytes != before {
            self.observer.published.state.store(Arc::new(published));
        }
    }

    pub(super) fn is_checkpoint_due(&self, now: Instant) -> bool {
        let entries = (self.machine.applied_index()).saturating_sub(self.checkpoint.applied_index);
        let applied = entries > 0;
        let pending = self.machine.pending_changes();
        let scale = self.scale();
        let age = now - self.checkpoint.last;
        pending >= CHECKPOINT_CHANGES_MAX * scale
            || self.is_snapshot_due() && scale == 1
            || self.checkpoint.bytes >= CHECKPOINT_BYTES_MAX * scale
            || !self.checkpoint.then.is_empty()
            || (applied || pending > 0) && age >= CHECKPOINT_AGE_MAX * scale as u32
    }

    fn scale(&self) -> usize {
        self.observer.checkpoint_status.scale()
    }

    fn is_snapshot_due(&self) -> bool {
        let entries = self.machine.applied_index() - self.checkpoint.snapshot_index;
        entries > self.context.snapshot_entries
    }

    /// Whether the next checkpoint may still grow while earlier ones are being written.
    pub(super) fn can_postpone_checkpoint(&self) -> bool {
        self.checkpoint.bytes < self.context.limits.not_durable_bytes * self.scale().div_ceil(2)
    }

    pub(super) fn take_checkpoint(&mut self) -> CheckpointTask {
        let published = self.observer.published.load();
        let former_index = self.checkpoint.snapshot_index;
        let snapshot = self.is_snapshot_due().then_some(former_index);
        let checkpoint = self.machine.take_checkpoint();
        let snapshot_index = match &snapshot {
            Some(_) => checkpoint.applied_index,
            None => former_index,
        };
        let next = CheckpointDue::new(
            checkpoint.applied_index,
            snapshot_index,
            self.observer.clock.now(),
        );
        let due = std::mem::replace(&mut self.checkpoint, next);
        CheckpointTask {
            checkpoint,
            revision: published.mvcc.revision(),
            log_bytes: due.bytes,
            disk_bytes: due.disk_bytes,
            snapshot,
            membership: published.membership.clone(),
            then: due.then,
        }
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
