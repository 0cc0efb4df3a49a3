//! The `apply` stage: applies committed entries and snapshots in the order of its queue, prunes the
//! index between them, and submits checkpoints.

pub(crate) mod applier;
mod compaction;
mod meter;
pub(crate) mod status;
mod zones;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::node::messages::{AfterCheckpoint, ApplyInput, CheckpointInput, Installed};
use crate::node::observer::Observer;
use crate::node::queue::{OrderedOutbox, Receiver, Sender};
use crate::node::startup::lines;
use crate::node::startup::state::Received;
use crate::node::threads::apply::applier::{Applier, ApplyContext};
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use etcd_base::failpoint;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::ConfState;
use etcd_core::machine::Fatal;
use etcd_datadir::state::State;
use etcd_platform::metrics;

/// Interval for refreshing sizes and looking for a due checkpoint; the same as that of etcd's
/// backend commits.
const TIMER: Duration = Duration::from_millis(100);

pub(crate) struct ApplyStage {
    pub(crate) applier: Applier,
    pub(crate) inputs: Receiver<ApplyInput>,
    /// While this outbox has unsent messages, the stage takes no input. That bounds the memory of
    /// changes that await a checkpoint.
    checkpoints: OrderedOutbox<CheckpointInput>,
    observer: Arc<Observer>,
    context: Arc<ApplyContext>,
    phase: Phase,
    next_timer: Instant,
    /// Only for [`Mutation::StaleMembers`].
    stale_members: Option<ConfState>,
}

enum Phase {
    Applying,
    /// The `checkpoint` stage is replacing the database.
    Installing(oneshot::Receiver<Installed>),
    Stopping,
}

impl PipelineStage for ApplyStage {
    fn step(&mut self) -> Stepped {
        if !self.checkpoints.flush() || self.context.watches.is_congested(self.observer.clock.now())
        {
            return Ok(Next::Retry);
        }
        match &mut self.phase {
            Phase::Applying => self.take_inputs()?,
            Phase::Installing(state) => match state.try_recv() {
                Ok(installed) => self.finish_install(installed)?,
                Err(TryRecvError::Empty) => return Ok(Next::Retry),
                // The `checkpoint` stage has failed and reports the error itself. Stop, because the
                // old state is no longer valid.
                Err(TryRecvError::Closed) => return Ok(Next::Stopped),
            },
            Phase::Stopping => return Ok(Next::Stopped),
        }
        self.observer
            .published
            .rounds
            .fetch_add(1, Ordering::Relaxed);
        match self.phase {
            Phase::Applying => Ok(self.maintain()?),
            _ => Ok(Next::Now),
        }
    }

    fn wait(&mut self, deadline: Option<Instant>) {
        self.inputs.wait(deadline);
    }
}

impl Drop for ApplyStage {
    fn drop(&mut self) {
        self.context.watches.stop();
    }
}

impl ApplyStage {
    pub(crate) fn new(
        (state, snapshot_index): (State, u64),
        inputs: Receiver<ApplyInput>,
        checkpoints: Sender<CheckpointInput>,
        observer: Arc<Observer>,
        context: ApplyContext,
    ) -> Result<Self, Fatal> {
        let context = Arc::new(context);
        Ok(Self {
            applier: Applier::new(state, snapshot_index, observer.clone(), context.clone())?,
            inputs,
            checkpoints: OrderedOutbox::new(checkpoints),
            phase: Phase::Applying,
            next_timer: observer.clock.now() + TIMER,
            stale_members: None,
            observer,
            context,
        })
    }

    /// Applies queued entries as one batch with a single publication, and then at most one other
    /// input.
    fn take_inputs(&mut self) -> Result<(), Fatal> {
        let mut entries = Vec::new();
        let mut other = None;
        while other.is_none() && entries.len() < self.context.limits.batch_entries {
            match self.inputs.take() {
                Some(ApplyInput::Entries(more)) if entries.is_empty() => entries = more,
                Some(ApplyInput::Entries(more)) => entries.extend(more),
                Some(input) => other = Some(input),
                None => break,
            }
        }
        if is_mutated(Mutation::StaleMembers) && self.context.raft.has_ended() {
            self.stale_members
                .get_or_insert(self.observer.published.load().membership.conf_state());
        }
        if !entries.is_empty() {
            self.applier.apply_batch(entries)?;
        }
        match other {
            // Defragment after pending compactions, so that the space they free is released too.
            Some(ApplyInput::Checkpoint(then @ AfterCheckpoint::Defragment(_))) => {
                self.applier.after_compactions(then)
            }
            Some(ApplyInput::Checkpoint(then)) => self.applier.after_checkpoint(then),
            Some(ApplyInput::Ask(question)) => question(&self.applier.machine),
            Some(ApplyInput::Install(received)) => self.begin_install(received),
            Some(ApplyInput::Stop) => {
                self.send_checkpoint();
                self.phase = Phase::Stopping;
            }
            Some(ApplyInput::Entries(_) | ApplyInput::Wake) | None => {}
        }
        Ok(())
    }

    /// Does the pruning and checkpointing that is due.
    fn maintain(&mut self) -> Result<Next, Fatal> {
        let now = self.observer.clock.now();
        self.applier.compact(now)?;
        if now >= self.next_timer {
            self.next_timer = now + TIMER;
            self.applier.timer();
        }
        if self.applier.is_checkpoint_due(now) {
            // While checkpoints are being written, the next one grows up to a limit instead of
            // delaying responses.
            if self.checkpoints.is_full() && self.applier.can_postpone_checkpoint() {
                let retry = now + self.context.limits.retry;
                let next_step = self.applier.compactions.next_step();
                return Ok(Next::Input(Some(
                    next_step.map_or(retry, |at| at.min(retry)),
                )));
            }
            self.send_checkpoint();
            return Ok(Next::Now);
        }
        let next_step = self
            .applier
            .compactions
            .next_step()
            .unwrap_or(self.next_timer);
        Ok(Next::Input(Some(next_step.min(self.next_timer))))
    }

    fn send_checkpoint(&mut self) {
        let mut task = self.applier.take_checkpoint();
        if let Some(stale) = &self.stale_members {
            task.checkpoint.conf_state.clone_from(stale);
        }
        self.checkpoints.send(CheckpointInput::Write(task));
    }

    fn begin_install(&mut self, received: Box<Received>) {
        lines::installing("applying", &self.observer, received.applied());
        metrics::global().snapshot_apply_in_progress.set(1);
        let (responder, state) = oneshot::channel();
        let then = self.applier.abandon();
        failpoint::hit("applyBeforeOpenSnapshot");
        self.checkpoints.send(CheckpointInput::Install {
            received,
            responder,
            then,
        });
        self.phase = Phase::Installing(state);
    }

    fn finish_install(&mut self, installed: Installed) -> Result<(), Fatal> {
        let Installed { state, mut waiting } = installed;
        tracing::info!("applySnapshot: opened snapshot backend");
        failpoint::hit("applyAfterOpenSnapshot");
        let index = state.machine.applied_index();
        waiting.extend(self.applier.compactions.clear());
        self.applier = Applier::new(state, index, self.observer.clone(), self.context.clone())?;
        for then in waiting {
            self.applier.after_compactions(then);
        }
        self.phase = Phase::Applying;
        metrics::global().snapshot_apply_in_progress.set(0);
        lines::installing(
            "applied",
            &self.observer,
            (index, self.observer.published.term()),
        );
        Ok(())
    }
}
