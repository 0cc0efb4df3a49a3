//! What callers ask to have appended to the log.

use bytes::Bytes;

use super::output::{Role, SoftState};

/// A future log entry.
#[derive(Debug)]
pub struct Proposal<W> {
    /// ID of the request, which is also part of the data.
    pub id: u64,
    /// Payload of the entry.
    pub data: Bytes,
    /// The caller that waits for the result.
    pub waiter: W,
    /// Set for proposals that only the leader of this term may make, such as revocations of leases
    /// that have expired by its clock. Under the next leader they are no longer valid, and are not
    /// proposed.
    pub only_in_term: Option<u64>,
}

/// Who made a proposal.
pub trait Proposer {
    /// Whether the result is still awaited, and where.
    fn interest(&self) -> Interest;
}

/// Determines what happens to a proposal that is delayed by a leader change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// It is proposed again if necessary, as long as this member has stayed in contact.
    Waiting,
    /// The caller has gone, and may have made its next write elsewhere. The proposal is dropped.
    Abandoned,
    /// The caller waits at another member, which alone may propose it again.
    Remote,
}

impl<W> Proposal<W> {
    pub(super) fn is_allowed(&self, state: SoftState) -> bool {
        let leads = |term| state.role == Role::Leader && state.term == term;
        self.only_in_term.is_none_or(leads)
    }
}

/// A proposal that was accepted, and has no result yet.
pub(super) struct Accepted<W> {
    /// The order of acceptance.
    pub(super) sequence: u64,
    /// The deadline, in ticks.
    pub(super) deadline: u64,
    /// Once it was sent to a leader: the last tick at which it may be sent again.
    pub(super) repeat_until: Option<u64>,
    pub(super) is_conf_change: bool,
    pub(super) proposal: Proposal<W>,
}

impl<W> Accepted<W> {
    /// Whether this member was out of contact after sending it, so that its caller may have gone
    /// unnoticed.
    pub(super) fn is_stale(&self, now: u64) -> bool {
        self.repeat_until.is_some_and(|until| until < now)
    }
}
