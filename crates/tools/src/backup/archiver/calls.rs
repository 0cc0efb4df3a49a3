//! What the archiver's calls to any member have in common.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;

use etcd_archive::NoHeadroom;
use etcd_base::types::BoxError;
use etcd_client::Deadline;
use etcd_core::auth::ENCRYPTION_ROLE;

/// Timeout for connecting and for short calls.
pub(super) const CALL_MAX: Duration = Duration::from_secs(5);

/// Why a member gives the archiver nothing that it may archive.
#[derive(Debug, thiserror::Error)]
pub(super) enum SourceError {
    #[error("{}", .0.message.as_deref().unwrap_or_default())]
    Tls(etcd_cli::exit::Failure),
    #[error("{endpoint}: {cause}")]
    Call { endpoint: String, cause: BoxError },
    #[error("{endpoint}: {}", status.message())]
    Stream {
        endpoint: String,
        status: Box<Status>,
    },
    #[error("{0}: request timed out")]
    TimedOut(String),
    #[error("{0}: the connection was closed")]
    Closed(String),
    #[error("{0}: the archiver's user needs the root role")]
    NotRoot(Box<Self>),
    #[error(
        "{0} runs upstream etcd, which does not support WAL streaming: use another endpoint, or run `etcd archiver setup` on its host"
    )]
    Upstream(String),
    #[error(
        "{0}: this member is in a drill, whose data must not be archived: run etcd cluster end-drill on its host"
    )]
    Drill(String),
    #[error(
        "this cluster requires encrypted backups: run `etcd archiver setup` with --backup-recipient and a new location, or \
         `etcdctl role delete {ENCRYPTION_ROLE}`"
    )]
    EncryptionRequired,
    #[error("{}: {source}", path.display())]
    Marker { path: PathBuf, source: io::Error },
    #[error("{}: {cause}", directory.display())]
    NoRoom {
        directory: PathBuf,
        cause: NoHeadroom,
    },
}

impl SourceError {
    pub(super) fn call(endpoint: &str, cause: impl Into<BoxError>) -> Self {
        Self::Call {
            endpoint: endpoint.to_owned(),
            cause: cause.into(),
        }
    }

    pub(super) fn stream(endpoint: &str, status: Status) -> Self {
        Self::Stream {
            endpoint: endpoint.to_owned(),
            status: status.into(),
        }
    }
}

pub(super) fn soon() -> Deadline {
    Some(Instant::now() + CALL_MAX)
}
