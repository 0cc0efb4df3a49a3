//! Flattens the configuration file, and decides what becomes of duplicate keys.
//!
//! etcd reads only the last copy of a key or section. Here an earlier copy applies too, because
//! the manual says so, and dropping it could turn TLS off. But it must neither prevent a
//! start nor weaken what etcd reads.

use super::yaml::YamlNode;
use etcd_platform::logging::Line;

/// Keys that weaken verification.
const WEAKENING_KEYS: [&str; 4] = [
    "peer-transport-security.skip-client-san-verification",
    "discovery-config.client.secure.insecure-skip-tls-verify",
    "PeerTLSInfo.InsecureSkipVerify",
    "PeerTLSInfo.ServerName",
];

/// A key of the file that is not a section.
#[derive(Clone)]
pub(super) struct FileKey {
    pub(super) path: String,
    pub(super) node: YamlNode,
    pub(super) is_in_section: bool,
    /// It, or a section around it, is repeated later.
    pub(super) is_shadowed: bool,
}

pub(super) struct Flattener<'a> {
    pub(super) is_section: fn(&str) -> bool,
    pub(super) are_valid: &'a dyn Fn(&[FileKey]) -> bool,
    /// Gets a warning and the key that it is about.
    pub(super) warn: &'a mut dyn FnMut(Line, &str),
}

impl Flattener<'_> {
    /// The keys to apply, in the order of `entries`.
    pub(super) fn flatten(
        &mut self,
        prefix: &str,
        entries: Vec<(String, YamlNode)>,
    ) -> Vec<FileKey> {
        let (mut all, mut rest) = (Vec::new(), entries.into_iter());
        while let Some((name, node)) = rest.next() {
            let path = format!("{prefix}{name}");
            let mut keys = match node {
                YamlNode::Map(entries) if (self.is_section)(&path) => {
                    self.flatten(&format!("{path}."), entries)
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
        let weakens = |key: &mut FileKey| {
            WEAKENING_KEYS
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&key.path))
        };
        for key in keys.extract_if(.., weakens) {
            let line = Line::warn("key has no effect before a duplicate of it or its section");
            (self.warn)(line, &key.path);
        }
        if !(self.are_valid)(keys) {
            keys.clear();
        }
        keys.iter_mut().for_each(|key| key.is_shadowed = true);
    }
}
