//! Errors of the log, with advice on what to do.

use std::io;
use std::path::{Path, PathBuf};

use etcd_base::disk::{REBUILD, Unreadable};

/// Why the log could not be read or written. Every text says where and what to do.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// An I/O error.
    #[error("{operation} {path}: {source}{}", advice(source))]
    Io {
        /// The attempted operation, as a verb.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Another process has locked a segment.
    #[error(
        "{path} is in use by another process: is an etcd already running on this data directory? \
         Stop it, or choose another --data-dir"
    )]
    Locked { path: PathBuf },
    /// Creating a log would overwrite an existing one.
    #[error("{dir} already holds a write-ahead log: open it, or choose another directory")]
    Exists { dir: PathBuf },
    /// There are no segments in the directory.
    #[error("{dir} contains no write-ahead log (no *.wal file): check --data-dir and --wal-dir")]
    NotFound { dir: PathBuf },
    /// Segments are missing at the start or in between.
    #[error("{}, or {REBUILD}", self.without_remedy())]
    MissingSegment {
        dir: PathBuf,
        /// Describes the missing segments.
        missing: String,
    },
    /// Corruption that a crash cannot cause.
    #[error("{}: check the disk, then {REBUILD}", self.without_remedy())]
    Corrupt {
        path: PathBuf,
        /// Offset in the segment.
        offset: u64,
        what: String,
    },
    /// The log has no record of the snapshot from which it should be read.
    #[error(
        "{dir} has no record of the snapshot at index {index}, term {term}: the log does not match the stored state"
    )]
    SnapshotNotFound {
        dir: PathBuf,
        /// The requested snapshot.
        index: u64,
        /// The term of the requested snapshot.
        term: u64,
    },
    /// The log has a snapshot with this index but a different term.
    #[error(
        "{dir} has the snapshot at index {index} with term {found}, not {term}: the log does not match the stored state"
    )]
    SnapshotMismatch {
        dir: PathBuf,
        /// The requested snapshot.
        index: u64,
        /// The term of the requested snapshot.
        term: u64,
        /// The term in the log.
        found: u64,
    },
    /// The data to append could not be read back. Nothing was written.
    #[error("{what} cannot be written to the log: this is a bug, please report it")]
    Refused {
        /// What cannot be written, and why.
        what: String,
    },
    /// An earlier write or sync failed, so the state on disk is unknown.
    #[error(
        "the write-ahead log failed earlier and accepts no more records: this process must be restarted"
    )]
    Poisoned,
}

impl WalError {
    /// The message without the advice to rebuild the member.
    pub fn without_remedy(&self) -> String {
        match self {
            Self::MissingSegment { dir, missing } => format!(
                "{}: the segment {missing} is missing: restore the file",
                dir.display()
            ),
            Self::Corrupt { path, offset, what } => format!(
                "{what}: in file {} at position: {offset}. The log is damaged and cannot be used from there on",
                path.display()
            ),
            other => other.to_string(),
        }
    }

    /// Whether the files have lost some of what was written to them.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::MissingSegment { .. })
    }
}

/// Advice on an I/O error.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            ": free space on this file system, then start again; nothing acknowledged is lost"
        }
        io::ErrorKind::PermissionDenied => ": make it writable for the user this process runs as",
        io::ErrorKind::ResourceBusy => ": choose a directory inside the mounted file system",
        io::ErrorKind::ReadOnlyFilesystem => ": mount this file system read-write",
        _ => "",
    }
}

/// Adds operation and path to an I/O error. An unreadable block is corruption.
pub(super) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> WalError {
    move |source| match source.downcast::<Unreadable>() {
        Ok(Unreadable { offset }) => WalError::Corrupt {
            path: path.to_owned(),
            offset,
            what: Unreadable::REASON.to_owned(),
        },
        Err(source) => WalError::Io {
            operation,
            path: path.to_owned(),
            source,
        },
    }
}
