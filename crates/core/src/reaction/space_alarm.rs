//! Whether a member disarms a NOSPACE alarm.
//!
//! Each member judges its own alarm: quotas may differ, and upstream etcd's file does not shrink.
//! The leader judges for members that are gone or have stalled, which raise the alarm again if they
//! return without space.

use std::collections::VecDeque;

use etcd_base::types::MemberId;

use crate::raft::{CoreStatus, Role};

/// A member has stalled if it lacks entries that were committed this many checks ago.
const STALL_CHECKS: usize = 10;

/// Share of the quota below which writes are accepted again. With less room, the next ones would
/// raise the alarm again.
const ROOM_PERCENT: i64 = 90;

/// Who has raised an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmSource {
    ThisMember,
    ConnectedMember,
    /// A member that is unreachable, stalled or removed, or was one before a restore.
    AbsentMember,
    Operator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmVerdict {
    Keep,
    Disarm,
}

/// A leader's commit index at its last checks, newest first.
#[derive(Debug, Default)]
pub struct CommitHistory(VecDeque<u64>);

impl CommitHistory {
    /// Records a check, and returns the members that have stalled. They may never apply their own
    /// alarm, and so never disarm it.
    pub fn stalled_members(&mut self, status: &CoreStatus) -> Vec<MemberId> {
        if status.role != Role::Leader {
            self.0.clear();
        } else {
            self.0.truncate(STALL_CHECKS);
            self.0.push_front(status.commit);
        }
        let due = self.0.get(STALL_CHECKS).copied().unwrap_or(0);
        let stalled = status.progress.iter().filter(|it| it.matched < due);
        stalled.map(|it| MemberId(it.id)).collect()
    }
}

/// Whether a database is far enough below its quota to accept writes again.
pub fn has_room(size_bytes: i64, quota_bytes: i64) -> bool {
    size_bytes < quota_bytes / 100 * ROOM_PERCENT
}

/// `has_space`: neither this member's quota nor its disk calls for an alarm.
pub fn judge(source: AlarmSource, has_space: bool, is_leader: bool) -> AlarmVerdict {
    match source {
        AlarmSource::ThisMember if has_space => AlarmVerdict::Disarm,
        AlarmSource::AbsentMember if has_space && is_leader => AlarmVerdict::Disarm,
        _ => AlarmVerdict::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::MemberProgress;

    #[test]
    fn only_a_member_that_stays_behind_has_stalled() {
        let mut history = CommitHistory::default();
        let progress = |id, matched| MemberProgress {
            id,
            is_learner: false,
            matched,
            next: matched + 1,
            state: Default::default(),
            recent_active: true,
        };
        for check in 0..30 {
            // Member 2 lags by nine checks, and 3 gets nothing.
            let status = CoreStatus {
                role: if check == 15 {
                    Role::Follower
                } else {
                    Role::Leader
                },
                commit: 100 + check,
                progress: vec![progress(2, 91 + check), progress(3, 99)],
                ..CoreStatus::default()
            };
            let is_due = matches!(check, 10..15 | 26..);
            let expected = Vec::from_iter(is_due.then_some(MemberId(3)));
            assert_eq!(history.stalled_members(&status), expected, "{check}");
        }
    }

    #[test]
    fn an_alarm_ends_only_with_its_cause() {
        for (source, size_bytes, is_leader, expected) in [
            (AlarmSource::ThisMember, 899, false, AlarmVerdict::Disarm),
            (AlarmSource::ThisMember, 900, true, AlarmVerdict::Keep),
            (AlarmSource::ConnectedMember, 0, true, AlarmVerdict::Keep),
            (AlarmSource::AbsentMember, 0, true, AlarmVerdict::Disarm),
            (AlarmSource::AbsentMember, 900, true, AlarmVerdict::Keep),
            (AlarmSource::AbsentMember, 0, false, AlarmVerdict::Keep),
            (AlarmSource::Operator, 0, true, AlarmVerdict::Keep),
        ] {
            let found = judge(source, has_room(size_bytes, 1_000), is_leader);
            assert_eq!(found, expected, "{source:?} {size_bytes} {is_leader}");
        }
    }
}
