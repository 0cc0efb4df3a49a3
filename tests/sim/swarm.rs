//! Random faults, drawn for every run. Mutations are in `etcd_base::mutation`.

use std::time::Duration;

use etcd_core::raft::{Config, FETCH_BYTES_MAX};
use etcd_member::node::simulation::Limits;

use crate::net::Quality;
use crate::random::{MILLISECOND, Micros, Random, SECOND};

/// A fault injected into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    Crash,
    /// A member crashes in the middle of its next write.
    CrashWriting,
    CrashAll,
    Split,
    /// The leader is partitioned from the others, sometimes together with one of them.
    IsolateLeader,
    /// Some members get a failure hint for the leader or another running member.
    FalseFailureHint,
    Clog,
    Freeze,
    StallDisk,
    /// Any one thread does not run for seconds.
    StallThread,
    /// `apply` or `checkpoint` stalls, and the member is partitioned for a part of that time.
    Lag,
    /// An orderly stop, as by SIGTERM.
    Stop,
    Defragment,
    ChangeUsers,
    FailDisk,
    Transfer,
    ChangeMembers,
    /// No peer can dial a member, whose own connections still carry raft's messages.
    BlockPeerPort,
    /// Only hits bad disks, like the other disk faults.
    CorruptDatabase,
    CorruptLog,
    FillDisk,
    /// The witness is unreachable for one member, or for all.
    StoreOutage,
    /// See `world/wal.rs`.
    TearRecord,
    CorruptOpenLog,
}

/// What a member runs; see `world/implementations.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Implementation {
    Current,
    Upstream,
}

/// The parameters of one run, drawn from its seed.
#[derive(Clone, Debug)]
pub(crate) struct Swarm {
    pub(crate) voters: u64,
    pub(crate) has_witness: bool,
    /// Only checkpoints lag, and members stop often after a snapshot, which then has overtaken one.
    pub(crate) overtakes_checkpoints: bool,
    /// The implementation of the members whose bits are set in `others`.
    pub(crate) other: Implementation,
    pub(crate) others: u64,
    /// Number of members, counted from the first, whose disks lose data.
    pub(crate) bad_disks: u64,
    pub(crate) clients: u64,
    /// Minimum and maximum client timeout.
    pub(crate) timeout: (Micros, Micros),
    pub(crate) lease_holders: u64,
    pub(crate) lease_seconds: i64,
    pub(crate) lease_checkpoints: bool,
    pub(crate) watchers: u64,
    pub(crate) pre_vote: bool,
    /// Number of different leader priorities.
    pub(crate) priorities: u64,
    pub(crate) quality: Quality,
    pub(crate) faults: Vec<FaultKind>,
    pub(crate) fault_every_max: Micros,
    pub(crate) sync_max: Micros,
    pub(crate) apply_max: Micros,
    /// Entries between checkpoints.
    pub(crate) checkpoint_every: u64,
    pub(crate) catch_up_entries: u64,
    pub(crate) catch_up_bytes: u64,
    pub(crate) lag_bytes_max: u64,
    pub(crate) write_queue_bytes_max: u64,
    pub(crate) wal_segment_bytes: u64,
    /// The size of each disk, if it is limited.
    pub(crate) disk_bytes: Option<u64>,
    pub(crate) log_bytes_max: u64,
    pub(crate) message_bytes_max: u64,
    pub(crate) inflight_messages_max: usize,
    pub(crate) fetch_bytes_max: usize,
    /// Upper bounds for the capacities of queues and batches, in the order of [`Swarm::lower`].
    pub(crate) capacities: [usize; 8],
    /// Whether a database shrinks for any gain.
    pub(crate) shrinks: bool,
}

impl Swarm {
    /// Three members with the server's limits; no faults.
    pub(crate) fn calm() -> Self {
        let limits = Config::new(1, 1);
        Self {
            voters: 3,
            has_witness: false,
            overtakes_checkpoints: false,
            other: Implementation::Current,
            others: 0,
            bad_disks: 0,
            clients: 0,
            timeout: (SECOND, 2 * SECOND),
            lease_holders: 0,
            lease_seconds: 2,
            lease_checkpoints: false,
            watchers: 0,
            pre_vote: true,
            priorities: 1,
            quality: Quality::PERFECT,
            faults: Vec::new(),
            fault_every_max: SECOND,
            sync_max: 2 * MILLISECOND,
            apply_max: 2 * MILLISECOND,
            checkpoint_every: 500,
            catch_up_entries: limits.catch_up_entries,
            catch_up_bytes: limits.catch_up_bytes,
            write_queue_bytes_max: limits.write_queue_bytes_max,
            lag_bytes_max: limits.lag_bytes_max,
            wal_segment_bytes: 4 << 20,
            disk_bytes: None,
            log_bytes_max: limits.log_bytes_max,
            message_bytes_max: limits.message_bytes_max,
            inflight_messages_max: limits.inflight_messages_max,
            fetch_bytes_max: FETCH_BYTES_MAX,
            capacities: [usize::MAX; 8],
            shrinks: false,
        }
    }

    pub(crate) fn lower(&self, limits: &mut Limits) {
        let raft = &mut limits.raft;
        raft.log_bytes_max = self.log_bytes_max;
        raft.catch_up_bytes = self.catch_up_bytes;
        raft.write_queue_bytes_max = self.write_queue_bytes_max;
        raft.lag_bytes_max = self.lag_bytes_max;
        raft.message_bytes_max = self.message_bytes_max;
        raft.inflight_messages_max = self.inflight_messages_max;
        raft.committed_bytes_max = 500;
        limits.fetch_bytes = self.fetch_bytes_max;
        if self.disk_bytes.is_none() {
            (limits.prune_keys, limits.purge_revisions) = (5, 40);
        }
        limits.retry = Duration::from_millis(20);
        if self.shrinks {
            limits.shrink_gain_bytes = 0;
        }
        let capacities = [
            &mut limits.raft_inputs,
            &mut limits.wal_inputs,
            &mut limits.apply_inputs,
            &mut limits.fetch_inputs,
            &mut limits.batch_entries,
            &mut limits.not_durable_bytes,
            &mut limits.watch.revisions,
            &mut limits.watch.deliveries,
        ];
        for (capacity, bound) in capacities.into_iter().zip(self.capacities) {
            *capacity = bound.min(*capacity);
        }
    }

    /// Lets members lag, stop and get snapshots while the membership and the users change.
    pub(crate) fn stress_pipeline(&mut self) {
        use FaultKind::{ChangeMembers, ChangeUsers, Crash, Lag, Stop};
        self.faults = vec![Lag, Lag, Stop, Crash];
        self.faults.extend([ChangeMembers, ChangeUsers].repeat(4));
        (self.fault_every_max, self.checkpoint_every) = (SECOND, 20);
        (self.catch_up_entries, self.catch_up_bytes) = (0, 0);
        (self.voters, self.wal_segment_bytes) = (5, 1 << 10);
    }

    /// Gives a minority bad disks. Other changes of members could make that a majority.
    pub(crate) fn add_corruption(&mut self, corruption: &[FaultKind]) {
        self.voters = self.voters.max(3);
        self.bad_disks = self.voters / 2;
        self.faults.retain(|it| *it != FaultKind::ChangeMembers);
        self.faults.extend(corruption);
    }

    pub(crate) fn priority(&self, id: u64) -> i64 {
        match self.implementation(id) {
            Implementation::Upstream => 0,
            Implementation::Current => (id % self.priorities) as i64,
        }
    }

    pub(crate) fn implementation(&self, id: u64) -> Implementation {
        if self.others >> (id % 64) & 1 == 1 {
            self.other
        } else {
            Implementation::Current
        }
    }

    pub(crate) fn draw(random: &mut Random) -> Self {
        let some = |random: &mut Random, choices: &[u64]| random.pick(choices).unwrap_or(0);
        let mut faults = Vec::new();
        for fault in [
            FaultKind::Crash,
            FaultKind::CrashWriting,
            FaultKind::CrashWriting,
            FaultKind::CrashAll,
            FaultKind::Split,
            FaultKind::IsolateLeader,
            FaultKind::FalseFailureHint,
            FaultKind::Clog,
            FaultKind::Freeze,
            FaultKind::StallDisk,
            FaultKind::StallThread,
            FaultKind::Stop,
            FaultKind::Defragment,
            FaultKind::FailDisk,
            FaultKind::Transfer,
            FaultKind::ChangeMembers,
            FaultKind::ChangeMembers,
            FaultKind::BlockPeerPort,
        ] {
            if random.one_in(2) {
                faults.push(fault);
            }
        }
        let voters = some(random, &[3, 3, 3, 3, 5, 5, 1]);
        if voters == 1 {
            faults.push(FaultKind::ChangeMembers);
        }
        use Implementation::{Current, Upstream};
        let other = random
            .pick(&[Current, Current, Current, Upstream, Upstream, Upstream])
            .unwrap_or(Current);
        let lease_checkpoints = random.one_in(3);
        Self {
            voters,
            has_witness: false,
            overtakes_checkpoints: false,
            other,
            others: random.number(),
            bad_disks: 0,
            lease_seconds: if lease_checkpoints { 5 } else { 2 },
            lease_checkpoints,
            clients: random.between(1, 11),
            timeout: (100 * MILLISECOND, SECOND),
            lease_holders: random.between(0, 4),
            watchers: random.between(0, 4),
            pre_vote: !random.one_in(4),
            priorities: random.between(1, 4),
            quality: Quality {
                latency_max: some(random, &[1, 5, 20, 60]) * MILLISECOND,
                lost_one_in: some(random, &[0, 0, 100, 20]),
                repeated_one_in: some(random, &[0, 50, 10]),
                late_one_in: some(random, &[0, 0, 200, 20]),
                snapshot_lost_one_in: some(random, &[0, 4, 2]),
            },
            faults,
            fault_every_max: some(random, &[1_000, 3_000, 6_000]) * MILLISECOND,
            sync_max: some(random, &[1, 10, 80]) * MILLISECOND,
            apply_max: some(random, &[1, 5, 50]) * MILLISECOND,
            checkpoint_every: some(random, &[20, 100, 400]),
            catch_up_entries: some(random, &[0, 5, 50]),
            catch_up_bytes: some(random, &[0, 0, 1 << 30]),
            lag_bytes_max: some(random, &[0, 1 << 30]),
            wal_segment_bytes: some(random, &[8 << 10, 64 << 10]),
            disk_bytes: None,
            log_bytes_max: some(random, &[0, 2_000, 1 << 20]),
            message_bytes_max: some(random, &[0, 200, 1 << 20]),
            inflight_messages_max: some(random, &[1, 4, 256]) as usize,
            fetch_bytes_max: some(random, &[1, 1_000, 20_000]) as usize,
            capacities: std::array::from_fn(|_| some(random, &[1, 3, u64::MAX]) as usize),
            write_queue_bytes_max: some(random, &[0, 5_000, 1 << 30, 1 << 30]),
            shrinks: random.one_in(8),
        }
    }
}
