//! Connects the stages of a member. The server and the simulation both start from here.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::{mpsc, oneshot, watch};

use crate::node::backups::Backups;
use crate::node::clock::{Clock, Timed};
use crate::node::directory_ids::KnownDirectories;
use crate::node::disk_space::DiskSpace;
use crate::node::error::{Failure, StartError, failed};
use crate::node::handle::NodeHandle;
use crate::node::host::{Host, Limits};
use crate::node::messages::{RaftDriver, Renewal, Responses};
use crate::node::passwords::Passwords;
use crate::node::queue::queue;
use crate::node::reads::read_pool::ReadPool;
use crate::node::repair::state::RepairTracker;
use crate::node::settings::{Identity, Settings};
use crate::node::shared::Shared;
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::startup::open::Opened;
use crate::node::storage::Storage;
use crate::node::tasks::forwarded;
use crate::node::tasks::inbox::Inbox;
use crate::node::tasks::renewals::RENEWALS_WAITING_MAX;
use crate::node::tasks::snapshot_receiver::Incoming;
use crate::node::threads::apply::ApplyStage;
use crate::node::threads::apply::applier::Outputs;
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::checkpoint::CheckpointStage;
use crate::node::threads::checkpoint::status::CheckpointStatus;
use crate::node::threads::fetch::FetchStage;
use crate::node::threads::raft::RaftStage;
use crate::node::threads::raft::status::RaftStatus;
use crate::node::threads::wal::WalStage;
use crate::node::threads::wal::status::WalStatus;
use crate::node::threads::watch::WatchStage;
use crate::node::v2_keys::ReceivedV2Keys;
use crate::node::watch::inbox;
use crate::node::watch::streams::Watches;
use crate::node::witness::health::WitnessHealth;
use crate::node::writes::request_id::RequestIds;
use etcd_accounting::Clients;
use etcd_base::disk::Disk;
use etcd_core::auth::Tokens;
use etcd_core::lease::Expiry;
use etcd_core::machine::Effect;
use etcd_core::raft::WitnessRequest;
use etcd_peer::Peers;
use etcd_platform::net::HttpClient;
use etcd_storage::wal::LogReader;

/// Maximum number of checkpoints waiting to be written.
const CHECKPOINTS_MAX: usize = 1;

pub(crate) struct Surroundings {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) clock: Clock,
    pub(crate) limits: Limits,
    pub(crate) cores: usize,
    pub(crate) directories: Arc<KnownDirectories>,
    /// Replaces the network and all threads.
    pub(crate) simulated_host: Option<Arc<dyn Host>>,
}

pub(crate) struct Stages {
    pub(crate) raft: RaftStage,
    pub(crate) wal: WalStage,
    pub(crate) apply: ApplyStage,
    pub(crate) checkpoint: CheckpointStage,
    pub(crate) watch: WatchStage,
    pub(crate) fetch: FetchStage,
}

/// The ends of channels that background tasks serve.
pub(crate) struct Channels {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) responses: mpsc::UnboundedReceiver<Responses>,
    pub(crate) effects: mpsc::UnboundedReceiver<Effect>,
    pub(crate) failures: mpsc::UnboundedReceiver<Failure>,
    pub(crate) snapshots_wanted: mpsc::UnboundedReceiver<u64>,
    pub(crate) snapshots_incoming: mpsc::Receiver<Incoming>,
    pub(crate) drains: mpsc::Receiver<oneshot::Sender<()>>,
    pub(crate) renewals: mpsc::Receiver<Renewal>,
    pub(crate) diverted: mpsc::UnboundedReceiver<forwarded::Write>,
    pub(crate) witness_requests: mpsc::UnboundedReceiver<WitnessRequest>,
    pub(crate) witness_health: watch::Sender<WitnessHealth>,
}

pub(crate) fn assemble(
    opened: Opened,
    settings: Settings,
    surroundings: Surroundings,
) -> Result<(NodeHandle, Stages, Channels), StartError> {
    let Surroundings {
        disk,
        clock,
        limits,
        cores,
        directories,
        simulated_host,
    } = surroundings;
    let (raft_sender, raft_inputs) = queue(limits.raft_inputs);
    let (wal_sender, wal_inputs) = queue(limits.wal_inputs);
    let (apply_sender, apply_inputs) = queue(limits.apply_inputs);
    let (fetch_sender, fetch_inputs) = queue(limits.fetch_inputs);
    let (checkpoint_sender, checkpoint_inputs) = queue(CHECKPOINTS_MAX);
    let (effect_sender, effects) = mpsc::unbounded_channel();
    let (response_sender, responses) = mpsc::unbounded_channel();
    let (failure_sender, failures) = mpsc::unbounded_channel();
    let (snapshots_wanted_sender, snapshots_wanted) = mpsc::unbounded_channel();
    let (snapshots_incoming_sender, snapshots_incoming) = mpsc::channel(1);

    let (drain_sender, drains) = mpsc::channel(1);
    let (renewal_sender, renewals) = mpsc::channel(RENEWALS_WAITING_MAX);
    let (witness_sender, witness_requests) = mpsc::unbounded_channel();
    let witness_health = watch::Sender::default();
    let identity = opened.identity;
    let unix_milliseconds = jiff::Timestamp::now().as_millisecond() as u64;
    let hard_state = opened.restored.hard_state.clone();
    let driver = RaftDriver::new(limits.raft.clone(), opened.restored);
    let driver = driver.map_err(|error| Failure::new("raft", error))?;
    let raft_status = Arc::new(RaftStatus::new(driver.core.status().commit));
    let published = Arc::new(ApplyStatus::new(opened.state.machine.publish()));
    let state = published.load();
    let removed = watch::Sender::new(state.membership.is_removed(identity.member_id));
    let (diversion, diverted) = forwarded::diversion(identity.member_id);
    let inbox = Arc::new(Inbox {
        member_id: identity.member_id,
        raft: raft_sender.clone(),
        is_new: AtomicBool::new(hard_state.term <= BOOTSTRAP_TERM),
        replayed_index: hard_state.commit,
        removed,
        raft_status: raft_status.clone(),
        published: published.clone(),
        failures: failure_sender,
        known_members: opened.known_members.clone(),
        directories: directories.clone(),
        objectors: watch::Sender::default(),
        snapshots: snapshots_incoming_sender,
        diversion,
    });
    let peers = Peers::new(peer_settings(&settings, &identity), inbox.clone());
    let host: Arc<dyn Host> = simulated_host.unwrap_or_else(|| Arc::new(peers.clone()));
    host.set_members(&opened.known_members);
    let token_ttl_milliseconds = settings.logins.token_ttl.as_millis() as u64;
    let repairs = Arc::new(RepairTracker::open(disk.clone(), &settings.member_dir));
    if settings.bootstrap.is_some() {
        repairs.update(|state| state.has_raised_no_alarm = true);
    }
    let admission = Arc::default();
    let shared = Arc::new(Shared {
        watches: Watches(Arc::new(inbox::Inbox::new(
            state.mvcc.revision(),
            state.auth.clone(),
            limits.watch,
        ))),
        read_pool: Arc::new(ReadPool::new(cores, Arc::clone(&admission))),
        request_ids: RequestIds::new(identity.member_id, unix_milliseconds),
        backups: Backups::open(&settings, &identity, clock),
        v2_keys: ReceivedV2Keys::open(disk.clone(), &settings).map_err(failed)?,
        identity,
        directories,
        clock,
        values: opened.values,
        corruption: opened.store.corruption(),
        reader: opened.store.reader(),
        repairs,
        disk: disk.clone(),
        disk_space: DiskSpace::default(),
        importer: opened.store.importer(),
        raft: raft_sender,
        host,
        limits,
        peers,
        http: HttpClient::new(settings.http.clone()),
        passwords: Passwords::new(settings.logins.bcrypt_cost),
        leases: Timed::new(clock, Expiry::default()),
        renewals: renewal_sender,
        lease_zones: None.into(),
        confirmed_proofs: Default::default(),
        admission,
        clients: Clients::new(settings.memory_budget_bytes),
        tokens: Timed::new(clock, Tokens::new(token_ttl_milliseconds)),
        drains: drain_sender,
        witness_requests: witness_sender,
        witness_test: tokio::sync::Mutex::default(),
        witness_health: witness_health.clone(),
        raft_status,
        wal_status: WalStatus::default(),
        checkpoint_status: CheckpointStatus::new(state.applied_index),
        published,
        settings,
    });

    let reader = LogReader::new(disk, &shared.settings.wal_dir);
    let outputs = Outputs {
        effects: effect_sender,
        responses: response_sender,
        apply: apply_sender.clone(),
    };
    let state = (opened.state, opened.snapshot_index);
    let apply = ApplyStage::new(
        state,
        apply_inputs,
        checkpoint_sender,
        outputs,
        shared.clone(),
    );
    let stages = Stages {
        raft: RaftStage::new(
            driver,
            raft_inputs,
            wal_sender.clone(),
            apply_sender.clone(),
            fetch_sender,
            snapshots_wanted_sender,
            shared.clone(),
        ),
        wal: WalStage::new(opened.wal, wal_inputs, shared.clone()),
        apply: apply.map_err(failed)?,
        checkpoint: CheckpointStage::new(opened.store, checkpoint_inputs, shared.clone()),
        watch: {
            let (inbox, published) = (shared.watches.0.clone(), shared.published.clone());
            let view = move || published.load().mvcc.clone();
            WatchStage::new(inbox, view, shared.read_pool.clone(), shared.clock)
        },
        fetch: FetchStage::new(reader, fetch_inputs, shared.clone()),
    };
    let channels = Channels {
        inbox,
        responses,
        effects,
        failures,
        snapshots_wanted,
        snapshots_incoming,
        drains,
        renewals,
        diverted,
        witness_requests,
        witness_health,
    };
    Ok((
        NodeHandle::new(Storage::new(shared, apply_sender, wal_sender)),
        stages,
        channels,
    ))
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

/// What to do about a member whose data does not belong to its cluster.
pub(crate) fn rejoin_advice(settings: &Settings) -> String {
    format!(
        "to rejoin the cluster, move {} away, run etcdctl member replace {name} {name} --peer-urls={}, and start it with \
         the settings that the command prints; to restore the whole cluster instead, stop all members first, then \
         restore the same snapshot on each, with the same program",
        settings.member_dir.display(),
        settings.peer_urls.join(","),
        name = settings.name
    )
}
