//! The status that the `raft` thread publishes. It is the only writer, except that other threads
//! take its requests for a wake-up.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::wakeup::Wakeup;
use etcd_core::raft::WitnessStatus;

/// The current role of a member in its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    #[default]
    Follower = 0,
    Candidate = 1,
    Leader = 2,
    Learner = 3,
}

#[derive(Default)]
pub(crate) struct RaftStatus {
    pub(super) role: AtomicU8,
    pub(super) leader: AtomicU64,
    pub(super) led_term: AtomicU64,
    pub(super) lease_extension_milliseconds: AtomicU64,
    pub(super) led_since: AtomicU64,
    pub(super) leader_changed: watch::Sender<u64>,
    pub(super) commit_index: AtomicU64,
    pub(super) leader_commit_index: AtomicU64,
    pub(super) snapshot_index: AtomicU64,
    pub(super) sole_leader: AtomicBool,
    pub(crate) awaits_persisted: Wakeup,
    pub(crate) awaits_applied: Wakeup,
    pub(super) rounds: AtomicU64,
    pub(super) witness: Mutex<Option<WitnessStatus>>,
}

impl RaftStatus {
    pub(crate) fn new(commit_index: u64) -> Self {
        Self {
            commit_index: AtomicU64::new(commit_index),
            ..Self::default()
        }
    }

    pub(crate) fn role(&self) -> Role {
        match self.role.load(Ordering::Acquire) {
            1 => Role::Candidate,
            2 => Role::Leader,
            3 => Role::Learner,
            _ => Role::Follower,
        }
    }

    /// ID of the leader; 0: none.
    pub(crate) fn leader(&self) -> u64 {
        self.leader.load(Ordering::Acquire)
    }

    /// Notifies of leader changes; holds the leader's ID, 0 if there is none.
    pub(crate) fn leader_changes(&self) -> watch::Receiver<u64> {
        self.leader_changed.subscribe()
    }

    /// The term in which this member leads; 0 if it does not.
    pub(crate) fn led_term(&self) -> u64 {
        self.led_term.load(Ordering::Acquire)
    }

    /// What this member adds to every lease when its term starts (ADR 41). Valid for the
    /// [`RaftStatus::led_term`] read before.
    pub(crate) fn lease_extension_milliseconds(&self) -> u64 {
        self.lease_extension_milliseconds.load(Ordering::Acquire)
    }

    /// When the leader last changed or was lost, in milliseconds on the member's clock; 0: never.
    pub(crate) fn led_since(&self) -> u64 {
        self.led_since.load(Ordering::Acquire)
    }

    /// Index of the last entry known to be committed.
    pub(crate) fn commit_index(&self) -> u64 {
        self.commit_index.load(Ordering::Acquire)
    }

    /// The commit index in the latest append from a leader. This member may lack the entries.
    pub(crate) fn leader_commit_index(&self) -> u64 {
        self.leader_commit_index.load(Ordering::Relaxed)
    }

    /// Index of the latest snapshot that raft has accepted.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot_index.load(Ordering::Acquire)
    }

    /// Whether this member is the only one and has applied an entry of the term it leads. Every
    /// acknowledged write is then published before its response is sent, so reads need no
    /// read-index round.
    pub(crate) fn is_sole_leader(&self) -> bool {
        self.sole_leader.load(Ordering::Acquire)
    }

    pub(crate) fn witness(&self) -> Option<WitnessStatus> {
        *self.witness.lock()
    }

    /// Number of loop iterations since startup, for a watchdog.
    pub(crate) fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
impl RaftStatus {
    /// Makes the member report another one as its leader.
    pub(crate) fn pretend_leader(&self, leader: u64) {
        self.leader.store(leader, Ordering::Release);
    }
}
