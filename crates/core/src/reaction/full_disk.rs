//! Whether the cluster needs a member whose disk is full, and what that member does (ADR 44).

use super::disk_space::Growth;
use crate::membership::Votes;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::types::MemberId;

/// What a voter says about itself.
#[derive(Clone, Debug, Default)]
pub struct VoterReport {
    pub id: MemberId,
    pub is_full: bool,
    pub is_leader: bool,
    /// The members that it is connected to.
    pub connected: Vec<MemberId>,
    /// The witness would vote for it.
    pub wins_witness: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Necessity {
    /// Another voter with free space has a quorum without this member.
    Dispensable,
    Needed,
    /// It depends on a member that has not responded.
    Unknown,
}

/// `reports`: of the voters that have responded, and of this member if it leads.
pub fn necessity(own: MemberId, voters: &[MemberId], reports: &[VoterReport]) -> Necessity {
    let report = |id: MemberId| reports.iter().find(|it| it.id == id);
    // The other voters that may have space, as far as a member is connected to them.
    let candidates = |view: Option<&VoterReport>| -> Vec<MemberId> {
        let is_seen = |id| view.is_none_or(|it| it.id == id || it.connected.contains(&id));
        let may_have_space = |id| {
            id != own
                && report(id).map_or(!is_mutated(Mutation::SilenceMeansFull), |it| !it.is_full)
        };
        voters
            .iter()
            .copied()
            .filter(|id| is_seen(*id) && may_have_space(*id))
            .collect()
    };
    let can_lead = |it: &VoterReport| {
        let quorum = candidates(Some(it));
        let votes = Votes::new(quorum.len(), voters.len()).with_witness(it.wins_witness);
        quorum.contains(&it.id) && votes.have_quorum()
    };
    if reports.iter().any(can_lead) {
        return Necessity::Dispensable;
    }
    let seen = candidates(reports.iter().find(|it| it.is_leader));
    let is_possible = Votes::new(seen.len(), voters.len()).have_quorum();
    if is_possible && seen.iter().any(|id| report(*id).is_none()) {
        Necessity::Unknown
    } else {
        Necessity::Needed
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullDiskAction {
    Continue,
    /// Raises or keeps the NOSPACE alarm, which stops the puts of the whole cluster.
    BlockWrites,
    /// Stops while the reserve still permits a start.
    Stop,
}

/// `blocks_writes`: the previous action. While nothing is known, the member runs until its disk
/// ends it, as etcd does.
pub fn action(growth: Growth, necessity: Necessity, blocks_writes: bool) -> FullDiskAction {
    match (growth, necessity) {
        (Growth::Fits, _) => FullDiskAction::Continue,
        (_, Necessity::Needed) => FullDiskAction::BlockWrites,
        (_, Necessity::Unknown) if blocks_writes => FullDiskAction::BlockWrites,
        (Growth::ExhaustsReserve, Necessity::Dispensable) => FullDiskAction::Stop,
        _ => FullDiskAction::Continue,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Necessity::*;

    /// `2L:13` is voter 2, which leads and is connected to 1 and 3. `F`: full; `W`: wins the
    /// witness.
    fn report(text: &str) -> VoterReport {
        let mut ids = text
            .chars()
            .filter_map(|it| Some(MemberId(it.to_digit(10)?.into())));
        VoterReport {
            id: ids.next().unwrap(),
            connected: ids.collect(),
            is_full: text.contains('F'),
            is_leader: text.contains('L'),
            wins_witness: text.contains('W'),
        }
    }

    #[test]
    fn a_member_is_needed_by_reports_and_never_by_its_own_broken_link() {
        // This member is 1.
        for (voters, reports, expected) in [
            (1, "1FL:", Needed),
            (3, "2L:13 3:12", Dispensable),
            (3, "2L:13", Dispensable),
            (3, "1FL:2 2:13", Dispensable),
            (3, "2L:1", Needed),
            (3, "1FL:2 2:1", Needed),
            (3, "2L:13 3F:12", Needed),
            (3, "2FL:13", Needed),
            // The others reach each other only through this member.
            (3, "2:1 3:1", Needed),
            (3, "1FL:23 2:1 3:1", Needed),
            (3, "", Unknown),
            (3, "2:1", Unknown),
            (3, "1FL:23", Unknown),
            (5, "2L:134 3F:124 4:123", Needed),
            (5, "2L:1345 3F:1245", Dispensable),
            (2, "2L:1", Needed),
            (2, "2LW:1", Dispensable),
            (2, "2FLW:1", Needed),
        ] {
            let voters: Vec<_> = (1..=voters).map(MemberId).collect();
            let parsed: Vec<_> = reports.split_whitespace().map(report).collect();
            assert_eq!(
                necessity(MemberId(1), &voters, &parsed),
                expected,
                "{reports}"
            );
        }
    }

    #[test]
    fn silence_changes_nothing() {
        use FullDiskAction::*;
        for (growth, necessity, blocks_writes, expected) in [
            (Growth::Fits, Needed, true, Continue),
            (Growth::DrawsOnReserve, Needed, false, BlockWrites),
            (Growth::DrawsOnReserve, Dispensable, true, Continue),
            (Growth::DrawsOnReserve, Unknown, false, Continue),
            (Growth::ExhaustsReserve, Needed, false, BlockWrites),
            (Growth::ExhaustsReserve, Dispensable, true, Stop),
            (Growth::ExhaustsReserve, Unknown, true, BlockWrites),
            (Growth::ExhaustsReserve, Unknown, false, Continue),
        ] {
            let found = action(growth, necessity, blocks_writes);
            assert_eq!(found, expected, "{growth:?} {necessity:?} {blocks_writes}");
        }
    }
}
