//! The `checkpoint` stage: makes applied state durable, purges compacted history, and performs
//! operations that need the database.
//!
//! It is the only writer of the database. Purges and defragmentations proceed in short steps
//! between checkpoints, so that they delay none for long and no load starves them.
//!
//! Invariants:
//! - A snapshot record is requested for the log only once its checkpoint is durable.
//! - Before a purge removes history, what reads in progress need of it is pinned, while the disk
//!   has room.
//! - The stage stops after `apply`, whose last checkpoint is durable then.

mod pins;
mod purges;
pub(crate) mod status;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::node::disk_space::DiskSpace;
use crate::node::error::NodeError;
use crate::node::messages::{
    AfterCheckpoint, CheckpointInput, CheckpointTask, DefragmentResponder, Installed, RaftInput,
};
use crate::node::observer::Observer;
use crate::node::queue::{OrderedOutbox, Receiver, Sender};
use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::needs::Need;
use crate::node::reads::read_pool::ReadPool;
use crate::node::settings::Settings;
use crate::node::snap_files;
use crate::node::startup::state::Received;
use crate::node::threads::checkpoint::pins::{FileState, Pins, Room};
use crate::node::threads::checkpoint::purges::{Purged, Purges};
use crate::node::threads::defragmentation::Defragmentation;
use crate::node::threads::shrink::ShrinkPolicy;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use etcd_base::disk::Disk;
use etcd_base::failpoint;
use etcd_base::types::BoxError;
use etcd_core::membership::Membership;
use etcd_datadir::migration::snap_file;
use etcd_datadir::state::State;
use etcd_platform::metrics;
use etcd_storage::store::{
    Checkpoint, DEFRAGMENT_STEP_BYTES, Defragmented, Store, StoreError, Values, Written,
};

/// Interval of snapshot records in bytes of log; limits how much log a restart reads in addition to
/// entries not yet checkpointed.
const UNMARKED_LOG_BYTES_MAX: usize = 16 << 20;
/// Removing a revision copies up to two pages in each table. The old ones are only free after the
/// commit.
const REMOVAL_BYTES: u64 = 16 << 10;
const REMOVALS_MIN: u64 = 8;
/// How long a purge fills one transaction, while checkpoints wait. It grows like the intervals of
/// checkpoints.
const PURGE_STEP: Duration = Duration::from_millis(50);
/// Interval for looking whether readers have ended.
const READERS_INTERVAL: Duration = Duration::from_millis(100);
/// The size to which the misses of clients can make the record cache grow.
const GROWN_CACHE_BYTES_MAX: u64 = 64 << 20;
/// The base size of the record cache is at least this fraction of the database.
const VALUE_CACHE_PART: u64 = 256;

/// What the stage uses besides its queue and the database.
pub(crate) struct CheckpointContext {
    pub(crate) raft: Sender<RaftInput>,
    pub(crate) values: Arc<Values>,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) settings: Arc<Settings>,
    /// Revisions that one transaction of a purge removes.
    pub(crate) purge_revisions: usize,
}

pub(crate) struct CheckpointStage {
    /// Declared before the store, so that it is dropped first.
    pins: Pins,
    pub(crate) store: Store,
    pub(crate) inputs: Receiver<CheckpointInput>,
    raft: OrderedOutbox<RaftInput>,
    observer: Arc<Observer>,
    context: Arc<CheckpointContext>,
    /// Size of the entries since the last snapshot record.
    unmarked_log_bytes: usize,
    /// The last main revision in the database.
    revision: i64,
    file: FileState,
    purges: Purges,
    /// The defragmentation in progress.
    defragmentation: Option<Defragmentation>,
    /// Callers that asked for a defragmentation while another one ran. Its copy may have what was
    /// compacted since.
    next_defragmentation: Vec<DefragmentResponder>,
    shrink: ShrinkPolicy,
}

impl PipelineStage for CheckpointStage {
    /// Stops after `apply`, whose last checkpoint is durable then.
    fn step(&mut self) -> Stepped {
        if !self.raft.flush() {
            return Ok(Next::Retry);
        }
        self.release_pins();
        self.store.close_replaced();
        let input = self.inputs.take();
        let has_input = input.is_some();
        match input {
            Some(CheckpointInput::Write(task)) => self.write(task)?,
            Some(CheckpointInput::Install {
                received,
                responder,
                mut then,
            }) => {
                let state = self.install(*received)?;
                let mut waiting = self.purges.clear();
                // The new state may have an unfinished compaction, which these have to wait for.
                waiting.extend(then.extract_if(.., |it| it.awaits_purges()));
                let running = self.defragmentation.take_if(|it| it.has_callers());
                let callers = running.into_iter().flat_map(Defragmentation::into_callers);
                let callers = callers.chain(self.next_defragmentation.drain(..));
                waiting.extend(callers.map(AfterCheckpoint::Defragment));
                let _ = responder.send(Installed { state, waiting });
                self.follow_up(then);
            }
            None if self.inputs.is_exhausted() => return Ok(Next::Stopped),
            // It proceeds in steps between checkpoints, so that it does not delay them.
            None if self.defragmentation.is_some() => self.defragment_step()?,
            None => {}
        }
        // Also after a checkpoint, so that no load starves it.
        let next_purge = self.purge()?;
        if has_input || self.defragmentation.is_some() {
            return Ok(Next::Now);
        }
        let has_readers = !self.pins.is_empty() || self.store.has_replaced();
        let next_release = has_readers.then(|| self.observer.clock.now() + READERS_INTERVAL);
        Ok(Next::Input(
            next_purge.into_iter().chain(next_release).min(),
        ))
    }

    fn close(self) -> Result<(), BoxError> {
        Ok(self.store.close()?)
    }

    fn wait(&mut self, deadline: Option<Instant>) {
        self.inputs.wait(deadline);
    }
}

impl CheckpointStage {
    pub(crate) fn new(
        store: Store,
        inputs: Receiver<CheckpointInput>,
        observer: Arc<Observer>,
        context: CheckpointContext,
        shrink_gain_bytes: u64,
    ) -> Self {
        let mut this = Self {
            pins: Pins::new(),
            revision: observer.published.load().mvcc.revision(),
            file: FileState::default(),
            purges: Purges::new(
                context.settings.compaction_pause,
                context.settings.compaction_batch_revisions,
            ),
            store,
            inputs,
            raft: OrderedOutbox::new(context.raft.clone()),
            shrink: ShrinkPolicy::new(
                context.settings.wal_segment_bytes,
                shrink_gain_bytes,
                observer.clock.now(),
            ),
            observer,
            context: Arc::new(context),
            unmarked_log_bytes: 0,
            defragmentation: None,
            next_defragmentation: Vec::new(),
        };
        this.measure();
        this
    }

    fn write(&mut self, task: CheckpointTask) -> Result<(), StoreError> {
        let checkpoint = task.checkpoint;
        let log_bytes = task.log_bytes;
        let written_bytes = self.commit(|store| store.write(&checkpoint))?;
        self.context.disk_space.written(task.disk_bytes);
        self.context.values.durable(task.revision);
        self.revision = task.revision;
        metrics::global()
            .checkpoint_lag_bytes
            .add(-(log_bytes as i64));
        self.measure();
        let status = &self.observer.checkpoint_status;
        let index = checkpoint.applied_index;
        status.index.store(index, Ordering::Release);
        self.unmarked_log_bytes += log_bytes;
        if task
            .then
            .iter()
            .any(|then| matches!(then, AfterCheckpoint::Mark))
        {
            self.unmarked_log_bytes = UNMARKED_LOG_BYTES_MAX;
        }
        self.mark_in_log(checkpoint, task.snapshot, &task.membership);
        self.follow_up(task.then);
        self.outpace(written_bytes)
    }

    /// Takes the step of a purge that is due. Returns when the next one is.
    fn purge(&mut self) -> Result<Option<Instant>, StoreError> {
        let context = self.context.clone();
        let observer = self.observer.clone();
        let began = observer.clock.now();
        match self.purges.next_step() {
            Some(due) if due <= began => {}
            later => return Ok(later),
        }
        let needs = context.read_pool.needs.all();
        let Some(compacted) = self.purges.admitted(&needs) else {
            return Ok(Some(began + READERS_INTERVAL));
        };
        self.retain(&needs, compacted)?;
        context.values.prune(compacted);
        let deadline = began + PURGE_STEP * observer.checkpoint_status.scale() as u32;
        let limits = (compacted, self.removals_max());
        let mut purges = std::mem::take(&mut self.purges);
        let mut purged = Purged::default();
        failpoint::hit("compactBeforeCommitBatch");
        self.commit(|store| {
            store.remove(|remover| {
                purged = purges.fill(remover, limits, || observer.clock.now() >= deadline)?;
                Ok(())
            })
        })?;
        failpoint::hit("compactAfterCommitBatch");
        context.values.forget(&purged.removed);
        self.measure();
        let size_bytes = observer.published.load().size_bytes;
        let then = purges.stepped(&purged, (began, observer.clock.now()), size_bytes);
        self.purges = purges;
        then.into_iter().for_each(|then| self.perform(then));
        self.begin_due_defragmentation();
        Ok(self.purges.next_step())
    }

    /// Keeps what reads in progress would lose if history were removed up to a compaction.
    fn retain(&mut self, needs: &[Need], compacted: i64) -> Result<(), StoreError> {
        if self.pins.must_retain(needs, compacted) {
            let at = (self.revision, self.room());
            self.pins.retain(self.store.retain()?, compacted, at);
        }
        Ok(())
    }

    /// Releases the pins that nobody needs, or that the disk has no room for.
    fn release_pins(&mut self) {
        if self.pins.is_empty() {
            return;
        }
        self.pins
            .release_unused(&self.context.read_pool.needs.all());
        self.pins.release_excess(self.room());
    }

    fn room(&self) -> Room {
        let settings = &self.context.settings;
        Room {
            file: self.file,
            free_bytes: self.store.free_bytes().unwrap_or(u64::MAX),
            copy_bytes: (self.shrink).required_bytes(self.store.size().unwrap_or_default()),
            reserve_bytes: 2 * settings.wal_segment_bytes,
            quota_bytes: settings.quota_bytes.map(i64::unsigned_abs),
        }
    }

    /// How many revisions one transaction can remove with the free space and a small part of the
    /// reserve.
    fn removals_max(&self) -> usize {
        let spare_bytes = self.context.settings.wal_segment_bytes / 16;
        let fitting = self.store.free_bytes().map_or(usize::MAX, |free_bytes| {
            REMOVALS_MIN.max(free_bytes.saturating_add(spare_bytes) / REMOVAL_BYTES) as usize
        });
        fitting.min(self.context.purge_revisions)
    }

    /// Writes one transaction, and returns its size.
    fn commit(
        &mut self,
        write: impl FnOnce(&mut Store) -> Result<Written, StoreError>,
    ) -> Result<u64, StoreError> {
        let written = self.watched(write)?;
        let metrics = metrics::global();
        // Alerts take this for the speed of the disk. In etcd, hardly any other time passes during
        // a commit.
        metrics.backend_commit.observe_duration(written.commit);
        metrics
            .backend_commit_write
            .observe_duration(written.commit);
        metrics
            .backend_commit_spill
            .observe_duration(written.prepare);
        Ok(written.bytes)
    }

    /// Copies more than a checkpoint has added, so that a defragmentation ends under any load.
    fn outpace(&mut self, written_bytes: u64) -> Result<(), StoreError> {
        for _ in 0..=2 * written_bytes / DEFRAGMENT_STEP_BYTES {
            if self.defragmentation.is_some() {
                self.defragment_step()?;
            }
        }
        Ok(())
    }

    fn install(&mut self, received: Received) -> Result<State, StoreError> {
        let context = self.context.clone();
        let (index, _) = received.applied();
        self.retain(&context.read_pool.needs.all(), received.compact_revision())?;
        let state = self.watched(|store| received.install(store, &context.values))?;
        failpoint::hit("raftAfterWALRelease");
        self.revision = state.machine.revision();
        self.file.generation += 1;
        self.measure();
        // The log already has this snapshot record.
        self.unmarked_log_bytes = 0;
        let status = &self.observer.checkpoint_status;
        status.index.store(index, Ordering::Release);
        Ok(state)
    }

    fn follow_up(&mut self, then: Vec<AfterCheckpoint>) {
        for then in then {
            let then = if then.awaits_purges() {
                self.purges.hold(then)
            } else {
                Some(then)
            };
            then.into_iter().for_each(|then| self.perform(then));
        }
        self.begin_due_defragmentation();
    }

    fn perform(&mut self, then: AfterCheckpoint) {
        match then {
            AfterCheckpoint::Respond(responder, response) => drop(responder.send(*response)),
            AfterCheckpoint::Freeze(client, responder) => {
                let view = self.store.frozen().map(|it| FrozenView::new(it, client));
                let view = view.inspect(|view| self.pins.hold(view, self.file));
                let _ = responder.send(view.map_err(NodeError::from));
            }
            AfterCheckpoint::Scrub(responder) => {
                let view = self.store.scrub_view().map(|it| FrozenView::new(it, None));
                let _ =
                    responder.send(view.inspect(|view| self.pins.hold_for_scrub(view, self.file)));
            }
            AfterCheckpoint::Purge(purge) => self.purges.push(*purge, self.observer.clock.now()),
            AfterCheckpoint::Mark => {}
            AfterCheckpoint::Run(run) => run(&mut self.store),
            AfterCheckpoint::Defragment(responder) => self.next_defragmentation.push(responder),
        }
    }

    fn begin_due_defragmentation(&mut self) {
        self.begin_requested_defragmentation();
        let size = self.store.size().unwrap_or_default();
        let is_idle = self.defragmentation.is_none() && self.purges.is_empty();
        if is_idle && self.shrink.is_due(size, self.observer.clock.now()) {
            match self.admit_defragmentation() {
                Ok(()) => {
                    self.defragmentation = Some(Defragmentation::begin(
                        self.observer.clock,
                        &self.store,
                        Vec::new(),
                    ))
                }
                Err(error) => {
                    self.shrink.failed(self.observer.clock.now());
                    tracing::warn!(path = %self.store.path().display(), %error, "failed to shrink the database file; its free space will be reused");
                }
            }
        }
    }

    fn begin_requested_defragmentation(&mut self) {
        let is_busy = self
            .defragmentation
            .as_ref()
            .is_some_and(Defragmentation::has_callers);
        if is_busy || self.next_defragmentation.is_empty() {
            return;
        }
        // An automatic one is restarted.
        self.store.abandon_defragmentation();
        let callers = std::mem::take(&mut self.next_defragmentation);
        self.defragmentation = Some(Defragmentation::begin(
            self.observer.clock,
            &self.store,
            callers,
        ));
        if let Err(error) = self.admit_defragmentation() {
            self.end_defragmentation(Err(error));
        }
    }

    fn admit_defragmentation(&mut self) -> Result<(), StoreError> {
        let free_bytes = self.store.free_bytes();
        let is_tight = |free_bytes: &u64| {
            self.context.disk_space.state().is_tight
                || *free_bytes < 2 * self.context.settings.wal_segment_bytes
        };
        self.shrink.limit_reserve(free_bytes.filter(is_tight));
        self.shrink.require_space(self.store.size()?, free_bytes)
    }

    /// Runs a database operation and signals the watchdog, as the apply thread may be waiting for
    /// it.
    fn watched<R>(
        &mut self,
        work: impl FnOnce(&mut Store) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let clock = self.observer.clock;
        let status = &self.observer.checkpoint_status;
        status.begin(clock.now_milliseconds());
        let result = work(&mut self.store);
        status.end(clock.now_milliseconds());
        result
    }

    /// Publishes the size of the file, and adapts to it.
    fn measure(&mut self) {
        let Ok(size) = self.store.size() else {
            return;
        };
        (self.file.bytes, self.file.content_bytes) = (size.allocated_bytes, size.in_use_bytes);
        (self.observer.checkpoint_status.generation).store(self.file.generation, Ordering::Relaxed);
        metrics::global()
            .db_physical_size
            .set(self.file.bytes as i64);
        let budget_bytes = self.context.settings.memory_budget_bytes;
        self.observer
            .checkpoint_status
            .rescale(self.file.bytes, budget_bytes);
        let cache_bytes = (size.in_use_bytes / VALUE_CACHE_PART).min(budget_bytes / 4);
        self.context.values.grow_cache(cache_bytes as usize);
        let grown_bytes = GROWN_CACHE_BYTES_MAX.min(budget_bytes / 4);
        if self.context.settings.value_cache_bytes_max > 0 {
            self.context.values.allow_cache_growth(grown_bytes as usize);
        }
    }

    fn defragment_step(&mut self) -> Result<(), StoreError> {
        let stepped = match self.shrink.admit_step(self.store.free_bytes()) {
            Ok(()) => self.watched(Store::defragment_step)?,
            Err(error) => {
                self.store.abandon_defragmentation();
                Defragmented::Aborted(error)
            }
        };
        match stepped {
            Defragmented::Partly => {
                self.reconsider_shrinking()?;
                self.report_progress();
            }
            Defragmented::Complete => {
                self.file.generation += 1;
                self.end_defragmentation(Ok(()));
            }
            Defragmented::Aborted(error) => self.end_defragmentation(Err(error)),
        }
        self.begin_requested_defragmentation();
        Ok(())
    }

    /// Abandons an automatic defragmentation whose beginning shows that it will not pay.
    fn reconsider_shrinking(&mut self) -> Result<(), StoreError> {
        let sample = self.store.defragmentation_size().unwrap_or_default();
        if self.shrink.is_futile(self.store.size()?, sample)
            && let Some(automatic) = self.defragmentation.take_if(|it| !it.has_callers())
        {
            self.store.abandon_defragmentation();
            automatic.abandon();
        }
        Ok(())
    }

    fn report_progress(&self) {
        *self.observer.checkpoint_status.defragmented.lock() =
            self.store.defragmentation_progress();
    }

    fn end_defragmentation(&mut self, outcome: Result<(), StoreError>) {
        self.measure();
        self.report_progress();
        if let Some(defragmentation) = self.defragmentation.take() {
            let is_copied = outcome.is_ok();
            let took = defragmentation.end(&self.store, outcome);
            match self.store.size() {
                Ok(size) if is_copied => self.shrink.copied(size, took, self.observer.clock.now()),
                _ => self.shrink.failed(self.observer.clock.now()),
            }
        }
    }

    /// Writes a snapshot record to the log if a snapshot is due or after a number of bytes, and
    /// deletes log segments no longer needed.
    fn mark_in_log(&mut self, checkpoint: Checkpoint, snapshot: Option<u64>, members: &Membership) {
        let index = checkpoint.applied_index;
        let term = checkpoint.applied_term;
        let is_due = snapshot.is_some();
        if !is_due && self.unmarked_log_bytes < UNMARKED_LOG_BYTES_MAX {
            return;
        }
        if let Some(former_index) = snapshot {
            tracing::info!(
                "local-member-id" = %self.observer.id(),
                "local-member-applied-index" = index,
                "local-member-snapshot-index" = former_index,
                "local-member-snapshot-count" = self.context.settings.snapshot_entries,
                "snapshot-forced" = false,
                "triggering snapshot"
            );
        }
        // Only here: the file of a received snapshot may never get a record, and must not displace
        // one that has.
        let settings = &self.context.settings;
        let snap_dir = settings.member_dir.join("snap");
        if let Err(error) =
            snap_file::purge(&*self.context.disk, &snap_dir, settings.snapshot_files_max)
        {
            tracing::warn!(path = %snap_dir.display(), %error, "failed to purge .snap files");
        }
        snap_files::write(
            &*self.context.disk,
            &snap_dir,
            (index, term),
            checkpoint.conf_state.clone(),
            members,
        );
        let mark = RaftInput::Checkpointed {
            index,
            term,
            conf_state: checkpoint.conf_state,
        };
        self.raft.send(mark);
        if self.context.raft.has_ended() {
            return;
        }
        self.unmarked_log_bytes = 0;
        if is_due {
            tracing::info!("snapshot-index" = index, "saved snapshot to disk");
        }
    }
}
