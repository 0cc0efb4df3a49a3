//! Errors of reading and writing stored state, with advice on what to do.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::blocks::CorruptBlock;
use super::corruption::shown_key;
use crate::bbolt::BboltError;
use etcd_base::disk::REBUILD;
use etcd_base::go::HumanBytes;
use etcd_base::types::Revision;

/// Why stored state could not be read or written.
///
/// After any of these from [`super::Store::write`] it is unknown what has reached the disk: the
/// process must stop and find out after a restart.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has locked the file.
    #[error("{} is in use by another etcd: stop that process first", .0.display())]
    InUse(PathBuf),
    /// The disk is full, or a quota of the file system is exceeded.
    #[error("no space left on device: free space in {}", .0.display())]
    NoSpace(PathBuf),
    /// Any other I/O error.
    #[error("{}: {error}", .path.display())]
    Io {
        path: PathBuf,
        error: Arc<io::Error>,
    },
    /// The file is corrupt.
    #[error("{}; {REBUILD}", self.without_remedy())]
    Damaged {
        path: PathBuf,
        /// Offset of the corrupt block, if known.
        offset: Option<u64>,
        reason: String,
    },
    /// A file that may be a copy is not the state of any one moment.
    #[error(
        "{} is torn or damaged ({reason}): it may have been copied while its member wrote to it. Use another copy, or a \
         snapshot from etcdctl snapshot save", .path.display()
    )]
    Torn {
        path: PathBuf,
        reason: String,
        /// Whether blocks do not match their checksums. Otherwise they are intact, but of different
        /// commits.
        has_corrupt_blocks: bool,
    },
    /// A defragmentation would take the disk space that the member needs.
    #[error(
        "not enough disk space to copy the database and keep a reserve for the log: {} needed, {} free",
        HumanBytes(*needed_bytes), HumanBytes(*free_bytes)
    )]
    NoRoomForCopy { needed_bytes: u64, free_bytes: u64 },
    /// A record is missing, or its checksum does not match. Everything else can still be read and
    /// written.
    #[error(
        "the value of key {:?} at revision {} is damaged on disk: if no other member can \
         read it, delete the key or put it again, then compact the history up to that revision", shown_key(key), revision.main
    )]
    DamagedRecord { revision: Revision, key: Bytes },
    /// The file was written by a newer version.
    #[error("{} has format {found}, this etcd reads format {expected}", .path.display())]
    Format {
        path: PathBuf,
        found: u64,
        /// The only format supported by this version.
        expected: u64,
    },
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    /// A file to import is not usable.
    #[error(transparent)]
    Import(#[from] BboltError),
    /// A file to import has an invalid row.
    #[error("row {0} of bucket key cannot be imported")]
    ImportRow(String),
    /// A database that another member sends is incomplete or invalid.
    #[error("failed to receive the database: {0}")]
    Stream(String),
    /// The data to write contradicts the stored data.
    #[error("refused to write state: {0}")]
    Refused(String),
}

impl StoreError {
    /// The message without the advice to rebuild the member.
    pub fn without_remedy(&self) -> String {
        match self {
            Self::Damaged {
                path,
                offset,
                reason,
            } => {
                let at = offset
                    .map(|at| format!(" at offset {at}"))
                    .unwrap_or_default();
                format!("{} is damaged{at}: {reason}", path.display())
            }
            other => other.to_string(),
        }
    }

    /// An I/O error on `path`.
    pub(super) fn io(path: &Path, error: io::Error) -> Self {
        let corrupt = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<CorruptBlock>());
        if let Some(CorruptBlock { offset, reason }) = corrupt {
            return Self::corrupt(path, Some(*offset), *reason);
        }
        if error.kind() == io::ErrorKind::InvalidData {
            return Self::corrupt(path, None, error.to_string());
        }
        let full = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
        if full.contains(&error.kind()) {
            return Self::NoSpace(path.parent().unwrap_or(path).to_owned());
        }
        Self::Io {
            path: path.to_owned(),
            error: Arc::new(error),
        }
    }

    /// An error of the database engine on `path`.
    pub(super) fn redb(path: &Path, error: redb::Error) -> Self {
        match error {
            redb::Error::Io(error) => Self::io(path, error),
            redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => {
                Self::InUse(path.to_owned())
            }
            redb::Error::UnorderedKey => {
                Self::Refused("revisions must be higher than the last one stored".to_owned())
            }
            other @ (redb::Error::ValueTooLarge(_) | redb::Error::TransactionPoisoned) => {
                Self::Refused(other.to_string())
            }
            // Another thread has the cause, which need not be corruption.
            other @ redb::Error::PreviousIo => Self::io(path, io::Error::other(other.to_string())),
            // A background read has outlasted the stop.
            other @ redb::Error::DatabaseClosed => {
                Self::io(path, io::Error::other(other.to_string()))
            }
            other => Self::corrupt(path, None, other.to_string()),
        }
    }

    /// Invalid contents of `path`, which no version of this program writes.
    pub(super) fn corrupt(path: &Path, offset: Option<u64>, reason: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            offset,
            reason: reason.into(),
        }
    }
}
