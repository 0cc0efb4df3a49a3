//! The settings of a backup. A unit has them in its environment, and in the files that `prepare`
//! has handed over. A cron job has neither, and reads backup.conf itself.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::log;
use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, variable};
use etcd_archive::Retention;
use etcd_base::go::{parse_duration_with_days, path_error};
use etcd_base::types::BoxError;
use etcd_config::host_root;
use etcd_pki::{PkiStore, names};

/// Relative to the host's root.
pub(crate) const SETTINGS: &str = "etc/etcd/backup.conf";
/// Names the archive. Without it, the service only saves snapshots.
pub const LOCATION_VARIABLE: &str = "ETCD_BACKUP_TO";
/// Names the WAL directory of an upstream member, from which the archiver then reads.
pub const WAL_VARIABLE: &str = "ETCD_BACKUP_WAL_DIR";
/// Names the data directory of that member, for the steps that a restore prints.
pub const DATA_VARIABLE: &str = "ETCD_BACKUP_DATA_DIR";
/// Name the files with which the service connects to a member.
pub const TLS_VARIABLES: [&str; 3] = ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"];
/// Names the address at which the archiver serves its metrics.
pub const METRICS_VARIABLE: &str = "ETCD_BACKUP_METRICS";
/// Says for how long an archive keeps every change.
pub const WINDOW_VARIABLE: &str = "ETCD_BACKUP_WINDOW";
/// Lets an archive in an object store be started without encryption.
pub const UNENCRYPTED_VARIABLE: &str = "ETCD_BACKUP_ALLOW_UNENCRYPTED";
pub(super) const COMPRESS_VARIABLE: &str = "ETCD_BACKUP_COMPRESS";
/// How the variables begin that say how to connect to the members.
pub(super) const CONNECTION_PREFIX: &str = "ETCDCTL_";
/// Variables that name a file with credentials. A unit gets a copy under the variable's name.
pub(super) const KEY_VARIABLES: [&str; 4] = [
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "GOOGLE_APPLICATION_CREDENTIALS",
    IDENTITY_VARIABLE,
];
/// Names the CAs of an object store. A unit gets a copy of that file, too.
pub(super) const CA_VARIABLE: &str = "AWS_CA_BUNDLE";
/// The file in a unit's runtime directory with the variables for this host's member.
pub(super) const CONNECTION_FILE: &str = "connection";
const KEEP_VARIABLES: [&str; 3] = [
    "ETCD_BACKUP_KEEP_HOURLY",
    "ETCD_BACKUP_KEEP_DAILY",
    "ETCD_BACKUP_KEEP_WEEKLY",
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("/{SETTINGS} cannot be read ({0}): run this command as root")]
    Unreadable(io::Error),
    #[error("/{SETTINGS} is invalid: {0}")]
    Invalid(BoxError),
    #[error("{}", path_error("read", .0, .1))]
    HandedOver(PathBuf, io::Error),
    #[error("no directory '{}': specify one, or run systemctl start etcd-backup", .0.display())]
    NoDirectory(PathBuf),
    #[error("{name} must be true or false, not '{value}'")]
    Switch { name: &'static str, value: String },
    #[error("{name} must be a whole number, not '{value}'")]
    Count { name: &'static str, value: String },
    #[error("{WINDOW_VARIABLE} must be a duration, such as 96h or 30d, not '{0}'")]
    Window(String),
    #[error("ETCD_BACKUP_KEEP_*: all are 0, nothing would be kept")]
    NothingKept,
}

pub(super) struct BackupSettings {
    pub(super) directory: PathBuf,
    /// No directory was named, as a cron job would.
    pub(super) is_service: bool,
    pub(super) retention: Retention,
    pub(super) compresses: bool,
    pub(super) allows_unencrypted: bool,
    /// The key that `etcd cluster` has given this host, also if it has no settings for backups.
    pub(super) cluster_key: Option<PathBuf>,
    /// Replace variables of the environment.
    pub(super) overrides: BTreeMap<String, String>,
}

impl BackupSettings {
    pub(super) fn read(directory: Option<PathBuf>) -> Result<Self, SettingsError> {
        let is_service = directory.is_none();
        let directory = directory.filter(|it| !it.as_os_str().is_empty());
        let directory = directory.or_else(state_directory).unwrap_or_default();
        if !directory.is_dir() {
            return Err(SettingsError::NoDirectory(directory));
        }
        let runtime = runtime_directory().filter(|_| is_service);
        let overrides = match &runtime {
            Some(runtime) if runtime.join(CONNECTION_FILE).exists() => handed_over(runtime)?,
            _ => left_to_the_file()?,
        };
        let copy = runtime.map(|it| it.join(names::ARCHIVE_KEY));
        let mut cluster_keys = copy
            .into_iter()
            .chain([PkiStore::below(&host_root()).path(names::ARCHIVE_KEY)]);
        Ok(Self {
            directory,
            is_service,
            retention: retention(&overrides)?,
            cluster_key: cluster_keys.find(|it| std::fs::File::open(it).is_ok()),
            compresses: switch(COMPRESS_VARIABLE)?,
            allows_unencrypted: switch(UNENCRYPTED_VARIABLE)?,
            overrides,
        })
    }

    pub(super) fn variable(&self, name: &str) -> Option<String> {
        let replaced = self.overrides.get(name).cloned();
        replaced.or_else(|| variable(name, &[]))
    }

    /// The hours, days, weeks and window of the retention that are set. A default must not pass for
    /// a setting, which may shorten an archive's retention.
    pub(super) fn explicit_retention(&self) -> [Option<usize>; 4] {
        let Retention {
            hours,
            days,
            weeks,
            window_hours,
        } = self.retention;
        let [hourly, daily, weekly] = KEEP_VARIABLES.map(|name| self.variable(name));
        [
            hourly.and(Some(hours)),
            daily.and(Some(days)),
            weekly.and(Some(weeks)),
            self.variable(WINDOW_VARIABLE).and(Some(window_hours)),
        ]
    }
}

/// Where systemd lets a service keep its files.
pub(super) fn state_directory() -> Option<PathBuf> {
    variable("STATE_DIRECTORY", &[]).map(PathBuf::from)
}

/// A service's private directory in memory. A drop-in may have added further ones.
pub(super) fn runtime_directory() -> Option<PathBuf> {
    std::env::split_paths(&variable("RUNTIME_DIRECTORY", &[])?).next()
}

/// The assignments in this host's backup.conf, which need not exist.
pub(crate) fn configured_variables() -> Result<Vec<(String, String)>, SettingsError> {
    variables_in(&host_root().join(SETTINGS))
}

pub(super) fn variables_in(file: &Path) -> Result<Vec<(String, String)>, SettingsError> {
    match std::fs::read(file) {
        Ok(file) => etcd_config::variables(&file).map_err(|why| SettingsError::Invalid(why.into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(SettingsError::Unreadable(error)),
    }
}

/// Settings that are only taken together, either from the environment or from backup.conf.
#[derive(PartialEq)]
enum SettingGroup {
    Keys,
    Connection,
    Count(&'static str),
}

impl SettingGroup {
    fn of(name: &str) -> Option<Self> {
        match name {
            IDENTITY_VARIABLE | RECIPIENTS_VARIABLE => Some(Self::Keys),
            "ETCDCTL_COMMAND" | "ETCDCTL_API" => None,
            _ if name.starts_with(CONNECTION_PREFIX) => Some(Self::Connection),
            _ => KEEP_VARIABLES
                .into_iter()
                .find(|it| *it == name)
                .map(Self::Count),
        }
    }
}

/// The variables of backup.conf that the environment leaves open.
fn left_to_the_file() -> Result<BTreeMap<String, String>, SettingsError> {
    let variables = match configured_variables() {
        Err(why) if !nix::unistd::geteuid().is_root() => {
            log::warn(format_args!(
                "note: its keys and other settings do not apply, because {why}"
            ));
            Vec::new()
        }
        read => read?,
    };
    let own = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let own = Vec::from_iter(own.filter_map(|(name, _)| SettingGroup::of(name.to_str()?)));
    let mut variables = BTreeMap::from_iter(variables);
    variables.retain(|name, value| {
        !value.is_empty() && SettingGroup::of(name).is_some_and(|it| !own.contains(&it))
    });
    Ok(variables)
}

/// Copies of keys that only root can read, and the connection to this host's member.
fn handed_over(runtime: &Path) -> Result<BTreeMap<String, String>, SettingsError> {
    // The original is preferred, because it is read again when it changes.
    let is_ca_hidden =
        variable(CA_VARIABLE, &[]).is_some_and(|it| std::fs::File::open(it).is_err());
    let copied = KEY_VARIABLES
        .into_iter()
        .chain(is_ca_hidden.then_some(CA_VARIABLE))
        .filter(|name| runtime.join(name).is_file());
    let copies = copied.map(|name| (name.to_owned(), runtime.join(name).display().to_string()));
    let path = runtime.join(CONNECTION_FILE);
    let connection = std::fs::read_to_string(&path);
    let connection = connection.map_err(|error| SettingsError::HandedOver(path, error))?;
    let connection = connection.lines().filter_map(|line| line.split_once('='));
    Ok(copies
        .chain(connection.map(|(name, value)| (name.to_owned(), value.to_owned())))
        .collect())
}

/// Whether a variable of the environment is `true`.
pub(crate) fn switch(name: &'static str) -> Result<bool, SettingsError> {
    variable(name, &[]).map_or(Ok(false), |value| {
        (value.parse()).map_err(|_| SettingsError::Switch { name, value })
    })
}

fn window_hours(value: String) -> Result<usize, SettingsError> {
    match parse_duration_with_days(&value).map(u64::try_from) {
        Ok(Ok(nanos)) => Ok(Retention::hours_of(Duration::from_nanos(nanos))),
        _ => Err(SettingsError::Window(value)),
    }
}

fn retention(configured: &BTreeMap<String, String>) -> Result<Retention, SettingsError> {
    let count = |name: &'static str, default: usize| {
        let parse = |value: String| {
            let count = value.parse::<usize>();
            count.map_err(|_| SettingsError::Count { name, value })
        };
        match (variable(name, &[]), configured.get(name)) {
            (Some(own), _) => parse(own),
            // A short retention that is meant for the service must not delete the snapshots that a
            // cron job has collected in its own directory.
            (None, Some(configured)) => Ok(parse(configured.clone())?.max(default)),
            (None, None) => Ok(default),
        }
    };
    let [hourly, daily, weekly] = KEEP_VARIABLES;
    let retention = Retention {
        hours: count(hourly, Retention::DEFAULT.hours)?,
        days: count(daily, Retention::DEFAULT.days)?,
        weeks: count(weekly, Retention::DEFAULT.weeks)?,
        window_hours: variable(WINDOW_VARIABLE, &[]).map_or(Ok(0), window_hours)?,
    };
    if [retention.hours, retention.days, retention.weeks] == [0; 3] {
        return Err(SettingsError::NothingKept);
    }
    Ok(retention)
}
