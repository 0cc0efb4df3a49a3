//! Whether a member disarms a NOSPACE alarm.
//!
//! Each member judges its own alarm: quotas may differ, and upstream etcd's file does not shrink. The leader judges for
//! members that are gone, which raise the alarm again if they return without space.

/// Share of the quota below which writes are accepted again. With less room, the next ones would raise the alarm again.
const ROOM_PERCENT: i64 = 90;

/// Who has raised an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmSource {
    ThisMember,
    ConnectedMember,
    /// A member that is unreachable or removed, or was one before a restore.
    AbsentMember,
    Operator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmVerdict {
    Keep,
    Disarm,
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
