//! Errors of requests, and failures that stop the process.

use std::path::PathBuf;

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use crate::node::queue::SendError;
use crate::node::startup::error::UnusableData;
use crate::node::startup::file_failure::FileFailure;
use etcd_accounting::Overloaded;
use etcd_base::disk::REBUILD;
use etcd_base::types::{BoxError, MemberId};
use etcd_core::machine::ApplyError;
use etcd_core::membership::ChangeRejected;
use etcd_core::mvcc::MvccError;
use etcd_core::quota::Exceeded;
use etcd_core::raft::Rejected;
use etcd_datadir::state::LoadError;
use etcd_storage::store::StoreError;
use etcd_storage::wal::WalError;

/// Why a request failed. `rpc::status` maps each to its gRPC code and etcd's text.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The request was applied and rejected.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// A read was rejected.
    #[error(transparent)]
    Read(#[from] MvccError),
    /// Timed out; the request may have been applied.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// Timed out, and the previous leader was failing when the request was made; it may have been
    /// applied.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailed,
    /// Timed out, and the leader or a quorum was unreachable; the request may have been applied.
    #[error("etcdserver: request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// Timed out, and there was no leader when the request was made.
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The leader changed while the request was pending.
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    /// The member is overloaded: too many committed entries are not applied yet, or a queue is
    /// full.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The write would exceed the quota of a prefix.
    #[error(transparent)]
    PrefixQuota(Box<Exceeded>),
    /// The request exceeds the size limit.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("grpc: error unmarshalling request: string field contains invalid UTF-8")]
    InvalidUtf8,
    #[error("etcdserver: not leader")]
    NotLeader,
    /// The leadership transfer timed out.
    #[error("etcdserver: request timed out, leader transfer took too long")]
    TransferTimeout,
    /// The membership change could lose quorum.
    #[error(transparent)]
    ChangeRejected(#[from] ChangeRejected),
    #[error("etcdserver: server stopped")]
    Stopped,
    /// Stored state could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Overloaded> for NodeError {
    fn from(_: Overloaded) -> Self {
        Self::TooManyRequests
    }
}

impl<T> From<SendError<T>> for NodeError {
    fn from(rejected: SendError<T>) -> Self {
        match rejected {
            SendError::Full(_) => Self::TooManyRequests,
            SendError::Ended => Self::Stopped,
        }
    }
}

const REPLACE: &str = "replace it with etcdctl member replace; if the others are too few for a quorum, run etcd cluster \
                       recover on one of them";

/// Why a member's data can no longer take part in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    #[error(
        "the member has been permanently removed from the cluster: move its data away, add it again with etcdctl \
         member add, and start it with --initial-cluster-state=existing (it was member {0})"
    )]
    Removed(MemberId),
    #[error("{}; {REPLACE}", self.without_remedy())]
    LostData(Rejected),
    /// The leader's log contradicts entries that this member has committed.
    #[error("{}. Otherwise, {REPLACE}", self.without_remedy())]
    AheadOfLeader(Rejected),
    /// A quorum has other data.
    #[error("{}: {rejoin_advice}", self.without_remedy())]
    Diverged {
        /// The IDs of that quorum.
        members: String,
        rejoin_advice: String,
    },
}

impl Exclusion {
    /// The message without the advice to use `etcdctl member`, which does not suit every host.
    pub fn without_remedy(&self) -> String {
        match self {
            Self::Removed(_) => "the member has been permanently removed from the cluster".into(),
            Self::LostData(rejected) => rejected.to_string(),
            Self::AheadOfLeader(rejected) => format!(
                "{rejected}. To continue with it, and discard the leader's newer writes, stop the other members and run etcd \
                 cluster recover here"
            ),
            Self::Diverged { members, .. } => format!(
                "the data of this member has diverged from that of a quorum of its cluster ({members})"
            ),
        }
    }
}

/// Corruption of the database or the WAL. It is stored as its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "String", into = "String")]
#[error("{message}")]
pub struct Diagnosis {
    /// The message without its general remedy, for which a repair substitutes a specific one.
    pub(crate) cause: String,
    message: String,
}

impl Diagnosis {
    pub(crate) fn new(cause: String, message: impl std::fmt::Display) -> Self {
        let message = message.to_string();
        Self { cause, message }
    }

    /// With [`REBUILD`] as the remedy.
    pub(crate) fn rebuild(cause: String, separator: &str) -> Self {
        let message = format!("{cause}{separator}{REBUILD}");
        Self { cause, message }
    }
}

/// Parses a message that an earlier process has stored.
impl From<String> for Diagnosis {
    fn from(message: String) -> Self {
        let cause = message.strip_suffix(REBUILD).unwrap_or(&message);
        let cause = cause.strip_suffix("check the disk, then ").unwrap_or(cause);
        let cause = cause.strip_suffix("or ").unwrap_or(cause);
        let cause = cause.trim_end_matches([' ', ',', ';', ':']).to_owned();
        Self { cause, message }
    }
}

impl From<Diagnosis> for String {
    fn from(diagnosis: Diagnosis) -> Self {
        diagnosis.message
    }
}

impl From<StoreError> for Diagnosis {
    fn from(error: StoreError) -> Self {
        Self::new(error.without_remedy(), error)
    }
}

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Rejected(#[from] UnusableData),
    #[error(transparent)]
    Excluded(#[from] Exclusion),
    /// The database or the WAL is corrupt.
    #[error("start: {0}")]
    Corrupt(Diagnosis),
    /// Any other failure.
    #[error(transparent)]
    Failed(#[from] Failure),
}

impl StartError {
    /// Whether a restart cannot help unless something is changed.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Rejected(_) | Self::Excluded(_) => true,
            Self::Corrupt(_) => false,
            Self::Failed(failure) => {
                matches!(failure, Failure::Inconsistent(_) | Failure::Excluded(_))
            }
        }
    }

    pub fn file(&self) -> FileFailure {
        match self {
            Self::Rejected(unusable) => FileFailure::behind(unusable),
            Self::Failed(Failure::Task { error, .. }) => FileFailure::behind(&**error),
            Self::Failed(Failure::DiskFull(path)) => FileFailure::at(path, Some(Errno::ENOSPC)),
            Self::Excluded(_) | Self::Corrupt(_) | Self::Failed(_) => FileFailure::default(),
        }
    }

    pub(crate) fn unrepairable(account: impl Into<String>) -> Self {
        UnusableData::Unrepairable(account.into()).into()
    }
}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Damaged { .. } => Self::Corrupt(error.into()),
            StoreError::Format { .. } => UnusableData::Format(error).into(),
            other => failed(other),
        }
    }
}

impl From<LoadError> for StartError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Store(error) => error.into(),
            other => failed(other),
        }
    }
}

impl From<WalError> for StartError {
    fn from(error: WalError) -> Self {
        if error.is_corruption() {
            Self::Corrupt(Diagnosis::new(error.without_remedy(), error))
        } else {
            failed(error)
        }
    }
}

/// A failure that stops the process.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A thread, a task or the start has failed.
    #[error("{name}: {error}")]
    Task { name: &'static str, error: BoxError },
    /// With the member directory.
    #[error(
        "no space left on the file system of {0}: this member stops until there is, or until the others need it"
    )]
    DiskFull(PathBuf),
    #[error("{cause}; restarting to rebuild the database from another member")]
    NeedsRebuild { cause: String },
    /// The hash of this member's data differs from that of a quorum.
    #[error("{0} found data inconsistency with peers: {REBUILD}")]
    Inconsistent(MemberId),
    #[error(transparent)]
    Excluded(#[from] Exclusion),
}

impl Failure {
    pub fn new(name: &'static str, error: impl Into<BoxError>) -> Self {
        let error = error.into();
        Self::Task { name, error }
    }

    /// Whether the member has decided to stop and still works, so that it can drain its clients.
    pub fn is_orderly(&self) -> bool {
        matches!(self, Self::DiskFull(_) | Self::NeedsRebuild { .. })
    }
}

pub(crate) fn failed(error: impl Into<BoxError>) -> StartError {
    Failure::new("start", error).into()
}
