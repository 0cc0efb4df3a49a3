//! What a member does when members of its own cluster reject it.

use std::collections::BTreeMap;

use crate::membership::majority;
use etcd_base::fault::{Fault, is_planted};
use etcd_base::types::MemberId;

/// Why a member with the same cluster ID rejects this one. It stands until that member accepts this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Objection {
    Removed,
    /// This member's data is lost, or differs from its own.
    Diverged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Accepted,
    /// A minority has other data. This member warns and continues.
    Disputed,
    /// A minority has removed this member, and may have been forced into a cluster of its own. As in etcd, this member
    /// stops, so that there are no two clusters with one ID. A restart asks again.
    Suspended,
    /// Every quorum has a member that has removed this one. It stops for good.
    Removed,
    /// A quorum has other data. This member stops for good.
    Diverged,
}

/// `voters`: as this member knows them, without a witness.
pub fn judge(voters: &[MemberId], objections: &BTreeMap<MemberId, Objection>) -> Standing {
    let count = |kind| {
        voters
            .iter()
            .filter(|id| objections.get(id) == Some(&kind))
            .count()
    };
    let (removed, quorum) = (count(Objection::Removed), majority(voters.len()));
    if removed > 0 && voters.len() - removed < quorum {
        Standing::Removed
    } else if count(Objection::Diverged) >= quorum
        || is_planted(Fault::StopOnOneObjection) && !objections.is_empty()
    {
        Standing::Diverged
    } else if objections.values().any(|it| *it == Objection::Removed) {
        Standing::Suspended
    } else if objections.is_empty() {
        Standing::Accepted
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
        for (voters, removed, diverged, expected) in [
            (3, &[][..], &[][..], Standing::Accepted),
            (0, &[], &[], Standing::Accepted),
            (3, &[], &[2], Standing::Disputed),
            (3, &[], &[2, 9], Standing::Disputed),
            (3, &[], &[2, 3], Standing::Diverged),
            (2, &[], &[2], Standing::Disputed),
            (4, &[], &[2, 3], Standing::Disputed),
            (5, &[], &[2, 3, 4], Standing::Diverged),
            (3, &[2], &[], Standing::Suspended),
            (3, &[2], &[3], Standing::Suspended),
            (3, &[9], &[], Standing::Suspended),
            (0, &[2], &[], Standing::Suspended),
            (5, &[2, 3], &[], Standing::Suspended),
            (3, &[2, 3], &[], Standing::Removed),
            (2, &[2], &[], Standing::Removed),
            (4, &[2, 3], &[], Standing::Removed),
        ] {
            let voters: Vec<_> = (1..=voters).map(MemberId).collect();
            let removed = removed.iter().map(|id| (MemberId(*id), Objection::Removed));
            let diverged = diverged
                .iter()
                .map(|id| (MemberId(*id), Objection::Diverged));
            let objections = removed.chain(diverged).collect();
            assert_eq!(
                judge(&voters, &objections),
                expected,
                "{voters:?} {objections:?}"
            );
        }
    }
}
