//! The configuration file: YAML or JSON, read without flags and variables.
//!
//! etcd converts the file to JSON and decodes that by Go's rules: no conversion between types, keys
//! in any case, unknown keys ignored. The errors are Go's. Unknown keys cause a warning here,
//! because a misspelt key is a setting that silently has no effect.

use std::path::{Path, PathBuf};

use strsim::levenshtein;

use super::file_duplicates::{FileKey, Flattener};
use super::gates::FeatureGates;
use super::legacy;
use super::settings::{Origin, Settings, suite_name};
use super::table::{OPTIONS, position};
use super::value::{Kind, Value};
use super::yaml::{self, KeyIndex, YamlNode};
use etcd_platform::logging::Line;
use etcd_platform::net::url;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FileError {
    /// It cannot be read.
    #[error("open {path}: {reason}")]
    Open { path: String, reason: String },
    /// It is not YAML.
    #[error("error converting YAML to JSON: yaml: {0}")]
    Yaml(String),
    /// It is not text.
    #[error("error converting YAML to JSON: yaml: {0}")]
    Encoding(String),
    /// A value has the wrong type.
    #[error("error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {0}")]
    Kind(String),
    /// A value has the right type but is invalid.
    #[error("{0}")]
    Value(String),
    /// A list of URLs is invalid. etcd prints this without a log line.
    #[error("unexpected error setting up {key}: {reason}")]
    Urls {
        /// The key as etcd names it.
        key: String,
        reason: String,
    },
}

/// An error and its location.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LocatedFileError {
    pub(super) error: FileError,
    pub(super) path: PathBuf,
    /// The dotted key, if one is at fault.
    pub(super) key: Option<String>,
    /// The line of the key, if known.
    pub(super) line: Option<usize>,
}

/// The sections of the file, and the Go types that etcd's errors name.
const SECTIONS: [(&str, &str); 7] = [
    ("client-transport-security", "embed.securityConfig"),
    ("peer-transport-security", "embed.securityConfig"),
    ("socket-options", "transport.SocketOpts"),
    ("discovery-config", "v3discovery.DiscoveryConfig"),
    ("discovery-config.client", "clientv3.ConfigSpec"),
    ("discovery-config.client.secure", "clientv3.SecureConfig"),
    ("discovery-config.client.auth", "clientv3.AuthConfig"),
];

/// Restrictions on certificates that etcd reads under the names of its Go fields, and their
/// options. A file has no other key for a revocation list.
const GO_FIELDS: [(&str, &str); 6] = [
    ("ClientTLSInfo.CRLFile", "client-crl-file"),
    ("ClientTLSInfo.AllowedCN", "client-cert-allowed-cn"),
    (
        "ClientTLSInfo.AllowedHostname",
        "client-cert-allowed-hostname",
    ),
    ("PeerTLSInfo.CRLFile", "peer-crl-file"),
    ("PeerTLSInfo.AllowedCN", "peer-cert-allowed-cn"),
    ("PeerTLSInfo.AllowedHostname", "peer-cert-allowed-hostname"),
];

/// Go fields with lists of URLs, and their options. Ignoring them would open the default ports,
/// without TLS.
const URL_FIELDS: [(&str, &str); 6] = [
    ("ListenPeerUrls", "listen-peer-urls"),
    ("ListenClientUrls", "listen-client-urls"),
    ("ListenClientHttpUrls", "listen-client-http-urls"),
    ("ListenMetricsUrls", "listen-metrics-urls"),
    ("AdvertisePeerUrls", "initial-advertise-peer-urls"),
    ("AdvertiseClientUrls", "advertise-client-urls"),
];

/// The lists of allowed names, for clients and for peers.
const NAME_LISTS: [[&str; 2]; 2] = [
    ["client-cert-allowed-cn", "client-cert-allowed-hostname"],
    ["peer-cert-allowed-cn", "peer-cert-allowed-hostname"],
];

/// Keys that etcd declares outside its main struct; only its errors show the difference.
const OUTER_KEYS: [&str; 10] = [
    "listen-peer-urls",
    "listen-client-urls",
    "listen-client-http-urls",
    "initial-advertise-peer-urls",
    "advertise-client-urls",
    "cors",
    "host-whitelist",
    "client-transport-security",
    "peer-transport-security",
    "feature-gates",
];

/// Reads the contents of the file at `path` into `settings` and logs unknown keys.
pub(super) fn read(
    path: &Path,
    bytes: &[u8],
    settings: &mut Settings,
    notes: &mut Vec<Line>,
) -> Result<(), LocatedFileError> {
    let rejected = |error, line| LocatedFileError {
        error,
        path: path.to_owned(),
        key: None,
        line,
    };
    let text = &yaml::decode(bytes)
        .map_err(|error| rejected(FileError::Encoding(error.to_string()), error.line))?;
    let root = yaml::parse(text)
        .map_err(|error| rejected(FileError::Yaml(error.to_string()), error.line))?;
    if yaml::has_more_documents(text) {
        let line = Line::warn("only the first YAML document of the configuration file is read");
        let line = line.display("path", path.display());
        notes.push(line.with("fix", "remove the --- between the settings"));
    }
    let mut entries = match root {
        YamlNode::Null => return Ok(()),
        YamlNode::Map(entries) => entries,
        other => {
            let kind = other.json_kind();
            let text = format!("{kind} into Go value of type embed.configYAML");
            return Err(rejected(FileError::Kind(text), None));
        }
    };
    // The usual keys replace the Go fields of URLs, and those of TLS depend on the usual keys.
    entries.sort_by_key(|(key, _)| (has_go_fields(key), field_at(&URL_FIELDS, key).is_none()));
    let keys = &KeyIndex::new(text);
    let apply = |all, settings: &mut Settings, notes: &mut Vec<Line>| {
        File {
            path,
            keys,
            settings,
            notes,
        }
        .apply(all)
    };
    let mut flattener = Flattener {
        is_section: |key| has_go_fields(key) || section_at(key).is_some(),
        are_valid: &|some| apply(some.to_vec(), &mut settings.clone(), &mut Vec::new()).is_ok(),
        warn: &mut |line, key| {
            let line = line.display("path", path.display()).with("key", key);
            notes.push(line.with("fix", "write it once"));
        },
    };
    apply(flattener.flatten("", entries), settings, notes)
}

struct File<'a> {
    path: &'a Path,
    keys: &'a KeyIndex,
    settings: &'a mut Settings,
    notes: &'a mut Vec<Line>,
}

impl File<'_> {
    fn apply(mut self, keys: Vec<FileKey>) -> Result<(), LocatedFileError> {
        let (go_fields, mut applied): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| {
            key.is_in_section && key.path.split('.').next().is_some_and(has_go_fields)
        });
        for key in &applied {
            // Written as one key, it is unknown to etcd, and must not turn verification off.
            if key
                .path
                .eq_ignore_ascii_case("PeerTLSInfo.InsecureSkipVerify")
            {
                self.unknown(&key.path);
            } else {
                self.entry(&key.path, key.node.clone())?;
            }
        }
        // As in etcd, a list that is not empty wins over `AllowedCN` and `AllowedHostname`.
        let has_list =
            |lists: &[&'static str; 2]| lists.iter().any(|list| self.has_own_list(list, &applied));
        let listed: Vec<_> = NAME_LISTS.into_iter().filter(has_list).flatten().collect();
        for key in go_fields {
            if field_at(&GO_FIELDS, &key.path).is_some_and(|at| listed.contains(&OPTIONS[at].name))
            {
                let line = Line::warn("key has no effect beside a list of allowed names")
                    .display("path", self.path.display())
                    .with("key", key.path);
                self.notes.push(line.with("fix", "remove it"));
            } else {
                self.entry(&key.path, key.node.clone())?;
                applied.push(key);
            }
        }
        // Common names and host names exclude each other, so a shadowed list yields to the one that
        // etcd reads.
        for (list, other) in NAME_LISTS
            .into_iter()
            .flat_map(|[names, hosts]| [(names, hosts), (hosts, names)])
        {
            if is_shadowed(list, &applied) && self.has_own_list(other, &applied) {
                let how = "replaced by a later list of allowed names";
                self.settings.derive(list, Value::Texts(Vec::new()), how);
            }
        }
        Ok(())
    }

    fn has_own_list(&self, name: &'static str, applied: &[FileKey]) -> bool {
        !self.settings.texts(name).is_empty() && !is_shadowed(name, applied)
    }

    fn entry(&mut self, path: &str, node: YamlNode) -> Result<(), LocatedFileError> {
        if let Some(section) = section_at(path) {
            self.section_without_keys(section, self.keys.resolve(path, node))?;
        } else if path == "CORS" && matches!(node, YamlNode::Map(_)) {
            // etcd adds this Go field to its default, which allows every origin.
            self.unknown(path);
        } else if let Some(at) = option_at(path) {
            self.option(at, node)?;
        } else if let Some((at, urls)) = field_at(&URL_FIELDS, path).zip(go_urls(&node)) {
            let origin = Origin::File(self.path.to_owned(), self.line(path));
            self.settings.set(at, urls, origin);
        } else if !self.tls_field(path, &node) {
            match (node, field_at(&GO_FIELDS, path)) {
                (YamlNode::Text(text), Some(at)) if !text.is_empty() => {
                    let value = if OPTIONS[at].list_in_file {
                        Value::Texts(vec![text])
                    } else {
                        Value::Text(text)
                    };
                    let origin = Origin::File(self.path.to_owned(), self.line(path));
                    self.settings.set(at, value, origin);
                }
                _ => self.unknown(path),
            }
        }
        Ok(())
    }

    /// Applies a Go field of TLS that has no option. Returns whether it did.
    fn tls_field(&mut self, path: &str, node: &YamlNode) -> bool {
        let settings = &mut *self.settings;
        // etcd rejects the fields beside `cipher-suites`; 0.7.0 applies the latter.
        let has_suites = !settings.texts("cipher-suites").is_empty();
        // A list that leaves no TLS version must not prevent a start: 0.7.0 starts with it.
        let has_tls13 = settings.text("tls-max-version") != "TLS1.2";
        let suites = go_suites(node)
            .filter(|ids| has_tls13 || ids.iter().any(|id| suite_name(*id).is_some()));
        match (path.to_ascii_lowercase().as_str(), node, suites) {
            ("clienttlsinfo.ciphersuites", _, Some(ids)) if !has_suites => {
                settings.client_suites = ids
            }
            ("peertlsinfo.ciphersuites", _, Some(ids)) if !has_suites => settings.peer_suites = ids,
            ("peertlsinfo.servername", YamlNode::Text(name), _) if !name.is_empty() => {
                settings.peer_server_name = Some(name.clone());
            }
            ("peertlsinfo.insecureskipverify", _, _) => {
                let YamlNode::Bool(skips) = self.keys.resolve(path, node.clone()) else {
                    return false;
                };
                settings.skips_peer_verification = skips;
                if skips {
                    let line = Line::warn("outgoing connections do not verify peers' certificates, unless allowed names are set")
                        .display("path", self.path.display())
                        .with("key", path);
                    self.notes
                        .push(line.with("fix", "remove it, and set trusted-ca-file"));
                }
            }
            _ => return false,
        }
        true
    }

    fn section_without_keys(
        &self,
        (path, go_type): (&'static str, &str),
        node: YamlNode,
    ) -> Result<(), LocatedFileError> {
        let error = match node {
            YamlNode::Null if path == "peer-transport-security" => {
                FileError::Value("invalid peer-transport-security".to_owned())
            }
            YamlNode::Null => return Ok(()),
            other => mismatch(&other, path, go_type),
        };
        Err(self.reject(error, path))
    }

    fn reject(&self, error: FileError, key: &str) -> LocatedFileError {
        LocatedFileError {
            error,
            path: self.path.to_owned(),
            key: Some(key.to_owned()),
            line: self.line(key),
        }
    }

    fn option(&mut self, at: usize, node: YamlNode) -> Result<(), LocatedFileError> {
        let path = OPTIONS[at].file_path().unwrap_or_default();
        let origin = Origin::File(self.path.to_owned(), self.line(path));
        let so_far = self.settings.rows()[at].value.clone();
        let resolved = match so_far {
            Value::Int(_) | Value::Uint(_) | Value::Duration(_) => {
                self.keys.resolve_number(path, node.clone())
            }
            _ => self.keys.resolve(path, node.clone()),
        };
        let value = match node {
            // etcd's sample file has the key without a value, which must not disable discovery.
            YamlNode::Null if path == "initial-cluster" => return Ok(()),
            // etcd treats the key as set but ignores its value.
            YamlNode::Null => so_far,
            _ if OPTIONS[at].support.is_legacy() => {
                let option = &OPTIONS[at];
                let Some(value) = legacy_value(at, path, &resolved, &so_far) else {
                    let reason = format!(
                        "this {} is not a valid {}",
                        resolved.json_kind(),
                        option.kind.name()
                    );
                    self.notes.push(legacy::unusable(option, &origin, &reason));
                    return Ok(());
                };
                value
            }
            node => value_of(at, path, &resolved, &so_far)
                .or_else(|error| match self.keys.find(path) {
                    Some(key) if key.is_inline => Err(error),
                    // 0.7.0 accepts `{password: 0123}` as a string, which etcd does not. Behind an
                    // alias, it is not known whether there are quotes.
                    _ => value_of(at, path, &node, &so_far),
                })
                .map_err(|error| self.reject(error, path))?,
        };
        self.settings.set(at, value, origin);
        Ok(())
    }

    fn unknown(&mut self, path: &str) {
        let line = Line::warn("unknown key in the configuration file; it has no effect")
            .display("path", self.path.display())
            .with("key", path);
        let line = match self.line(path) {
            Some(number) => line.with("line", number),
            None => line,
        };
        self.notes.push(match nearest(path) {
            Some(known) => line.with("did-you-mean", known),
            None => line,
        });
    }

    fn line(&self, path: &str) -> Option<usize> {
        self.keys.find(path).map(|key| key.line)
    }
}

/// Whether an option has its value from a key that etcd does not read.
fn is_shadowed(name: &str, applied: &[FileKey]) -> bool {
    let sets_it = |key: &&FileKey| {
        let has_text = matches!(&key.node, YamlNode::Text(text) if !text.is_empty());
        let field = field_at(&GO_FIELDS, &key.path).filter(|_| has_text);
        option_at(&key.path).or(field) == position(name)
    };
    applied
        .iter()
        .rfind(sets_it)
        .is_some_and(|key| key.is_shadowed)
}

fn section_at(path: &str) -> Option<(&'static str, &'static str)> {
    SECTIONS
        .into_iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(path))
}

fn option_at(path: &str) -> Option<usize> {
    let same = |known: &str| known.eq_ignore_ascii_case(path);
    OPTIONS
        .iter()
        .position(|option| option.file_path().is_some_and(same))
}

fn has_go_fields(path: &str) -> bool {
    path.eq_ignore_ascii_case("ClientTLSInfo") || path.eq_ignore_ascii_case("PeerTLSInfo")
}

fn field_at(fields: &[(&str, &str)], path: &str) -> Option<usize> {
    let field = fields.iter().find(|it| it.0.eq_ignore_ascii_case(path))?;
    position(field.1)
}

/// Converts a list of cipher suites by number.
fn go_suites(node: &YamlNode) -> Option<Vec<u16>> {
    let YamlNode::List(items) = node else {
        return None;
    };
    items
        .iter()
        .map(|item| u16::try_from(unsigned(item)?).ok())
        .collect()
}

/// Converts a list of Go's `url.URL`; `None` if it is empty or anything else.
fn go_urls(node: &YamlNode) -> Option<Value> {
    let YamlNode::List(items) = node else {
        return None;
    };
    let mut texts = Vec::new();
    for item in items {
        let YamlNode::Map(fields) = item else {
            return None;
        };
        let [scheme, host, path] = ["Scheme", "Host", "Path"].map(|name| {
            match fields.iter().rfind(|it| it.0.eq_ignore_ascii_case(name)) {
                Some((_, YamlNode::Text(text))) => text.as_str(),
                _ => "",
            }
        });
        // etcd does not validate these URLs, and uses the path only for sockets.
        let path = if scheme.starts_with("unix") { path } else { "" };
        texts.push(format!("{scheme}://{host}{path}"));
    }
    url::parse_list(&texts.join(",")).ok().map(Value::Urls)
}

/// A known key that differs in one or two letters, or has the same last part in another section.
fn nearest(path: &str) -> Option<&'static str> {
    let known = OPTIONS.iter().filter_map(|option| option.file_path());
    let same_flag = OPTIONS.iter().find(|option| option.name == path);
    same_flag.and_then(|option| option.file_path()).or_else(|| {
        let length = path.chars().count();
        known
            .filter(|key| key.len().abs_diff(length) <= 2)
            .map(|key| (levenshtein(key, path), key))
            .filter(|(distance, _)| *distance <= 2)
            .min()
            .map(|(_, key)| key)
    })
}

/// The value of an option of an earlier version. A string may also be written as for the flag.
fn legacy_value(at: usize, path: &str, node: &YamlNode, so_far: &Value) -> Option<Value> {
    value_of(at, path, node, so_far)
        .ok()
        .or_else(|| match node {
            YamlNode::Text(text) => OPTIONS[at].kind.parse(text, so_far).ok(),
            _ => None,
        })
}

/// Converts a node that is present.
fn value_of(at: usize, path: &str, node: &YamlNode, so_far: &Value) -> Result<Value, FileError> {
    let option = &OPTIONS[at];
    if option.list_in_file {
        let YamlNode::List(items) = node else {
            return Err(mismatch(node, path, "[]string"));
        };
        let mut texts = Vec::new();
        for item in items {
            match item {
                YamlNode::Text(text) => texts.push(text.clone()),
                YamlNode::Null => texts.push(String::new()),
                other => return Err(mismatch(other, path, "string")),
            }
        }
        return Ok(Value::Texts(texts));
    }
    let value = match (option.kind, node) {
        (Kind::Bool, YamlNode::Bool(value)) => Some(Value::Bool(*value)),
        (Kind::Int | Kind::Int64, node) => signed(node).map(Value::Int),
        (Kind::Duration, node) => signed(node).map(Value::Duration),
        (Kind::Uint | Kind::Uint64, node) => unsigned(node).map(Value::Uint),
        (Kind::Uint32, node) => unsigned(node)
            .filter(|n| *n <= u64::from(u32::MAX))
            .map(Value::Uint),
        // A version without quotes.
        (Kind::Choice(words), YamlNode::Float(number))
            if words.iter().any(|word| word.parse::<f64>().is_ok()) =>
        {
            Some(Value::Text(number.to_string()))
        }
        // `off` without quotes.
        (_, YamlNode::Bool(false)) if matches!(option.name, "proxy" | "auto-repair") => {
            Some(Value::Text("off".to_owned()))
        }
        (Kind::Bool, _) => None,
        (kind, YamlNode::Text(text)) => return from_text(kind, path, text, so_far),
        _ => None,
    };
    value.ok_or_else(|| mismatch(node, path, go_type(option.kind)))
}

/// Converts a string. Empty strings keep the default where etcd requires a non-empty one.
fn from_text(kind: Kind, path: &str, text: &str, so_far: &Value) -> Result<Value, FileError> {
    let keep_when_empty = matches!(
        kind,
        Kind::UrlSet | Kind::Origins | Kind::TextSet | Kind::Gates | Kind::Choice(_)
    );
    if text.is_empty() && keep_when_empty {
        return Ok(so_far.clone());
    }
    match kind {
        Kind::UrlSet => url::parse_list(text).map(Value::Urls).map_err(|reason| {
            // etcd names the wrong key here.
            let swapped = path == "advertise-client-urls";
            let key = if swapped { "advertise-peer-urls" } else { path };
            FileError::Urls {
                key: key.to_owned(),
                reason: reason.into(),
            }
        }),
        Kind::Origins => {
            let nothing = Value::Texts(Vec::new());
            kind.parse(text, &nothing).map_err(|reason| {
                FileError::Value(format!("new UniqueURLs should never fail: {reason}"))
            })
        }
        // Validation reports unknown choices; the stage of the v2 store is overridden anyway.
        Kind::Choice(_) | Kind::Text => Ok(Value::Text(text.to_owned())),
        Kind::Stages(_) => Ok(Value::Texts(vec![text.to_owned()])),
        Kind::Gates => FeatureGates::default()
            .with(text)
            .map(Value::Gates)
            .map_err(FileError::Value),
        _ => kind.parse(text, so_far).map_err(FileError::Value),
    }
}

fn signed(node: &YamlNode) -> Option<i64> {
    match node {
        YamlNode::Int(number) => Some(*number),
        YamlNode::Float(number) if number.fract() == 0.0 && number.abs() < i64::MAX as f64 => {
            Some(*number as i64)
        }
        _ => None,
    }
}

fn unsigned(node: &YamlNode) -> Option<u64> {
    match node {
        YamlNode::Uint(number) => Some(*number),
        node => signed(node).and_then(|number| u64::try_from(number).ok()),
    }
}

fn go_type(kind: Kind) -> &'static str {
    match kind {
        Kind::Bool => "bool",
        Kind::Int => "int",
        Kind::Int64 => "int64",
        Kind::Uint => "uint",
        Kind::Uint32 => "uint32",
        Kind::Uint64 => "uint64",
        Kind::Duration => "time.Duration",
        _ => "string",
    }
}

/// Go's JSON error for a value of the wrong type.
fn mismatch(node: &YamlNode, path: &str, go_type: &str) -> FileError {
    let numeric = ["int", "int64", "uint", "uint32", "uint64", "time.Duration"].contains(&go_type);
    let number = match node {
        YamlNode::Int(n) if numeric => format!(" {n}"),
        YamlNode::Uint(n) if numeric => format!(" {n}"),
        YamlNode::Float(n) if numeric => format!(" {n}"),
        _ => String::new(),
    };
    let top = path.split('.').next().unwrap_or_default();
    let outer = if OUTER_KEYS.contains(&top) {
        "configJSON"
    } else {
        "Config"
    };
    let section = path.rsplit_once('.').map(|(section, _)| section);
    let holder = SECTIONS
        .iter()
        .find(|(known, _)| Some(*known) == section)
        .and_then(|(_, go_type)| go_type.split('.').nth(1))
        .unwrap_or("configYAML");
    FileError::Kind(format!(
        "{}{number} into Go struct field {holder}.{outer}.{path} of type {go_type}",
        node.json_kind()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> String {
        let mut settings = Settings::defaults();
        let rejection = read(
            Path::new("c"),
            text.as_bytes(),
            &mut settings,
            &mut Vec::new(),
        );
        let rejection = rejection.unwrap_err();
        rejection.error.to_string()
    }

    /// The value of an option, and the number of warnings.
    fn value(text: &str, name: &'static str) -> (String, usize) {
        let (mut settings, mut notes) = (Settings::defaults(), Vec::new());
        read(Path::new("c"), text.as_bytes(), &mut settings, &mut notes).unwrap();
        (settings.get(name).value.to_string(), notes.len())
    }

    #[test]
    fn aliases_merges_and_documents_are_read_as_by_etcd() {
        let tls = "client-transport-security: &tls\n  client-cert-auth: yes\n  cert-file: '010'\n";
        let alias = format!("{tls}peer-transport-security: *tls\n");
        let merge = format!("{tls}peer-transport-security:\n  <<: *tls\n");
        let changed = format!("{merge}  cert-file: p\n");
        let replaced = "<<: {socket-options: {reuse-port: true}}\nsocket-options: {}\n";
        for (text, name, expected, warnings) in [
            (alias.as_str(), "peer-client-cert-auth", "true", 0),
            (merge.as_str(), "peer-client-cert-auth", "true", 0),
            (merge.as_str(), "peer-cert-file", "010", 0),
            (changed.as_str(), "peer-cert-file", "p", 0),
            (replaced, "socket-reuse-port", "false", 0),
            ("name: a\n<<: [{name: b}, {name: c}]\n", "name", "b", 0),
            ("---\nname: a\n---\n", "name", "a", 0),
            ("pre-vote: no\n---\npre-vote: 'x'\n", "pre-vote", "false", 1),
            (
                "quota-backend-bytes: 1.0e+15",
                "quota-backend-bytes",
                "1000000000000000",
                0,
            ),
        ] {
            assert_eq!(value(text, name), (expected.to_owned(), warnings), "{text}");
        }
    }

    #[test]
    fn only_the_last_of_duplicate_keys_must_be_valid() {
        let text = "max-wals: x\nmax-wals: 7\n";
        assert_eq!(value(text, "max-wals"), ("7".to_owned(), 1));
        let text = "socket-options: {reuse-port: true, reuse-address: 5}\nsocket-options: {}\n";
        assert_eq!(value(text, "socket-reuse-port"), ("false".to_owned(), 1));
        let text = "socket-options: {reuse-port: true}\nsocket-options: {}\n";
        assert_eq!(value(text, "socket-reuse-port"), ("true".to_owned(), 1));
        assert!(error("max-wals: 7\nmax-wals: x\n").contains("unmarshal string"));
    }

    #[test]
    fn an_earlier_section_does_not_weaken_the_last() {
        let peer = "peer-transport-security";
        let first = format!(
            "{peer}: {{skip-client-san-verification: true, client-cert-auth: true, allowed-cn: [a]}}\n"
        );
        let (names, hosts) = ("peer-cert-allowed-cn", "peer-cert-allowed-hostname");
        for (last, name, expected) in [
            ("{}", "peer-skip-client-san-verification", "false"),
            ("{}", "peer-client-cert-auth", "true"),
            ("{}", names, "a"),
            ("{allowed-cn: }\nPeerTLSInfo: {AllowedCN: b}", names, "a"),
            ("{allowed-hostname: [h]}", names, ""),
            ("{allowed-hostname: [h]}", hosts, "h"),
            ("{}\nPeerTLSInfo: {AllowedCN: b}", names, "b"),
            ("{}\nPeerTLSInfo: {AllowedHostname: h}", names, ""),
        ] {
            let text = format!("{first}{peer}: {last}\n");
            assert_eq!(value(&text, name).0, expected, "{text}");
        }
    }

    #[test]
    fn restrictions_in_go_fields_apply() {
        for (path, name) in GO_FIELDS {
            let (section, field) = path.split_once('.').unwrap();
            let text =
                format!("{section}:\n  {field}: a\npeer-transport-security:\n  allowed-cn: []\n");
            assert_eq!(value(&text, name), ("a".to_owned(), 0), "{path}");
        }
        let text = "ClientTLSInfo: {CertFile: a}";
        assert_eq!(value(text, "cert-file"), (String::new(), 1));
    }

    #[test]
    fn a_list_of_allowed_names_wins_over_go_fields() {
        for field in ["AllowedCN", "AllowedHostname"] {
            let text = format!(
                "PeerTLSInfo:\n  {field}: c\npeer-transport-security:\n  allowed-cn: [a, b]\n"
            );
            assert_eq!(value(&text, "peer-cert-allowed-cn"), ("a,b".to_owned(), 1));
            assert_eq!(value(&text, "peer-cert-allowed-hostname").0, "");
        }
    }

    #[test]
    fn origins_in_the_go_field_only_warn() {
        assert_eq!(value("CORS: {a.test: {}}", "cors"), (String::new(), 1));
    }

    #[test]
    fn urls_in_go_fields_apply_unless_the_usual_key_is_set() {
        for (field, name) in URL_FIELDS {
            let urls = format!("{field}: [{{Scheme: https, Host: '127.0.0.1:1', Path: /}}]\n");
            for (usual, expected) in [("", "https://127.0.0.1:1"), ("http://a:2", "http://a:2")] {
                let text = format!("{name}: '{usual}'\n{urls}");
                assert_eq!(value(&text, name), (expected.to_owned(), 0), "{text}");
            }
        }
        assert_eq!(value("ListenPeerUrls: []", "listen-peer-urls").1, 1);
    }

    #[test]
    fn numbers_may_have_leading_zeros() {
        for (name, text, expected) in [
            ("election-timeout", "0900", "900"),
            ("election-timeout", "1_000.0", "1000"),
            ("quota-backend-bytes", "-010", "-8"),
            ("name", "0900", "0900"),
        ] {
            assert_eq!(value(&format!("{name}: {text}"), name).0, expected);
        }
        assert!(error("election-timeout: '0900'").contains("unmarshal string"));
    }

    /// The expected texts are etcd 3.7.1's output for the same files.
    #[test]
    fn errors_match_upstream() {
        let json = "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal ";
        for (text, reason) in [
            (
                "name: 5",
                "number into Go struct field configYAML.Config.name of type string",
            ),
            (
                "name: on",
                "bool into Go struct field configYAML.Config.name of type string",
            ),
            (
                "name: [a]",
                "array into Go struct field configYAML.Config.name of type string",
            ),
            (
                "listen-peer-urls: 5",
                "number into Go struct field configYAML.configJSON.listen-peer-urls of type string",
            ),
            (
                "client-transport-security:\n  cert-file: 5",
                "number into Go struct field \
                 securityConfig.configJSON.client-transport-security.cert-file of type string",
            ),
            (
                "client-transport-security: 5",
                "number into Go struct field configYAML.configJSON.client-transport-security of \
                 type embed.securityConfig",
            ),
            (
                "log-outputs: stderr",
                "string into Go struct field configYAML.Config.log-outputs of type []string",
            ),
            (
                "log-outputs: [5]",
                "number into Go struct field configYAML.Config.log-outputs of type string",
            ),
            (
                "discovery-config:\n  client:\n    endpoints: 5",
                "number into Go struct field ConfigSpec.Config.discovery-config.client.endpoints \
                 of type []string",
            ),
            (
                "heartbeat-interval: -1",
                "number -1 into Go struct field configYAML.Config.heartbeat-interval of type uint",
            ),
            (
                "heartbeat-interval: 1.5",
                "number 1.5 into Go struct field configYAML.Config.heartbeat-interval of type uint",
            ),
            (
                "grpc-keepalive-min-time: 5s",
                "string into Go struct field configYAML.Config.grpc-keepalive-min-time of type \
                 time.Duration",
            ),
            (
                "max-concurrent-streams: 5000000000",
                "number 5000000000 into Go struct field configYAML.Config.max-concurrent-streams \
                 of type uint32",
            ),
            (
                "pre-vote: \"yes\"",
                "string into Go struct field configYAML.Config.pre-vote of type bool",
            ),
            ("[a]", "array into Go value of type embed.configYAML"),
        ] {
            assert_eq!(error(text), format!("{json}{reason}"));
        }
        assert_eq!(
            error("peer-transport-security:"),
            "invalid peer-transport-security"
        );
        assert_eq!(
            error("feature-gates: X=true"),
            "unrecognized feature gate: X"
        );
        assert_eq!(
            error("advertise-client-urls: x"),
            "unexpected error setting up advertise-peer-urls: URL scheme must be http, https, \
             unix, or unixs: x"
        );
    }
}
