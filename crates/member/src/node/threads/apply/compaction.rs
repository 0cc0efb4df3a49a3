//! The first parts of a compaction: the index is pruned in steps between batches, and then history
//! is hashed in the background. The `checkpoint` stage purges the database afterwards (ADR 54).

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::node::clock::Clock;
use crate::node::host::Host;
use crate::node::messages::{AfterCheckpoint, ApplyInput, Purge};
use crate::node::observer::Observer;
use crate::node::queue::Sender;
use crate::node::writes::admission::Admission;
use etcd_base::failpoint;
use etcd_base::types::Revision;
use etcd_core::machine::Machine;
use etcd_core::mvcc::{CompactionHasher, PrunedCompaction, View};
use etcd_platform::metrics;

/// How long the hash thread works before it may rest.
const HASH_STEP: Duration = Duration::from_millis(5);

pub(crate) struct CompactionContext {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) admission: Arc<Admission>,
    /// The stage's own queue.
    pub(crate) apply: Sender<ApplyInput>,
    /// Keys that are examined between two batches.
    pub(crate) prune_keys: usize,
}

/// One compaction is processed at a time. Those that are accepted meanwhile are merged.
pub(crate) struct Compactions {
    running: Option<Running>,
    queued: Option<Job>,
    /// With the hash thread while it runs.
    hasher: CompactionHasher,
    observer: Arc<Observer>,
    context: CompactionContext,
}

struct Job {
    revision: i64,
    /// The previous compaction. `None` if this one was interrupted by a restart: some of the
    /// history covered by its hash may be gone.
    previous: Option<i64>,
    is_merged: bool,
    /// What waits until its history has been removed.
    then: Vec<AfterCheckpoint>,
}

struct Running {
    job: Job,
    began: Instant,
    phase: Phase,
}

enum Phase {
    Pruning {
        /// What each step has removed.
        removed: Vec<Vec<Revision>>,
        /// The longest step, which is the longest delay of a write.
        pause_max: Duration,
    },
    Hashing(oneshot::Receiver<(CompactionHasher, Purge)>),
}

impl Compactions {
    pub(crate) fn new(observer: Arc<Observer>, context: CompactionContext) -> Self {
        Self {
            running: None,
            queued: None,
            hasher: CompactionHasher::default(),
            observer,
            context,
        }
    }

    /// Adds an accepted compaction. One without `previous` is a resumed one and gets no hash.
    pub(crate) fn schedule(&mut self, revision: i64, previous: Option<i64>, machine: &mut Machine) {
        failpoint::hit("compactBeforeCommitScheduledCompact");
        let earlier = self.queued.take();
        self.queued = Some(Job {
            revision,
            previous,
            is_merged: earlier.is_some(),
            then: earlier.map_or(Vec::new(), |job| job.then),
        });
        self.start_next(machine);
        failpoint::hit("compactAfterCommitScheduledCompact");
    }

    fn start_next(&mut self, machine: &mut Machine) {
        let Some(job) = self.queued.take_if(|_| self.running.is_none()) else {
            return;
        };
        machine.merge_compactions();
        let began = self.observer.clock.now();
        let phase = Phase::Pruning {
            removed: Vec::new(),
            pause_max: Duration::ZERO,
        };
        self.running = Some(Running { job, began, phase });
    }

    /// Keeps `then` until the compactions accepted so far have their purges. Returns it if there
    /// are none.
    pub(crate) fn hold(&mut self, then: AfterCheckpoint) -> Option<AfterCheckpoint> {
        let running = self.running.as_mut().map(|running| &mut running.job);
        match self.queued.as_mut().or(running) {
            Some(last) => last.then.push(then),
            None => return Some(then),
        }
        None
    }

    /// Drops all compactions, because the state is being replaced. Returns what waited for them.
    pub(crate) fn clear(&mut self) -> Vec<AfterCheckpoint> {
        let running = self.running.take().map(|running| running.job);
        let jobs = running.into_iter().chain(self.queued.take());
        jobs.flat_map(|job| job.then).collect()
    }

    /// When the next step of pruning is due, if there is one. As in etcd, only the purge is paced.
    pub(crate) fn next_step(&self) -> Option<Instant> {
        let running = self.running.as_ref()?;
        matches!(running.phase, Phase::Pruning { .. }).then_some(running.began)
    }

    /// Takes a step of pruning. Returns whether it was the last.
    pub(crate) fn prune(&mut self, machine: &mut Machine) -> bool {
        let Some(Running { job, began, phase }) = &mut self.running else {
            return false;
        };
        let Phase::Pruning { removed, pause_max } = phase else {
            return false;
        };
        let step_began = self.observer.clock.now();
        let pruned = machine.prune_index(self.context.prune_keys);
        removed.push(pruned.removed);
        let metrics = metrics::global();
        let took = self.observer.clock.now() - step_began;
        *pause_max = took.max(*pause_max);
        metrics.compaction_pause.observe(milliseconds(took));
        if pruned.finished.is_none() {
            return false;
        }
        let pause_max = milliseconds(*pause_max);
        metrics.index_compaction_pause.observe(pause_max);
        tracing::info!(revision = job.revision, "compact tree index");
        let hashing = Hashing {
            hasher: std::mem::take(&mut self.hasher),
            view: machine.publish().mvcc,
            removed: std::mem::take(removed),
            revision: job.revision,
            previous: job.previous,
            is_merged: job.is_merged,
            began: *began,
        };
        *phase = Phase::Hashing(hashing.start(self.observer.clock, &self.context));
        true
    }

    /// Once the hash is known, returns the purge, followed by what waits for it, and starts the
    /// next compaction.
    pub(crate) fn take_purge(&mut self, machine: &mut Machine) -> Vec<AfterCheckpoint> {
        let Some(Running {
            job,
            phase: Phase::Hashing(result),
            ..
        }) = &mut self.running
        else {
            return Vec::new();
        };
        let Ok((hasher, purge)) = result.try_recv() else {
            return Vec::new();
        };
        if let Some(hash) = purge.hash {
            self.observer.published.compaction_hashes.lock().push(hash);
        }
        let mut then = vec![AfterCheckpoint::Purge(Box::new(purge))];
        then.append(&mut job.then);
        (self.hasher, self.running) = (hasher, None);
        self.start_next(machine);
        then
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// The work of the hash thread.
struct Hashing {
    hasher: CompactionHasher,
    view: View,
    removed: Vec<Vec<Revision>>,
    revision: i64,
    previous: Option<i64>,
    is_merged: bool,
    began: Instant,
}

impl Hashing {
    fn start(
        self,
        clock: Clock,
        context: &CompactionContext,
    ) -> oneshot::Receiver<(CompactionHasher, Purge)> {
        let (responder, result) = oneshot::channel();
        // Shared, because a thread that cannot be started drops its job.
        let work = Arc::new(Mutex::new(Some((self, responder))));
        let taken = work.clone();
        let admission = context.admission.clone();
        let apply = context.apply.clone();
        let job = move || {
            if let Some((hashing, responder)) = taken.lock().take() {
                let rested = Cell::new(clock.now());
                let rest = || {
                    let took = clock.now() - rested.get();
                    if took >= HASH_STEP {
                        std::thread::sleep(admission.rest_after(took));
                        rested.set(clock.now());
                    }
                };
                // A stop closes the database.
                let hashed = hashing.run(&rest, || !responder.is_closed());
                let _ = responder.send(hashed);
                // If the queue is full, the stage is awake anyway.
                let _ = apply.try_send(ApplyInput::Wake);
            }
        };
        if let Err(error) = context.host.spawn("compact-hash", Box::new(job))
            && let Some((mut hashing, responder)) = work.lock().take()
        {
            tracing::warn!(%error, "compaction continues without a hash");
            hashing.previous = None;
            let _ = responder.send(hashing.run(&|| {}, || true));
        }
        result
    }

    /// Drops the view before the caller reports the result, because the member may stop and release
    /// its database then.
    fn run(mut self, rest: &dyn Fn(), is_wanted: impl Fn() -> bool) -> (CompactionHasher, Purge) {
        let mut removed = Vec::with_capacity(self.removed.iter().map(Vec::len).sum());
        removed.extend(self.removed.into_iter().flatten());
        removed.sort_unstable();
        let revision = self.revision;
        let hashed = match self.previous {
            Some(previous) => {
                let compaction = PrunedCompaction {
                    revision,
                    previous,
                    removed: &removed,
                    is_merged: self.is_merged,
                    between_reads: rest,
                };
                self.hasher.hash(&self.view, &compaction)
            }
            None => {
                tracing::info!(
                    "previous compaction was interrupted, skip storing compaction hash value"
                );
                self.hasher = CompactionHasher::default();
                Ok(None)
            }
        };
        let hash = hashed.unwrap_or_else(|error| {
            if is_wanted() {
                tracing::warn!(%error, revision, "compaction hash could not be computed");
            }
            None
        });
        let purge = Purge {
            revision,
            removed,
            hash,
            began: self.began,
        };
        (self.hasher, purge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{Meter, NodeError, Running, Settings, start};
    use crate::test_support::{put, runtime, settings};
    use etcd_base::pb::etcdserverpb::CompactionRequest;
    use etcd_core::auth::Caller;
    use etcd_core::machine::{ApplyError, Command, KeySpaceError};

    /// Number of revisions, of which a compaction leaves one.
    const PUTS: i64 = 100;
    const VALUE_BYTES: usize = 10_000;

    /// A member whose history is being removed, with one pause in the middle.
    async fn compacting(directory: &std::path::Path, pause: Duration) -> Running {
        let mut running = start(Settings {
            compaction_pause: pause,
            compaction_batch_revisions: PUTS as usize / 2,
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
            running.handle.storage.defragment().await.unwrap();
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
            let file = node.settings.member_dir.join("snap/db");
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
            node.storage.defragment().await.unwrap();
            assert!(has_secret());
            let encrypt = async {
                write("secret", "ciphertext").await;
                let compaction = Command::Compaction(CompactionRequest {
                    revision: node.view().mvcc.revision(),
                    physical: false,
                });
                node.propose(Caller::Anonymous, compaction).await.unwrap();
                node.storage.defragment().await.unwrap();
                assert!(!has_secret());
            };
            // An earlier defragmentation is still in progress.
            tokio::join!(node.storage.defragment(), encrypt).0.unwrap();
            assert_eq!(node.defragmentation_progress(), None);
            stop(running).await;
        });
    }

    #[test]
    fn a_defragmentation_passes_a_slow_reader_which_still_gets_its_records() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            // The second batch is only removed by the defragmentation.
            let running = compacting(directory.path(), Duration::from_secs(3600)).await;
            let (node, first) = (&running.handle, Revision::new(PUTS, 0));
            let mut read = node.begin_read(&Meter::default()).await.unwrap();
            read.needs(first.main);
            let defragmented =
                tokio::time::timeout(Duration::from_secs(30), node.storage.defragment());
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
    fn a_physical_compaction_passes_a_slow_reader_and_a_snapshot_and_ends_neither() {
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            let running = compacting(directory.path(), Duration::ZERO).await;
            let (node, kept) = (&running.handle, Revision::new(PUTS + 1, 0));
            let mut read = node.begin_range(&Meter::default());
            read.needs(kept.main);
            let view = node.storage.freeze(None).await.unwrap();
            for _ in 0..3 {
                node.propose(Caller::Anonymous, put("k", "")).await.unwrap();
                let compaction = Command::Compaction(CompactionRequest {
                    revision: node.view().mvcc.revision(),
                    physical: true,
                });
                let done = node.propose(Caller::Anonymous, compaction);
                let done = tokio::time::timeout(Duration::from_secs(30), done);
                done.await.unwrap().unwrap();
            }
            assert_eq!(
                running.parts.stored.reader.intact_record(kept).unwrap(),
                None
            );
            assert!(node.values().records(&[kept], false).unwrap()[0].is_some());
            assert!(view.get().is_some());
            drop((read, view));
            stop(running).await;
        });
    }

    #[test]
    fn the_history_of_an_interrupted_compaction_does_not_count_after_a_restart() {
        let (directory, pause) = (tempfile::tempdir().unwrap(), Duration::from_secs(3600));
        runtime().block_on(async { stop(compacting(directory.path(), pause).await).await });
        runtime().block_on(async {
            let running = start(Settings {
                compaction_pause: pause,
                compaction_batch_revisions: 1,
                ..settings(directory.path())
            });
            let mut running = running.unwrap();
            running.spawn_tasks();
            running.ready().await.unwrap();
            let size_bytes = running.handle.view().size_bytes;
            assert!(size_bytes < 10 * VALUE_BYTES as i64, "{size_bytes}");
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
            assert!(running.handle.storage.compaction_hash(PUTS + 1).is_some());
            stop(running).await;
        });
    }
}
