//! YAML as etcd reads it: the first document, with YAML 1.1's scalars and merge keys.
//!
//! serde_norway implements YAML 1.2, in which `yes` is a string and `1_000` is not a number, and
//! reports neither lines nor quotes. [`KeyIndex`] gets both from the parser's events.
//!
//! * The tree has aliases and merges expanded. The index does not, so keys that come from them have
//!   no line or quoting.
//! * Duplicate keys stay in the order of the file, and are applied in it: the last value wins, but
//!   repeated sections add up.

use encoding_rs::UTF_8;
use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::fmt;

use super::yaml_events::{YAML_DEPTH_MAX, YamlEvent, events};
use etcd_base::go::{parse_int, parse_uint};

/// The size of a file, and that of its strings once aliases are expanded. All settings take 10 kB.
const YAML_BYTES_MAX: usize = 1 << 20;
/// Keys and values, once aliases are expanded. All settings take about 300.
const YAML_NODES_MAX: usize = 10_000;
/// No setting is below a longer path, which the index would repeat for each key.
const PATH_BYTES_MAX: usize = 1000;

/// A YAML value. Mappings keep the order of the file.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum YamlNode {
    Null,
    /// `true`, and in YAML 1.1 also `yes`, `on`, `y`.
    Bool(bool),
    Int(i64),
    /// An integer too large for `i64`.
    Uint(u64),
    Float(f64),
    Text(String),
    List(Vec<YamlNode>),
    /// Keys and values, including duplicate keys.
    Map(Vec<(String, YamlNode)>),
}

impl YamlNode {
    /// Go's name for this type in its JSON errors, followed by the number where etcd includes it.
    pub(super) fn json_kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "bool",
            Self::Int(_) | Self::Uint(_) | Self::Float(_) => "number",
            Self::Text(_) => "string",
            Self::List(_) => "array",
            Self::Map(_) => "object",
        }
    }

    /// Interprets an unquoted string by YAML 1.1's rules.
    fn into_plain(self) -> Self {
        let Self::Text(text) = &self else { return self };
        match text.as_str() {
            "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => return Self::Bool(true),
            "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => return Self::Bool(false),
            _ => {}
        }
        if text.contains('_') || text.starts_with('0') {
            if let Ok(number) = parse_int(text, 0) {
                return Self::Int(number);
            }
            if let Ok(number) = parse_uint(text, 0) {
                return Self::Uint(number);
            }
        }
        self
    }
}

/// Where the keys of a file are, and how their values are written.
#[derive(Default)]
pub(super) struct KeyIndex(Vec<KeyPosition>);

pub(super) struct KeyPosition {
    /// The dotted path of the key.
    path: String,
    /// The line number, counted from 1.
    pub line: usize,
    /// Whether the value is a scalar without quotes or tag.
    is_plain: bool,
    /// Whether the key is in a block mapping and its value on the same line.
    pub is_inline: bool,
}

impl KeyIndex {
    /// Indexes a text that [`parse`] has accepted.
    pub(super) fn new(text: &str) -> Self {
        /// An open mapping or sequence.
        struct Level {
            is_block_mapping: bool,
            /// `None`: the keys at this level have no dotted path.
            prefix: Option<String>,
            /// The key, and its line, whose value comes next.
            key: Option<(String, usize)>,
        }
        let (mut keys, mut levels) = (Vec::new(), Vec::<Level>::new());
        let mut plain_anchors = HashMap::new();
        for (line, event) in events(text).unwrap_or_default() {
            let (name, is_plain) = match &event {
                YamlEvent::Scalar {
                    value,
                    anchor,
                    is_plain,
                } => {
                    plain_anchors.insert(anchor.clone(), *is_plain);
                    (value.as_str(), *is_plain)
                }
                YamlEvent::Alias(anchor) => ("", plain_anchors.get(anchor) == Some(&true)),
                YamlEvent::MappingStart { .. } | YamlEvent::SequenceStart => ("", false),
                YamlEvent::End => {
                    levels.pop();
                    if levels.is_empty() {
                        break; // Only the first document counts.
                    }
                    continue;
                }
            };
            let mut prefix = levels.is_empty().then(String::new);
            if let Some(Level {
                is_block_mapping,
                prefix: Some(parent),
                key,
            }) = levels.last_mut()
            {
                match key.take() {
                    None => *key = Some((format!("{parent}{name}"), line)),
                    Some((path, key_line)) => {
                        prefix = (path.len() < PATH_BYTES_MAX).then(|| format!("{path}."));
                        keys.push(KeyPosition {
                            path,
                            line: key_line,
                            is_plain,
                            is_inline: *is_block_mapping && key_line == line,
                        });
                    }
                }
            }
            let (is_block_mapping, prefix) = match event {
                YamlEvent::MappingStart { is_block } => (is_block, prefix),
                YamlEvent::SequenceStart => (false, None),
                _ => continue,
            };
            levels.push(Level {
                is_block_mapping,
                prefix,
                key: None,
            });
        }
        Self(keys)
    }

    /// The position of a dotted key; the last one if it is duplicated.
    pub(super) fn find(&self, path: &str) -> Option<&KeyPosition> {
        self.0
            .iter()
            .rfind(|key| key.path.eq_ignore_ascii_case(path))
    }

    /// Interprets `node` at `path` by YAML 1.1's rules unless it is known to be quoted.
    pub(super) fn resolve(&self, path: &str, node: YamlNode) -> YamlNode {
        match self.find(path) {
            Some(key) if !key.is_plain => node,
            _ => node.into_plain(),
        }
    }

    /// Like [`Self::resolve`], with the rarer forms of numbers, such as `0900` and `-010`. Options
    /// that take a string must not use it: 0.7.0 accepts these as strings.
    pub(super) fn resolve_number(&self, path: &str, node: YamlNode) -> YamlNode {
        let node = self.resolve(path, node);
        let digits = match &node {
            YamlNode::Text(text) if self.find(path).is_none_or(|key| key.is_plain) => {
                text.replace('_', "")
            }
            _ => return node,
        };
        match parse_int(&digits, 0) {
            Ok(number) => YamlNode::Int(number),
            Err(_) => digits.parse::<f64>().map_or(node, YamlNode::Float),
        }
    }
}

/// A YAML syntax error. Prints as the text after `yaml: ` in etcd's message.
#[derive(Debug)]
pub(super) struct YamlError {
    pub(super) line: Option<usize>,
    reason: String,
}

impl fmt::Display for YamlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) if line > 1 => write!(f, "line {line}: {}", self.reason),
            _ => f.write_str(&self.reason),
        }
    }
}

/// The text of a file in UTF-8, or in UTF-16 with a byte order mark. As in etcd, not even a
/// comment may have another encoding.
pub(super) fn decode(bytes: &[u8]) -> Result<String, YamlError> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text.into_owned());
    }
    let at = text
        .lines()
        .position(|line| line.contains(char::REPLACEMENT_CHARACTER));
    Err(YamlError {
        line: at.map(|at| at + 1),
        reason: "invalid leading UTF-8 octet".to_owned(),
    })
}

/// Whether a text that [`parse`] has accepted has further documents that are not empty.
pub(super) fn has_more_documents(text: &str) -> bool {
    serde_norway::Deserializer::from_str(text)
        .skip(1)
        .any(|document| !matches!(tree(document), Ok(YamlNode::Null)))
}

/// Parses the first document.
pub(super) fn parse(text: &str) -> Result<YamlNode, YamlError> {
    let refused = |reason| Err(YamlError { line: None, reason });
    if text.len() > YAML_BYTES_MAX {
        return refused(format!(
            "the file has more than {YAML_BYTES_MAX} bytes: check the path"
        ));
    }
    if events(text).is_none() {
        return refused(format!("exceeded max depth of {YAML_DEPTH_MAX}"));
    }
    let first = serde_norway::Deserializer::from_str(text).next();
    let Some(first) = first.filter(|_| !text.trim().is_empty()) else {
        return Ok(YamlNode::Null);
    };
    tree(first).map_err(|error| {
        let message = error.to_string();
        let reason = message
            .split(" at line ")
            .next()
            .unwrap_or_default()
            .to_owned();
        YamlError {
            line: error.location().map(|place| place.line()),
            reason,
        }
    })
}

fn tree(document: serde_norway::Deserializer<'_>) -> Result<YamlNode, serde_norway::Error> {
    NodeVisitor(&Cell::default()).deserialize(document)
}

/// Counts the nodes and the bytes of the tree.
#[derive(Clone, Copy)]
struct NodeVisitor<'a>(&'a Cell<(usize, usize)>);

impl NodeVisitor<'_> {
    fn count<E: de::Error>(self, nodes: usize, bytes: usize) -> Result<(), E> {
        let (nodes, bytes) = (self.0.get().0 + nodes, self.0.get().1 + bytes);
        self.0.set((nodes, bytes));
        if nodes > YAML_NODES_MAX || bytes > YAML_BYTES_MAX {
            return Err(E::custom(format_args!(
                "with its aliases expanded, the document has more than {YAML_NODES_MAX} values or {YAML_BYTES_MAX} bytes: \
                 remove what etcd does not read"
            )));
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for NodeVisitor<'_> {
    type Value = YamlNode;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<YamlNode, D::Error> {
        self.count(1, 0)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NodeVisitor<'_> {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Null)
    }

    /// A file with nothing but comments.
    fn visit_none<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<YamlNode, E> {
        Ok(YamlNode::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<YamlNode, E> {
        Ok(YamlNode::Int(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<YamlNode, E> {
        Ok(i64::try_from(value).map_or(YamlNode::Uint(value), YamlNode::Int))
    }

    /// As in Go, integers above 64 bits are floats.
    fn visit_i128<E>(self, value: i128) -> Result<YamlNode, E> {
        Ok(YamlNode::Float(value as f64))
    }

    fn visit_u128<E>(self, value: u128) -> Result<YamlNode, E> {
        Ok(YamlNode::Float(value as f64))
    }

    /// A value with a tag, which etcd ignores.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<YamlNode, A::Error> {
        let (IgnoredAny, value) = tagged.variant()?;
        value.newtype_variant_seed(self)
    }

    fn visit_f64<E>(self, value: f64) -> Result<YamlNode, E> {
        Ok(YamlNode::Float(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<YamlNode, E> {
        self.count(0, value.len())?;
        Ok(YamlNode::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<YamlNode, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(self)? {
            list.push(item);
        }
        Ok(YamlNode::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<YamlNode, A::Error> {
        let mut map: Vec<(String, YamlNode)> = Vec::new();
        let mut merged_keys = HashSet::new();
        while let Some((key, value)) = entries.next_entry_seed(self, self)? {
            let key = key_text(key);
            let is_merge = key == "<<" && matches!(value, YamlNode::Map(_) | YamlNode::List(_));
            let added = if is_merge {
                merged(value)
            } else {
                vec![(key, value)]
            };
            for (key, value) in added {
                if is_merge {
                    merged_keys.insert(key.clone());
                }
                // As in etcd, and unlike in the specification, a merge also replaces the keys above
                // it.
                if merged_keys.contains(&key) {
                    map.retain(|(known, _)| *known != key);
                }
                map.push((key, value));
            }
        }
        Ok(YamlNode::Map(map))
    }
}

/// The entries that a merge key (`<<`) adds. Those of the first mapping in a list come last, so
/// that they win.
fn merged(node: YamlNode) -> Vec<(String, YamlNode)> {
    match node {
        YamlNode::Map(entries) => entries,
        YamlNode::List(items) => items.into_iter().rev().flat_map(merged).collect(),
        _ => Vec::new(),
    }
}

/// Keys of any type become strings when etcd converts its file to JSON.
fn key_text(key: YamlNode) -> String {
    match key {
        YamlNode::Text(text) => text,
        YamlNode::Bool(value) => value.to_string(),
        YamlNode::Int(number) => number.to_string(),
        YamlNode::Uint(number) => number.to_string(),
        YamlNode::Float(number) => number.to_string(),
        YamlNode::Null | YamlNode::List(_) | YamlNode::Map(_) => "null".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(entries: &[(&str, YamlNode)]) -> YamlNode {
        YamlNode::Map(
            entries
                .iter()
                .map(|(k, v)| ((*k).to_owned(), v.clone()))
                .collect(),
        )
    }

    #[test]
    fn repeated_keys_stay() {
        let node = parse("a: 1\na: x\n").unwrap();
        assert_eq!(
            node,
            map(&[("a", YamlNode::Int(1)), ("a", YamlNode::Text("x".into()))])
        );
    }

    #[test]
    fn plain_scalars_follow_yaml_1_1() {
        let text = "a: yes\nb: 'yes'\nc: 1_000\ns:\n  d: off\ne: 010\nf:\n  yes\n";
        let source = KeyIndex::new(text);
        let of = |path: &str, text: &str| source.resolve(path, YamlNode::Text(text.into()));
        assert_eq!(of("a", "yes"), YamlNode::Bool(true));
        assert_eq!(of("b", "yes"), YamlNode::Text("yes".into()));
        assert_eq!(of("c", "1_000"), YamlNode::Int(1000));
        assert_eq!(of("s.d", "off"), YamlNode::Bool(false));
        assert_eq!(of("e", "010"), YamlNode::Int(8));
        assert_eq!(of("f", "yes"), YamlNode::Bool(true));
    }

    #[test]
    fn keys_are_found_in_their_section() {
        let source = KeyIndex::new("x:\n  k: 1\n\n# k: 2\ny:\n  z: 0\n  k: 3\nk: 4\n");
        let line = |path| source.find(path).map(|place| place.line);
        assert_eq!(line("x.k"), Some(2));
        assert_eq!(line("y.k"), Some(7));
        assert_eq!(line("k"), Some(8));
        assert_eq!(line("x.z"), None);
    }

    #[test]
    fn keys_are_found_in_any_layout() {
        let text = "a: \"x,\nb: y\"\nt: |\n  c: 1\nl: [{d: 1}, 2]\ns: {\n  e: &one on, f: 'on'}\ng: *one\n";
        assert!(parse(text).is_ok());
        let index = KeyIndex::new(text);
        let line = |path| index.find(path).map(|key| key.line);
        assert_eq!(["b", "c", "t.c", "d", "l.d"].map(line), [None; 5]);
        assert_eq!(["l", "s.e", "g"].map(line), [5, 7, 8].map(Some));
        let is_true =
            |path| index.resolve(path, YamlNode::Text("on".into())) == YamlNode::Bool(true);
        assert_eq!(["s.e", "s.f", "g"].map(is_true), [true, false, true]);
    }

    #[test]
    fn unusual_endings_are_indexed() {
        for text in ["a: 1\nb: >-\n  text", "{a: !!str,\n b: 3}"] {
            assert!(parse(text).is_ok(), "{text}");
            assert_eq!(KeyIndex::new(text).find("b").map(|key| key.line), Some(2));
        }
    }

    #[test]
    fn a_file_of_comments_is_empty() {
        assert_eq!(parse("# name: a\n").unwrap(), YamlNode::Null);
    }

    #[test]
    fn errors_name_the_line() {
        let error = parse("a: 1\nb: c: d\n").unwrap_err().to_string();
        assert_eq!(
            error,
            "line 2: mapping values are not allowed in this context"
        );
    }

    #[test]
    fn other_encodings_and_line_ends_give_the_same_tree() {
        let expected = parse("a: é\nb: 2\n").unwrap();
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("\u{feff}a: é{end}b: 2{end}");
            let utf16 =
                |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
            for file in [
                text.as_bytes(),
                &utf16(u16::to_le_bytes),
                &utf16(u16::to_be_bytes),
            ] {
                assert_eq!(parse(&decode(file).unwrap()).unwrap(), expected, "{file:?}");
            }
        }
    }
}
