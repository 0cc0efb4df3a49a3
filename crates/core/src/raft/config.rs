//! Settings of a [`Core`](super::Core): identity, timing in ticks, limits.

const WRITE_QUEUE_BYTES_MAX: u64 = 256 << 20;

/// Identity, timing and limits of one member. [`Config::new`] sets etcd's defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's ID; never 0.
    pub id: u64,
    /// Must differ each time the process starts: it randomises election timeouts and makes
    /// read-index contexts unique across restarts. The same seed and inputs yield the same outputs.
    pub seed: u64,
    /// Minimum number of ticks without contact from the leader before an election; the actual
    /// timeout is up to twice as long. Must be greater than `heartbeat_ticks`.
    pub election_ticks: usize,
    /// Number of ticks between heartbeats of the leader.
    pub heartbeat_ticks: usize,
    /// Run a pre-vote round before an election, so that a member that was disconnected does not
    /// depose the leader.
    pub pre_vote: bool,
    /// A healthy voter with a higher priority than the leader's becomes the leader.
    pub priority: i64,
    /// Request timeout in ticks.
    pub request_ticks: u64,
    /// Maximum size of the entries in an append message, unless it is a single entry.
    pub message_bytes_max: u64,
    /// Maximum number of unacknowledged append messages per follower.
    pub inflight_messages_max: usize,
    /// Maximum size of uncommitted payloads on the leader before it rejects proposals.
    pub uncommitted_bytes_max: u64,
    /// Size of the entries that wait for the disk or the state machine, above which a member
    /// accepts no further ones. Any value permits progress.
    pub write_queue_bytes_max: u64,
    /// Maximum size of committed entries per output, unless it is a single entry.
    pub committed_bytes_max: u64,
    /// Maximum size of applied entries kept in memory for followers that keep up; older ones are
    /// read from disk.
    pub log_bytes_max: u64,
    /// Minimum number of entries kept on disk after a checkpoint, whatever their size.
    pub catch_up_entries: u64,
    /// Minimum size of the entries kept on disk after a checkpoint for members that were down. If
    /// it is 0, members that are more than `catch_up_entries` behind get a snapshot.
    pub catch_up_bytes: u64,
    /// Maximum size of the entries kept on disk for a member that needs them, unless the database
    /// is large and the disk is known to have room.
    pub lag_bytes_max: u64,
}

impl Config {
    /// etcd's timing and limits.
    #[must_use]
    pub fn new(id: u64, seed: u64) -> Self {
        Self {
            id,
            seed,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            priority: 0,
            request_ticks: 70,
            message_bytes_max: 1 << 20,
            inflight_messages_max: 512,
            uncommitted_bytes_max: 256 << 20,
            write_queue_bytes_max: WRITE_QUEUE_BYTES_MAX,
            committed_bytes_max: 8 << 20,
            log_bytes_max: 16 << 20,
            catch_up_entries: 5000,
            catch_up_bytes: 256 << 20,
            lag_bytes_max: 4 << 30,
        }
    }

    /// A member that is silent or behind for this long is unhealthy: half an election timeout.
    pub(super) fn lag_ticks(&self) -> usize {
        self.election_ticks
            .div_ceil(2)
            .max(self.heartbeat_ticks + 1)
    }

    /// A follower hears of an election within this time after its leader has failed, unless it is
    /// partitioned itself.
    pub(super) fn failover_ticks(&self) -> u64 {
        let timeouts = if self.pre_vote { 1 } else { 2 };
        (timeouts * self.election_ticks + self.lag_ticks()) as u64
    }

    pub(super) fn to_raft(&self, applied: u64) -> ::raft::Config {
        ::raft::Config {
            id: self.id,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: self.inflight_messages_max,
            check_quorum: true,
            pre_vote: self.pre_vote,
            max_uncommitted_size: self.uncommitted_bytes_max.max(self.message_bytes_max),
            max_committed_size_per_ready: self.committed_bytes_max,
            ..::raft::Config::default()
        }
    }

    /// The number of ticks until the next campaign, in `election_ticks..2 * election_ticks`. It is
    /// a hash instead of a random number; `campaigns` distinguishes attempts in the same term.
    pub(super) fn election_timeout_ticks(&self, term: u64, campaigns: u64) -> usize {
        let mut hash = self.seed;
        for word in [self.id, term, campaigns] {
            hash = mix(hash ^ word);
        }
        let spread = u64::try_from(self.election_ticks)
            .unwrap_or(u64::MAX)
            .max(1);
        self.election_ticks + usize::try_from(hash % spread).unwrap_or(0)
    }
}

/// The finalizer of SplitMix64: every input bit affects every output bit.
fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeouts_stay_in_range_and_spread() {
        let mut seen = std::collections::BTreeSet::new();
        for id in 1..6 {
            for term in 0..20 {
                let config = Config::new(id, 7);
                let ticks = config.election_timeout_ticks(term, 0);
                assert!((10..20).contains(&ticks), "{ticks}");
                assert_eq!(ticks, config.election_timeout_ticks(term, 0));
                seen.insert(ticks);
            }
        }
        assert_eq!(seen.len(), 10, "every value of the range occurs");
        let attempts = (0..8).map(|n| Config::new(1, 7).election_timeout_ticks(3, n));
        assert!(attempts.collect::<std::collections::BTreeSet<_>>().len() > 2);
    }
}
