//! Scheduled compactions: history is hashed in the background, then pruned in steps.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::node::messages::{AfterCheckpoint, ApplyInput};
use crate::node::queue::Sender;
use crate::node::shared::Shared;
use etcd_base::failpoint;
use etcd_core::machine::Machine;
use etcd_core::mvcc::{KvHash, View};
use etcd_platform::logging::{GoDuration, HumanBytes};
use etcd_platform::metrics;
use etcd_storage::store::Retained;

/// Compactions in the order of acceptance; one is processed at a time.
pub(crate) struct Compactions {
    queue: VecDeque<Job>,
    running: Option<Running>,
    /// What reads still need of compactions that did not wait for them, with the revision and start of each.
    retained: Vec<(i64, Instant, Arc<Retained>)>,
    apply: Sender<ApplyInput>,
    shared: Arc<Shared>,
}

struct Job {
    revision: i64,
    /// The previous compaction. `None` if this one was interrupted by a restart: some of the history covered by its
    /// hash may be gone.
    previous: Option<i64>,
    /// What waits until its history has been removed.
    then: Vec<AfterCheckpoint>,
}

struct Running {
    job: Job,
    /// Pruning starts when this has ended, with or without a hash.
    hashing: Option<oneshot::Receiver<KvHash>>,
    hash: Option<KvHash>,
    /// Set once the checkpoint thread has been asked to retain the history.
    retaining: Option<oneshot::Receiver<Arc<Retained>>>,
    is_retained: bool,
    began: Instant,
    /// The end of the latest pruning step, or the start of the compaction.
    last_step: Instant,
    /// Number of revisions removed so far.
    removed: usize,
    /// The longest pruning step, which is the longest delay of a write.
    pause_max: Duration,
}

impl Compactions {
    pub(crate) fn new(apply: Sender<ApplyInput>, shared: Arc<Shared>) -> Self {
        Self {
            queue: VecDeque::new(),
            running: None,
            retained: Vec::new(),
            apply,
            shared,
        }
    }

    /// Adds an accepted compaction. One without `previous` is a resumed one and gets no hash.
    pub(crate) fn schedule(&mut self, revision: i64, previous: Option<i64>, machine: &mut Machine) {
        failpoint::hit("compactBeforeCommitScheduledCompact");
        self.queue.push_back(Job {
            revision,
            previous,
            then: Vec::new(),
        });
        self.retry(machine);
        failpoint::hit("compactAfterCommitScheduledCompact");
    }

    /// Keeps `then` until the compactions accepted so far have ended. Returns it if there are none.
    pub(crate) fn hold(&mut self, then: AfterCheckpoint) -> Option<AfterCheckpoint> {
        let running = self.running.as_mut().map(|running| &mut running.job);
        match self.queue.back_mut().or(running) {
            Some(last) => last.then.push(then),
            None => return Some(then),
        }
        None
    }

    /// Drops all compactions, because the state is being replaced. Returns what waited for them.
    pub(crate) fn clear(&mut self) -> Vec<AfterCheckpoint> {
        let running = self.running.take().map(|running| running.job);
        let jobs = running.into_iter().chain(self.queue.drain(..));
        jobs.flat_map(|job| job.then).collect()
    }

    /// Reads of a replaced state still need what was retained for them.
    pub(crate) fn keep_retained(&mut self, former: Self) {
        self.retained = former.retained;
    }

    /// Starts the next compaction if none is running.
    pub(crate) fn retry(&mut self, machine: &mut Machine) {
        if self.running.is_some() {
            return;
        }
        let Some(job) = self.queue.pop_front() else {
            return;
        };
        let (revision, previous) = (job.revision, job.previous);
        let (responder, hashing) = oneshot::channel();
        self.running = Some(Running {
            job,
            hashing: Some(hashing),
            hash: None,
            retaining: None,
            is_retained: false,
            began: self.shared.clock.now(),
            last_step: self.shared.clock.now(),
            removed: 0,
            pause_max: Duration::ZERO,
        });
        let Some(previous) = previous else {
            tracing::info!(
                "previous compaction was interrupted, skip storing compaction hash value"
            );
            return;
        };
        let view = machine.publish().mvcc;
        let apply = self.apply.clone();
        // Hashing reads all history up to the compact revision; pruning starts when it is done.
        let job = move || {
            let _ = hash(view, revision, previous).map(|hash| responder.send(hash));
            // If the queue is full, the stage is awake anyway.
            let _ = apply.try_send(ApplyInput::Wake);
        };
        if let Err(error) = self.shared.host.spawn("compact-hash", true, Box::new(job)) {
            tracing::warn!(%error, "compaction continues without a hash");
        }
    }

    /// When the next step of pruning is due, if there is one.
    pub(crate) fn next_step(&mut self) -> Option<Instant> {
        let running = self.running.as_mut()?;
        match running.hashing.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return None,
            Some(hash) => (running.hashing, running.hash) = (None, hash.ok()),
            None => {}
        }
        // Responses still being sent may need what it removes.
        let held_up = |running: &Running| {
            let revision = running.job.revision;
            self.shared.read_pool.holds_up(revision, running.began)
        };
        let running = self.running.as_ref()?;
        let ready = running.is_retained || !held_up(running);
        let pause = if self.is_urgent() {
            Duration::ZERO
        } else {
            self.shared.settings.compaction_pause
        };
        ready.then(|| running.last_step + pause)
    }

    /// Lets a defragmentation pass slow readers, which continue from the old file. Returns a request for the next checkpoint.
    pub(crate) fn retain_for_readers(&mut self) -> Option<AfterCheckpoint> {
        let (is_urgent, reads) = (self.is_urgent(), &self.shared.read_pool);
        self.retained
            .retain(|(revision, began, _)| reads.holds_up(*revision, *began));
        let running = self.running.as_mut()?;
        let (revision, began) = (running.job.revision, running.began);
        match &mut running.retaining {
            None if is_urgent && reads.holds_up(revision, began) => {
                let (responder, retaining) = oneshot::channel();
                running.retaining = Some(retaining);
                return Some(AfterCheckpoint::Retain(responder));
            }
            None => {}
            Some(retaining) => {
                if let Ok(retained) = retaining.try_recv() {
                    running.is_retained = true;
                    self.retained.push((revision, began, retained));
                }
            }
        }
        None
    }

    /// Whether a defragmentation waits. The database may be full until it ends. Without
    /// pauses, a write still waits for one step at most.
    fn is_urgent(&self) -> bool {
        let running = self.running.iter().map(|running| &running.job);
        let mut then = running.chain(&self.queue).flat_map(|job| &job.then);
        then.any(|then| matches!(then, AfterCheckpoint::Defragment(_)))
    }

    /// Records a pruning step.
    pub(crate) fn slice(&mut self, removed: usize, took: Duration) {
        metrics::global().compaction_keys.add(removed as u64);
        metrics::global()
            .compaction_pause
            .observe(milliseconds(took));
        if let Some(running) = &mut self.running {
            running.removed += removed;
            running.pause_max = running.pause_max.max(took);
            running.last_step = self.shared.clock.now();
        }
    }

    /// Ends the current compaction. Returns what waited for it.
    pub(crate) fn finished(&mut self, revision: i64) -> Vec<AfterCheckpoint> {
        let Some(running) = self.running.take() else {
            return Vec::new();
        };
        let hash = running.hash;
        if let Some(hash) = hash {
            let hashes = &self.shared.published.compaction_hashes;
            hashes.lock().push(hash);
        }
        let took = self.shared.clock.now() - running.began;
        let metrics = metrics::global();
        metrics.compaction_total.observe(milliseconds(took));
        metrics
            .index_compaction_pause
            .observe(milliseconds(running.pause_max));
        metrics
            .compaction_last
            .set(jiff::Timestamp::now().as_second());
        let size = self.shared.published.load().size_bytes;
        tracing::info!(revision, "compact tree index");
        tracing::info!(
            "compact-revision" = revision,
            took = %GoDuration::from(took),
            "number-of-keys-compacted" = running.removed,
            hash = hash.map_or(0, |hash| hash.hash),
            "current-db-size-bytes" = size,
            "current-db-size" = %HumanBytes(size.unsigned_abs()),
            "current-db-size-in-use-bytes" = size,
            "current-db-size-in-use" = %HumanBytes(size.unsigned_abs()),
            "finished scheduled compaction"
        );
        running.job.then
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Drops the view before the caller reports the hash, because the member may stop and release its database then.
fn hash(view: View, revision: i64, previous: i64) -> Option<KvHash> {
    let hash = view.hash_compaction(previous, revision);
    hash.inspect_err(|error| {
        tracing::warn!(%error, revision, "compaction hash could not be computed");
    })
    .ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{Meter, NodeError, Running, Settings, start};
    use crate::test_support::{put, runtime, settings};
    use etcd_base::pb::etcdserverpb::CompactionRequest;
    use etcd_base::types::Revision;
    use etcd_core::auth::Caller;
    use etcd_core::machine::{ApplyError, Command, KeySpaceError};

    /// Number of revisions, of which a compaction leaves one.
    const PUTS: i64 = 100;
    const VALUE_BYTES: usize = 10_000;

    /// A member whose history is being removed, with these pauses.
    async fn compacting(directory: &std::path::Path, pause: Duration) -> Running {
        let mut running = start(Settings {
            compaction_pause: pause,
            ..settings(directory)
        })
        .unwrap();
        running.spawn_tasks();
        running.ready().await.unwrap();
        let value = "x".repeat(VALUE_BYTES);
        for _ in 0..PUTS {
            let done = running.handle.propose(Caller::Anonymous, put("k", &value));
            done.await.unwrap();
        }
        compact(&running, false).await.unwrap();
        running
    }

    async fn compact(running: &Running, physical: bool) -> Result<(), NodeError> {
        let compaction = Command::Compaction(CompactionRequest {
            revision: PUTS + 1,
            physical,
        });
        let done = running.handle.propose(Caller::Anonymous, compaction);
        done.await.map(drop)
    }

    async fn stop(running: Running) {
        let stopped = tokio::task::spawn_blocking(move || running.stop());
        stopped.await.unwrap();
    }

    #[test]
    fn a_defragmentation_also_releases_what_a_compaction_is_still_removing() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            // The defragmentation does not wait for pauses.
            let running = compacting(directory.path(), Duration::from_secs(3600)).await;
            running.handle.defragment().await.unwrap();
            let size_bytes = running.handle.view().size_bytes;
            assert!(size_bytes < 10 * VALUE_BYTES as i64, "{size_bytes}");
            stop(running).await;
        });
    }

    #[test]
    fn the_file_has_no_compacted_value_when_a_defragmentation_returns() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            let running = compacting(directory.path(), Duration::ZERO).await;
            let node = &running.handle;
            let file = node.shared.settings.member_dir.join("snap/db");
            let has_secret = || {
                let bytes = std::fs::read(&file).unwrap();
                String::from_utf8_lossy(&bytes).contains("plaintext")
            };
            let write = async |key: &str, value: &str| {
                node.propose(Caller::Anonymous, put(key, value))
                    .await
                    .unwrap();
            };
            write("secret", "plaintext").await;
            // Enough for many steps, which come after the secret is copied.
            for number in 0..3000 {
                write(&format!("large{number}"), &"x".repeat(VALUE_BYTES)).await;
            }
            node.defragment().await.unwrap();
            assert!(has_secret());
            let encrypt = async {
                write("secret", "ciphertext").await;
                let compaction = Command::Compaction(CompactionRequest {
                    revision: node.view().mvcc.revision(),
                    physical: false,
                });
                node.propose(Caller::Anonymous, compaction).await.unwrap();
                node.defragment().await.unwrap();
                assert!(!has_secret());
            };
            // An earlier defragmentation is still in progress.
            tokio::join!(node.defragment(), encrypt).0.unwrap();
            assert_eq!(node.defragmentation_progress(), None);
            stop(running).await;
        });
    }

    #[test]
    fn a_defragmentation_passes_a_slow_reader_which_still_gets_its_records() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            // Nothing is pruned before the defragmentation.
            let running = compacting(directory.path(), Duration::from_secs(3600)).await;
            let (node, first) = (&running.handle, Revision::new(2, 0));
            let mut read = node.begin_read(&Meter::default()).await.unwrap();
            read.needs(first.main);
            let defragmented = tokio::time::timeout(Duration::from_secs(30), node.defragment());
            defragmented.await.unwrap().unwrap();
            let has_record = || node.values().records(&[first], false).unwrap()[0].is_some();
            assert!(has_record());
            drop(read);
            while has_record() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            stop(running).await;
        });
    }

    #[test]
    fn a_repeated_physical_compaction_is_rejected_once_the_first_has_ended() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            let running = compacting(directory.path(), Duration::from_millis(300)).await;
            let rejected = compact(&running, true).await;
            let compacted = ApplyError::Mvcc(KeySpaceError::Compacted);
            assert!(matches!(rejected, Err(NodeError::Apply(error)) if error == compacted));
            assert!(running.handle.compaction_hash(PUTS + 1).is_some());
            stop(running).await;
        });
    }
}
