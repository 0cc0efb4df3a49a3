//! Raised alarms, by member and kind.

use std::collections::BTreeSet;

use prost::Message;

use etcd_base::pb::etcdserverpb::{AlarmMember, AlarmType};
use etcd_storage::store::{Bucket, BucketWrite};

/// The raised alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    raised: BTreeSet<(u64, i32)>,
}

impl Alarms {
    /// Restores one row of the alarm bucket. `None`: the row is not an alarm.
    pub fn restore(&mut self, row: &[u8]) -> Option<()> {
        let member = AlarmMember::decode(row).ok()?;
        self.raised.insert((member.member_id, member.alarm));
        Some(())
    }

    /// Raises an alarm. Returns the row to store, or `None` if it was already raised.
    pub fn raise(&mut self, member_id: u64, kind: i32) -> Option<BucketWrite> {
        self.raised
            .insert((member_id, kind))
            .then(|| BucketWrite::put(Bucket::Alarm, row_key(member_id, kind), ""))
    }

    /// Clears an alarm. Returns the row to delete, or `None` if it was not raised.
    pub fn clear(&mut self, member_id: u64, kind: i32) -> Option<BucketWrite> {
        self.raised
            .remove(&(member_id, kind))
            .then(|| BucketWrite::delete(Bucket::Alarm, row_key(member_id, kind)))
    }

    /// Alarms of one kind, or of every kind for [`AlarmType::None`].
    pub fn list(&self, kind: i32) -> Vec<AlarmMember> {
        let wanted = |k: i32| kind == AlarmType::None as i32 || kind == k;
        let members = self.raised.iter().filter(|(_, k)| wanted(*k));
        members
            .map(|&(member_id, alarm)| AlarmMember { member_id, alarm })
            .collect()
    }

    /// Whether any member has raised this kind of alarm.
    pub fn is_raised(&self, kind: AlarmType) -> bool {
        self.raised.iter().any(|(_, k)| *k == kind as i32)
    }
}

fn row_key(member_id: u64, alarm: i32) -> Vec<u8> {
    AlarmMember { member_id, alarm }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alarm_is_stored_once_and_found_by_kind() {
        let mut alarms = Alarms::default();
        let row = alarms.raise(3, AlarmType::Nospace as i32).unwrap();
        assert_eq!(alarms.raise(3, AlarmType::Nospace as i32), None);
        assert!(alarms.is_raised(AlarmType::Nospace) && !alarms.is_raised(AlarmType::Corrupt));
        let mut restored = Alarms::default();
        restored.restore(&row.key).unwrap();
        assert_eq!(restored, alarms);
        assert_eq!(alarms.list(AlarmType::Corrupt as i32), []);
        assert_eq!(alarms.list(AlarmType::None as i32).len(), 1);
        assert_eq!(
            alarms.clear(3, AlarmType::Nospace as i32).unwrap().value,
            None
        );
        assert_eq!(alarms.clear(3, AlarmType::Nospace as i32), None);
    }
}
