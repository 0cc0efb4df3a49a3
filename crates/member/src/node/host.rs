//! What the pipeline needs from its surroundings. The server supplies a network and threads, the
//! simulation virtual ones.

use std::io;
use std::time::Duration;

use super::watch::inbox::WatchLimits;
use crate::node::messages::{ReadResponder, Waiter};
use crate::node::settings::Settings;
use etcd_base::pb::raftpb::{Entry, Message};
use etcd_base::types::MemberId;
use etcd_core::machine::Applied;
use etcd_core::membership::Membership;
use etcd_core::raft::{Actions, Config, Connectivity, FETCH_BYTES_MAX, Rejected, Write};
use etcd_peer::Peers;

pub(super) type Job = Box<dyn FnOnce() + Send>;

/// No method blocks.
pub(crate) trait Host: Send + Sync {
    fn send(&self, messages: Vec<Message>);
    fn set_members(&self, membership: &Membership);
    fn connectivity(&self) -> Connectivity;
    /// Runs a job in the background.
    fn spawn(&self, name: &'static str, job: Job) -> io::Result<()>;

    // For the simulation's checkers.
    fn acting(&self, _: &Actions<Box<Waiter>, ReadResponder>) {}
    fn rejected(&self, _: &Rejected) {}
    fn synced(&self, _: Vec<Write>) {}
    fn applied(&self, _: &Entry, _: &Applied, _revision: i64) {}
}

impl Host for Peers {
    fn send(&self, messages: Vec<Message>) {
        Peers::send(self, messages);
    }

    fn set_members(&self, membership: &Membership) {
        Peers::set_members(self, membership);
    }

    fn connectivity(&self) -> Connectivity {
        Peers::connectivity(self)
    }

    fn spawn(&self, name: &'static str, job: Job) -> io::Result<()> {
        etcd_base::threads::spawn_background(name, job)
    }
}

/// The pipeline's built-in limits. The simulation lowers them, to reach the paths that only
/// overload takes.
#[derive(Clone, Debug)]
pub struct Limits {
    pub raft: Config,
    pub tick: Duration,
    /// Interval at which a stage retries while it waits for another one.
    pub retry: Duration,
    /// Capacities of the stages' queues.
    pub raft_inputs: usize,
    pub wal_inputs: usize,
    pub apply_inputs: usize,
    pub fetch_inputs: usize,
    /// Entries that are applied before their responses are sent.
    pub batch_entries: usize,
    /// Keys that a compaction examines between two batches.
    pub prune_keys: usize,
    /// Revisions that one transaction of a purge removes.
    pub purge_revisions: usize,
    /// Size of changes without a checkpoint at which `apply` waits for the disk.
    pub not_durable_bytes: usize,
    /// Unused space in the database file that triggers an automatic defragmentation.
    pub shrink_gain_bytes: u64,
    pub fetch_bytes: usize,
    pub watch: WatchLimits,
}

impl Limits {
    /// `seed`: see [`Config::seed`].
    pub fn new(settings: &Settings, id: MemberId, seed: u64) -> Self {
        let mut raft = Config::new(id.0, seed);
        raft.election_ticks = settings.election_ticks();
        raft.pre_vote = settings.pre_vote;
        raft.priority = settings.leader_priority;
        if let Some(entries) = settings.catch_up_entries {
            raft.catch_up_entries = entries;
            raft.catch_up_bytes = 0;
        }
        let tick = settings.heartbeat_interval;
        raft.request_ticks =
            (settings.request_timeout().as_millis() / tick.as_millis().max(1)) as u64 + 1;
        Self {
            raft,
            tick,
            retry: Duration::from_millis(1),
            raft_inputs: 16 * 1024,
            wal_inputs: 256,
            apply_inputs: 256,
            fetch_inputs: 64,
            batch_entries: 1000,
            prune_keys: 500,
            purge_revisions: 1 << 20,
            not_durable_bytes: 32 << 20,
            shrink_gain_bytes: 64 << 20,
            fetch_bytes: FETCH_BYTES_MAX,
            watch: WatchLimits {
                revisions: 4096,
                deliveries: 1024,
            },
        }
    }
}
