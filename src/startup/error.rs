//! Why a member does not start, and whether a restart can help.
//!
//! Corrupt data is no reason to give up, because the cause may be transient, such as a loose cable.
//! Nor is a denied permission: an empty mount point belongs to root.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use tokio::task::JoinError;

use super::descriptors::DescriptorError;
use super::memory::MemoryLockError;
use super::refusal::Refusal;
use super::sockets::ListenError;
use etcd_api::rpc::TokenOptionError;
use etcd_base::go::os_error_text;
use etcd_base::types::BoxError;
use etcd_member::node::{FileFailure, ForcingRefused, StartError};
use etcd_platform::tls::TlsError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum StartupError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Member(#[from] StartError),
    #[error(transparent)]
    Forcing(#[from] ForcingRefused),
    #[error(transparent)]
    Token(#[from] TokenOptionError),
    #[error(transparent)]
    Descriptors(#[from] DescriptorError),
    #[error(transparent)]
    MemoryLock(#[from] MemoryLockError),
    #[error(transparent)]
    AuditLog(BoxError),
    /// The component that uses a setting rejects its value.
    #[error(transparent)]
    Setting(BoxError),
    /// The system denies a thread or a signal handler.
    #[error(transparent)]
    System(io::Error),
    #[error(transparent)]
    Panicked(#[from] JoinError),
}

impl StartupError {
    pub(crate) fn setting(error: impl Into<BoxError>) -> Self {
        Self::Setting(error.into())
    }

    /// Whether a restart cannot help unless something is changed.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.is_final,
            Self::Member(error) => error.is_final(),
            Self::Token(error) => matches!(error, TokenOptionError::Invalid(_)),
            Self::Forcing(_) | Self::Descriptors(_) | Self::MemoryLock(_) | Self::Setting(_) => {
                true
            }
            Self::Listen(_)
            | Self::Tls(_)
            | Self::DataDir(_)
            | Self::AuditLog(_)
            | Self::System(_)
            | Self::Panicked(_) => false,
        }
    }

    /// The file or socket on which an operation has failed, and the system's reason.
    pub(crate) fn file(&self) -> FileFailure {
        match self {
            Self::Listen(error) => FileFailure::behind(error),
            Self::Tls(error) => error
                .io_error()
                .map(|(path, error)| FileFailure::of_io(path, error))
                .unwrap_or_default(),
            Self::DataDir(
                DataDirError::Unwritable { path, error } | DataDirError::Io { path, error, .. },
            ) => FileFailure::of_io(path, error),
            Self::Member(error) => error.file(),
            Self::Token(error) => FileFailure::behind(error),
            Self::AuditLog(error) => FileFailure::behind(&**error),
            Self::Refused(_)
            | Self::Forcing(_)
            | Self::Descriptors(_)
            | Self::MemoryLock(_)
            | Self::Setting(_)
            | Self::System(_)
            | Self::Panicked(_) => FileFailure::default(),
        }
    }
}

/// The data directory or the WAL directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    #[error(
        "cannot access data directory: mkdir {path}: {}{}",
        os_error_text(error),
        read_only_advice(path, error)
    )]
    Unwritable { path: PathBuf, error: io::Error },
    #[error("{operation} {path}: {}", os_error_text(error))]
    Io {
        /// The attempted operation, as a verb.
        operation: &'static str,
        path: PathBuf,
        error: io::Error,
    },
}

fn read_only_advice(directory: &Path, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => format!(
            "; if the kernel has remounted it after an error (see dmesg), check the disk and mount it read-write; if the unit has \
             ProtectSystem=, add ReadWritePaths={} in a drop-in",
            directory.display()
        ),
        _ => String::new(),
    }
}
