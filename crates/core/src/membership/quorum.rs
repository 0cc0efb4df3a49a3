//! etcd's strict reconfiguration checks: whether a membership change may be proposed.
//!
//! They prevent changes that would cost the cluster its quorum, judging by which members have ever
//! started and which are connected to this member. They are not part of the replicated state: other
//! members may come to other results, so log entries never depend on them.

use std::time::Duration;

use super::{ConfigurationChange, Member, Membership, majority};
use etcd_base::types::MemberId;
use etcd_witness::is_witness;

/// A member counts as connected after this long without interruption.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// A learner can be promoted once it has this much of the leader's log.
const READY_PERCENT: u64 = 90;

/// Why a membership change was not proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRejected {
    /// Too many members have never started.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// Too many members are unreachable, or were until recently.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// The learner has not received most of the log yet.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The remaining member of a pair would need it for a quorum.
    #[error(
        "etcdserver: the remaining member cannot use the witness, and would have no quorum: run etcd cluster witness remove first"
    )]
    WitnessUnavailable,
    /// Without the witness, the member that is down or behind would be needed for a quorum.
    #[error(
        "etcdserver: the cluster needs its witness for a quorum: wait until both members are up and have caught up"
    )]
    WitnessNeeded,
}

impl Membership {
    /// Checks a change on the member `own`. `connected_for` returns how long another member has
    /// been connected, or `None` if it is not.
    ///
    /// # Errors
    /// Why the change could cost the cluster its quorum.
    pub fn check_quorum(
        &self,
        change: &ConfigurationChange,
        own: MemberId,
        connected_for: impl Fn(MemberId) -> Option<Duration>,
    ) -> Result<(), ChangeRejected> {
        let voters = self.voters().count();
        let is_settled = |id| connected_for(id).is_some_and(|time| time > SETTLED_AFTER);
        let settled = self
            .voters()
            .filter(|voter| voter.id == own.0 || is_settled(MemberId(voter.id)));
        match change {
            // Without it, every voter is needed.
            ConfigurationChange::Add(Member { id, .. })
            | ConfigurationChange::Remove(MemberId(id))
                if is_witness(*id) =>
            {
                let is_down = |voter: &Member| {
                    voter.id != own.0 && connected_for(MemberId(voter.id)).is_none()
                };
                if self.voters().any(is_down) {
                    return Err(ChangeRejected::Unhealthy);
                }
            }
            ConfigurationChange::Add(member) => {
                if !member.is_learner {
                    self.check_started(None, 0, 1)?;
                }
                // The new member counts as unreachable.
                if voters > 1 && settled.count() < majority(voters + 1) {
                    return Err(ChangeRejected::Unhealthy);
                }
            }
            ConfigurationChange::Promote(_) => self.check_started(None, 1, 1)?,
            ConfigurationChange::Remove(id) => {
                if self.member(*id).is_some_and(|member| member.is_learner) {
                    return Ok(());
                }
                self.check_started(Some(*id), 0, 0)?;
                // Removing an unreachable member does not endanger the quorum.
                let is_active = *id == own || connected_for(*id).is_some();
                if is_active && settled.count() < 1 + majority(voters.saturating_sub(1)) {
                    return Err(ChangeRejected::Unhealthy);
                }
            }
            ConfigurationChange::Update(_) => {}
        }
        Ok(())
    }

    /// Whether enough voters have started, excluding `leaving` and including new ones, of which
    /// `started` have.
    fn check_started(
        &self,
        leaving: Option<MemberId>,
        started: usize,
        joining: usize,
    ) -> Result<(), ChangeRejected> {
        let staying = || {
            self.voters()
                .filter(|voter| Some(MemberId(voter.id)) != leaving)
        };
        let started = started + staying().filter(|voter| !voter.name.is_empty()).count();
        let members = joining + staying().count();
        // A single member may always add a second one: every cluster starts like this.
        let grows_from_one = joining == 1 && (started, members) == (1, 2);
        if started >= majority(members) || grows_from_one {
            Ok(())
        } else {
            Err(ChangeRejected::NotEnoughStarted)
        }
    }
}

/// Checks how much of the leader's log a learner has. Both indexes are the last ones known to be on
/// disk.
///
/// # Errors
/// The learner has too little of the log.
pub fn check_learner(learner_index: u64, leader_index: u64) -> Result<(), ChangeRejected> {
    if u128::from(learner_index) * 100 >= u128::from(leader_index) * u128::from(READY_PERCENT) {
        Ok(())
    } else {
        Err(ChangeRejected::LearnerNotReady)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;
    use ConfigurationChange::{Add, Promote, Remove, Update};

    /// Voters 1, 2, … of which the first `started` have a name.
    fn voters(count: u64, started: u64) -> Membership {
        (1..=count)
            .map(|id| Member {
                id,
                name: if id <= started {
                    format!("m{id}")
                } else {
                    String::new()
                },
                ..Member::default()
            })
            .collect()
    }

    fn new(is_learner: bool) -> ConfigurationChange {
        Add(Member {
            id: 9,
            is_learner,
            ..Member::default()
        })
    }

    /// Seconds for which members 2, 3, … have been connected to member 1.
    fn judge(
        members: &Membership,
        change: &ConfigurationChange,
        connected: &[u64],
    ) -> Result<(), ChangeRejected> {
        members.check_quorum(change, MemberId(1), |id| {
            let seconds = connected.get(id.0 as usize - 2)?;
            (*seconds > 0).then(|| Duration::from_secs(*seconds))
        })
    }

    /// Each result was recorded from an etcd 3.7.1 cluster in that state.
    #[test]
    fn a_change_must_not_cost_the_quorum() {
        const NOT_STARTED: Result<(), ChangeRejected> = Err(ChangeRejected::NotEnoughStarted);
        const UNHEALTHY: Result<(), ChangeRejected> = Err(ChangeRejected::Unhealthy);
        let remove = |id| Remove(MemberId(id));
        for (members, change, connected, response) in [
            (voters(1, 1), new(false), &[][..], Ok(())),
            (voters(1, 1), remove(1), &[], NOT_STARTED),
            // The second has yet to start.
            (voters(2, 1), new(false), &[0], NOT_STARTED),
            (voters(2, 1), new(true), &[0], UNHEALTHY),
            (voters(2, 1), remove(2), &[0], Ok(())),
            (voters(2, 2), new(false), &[6], Ok(())),
            (voters(2, 2), remove(2), &[6], Ok(())),
            (voters(2, 2), remove(2), &[0], Ok(())),
            (voters(3, 3), new(false), &[6, 6], Ok(())),
            // All are connected, but not for long enough.
            (voters(3, 3), new(false), &[4, 4], UNHEALTHY),
            (voters(3, 3), new(true), &[4, 4], UNHEALTHY),
            (voters(3, 3), remove(2), &[4, 4], UNHEALTHY),
            // One is down: only it may be removed, and no member may join.
            (voters(3, 3), remove(3), &[6, 0], Ok(())),
            (voters(3, 3), remove(2), &[6, 0], UNHEALTHY),
            (voters(3, 3), new(false), &[6, 0], UNHEALTHY),
            (voters(3, 3), remove(1), &[6, 6], Ok(())),
            // Unknown members are rejected when the entry is applied.
            (voters(3, 3), remove(7), &[6, 6], Ok(())),
            (voters(3, 3), Promote(MemberId(7)), &[0, 0], Ok(())),
            (voters(3, 1), Promote(MemberId(7)), &[0, 0], NOT_STARTED),
            (voters(3, 1), Update(Member::default()), &[0, 0], Ok(())),
        ] {
            let judged = judge(&members, &change, connected);
            assert_eq!(judged, response, "{change:?} of {members:?}, {connected:?}");
        }
    }

    #[test]
    fn a_learner_can_always_be_removed() {
        let mut members = voters(2, 1);
        let learner = Member {
            id: 3,
            is_learner: true,
            ..Member::default()
        };
        members.apply(&Add(learner), 1).unwrap();
        assert_eq!(judge(&members, &Remove(MemberId(3)), &[0, 6]), Ok(()));
    }

    #[test]
    fn a_learner_votes_once_it_has_most_of_the_log() {
        assert_eq!(check_learner(90, 100), Ok(()));
        assert_eq!(check_learner(89, 100), Err(ChangeRejected::LearnerNotReady));
        assert_eq!(check_learner(0, 1), Err(ChangeRejected::LearnerNotReady));
        assert_eq!(check_learner(u64::MAX, u64::MAX), Ok(()));
    }
}
