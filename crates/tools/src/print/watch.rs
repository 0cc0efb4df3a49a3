//! Output of watch responses.

use super::json::{push_list, push_message};
use super::{Display, Encoded, Out, Printable, Printed, encode, fields, kv};
use etcd_base::pb::etcdserverpb::WatchResponse;
use etcd_base::pb::{EventType, schema};
use prost::Message;

pub(crate) fn event_type(kind: i32) -> String {
    match EventType::try_from(kind) {
        Ok(EventType::Put) => "PUT".to_owned(),
        Ok(EventType::Delete) => "DELETE".to_owned(),
        Err(_) => kind.to_string(),
    }
}

impl Printable for WatchResponse {
    fn simple(&self, out: Out<'_>, display: &Display) -> Printed {
        for event in &self.events {
            let event = event.fields();
            writeln!(out, "{}", event_type(event.r#type))?;
            kv::pairs(out, event.prev_kv.as_slice(), display)?;
            kv::pairs(out, &[event.kv.unwrap_or_default()], display)?;
        }
        Ok(())
    }

    fn json(&self, out: &mut String, _: bool) -> Printed {
        let header = self.header.unwrap_or_default().encode_to_vec();
        out.push_str("{\"Header\":");
        push_message(out, &schema::ETCDSERVERPB_RESPONSEHEADER, &header, false)?;
        out.push_str(",\"Events\":");
        push_list(out, &self.events, |out, event| {
            push_message(out, &schema::MVCCPB_EVENT, &event.encoded(), false)
        })?;
        // etcd's client keeps the reason in a field that it does not print.
        out.push_str(&format!(
            ",\"CompactRevision\":{},\"Canceled\":{},\"Created\":false,\"CancelReason\":\"\"}}",
            self.compact_revision, self.canceled
        ));
        Ok(())
    }

    fn fields(&self, out: Out<'_>, hex: bool) -> Printed {
        fields::header(out, self.header, hex)?;
        for event in &self.events {
            let event = event.fields();
            fields::plain(out, "Type", event_type(event.r#type))?;
            fields::pairs(out, "Prev", event.prev_kv.as_slice(), hex)?;
            fields::pairs(out, "", &[event.kv.unwrap_or_default()], hex)?;
        }
        Ok(())
    }

    fn encoded(&self) -> Encoded {
        let response = WatchResponse {
            header: self.header,
            events: self.events.clone(),
            compact_revision: self.compact_revision,
            canceled: self.canceled,
            ..Default::default()
        };
        encode(&schema::ETCDSERVERPB_WATCHRESPONSE, &response)
    }
}
