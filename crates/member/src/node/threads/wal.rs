//! The `wal` stage: appends to the log, with a single fsync for all writes queued during the
//! previous one.
//!
//! Writes are appended in the order of their numbers. Only after the sync is a number published as
//! persisted, and are the messages sent that depend on it. They do not pass through the `raft`
//! stage again, which would cost a wake-up.

pub(crate) mod status;
pub(crate) mod syncs;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::node::disk_space::DiskSpace;
use crate::node::host::Host;
use crate::node::messages::{RaftInput, WalTask};
use crate::node::observer::Observer;
use crate::node::queue::{Receiver, Sender};
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use etcd_base::failpoint;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::ConfState;
use etcd_core::raft::Write;
use etcd_platform::metrics;
use etcd_storage::wal::{Wal, WalError};

/// Maximum number of writes merged into one fsync.
const GROUP_WRITES_MAX: usize = 1024;
/// Maximum time between iterations without work, so that a watchdog sees that the thread is alive.
const IDLE_ROUND: Duration = Duration::from_secs(1);
/// Slower fsyncs are logged.
const SLOW_SYNC: Duration = Duration::from_secs(1);

pub(crate) struct WalStage {
    pub(crate) wal: Wal,
    pub(crate) inputs: Receiver<WalTask>,
    observer: Arc<Observer>,
    host: Arc<dyn Host>,
    raft: Sender<RaftInput>,
    disk_space: Arc<DiskSpace>,
    wal_segments_max: usize,
    /// The writes that have been appended but not synced yet.
    group: Vec<Write>,
    /// The job that deletes old segments holds the strong reference while it runs.
    purge: Weak<()>,
    is_stopping: bool,
}

impl PipelineStage for WalStage {
    /// Appending a group and syncing it are separate steps.
    fn step(&mut self) -> Stepped {
        if !self.group.is_empty() {
            self.commit()?;
        } else if !self.is_stopping {
            self.append()?;
        }
        if !self.group.is_empty() {
            return Ok(Next::Now);
        }
        let status = &self.observer.wal_status;
        status.write_started.store(0, Ordering::Release);
        status.rounds.fetch_add(1, Ordering::Relaxed);
        Ok(match (self.is_stopping, self.purge.strong_count()) {
            (false, _) => Next::Input(Some(self.observer.clock.now() + IDLE_ROUND)),
            (true, 0) => Next::Stopped,
            // Whoever opens the log next must not find files that are about to disappear.
            (true, _) => Next::Retry,
        })
    }

    fn wait(&mut self, deadline: Option<Instant>) {
        self.inputs.wait(deadline);
    }
}

impl WalStage {
    pub(crate) fn new(
        wal: Wal,
        inputs: Receiver<WalTask>,
        observer: Arc<Observer>,
        host: Arc<dyn Host>,
        raft: Sender<RaftInput>,
        disk_space: Arc<DiskSpace>,
        wal_segments_max: usize,
    ) -> Self {
        Self {
            wal,
            inputs,
            observer,
            host,
            raft,
            disk_space,
            wal_segments_max,
            group: Vec::new(),
            purge: Weak::new(),
            is_stopping: false,
        }
    }

    fn append(&mut self) -> Result<(), WalError> {
        let started = self.observer.clock.now_milliseconds() + 1;
        let status = &self.observer.wal_status;
        status.write_started.store(started, Ordering::Release);
        let metrics = metrics::global();
        for _ in 0..GROUP_WRITES_MAX {
            let Some(task) = self.inputs.take() else {
                break;
            };
            match task {
                WalTask::Write(write) => {
                    if let Some(snapshot) = &write.snapshot {
                        let metadata = snapshot.get_metadata();
                        let conf_state = metadata.get_conf_state();
                        failpoint::hit("raftBeforeSaveSnap");
                        self.append_snapshot(metadata.index, metadata.term, conf_state)?;
                        failpoint::hit("raftAfterSaveSnap");
                    }
                    let bytes = self.wal.append(write.hard_state.as_ref(), &write.entries)?;
                    metrics.wal_write_bytes.add(bytes as i64);
                    self.group.push(write);
                }
                // A snapshot from the leader has overtaken this checkpoint.
                WalTask::Snapshot { index, .. }
                    if index < self.wal.snapshot_index()
                        && !is_mutated(Mutation::OutdatedCheckpointRecord) => {}
                WalTask::Snapshot {
                    index,
                    term,
                    conf_state,
                    kept_behind,
                } => {
                    let began = Instant::now();
                    self.append_snapshot(index, term, &conf_state)?;
                    metrics.snap_fsync.observe_duration(began.elapsed());
                    self.wal.release_to(kept_behind);
                    self.purge(self.wal_segments_max)?;
                    metrics.snap_save.observe_duration(began.elapsed());
                }
                WalTask::Run(run) => run(&mut self.wal)?,
                WalTask::Stop => {
                    self.is_stopping = true;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Appends a snapshot record, which is synced at once rather than with the group.
    fn append_snapshot(
        &mut self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<(), WalError> {
        let began = Instant::now();
        self.wal.append_snapshot(index, term, conf_state)?;
        self.observer
            .wal_status
            .syncs
            .push(None, began..Instant::now());
        Ok(())
    }

    /// Syncs the group, and sends the messages that depend on it.
    fn commit(&mut self) -> Result<(), WalError> {
        let began = Instant::now();
        if self.wal.write()? {
            metrics::global()
                .wal_write
                .observe_duration(began.elapsed());
        }
        self.sync()?;
        let status = &self.observer.wal_status;
        let mut group = std::mem::take(&mut self.group);
        let first = group.iter().find_map(|write| write.entries.first());
        let entries = first.map(|first| first.index..=self.wal.last_index());
        status.syncs.push(entries, began..Instant::now());
        failpoint::hit("raftAfterSave");
        let mut messages = Vec::new();
        for write in &mut group {
            messages.append(&mut write.messages);
            status.persisted.store(write.number, Ordering::Release);
        }
        self.host.synced(group);
        // Send the messages directly: a detour through the raft stage would delay the leader's
        // clients.
        if !messages.is_empty() {
            failpoint::hit("raftBeforeFollowerSend");
            self.host.send(messages);
        }
        if self.observer.raft_status.awaits_persisted.take() {
            self.raft.wake();
        }
        Ok(())
    }

    /// Deletes surplus segments in the background, as writes would have to wait for a second if
    /// there are many.
    fn purge(&mut self, segments_max: usize) -> Result<(), WalError> {
        if self.purge.strong_count() > 0 {
            return Ok(());
        }
        let Some(job) = purge_job(&self.wal, segments_max, &self.disk_space)? else {
            return Ok(());
        };
        let running = Arc::new(());
        self.purge = Arc::downgrade(&running);
        let purge = move || {
            job();
            drop(running);
        };
        // If spawning or deleting fails, the purge is retried after the next snapshot record.
        if let Err(error) = self.host.spawn("purge", Box::new(purge)) {
            tracing::warn!(%error, "failed to purge old WAL files");
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), WalError> {
        let began = Instant::now();
        if let Some(segment) = self.wal.sync()? {
            tracing::info!(path = %segment.display(), "created a new WAL segment");
        }
        let took = began.elapsed();
        metrics::global().wal_fsync.observe_duration(took);
        if took > SLOW_SYNC {
            tracing::warn!(
                message_id = etcd_platform::logging::message_id::SLOW_FSYNC,
                took = %etcd_platform::logging::GoDuration::from(took),
                "expected-duration" = %etcd_platform::logging::GoDuration::from(SLOW_SYNC),
                "slow fdatasync"
            );
        }
        Ok(())
    }
}

/// Deletes the surplus segments, if there are any. On a tight disk, their space goes into the
/// reserve.
fn purge_job(
    wal: &Wal,
    segments_max: usize,
    space: &DiskSpace,
) -> Result<Option<impl FnOnce() + Send + use<>>, WalError> {
    let obsolete = wal.obsolete(segments_max)?;
    if obsolete.is_empty() {
        return Ok(None);
    }
    let reclaim = space.state().is_tight.then(|| space.reclaimer());
    Ok(Some(move || {
        if let Err(error) = obsolete.delete() {
            tracing::warn!(%error, "failed to purge log files");
        }
        if let Some(reclaim) = reclaim {
            reclaim(u64::MAX);
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::disk::{RESERVE_FILE, RealDisk, ReserveDisk};
    use etcd_core::reaction::disk_space::SpaceState;
    use etcd_storage::wal::{Metadata, Options};

    const SEGMENT_BYTES: u64 = 64 << 10;

    #[test]
    fn a_purge_refills_the_reserve_of_a_tight_disk() {
        for (is_tight, expected_bytes) in [(false, 0), (true, SEGMENT_BYTES)] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let disk = ReserveDisk::new(Arc::new(RealDisk), root);
            let options = Options {
                segment_bytes: SEGMENT_BYTES,
                sync: false,
            };
            let mut wal = Wal::create(
                Arc::new(disk.clone()),
                &root.join("wal"),
                Metadata::default(),
                options,
            )
            .unwrap();
            wal.rotate().unwrap();
            wal.release_to(u64::MAX);
            let space = DiskSpace::default();
            *space.wal_reserve.lock() = Some((disk, root.to_owned(), SEGMENT_BYTES));
            space.set_state(SpaceState {
                is_tight,
                ..SpaceState::default()
            });

            let job = purge_job(&wal, 1, &space).unwrap().unwrap();
            job();
            assert!(wal.obsolete(1).unwrap().is_empty());
            let reserve = root.join(RESERVE_FILE).metadata();
            assert_eq!(reserve.map_or(0, |it| it.len()), expected_bytes);
        }
    }
}
