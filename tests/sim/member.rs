//! One member: everything the server consists of, except its threads, its clock and its network.
//!
//! Each thread of the server is something under way here: a group of writes (`wal`), a batch of entries (`apply`), a
//! checkpoint (`checkpoint`). They complete by events of the world, so that anything may happen in between.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::io::Cursor;
use std::rc::Weak;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_base::disk::{self, Disk, SimulatedDisk};
use etcd_base::fault::{Fault, is_planted};
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::lease::Expiry;
use etcd_core::machine::Machine;
use etcd_core::raft::eraftpb::{Entry, Snapshot};
use etcd_core::raft::{Config, Driver, Interest, Proposer, Restored, Write};
use etcd_core::watch::{Delivery, Hub, Outbox, StreamId};
use etcd_member::node::{self, Bootstrap, CorruptionChecks, Logins, Received, Settings};
use etcd_platform::net::HttpOptions;
use etcd_storage::bbolt;
use etcd_storage::store::{
    self, Change, Checkpoint, ImportSource, STREAM_MAGIC, Store, StreamReader, StreamWriter, Values,
};
use etcd_storage::wal::{self, Wal};

use crate::random::{MILLISECOND, Micros, Random};
use crate::request::member;
use crate::swarm::Swarm;

/// One raft tick, as members are configured.
const HEARTBEAT: Duration = Duration::from_millis(100);
/// Deliveries that wait for a watcher before the hub finds no room.
const DELIVERIES_MAX: usize = 3;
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

impl Proposer for Writer {
    fn interest(&self) -> Interest {
        match self {
            Self::Client(.., connection)
                if connection.strong_count() == 0 && !is_planted(Fault::RepeatAbandoned) =>
            {
                Interest::Abandoned
            }
            _ => Interest::Waiting,
        }
    }
}

/// The waiter of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// A client, its operation, and a key.
    Client(u64, u64, Bytes),
    /// A lease holder, when it sent the keep-alive, and the term of the leader that received it.
    LeaseHolder(u64, Micros, u64),
}

/// Committed entries with the callers waiting for them.
pub(crate) type Committed = Vec<(Entry, Option<Writer>)>;

/// Work for the state machine.
pub(crate) enum ToApply {
    Entry(Entry, Option<Writer>),
    /// The state is replaced by that of a received snapshot.
    Snapshot(Box<Received>),
}

pub(crate) struct Member {
    pub(crate) id: u64,
    /// None while it is down.
    pub(crate) up: Option<Up>,
    /// Counts starts; events of an earlier one are void.
    pub(crate) incarnation: u64,
    pub(crate) disk: SimulatedDisk,
    pub(crate) settings: Settings,
    pub(crate) tick_every: Micros,
    pub(crate) frozen_until: Micros,
    pub(crate) disk_stalled_until: Micros,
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
    /// Takes no requests of clients, because it is about to stop or has yet to catch up.
    pub(crate) is_closed: bool,
    /// Left the cluster and stopped for good.
    pub(crate) is_gone: bool,
}

/// What a member has in memory.
pub(crate) struct Up {
    pub(crate) driver: Driver<Writer, Reader>,
    pub(crate) machine: Machine,
    pub(crate) lease_clock: Expiry,
    pub(crate) started: Micros,
    pub(crate) wal: Wal,
    pub(crate) log_reader: wal::LogReader,
    pub(crate) store: Store,
    pub(crate) values: Arc<Values>,
    pub(crate) to_write: VecDeque<Write>,
    /// Appended, not synced.
    pub(crate) writing: Vec<Write>,
    /// Number of the last synced write. Raft is notified with the next input.
    pub(crate) persisted: u64,
    /// What writes that are not synced yet will commit, with their numbers.
    pub(crate) commits: VecDeque<(u64, Committed)>,
    pub(crate) to_apply: VecDeque<ToApply>,
    pub(crate) is_applying: bool,
    /// The checkpoint being written, with the revision it reaches.
    pub(crate) checkpoint: Option<(Checkpoint, i64)>,
    /// Snapshots that raft has yet to send, by recipient and index.
    pub(crate) snapshots_out: BTreeMap<(u64, u64), Bytes>,
    /// A snapshot that raft has taken and the log has yet to record.
    pub(crate) received: Option<Box<Received>>,
    pub(crate) has_installed_snapshot: bool,
    pub(crate) hub: Hub,
    /// Changes not yet published to the hub.
    pub(crate) changes: VecDeque<Arc<[Change]>>,
    pub(crate) deliveries: Deliveries,
}

/// The queues of watch streams.
#[derive(Default)]
pub(crate) struct Deliveries(pub(crate) BTreeMap<StreamId, Vec<Delivery>>);

impl Outbox for Deliveries {
    fn try_send(&mut self, stream: StreamId, delivery: Delivery) -> bool {
        let queue = self.0.entry(stream).or_default();
        let has_room = queue.len() < DELIVERIES_MAX;
        if has_room {
            queue.push(delivery);
        }
        has_room
    }

    fn send(&mut self, stream: StreamId, response: Delivery) {
        self.0.entry(stream).or_default().push(response);
    }
}

impl Up {
    /// What the raft thread does before it takes an input.
    pub(crate) fn poll_progress(&mut self) {
        self.driver.core.persisted(self.persisted);
    }

    pub(crate) fn commit(&mut self, committed: Committed) {
        let entries = committed.into_iter();
        self.to_apply
            .extend(entries.map(|(entry, writer)| ToApply::Entry(entry, writer)));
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
            local_address: None,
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
            snapshot_entries: 0,
            snapshot_files_max: 0,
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
            lease_checkpoint_interval: None,
            value_cache_bytes_max: 0,
            page_cache_bytes_max: 1 << 20,
            bootstrap_defrag_threshold_bytes: 0,
            compacts_early: true,
            memory_budget_bytes: 256 << 20,
            drops_v2_keys: false,
            unsafe_no_fsync: false,
            logins: Logins::default(),
        };
        Self {
            id,
            up: None,
            incarnation: 0,
            disk: SimulatedDisk::new(),
            settings,
            tick_every: 0,
            frozen_until: 0,
            disk_stalled_until: 0,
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
    pub(crate) fn start(
        &mut self,
        swarm: &Swarm,
        seed: u64,
        now: Micros,
    ) -> Result<Restored, String> {
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let opened = node::open(&disk, &self.settings).map_err(|error| error.to_string())?;
        let config = Config {
            pre_vote: swarm.pre_vote,
            priority: self.settings.leader_priority,
            log_bytes_max: swarm.log_bytes_max,
            catch_up_entries: swarm.catch_up_entries,
            catch_up_bytes: swarm.catch_up_bytes,
            lag_bytes_max: swarm.lag_bytes_max,
            message_bytes_max: swarm.message_bytes_max,
            inflight_messages_max: swarm.inflight_messages_max,
            committed_bytes_max: 500,
            ..Config::new(self.id, seed)
        };
        let driver = Driver::new(config, opened.restored.clone());
        let machine = opened.state.machine;
        let revision = machine.publish().mvcc.revision();
        self.up = Some(Up {
            driver: driver.map_err(|error| error.to_string())?,
            lease_clock: Expiry::of(machine.leases()),
            machine,
            started: now,
            wal: opened.wal,
            log_reader: wal::LogReader::new(disk, &self.settings.wal_dir),
            store: opened.store,
            values: opened.values,
            to_write: VecDeque::new(),
            writing: Vec::new(),
            persisted: 0,
            commits: VecDeque::new(),
            to_apply: VecDeque::new(),
            is_applying: false,
            checkpoint: None,
            snapshots_out: BTreeMap::new(),
            received: None,
            has_installed_snapshot: false,
            hub: Hub::new(revision),
            changes: VecDeque::new(),
            deliveries: Deliveries::default(),
        });
        Ok(opened.restored)
    }

    /// Crashes: memory is lost, and `seed` decides which unsynced data survives.
    pub(crate) fn crash(&mut self, seed: u64) {
        // First, since it has files open.
        self.up = None;
        self.disk.crash(seed);
        self.incarnation += 1;
        self.frozen_until = 0;
        self.disk_stalled_until = 0;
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

    /// Builds a database from a received snapshot, before raft steps its message.
    pub(crate) fn receive(&self, snapshot: &Snapshot, body: &Bytes) -> Result<Received, String> {
        let up = self.up.as_ref().ok_or("it is down")?;
        let file;
        let source = if body.starts_with(&STREAM_MAGIC) {
            ImportSource::Stream(
                StreamReader::open(Cursor::new(body.clone())).map_err(|error| error.to_string())?,
            )
        } else {
            file = bbolt::File::from_bytes("snapshot", body.clone())
                .map_err(|error| error.to_string())?;
            ImportSource::File(&file)
        };
        let importer = up.store.importer();
        Received::import(&importer, source, snapshot, &self.settings, &up.values)
            .map_err(|error| error.to_string())
    }
}

impl Up {
    /// Whether a received snapshot is not installed yet. Only one at a time is taken.
    pub(crate) fn is_receiving(&self) -> bool {
        let is_snapshot = |work: &ToApply| matches!(work, ToApply::Snapshot(_));
        self.received.is_some() || self.to_apply.iter().any(is_snapshot)
    }

    /// Replaces the state by that of a received snapshot, which the log has a record of.
    pub(crate) fn install(&mut self, received: Received) -> Result<(), store::StoreError> {
        let state = received.install(&mut self.store, &self.values)?;
        self.machine = state.machine;
        self.lease_clock = Expiry::of(self.machine.leases());
        self.checkpoint = None;
        self.changes.clear();
        Ok(())
    }

    /// The time on this member's own clock, which begins when it starts.
    pub(crate) fn milliseconds(&self, now: Micros) -> u64 {
        (now - self.started) / MILLISECOND
    }

    /// The current state as a database file, and the checkpoint that it equals.
    pub(crate) fn snapshot(
        &mut self,
        is_native: bool,
    ) -> Result<(Checkpoint, Bytes), Box<dyn Error>> {
        if let Some((before, _)) = self.checkpoint.take() {
            self.store.write(&before)?;
        }
        let checkpoint = self.machine.take_checkpoint();
        self.store.write(&checkpoint)?;
        let frozen = self.store.frozen()?;
        let mut snapshot = store::Snapshot::default();
        let mut stream = StreamWriter::default();
        while !is_native && snapshot.plan(&frozen)?.is_none() {}
        let mut body = Vec::new();
        loop {
            let piece = if is_native {
                stream.write(&frozen)?
            } else {
                snapshot.write(&frozen)?
            };
            if piece.is_empty() {
                return Ok((checkpoint, body.into()));
            }
            body.extend(piece);
        }
    }
}
