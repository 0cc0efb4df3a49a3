//! Makes backups: everything that the backup units, cron jobs and `etcdctl snapshot` do to save a
//! cluster's data. The format of an archive and the archiver's logic are in `etcd_archive`.
//!
//! A unit takes two steps. [`prepare`] runs as root, and hands the service what only root can read.
//! [`run`] runs as the service's own user, and saves a snapshot, archives until it is stopped, or
//! verifies the archive. The settings are the variables of `/etc/etcd/backup.conf`.
//!
//! The files in the state and runtime directories are shared with the previous release, whose
//! units and processes are still at work during an upgrade, and again after a rollback.

mod archiver;
mod details;
mod download;
mod error;
mod known_location;
pub(crate) mod log;
mod member_disk;
mod members;
mod permissions;
mod prepare;
mod prune;
mod reader;
mod required_encryption;
mod run;
mod settings;
mod snapshots;
mod units;
mod verification;

pub use archiver::{ARCHIVED_STATUS, check_upstream, metrics_address};
pub(crate) use archiver::{ArchiverOptions, ArchiverSignals, archive};
pub use details::{LAST_SENT, last_verification};
pub(crate) use details::{public_location, record_manual_verification};
pub(crate) use download::download;
pub(crate) use error::BackupError;
pub use known_location::known_archive;
pub use permissions::protect;
pub use prepare::is_unused;
pub(crate) use prepare::prepare;
pub use reader::READ_VARIABLES;
pub(crate) use reader::serve_files;
pub(crate) use run::{BackupTask, RunOptions, run};
pub use settings::{
    DATA_VARIABLE, LOCATION_VARIABLE, METRICS_VARIABLE, TLS_VARIABLES, UNENCRYPTED_VARIABLE,
    WAL_VARIABLE, WINDOW_VARIABLE,
};
pub(crate) use settings::{SETTINGS, SettingsError, configured_variables, switch};
pub(crate) use units::{restart_archiver, schedule_verification, start_archiver_after_boot};
pub(crate) use verification::clean_up_verification;
