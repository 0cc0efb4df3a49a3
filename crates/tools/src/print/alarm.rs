//! Output of alarm responses.

use super::{Display, Encoded, Out, Printable, Printed, encode, fields};
use etcd_base::pb::etcdserverpb::{AlarmMember, AlarmResponse, AlarmType};
use etcd_base::pb::schema;

fn name(alarm: i32) -> String {
    match AlarmType::try_from(alarm) {
        Ok(alarm) => alarm.as_str_name().to_owned(),
        Err(_) => alarm.to_string(),
    }
}

/// Protobuf's text format: the fields that are set, separated by spaces.
fn describe(alarm: &AlarmMember) -> String {
    let member = (alarm.member_id != 0).then(|| format!("memberID:{}", alarm.member_id));
    let kind = (alarm.alarm != 0).then(|| format!("alarm:{}", name(alarm.alarm)));
    member.into_iter().chain(kind).collect::<Vec<_>>().join(" ")
}

impl Printable for AlarmResponse {
    fn simple(&self, out: Out<'_>, _: &Display) -> Printed {
        Ok(self
            .alarms
            .iter()
            .try_for_each(|alarm| writeln!(out, "{}", describe(alarm)))?)
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        for alarm in &self.alarms {
            fields::id(out, "MemberID", alarm.member_id, hex)?;
            fields::plain(out, "AlarmType", name(alarm.alarm))?;
            writeln!(out)?;
        }
        Ok(())
    }

    fn encoded(&self) -> Encoded {
        encode(&schema::ETCDSERVERPB_ALARMRESPONSE, self)
    }
}
