//! What a member knows about the implementation of leaders: whether proposals can be bound to a
//! term (ADR 40), and for how long an earlier leader may still renew leases (ADR 41).
//! `core/succession.rs` acts on it.

use std::collections::BTreeSet;

/// A bit of `Message::features`: the sender binds proposals to terms, follows the rules for leases
/// across leader changes, and applies backpressure. A later extension needs a bit of its own.
pub(super) const EXTENSIONS_V1: u32 = 1;
/// A bit of `Message::features`: the sender leads, and the usual extension of leases is enough for
/// its successor.
pub(super) const SETTLED: u32 = 2;
/// A bit of `Message::features`: the sender has lost its fencing token (ADR 46).
pub(super) const FENCED: u32 = 4;

#[derive(Default)]
pub(super) struct Succession {
    /// The term of the last known leader, which may be this member.
    pub(super) term: u64,
    /// The features of the last known leader. Not every message has them.
    pub(super) features: u32,
    /// Ticks for which votes are reserved for [`EXTENSIONS_V1`] candidates.
    pub(super) reserved_ticks: usize,
    /// Set if this member is the leader, and was not settled when it was elected.
    pub(super) unsettled: Option<Unsettled>,
}

#[derive(Default)]
pub(super) struct Unsettled {
    /// Ticks since the election.
    pub(super) ticks: usize,
    pub(super) followers_with_extensions: BTreeSet<u64>,
    /// The target of a leadership transfer that has to wait.
    pub(super) postponed: Option<u64>,
}

impl Succession {
    /// Notes a leader's features.
    pub(super) fn follow(&mut self, term: u64, features: u32) {
        if term > self.term {
            (self.term, self.features, self.unsettled) = (term, 0, None);
        }
        self.features |= features;
    }

    pub(super) fn has_postponed_transfer(&self) -> bool {
        self.unsettled
            .as_ref()
            .is_some_and(|it| it.postponed.is_some())
    }

    pub(super) fn is_settled(&self) -> bool {
        self.features & SETTLED != 0
    }
}
