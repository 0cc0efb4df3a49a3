//! A member's identity and configuration.

use std::path::PathBuf;
use std::time::Duration;

use super::witness::store::WitnessSettings;
use crate::node::startup::bootstrap::Bootstrap;
use etcd_base::pb::inspectpb::Setting;
pub use etcd_base::settings::{AutoCompaction, AutoRepair, Identity, MEMORY_BUDGET_BYTES_MIN};
use etcd_platform::diagnostic::shell_command;
use etcd_platform::net::HttpOptions;
use etcd_storage::wal;

/// The node's settings.
#[derive(Clone)]
pub struct Settings {
    /// `<data-dir>/member`
    pub member_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub name: String,
    /// Advertised client URLs.
    pub client_urls: Vec<String>,
    /// URLs at which other members reach this one.
    pub peer_urls: Vec<String>,
    /// Options for connections to other members.
    pub http: HttpOptions,
    /// The etcd version this server is compatible with, such as `3.7.1`.
    pub server_version: &'static str,
    /// Whether the first election starts early once the other members are connected.
    pub hurries_first_election: bool,
    /// The cluster to bootstrap or join. Only used if there is no data.
    pub bootstrap: Option<Bootstrap>,
    /// Remove all other members from the cluster.
    pub force_new_cluster: bool,
    /// Reject membership changes that could lose quorum.
    pub strict_reconfiguration: bool,
    /// Duration of one raft tick.
    pub heartbeat_interval: Duration,
    /// Time without a leader before an election.
    pub election_timeout: Duration,
    /// Whether to run a pre-vote round before an election.
    pub pre_vote: bool,
    /// A healthy voter with a higher priority than the leader's becomes the leader.
    pub leader_priority: i64,
    pub witness: WitnessSettings,
    /// Number of entries between snapshot records in the log.
    pub snapshot_entries: u64,
    /// Number of `.snap` files kept, besides the newest one.
    pub snapshot_files_max: usize,
    /// Number of entries kept in the log files after a checkpoint for slow followers; `None`: as
    /// many as are useful.
    pub catch_up_entries: Option<u64>,
    /// Size at which a new log segment is started, in bytes.
    pub wal_segment_bytes: u64,
    /// Number of log segments kept after they are no longer needed.
    pub wal_segments_max: usize,
    /// Maximum size of an encoded request.
    pub request_bytes_max: usize,
    /// Requests that take longer to apply are logged.
    pub warning_apply_duration: Duration,
    /// Database size at which writes are rejected; `None`: no limit.
    pub quota_bytes: Option<i64>,
    /// Memory for clients' requests, responses and watch buffers.
    pub memory_budget_bytes: u64,
    /// Maximum number of learners in the cluster.
    pub learners_max: usize,
    pub corruption_checks: CorruptionChecks,
    pub auto_repair: AutoRepair,
    /// `None`: scrubs only run on request.
    pub scrub_interval: Option<Duration>,
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether automatic compaction may remove history early to avert the NOSPACE alarm.
    pub compacts_early: bool,
    /// What `doctor` compares with the other members.
    pub compared: Vec<Setting>,
    /// Whether this member serves reads and watches while it is a learner.
    pub is_read_replica: bool,
    /// Pause between the batches of a compaction.
    pub compaction_pause: Duration,
    /// Revisions removed between two such pauses.
    pub compaction_batch_revisions: usize,
    /// Interval at which the leader records the remaining time of long leases; `None`: never.
    pub lease_checkpoint_interval: Option<Duration>,
    /// Base size of the record cache. With 0, reads do not enlarge it.
    pub value_cache_bytes_max: usize,
    /// Maximum size of the database's page cache.
    pub page_cache_bytes_max: usize,
    /// Defragment the database at startup if that frees at least this much; 0: never.
    pub bootstrap_defrag_threshold_bytes: u64,
    /// Whether data of upstream etcd is migrated although it has keys of the v2 API.
    pub drops_v2_keys: bool,
    /// Do not fsync the log.
    pub unsafe_no_fsync: bool,
    /// Settings for passwords and tokens.
    pub logins: Logins,
}

/// Settings for passwords and simple tokens.
#[derive(Clone, Copy, Debug)]
pub struct Logins {
    /// bcrypt cost of new password hashes.
    pub bcrypt_cost: u32,
    /// Simple tokens expire after this time without use.
    pub token_ttl: Duration,
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            bcrypt_cost: 10,
            token_ttl: Duration::from_secs(300),
        }
    }
}

impl Settings {
    /// The command that gives this member a new ID.
    pub(crate) fn replace_command(&self) -> String {
        let (name, urls) = (
            &*self.name,
            format!("--peer-urls={}", self.peer_urls.join(",")),
        );
        let arguments = if name.starts_with('-') {
            shell_command(&[&*urls, "--", name, name])
        } else {
            shell_command(&[name, name, &urls])
        };
        format!("etcdctl member replace {arguments}")
    }

    pub(crate) fn wal_options(&self) -> wal::Options {
        wal::Options {
            segment_bytes: self.wal_segment_bytes,
            sync: !self.unsafe_no_fsync,
        }
    }

    /// Election timeout in ticks.
    pub(crate) fn election_ticks(&self) -> usize {
        let heartbeat = self.heartbeat_interval.as_millis().max(1);
        (self.election_timeout.as_millis() / heartbeat).max(1) as usize
    }

    /// Timeout of requests: as in etcd, 5 s plus two election timeouts.
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// Minimum TTL of leases: one and a half election timeouts.
    pub(crate) fn lease_ttl_seconds_min(&self) -> i64 {
        let milliseconds = self.election_timeout.as_millis() as i64 * 3 / 2;
        (milliseconds + 999) / 1000
    }
}

/// When to compare data.
#[derive(Clone, Copy, Debug, Default)]
pub struct CorruptionChecks {
    /// Before this member serves clients, if it has data.
    pub initial: bool,
    /// Interval at which the leader compares all data.
    pub periodic: Option<Duration>,
    /// Interval at which the leader compares compaction hashes.
    pub compactions: Option<Duration>,
}
