//! The messages used by the `raft` crate, in etcd's encoding.
//!
//! The published `raft-proto` brings a second version of prost, deep-copied payloads, a build
//! dependency on protoc, change types that differ from etcd's, and getters that panic on unknown
//! enum values. This package has the part of its interface that the raft crate uses, without these
//! problems:
//!
//! * Payloads ([`eraftpb::Entry::data`], contexts, snapshot data) are [`bytes::Bytes`].
//! * [`eraftpb::ConfChangeType`] has etcd's values (add 0, remove 1, **update 2, add learner 3**).
//!   The raft crate matches on exactly three variants, so there is none for update: translate it
//!   before passing it to raft.
//! * Getters return the zero variant for unknown enum values. Callers validate messages before
//!   passing them to raft.

mod accessors;
mod confchange;
pub mod eraftpb;

pub use confchange::{new_conf_change_single, ConfChangeI};

/// Whether two configurations have the same members, in any order.
#[must_use]
pub fn conf_state_eq(lhs: &eraftpb::ConfState, rhs: &eraftpb::ConfState) -> bool {
    let same = |a: &[u64], b: &[u64]| {
        let (mut a, mut b) = (a.to_vec(), b.to_vec());
        a.sort_unstable();
        b.sort_unstable();
        a == b
    };
    lhs.auto_leave == rhs.auto_leave
        && same(&lhs.voters, &rhs.voters)
        && same(&lhs.learners, &rhs.learners)
        && same(&lhs.voters_outgoing, &rhs.voters_outgoing)
        && same(&lhs.learners_next, &rhs.learners_next)
}

/// The names that the `raft` crate imports from here.
pub mod prelude {
    pub use crate::eraftpb::*;
}
