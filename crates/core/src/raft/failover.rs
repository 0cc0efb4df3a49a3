//! What a member knows about failures of the others. `core/failover.rs` acts on it.
//!
//! A *failure hint* concerns any member and expires after an election timeout. A *suspicion*
//! concerns the leader of one term, and ends with that leader's next append, heartbeat or snapshot.
//! Both only decide when an election starts, not who may win it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft_proto::eraftpb::Message;

/// Raft's own timeout starts this much later than the pre-vote round, which would otherwise compete
/// with it.
pub(super) const HEAD_START_TICKS: usize = 2;

#[derive(Default)]
pub(super) struct Failover {
    /// Ticks since the last failure hint of each member, up to an election timeout.
    pub(super) hints: BTreeMap<u64, usize>,
    /// Outlives the leader's term, for `Core::suspects`.
    pub(super) suspicion: Option<Suspicion>,
}

/// A leader that was removed, or one that was reported dead or has missed heartbeats and has sent
/// nothing since.
#[derive(Default)]
pub(super) struct Suspicion {
    pub(super) term: u64,
    pub(super) leader: u64,
    pub(super) is_dead: bool,
    /// The leader has been removed, so its last messages do not end the suspicion.
    pub(super) is_removed: bool,
    pub(super) has_requested_pre_votes: bool,
    /// Whether pre-votes have been requested since the last tick.
    pub(super) is_round_current: bool,
    pub(super) grants: BTreeMap<u64, Message>,
    /// The best member whose pre-vote this one has granted, and the ticks since then.
    pub(super) supported: Option<(Rank, usize)>,
}

/// A candidate's rank: the greatest should lead. Raft itself requires the first two fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) log_term: u64,
    pub(super) index: u64,
    pub(super) priority: i64,
    pub(super) id: Reverse<u64>,
}

impl Rank {
    /// The rank of the sender of a vote request.
    pub(super) fn of(request: &Message, priority: i64) -> Self {
        Self {
            log_term: request.log_term,
            index: request.index,
            priority,
            id: Reverse(request.from),
        }
    }
}
