//! Translates the JSON object of a request to an encoded message, by the rules of Go's `protojson`
//! with unknown fields ignored.
//!
//! `serde_json` reads the text, and `pb::schema` says what it means. Nothing is built in between.

use std::borrow::Cow;

use base64::Engine;
use base64::alphabet::{Alphabet, STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Number;
use serde_json::error::Category;
use serde_json::value::RawValue;
use tonic::Status;

use etcd_base::pb::schema::{Field, Kind, Message};

/// Longer values are not shown completely in an error.
const SHOWN_CHARS_MAX: usize = 100;

/// Appends the message at the start of `text` to `out`.
pub(super) fn decode(
    text: &[u8],
    message: &'static Message,
    out: &mut Vec<u8>,
) -> Result<(), Status> {
    let decoded = match std::str::from_utf8(text) {
        Err(error) => {
            let valid = String::from_utf8_lossy(&text[..error.valid_up_to()]);
            Err(format!(
                "proto: syntax error {}: invalid UTF-8",
                place(&valid)
            ))
        }
        Ok(text) => {
            let object = Object { message, text, out };
            let read = object.deserialize(&mut serde_json::Deserializer::from_str(text));
            read.map_err(|error| explain(text, &error))
        }
    };
    decoded.map_err(Status::invalid_argument)
}

/// The text of an error: upstream etcd's, where there is one that people may search for.
fn explain(text: &str, error: &serde_json::Error) -> String {
    let shown = error.to_string();
    let what = shown
        .rsplit_once(" at line ")
        .map_or(&*shown, |(what, _)| what);
    let lines = text
        .split_inclusive('\n')
        .take(error.line().saturating_sub(1));
    let read_bytes = lines.map(str::len).sum::<usize>() + error.column();
    let read = text.char_indices().take_while(|(at, _)| *at < read_bytes);
    let last = read.last().map(|(_, last)| last);
    let wanted = match (error.classify(), what) {
        (Category::Eof, _) => return "unexpected EOF".to_owned(),
        // The only error about data that serde reports itself; all others come from `wrong`.
        (Category::Data, _) if !what.starts_with("invalid type") => return what.to_owned(),
        (Category::Data, _) => {
            let (before, token) = wrong_token(text, read_bytes);
            let place = place(before);
            return format!("proto: syntax error {place}: unexpected token {token}");
        }
        (_, "expected value") => "looking for beginning of value",
        (_, "trailing comma") if last == Some(']') => "looking for beginning of value",
        (_, "trailing comma" | "key must be a string") => {
            "looking for beginning of object key string"
        }
        (_, "expected `:`") => "after object key",
        (_, "expected `,` or `}`") => "after object key:value pair",
        (_, "expected `,` or `]`") => "after array element",
        _ => {
            let (line, column) = (error.line(), error.column());
            return format!("proto: syntax error (line {line}:{column}): {what}");
        }
    };
    format!("invalid character {:?} {wanted}", last.unwrap_or_default())
}
/// Formats the line and byte column, counted from 1, of the position that follows `before`.
fn place(before: &str) -> String {
    let lines = before.bytes().filter(|byte| *byte == b'\n').count();
    let column = before.len() - before.rfind('\n').map_or(0, |newline| newline + 1);
    format!("(line {}:{})", lines + 1, column + 1)
}

/// Returns the text before a token of the wrong type, and the token. `serde_json` reports the error
/// before it consumes an opening bracket, but after it consumes any other token.
fn wrong_token(text: &str, read_bytes: usize) -> (&str, &str) {
    let Some((read, unread)) = text.split_at_checked(read_bytes) else {
        return (text, "");
    };
    if unread.starts_with(['{', '[']) {
        return (read, &unread[..1]);
    }
    let start = match read.strip_suffix('"') {
        Some(text) => text.rfind('"'),
        None => read
            .rfind([' ', '\t', '\r', '\n', ':', ',', '['])
            .map(|at| at + 1),
    };
    read.split_at(start.unwrap_or(0))
}

/// Builds an error with the position of `part`, which must be a slice of `text`.
fn wrong<E: Error>(text: &str, part: &str, what: impl std::fmt::Display) -> E {
    let before = part.as_ptr() as usize - text.as_ptr() as usize;
    E::custom(format!("proto: {}: {what}", place(&text[..before])))
}

/// Reads an object.
struct Object<'o> {
    message: &'static Message,
    /// The whole text, for errors.
    text: &'o str,
    out: &'o mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for Object<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let Self { message, text, out } = self;
        // Track the fields seen and the `oneof` groups already set, to reject duplicates of either.
        let (mut seen, mut oneofs) = (Vec::new(), Vec::new());
        while let Some(quoted) = members.next_key::<&RawValue>()? {
            let quoted = quoted.get();
            let name = unquoted(quoted)
                .map_err(|_| wrong(text, quoted, format_args!("invalid name {quoted}")))?;
            let known = |field: &&Field| field.name == name || field.json_name == name;
            let Some(field) = message.fields.iter().find(known) else {
                members.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.contains(&field.number) {
                return Err(wrong(
                    text,
                    quoted,
                    format_args!("duplicate field {quoted}"),
                ));
            }
            seen.push(field.number);
            let out = &mut *out;
            let is_set = members.next_value_seed(JsonMember { field, text, out })?;
            let Some(oneof) = field.oneof.filter(|_| is_set) else {
                continue;
            };
            if oneofs.contains(&oneof) {
                let what = format_args!("error parsing {quoted}, oneof {oneof} is already set");
                return Err(wrong(text, quoted, what));
            }
            oneofs.push(oneof);
        }
        Ok(())
    }
}

/// Reads the value of a member of an object, which can be a list. Returns whether it is not `null`.
struct JsonMember<'o> {
    field: &'static Field,
    text: &'o str,
    out: &'o mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for JsonMember<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for JsonMember<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an array")
    }

    fn visit_none<E: Error>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        if self.field.is_repeated {
            deserializer.deserialize_seq(self)
        } else {
            Element(self).deserialize(deserializer).map(|()| true)
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<bool, A::Error> {
        let Self { field, text, out } = self;
        loop {
            let out = &mut *out;
            let element = Element(JsonMember { field, text, out });
            if elements.next_element_seed(element)?.is_none() {
                return Ok(true);
            }
        }
    }
}

/// Reads a value that is neither `null` nor a list.
struct Element<'o>(JsonMember<'o>);

impl<'de> DeserializeSeed<'de> for Element<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        let JsonMember { field, text, out } = self.0;
        if let Kind::Message(message) = field.kind {
            encode_key(field.number, WireType::LengthDelimited, out);
            let start = out.len();
            let object = Object { message, text, out };
            object.deserialize(deserializer)?;
            let length = out.len() - start;
            encode_varint(length as u64, out);
            let prefix = out.len() - start - length;
            out[start..].rotate_right(prefix);
            return Ok(());
        }
        let value = <&RawValue>::deserialize(deserializer)?.get();
        encode_scalar(field, value, out).ok_or_else(|| {
            let (kind, name, shown) = (field.kind.name(), field.json_name, shown(value));
            let what = format_args!("invalid value for {kind} field {name}: {shown}");
            wrong(text, value, what)
        })
    }
}

/// Shortens an invalid value for an error message.
fn shown(value: &str) -> Cow<'_, str> {
    match value.as_bytes() {
        [b'{' | b'[', ..] => value[..1].into(),
        bytes if bytes.len() <= SHOWN_CHARS_MAX => value.into(),
        bytes => {
            let start: String = value.chars().take(SHOWN_CHARS_MAX).collect();
            format!("{start}... ({} bytes)", bytes.len()).into()
        }
    }
}

/// Appends a field that is not a message. `None`: its value is invalid.
fn encode_scalar(field: &Field, value: &str, out: &mut Vec<u8>) -> Option<()> {
    let is_text = value.starts_with('"');
    let number = match field.kind {
        Kind::Message(_) => return None,
        Kind::String | Kind::Bytes if !is_text => return None,
        Kind::String => {
            let text = unquoted(value).ok()?;
            encode_key(field.number, WireType::LengthDelimited, out);
            encode_varint(text.len() as u64, out);
            out.extend_from_slice(text.as_bytes());
            return Some(());
        }
        Kind::Bytes => {
            encode_key(field.number, WireType::LengthDelimited, out);
            return decode_base64(&unquoted(value).ok()?, out);
        }
        Kind::Enum(names) if is_text => {
            let name = unquoted(value).ok()?;
            let Some((_, number)) = names.iter().find(|known| known.0 == name) else {
                // Unknown names are ignored, unknown numbers are not.
                return Some(());
            };
            i64::from(*number) as u64
        }
        Kind::Enum(_) => i64::from(integer::<i32>(value)?) as u64,
        Kind::Bool => value.parse::<bool>().ok()?.into(),
        Kind::Int64 => integer::<i64>(value)? as u64,
        Kind::Uint64 => integer::<u64>(value)?,
        Kind::Uint32 => integer::<u32>(value)?.into(),
    };
    encode_key(field.number, WireType::Varint, out);
    encode_varint(number, out);
    Some(())
}

/// The content of a string.
fn unquoted(quoted: &str) -> serde_json::Result<Cow<'_, str>> {
    if quoted.contains('\\') {
        serde_json::from_str(quoted).map(Cow::Owned)
    } else {
        Ok(quoted[1..quoted.len() - 1].into())
    }
}

/// The value of a number, which can be in quotes. `1.0` and `10e-1` are integers, too. No digit is
/// lost, as one would be by way of a float.
fn integer<T: TryFrom<i128>>(value: &str) -> Option<T> {
    let text = if value.starts_with('"') {
        unquoted(value).ok()?
    } else {
        value.into()
    };
    let is_number = serde_json::from_str::<Number>(&text).is_ok();
    if !is_number || text.trim_ascii().len() < text.len() {
        return None;
    }
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((&text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits: i128 = [whole, fraction].concat().parse().ok()?;
    let exponent: i64 = exponent.parse().ok()?;
    let exponent = exponent.saturating_sub(fraction.len() as i64);
    if digits == 0 {
        return T::try_from(0).ok();
    }
    let power = 10_i128.checked_pow(exponent.unsigned_abs().try_into().ok()?)?;
    let value = match exponent >= 0 {
        true => digits.checked_mul(power)?,
        false if digits % power == 0 => digits / power,
        false => return None,
    };
    T::try_from(value).ok()
}

/// Appends length and content of Base64 text, in either alphabet, with all of its padding or none.
/// As in Go, line breaks are ignored, except that they count for the length, which decides whether
/// there must be padding.
fn decode_base64(text: &str, out: &mut Vec<u8>) -> Option<()> {
    const fn engine(alphabet: &Alphabet) -> GeneralPurpose {
        let config = GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(DecodePaddingMode::Indifferent);
        GeneralPurpose::new(alphabet, config)
    }
    static ENGINES: [GeneralPurpose; 2] = [engine(&STANDARD), engine(&URL_SAFE)];
    let is_padded = text.len().is_multiple_of(4);
    let unwrapped;
    let text = if text.contains('\n') || text.contains('\r') {
        unwrapped = text.replace(['\r', '\n'], "");
        unwrapped.as_str()
    } else {
        text
    };
    if (is_padded && !text.len().is_multiple_of(4)) || (!is_padded && text.ends_with('=')) {
        return None;
    }
    let length = text.trim_end_matches('=').len() * 3 / 4;
    encode_varint(length as u64, out);
    let start = out.len();
    out.resize(start + base64::decoded_len_estimate(text.len()), 0);
    let mut decoded = ENGINES
        .iter()
        .map(|engine| engine.decode_slice(text, &mut out[start..]));
    let is_valid = decoded.any(|decoded| decoded == Ok(length));
    out.truncate(start + length);
    is_valid.then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb as pb;
    use etcd_base::pb::etcdserverpb::compare::TargetUnion;
    use etcd_base::pb::etcdserverpb::request_op::Request;

    #[test]
    fn integers_are_accepted_in_any_number_notation() {
        for (text, value) in [
            ("-0", Some(0)),
            ("1.0", Some(1)),
            ("1.50e1", Some(15)),
            ("-10e-1", Some(-1)),
            ("0.000e-99", Some(0)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9.223372036854775808E+18", Some(i64::MIN)),
            ("7587869084514872321.0", Some(7587869084514872321)),
            ("9223372036854775808", None),
            ("1e30", None),
            ("1e-1", None),
            ("1e999999999999", None),
            ("1.0e-9223372036854775808", None),
            ("1.5", None),
            ("", None),
            (" 1", None),
            ("1 ", None),
            ("+1", None),
            ("01", None),
            ("0x1", None),
            ("1.", None),
            ("true", None),
        ] {
            assert_eq!(integer(&format!("\"{text}\"")), value, "{text}");
        }
    }

    /// The right column is what etcd 3.7.1 makes of it.
    #[test]
    fn base64_may_have_line_breaks() {
        for (text, expected) in [
            ("Zm9v\n", Some("\x03foo")),
            ("Zm9v\r\nYg==\r\n", Some("\x04foob")),
            ("Zm8\n", None),
            ("Zm8=\n", None),
        ] {
            let mut out = Vec::new();
            let decoded = decode_base64(text, &mut out).map(|()| out.as_slice());
            assert_eq!(decoded, expected.map(str::as_bytes), "{text:?}");
        }
    }

    fn request<R: prost::Message + Default>(path: &str, text: &str) -> Result<R, String> {
        let method = etcd_base::pb::schema::METHODS
            .iter()
            .find(|method| method.path == path);
        let mut encoded = Vec::new();
        let decoded = decode(text.as_bytes(), method.unwrap().request, &mut encoded);
        decoded.map_err(|status| status.message().to_owned())?;
        Ok(R::decode(&encoded[..]).unwrap())
    }

    #[test]
    fn every_kind_of_field_is_translated() {
        let range = r#" {"key":"_-8","rangeEnd" : "+/9=", "limit":"5", "sort_order":"DESCEND","sort_target":2.0,
            "x":{"key":[null,{}]},"serializable":true,"min_mod_revision":null,"count_only":false} "#;
        let expected = pb::RangeRequest {
            key: vec![0xff, 0xef].into(),
            range_end: vec![0xfb, 0xff].into(),
            limit: 5,
            sort_order: 2,
            sort_target: 2,
            serializable: true,
            ..Default::default()
        };
        assert_eq!(request("/etcdserverpb.KV/Range", range), Ok(expected));

        let txn = r#"{"success":[{"request_txn":{"compare":[{"lease":"-1"}],"failure":[{}]}},
            {"requestDeleteRange":{"key":"\u0059Q\u003d="}}]}"#;
        let op = |request| pb::RequestOp {
            request: Some(request),
        };
        let nested = pb::TxnRequest {
            compare: vec![pb::Compare {
                target_union: Some(TargetUnion::Lease(-1)),
                ..Default::default()
            }],
            failure: vec![pb::RequestOp::default()],
            ..Default::default()
        };
        let delete = pb::DeleteRangeRequest {
            key: "a".into(),
            ..Default::default()
        };
        let expected = pb::TxnRequest {
            success: vec![
                op(Request::RequestTxn(nested)),
                op(Request::RequestDeleteRange(delete)),
            ],
            ..Default::default()
        };
        assert_eq!(request("/etcdserverpb.KV/Txn", txn), Ok(expected));

        let add = r#"{"peerURLs":["http://a","\ud83d\ude00\/"],"isLearner":true}"#;
        let expected = pb::MemberAddRequest {
            peer_ur_ls: vec!["http://a".to_owned(), "\u{1f600}/".to_owned()],
            is_learner: true,
            promote: false,
        };
        assert_eq!(
            request("/etcdserverpb.Cluster/MemberAdd", add),
            Ok(expected)
        );
    }

    #[test]
    fn errors_report_cause_and_position() {
        let error =
            |text: &str| request::<pb::TxnRequest>("/etcdserverpb.KV/Txn", text).unwrap_err();
        for (text, expected) in [
            (
                "{\"compare\":\n [{\"key\":\"***\"}]}",
                "proto: (line 2:10): invalid value for bytes field key: \"***\"",
            ),
            (
                r#"{"compare":[{"lease":[" at line 7"]}]}"#,
                "proto: (line 1:22): invalid value for int64 field lease: [",
            ),
            (
                r#"{"compare":[{"version":1,"version":2}]}"#,
                "proto: (line 1:26): duplicate field \"version\"",
            ),
            (
                r#"{"compare":[{"version":1,"mod_revision":2}]}"#,
                "proto: (line 1:26): error parsing \"mod_revision\", oneof etcdserverpb.Compare.target_union is already set",
            ),
            (r#"{"compare":"#, "unexpected EOF"),
            (" []", "proto: syntax error (line 1:2): unexpected token ["),
            (
                r#"{"compare":[{},null]}"#,
                "proto: syntax error (line 1:16): unexpected token null",
            ),
            (
                r#"{"compare": "a b"}"#,
                "proto: syntax error (line 1:13): unexpected token \"a b\"",
            ),
            (
                "{\"compare\":\nx",
                "invalid character 'x' looking for beginning of value",
            ),
            (
                "\u{feff}{}",
                "invalid character '\\u{feff}' looking for beginning of value",
            ),
            (
                r#"{"x":1,}"#,
                "invalid character '}' looking for beginning of object key string",
            ),
            (
                r#"{"x":1 2}"#,
                "invalid character '2' after object key:value pair",
            ),
            (
                r#"{"\ud800":1}"#,
                "proto: (line 1:2): invalid name \"\\ud800\"",
            ),
            (
                r#"{"x":01}"#,
                "proto: syntax error (line 1:7): invalid number",
            ),
        ] {
            assert_eq!(error(text), expected, "{text}");
        }
        let long = error(&format!(
            r#"{{"compare":[{{"key":"{}"}}]}}"#,
            "ä".repeat(2500)
        ));
        assert!(
            long.len() < 300 && long.ends_with("... (5002 bytes)"),
            "{long}"
        );
        let nested = |levels| {
            let (start, end) = (r#"{"success":[{"request_txn":"#, "}]}");
            [start.repeat(levels), "{}".to_owned(), end.repeat(levels)].concat()
        };
        let decoded = request::<pb::TxnRequest>("/etcdserverpb.KV/Txn", &nested(42));
        assert!(decoded.is_ok());
        assert!(error(&nested(5000)).ends_with("recursion limit exceeded"));
    }
}
