//! JSON as Go's `encoding/json` writes etcd's messages: protocol field names, numeric enums, base64
//! bytes, zero values omitted.

use super::output::Printed;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_base::pb::EncodedField;
use etcd_base::pb::etcdserverpb::ResponseHeader;
use etcd_base::pb::schema::{Kind, Message};
use serde::Serialize;
use serde_json::Value;

/// Fields that `--hex` can turn into text.
const IDS: [&str; 3] = ["cluster_id", "member_id", "ID"];

/// Writes a value, with the characters escaped that could end a script element in HTML.
pub(crate) fn push_value(out: &mut String, value: &(impl Serialize + ?Sized)) -> Printed {
    let text = serde_json::to_string(value).map_err(std::io::Error::from)?;
    for c in text.chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                out.push_str(&format!("\\u{:04x}", c as u32));
            }
            _ => out.push(c),
        }
    }
    Ok(())
}

/// Writes a list; an empty one is `null`, as in Go.
pub(super) fn push_list<T>(
    out: &mut String,
    items: &[T],
    push: impl Fn(&mut String, &T) -> Printed,
) -> Printed {
    if items.is_empty() {
        out.push_str("null");
        return Ok(());
    }
    for (index, item) in items.iter().enumerate() {
        out.push(if index == 0 { '[' } else { ',' });
        push(out, item)?;
    }
    out.push(']');
    Ok(())
}

/// Writes a message encoded by this program, so that fields are in order and zero values are
/// omitted. With `hex_ids`, IDs are hexadecimal texts.
pub(super) fn push_message(
    out: &mut String,
    message: &Message,
    mut encoded: &[u8],
    hex_ids: bool,
) -> Printed {
    out.push('{');
    let mut comma = "";
    // The number of the list that is being written.
    let mut list = None;
    while let Some(EncodedField {
        number,
        value,
        bytes,
        ..
    }) = EncodedField::take(&mut encoded)
    {
        let mut fields = message.fields.iter();
        let Some(field) = fields.find(|field| field.number == number) else {
            continue;
        };
        // An optional field is the only one of a oneof whose name begins with an underscore.
        let is_variant = field.oneof.is_some_and(|name| !name.contains("._"));
        if list == Some(number) {
            out.push(',');
        } else {
            let end = if list.is_some() { "]" } else { "" };
            let begin = if field.is_repeated { "[" } else { "" };
            // Go puts a field of which there are several kinds into an object.
            let kinds = if is_variant { "\"Response\":{" } else { "" };
            for part in [end, comma, kinds, "\"", field.name, "\":", begin] {
                out.push_str(part);
            }
            list = field.is_repeated.then_some(number);
            comma = ",";
        }
        match field.kind {
            Kind::Uint64 if hex_ids && IDS.contains(&field.name) => {
                out.push_str(&format!("\"{value:x}\""));
            }
            Kind::Uint32 | Kind::Uint64 => out.push_str(itoa::Buffer::new().format(value)),
            Kind::Int64 | Kind::Enum(_) => {
                out.push_str(itoa::Buffer::new().format(value as i64));
            }
            Kind::Bool => out.push_str("true"),
            Kind::String => push_value(out, &String::from_utf8_lossy(bytes))?,
            Kind::Bytes => {
                out.push('"');
                STANDARD.encode_string(bytes, out);
                out.push('"');
            }
            Kind::Message(inner) => push_message(out, inner, bytes, hex_ids)?,
        }
        if is_variant {
            out.push('}');
        }
    }
    out.push_str(if list.is_some() { "]}" } else { "}" });
    Ok(())
}

/// The fields of a header that are not zero.
pub(crate) fn header_fields(header: Option<ResponseHeader>) -> Vec<(&'static str, Value)> {
    let header = header.unwrap_or_default();
    let mut fields = vec![
        ("cluster_id", header.cluster_id.into()),
        ("member_id", header.member_id.into()),
        ("revision", header.revision.into()),
        ("raft_term", header.raft_term.into()),
    ];
    fields.retain(|(_, number): &(_, Value)| *number != 0);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::{AuthUserGetResponse, ResponseHeader};
    use etcd_base::pb::schema::ETCDSERVERPB_AUTHUSERGETRESPONSE;
    use prost::Message;

    #[test]
    fn zero_values_are_left_out_and_text_is_escaped_as_in_go() {
        let header = ResponseHeader {
            cluster_id: u64::MAX,
            revision: -3,
            ..Default::default()
        };
        let response = AuthUserGetResponse {
            header: Some(header),
            roles: vec!["<a>&\"\u{2028}\u{7f}".to_owned(), String::new()],
        };
        let written = |hex_ids| {
            let mut out = String::new();
            let encoded = response.encode_to_vec();
            let written = push_message(
                &mut out,
                &ETCDSERVERPB_AUTHUSERGETRESPONSE,
                &encoded,
                hex_ids,
            );
            assert!(written.is_ok());
            out
        };
        let roles =
            "\"revision\":-3},\"roles\":[\"\\u003ca\\u003e\\u0026\\\"\\u2028\u{7f}\",\"\"]}";
        assert_eq!(
            written(false),
            format!("{{\"header\":{{\"cluster_id\":18446744073709551615,{roles}")
        );
        assert_eq!(
            written(true),
            format!("{{\"header\":{{\"cluster_id\":\"ffffffffffffffff\",{roles}")
        );
    }
}
