//! What a member does when members of its own cluster say that its data is lost, or differs from
//! theirs.

use std::collections::BTreeSet;

use crate::membership::majority;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::types::MemberId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Accepted,
    /// A minority has other data. This member warns and continues.
    Disputed,
    /// A quorum has other data. This member stops for good.
    Diverged,
}

/// `voters`: as this member knows them, without a witness. `objectors`: the members that reject it.
pub fn judge(voters: &[MemberId], objectors: &BTreeSet<MemberId>) -> Standing {
    let count = voters.iter().filter(|id| objectors.contains(id)).count();
    if objectors.is_empty() {
        Standing::Accepted
    } else if count >= majority(voters.len()) || is_mutated(Mutation::StopOnOneObjection) {
        Standing::Diverged
    } else {
        Standing::Disputed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_stops_a_member_for_good() {
        // This member is 1.
        for (voters, objectors, expected) in [
            (3, &[][..], Standing::Accepted),
            (0, &[], Standing::Accepted),
            (0, &[2], Standing::Disputed),
            (3, &[2], Standing::Disputed),
            (3, &[2, 9], Standing::Disputed),
            (3, &[2, 3], Standing::Diverged),
            (2, &[2], Standing::Disputed),
            (4, &[2, 3], Standing::Disputed),
            (5, &[2, 3, 4], Standing::Diverged),
        ] {
            let voters: Vec<_> = (1..=voters).map(MemberId).collect();
            let objectors = objectors.iter().copied().map(MemberId).collect();
            assert_eq!(
                judge(&voters, &objectors),
                expected,
                "{voters:?} {objectors:?}"
            );
        }
    }
}
