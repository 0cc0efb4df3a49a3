//! Starts the member's threads from a data directory, and stops them.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};

use crate::node::backups::Backups;
use crate::node::clock::{Clock, Timed};
use crate::node::disk_space::DiskSpace;
use crate::node::error::{Exclusion, Failure, StartError, failed};
use crate::node::handle::NodeHandle;
use crate::node::messages::RaftInput;
use crate::node::passwords::Passwords;
use crate::node::queue::queue;
use crate::node::reads::frozen_views::FrozenViews;
use crate::node::reads::read_pool::{Lane, ReadPool};
use crate::node::repair::online;
use crate::node::repair::state::Repairs;
use crate::node::repair::values::{IS_APPLYING, ValueFetcher};
use crate::node::request_id::RequestIds;
use crate::node::responses::responses;
use crate::node::settings::{Identity, Settings};
use crate::node::shared::Shared;
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::startup::{first_run, open};
use crate::node::tasks::inbox::Inbox;
use crate::node::tasks::{
    background, backup_reports, compaction, corruption, forwarded, full_disk, lease_clock,
    promotion, snapshot_receiver, snapshot_sender, space, versions,
};
use crate::node::threads::apply::ApplyLoop;
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::apply::zones::lease_zones;
use crate::node::threads::checkpoint::CheckpointLoop;
use crate::node::threads::checkpoint::status::CheckpointStatus;
use crate::node::threads::fetch;
use crate::node::threads::raft::status::RaftStatus;
use crate::node::threads::raft::{self, RaftLoop};
use crate::node::threads::wal::WalLoop;
use crate::node::threads::wal::status::WalStatus;
use crate::node::threads::watch::WatchLoop;
use crate::node::watch_inbox;
use crate::node::watches::Watches;
use crate::node::witness;
use etcd_accounting::Clients;
use etcd_base::disk::{Disk, RealDisk, ReserveDisk};
use etcd_base::types::BoxError;
use etcd_core::auth::Tokens;
use etcd_core::lease::Expiry;
use etcd_core::raft::Rejected;
use etcd_peer::{self, Peers};
use etcd_platform::net::HttpClient;
use etcd_storage::wal::LogReader;

/// Maximum number of inputs waiting for the raft thread. It drains them every round, so the queue is only full if the
/// machine is overloaded.
const RAFT_INBOX: usize = 16 * 1024;
/// Maximum number of reads of old entries waiting for the `fetch` thread.
const FETCH_QUEUE: usize = 64;

pub struct Running {
    pub handle: NodeHandle,
    /// Failures that prevent the member from continuing. The first one stops the process.
    pub failures: mpsc::UnboundedReceiver<Failure>,
    /// Whether this member has been removed from the cluster.
    pub removed: watch::Receiver<bool>,
    /// Drain requests, made before this member is removed. Each gets its response when the in-flight calls have finished.
    pub drains: mpsc::Receiver<oneshot::Sender<()>>,
    threads: Vec<JoinHandle<()>>,
    /// Background tasks that have not been started.
    tasks: Vec<BoxFuture<'static, ()>>,
}

/// Opens or creates the data directory and starts the threads. Background tasks are started separately by
/// [`Running::spawn_tasks`].
pub fn start(settings: Settings) -> Result<Running, StartError> {
    let reserve_disk = ReserveDisk::new(Arc::new(RealDisk), &settings.member_dir);
    let disk: Arc<dyn Disk> = Arc::new(reserve_disk.clone());
    let opened = open::open(&disk, &settings)?;
    let rejoin_advice = rejoin_advice(&settings);
    first_run::check(&opened, &settings, &rejoin_advice)?;
    let (raft_sender, raft_inbox) = queue(RAFT_INBOX);
    let (effect_sender, effects) = mpsc::unbounded_channel();
    let (response_sender, responses) = responses().map_err(failed)?;
    let (failure_sender, failures) = mpsc::unbounded_channel();
    let (snapshots_wanted_sender, snapshots_wanted) = mpsc::unbounded_channel();
    let (snapshots_incoming_sender, snapshots_incoming) = mpsc::channel(1);

    let (drain_sender, drains) = mpsc::channel(1);
    let (witness_sender, witness_requests) = mpsc::unbounded_channel();
    let witness_health = watch::Sender::default();
    let identity = opened.identity;
    let unix_milliseconds = jiff::Timestamp::now().as_millisecond() as u64;
    let hard_state = opened.restored.hard_state.clone();
    let driver = raft::driver(
        &settings,
        identity.member_id,
        unix_milliseconds,
        opened.restored,
    )?;
    let raft_status = Arc::new(RaftStatus::new(driver.core.status().commit));
    let machine = &opened.state.machine;
    let published = Arc::new(ApplyStatus::new(machine.publish()));
    let state = published.load();
    let removed = watch::Sender::new(state.membership.is_removed(identity.member_id));
    let (diversion, diverted) = forwarded::diversion(identity.member_id);
    let inbox = Inbox {
        raft: raft_sender.clone(),
        is_new: AtomicBool::new(hard_state.term <= BOOTSTRAP_TERM),
        replayed_index: hard_state.commit,
        removed: removed.clone(),
        raft_status: raft_status.clone(),
        published: published.clone(),
        failures: failure_sender.clone(),
        rejoin_advice,
        snapshots: snapshots_incoming_sender,
        diversion,
    };
    let peers = Peers::new(peer_settings(&settings, &identity), Arc::new(inbox));
    peers.set_members(&opened.known_members);
    peers.set_members(&state.membership);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let clock = Clock::start();
    let token_ttl_milliseconds = settings.logins.token_ttl.as_millis() as u64;
    let repairs = Arc::new(Repairs::open(disk.clone(), &settings.member_dir));
    let fetcher = ValueFetcher::new(&settings, &identity, &published, &repairs);
    opened.store.corruption().set_handler(Arc::new(fetcher));
    let shared = Arc::new(Shared {
        watches: Watches(Arc::new(watch_inbox::Inbox::new(state.mvcc.revision()))),
        read_pool: Arc::new(ReadPool::new(cores)),
        frozen_views: FrozenViews::new(settings.quota_bytes),
        request_ids: RequestIds::new(identity.member_id, unix_milliseconds),
        backups: Backups::open(&settings, &identity, clock),
        identity,
        clock,
        values: opened.values,
        corruption: opened.store.corruption(),
        reader: opened.store.reader(),
        repairs: repairs.clone(),
        disk_space: DiskSpace::new(settings.wal_segment_bytes),
        importer: opened.store.importer().in_parallel(),
        raft: raft_sender.clone(),
        peers,
        http: HttpClient::new(settings.http.clone()),
        passwords: Passwords::new(settings.logins.bcrypt_cost),
        leases: Timed::new(clock, Expiry::of(machine.leases())),
        lease_zones: lease_zones(machine).into(),
        admission: Arc::default(),
        clients: Clients::new(settings.memory_budget_bytes),
        tokens: Timed::new(clock, Tokens::new(token_ttl_milliseconds)),
        drains: drain_sender,
        witness_requests: witness_sender,
        witness_test: tokio::sync::Mutex::default(),
        witness_health: witness_health.subscribe(),
        raft_status,
        wal_status: WalStatus::default(),
        checkpoint_status: CheckpointStatus::new(state.applied_index),
        published,
        settings,
    });

    let reader = LogReader::new(disk.clone(), &shared.settings.wal_dir);
    let (fetch_sender, fetches) = queue(FETCH_QUEUE);
    let (checkpoint, checkpoints) = CheckpointLoop::new(disk, opened.store, shared.clone());
    let (apply, apply_sender) = ApplyLoop::new(
        (opened.state, opened.snapshot_index),
        checkpoints,
        effect_sender,
        response_sender,
        shared.clone(),
    );
    let (wal, writes) = WalLoop::new(opened.wal, apply_sender.clone(), shared.clone());
    let wal_sender = writes.0.clone();
    let raft = RaftLoop::new(
        driver,
        raft_inbox,
        writes,
        apply_sender.clone(),
        fetch_sender,
        snapshots_wanted_sender,
        shared.clone(),
    );
    let watch_loop = WatchLoop::new(shared.clone());
    let reporter = (failure_sender.clone(), Arc::downgrade(&shared));
    let mut threads = vec![
        spawn("raft", &reporter, move || raft.run())?,
        spawn("wal", &reporter, move || wal.run())?,
        spawn("apply", &reporter, move || {
            IS_APPLYING.set(true);
            apply.run()
        })?,
        spawn("checkpoint", &reporter, move || checkpoint.run())?,
        spawn("watch", &reporter, move || watch_loop.run())?,
        spawn("fetch", &reporter, move || {
            Ok(fetch::run(reader, &fetches, &raft_sender, &repairs))
        })?,
    ];
    for _ in 0..cores {
        for (name, lane) in [
            ("read", Lane::Steps),
            ("scan", Lane::Scans),
            ("scan", Lane::Scans),
        ] {
            let read_pool = shared.read_pool.clone();
            threads.push(spawn(name, &reporter, move || Ok(read_pool.run(lane)))?);
        }
    }
    let node = NodeHandle::new(shared, apply_sender, wal_sender);
    let mut tasks: Vec<BoxFuture<'static, ()>> = vec![
        Box::pin(responses.deliver()),
        Box::pin(background::follow_effects(
            node.clone(),
            node.clients().clone(),
            effects,
            removed.clone(),
        )),
        Box::pin(snapshot_sender::run(node.clone(), snapshots_wanted)),
        Box::pin(snapshot_receiver::run(node.clone(), snapshots_incoming)),
        Box::pin(node.shared.clients.clone().run()),
        Box::pin(forwarded::run(
            node.clone(),
            node.shared.admission.clone(),
            diverted,
        )),
        Box::pin(lease_clock::run(node.clone())),
        Box::pin(versions::run(node.clone())),
        Box::pin(promotion::run(node.clone())),
        Box::pin(witness::task::run(
            node.clone(),
            witness_health,
            witness_requests,
        )),
        Box::pin(backup_reports::run(node.clone())),
        Box::pin(space::run(node.clone())),
        Box::pin(full_disk::run(
            node.clone(),
            reserve_disk,
            failure_sender.clone(),
        )),
        Box::pin(online::run(node.clone(), failure_sender)),
    ];
    tasks.extend(chosen_tasks(&node));
    Ok(Running {
        handle: node,
        failures,
        removed: removed.subscribe(),
        drains,
        threads,
        tasks,
    })
}

fn peer_settings(settings: &Settings, identity: &Identity) -> etcd_peer::Settings {
    etcd_peer::Settings {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        restore_id: identity.restore_id,
        server_version: settings.server_version,
        peer_urls: settings.peer_urls.clone(),
        http: settings.http.clone(),
    }
}

/// Background tasks that only some settings ask for.
fn chosen_tasks(node: &NodeHandle) -> Vec<BoxFuture<'static, ()>> {
    let shared = &node.shared;
    let mut tasks: Vec<BoxFuture<'static, ()>> = Vec::new();
    if shared.settings.hurries_first_election {
        tasks.push(Box::pin(background::fast_forward_first_election(
            node.clone(),
        )));
    }
    if let Some(interval) = shared.settings.scrub_interval {
        tasks.push(Box::pin(online::scrub_periodically(node.clone(), interval)));
    }
    if let Some(location) = shared.settings.witness.location.clone() {
        tasks.push(Box::pin(crate::node::tasks::witness_setting::run(
            node.clone(),
            location,
        )));
    }
    let checks = shared.settings.corruption_checks;
    if let Some(interval) = checks.periodic {
        let checking = corruption::check_periodically(node.clone(), interval);
        tasks.push(Box::pin(checking));
    }
    if let Some(interval) = checks.compactions {
        let checking = corruption::check_compactions(node.clone(), interval);
        tasks.push(Box::pin(checking));
    }
    if let Some(mode) = shared.settings.auto_compaction {
        tasks.push(Box::pin(compaction::compact_automatically(
            node.clone(),
            mode,
        )));
    }
    tasks
}

/// What to do about a member whose data does not belong to its cluster.
fn rejoin_advice(settings: &Settings) -> String {
    format!(
        "to rejoin the cluster, move {} away, run etcdctl member replace {name} {name} --peer-urls={}, and start it with \
         the settings that the command prints; to restore the whole cluster instead, stop all members first, then \
         restore the same snapshot on each",
        settings.member_dir.display(),
        settings.peer_urls.join(","),
        name = settings.name
    )
}

impl Running {
    /// Starts the member's background tasks on the current runtime.
    pub fn spawn_tasks(&mut self) {
        for task in self.tasks.drain(..) {
            tokio::spawn(task);
        }
    }

    /// Completes when this member is published and may serve clients. If configured, it first compares its data with the
    /// other members'; after an error it must not serve.
    pub fn ready(&self) -> impl Future<Output = Result<(), Failure>> + use<> {
        let node = self.handle.clone();
        async move {
            let settings = &node.shared.settings;
            if settings.corruption_checks.initial && settings.bootstrap.is_none() {
                corruption::check_before_serving(&node).await?;
            }
            background::publish_attributes(&node).await;
            Ok(())
        }
    }

    /// Stops the threads in order: first new input, then the log, then a final checkpoint of what has been applied.
    /// Blocks until all have ended.
    pub fn stop(self) {
        let shared = &self.handle.shared;
        let _ = shared.raft.send(RaftInput::Stop);
        shared.peers.stop();
        shared.read_pool.stop();
        for thread in self.threads {
            let _ = thread.join();
        }
    }
}

fn spawn(
    name: &'static str,
    reporter: &(mpsc::UnboundedSender<Failure>, Weak<Shared>),
    run: impl FnOnce() -> Result<(), BoxError> + Send + 'static,
) -> Result<JoinHandle<()>, Failure> {
    let (failures, shared) = reporter.clone();
    let thread = std::thread::Builder::new().name(name.to_owned());
    let spawned = thread.spawn(move || {
        if let Err(error) = run() {
            // After enough restarts there is another leader, which does not know what this member has lost.
            let is_final = matches!(error.downcast_ref(), Some(Rejected::LostData { .. }));
            let corruption = shared
                .upgrade()
                .and_then(|it| online::fatal_corruption(&it.reader, &it.repairs, Some(&error)));
            let _ = failures.send(match corruption {
                _ if is_final => Failure::from(Exclusion::Diverged {
                    cause: format!("{error}; "),
                    remedy: "replace it with etcdctl member replace".to_owned(),
                }),
                Some(corruption) => Failure::new(name, corruption),
                None => Failure::new(name, error),
            });
        }
    });
    spawned.map_err(|error| Failure::new(name, format!("cannot start thread: {error}")))
}
