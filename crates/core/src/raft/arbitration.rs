//! The state with which `core/witness.rs` speaks for a witness, and decides whether this member needs it.

use std::collections::VecDeque;

use etcd_witness::{StoreRequest, VoteRejected, WitnessProxy};

/// A request to the store of a witness. Its response goes to [`Core::witness_responded`](super::Core::witness_responded).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WitnessRequest {
    pub witness: u64,
    pub request: StoreRequest,
}

/// What a member knows about its cluster's witness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WitnessStatus {
    pub id: u64,
    /// This member leads, and the other one may lack committed entries or be ineligible.
    pub is_single_copy: bool,
    /// Why this member, which has no leader, cannot become one by itself.
    pub rejected: Option<VoteRejected>,
}

#[derive(Default)]
pub(super) struct Arbitration {
    pub(super) id: u64,
    pub(super) proxy: WitnessProxy,
    /// The proxy's request, until it is returned in an output.
    pub(super) request: Option<StoreRequest>,
    /// Until the next tick, all requests wait after a failure, and reads after a read.
    pub(super) has_failed: bool,
    pub(super) has_read: bool,
    /// The term to which `has_read` refers.
    pub(super) read_term: u64,
    pub(super) idle_ticks: usize,
    /// The term for which a pre-vote is wanted, and the last one for which it was granted.
    pub(super) pre_vote_wanted: Option<u64>,
    pub(super) pre_vote_granted: u64,
    pub(super) rejected: Option<VoteRejected>,
    /// The term to which the remaining fields refer.
    pub(super) term: u64,
    /// Whether this leader cannot count on the other member.
    pub(super) is_alone: bool,
    /// This leader's durable index at each of the last ticks, oldest first.
    pub(super) durable: VecDeque<u64>,
    /// The index of this leader's own removal, if its log had one when it was elected.
    pub(super) removal: Option<u64>,
}

impl Arbitration {
    pub(super) fn may_send(&self) -> bool {
        let is_early = |it| self.has_failed || self.has_read && it == StoreRequest::Read;
        self.request.is_some_and(|request| !is_early(request))
    }
}
