//! Starts the member's threads from a data directory, and stops them.

use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};

use crate::node::clock::Clock;
use crate::node::directory_ids::KnownDirectories;
use crate::node::disk_space::{StartSpace, Volume};
use crate::node::error::{Exclusion, Failure, StartError};
use crate::node::handle::NodeHandle;
use crate::node::host::Limits;
use crate::node::messages::RaftInput;
use crate::node::reads::read_pool::{Lane, ReadPool, SPARE_THREADS};
use crate::node::repair::online::Repairs;
use crate::node::repair::values::{IS_APPLYING, ValueFetcher};
use crate::node::settings::Settings;
use crate::node::startup::file_failure::FileFailure;
use crate::node::startup::pipeline::{
    Assembled, Parts, Stages, Surroundings, assemble, rejoin_advice,
};
use crate::node::startup::{first_run, forcing, open, tasks};
use crate::node::tasks::background;
use crate::node::threads::stage::run;
use etcd_base::disk::{Disk, RealDisk, ReserveDisk};
use etcd_base::types::BoxError;
use etcd_core::raft::Rejected;

/// What a thread needs to report its failure.
type Reporter = (mpsc::UnboundedSender<Failure>, Weak<Repairs>, StartSpace);

pub struct Running {
    pub handle: NodeHandle,
    /// Failures that prevent the member from continuing. The first one stops the process.
    pub failures: mpsc::UnboundedReceiver<Failure>,
    /// Whether this member has been removed from the cluster.
    pub removed: watch::Receiver<bool>,
    /// Drain requests, made before this member is removed. Each gets its response when the
    /// in-flight calls have finished.
    pub drains: mpsc::Receiver<oneshot::Sender<()>>,
    pub(crate) parts: Parts,
    threads: Vec<JoinHandle<()>>,
    /// Background tasks that have not been started.
    tasks: Vec<BoxFuture<'static, ()>>,
}

/// Opens or creates the data directory and starts the threads. Background tasks are started
/// separately by [`Running::spawn_tasks`].
pub fn start(settings: Settings) -> Result<Running, StartError> {
    let reserve_disk = ReserveDisk::new(Arc::new(RealDisk), &settings.member_dir);
    let disk: Arc<dyn Disk> = Arc::new(reserve_disk.clone());
    let space = StartSpace::new(disk.clone(), &settings, Volume::measure);
    let opened = open::open(&disk, &settings).inspect_err(|error| {
        if error.file().is_out_of_space() {
            space.ran_out();
        }
    })?;
    if settings.force_new_cluster {
        forcing::record(&*disk, &settings)?;
    }
    let directories = KnownDirectories::open(&disk, &settings, &opened.identity, opened.log_age());
    let own_ids = directories.lock().named();
    first_run::check(&opened, &settings, &own_ids, &rejoin_advice(&settings))?;
    let cores = etcd_base::threads::cpus();
    let seed = jiff::Timestamp::now().as_millisecond() as u64;
    let surroundings = Surroundings {
        disk,
        clock: Clock::start(Instant::now),
        limits: Limits::new(&settings, opened.identity.member_id, seed),
        cores,
        directories: Arc::new(directories),
        simulated_host: None,
    };
    let retry = surroundings.limits.retry;
    let Assembled {
        node,
        parts,
        stages,
        channels,
    } = assemble(opened, settings, surroundings)?;
    let fetcher = ValueFetcher::new(
        &node.settings,
        node.identity(),
        &own_ids,
        &node.observer.published,
        &parts.tracker,
    );
    parts.stored.corruption.set_handler(Arc::new(fetcher));
    let reporter = (
        parts.inbox.failures.clone(),
        Arc::downgrade(&node.repairs),
        space,
    );
    let threads = spawn_threads(stages, &node.read_pool, retry, cores, &reporter)?;
    Ok(Running {
        tasks: tasks::all(&node, &parts, channels.tasks, reserve_disk),
        handle: node,
        failures: channels.failures,
        removed: parts.inbox.removed.subscribe(),
        drains: channels.drains,
        parts,
        threads,
    })
}

/// In the order in which they stop.
fn spawn_threads(
    stages: Stages,
    read_pool: &Arc<ReadPool>,
    retry: Duration,
    cores: usize,
    reporter: &Reporter,
) -> Result<Vec<JoinHandle<()>>, Failure> {
    let mut threads = vec![
        spawn("raft", reporter, move || run(stages.raft, retry))?,
        spawn("wal", reporter, move || run(stages.wal, retry))?,
        spawn("apply", reporter, move || {
            IS_APPLYING.set(true);
            run(stages.apply, retry)
        })?,
        spawn("checkpoint", reporter, move || {
            run(stages.checkpoint, retry)
        })?,
        spawn("watch", reporter, move || run(stages.watch, retry))?,
        spawn("fetch", reporter, move || run(stages.fetch, retry))?,
    ];
    for _ in 0..cores {
        for (name, lane) in [
            ("read", Lane::Steps),
            ("scan", Lane::Scans),
            ("scan", Lane::Scans),
        ] {
            let read_pool = read_pool.clone();
            threads.push(spawn(name, reporter, move || Ok(read_pool.run(lane)))?);
        }
    }
    for _ in 0..SPARE_THREADS {
        let read_pool = read_pool.clone();
        threads.push(spawn("read", reporter, move || Ok(read_pool.run_spare()))?);
    }
    Ok(threads)
}

impl Running {
    /// Starts the member's background tasks on the current runtime.
    pub fn spawn_tasks(&mut self) {
        for task in self.tasks.drain(..) {
            tokio::spawn(task);
        }
    }

    /// Completes when this member is published and may serve clients. If configured, it first
    /// compares its data with the other members'; after an error it must not serve.
    pub fn ready(&self) -> impl Future<Output = Result<(), Failure>> + use<> {
        let node = self.handle.clone();
        let v2_keys = self.parts.v2_keys.clone();
        async move {
            if node.settings.corruption_checks.initial && node.settings.bootstrap.is_none() {
                tasks::hash_checker(&node).check_before_serving().await?;
            }
            background::until_no_v2_keys(&node.observer, &node.proposals, &node.peers, &v2_keys)
                .await;
            background::publish_attributes(&node.observer, &node.proposals).await;
            Ok(())
        }
    }

    /// Stops the threads in order: first new input, then the log, then a final checkpoint of what
    /// has been applied. Blocks until all have ended, or one has failed.
    pub fn stop(self) {
        let _ = self.try_stop();
    }

    /// Like [`Self::stop`], but reports a failure on the way, such as that of the final checkpoint.
    /// A failure ends the wait.
    pub fn try_stop(mut self) -> Result<(), Failure> {
        let _ = self.parts.raft.send(RaftInput::Stop);
        self.handle.peers.stop();
        self.handle.read_pool.stop();
        let mut first_failure = || {
            let mut failures = std::iter::from_fn(|| self.failures.try_recv().ok());
            failures.find(|it| !it.is_orderly()).map_or(Ok(()), Err)
        };
        // Each stage is stopped by one that precedes it here, unless that has failed.
        for thread in self.threads {
            let _ = thread.join();
            first_failure()?;
        }
        // Otherwise the next start verifies the whole file. Background jobs may hold it for much
        // longer.
        if let Err(error) = self.parts.stored.reader.close_database() {
            tracing::warn!(%error, "failed to close the database; its last checkpoint is durable");
        }
        Ok(())
    }
}

fn spawn(
    name: &'static str,
    reporter: &Reporter,
    run: impl FnOnce() -> Result<(), BoxError> + Send + 'static,
) -> Result<JoinHandle<()>, Failure> {
    let (failures, repairs, space) = reporter.clone();
    let thread = std::thread::Builder::new().name(name.to_owned());
    let spawned = thread.spawn(move || {
        if let Err(error) = run() {
            if FileFailure::behind(&*error).is_out_of_space() {
                space.ran_out();
            }
            // After enough restarts there is another leader, which does not know what this member
            // has lost.
            let exclusion = match error.downcast_ref() {
                Some(lost @ Rejected::LostData { .. }) => Some(Exclusion::LostData(lost.clone())),
                Some(ahead @ Rejected::Diverged { .. }) => {
                    Some(Exclusion::AheadOfLeader(ahead.clone()))
                }
                _ => None,
            };
            let corruption = repairs
                .upgrade()
                .and_then(|it| it.fatal_corruption(Some(&error)));
            let _ = failures.send(match (exclusion, corruption) {
                (Some(exclusion), _) => exclusion.into(),
                (_, Some(corruption)) => Failure::new(name, corruption),
                _ => Failure::new(name, error),
            });
        }
    });
    spawned.map_err(|error| Failure::new(name, etcd_base::threads::cannot_start(error)))
}
