//! Why an attempt of the archiver has failed. It reports the error, and tries again.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::catalog::{MixedEncryption, NewPlaintext};
use crate::file_error::FileError;
use crate::headroom::NoHeadroom;
use crate::key_id::KeyId;
use crate::local_file::PathError;
use crate::name::TimelineId;
use crate::storage::StorageError;
use etcd_base::go::HumanBytes;
use etcd_base::types::{BoxError, ClusterId, MemberId};
use etcd_storage::wal::WalError;

#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiverError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    MixedEncryption(#[from] MixedEncryption),
    #[error(transparent)]
    NewPlaintext(#[from] NewPlaintext),
    #[error(transparent)]
    NoHeadroom(#[from] NoHeadroom),
    #[error(transparent)]
    LocalFile(#[from] PathError),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A failed download of a snapshot, which both the tailer and maintenance learn of.
    #[error(transparent)]
    Download(Arc<ArchiverError>),
    /// The free space of the spool's disk is unknown.
    #[error(transparent)]
    SpoolDisk(BoxError),
    #[error(
        "the upload queue is full at {}: later changes exist only in the members' logs, which are soon truncated",
        HumanBytes(*bytes)
    )]
    QueueFull { bytes: u64 },
    #[error(
        "timeline {timeline} cannot be continued without the archive key {key}: give all archivers the same identity file, \
         with all earlier keys. If that key is lost, use a new location"
    )]
    MissingArchiveKey { timeline: TimelineId, key: KeyId },
    #[error("the snapshot is older than the member's log")]
    StaleSnapshot,
    #[error("the snapshot cannot be saved until the preceding log entries are uploaded")]
    LogNotUploaded,
}

/// Why a member's log cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("the member's log no longer contains the next entry")]
    NotInLog,
    /// A call over the connection has failed.
    #[error(transparent)]
    Call(#[from] BoxError),
    #[error("the member ended the stream")]
    StreamEnded,
    #[error("no entries received from the member")]
    Silent,
    #[error("the member did not send entry {0}")]
    SkippedEntry(u64),
    #[error(transparent)]
    InvalidEntry(#[from] prost::DecodeError),
    #[error(
        "several members respond at this endpoint: use the address of the member on this host, not a proxy"
    )]
    SeveralMembers,
    #[error("the member no longer uses its WAL directory")]
    WalAbandoned,
    #[error(transparent)]
    Wal(#[from] WalError),
}

/// Why the entries of an upstream member cannot be archived from a directory.
#[derive(Debug, thiserror::Error)]
pub enum UnusableWal {
    #[error("this release can archive the WAL of etcd 3.5 to 3.7, but the member runs {version}")]
    UnknownVersion { version: String },
    #[error("cannot read the member's WAL: {0}")]
    Unreadable(WalError),
    #[error("{} is not the WAL directory of the running member, because {sign}", directory.display())]
    Foreign {
        directory: PathBuf,
        sign: ForeignWal,
    },
}

/// What shows that a WAL is not that of the running member.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ForeignWal {
    #[error("it is missing or has no WAL files")]
    Missing,
    #[error("it belongs to member {0} of cluster {1}")]
    OtherMember(MemberId, ClusterId),
    #[error("no process has locked it")]
    Unlocked,
    #[error("it has committed entries that the member lacks")]
    Ahead,
}
