//! The `wal` thread: appends to the log, with a single fsync for all writes queued during the previous one.

pub(crate) mod commits;
pub(crate) mod status;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use flume::RecvTimeoutError;

use crate::node::messages::{ApplyInput, WalTask};
use crate::node::queue::{Receiver, Sender, queue};
use crate::node::shared::Shared;
use crate::node::threads::wal::commits::Commits;
use etcd_base::failpoint;
use etcd_base::types::BoxError;
use etcd_platform::metrics;
use etcd_platform::traces;
use etcd_storage::wal::{Wal, WalError};

/// Maximum number of writes waiting for this thread.
const TASKS_MAX: usize = 256;
/// Maximum number of writes merged into one fsync.
const GROUP_WRITES_MAX: usize = 1024;
/// Maximum time between iterations without work, so that a watchdog sees that the thread is alive.
const IDLE_ROUND: Duration = Duration::from_secs(1);
/// Number of segments kept on a nearly full disk.
const TIGHT_SEGMENTS_MAX: usize = 3;
/// Slower fsyncs are logged.
const SLOW_SYNC: Duration = Duration::from_secs(1);

pub(crate) struct WalLoop {
    wal: Wal,
    tasks: Receiver<WalTask>,
    commits: Arc<Commits>,
    apply: Sender<ApplyInput>,
    shared: Arc<Shared>,
    /// Deletes segments that are no longer needed.
    purge: Option<JoinHandle<()>>,
}

impl WalLoop {
    pub(crate) fn new(
        wal: Wal,
        apply: Sender<ApplyInput>,
        shared: Arc<Shared>,
    ) -> (Self, (Sender<WalTask>, Arc<Commits>)) {
        let (sender, tasks) = queue(TASKS_MAX);
        let commits = Arc::new(Commits::default());
        let this = Self {
            wal,
            tasks,
            commits: commits.clone(),
            apply,
            shared,
            purge: None,
        };
        (this, (sender, commits))
    }

    /// Runs until told to stop, or until the disk fails.
    pub(crate) fn run(mut self) -> Result<(), BoxError> {
        loop {
            let go_on = match self.tasks.recv_timeout(IDLE_ROUND) {
                Ok(task) => self.round(task)?,
                Err(error) => error == RecvTimeoutError::Timeout,
            };
            if !go_on {
                // Whoever opens the log next must not find files that are about to disappear.
                if let Some(purge) = self.purge.take() {
                    let _ = purge.join();
                }
                return Ok(());
            }
            self.shared
                .wal_status
                .rounds
                .fetch_add(1, Ordering::Relaxed);
        }
    }

    fn round(&mut self, first: WalTask) -> Result<bool, BoxError> {
        let started = self.shared.clock.now_milliseconds() + 1;
        let status = &self.shared.wal_status;
        status.write_started.store(started, Ordering::Release);
        let metrics = metrics::global();
        let mut last_ready = None;
        let mut messages = Vec::new();
        let mut first_index = None;
        let mut go_on = true;
        let mut next = Some(first);
        let mut count = 0;
        while let Some(task) = next.take() {
            match task {
                WalTask::Write(mut write) => {
                    messages.append(&mut write.messages);
                    if let Some(snapshot) = &write.snapshot {
                        let metadata = snapshot.get_metadata();
                        let conf_state = metadata.get_conf_state();
                        failpoint::hit("raftBeforeSaveSnap");
                        self.wal
                            .append_snapshot(metadata.index, metadata.term, conf_state)?;
                        failpoint::hit("raftAfterSaveSnap");
                    }
                    let bytes = self.wal.append(write.hard_state.as_ref(), &write.entries)?;
                    metrics.wal_write_bytes.add(bytes as i64);
                    first_index = first_index.or(write.entries.first().map(|entry| entry.index));
                    last_ready = Some(write.number);
                }
                WalTask::Snapshot {
                    index,
                    term,
                    conf_state,
                    kept_behind,
                } => {
                    let began = Instant::now();
                    self.wal.append_snapshot(index, term, &conf_state)?;
                    metrics.snap_fsync.observe_duration(began.elapsed());
                    // On a nearly full disk, a lagging member gets a snapshot instead.
                    let (kept_behind, segments_max) = if self.shared.disk_space.state().is_tight {
                        (index, TIGHT_SEGMENTS_MAX)
                    } else {
                        (kept_behind, self.shared.settings.wal_segments_max)
                    };
                    self.wal.release_to(kept_behind);
                    self.purge(segments_max)?;
                    metrics.snap_save.observe_duration(began.elapsed());
                }
                WalTask::Run(run) => run(&mut self.wal)?,
                WalTask::Stop => {
                    go_on = false;
                    break;
                }
            }
            count += 1;
            if count < GROUP_WRITES_MAX {
                next = self.tasks.try_recv().ok();
            }
        }
        if last_ready.is_some() {
            let began = Instant::now();
            if self.wal.write()? {
                metrics.wal_write.observe_duration(began.elapsed());
            }
            self.sync()?;
            if let Some(first) = first_index.filter(|_| traces::is_enabled()) {
                let now = SystemTime::now();
                let syncs = &self.shared.wal_status.syncs;
                syncs.push(first..=self.wal.last_index(), now - began.elapsed()..now);
            }
        }
        failpoint::hit("raftAfterSave");
        let status = &self.shared.wal_status;
        status.write_started.store(0, Ordering::Release);
        if let Some(ready) = last_ready {
            let commits = self.commits.take(ready);
            let is_all = count == 1 && commits.is_some();
            if let Some((last, entries)) = commits {
                // Raft must know of a write before a client can know of its result, and may pass on entries of later writes
                // only after these.
                status.persisted.store(last, Ordering::Release);
                let _ = self.apply.send(ApplyInput::Entries(entries));
            }
            status.persisted.store(ready, Ordering::Release);
            // Not by way of the raft thread, since the leader's clients wait for them.
            if !messages.is_empty() {
                failpoint::hit("raftBeforeFollowerSend");
                self.shared.peers.send(messages);
            }
            // If there was no other write, raft has nothing to do now, and looks at the mark with its next input.
            if !is_all {
                self.shared.wake_raft();
            }
        }
        Ok(go_on)
    }

    /// Deletes surplus segments on a separate thread, as writes would have to wait for a second if there are many.
    fn purge(&mut self, segments_max: usize) -> Result<(), WalError> {
        let is_running = |purge: &JoinHandle<()>| !purge.is_finished();
        if self.purge.as_ref().is_some_and(is_running) {
            return Ok(());
        }
        let obsolete = self.wal.obsolete(segments_max)?;
        if obsolete.is_empty() {
            return Ok(());
        }
        let purge = std::thread::Builder::new().name("purge".to_owned());
        // Without a thread, or after an error, the next snapshot record leads here again.
        self.purge = purge
            .spawn(move || {
                if let Err(error) = obsolete.delete() {
                    tracing::warn!(%error, "failed to purge log files");
                }
            })
            .ok();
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
