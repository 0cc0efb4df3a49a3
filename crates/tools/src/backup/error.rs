//! Why a backup service fails, and with which exit status.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use tracing::Level;

use super::archiver::ArchiverError;
use super::download::DownloadError;
use super::log;
use super::settings::{LOCATION_VARIABLE, SettingsError};
use super::units::SystemctlError;
use crate::archive_keys::{BackupKeyError, IDENTITY_VARIABLE};
use etcd_archive::storage::VanishedLocation;
use etcd_archive::{NoHeadroom, PathError};
use etcd_base::go::{GoDuration, HumanBytes};
use etcd_cli::exit::{Failure, code};
use etcd_core::auth::ENCRYPTION_ROLE;

/// The exit status if the snapshot is saved, but has a lower revision than the previous one.
const REVISION_DECREASED: u8 = 3;

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(transparent)]
    Systemctl(#[from] SystemctlError),
    #[error(transparent)]
    Archiver(#[from] ArchiverError),
    /// The `ETCDCTL_*` variables, or the files that they name, are unusable.
    #[error("{}", message(.0))]
    Connection(Failure),

    #[error(
        "{0} is not set: the unit needs StateDirectory= and RuntimeDirectory=, as in the packaged etcd-backup.service"
    )]
    IncompleteUnit(&'static str),
    #[error("ETCD_BACKUP_READER is not set, as it is in the packaged etcd-archiver-reader.service")]
    NoReaderSocket,
    #[error("systemd would delete {} when the service stops: set {LOCATION_VARIABLE} to a directory below /srv", .0.display())]
    TemporaryArchive(PathBuf),
    #[error(
        "{location} is read-only in the unit's sandbox. Use a directory below /srv, or add ReadWritePaths={location} under [Service] with \
         systemctl edit {unit}"
    )]
    ReadOnlyInSandbox {
        location: String,
        unit: &'static str,
    },
    #[error("--verify requires {LOCATION_VARIABLE}, and takes no directory")]
    NothingToVerify,
    #[error("the verification failed: {0}")]
    Verification(VerificationFailure),
    #[error("the cluster has no quorum, so the snapshot is in {}, not in the archive", .0.display())]
    SavedLocally(PathBuf),

    #[error(transparent)]
    Vanished(#[from] VanishedLocation),
    #[error("another backup to {} is running: wait for it, or stop it if it hangs", .0.display())]
    Busy(PathBuf),
    #[error("{0}; no older snapshot was removed")]
    NothingRemoved(Box<Self>),
    #[error(
        "cannot save a snapshot ({0}). Endpoints and certificates are set in /etc/etcd/backup.conf. If the service cannot open a \
         file, put that in /etc/etcd/pki with the group etcd and the mode 0640. If the cluster rejects its user, backups need a user \
         with the root role: set ETCDCTL_USER=NAME:PASSWORD there, or ETCDCTL_CERT and ETCDCTL_KEY to a certificate whose common \
         name is that user's"
    )]
    NoSnapshot(Box<Self>),
    #[error(transparent)]
    Client(#[from] etcd_client::Error),
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error(
        "this member is in a drill, whose data must not be backed up: run etcd cluster end-drill on its host"
    )]
    Drill,
    #[error(transparent)]
    NoHeadroom(#[from] NoHeadroom),
    #[error("{}: set TMPDIR to a private directory with room for the snapshot", message(.0))]
    NoScratch(Failure),
    #[error("{} has no room for the unencrypted snapshot: free some space, or set TMPDIR in /etc/etcd/backup.conf to a private directory with room for it", .0.display())]
    ScratchFull(PathBuf),
    #[error("the new snapshot is damaged: {}", message(.0))]
    Damaged(Failure),
    #[error(
        "saved {saved}, but {higher} has a higher revision: data may have been lost, or the endpoint is wrong. This is expected \
         after a restore, and rotation resumes at the next run. {higher} is kept until you remove it"
    )]
    RevisionDecreased { saved: String, higher: String },
    #[error("{} is a timeline of an archive, which only its archivers prune: see etcdutl backup retention", .0.display())]
    Timeline(PathBuf),
    #[error("{0} has no valid time: rename it to end with -kept.db")]
    NameWithoutTime(String),

    #[error(transparent)]
    Keys(#[from] BackupKeyError),
    #[error(
        "this cluster requires encrypted backups: set {IDENTITY_VARIABLE} in /etc/etcd/backup.conf, or run etcdctl role delete \
         {ENCRYPTION_ROLE}. For one unencrypted snapshot, which needs no quorum, run etcdctl snapshot save"
    )]
    EncryptionRequired,
    #[error("{} has {name}, but encryption is enabled: move the unencrypted snapshots away", directory.display())]
    PlaintextRemains { directory: PathBuf, name: String },
    #[error(
        "{} has {name}, but no key is configured: set {IDENTITY_VARIABLE}, or move the encrypted snapshots away",
        directory.display()
    )]
    NoKey { directory: PathBuf, name: String },
    #[error(
        "{} has {name}, which is not encrypted with this cluster's key: set {IDENTITY_VARIABLE} to its key, or move the encrypted \
         snapshots away",
        directory.display()
    )]
    OtherKey { directory: PathBuf, name: String },
}

/// Why a scheduled verification has not shown that the archive can be restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerificationFailure {
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Vanished(#[from] VanishedLocation),
    #[error("less than {} was left in {}: free some space", HumanBytes(*floor_bytes), path.display())]
    NoSpace { floor_bytes: u64, path: PathBuf },
    #[error("cannot run etcdutl: {0}")]
    NotRun(#[from] io::Error),
    #[error("it took more than {}", GoDuration::from(*.0))]
    TimedOut(Duration),
    #[error("etcdutl ended with {0}")]
    Ended(ExitStatus),
    /// The error that `etcdutl backup verify` has printed.
    #[error("{0}")]
    Rejected(String),
}

fn message(failure: &Failure) -> &str {
    failure.message.as_deref().unwrap_or_default()
}

/// For `map_err` after an operation on a file.
pub(super) fn failed(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> PathError {
    move |source| PathError::new(operation, path, source)
}

impl BackupError {
    /// Logs the error that ends a service, and returns the service's exit status.
    pub(crate) fn report(self) -> Failure {
        let Self::Archiver(error) = self else {
            log::error(&self);
            return Failure::silent(self.exit_code());
        };
        // The same as from `etcdctl snapshot archive`.
        let failure = Failure::from(error);
        if let Some(message) = &failure.message {
            log::line(Level::ERROR, format_args!("Error: {message}"));
        }
        Failure::silent(failure.code)
    }

    /// Whether a download has failed because of its destination's free space.
    pub(super) fn is_lack_of_space(&self) -> bool {
        match self {
            Self::NoHeadroom(_) => true,
            Self::NoSnapshot(cause) => cause.is_lack_of_space(),
            Self::Download(DownloadError::Broken(cause)) => {
                matches!(&**cause, DownloadError::Write(it) if it.kind() == io::ErrorKind::StorageFull)
            }
            _ => false,
        }
    }

    fn exit_code(&self) -> u8 {
        match self {
            Self::NothingRemoved(cause) => cause.exit_code(),
            Self::RevisionDecreased { .. } => REVISION_DECREASED,
            Self::NothingToVerify => code::BAD_ARGS,
            _ => code::ERROR,
        }
    }
}
