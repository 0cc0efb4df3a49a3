//! The `checkpoint` stage: makes applied state durable, and performs operations that need it to be.

pub(crate) mod status;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;

use crate::node::error::NodeError;
use crate::node::messages::{
    AfterCheckpoint, CheckpointInput, CheckpointTask, DefragmentResponder, RaftInput,
};
use crate::node::queue::{OrderedOutbox, Receiver};
use crate::node::shared::Shared;
use crate::node::startup::state::Received;
use crate::node::threads::defragmentation::Defragmentation;
use crate::node::threads::shrink::ShrinkPolicy;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use etcd_base::disk::Disk;
use etcd_base::failpoint;
use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::BoxError;
use etcd_core::membership::Membership;
use etcd_datadir::migration::snap_file;
use etcd_datadir::state::State;
use etcd_platform::metrics;
use etcd_storage::store::{
    Bucket, Checkpoint, DEFRAGMENT_STEP_BYTES, Defragmented, Store, StoreError,
};

/// Interval of snapshot records in bytes of log; limits how much log a restart reads in addition to entries not yet
/// checkpointed.
const UNMARKED_LOG_BYTES_MAX: usize = 16 << 20;
/// Removing a revision copies up to two pages in each table. The old ones are only free after the commit.
const REMOVAL_BYTES: u64 = 16 << 10;
const REMOVALS_MIN: u64 = 8;

pub(crate) struct CheckpointStage {
    disk: Arc<dyn Disk>,
    pub(crate) store: Store,
    pub(crate) inputs: Receiver<CheckpointInput>,
    raft: OrderedOutbox<RaftInput>,
    shared: Arc<Shared>,
    /// Size of the entries since the last snapshot record.
    unmarked_log_bytes: usize,
    /// The defragmentation in progress.
    defragmentation: Option<Defragmentation>,
    /// Callers that asked for a defragmentation while another one ran. Its copy may have what was compacted since.
    next_defragmentation: Vec<DefragmentResponder>,
    shrink: ShrinkPolicy,
}

impl PipelineStage for CheckpointStage {
    /// Stops after `apply`, whose last checkpoint is durable then.
    fn step(&mut self) -> Stepped {
        if !self.raft.flush() {
            return Ok(Next::Retry);
        }
        match self.inputs.take() {
            Some(CheckpointInput::Write(task)) => self.write(task)?,
            Some(CheckpointInput::Install {
                received,
                responder,
                then,
            }) => {
                let state = self.install(*received)?;
                let _ = responder.send(state);
                self.follow_up(then);
            }
            None if self.inputs.is_exhausted() => return Ok(Next::Stopped),
            // It proceeds in steps between checkpoints, so that it does not delay them.
            None if self.defragmentation.is_some() => self.defragment_step()?,
            None => return Ok(Next::Input(None)),
        }
        Ok(Next::Now)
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
        disk: Arc<dyn Disk>,
        store: Store,
        inputs: Receiver<CheckpointInput>,
        shared: Arc<Shared>,
    ) -> Self {
        let this = Self {
            disk,
            store,
            inputs,
            raft: OrderedOutbox::new(shared.raft.clone()),
            shrink: ShrinkPolicy::new(
                shared.settings.wal_segment_bytes,
                shared.limits.shrink_gain_bytes,
                shared.clock.now(),
            ),
            shared,
            unmarked_log_bytes: 0,
            defragmentation: None,
            next_defragmentation: Vec::new(),
        };
        this.measure();
        this
    }

    fn write(&mut self, task: CheckpointTask) -> Result<(), StoreError> {
        let (mut checkpoint, log_bytes) = (task.checkpoint, task.log_bytes);
        let removals_max = self.removals_max();
        let parts = split_removals(&mut checkpoint, removals_max);
        let mut written_bytes = self.commit(&checkpoint)?;
        self.shared.disk_space.written(task.disk_bytes);
        self.shared.values.durable(task.revision);
        self.shared.values.forget(&checkpoint.removed);
        for part in parts {
            written_bytes += self.commit(&part)?;
            self.shared.values.forget(&part.removed);
        }
        metrics::global()
            .checkpoint_lag_bytes
            .add(-(log_bytes as i64));
        self.measure();
        let status = &self.shared.checkpoint_status;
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

    /// How many revisions one transaction can remove with the free space and a small part of the reserve.
    fn removals_max(&self) -> usize {
        let spare_bytes = self.shared.settings.wal_segment_bytes / 16;
        self.store.free_bytes().map_or(usize::MAX, |free_bytes| {
            REMOVALS_MIN.max(free_bytes.saturating_add(spare_bytes) / REMOVAL_BYTES) as usize
        })
    }

    /// Writes one transaction, and returns its size.
    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<u64, StoreError> {
        let written = self.watched(|store| store.write(checkpoint))?;
        let metrics = metrics::global();
        // Alerts take this for the speed of the disk. In etcd, hardly any other time passes during a commit.
        metrics.backend_commit.observe_duration(written.commit);
        metrics
            .backend_commit_write
            .observe_duration(written.commit);
        metrics
            .backend_commit_spill
            .observe_duration(written.prepare);
        self.shared.frozen_views.written(written.bytes);
        Ok(written.bytes)
    }

    /// Copies more than a checkpoint has added, so that a defragmentation with a caller ends under any load.
    fn outpace(&mut self, written_bytes: u64) -> Result<(), StoreError> {
        for _ in 0..=2 * written_bytes / DEFRAGMENT_STEP_BYTES {
            if self
                .defragmentation
                .as_ref()
                .is_some_and(Defragmentation::has_callers)
            {
                self.defragment_step()?;
            }
        }
        Ok(())
    }

    fn install(&mut self, received: Received) -> Result<State, StoreError> {
        let shared = self.shared.clone();
        let (at, conf_state) = (received.applied(), received.conf_state());
        let state = self.watched(|store| received.install(store, &shared.values))?;
        failpoint::hit("raftAfterWALRelease");
        // Views of the old state now keep an entire file on the disk.
        let size = self.store.size()?;
        shared.frozen_views.written(size.allocated_bytes);
        self.measure();
        // The log already has this snapshot record.
        self.write_snap_file(at, conf_state, state.machine.publish().membership.to_tree());
        self.unmarked_log_bytes = 0;
        let status = &shared.checkpoint_status;
        status.index.store(at.0, Ordering::Release);
        Ok(state)
    }

    fn follow_up(&mut self, then: Vec<AfterCheckpoint>) {
        for then in then {
            match then {
                AfterCheckpoint::Respond(responder, response) => drop(responder.send(*response)),
                AfterCheckpoint::Freeze(responder) => {
                    let _ = responder.send(self.store.frozen().map_err(NodeError::from));
                }
                // After an error, the next checkpoint fails as well.
                AfterCheckpoint::Retain(responder) => {
                    drop(self.store.retain().map(|it| responder.send(it)))
                }
                AfterCheckpoint::Mark => {}
                AfterCheckpoint::Run(run) => run(&mut self.store),
                AfterCheckpoint::Defragment(responder) => self.next_defragmentation.push(responder),
            }
        }
        self.begin_requested_defragmentation();
        let size = self.store.size().unwrap_or_default();
        if self.defragmentation.is_none() && self.shrink.is_due(size, self.shared.clock.now()) {
            match self.admit_defragmentation() {
                Ok(()) => {
                    self.defragmentation = Some(Defragmentation::begin(
                        self.shared.clock,
                        &self.store,
                        Vec::new(),
                    ))
                }
                Err(error) => {
                    self.shrink.failed(self.shared.clock.now());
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
            self.shared.clock,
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
            self.shared.disk_space.state().is_tight
                || *free_bytes < 2 * self.shared.settings.wal_segment_bytes
        };
        self.shrink.limit_reserve(free_bytes.filter(is_tight));
        self.shrink.require_space(self.store.size()?, free_bytes)
    }

    /// Runs a database operation and signals the watchdog, as the apply thread may be waiting for it.
    fn watched<R>(
        &mut self,
        work: impl FnOnce(&mut Store) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let (clock, status) = (self.shared.clock, &self.shared.checkpoint_status);
        status.begin(clock.now_milliseconds());
        let result = work(&mut self.store);
        status.end(clock.now_milliseconds());
        result
    }

    fn measure(&self) {
        if let Ok(size) = self.store.size() {
            metrics::global()
                .db_physical_size
                .set(size.allocated_bytes as i64);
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
            Defragmented::Partly => self.report_progress(),
            Defragmented::Complete => self.end_defragmentation(Ok(())),
            Defragmented::Aborted(error) => self.end_defragmentation(Err(error)),
        }
        self.begin_requested_defragmentation();
        Ok(())
    }

    fn report_progress(&self) {
        *self.shared.checkpoint_status.defragmented.lock() = self.store.defragmentation_progress();
    }

    fn end_defragmentation(&mut self, outcome: Result<(), StoreError>) {
        self.measure();
        self.report_progress();
        if let Some(defragmentation) = self.defragmentation.take() {
            let is_copied = outcome.is_ok();
            let took = defragmentation.end(&self.store, outcome);
            match self.store.size() {
                Ok(size) if is_copied => self.shrink.copied(size, took, self.shared.clock.now()),
                _ => self.shrink.failed(self.shared.clock.now()),
            }
        }
    }

    /// Writes a snapshot record to the log if a snapshot is due or after a number of bytes, and deletes log segments no
    /// longer needed.
    fn mark_in_log(&mut self, checkpoint: Checkpoint, snapshot: Option<u64>, members: &Membership) {
        let (index, term) = (checkpoint.applied_index, checkpoint.applied_term);
        let is_due = snapshot.is_some();
        if !is_due && self.unmarked_log_bytes < UNMARKED_LOG_BYTES_MAX {
            return;
        }
        if let Some(former_index) = snapshot {
            tracing::info!(
                "local-member-id" = %self.shared.identity.member_id,
                "local-member-applied-index" = index,
                "local-member-snapshot-index" = former_index,
                "local-member-snapshot-count" = self.shared.settings.snapshot_entries,
                "snapshot-forced" = false,
                "triggering snapshot"
            );
        }
        self.write_snap_file(
            (index, term),
            checkpoint.conf_state.clone(),
            members.to_tree(),
        );
        let mark = RaftInput::Checkpointed {
            index,
            term,
            conf_state: checkpoint.conf_state,
        };
        self.raft.send(mark);
        if self.shared.raft.has_ended() {
            return;
        }
        self.unmarked_log_bytes = 0;
        if is_due {
            tracing::info!("snapshot-index" = index, "saved snapshot to disk");
        }
    }

    /// etcd's tools and `migration::summarize` need these files to read the log. A member does not, so a failure is no reason to stop.
    fn write_snap_file(&self, at: (u64, u64), conf_state: ConfState, members: Bytes) {
        let settings = &self.shared.settings;
        let snap_dir = settings.member_dir.join("snap");
        let written = snap_file::purge(&*self.disk, &snap_dir, settings.snapshot_files_max)
            .and_then(|()| snap_file::write(&*self.disk, &snap_dir, at, conf_state, members));
        if let Err(error) = written {
            let path = snap_dir.display();
            tracing::warn!(%path, %error, "cannot write the .snap file that etcd's tools read");
        }
    }
}

/// Moves too many removals to checkpoints that follow this one. A start can resume the compaction after each: old revisions go
/// first, so that no deleted key returns, and the last one records that the compaction has finished.
fn split_removals(checkpoint: &mut Checkpoint, removals_max: usize) -> Vec<Checkpoint> {
    if checkpoint.removed.len() <= removals_max {
        return Vec::new();
    }
    let mut removed = std::mem::take(&mut checkpoint.removed);
    removed.sort_unstable();
    let parts = removed.chunks(removals_max).map(|removed| Checkpoint {
        applied_index: checkpoint.applied_index,
        applied_term: checkpoint.applied_term,
        conf_state: checkpoint.conf_state.clone(),
        removed: removed.to_vec(),
        ..Checkpoint::default()
    });
    let mut parts: Vec<_> = parts.collect();
    if let Some(last) = parts.last_mut() {
        let finished = checkpoint.buckets.extract_if(.., |write| {
            write.bucket == Bucket::Meta && write.key == "finishedCompactRev"
        });
        last.buckets = finished.collect();
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::types::Revision;
    use etcd_storage::store::BucketWrite;

    #[test]
    fn a_split_compaction_removes_old_revisions_first_and_finishes_last() {
        let marks = ["scheduledCompactRev", "finishedCompactRev"]
            .map(|name| BucketWrite::put(Bucket::Meta, name, "9"));
        let mut checkpoint = Checkpoint {
            removed: [7, 2, 5].map(|main| Revision::new(main, 0)).into(),
            buckets: marks.to_vec(),
            ..Checkpoint::default()
        };
        assert!(split_removals(&mut checkpoint, 3).is_empty());
        let parts = split_removals(&mut checkpoint, 2);
        let all = std::iter::once(checkpoint).chain(parts);
        let mains = |it: &Checkpoint| Vec::from_iter(it.removed.iter().map(|it| it.main));
        assert_eq!(
            Vec::from_iter(all.map(|it| (mains(&it), it.buckets))),
            [
                (vec![], marks[..1].to_vec()),
                (vec![2, 5], vec![]),
                (vec![7], marks[1..].to_vec())
            ]
        );
    }
}
