//! The effective values and their origins.
//!
//! There is one row for each option of the table, at the same index, and its value always has the
//! option's type. The getters therefore panic only on a wrong name or type in the code, never on
//! input. A derived value does not count as set.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::gates::FeatureGates;
use super::provenance::Provenance;
use super::table::{OPTIONS, position};
use super::value::Value;
use etcd_platform::net::Url;

/// The origin of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    Flag,
    /// An environment variable.
    Variable(String),
    /// A configuration file, with the line if known.
    File(PathBuf, Option<usize>),
    /// Derived from other values; the text says how.
    Derived(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Flag => f.write_str("flag"),
            Self::Variable(name) => write!(f, "variable {name}"),
            Self::File(path, Some(line)) => write!(f, "{}:{line}", path.display()),
            Self::File(path, None) => path.display().fmt(f),
            Self::Derived(how) => write!(f, "derived: {how}"),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Setting {
    pub value: Value,
    pub origin: Origin,
    /// Whether it was set explicitly, even to the default.
    pub is_set: bool,
}

/// One setting per row of [`OPTIONS`].
#[derive(Clone, Debug)]
pub struct Settings {
    rows: Vec<Setting>,
    /// `CipherSuites` of a file's `ClientTLSInfo`, by number. Like the fields below, it has no
    /// option.
    pub(super) client_suites: Vec<u16>,
    /// `CipherSuites` of `PeerTLSInfo`.
    pub(super) peer_suites: Vec<u16>,
    /// `ServerName` of `PeerTLSInfo`.
    pub(super) peer_server_name: Option<String>,
    /// `InsecureSkipVerify` of `PeerTLSInfo`.
    pub(super) skips_peer_verification: bool,
    pub(super) provenance: Box<Provenance>,
}

/// The name of a TLS 1.2 cipher suite, if it is supported.
pub(super) fn suite_name(id: u16) -> Option<&'static str> {
    match id {
        0xc02b => Some("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"),
        0xc02c => Some("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"),
        0xc02f => Some("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
        0xc030 => Some("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
        0xcca8 => Some("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"),
        0xcca9 => Some("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"),
        _ => None,
    }
}

/// Methods that return the value of an option of a certain type.
macro_rules! getters {
    ($($(#[$doc:meta])* $getter:ident -> $type:ty: $kind:ident($value:ident) => $result:expr;)+) => {
        impl Settings {
            $($(#[$doc])*
            pub fn $getter(&self, name: &'static str) -> $type {
                match &self.get(name).value {
                    Value::$kind($value) => $result,
                    other => unreachable!("{name} is {other:?}"),
                }
            })+
        }
    };
}

getters! {
    text -> &str: Text(text) => text;
    bool -> bool: Bool(is_on) => *is_on;
    int -> i64: Int(number) => *number;
    uint -> u64: Uint(number) => *number;
    /// A duration in nanoseconds, possibly negative.
    nanos -> i64: Duration(nanos) => *nanos;
    urls -> &[Url]: Urls(urls) => urls;
    texts -> &[String]: Texts(texts) => texts;
    gates -> &FeatureGates: Gates(gates) => gates;
}

impl Settings {
    pub fn defaults() -> Self {
        let row = |option: &super::options::Opt| Setting {
            value: option.default_value(),
            origin: Origin::Default,
            is_set: false,
        };
        Self {
            rows: OPTIONS.iter().map(row).collect(),
            client_suites: Vec::new(),
            peer_suites: Vec::new(),
            peer_server_name: None,
            skips_peer_verification: false,
            provenance: Box::default(),
        }
    }

    /// All settings, in the order of [`OPTIONS`].
    pub fn rows(&self) -> &[Setting] {
        &self.rows
    }

    /// Sets the option with index `at` in the table.
    pub fn set(&mut self, at: usize, value: Value, origin: Origin) {
        if let Some(row) = self.rows.get_mut(at) {
            *row = Setting {
                value,
                origin,
                is_set: true,
            };
        }
    }

    /// Changes a value that follows from others, without marking it as set.
    pub fn derive(&mut self, name: &'static str, value: Value, how: &'static str) {
        if let Some(row) = position(name).and_then(|at| self.rows.get_mut(at)) {
            row.value = value;
            row.origin = Origin::Derived(how);
        }
    }

    /// The setting of an option. Tests ensure that `name` is in the table.
    pub fn get(&self, name: &'static str) -> &Setting {
        match position(name).and_then(|at| self.rows.get(at)) {
            Some(row) => row,
            None => unreachable!("no option {name} in the table"),
        }
    }

    /// Whether an option was set explicitly.
    pub fn is_set(&self, name: &'static str) -> bool {
        self.get(name).is_set
    }

    /// Whether an option was set, and not by a unit's `ETCD_DEFAULT_*`.
    pub fn is_explicit(&self, name: &'static str) -> bool {
        self.is_set(name)
            && !matches!(&self.get(name).origin, Origin::Variable(it) if it.starts_with("ETCD_DEFAULT_"))
    }

    /// Whether an option has its default, given or not.
    pub(super) fn is_default(&self, name: &'static str) -> bool {
        let at = position(name);
        at.is_some_and(|at| self.rows[at].value == OPTIONS[at].default_value())
    }

    /// A duration; negative ones count as zero.
    pub(super) fn duration(&self, name: &'static str) -> Duration {
        Duration::from_nanos(u64::try_from(self.nanos(name)).unwrap_or(0))
    }
}
