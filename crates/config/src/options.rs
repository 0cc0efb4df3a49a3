//! Definition of an option, and the constructors used in the [option table](super::table).

use etcd_base::go::parse_duration_with_days;

use super::support::Support;
use super::value::{Kind, Value};

/// An option with everything that flags, environment, configuration file, help, samples and docs
/// need to know about it.
#[derive(Clone, Copy, Debug)]
pub struct Opt {
    /// The flag without its dashes.
    pub name: &'static str,
    pub kind: Kind,
    /// The default as flag text; an empty string is the type's empty value.
    pub default: &'static str,
    /// The value in effect if the option is not set, when it differs from `default`.
    pub effective: Option<&'static str>,
    pub group: Group,
    /// Its key in a configuration file.
    pub file_key: FileKey,
    /// Whether it is a YAML list in a configuration file where the flag is comma-separated.
    pub list_in_file: bool,
    /// One-line description.
    pub meaning: &'static str,
    /// Whether this release supports it.
    pub support: Support,
    /// Warning logged if the option is used.
    pub deprecation: Option<&'static str>,
    /// Whether there is a flag and a variable, or only a file key.
    pub on_command_line: bool,
    /// Whether upstream etcd does not have it.
    pub beyond: bool,
}

/// Sections of help and sample files, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Group {
    Member,
    Clustering,
    Security,
    Auth,
    Monitoring,
    Logging,
    Tracing,
    Features,
    /// Options that can lose data.
    Unsafe,
    /// Not listed.
    Hidden,
}

impl Group {
    pub(crate) const LISTED: [Self; 9] = [
        Self::Member,
        Self::Clustering,
        Self::Security,
        Self::Auth,
        Self::Monitoring,
        Self::Logging,
        Self::Tracing,
        Self::Features,
        Self::Unsafe,
    ];

    /// The heading, as in etcd's help.
    pub fn title(self) -> &'static str {
        match self {
            Self::Member => "Member",
            Self::Clustering => "Clustering",
            Self::Security => "Security",
            Self::Auth => "Auth",
            Self::Monitoring => "Profiling and Monitoring",
            Self::Logging => "Logging",
            Self::Tracing => "Distributed tracing",
            Self::Features => "Features",
            Self::Unsafe => "Unsafe feature",
            Self::Hidden => "",
        }
    }
}

/// Where an option is in a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKey {
    /// At the top level, under the flag's name.
    Same,
    /// In a section, as a dotted path.
    Path(&'static str),
    /// Not available.
    None,
}

/// A supported option with the same name in a file.
pub(super) const fn opt(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    group: Group,
    meaning: &'static str,
) -> Opt {
    Opt {
        name,
        kind,
        default,
        effective: None,
        group,
        file_key: FileKey::Same,
        list_in_file: false,
        meaning,
        support: Support::Served,
        deprecation: None,
        on_command_line: true,
        beyond: false,
    }
}

impl Opt {
    /// Sets a different key in configuration files.
    pub const fn key(mut self, path: &'static str) -> Self {
        self.file_key = FileKey::Path(path);
        self
    }

    pub(crate) const fn not_in_file(mut self) -> Self {
        self.file_key = FileKey::None;
        self
    }

    /// Makes the option a file key only, without flag or variable.
    pub(crate) const fn only_in_file(mut self) -> Self {
        self.on_command_line = false;
        self
    }

    /// Marks an option that upstream etcd does not have.
    pub const fn beyond(mut self) -> Self {
        self.beyond = true;
        self
    }

    /// Marks an option that etcd 3.7 removed, but this server supports.
    pub const fn retained(mut self) -> Self {
        self.support = Support::Retained;
        self.beyond()
    }

    /// Makes the option a YAML list in configuration files.
    pub const fn list(mut self) -> Self {
        self.list_in_file = true;
        self
    }

    /// Sets an effective default that differs from the flag's.
    pub(crate) const fn effectively(mut self, text: &'static str) -> Self {
        self.effective = Some(text);
        self
    }

    /// Marks an option that is accepted and ignored, for the given reason.
    pub(crate) const fn no_effect(mut self, reason: &'static str) -> Self {
        self.support = Support::NoEffect(reason);
        self
    }

    /// Sets etcd's deprecation warning.
    pub const fn deprecated(mut self, warning: &'static str) -> Self {
        self.deprecation = Some(warning);
        self
    }

    /// The environment variable: `ETCD_` and the flag in upper case with `_` for `-`.
    pub fn variable(&self) -> String {
        format!("ETCD_{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }

    /// The dotted path in a configuration file.
    pub(crate) fn file_path(&self) -> Option<&'static str> {
        match self.file_key {
            FileKey::Same => Some(self.name),
            FileKey::Path(path) => Some(path),
            FileKey::None => None,
        }
    }

    /// A value of this option as shown in logs and reports.
    pub fn shown(&self, value: &Value) -> String {
        self.concealed(&value.to_string())
    }

    /// Parses the text of a flag or variable. A duration that no etcd has may also be in days.
    pub(super) fn parse(&self, text: &str, so_far: &Value) -> Result<Value, String> {
        if self.kind == Kind::Duration
            && self.beyond
            && !self.support.is_legacy()
            && let Ok(nanos) = parse_duration_with_days(text)
        {
            return Ok(Value::Duration(nanos));
        }
        self.kind.parse(text, so_far)
    }

    /// The default, parsed.
    pub fn default_value(&self) -> Value {
        self.kind.initial(self.default)
    }

    /// The default as shown in help and samples.
    pub(crate) fn shown_default(&self) -> &'static str {
        self.effective.unwrap_or(self.default)
    }
}
