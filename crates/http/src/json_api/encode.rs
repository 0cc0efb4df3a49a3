//! Translates encoded messages to JSON, field by field, so that a long list needs little memory.
//!
//! The messages come from this member's own services, which encode fields in the order of their
//! numbers and the elements of a list one after the other. The text has the names of the `.proto`
//! files, 64-bit integers as strings, bytes in Base64, and no fields with default values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};

use etcd_base::pb::EncodedField;
use etcd_base::pb::schema::{Field, Kind, Message};

/// The encoded message is malformed.
#[derive(Debug)]
pub(super) struct Malformed;

/// An object that is being written.
pub(super) struct Object {
    message: &'static Message,
    /// Number of the list that is still open.
    list: Option<u32>,
    is_empty: bool,
}

impl Object {
    pub(super) fn begin(message: &'static Message, out: &mut Vec<u8>) -> Self {
        out.push(b'{');
        Self {
            message,
            list: None,
            is_empty: true,
        }
    }

    /// Takes a field from `encoded` and writes it. Returns false if there is no complete one.
    pub(super) fn field(
        &mut self,
        encoded: &mut &[u8],
        out: &mut Vec<u8>,
    ) -> Result<bool, Malformed> {
        let Some(content) = EncodedField::take(encoded) else {
            return Ok(false);
        };
        let field = self
            .message
            .fields
            .iter()
            .find(|field| field.number == content.number);
        if let Some(field) = field.filter(|field| !is_left_out(field, &content)) {
            self.name(field, out);
            write_value(field.kind, &content, out)?;
        }
        Ok(true)
    }

    /// Takes only the key and the length of the next field if it is a message, and begins its
    /// object.
    pub(super) fn enter(
        &mut self,
        encoded: &mut &[u8],
        out: &mut Vec<u8>,
    ) -> Option<(Self, usize)> {
        let (mut rest, fields) = (*encoded, self.message.fields);
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let field = fields.iter().find(|field| field.number == number)?;
        let (Kind::Message(message), WireType::LengthDelimited) = (field.kind, wire_type) else {
            return None;
        };
        let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        *encoded = rest;
        self.name(field, out);
        Some((Self::begin(message, out), length))
    }

    pub(super) fn end(self, out: &mut Vec<u8>) {
        if self.list.is_some() {
            out.push(b']');
        }
        out.push(b'}');
    }

    /// Writes what precedes a value.
    fn name(&mut self, field: &Field, out: &mut Vec<u8>) {
        if self.list == Some(field.number) {
            return out.push(b',');
        }
        if self.list.take().is_some() {
            out.push(b']');
        }
        if !self.is_empty {
            out.push(b',');
        }
        self.is_empty = false;
        write_quoted(field.name, out);
        out.push(b':');
        if field.is_repeated {
            out.push(b'[');
            self.list = Some(field.number);
        }
    }
}

/// Whether a field has the value that it also has if it is not there.
fn is_left_out(field: &Field, content: &EncodedField<'_>) -> bool {
    content.value == 0
        && content.bytes.is_empty()
        && !field.is_repeated
        && field.oneof.is_none()
        && !matches!(field.kind, Kind::Message(_))
}

fn write_value(kind: Kind, content: &EncodedField<'_>, out: &mut Vec<u8>) -> Result<(), Malformed> {
    let mut digits = itoa::Buffer::new();
    match kind {
        Kind::Bool => out.extend_from_slice(if content.value == 0 {
            b"false"
        } else {
            b"true"
        }),
        Kind::Uint32 => out.extend_from_slice(digits.format(content.value as u32).as_bytes()),
        Kind::Uint64 => write_quoted(digits.format(content.value), out),
        Kind::Int64 => write_quoted(digits.format(content.value as i64), out),
        Kind::Enum(names) => {
            let number = content.value as i32;
            match names.iter().find(|known| known.1 == number) {
                Some((name, _)) => write_quoted(name, out),
                None => out.extend_from_slice(digits.format(number).as_bytes()),
            }
        }
        Kind::String => write_text(&String::from_utf8_lossy(content.bytes), out),
        Kind::Bytes => {
            out.push(b'"');
            let start = out.len();
            out.resize(start + content.bytes.len().div_ceil(3) * 4, 0);
            // It has exactly this length.
            let _ = STANDARD.encode_slice(content.bytes, &mut out[start..]);
            out.push(b'"');
        }
        Kind::Message(message) => {
            let (mut object, mut rest) = (Object::begin(message, out), content.bytes);
            while !rest.is_empty() {
                if !object.field(&mut rest, out)? {
                    return Err(Malformed);
                }
            }
            object.end(out);
        }
    }
    Ok(())
}

/// Writes text that needs no escapes.
fn write_quoted(text: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

/// Writes any text as a JSON string.
pub(super) fn write_text(text: &str, out: &mut Vec<u8>) {
    // Writing to memory does not fail.
    let _ = serde_json::to_writer(out, text);
}

#[cfg(test)]
mod tests {

    use super::*;
    use etcd_base::pb::schema::METHODS;
    use etcd_base::pb::{KeyValueFields, etcdserverpb as pb};

    /// A response as JSON, which must not depend on the pieces in which its encoding arrives.
    fn json(path: &str, response: &impl prost::Message) -> String {
        let method = METHODS.iter().find(|method| method.path == path);
        let encoded = response.encode_to_vec();
        let mut texts = [1, 7, encoded.len().max(1)].map(|piece| {
            let mut text = Vec::new();
            let mut object = Object::begin(method.unwrap().response, &mut text);
            let mut waiting = Vec::new();
            for piece in encoded.chunks(piece) {
                waiting.extend_from_slice(piece);
                let mut rest = &waiting[..];
                while object.field(&mut rest, &mut text).unwrap() {}
                waiting = rest.to_vec();
            }
            assert!(waiting.is_empty());
            object.end(&mut text);
            String::from_utf8(text).unwrap()
        });
        assert!(texts[0] == texts[2] && texts[1] == texts[2]);
        std::mem::take(&mut texts[0])
    }

    #[test]
    fn json_responses_match_upstream() {
        let pair = |key: &'static [u8], value: &'static [u8]| {
            KeyValueFields {
                key: key.into(),
                mod_revision: i64::MIN,
                value: value.into(),
                ..Default::default()
            }
            .into()
        };
        let range = pb::RangeResponse {
            header: Some(pb::ResponseHeader {
                cluster_id: u64::MAX,
                ..Default::default()
            }),
            kvs: vec![pair(b"a", b"\xfb\xff"), pair(b"b", b"")],
            more: true,
            count: 0,
        };
        assert_eq!(
            json("/etcdserverpb.KV/Range", &range),
            r#"{"header":{"cluster_id":"18446744073709551615"},"kvs":[{"key":"YQ==","mod_revision":"-9223372036854775808","value":"+/8="},{"key":"Yg==","mod_revision":"-9223372036854775808"}],"more":true}"#
        );
        let roles = pb::AuthRoleListResponse {
            header: Some(Default::default()),
            roles: vec![String::new(), "\0\t\"\\\u{7f}<&>\u{2028}\u{e4}".to_owned()],
        };
        assert_eq!(
            json("/etcdserverpb.Auth/RoleList", &roles),
            "{\"header\":{},\"roles\":[\"\",\"\\u0000\\t\\\"\\\\\u{7f}<&>\u{2028}\u{e4}\"]}"
        );
        let alarm = |alarm| pb::AlarmMember {
            member_id: 1,
            alarm,
        };
        let alarms = pb::AlarmResponse {
            header: None,
            alarms: vec![alarm(1), alarm(9), alarm(0)],
        };
        assert_eq!(
            json("/etcdserverpb.Maintenance/Alarm", &alarms),
            r#"{"alarms":[{"memberID":"1","alarm":"NOSPACE"},{"memberID":"1","alarm":9},{"memberID":"1"}]}"#
        );
        assert_eq!(
            json(
                "/etcdserverpb.Maintenance/Defragment",
                &pb::DefragmentResponse::default()
            ),
            "{}"
        );
    }
}
