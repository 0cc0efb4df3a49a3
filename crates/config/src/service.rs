//! The configuration of `etcd.service` as its next start would read it, for the commands that
//! manage the service.

use std::io;
use std::path::{Path, PathBuf};

use super::inspect::examine;
use super::model::Config;
use super::process;
use super::sources::{SETTINGS_FILE, Sources};
use super::unit::{Unit, UnitError, Unresolved};
use etcd_platform::diagnostic::Diagnostic;

/// Why the configuration of a service or of its process is unknown, or cannot be kept.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Unit(#[from] UnitError),
    #[error("{0}: write the value itself with systemctl edit etcd")]
    Unresolved(Unresolved),
    #[error(
        "etcd.service starts etcd through a wrapper program, so its configuration is unknown: see systemctl cat etcd"
    )]
    Wrapped,
    #[error("the configuration of etcd.service is not valid: {}", joined(.0, "\n"))]
    InvalidService(Vec<Diagnostic>),
    #[error("the configuration is not valid: {}", joined(.0, "\n"))]
    Invalid(Vec<Diagnostic>),
    #[error("cannot read the settings of process {pid}: {error}")]
    Process { pid: i32, error: io::Error },
    /// Another unit would run the member differently, even with the best drop-in.
    #[error("{}", joined(.0, "; "))]
    WouldChange(Vec<Difference>),
}

/// How the member of a new unit would differ from that of the old one.
#[derive(Debug, thiserror::Error)]
pub enum Difference {
    #[error("{name} would change from {old:?} to {new:?}")]
    Value {
        name: &'static str,
        old: String,
        new: String,
    },
    #[error("only the new unit reads {}", .0.join(" and "))]
    NewFiles(Vec<String>),
    #[error("{} would become optional", .0.display())]
    OptionalFile(PathBuf),
}

fn joined(items: &[impl ToString], separator: &str) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(separator)
}

pub struct ServiceConfig {
    pub config: Config,
    /// The environment of the service.
    variables: Vec<(String, String)>,
}

impl ServiceConfig {
    /// Reads the unit and its files below `root`. `settings`: the contents to assume for
    /// [`SETTINGS_FILE`].
    pub fn read(root: &Path, settings: Option<&[u8]>) -> Result<Self, ServiceError> {
        with_unit(root, settings, Self::resolve)
    }

    /// The environment of the service, even if it is not a valid configuration.
    pub fn variables(root: &Path, settings: &[u8]) -> Result<Vec<(String, String)>, ServiceError> {
        with_unit(root, Some(settings), |_, sources| Ok(sources.variables))
    }

    fn resolve(unit: Unit, mut sources: Sources<'_>) -> Result<Self, ServiceError> {
        if let Some(what) = unit.unresolved(&sources.variables, identifies_member) {
            return Err(ServiceError::Unresolved(what));
        }
        let flags = unit.flags(&sources.variables);
        sources.words.extend(flags.ok_or(ServiceError::Wrapped)?);
        let (report, config) = examine(&sources);
        let Some(mut config) = config else {
            return Err(ServiceError::InvalidService(report.into_errors()));
        };
        let base = unit.working_directory.unwrap_or_else(|| PathBuf::from("/"));
        config.resolve_from(&base);
        Ok(Self {
            config,
            variables: sources.variables,
        })
    }

    /// The value of a variable, unless it is empty.
    pub fn variable(&self, name: &str) -> Option<&str> {
        let found = self.variables.iter().find(|(known, _)| known == name);
        found
            .map(|(_, value)| value.as_str())
            .filter(|it| !it.is_empty())
    }

    /// Whether the member reads a YAML file, and therefore ignores variables.
    pub fn uses_config_file(&self) -> bool {
        self.config.settings.is_set("config-file") || self.variable("ETCD_CONFIG_FILE").is_some()
    }
}

/// Whether a variable sets the member's name, addresses or paths.
fn identifies_member(name: &str) -> bool {
    [
        "ETCD_NAME",
        "_DEFAULT_NAME",
        "_CLUSTER",
        "_URLS",
        "_DIR",
        "_FILE",
    ]
    .iter()
    .any(|end| name.ends_with(end))
}

fn with_unit<T>(
    root: &Path,
    settings: Option<&[u8]>,
    then: impl FnOnce(Unit, Sources<'_>) -> Result<T, ServiceError>,
) -> Result<T, ServiceError> {
    let host = process::sources();
    let below = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));
    let read_file = |path: &Path| match settings {
        Some(settings) if path == Path::new(SETTINGS_FILE) => Ok(settings.to_vec()),
        _ => (host.read_file)(&below(path)),
    };
    let mut sources = Sources {
        words: vec!["etcd".to_owned()],
        variables: Vec::new(),
        environment_files: Vec::new(),
        read_file: &read_file,
        list_directory: &|path| (host.list_directory)(&below(path)),
        ..host
    };
    let unit = Unit::load("etcd.service", &sources)?;
    unit.require_whole()?;
    sources.variables = unit.environment(&sources)?;
    sources.environment_files = unit.environment_files(&sources);
    then(unit, sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_identity_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("etc/systemd/system/etcd.service.d");
        std::fs::create_dir_all(&directory).unwrap();
        for (name, is_ok) in [
            ("ETCD_NAME", false),
            ("ETCD_DISTRIBUTED_TRACING_INSTANCE_ID", true),
        ] {
            let text = format!("[Service]\nEnvironment={name}=%m");
            std::fs::write(directory.join("a.conf"), text).unwrap();
            assert_eq!(
                ServiceConfig::read(root.path(), None).is_ok(),
                is_ok,
                "{name}"
            );
        }
    }

    #[test]
    fn a_configuration_file_given_by_flag_is_noticed() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("c.yml"), "name: a").unwrap();
        let uses_file = |settings: &str| {
            let service = ServiceConfig::read(root.path(), Some(settings.as_bytes()));
            service.unwrap().uses_config_file()
        };
        assert!(uses_file("DAEMON_ARGS=--config-file=/c.yml"));
        assert!(uses_file("ETCD_CONFIG_FILE=/c.yml"));
        assert!(!uses_file("ETCD_NAME=a"));
    }
}
