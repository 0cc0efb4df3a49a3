//! Errors of requests, and failures that stop the process.

use serde::{Deserialize, Serialize};

use crate::node::queue::SendError;
use etcd_accounting::Overloaded;
use etcd_base::disk::REBUILD;
use etcd_base::types::MemberId;
use etcd_core::machine::ApplyError;
use etcd_core::membership::ChangeRejected;
use etcd_core::mvcc::MvccError;
use etcd_core::quota::Exceeded;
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

/// Why a member's data can no longer take part in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    #[error(
        "the member has been permanently removed from the cluster: move its data away, add it again with etcdctl \
         member add, and start it with --initial-cluster-state=existing (it was member {0})"
    )]
    Removed(MemberId),
    /// Its data is lost or has diverged. `remedy` is for a cluster that is managed with etcdctl.
    #[error("{cause}{remedy}")]
    Diverged { cause: String, remedy: String },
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
    /// The data cannot be used as it is. A restart does not help; the text says what does.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Excluded(#[from] Exclusion),
    /// The database or the WAL is corrupt.
    #[error("start: {0}")]
    Corrupt(Diagnosis),
    /// Any other failure.
    #[error(transparent)]
    Failed(#[from] Failure),
}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Damaged { .. } => Self::Corrupt(error.into()),
            StoreError::Format { .. } => Self::Rejected(error.to_string()),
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

/// A failure that stops the process. The text says what happened and what to do.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    text: String,
    /// Whether a restart cannot help unless something is changed.
    pub is_final: bool,
    /// Set if the member must be replaced.
    pub exclusion: Option<Exclusion>,
    /// Whether the member still works, so that it can drain its clients first.
    pub is_orderly: bool,
}

impl Failure {
    /// The failure of a thread.
    pub fn new(thread: &'static str, reason: impl std::fmt::Display) -> Self {
        Self {
            text: format!("{thread}: {reason}"),
            is_final: false,
            exclusion: None,
            is_orderly: false,
        }
    }

    /// The member has decided to stop, and is to be restarted.
    pub(crate) fn orderly(text: String) -> Self {
        Self {
            text,
            is_final: false,
            exclusion: None,
            is_orderly: true,
        }
    }

    /// This member must not take part in its cluster.
    pub fn rejected(text: String) -> Self {
        Self {
            text,
            is_final: true,
            exclusion: None,
            is_orderly: false,
        }
    }
}

impl From<Exclusion> for Failure {
    fn from(exclusion: Exclusion) -> Self {
        Self {
            exclusion: Some(exclusion.clone()),
            ..Self::rejected(exclusion.to_string())
        }
    }
}

pub(crate) fn failed(reason: impl std::fmt::Display) -> StartError {
    Failure::new("start", reason).into()
}
