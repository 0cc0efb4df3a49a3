//! Why an archiver does not start, or ends without having archived everything.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::archive_keys::{BackupKeyError, IDENTITY_VARIABLE, RECIPIENTS_VARIABLE};
use crate::backup::settings::{UNENCRYPTED_VARIABLE, WAL_VARIABLE};
use etcd_archive::NewPlaintext;
use etcd_archive::storage::{LocationError, StorageError};
use etcd_cli::exit::Failure;

/// The exit status on which the units restart the archiver: `EX_TEMPFAIL`.
const RESTART: u8 = 75;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiverError {
    #[error(transparent)]
    Keys(#[from] BackupKeyError),
    /// Signals cannot be handled, or TLS files cannot be read.
    #[error("{}", .0.message.as_deref().unwrap_or_default())]
    Start(Failure),
    #[error(
        "a WAL directory belongs to one member: specify only the endpoint of that member, or unset {WAL_VARIABLE}"
    )]
    SeveralEndpoints,
    #[error(transparent)]
    MetricsAddress(#[from] InvalidMetricsAddress),
    #[error("cannot serve metrics at {address} ({source}): choose another port or address")]
    Metrics {
        address: SocketAddr,
        source: io::Error,
    },
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error(
        "{0}: set {IDENTITY_VARIABLE} and {RECIPIENTS_VARIABLE} to encrypt it, or allow that with --allow-unencrypted or \
         {UNENCRYPTED_VARIABLE}=true"
    )]
    Unencrypted(#[from] NewPlaintext),
    /// The archive's directory or the upload queue is unusable.
    #[error(transparent)]
    Prepare(#[from] io::Error),
    #[error(transparent)]
    Queue(#[from] StorageError),
    #[error("{}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    /// The line that the archiver has logged about its only attempt to save a snapshot.
    #[error("{0}")]
    Attempt(String),
    #[error("interrupted before a snapshot was saved")]
    Interrupted,
    #[error("the archiver stopped before it had uploaded every change")]
    Incomplete,
    #[error("the identity file has changed")]
    KeyChanged,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a port, or an IP address with a port, such as 127.0.0.1:2389")]
pub struct InvalidMetricsAddress(pub(super) String);

impl From<ArchiverError> for Failure {
    fn from(error: ArchiverError) -> Self {
        match error {
            ArchiverError::Start(failure) => failure,
            ArchiverError::KeyChanged => Self::silent(RESTART),
            ArchiverError::SeveralEndpoints | ArchiverError::MetricsAddress(_) => Self::args(error),
            _ => Self::error(error),
        }
    }
}
