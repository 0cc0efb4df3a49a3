//! One member: the server's pipeline on a simulated disk and clock, and the calls that wait for it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Weak;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd_base::disk::{self, Disk, ReserveDisk, SimulatedDisk};
use etcd_base::types::{BoxError, LeaseId, MemberId};
use etcd_core::machine::{Published, Response};
use etcd_core::raft::Restored;
use etcd_core::raft::eraftpb::{Message, Snapshot};
use etcd_core::reaction::space_alarm::CommitHistory;
use etcd_member::node::simulation::{Limits, Pipeline, Space, StartSpace, Thread, snapshot_of};
use etcd_member::node::{
    self, Bootstrap, CorruptionChecks, Logins, NodeError, Settings, WatchStream,
};
use etcd_platform::net::HttpOptions;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Runtime;

use crate::random::{Micros, Random};
use crate::request::member;
use crate::swarm::Swarm;
use crate::volume::Volume;

/// The start of virtual time.
pub(crate) static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
/// Never runs. The server's transport, which stays unused, needs its handle.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(etcd_member::test_support::runtime);

thread_local! {
    /// The time of the world that runs on this thread.
    pub(crate) static NOW: Cell<Micros> = const { Cell::new(0) };
}

/// One raft tick, as members are configured.
const HEARTBEAT: Duration = Duration::from_millis(100);
/// Calls of a disk until the one that fails: some more than a start makes.
const CALLS_MAX: u64 = 300;

/// The waiter of a write.
#[derive(Debug)]
pub(crate) enum Writer {
    /// A client, its operation, and its connection while it waits.
    Client(u64, u64, Weak<()>),
    /// A lease holder, and when it requested the lease.
    LeaseHolder(u64, Micros),
    /// A renewal until this moment, which waits for its checkpoint to be cleared.
    Renewal(LeaseId, Micros),
    Nobody,
}

/// The waiter of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// A client, its operation, and a key.
    Client(u64, u64, Bytes),
    /// A lease holder, when it sent the keep-alive, and the term of the leader that received it.
    LeaseHolder(u64, Micros, u64),
}

/// The result of a call to a member.
pub(crate) enum Completion {
    Write(Writer, Result<Response, NodeError>),
    Read(Reader, bool),
    /// A snapshot for this member; `None` if the pipeline was too busy for it.
    Snapshot(u64, Result<Option<(Snapshot, Bytes)>, BoxError>),
    Offered(Option<Box<Message>>, Bytes),
    /// Whether a snapshot was delivered.
    Received(bool),
    Defragmented(bool),
}

/// A call in progress. A client's write is dropped with its connection.
pub(crate) type Call = (Option<Weak<()>>, LocalBoxFuture<'static, Completion>);

pub(crate) struct Member {
    pub(crate) id: u64,
    /// None while it is down.
    pub(crate) up: Option<Up>,
    /// Counts starts; events of an earlier one are void.
    pub(crate) incarnation: u64,
    pub(crate) disk: SimulatedDisk,
    /// The file system on it, if its size is limited.
    pub(crate) volume: Option<Volume>,
    pub(crate) start_space: Option<StartSpace>,
    pub(crate) settings: Settings,
    pub(crate) tick_every: Micros,
    pub(crate) frozen_until: Micros,
    pub(crate) stalled_until: [Micros; Thread::ALL.len()],
    /// The next write is interrupted.
    pub(crate) is_to_crash_writing: bool,
    /// A call of its disk is going to fail, or has failed.
    pub(crate) has_failing_disk: bool,
    pub(crate) has_bad_disk: bool,
    pub(crate) is_full: bool,
    /// It has detected corruption while running.
    pub(crate) needs_rebuild: bool,
    /// An earlier content of its database, for stale sectors.
    pub(crate) earlier_database: Vec<u8>,
    /// Whether the file has been replaced since.
    pub(crate) has_new_database: bool,
    /// Takes no requests of clients, because it is about to stop or has yet to catch up.
    pub(crate) is_closed: bool,
    /// Left the cluster and stopped for good.
    pub(crate) is_gone: bool,
}

/// What a member has in memory.
pub(crate) struct Up {
    pub(crate) pipeline: Pipeline,
    pub(crate) space: Option<Space>,
    pub(crate) commits: CommitHistory,
    /// For each thread: from when it is runnable, and when it takes that step.
    pub(crate) scheduled: [Option<(Micros, Micros)>; Thread::ALL.len()],
    pub(crate) calls: Vec<Call>,
    /// By watcher.
    pub(crate) streams: BTreeMap<u64, WatchStream>,
    /// The logins that this process has applied, by index.
    pub(crate) tokens: Vec<(u64, String)>,
}

impl Up {
    pub(crate) fn view(&self) -> Arc<Published> {
        self.pipeline.node.view()
    }

    /// A snapshot of the last checkpoint; `None` if the database is closed.
    pub(crate) fn snapshot(&self, is_native: bool) -> Result<Option<Bytes>, BoxError> {
        let store = self.pipeline.store();
        store
            .map(|it| Ok(snapshot_of(&it.frozen()?, is_native)?.1))
            .transpose()
    }
}

impl Member {
    /// A member that has yet to start for the first time; the initial members are 1 to
    /// `initial_members`.
    pub(crate) fn new(id: u64, initial_members: u64, swarm: &Swarm) -> Self {
        let found =
            Bootstrap::new_cluster(MemberId(id), (1..=initial_members).map(member).collect());
        let bootstrap = Bootstrap {
            is_new_cluster: id <= initial_members,
            ..found
        };
        // The simulation does not dial.
        let http = HttpOptions {
            tls: None,
            dial_timeout: Duration::ZERO,
            pause_max: Duration::ZERO,
            idle_connections_max: 0,
            ..HttpOptions::default()
        };
        let settings = Settings {
            member_dir: "/data/member".into(),
            wal_dir: "/data/member/wal".into(),
            name: id.to_string(),
            client_urls: Vec::new(),
            peer_urls: Vec::new(),
            http,
            server_version: "3.7.1",
            hurries_first_election: false,
            bootstrap: Some(bootstrap),
            force_new_cluster: false,
            strict_reconfiguration: false,
            heartbeat_interval: HEARTBEAT,
            election_timeout: 10 * HEARTBEAT,
            pre_vote: swarm.pre_vote,
            leader_priority: swarm.priority(id),
            snapshot_entries: swarm.checkpoint_every,
            snapshot_files_max: 2,
            catch_up_entries: Some(swarm.catch_up_entries),
            wal_segment_bytes: swarm.wal_segment_bytes,
            wal_segments_max: 1,
            request_bytes_max: usize::MAX,
            warning_apply_duration: Duration::MAX,
            quota_bytes: None,
            learners_max: usize::MAX,
            corruption_checks: CorruptionChecks::default(),
            auto_repair: Default::default(),
            scrub_interval: None,
            witness: Default::default(),
            auto_compaction: None,
            compaction_pause: Duration::ZERO,
            compaction_batch_revisions: 1000,
            lease_checkpoint_interval: None,
            value_cache_bytes_max: 0,
            page_cache_bytes_max: 1 << 20,
            bootstrap_defrag_threshold_bytes: 0,
            compacts_early: true,
            compared: Vec::new(),
            is_read_replica: true,
            memory_budget_bytes: 256 << 20,
            drops_v2_keys: false,
            unsafe_no_fsync: false,
            logins: Logins::default(),
        };
        let disk = SimulatedDisk::new();
        // Its watchers' reads then run in the background.
        disk.set_cold(id.is_multiple_of(2));
        Self {
            id,
            up: None,
            incarnation: 0,
            volume: swarm.disk_bytes.map(|it| Volume::new(disk.clone(), it)),
            start_space: None,
            disk,
            settings,
            tick_every: 0,
            frozen_until: 0,
            stalled_until: Default::default(),
            has_new_database: false,
            is_to_crash_writing: false,
            has_failing_disk: false,
            has_bad_disk: id <= swarm.bad_disks,
            is_full: false,
            needs_rebuild: false,
            earlier_database: Vec::new(),
            is_closed: false,
            is_gone: false,
        }
    }

    /// Starts from the disk; returns what raft started from.
    pub(crate) fn start(&mut self, swarm: &Swarm, seed: u64) -> Result<Restored, String> {
        let volume = self.volume.clone();
        let reserve = volume.map(|it| ReserveDisk::new(Arc::new(it), &self.settings.member_dir));
        let disk: Arc<dyn Disk> = match &reserve {
            Some(reserve) => Arc::new(reserve.clone()),
            None => Arc::new(self.disk.clone()),
        };
        let opened = node::open(&disk, &self.settings).map_err(|error| error.to_string())?;
        if opened.is_corrected {
            return Err("the stored configuration differs from the membership".to_owned());
        }
        let mut limits = Limits::new(&self.settings, MemberId(self.id), seed);
        swarm.lower(&mut limits);
        limits.tick = Duration::from_micros(self.tick_every);
        let (restored, _context) = (opened.restored.clone(), RUNTIME.enter());
        let now = || *EPOCH + Duration::from_micros(NOW.get());
        let pipeline = Pipeline::start(opened, self.settings.clone(), limits, disk, now);
        let pipeline = pipeline.map_err(|error| error.to_string())?;
        self.up = Some(Up {
            space: reserve.map(|it| Space::new(&pipeline, it)),
            commits: CommitHistory::default(),
            pipeline,
            scheduled: Default::default(),
            calls: Vec::new(),
            streams: BTreeMap::new(),
            tokens: Vec::new(),
        });
        Ok(restored)
    }

    /// Queued reads keep the database open, and nothing else would drop them: no process exits
    /// here.
    pub(crate) fn finish_background_work(&mut self) {
        let Some(up) = &mut self.up else { return };
        let _context = RUNTIME.enter();
        up.calls.clear();
        while up.pipeline.has_input(Thread::Background) {
            up.pipeline.step(Thread::Background).1.unwrap();
        }
    }

    /// Crashes: memory is lost, and `seed` decides which unsynced data survives.
    pub(crate) fn crash(&mut self, seed: u64) {
        // First, since it has files open.
        self.up = None;
        self.disk.crash(seed);
        self.incarnation += 1;
        self.frozen_until = 0;
        self.stalled_until.fill(0);
        self.is_to_crash_writing = false;
        self.has_failing_disk = false;
    }

    /// Makes one of the next calls of its disk fail.
    pub(crate) fn fail_disk(&mut self, random: &mut Random) {
        let faults = [
            disk::Fault::PowerCut,
            disk::Fault::InputOutput,
            disk::Fault::NoSpace,
        ];
        if let Some(fault) = random.pick(&faults) {
            self.disk.fail_after(random.between(0, CALLS_MAX), fault);
            self.has_failing_disk = true;
        }
    }
}
