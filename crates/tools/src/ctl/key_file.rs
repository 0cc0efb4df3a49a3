//! The file of `export` and `import`: JSON with one key on each line, in key order.
//!
//! ```text
//! {
//!   "prefix": "/app/",
//!   "keys": [
//!     {"key": "/app/color", "value": "blue"},
//!     {"key": "/app/logo", "value_base64": "iVBORw0KGgo="},
//!     {"key": "/app/motd", "value": [
//!       "first line\n",
//!       "second line\n"
//!     ]},
//!     {"key": "/app/owner", "value": "n1", "lease": "694d77aa9e38260f"}
//!   ]
//! }
//! ```
//!
//! Editors can change its line ends, indentation and encoding without changing a value, and a file
//! that was cut off is invalid. It has no revisions, so equal keys give an equal file.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use etcd_base::go::{escape_controls, quote};
use etcd_base::pb::KeyValueFields;

#[derive(Debug, PartialEq)]
pub(super) struct KeyFile {
    /// `None`: it does not say.
    pub(super) prefix: Option<Bytes>,
    /// In key order, with only key, value and lease.
    pub(super) pairs: Vec<KeyValueFields>,
}

/// Writes a file key by key.
pub(super) struct KeyFileWriter<W> {
    out: W,
    separator: &'static str,
}

impl<W: Write> KeyFileWriter<W> {
    pub(super) fn begin(mut out: W, prefix: &[u8]) -> io::Result<Self> {
        write!(out, "{{\n  {},\n  \"keys\": [", field("prefix", prefix))?;
        Ok(Self { out, separator: "" })
    }

    pub(super) fn add(&mut self, pair: &KeyValueFields) -> io::Result<()> {
        let separator = std::mem::replace(&mut self.separator, ",");
        write!(self.out, "{separator}\n    {{{}, ", field("key", &pair.key))?;
        match as_text(&pair.value).filter(|text| text.split_inclusive('\n').nth(1).is_some()) {
            Some(text) => {
                let lines = Vec::from_iter(text.split_inclusive('\n').map(string));
                write!(
                    self.out,
                    "\"value\": [\n      {}\n    ]",
                    lines.join(",\n      ")
                )?;
            }
            None => write!(self.out, "{}", field("value", &pair.value))?,
        }
        if pair.lease != 0 {
            write!(self.out, ", \"lease\": \"{:016x}\"", pair.lease)?;
        }
        write!(self.out, "}}")
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        writeln!(self.out, "\n  ]\n}}")?;
        self.out.flush()
    }
}

/// `None`: it is binary.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |c: char| c.is_ascii_control() && !matches!(c, '\t' | '\n' | '\r');
    str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

fn field(name: &str, bytes: &[u8]) -> String {
    match as_text(bytes) {
        Some(text) => format!("\"{name}\": {}", string(text)),
        None => format!("\"{name}_base64\": \"{}\"", STANDARD.encode(bytes)),
    }
}

/// Invisible characters are escaped too, because editors drop or replace them.
fn string(text: &str) -> String {
    let json = serde_json::Value::from(text).to_string();
    if json.is_ascii() {
        return json;
    }
    let mut out = String::new();
    for c in json.chars() {
        let mut encoded = [0; 4];
        let encoded = &*c.encode_utf8(&mut encoded);
        if escape_controls(encoded.as_bytes()) == encoded {
            out.push(c);
        } else {
            out.extend(encoded.encode_utf16().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    out
}

/// Why a file is refused.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {}", escape_controls(problem.as_bytes()))]
pub(super) struct MalformedFile {
    line: usize,
    problem: String,
}

/// A file of `export`, or the output of `get -w json`.
#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "the object that `etcdctl export` writes"
)]
struct Document<'a> {
    prefix: Option<String>,
    prefix_base64: Option<Base64>,
    #[serde(borrow)]
    keys: Option<Vec<&'a RawValue>>,
    header: Option<IgnoredAny>,
    #[serde(borrow)]
    kvs: Option<Vec<&'a RawValue>>,
    #[serde(default)]
    more: bool,
    #[serde(default)]
    count: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
struct Exported {
    key: Option<String>,
    key_base64: Option<Base64>,
    value: Option<Lines>,
    value_base64: Option<Base64>,
    lease: Option<String>,
}

/// An element of `kvs`, which omits empty values.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Read {
    #[serde(rename = "create_revision")]
    _created: Option<IgnoredAny>,
    #[serde(rename = "mod_revision")]
    _modified: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    key: Base64,
    value: Option<Base64>,
    #[serde(default)]
    lease: i64,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Base64(Vec<u8>);

impl TryFrom<String> for Base64 {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let decoded = STANDARD.decode(text).map(Self);
        decoded.map_err(|error| format!("invalid Base64: {error}"))
    }
}

/// A text, whole or as its lines.
struct Lines(String);

impl<'de> Deserialize<'de> for Lines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self(String::new()))
    }
}

impl<'de> Visitor<'de> for Lines {
    type Value = Self;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "a value in double quotes, or a list of its lines")
    }

    fn visit_str<E>(self, text: &str) -> Result<Self, E> {
        Ok(Self(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut lines: A) -> Result<Self, A::Error> {
        let mut is_terminated = true;
        while let Some(line) = lines.next_element::<String>()? {
            if !std::mem::replace(&mut is_terminated, line.ends_with('\n')) {
                return Err(A::Error::custom(
                    "each line of a value but the last must end with \\n",
                ));
            }
            self.0 += &line;
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, _: A) -> Result<Self, A::Error> {
        Err(A::Error::custom(
            "a value that is JSON must be in double quotes, with \\\" for its own",
        ))
    }
}

/// Reads a file for [`parse`]. Of one that is no JSON, such as a snapshot, the beginning suffices
/// to refuse it.
pub(super) fn read(mut input: impl io::Read) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    input.by_ref().take(4096).read_to_end(&mut content)?;
    let (text, ..) = encoding_rs::UTF_8.decode(&content);
    let first = text.trim_ascii_start().chars().next();
    if matches!(first, None | Some('{' | '[')) {
        input.read_to_end(&mut content)?;
    }
    Ok(content)
}

pub(super) fn parse(content: &[u8]) -> Result<KeyFile, MalformedFile> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(content);
    let at = |offset: usize, problem: &str| MalformedFile {
        line: text[..offset].matches('\n').count() + 1,
        problem: problem.to_owned(),
    };
    if has_errors {
        let offset = text.find(char::REPLACEMENT_CHARACTER).unwrap_or(0);
        return Err(at(offset, "this is not UTF-8 text: save the file as UTF-8"));
    }
    let invalid = |offset: usize, error: serde_json::Error| {
        let position = format!(" at line {} column {}", error.line(), error.column());
        let mut found = at(offset, error.to_string().trim_end_matches(&position));
        found.line += error.line().saturating_sub(1);
        found
    };
    let document: Document<'_> = serde_json::from_str(&text).map_err(|error| invalid(0, error))?;
    let is_export = document.keys.is_some();
    let entries = match (document.keys, document.kvs, document.header) {
        (Some(keys), None, None) => keys,
        (None, _, Some(_)) if document.more => {
            return Err(at(
                0,
                "this is only a part of the keys: read them without --limit",
            ));
        }
        (None, None, Some(_)) if document.count == 0 => Vec::new(),
        (None, Some(kvs), _) => kvs,
        _ => {
            return Err(at(
                0,
                "this is neither a file of `etcdctl export` nor the keys of `etcdctl get -w json`",
            ));
        }
    };
    let prefix = either("prefix", document.prefix, document.prefix_base64);
    let prefix = prefix.map_err(|problem| at(0, &problem))?;
    let (mut pairs, mut has_value) = (BTreeMap::new(), is_export || entries.is_empty());
    for entry in entries.iter().map(|entry| entry.get()) {
        let offset = entry.as_ptr().addr() - text.as_ptr().addr();
        let pair = if is_export {
            let exported = serde_json::from_str(entry).map_err(|error| invalid(offset, error))?;
            pair_of(exported).map_err(|problem| at(offset, &problem))?
        } else {
            let read: Read = serde_json::from_str(entry).map_err(|error| invalid(offset, error))?;
            has_value |= read.value.is_some();
            KeyValueFields {
                key: read.key.0.into(),
                value: read.value.map(|it| it.0).unwrap_or_default().into(),
                lease: read.lease,
                ..KeyValueFields::default()
            }
        };
        let key = pair.key.clone();
        let problem = match &prefix {
            _ if key.is_empty() => "is empty",
            Some(prefix) if !key.starts_with(prefix) => "does not begin with the file's prefix",
            _ if pairs.insert(key.clone(), pair).is_some() => "is in the file twice",
            _ => continue,
        };
        return Err(at(offset, &format!("the key {} {problem}", quote(key))));
    }
    if !has_value {
        return Err(at(
            0,
            "no key has a value, as with --keys-only: use `etcdctl export`",
        ));
    }
    let pairs = pairs.into_values().collect();
    Ok(KeyFile { prefix, pairs })
}

fn either(
    name: &str,
    text: Option<String>,
    binary: Option<Base64>,
) -> Result<Option<Bytes>, String> {
    match (text, binary) {
        (Some(_), Some(_)) => Err(format!("there is both \"{name}\" and \"{name}_base64\"")),
        (text, binary) => Ok(text.map(Bytes::from).or(binary.map(|it| it.0.into()))),
    }
}

fn pair_of(entry: Exported) -> Result<KeyValueFields, String> {
    let required =
        |name, text, binary| either(name, text, binary)?.ok_or(format!("\"{name}\" is missing"));
    let lease = entry
        .lease
        .map(|id| u64::from_str_radix(&id, 16))
        .transpose();
    let lease = lease.map_err(|_| "a lease is an ID of up to 16 hexadecimal digits")?;
    Ok(KeyValueFields {
        key: required("key", entry.key, entry.key_base64)?,
        value: required("value", entry.value.map(|it| it.0), entry.value_base64)?,
        lease: lease.unwrap_or(0).cast_signed(),
        ..KeyValueFields::default()
    })
}
