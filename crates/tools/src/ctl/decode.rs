//! Values in readable form, and their differences. JSON is indented; protobuf values of Kubernetes
//! are shown with kind, metadata and numbered fields; other bytes are quoted.

use etcd_base::go::{escape_controls, escape_lines, quote};
use etcd_base::pb::{EncodedField, KeyValue};
use prost::Message;
use serde::de::IgnoredAny;
use similar::TextDiff;
use std::fmt::Write as _;
use std::time::Duration;

/// Prefix of every protobuf value of Kubernetes.
const KUBERNETES: &[u8] = b"k8s\0";

/// Maximum depth of nested messages to decode.
const DEPTH_MAX: usize = 16;

/// Number of equal lines around each difference.
const CONTEXT_LINES: usize = 3;
/// After this time, a difference is no longer the shortest.
const DIFFERENCE_TIME_MAX: Duration = Duration::from_secs(1);

/// `runtime.Unknown`, the envelope.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// The fields common to all objects.
#[derive(Clone, PartialEq, Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(map = "string, string", tag = "11")]
    labels: std::collections::HashMap<String, String>,
}

/// Each key followed by its decoded value.
pub(super) fn show(pairs: &[KeyValue]) -> String {
    let mut out = String::new();
    for pair in pairs {
        let pair = pair.fields();
        let _ = writeln!(out, "{}", pair.key.escape_ascii());
        out.push_str(&value(&pair.value));
    }
    out
}

pub(super) fn value(bytes: &[u8]) -> String {
    if let Some(object) = bytes.strip_prefix(KUBERNETES).and_then(kubernetes) {
        return object;
    }
    match str::from_utf8(bytes).map(str::trim_ascii) {
        Ok(json)
            if json.starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(json).is_ok() =>
        {
            indented(json)
        }
        _ => format!("{}\n", plain(bytes)),
    }
}

/// The lines that differ, with `-` and `+`, and some around them. `None`: there is no value.
pub(super) fn difference(from: Option<&[u8]>, to: Option<&[u8]>) -> String {
    let mut texts = [from, to].map(|bytes| bytes.map(value).unwrap_or_default());
    if texts[0] == texts[1] && from != to {
        // They differ in what the readable form hides, such as the layout of JSON.
        texts = [from, to].map(|bytes| quote(bytes.unwrap_or_default()) + "\n");
    }
    let mut config = TextDiff::configure();
    let lines = config
        .timeout(DIFFERENCE_TIME_MAX)
        .diff_lines(&texts[0], &texts[1]);
    let groups = lines.grouped_ops(CONTEXT_LINES).into_iter().map(|group| {
        let changes = group
            .iter()
            .flat_map(|operation| lines.iter_changes(operation));
        String::from_iter(changes.map(|line| format!("{} {}", line.tag(), line.value())))
    });
    Vec::from_iter(groups).join("...\n")
}

/// Changes only the white space of valid JSON: parsing it would round numbers, and drop repeated
/// names. Control characters in strings get JSON's escapes.
fn indented(json: &str) -> String {
    let (mut out, mut depth, mut is_string) = (String::new(), 0, false);
    let new_line = |out: &mut String, depth: usize| {
        out.push('\n');
        out.extend(std::iter::repeat_n("  ", depth.min(4 * DEPTH_MAX)));
    };
    let (mut chars, mut is_open) = (json.chars(), false);
    while let Some(c) = chars.next() {
        if !is_string && c.is_ascii_whitespace() {
            continue;
        }
        let is_end = !is_string && matches!(c, '}' | ']');
        depth -= usize::from(is_end);
        // An empty object or array stays on its line.
        if std::mem::take(&mut is_open) != is_end {
            new_line(&mut out, depth);
        }
        out.push(c);
        match c {
            '"' => is_string = !is_string,
            '\\' => out.extend(chars.next()),
            _ if is_string => {}
            '{' | '[' => (depth, is_open) = (depth + 1, true),
            ',' => new_line(&mut out, depth),
            ':' => out.push(' '),
            _ => {}
        }
    }
    escape_lines(&out).into_owned() + "\n"
}

/// Valid text unchanged, other bytes quoted.
fn plain(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if escape_lines(text) == text => text.to_owned(),
        _ => quote(bytes),
    }
}

fn kubernetes(bytes: &[u8]) -> Option<String> {
    let envelope = Envelope::decode(bytes).ok()?;
    let kind = envelope.type_meta.unwrap_or_default();
    let mut out = String::new();
    let mut line = |name: &str, text: &str| {
        let [name, text] = [name, text].map(|text| escape_controls(text.as_bytes()));
        let _ = writeln!(out, "{name}: {text}");
    };
    line("apiVersion", &kind.api_version);
    line("kind", &kind.kind);
    if let Ok(Object {
        metadata: Some(metadata),
    }) = Object::decode(envelope.raw.as_slice())
    {
        let head = [
            ("name", &metadata.name),
            ("namespace", &metadata.namespace),
            ("uid", &metadata.uid),
        ];
        for (name, text) in head.into_iter().filter(|(_, text)| !text.is_empty()) {
            line(name, text);
        }
        let mut labels: Vec<_> = metadata.labels.into_iter().collect();
        labels.sort();
        for (name, text) in labels {
            line(&format!("label {name}"), &text);
        }
    }
    out.push_str(&fields(&envelope.raw, 0)?);
    Some(out)
}

/// The fields of a message of unknown type: number and value. `None`: not a message.
fn fields(mut bytes: &[u8], depth: usize) -> Option<String> {
    if depth > DEPTH_MAX {
        return None;
    }
    let mut out = String::new();
    let indent = "  ".repeat(depth);
    while !bytes.is_empty() {
        let field = EncodedField::take(&mut bytes)?;
        let inner = field.bytes;
        let shown = match fields(inner, depth + 1).filter(|_| !is_text(inner)) {
            _ if field.is_integer => field.value.to_string(),
            Some(nested) => format!("{{\n{nested}{indent}}}"),
            None => quote(inner),
        };
        let _ = writeln!(out, "{indent}{}: {shown}", field.number);
    }
    Some(out)
}

/// Printable text is more likely to be text than a message that happens to parse.
fn is_text(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| !text.contains(char::is_control))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_and_text_is_unchanged() {
        assert_eq!(value(br#"{"a":[1]}"#), "{\n  \"a\": [\n    1\n  ]\n}\n");
        assert_eq!(
            value(br#" {"a" : 1.10, "a":[ ],"b\"{,":123456789012345678901234567890}"#),
            "{\n  \"a\": 1.10,\n  \"a\": [],\n  \"b\\\"{,\": 123456789012345678901234567890\n}\n"
        );
        assert_eq!(value(b"7"), "7\n");
        assert_eq!(value(b"\x01\xff"), "\"\\x01\\xff\"\n");
    }

    #[test]
    fn a_difference_shows_every_change() {
        let between = |from: &str, to: &str| difference(Some(from.as_bytes()), Some(to.as_bytes()));
        assert_eq!(between("a", "b"), "- a\n+ b\n");
        assert_eq!(between("a", "a"), "");
        assert_eq!(between("[1]", "[ 1]"), "- \"[1]\"\n+ \"[ 1]\"\n");
        assert_eq!(
            between("[1,2]", "[1,3]"),
            "  [\n    1,\n-   2\n+   3\n  ]\n"
        );
        assert_eq!(difference(Some(b""), None), "- \n");
        assert_eq!(difference(None, Some(b"a\nb")), "+ a\n+ b\n");
    }

    #[test]
    fn kubernetes_objects_show_kind_name_and_fields() {
        let metadata = Metadata {
            name: "web".to_owned(),
            namespace: "default".to_owned(),
            labels: [("app".to_owned(), "web".to_owned())].into(),
            ..Default::default()
        };
        let raw = Object {
            metadata: Some(metadata),
        }
        .encode_to_vec();
        let type_meta = TypeMeta {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
        };
        let envelope = Envelope {
            type_meta: Some(type_meta),
            raw,
        }
        .encode_to_vec();
        let shown = value(&[KUBERNETES, envelope.as_slice()].concat());
        let head = "apiVersion: v1\nkind: Pod\nname: web\nnamespace: default\nlabel app: web\n";
        assert!(shown.starts_with(head), "{shown}");
        assert!(
            shown.contains("1: {\n  1: \"web\"\n  3: \"default\"\n"),
            "{shown}"
        );
    }

    #[test]
    fn control_characters_are_escaped_everywhere() {
        let hostile = "\x1b\u{9b}\u{202e}\x7f\r";
        let metadata = Metadata {
            name: hostile.to_owned(),
            labels: [(hostile.to_owned(), hostile.to_owned())].into(),
            ..Default::default()
        };
        let envelope = Envelope {
            type_meta: Some(TypeMeta {
                api_version: hostile.to_owned(),
                kind: "a\nkind: b".to_owned(),
            }),
            raw: Object {
                metadata: Some(metadata),
            }
            .encode_to_vec(),
        };
        let object = value(&[KUBERNETES, &envelope.encode_to_vec()].concat());
        assert!(object.contains("kind: a\\nkind: b\n"), "{object}");
        let json = serde_json::json!({ hostile: [hostile] });
        let indented = value(json.to_string().as_bytes());
        assert_eq!(indented.parse::<serde_json::Value>().unwrap(), json);
        for shown in [object, indented, value("a\u{202e}".as_bytes())] {
            assert!(!shown.contains(|c| hostile.contains(c)), "{shown:?}");
        }
    }

    #[test]
    fn malformed_messages_are_shown_as_bytes() {
        assert_eq!(fields(b"\x0a\x05ab", 0), None);
        assert_eq!(value(b"k8s\0\x0a\x05"), "\"k8s\\x00\\n\\x05\"\n");
    }
}
