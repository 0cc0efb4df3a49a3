//! Builds the parts of a member, and gives each stage and handle what it uses. The server and the
//! simulation both start from here.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::sync::{mpsc, oneshot, watch};

use crate::node::backups::Backups;
use crate::node::clock::{Clock, Timed};
use crate::node::directory_ids::KnownDirectories;
use crate::node::disk_space::DiskSpace;
use crate::node::drain::Drain;
use crate::node::error::{Failure, StartError, failed};
use crate::node::handle::{Node, NodeHandle};
use crate::node::host::{Host, Limits};
use crate::node::lease_state::LeaseState;
use crate::node::leases::Leases;
use crate::node::members::Members;
use crate::node::messages::{RaftDriver, RaftInput, Renewal, Responses};
use crate::node::observer::Observer;
use crate::node::passwords::Passwords;
use crate::node::peer_client::PeerClient;
use crate::node::queue::{Sender, queue};
use crate::node::reads::read_pool::ReadPool;
use crate::node::repair::online::Repairs;
use crate::node::repair::serve::RepairServer;
use crate::node::repair::state::RepairTracker;
use crate::node::repair::values::StoredValues;
use crate::node::senders::Senders;
use crate::node::settings::{Identity, Settings};
use crate::node::space_alarm::SpaceAlarm;
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::startup::open::Opened;
use crate::node::storage::Storage;
use crate::node::tasks::forwarded;
use crate::node::tasks::inbox::Inbox;
use crate::node::tasks::renewals::RENEWALS_WAITING_MAX;
use crate::node::tasks::snapshot_receiver::{Incoming, SnapshotReceiver};
use crate::node::tasks::snapshot_sender::SnapshotSource;
use crate::node::threads::apply::ApplyStage;
use crate::node::threads::apply::applier::ApplyContext;
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::checkpoint::{CheckpointContext, CheckpointStage};
use crate::node::threads::fetch::FetchStage;
use crate::node::threads::raft::status::RaftStatus;
use crate::node::threads::raft::{RaftContext, RaftStage};
use crate::node::threads::wal::WalStage;
use crate::node::threads::watch::WatchStage;
use crate::node::v2_keys::ReceivedV2Keys;
use crate::node::watch::inbox;
use crate::node::watch::streams::Watches;
use crate::node::witness::changes::Witness;
use crate::node::witness::health::WitnessHealth;
use crate::node::writes::admission::Admission;
use crate::node::writes::proposals::Proposals;
use crate::node::writes::request_id::RequestIds;
use etcd_accounting::Clients;
use etcd_base::disk::Disk;
use etcd_core::auth::Tokens;
use etcd_core::machine::Effect;
use etcd_core::raft::WitnessRequest;
use etcd_peer::Peers;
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

/// The receiving ends of the member's channels.
pub(crate) struct Channels {
    pub(crate) failures: mpsc::UnboundedReceiver<Failure>,
    pub(crate) drains: mpsc::Receiver<oneshot::Sender<()>>,
    pub(crate) tasks: TaskInputs,
}

/// Those that background tasks serve.
pub(crate) struct TaskInputs {
    pub(crate) responses: mpsc::UnboundedReceiver<Responses>,
    pub(crate) effects: mpsc::UnboundedReceiver<Effect>,
    pub(crate) snapshots_wanted: mpsc::UnboundedReceiver<u64>,
    pub(crate) snapshots_incoming: mpsc::Receiver<Incoming>,
    pub(crate) renewals: mpsc::Receiver<Renewal>,
    pub(crate) diverted: mpsc::UnboundedReceiver<forwarded::Write>,
    pub(crate) witness_requests: mpsc::UnboundedReceiver<WitnessRequest>,
}

/// What startup needs for the background tasks and for the stop, besides the parts of the [`Node`].
pub(crate) struct Parts {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) raft: Sender<RaftInput>,
    pub(crate) tracker: Arc<RepairTracker>,
    pub(crate) stored: StoredValues,
    pub(crate) v2_keys: Arc<ReceivedV2Keys>,
    pub(crate) snapshot_source: SnapshotSource,
    pub(crate) snapshot_receiver: SnapshotReceiver,
    pub(crate) witness_health: watch::Sender<WitnessHealth>,
}

pub(crate) struct Assembled {
    pub(crate) node: NodeHandle,
    pub(crate) parts: Parts,
    pub(crate) stages: Stages,
    pub(crate) channels: Channels,
}

pub(crate) fn assemble(
    opened: Opened,
    settings: Settings,
    surroundings: Surroundings,
) -> Result<Assembled, StartError> {
    let Surroundings {
        disk,
        clock,
        limits,
        cores,
        directories,
        simulated_host,
    } = surroundings;
    let settings = Arc::new(settings);

    let (raft, raft_inputs) = queue(limits.raft_inputs);
    let (wal, wal_inputs) = queue(limits.wal_inputs);
    let (apply, apply_inputs) = queue(limits.apply_inputs);
    let (fetch, fetch_inputs) = queue(limits.fetch_inputs);
    let (checkpoint, checkpoint_inputs) = queue(CHECKPOINTS_MAX);
    let (effect_sender, effects) = mpsc::unbounded_channel();
    let (response_sender, responses) = mpsc::unbounded_channel();
    let (failure_sender, failures) = mpsc::unbounded_channel();
    let (snapshots_wanted_sender, snapshots_wanted) = mpsc::unbounded_channel();
    let (snapshots_incoming_sender, snapshots_incoming) = mpsc::channel(1);
    let (drain_sender, drains) = mpsc::channel(1);
    let (renewal_sender, renewals) = mpsc::channel(RENEWALS_WAITING_MAX);
    let (witness_sender, witness_requests) = mpsc::unbounded_channel();
    let (diversion, diverted) = forwarded::diversion(opened.identity.member_id);
    let channels = Channels {
        failures,
        drains,
        tasks: TaskInputs {
            responses,
            effects,
            snapshots_wanted,
            snapshots_incoming,
            renewals,
            diverted,
            witness_requests,
        },
    };

    // The transport, and what can be observed.
    let identity = opened.identity;
    let hard_state = opened.restored.hard_state.clone();
    let driver = RaftDriver::new(limits.raft.clone(), opened.restored);
    let driver = driver.map_err(|error| Failure::new("raft", error))?;
    let raft_status = Arc::new(RaftStatus::new(driver.core.status().commit));
    let published = Arc::new(ApplyStatus::new(opened.state.machine.publish()));
    let view = published.load();
    let inbox = Arc::new(Inbox {
        member_id: identity.member_id,
        raft: raft.clone(),
        is_new: AtomicBool::new(hard_state.term <= BOOTSTRAP_TERM),
        replayed_index: hard_state.commit,
        removed: watch::Sender::new(view.membership.is_removed(identity.member_id)),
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
    let observer = Arc::new(Observer::new(
        identity,
        clock,
        raft_status,
        published.clone(),
        peers.clone(),
        &settings,
    ));

    // State that several threads and tasks use.
    let tracker = Arc::new(RepairTracker::open(disk.clone(), &settings.member_dir));
    if settings.bootstrap.is_some() {
        tracker.update(|state| state.has_raised_no_alarm = true);
    }
    let values = opened.values;
    let stored = StoredValues {
        values: values.clone(),
        reader: opened.store.reader(),
        corruption: opened.store.corruption(),
    };
    let v2_keys = Arc::new(ReceivedV2Keys::open(disk.clone(), &settings).map_err(failed)?);
    let disk_space = Arc::new(DiskSpace::default());
    let admission = Arc::new(Admission::default());
    let read_pool = Arc::new(ReadPool::new(cores, admission.clone()));
    let clients = Clients::new(settings.memory_budget_bytes);
    let lease_state = Arc::new(LeaseState::new(clock));
    let token_ttl_milliseconds = settings.logins.token_ttl.as_millis() as u64;
    let tokens = Arc::new(Timed::new(clock, Tokens::new(token_ttl_milliseconds)));
    let watches = Arc::new(inbox::Inbox::new(
        view.mvcc.revision(),
        view.auth.clone(),
        limits.watch,
    ));
    let witness_health = watch::Sender::default();

    // The handles, each built on earlier ones.
    let unix_milliseconds = jiff::Timestamp::now().as_millisecond() as u64;
    let request_ids = RequestIds::new(observer.id(), unix_milliseconds);
    let proposals = Arc::new(Proposals::new(
        observer.clone(),
        raft.clone(),
        request_ids,
        settings.request_bytes_max,
    ));
    let storage = Arc::new(Storage::new(
        observer.clone(),
        read_pool.clone(),
        apply.clone(),
        wal.clone(),
    ));
    let client = Arc::new(PeerClient::new(observer.clone(), settings.http.clone()));
    let senders = Arc::new(Senders::new(
        observer.clone(),
        client.clone(),
        settings.peer_urls.clone(),
    ));
    let space_alarm = Arc::new(SpaceAlarm::new(
        observer.clone(),
        proposals.clone(),
        tracker.clone(),
        settings.quota_bytes,
    ));
    let leases = Leases::new(
        observer.clone(),
        proposals.clone(),
        storage.clone(),
        client.clone(),
        lease_state.clone(),
        renewal_sender,
        settings.heartbeat_interval,
    );
    let drain = Drain::new(
        observer.clone(),
        proposals.clone(),
        client.clone(),
        drain_sender,
    );
    let members = Arc::new(Members::new(
        observer.clone(),
        proposals.clone(),
        client.clone(),
        drain.clone(),
        &settings,
    ));
    let witness = Arc::new(Witness::new(
        observer.clone(),
        proposals.clone(),
        members.clone(),
        client.clone(),
        settings.clone(),
        witness_health.clone(),
    ));
    let repairs = Arc::new(Repairs::new(
        observer.clone(),
        proposals.clone(),
        storage.clone(),
        client.clone(),
        tracker.clone(),
        stored.clone(),
        &settings,
    ));
    let snapshot_source = SnapshotSource::new(
        observer.clone(),
        storage.clone(),
        read_pool.clone(),
        clients.clone(),
    );
    let snapshot_receiver = SnapshotReceiver {
        observer: observer.clone(),
        peers: peers.clone(),
        raft: raft.clone(),
        importer: opened.store.importer(),
        values: values.clone(),
        v2_keys: v2_keys.clone(),
        disk: disk.clone(),
        settings: settings.clone(),
    };
    let repair_server = RepairServer {
        observer: observer.clone(),
        proposals: proposals.clone(),
        members: members.clone(),
        witness: witness.clone(),
        senders: senders.clone(),
        snapshots: snapshot_source.clone(),
        stored: stored.clone(),
        tracker: tracker.clone(),
        disk_space: disk_space.clone(),
        directories,
        learners_max: settings.learners_max,
    };

    // The stages.
    let apply_context = ApplyContext {
        host: host.clone(),
        raft: raft.clone(),
        apply: apply.clone(),
        effects: effect_sender,
        responses: response_sender,
        watches: watches.clone(),
        lease_state: lease_state.clone(),
        tokens: tokens.clone(),
        clients: clients.clone(),
        v2_keys: v2_keys.clone(),
        disk_space: disk_space.clone(),
        values: values.clone(),
        read_pool: read_pool.clone(),
        admission: admission.clone(),
        limits: limits.clone(),
        snapshot_entries: settings.snapshot_entries,
        warning_apply_duration: settings.warning_apply_duration,
    };
    let raft_context = RaftContext {
        host: host.clone(),
        disk_space: disk_space.clone(),
        settings: settings.clone(),
        tick: limits.tick,
        raft: raft.clone(),
        snapshots_wanted: snapshots_wanted_sender,
        witness_requests: witness_sender,
    };
    let checkpoint_context = CheckpointContext {
        raft: raft.clone(),
        values: values.clone(),
        read_pool: read_pool.clone(),
        disk: disk.clone(),
        disk_space: disk_space.clone(),
        settings: settings.clone(),
        purge_revisions: limits.purge_revisions,
    };
    let state = (opened.state, opened.snapshot_index);
    let current_keys = move || published.load().mvcc.clone();
    let log = LogReader::new(disk, &settings.wal_dir);
    let stages = Stages {
        apply: ApplyStage::new(
            state,
            apply_inputs,
            checkpoint,
            observer.clone(),
            apply_context,
        )
        .map_err(failed)?,
        raft: RaftStage::new(
            driver,
            raft_inputs,
            wal,
            apply,
            fetch,
            observer.clone(),
            raft_context,
        ),
        wal: WalStage::new(
            opened.wal,
            wal_inputs,
            observer.clone(),
            host,
            raft.clone(),
            disk_space.clone(),
            settings.wal_segments_max,
        ),
        checkpoint: CheckpointStage::new(
            opened.store,
            checkpoint_inputs,
            observer.clone(),
            checkpoint_context,
            limits.shrink_gain_bytes,
        ),
        watch: WatchStage::new(watches.clone(), current_keys, read_pool.clone(), clock),
        fetch: FetchStage::new(
            log,
            fetch_inputs,
            raft.clone(),
            tracker.clone(),
            limits.fetch_bytes,
        ),
    };

    let node = Arc::new(Node {
        passwords: Passwords::new(settings.logins.bcrypt_cost),
        watches: Watches(watches),
        backups: Arc::new(Backups::open(&settings, &observer.identity, clock)),
        leases,
        storage,
        members,
        drain,
        witness,
        repairs,
        repair_server,
        senders,
        observer,
        proposals,
        client,
        space_alarm,
        settings,
        peers,
        values,
        disk_space,
        read_pool,
        admission,
        clients,
        lease_state,
        tokens,
    });
    let parts = Parts {
        inbox,
        raft,
        tracker,
        stored,
        v2_keys,
        snapshot_source,
        snapshot_receiver,
        witness_health,
    };
    Ok(Assembled {
        node,
        parts,
        stages,
        channels,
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

/// What to do about a member whose data does not belong to its cluster.
pub(crate) fn rejoin_advice(settings: &Settings) -> String {
    format!(
        "to rejoin the cluster, move {} away, run {}, and start it with \
         the settings that the command prints; to restore the whole cluster instead, stop all members first, then \
         restore the same snapshot on each, with the same program",
        settings.member_dir.display(),
        settings.replace_command()
    )
}
