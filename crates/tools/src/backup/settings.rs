//! The settings of the backup units: their environment, and what `etcd-backup-setup prepare` has
//! handed over. A cron job has neither, and reads backup.conf itself.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, variable};
use crate::print::eprint;
use crate::utl::backup_location;
use etcd_archive::Retention;
use etcd_base::go::path_error;
use etcd_cli::exit::Failure;
use etcd_config::host_root;
use etcd_pki::{PkiStore, names};

/// Variables that name a file with credentials; `packaging/etcd-backup-setup` has the same list.
const KEY_VARIABLES: [&str; 4] = [
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "GOOGLE_APPLICATION_CREDENTIALS",
    IDENTITY_VARIABLE,
];

/// Each with the archiver's flag.
pub(super) const KEEP_VARIABLES: [(&str, &str); 3] = [
    ("ETCD_BACKUP_KEEP_HOURLY", "keep-hourly"),
    ("ETCD_BACKUP_KEEP_DAILY", "keep-daily"),
    ("ETCD_BACKUP_KEEP_WEEKLY", "keep-weekly"),
];
/// The file that each unit is handed.
const CONNECTION: &str = "connection";
pub(super) const COMPRESS_VARIABLE: &str = "ETCD_BACKUP_COMPRESS";

pub(super) struct BackupSettings {
    pub(super) directory: PathBuf,
    /// No directory was named, as a cron job would.
    pub(super) is_service: bool,
    pub(super) retention: Retention,
    pub(super) compresses: bool,
    pub(super) etcdctl: PathBuf,
    /// The key that `etcd cluster` has given this host, also if it has no settings for backups.
    pub(super) cluster_key: Option<PathBuf>,
    /// Replace variables of the environment.
    overrides: BTreeMap<String, String>,
}

impl BackupSettings {
    pub(super) fn read(directory: Option<Vec<u8>>) -> Result<Self, Failure> {
        let (is_service, state) = (directory.is_none(), variable("STATE_DIRECTORY", &[]));
        let directory = directory
            .filter(|it| !it.is_empty())
            .map(OsString::from_vec);
        let directory = PathBuf::from(
            directory
                .or(state.clone().map(OsString::from))
                .unwrap_or_default(),
        );
        if !directory.is_dir() {
            return Err(Failure::error(format!(
                "no directory '{}': specify one, or run systemctl start etcd-backup",
                directory.display()
            )));
        }
        let private = variable("RUNTIME_DIRECTORY", &[]).or(state);
        let private = private
            .as_ref()
            .and_then(|it| it.split(':').next())
            .filter(|_| is_service)
            .map(Path::new);
        let overrides = match private {
            Some(private) if private.join(CONNECTION).exists() => handed_over(private)?,
            _ => configured()?,
        };
        let copy = private.map(|it| it.join(names::ARCHIVE_KEY));
        let mut cluster_keys = copy
            .into_iter()
            .chain([PkiStore::below(&host_root()).path(names::ARCHIVE_KEY)]);
        Ok(Self {
            directory,
            is_service,
            retention: retention(&overrides)?,
            cluster_key: cluster_keys.find(|it| std::fs::File::open(it).is_ok()),
            compresses: compresses()?,
            etcdctl: variable("ETCDCTL_COMMAND", &[])
                .as_deref()
                .unwrap_or("etcdctl")
                .into(),
            overrides,
        })
    }

    pub(super) fn variable(&self, name: &str) -> Option<String> {
        self.overrides
            .get(name)
            .cloned()
            .or_else(|| variable(name, &[]))
    }

    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        // etcdctl warns about variables with its prefix that it does not know.
        command.envs(&self.overrides).env_remove("ETCDCTL_COMMAND");
        command
    }

    pub(super) fn cannot_run_etcdctl(&self, error: &io::Error) -> Failure {
        let error = path_error("exec", &self.etcdctl, error);
        Failure::error(format!("{error}: install etcdctl, or set ETCDCTL_COMMAND"))
    }
}

/// The variables of backup.conf that the environment leaves open. Neither the keys nor the
/// connection are mixed from both.
fn configured() -> Result<BTreeMap<String, String>, Failure> {
    let variables = match backup_location::settings() {
        Err(why) if !nix::unistd::geteuid().is_root() => {
            eprint(format_args!(
                "etcd-backup: note: its keys and other settings do not apply, because {why}"
            ));
            Vec::new()
        }
        read => read.map_err(Failure::error)?,
    };
    let group = |name: &str| match name {
        IDENTITY_VARIABLE | RECIPIENTS_VARIABLE => Some("keys".to_owned()),
        "ETCDCTL_COMMAND" | "ETCDCTL_API" => None,
        _ if name.starts_with("ETCDCTL_") => Some("connection".to_owned()),
        _ => name
            .starts_with("ETCD_BACKUP_KEEP_")
            .then(|| name.to_owned()),
    };
    let own = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let own: Vec<_> = own.filter_map(|(name, _)| group(name.to_str()?)).collect();
    let mut variables = BTreeMap::from_iter(variables);
    variables.retain(|name, value| {
        !value.is_empty() && group(name).is_some_and(|it| !own.contains(&it))
    });
    Ok(variables)
}

/// Copies of keys that only root can read, and the connection to this machine's member.
fn handed_over(private: &Path) -> Result<BTreeMap<String, String>, Failure> {
    let copied = KEY_VARIABLES
        .into_iter()
        .filter(|name| private.join(name).is_file());
    let copies = copied.map(|name| (name.to_owned(), private.join(name).display().to_string()));
    let path = private.join(CONNECTION);
    let connection = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| Failure::error(path_error("read", &path, &error)))?,
    };
    let connection = connection.lines().filter_map(|line| line.split_once('='));
    Ok(copies
        .chain(connection.map(|(name, value)| (name.to_owned(), value.to_owned())))
        .collect())
}

fn compresses() -> Result<bool, Failure> {
    variable(COMPRESS_VARIABLE, &[]).map_or(Ok(false), |text| {
        text.parse().map_err(|_| {
            Failure::error(format!(
                "{COMPRESS_VARIABLE} must be true or false, not '{text}'"
            ))
        })
    })
}

fn retention(configured: &BTreeMap<String, String>) -> Result<Retention, Failure> {
    let count = |name: &str, default: usize| {
        let parse = |text: &String| {
            text.parse::<usize>()
                .map_err(|_| Failure::error(format!("{name} must be a whole number, not '{text}'")))
        };
        match (variable(name, &[]), configured.get(name)) {
            (Some(own), _) => parse(&own),
            // Earlier releases applied the default to a cron job's directory, so a shorter setting
            // would delete its snapshots.
            (None, Some(configured)) => Ok(parse(configured)?.max(default)),
            (None, None) => Ok(default),
        }
    };
    let [hourly, daily, weekly] = KEEP_VARIABLES.map(|(name, _)| name);
    let retention = Retention {
        hours: count(hourly, Retention::DEFAULT.hours)?,
        days: count(daily, Retention::DEFAULT.days)?,
        weeks: count(weekly, Retention::DEFAULT.weeks)?,
    };
    if [retention.hours, retention.days, retention.weeks] == [0; 3] {
        return Err(Failure::error(
            "ETCD_BACKUP_KEEP_*: all are 0, nothing would be kept",
        ));
    }
    Ok(retention)
}
