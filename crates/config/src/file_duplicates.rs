//! Flattens the configuration file, and decides what becomes of duplicate keys.
//!
//! etcd reads only the last copy of a key or section. Here an earlier copy applies too, because released versions apply it and
//! dropping it could turn TLS off. But it must neither prevent a start nor weaken or contradict what etcd reads.

use super::yaml::YamlNode;
use etcd_platform::logging::Line;

/// Keys that weaken verification.
const WEAKENING_KEYS: [&str; 4] = [
    "peer-transport-security.skip-client-san-verification",
    "discovery-config.client.secure.insecure-skip-tls-verify",
    "PeerTLSInfo.InsecureSkipVerify",
    "PeerTLSInfo.ServerName",
];

/// The keys for the allowed names of clients, and of peers. Those of each group exclude each other.
const NAME_KEYS: [[&str; 4]; 2] = [
    [
        "client-transport-security.allowed-cn",
        "client-transport-security.allowed-hostname",
        "ClientTLSInfo.AllowedCN",
        "ClientTLSInfo.AllowedHostname",
    ],
    [
        "peer-transport-security.allowed-cn",
        "peer-transport-security.allowed-hostname",
        "PeerTLSInfo.AllowedCN",
        "PeerTLSInfo.AllowedHostname",
    ],
];

/// A key of the file that is not a section.
#[derive(Clone)]
pub(super) struct FileKey {
    pub(super) path: String,
    pub(super) node: YamlNode,
    pub(super) is_in_section: bool,
    /// It, or a section around it, is repeated later.
    is_shadowed: bool,
}

impl FileKey {
    fn is_among(&self, paths: &[&str]) -> bool {
        paths
            .iter()
            .any(|path| path.eq_ignore_ascii_case(&self.path))
    }

    fn has_names(&self) -> bool {
        match &self.node {
            YamlNode::List(names) => !names.is_empty() && !self.is_go_field(),
            YamlNode::Text(name) => !name.is_empty() && self.is_go_field(),
            _ => false,
        }
    }

    fn is_go_field(&self) -> bool {
        !self.path.contains('-')
    }
}

pub(super) struct Flattener<'a> {
    pub(super) is_section: fn(&str) -> bool,
    pub(super) are_valid: &'a dyn Fn(&[FileKey]) -> bool,
    /// Gets a warning and the key that it is about.
    pub(super) warn: &'a mut dyn FnMut(Line, &str),
}

impl Flattener<'_> {
    /// The keys to apply, in the order of `entries`.
    pub(super) fn flatten(mut self, entries: Vec<(String, YamlNode)>) -> Vec<FileKey> {
        let mut keys = self.section("", entries);
        for group in NAME_KEYS {
            let has_names = |key: &FileKey| key.is_among(&group) && key.has_names();
            let precedence = |key: &FileKey| (!key.is_shadowed, key.is_go_field());
            let highest = keys
                .iter()
                .filter(|key| has_names(key))
                .map(precedence)
                .max();
            keys.retain(|key| {
                !(key.is_shadowed && has_names(key) && Some(precedence(key)) < highest)
            });
        }
        keys
    }

    fn section(&mut self, prefix: &str, entries: Vec<(String, YamlNode)>) -> Vec<FileKey> {
        let (mut all, mut rest) = (Vec::new(), entries.into_iter());
        while let Some((name, node)) = rest.next() {
            let path = format!("{prefix}{name}");
            let mut keys = match node {
                YamlNode::Map(entries) if (self.is_section)(&path) => {
                    self.section(&format!("{path}."), entries)
                }
                node => vec![FileKey {
                    path: path.clone(),
                    node,
                    is_in_section: !prefix.is_empty(),
                    is_shadowed: false,
                }],
            };
            if rest.as_slice().iter().any(|(later, _)| *later == name) {
                (self.warn)(Line::warn("duplicate key in the configuration file"), &path);
                self.shadow(&mut keys);
            }
            all.append(&mut keys);
        }
        all
    }

    fn shadow(&mut self, keys: &mut Vec<FileKey>) {
        for key in keys.extract_if(.., |key| key.is_among(&WEAKENING_KEYS)) {
            let line = Line::warn("key has no effect before a duplicate of it or its section");
            (self.warn)(line, &key.path);
        }
        if !(self.are_valid)(keys) {
            keys.clear();
        }
        keys.iter_mut().for_each(|key| key.is_shadowed = true);
    }
}
