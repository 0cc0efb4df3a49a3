//! Reasons why a proposal is rejected or a waiter gets no result.

/// Why a proposal was rejected. Nothing of it is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposalRejected {
    /// There is no leader; wait for one.
    #[error("no leader")]
    NoLeader,
    /// Leadership is being transferred; wait for the new leader.
    #[error("leadership is being transferred")]
    Transferring,
    /// The limit [`Config::uncommitted_bytes_max`](super::Config::uncommitted_bytes_max) has been
    /// reached, or the write queue is full.
    #[error("too many uncommitted bytes")]
    TooLarge,
    /// An earlier configuration change, or the first entry of this term, has not been applied yet.
    #[error("a configuration change is pending")]
    PendingConfChange,
    #[error("not a configuration change")]
    Malformed,
}

/// Why a waiter gets no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestRejected {
    /// Too many requests are pending. Nothing was done.
    TooMany,
    /// There was no leader in time. Nothing was done.
    NoLeader,
    /// The proposal did not survive a leader change, and may not be repeated as it is. It never
    /// takes effect.
    LeaderChanged,
    /// The leader changed, and a snapshot hides the result, or this member was out of contact. The
    /// write has taken effect, or never will.
    LeaderFailed,
    /// There was no result in time. A write may still take effect.
    TimedOut,
}
