//! Finds the file and the errno in the errors of the layers that store data.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::error::{UnavailableData, UnusableData};
use etcd_core::machine::Fatal;
use etcd_core::mvcc::MvccError;
use etcd_datadir::migration::{ExportError, Rejection};
use etcd_datadir::state::LoadError;
use etcd_storage::bbolt::BboltError;
use etcd_storage::store::StoreError;
use etcd_storage::wal::WalError;

/// What an error knows about the file that has caused it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileFailure {
    pub path: Option<PathBuf>,
    pub errno: Option<Errno>,
}

impl FileFailure {
    pub fn at(path: &Path, errno: Option<Errno>) -> Self {
        Self {
            path: Some(path.to_owned()),
            errno,
        }
    }

    pub fn of_io(path: &Path, error: &io::Error) -> Self {
        Self::at(path, errno(error))
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        self.errno == Some(Errno::ENOSPC)
    }

    /// Looks into `error` and its sources. Threads end with errors of any type.
    pub fn behind(error: &(dyn Error + 'static)) -> Self {
        if let Some(error) = error.downcast_ref() {
            Self::of_store(error)
        } else if let Some(error) = error.downcast_ref() {
            Self::of_wal(error)
        } else if let Some(error) = error.downcast_ref() {
            Self::of_migration(error)
        } else if let Some(error) = error.downcast_ref() {
            Self::of_unavailable(error)
        } else if let Some(directory) = error.downcast_ref().and_then(UnusableData::directory) {
            Self::at(directory, None)
        } else if let Some(BboltError::Io { name, error }) = error.downcast_ref() {
            Self::of_io(Path::new(name), error)
        } else if let Some(error) = error.downcast_ref::<io::Error>() {
            Self {
                path: None,
                errno: errno(error),
            }
        } else {
            wrapped(error).map(Self::behind).unwrap_or_default()
        }
    }

    fn of_store(error: &StoreError) -> Self {
        match error {
            StoreError::Io { path, error } => Self::of_io(path, error),
            StoreError::NoSpace(path) => Self::at(path, Some(Errno::ENOSPC)),
            StoreError::InUse(path)
            | StoreError::Missing(path)
            | StoreError::Damaged { path, .. }
            | StoreError::Format { path, .. } => Self::at(path, None),
            StoreError::Import(error) => Self::behind(error),
            _ => Self::default(),
        }
    }

    fn of_wal(error: &WalError) -> Self {
        match error {
            WalError::Io { path, source, .. } => Self::of_io(path, source),
            WalError::Locked { path } | WalError::Corrupt { path, .. } => Self::at(path, None),
            WalError::Exists { dir } | WalError::NotFound { dir } => Self::at(dir, None),
            _ => Self::default(),
        }
    }

    fn of_migration(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::Io { path, error, .. } => Self::of_io(path, error),
            Rejection::Forbidden { path, .. } => Self::at(path, Some(Errno::EACCES)),
            Rejection::InUse(path)
            | Rejection::LogMissing { wal_dir: path, .. }
            | Rejection::Space {
                directory: path, ..
            } => Self::at(path, None),
            Rejection::Log(error) => Self::of_wal(error),
            Rejection::Store(error) => Self::of_store(error),
            Rejection::Database(error) => Self::behind(error),
            _ => Self::default(),
        }
    }

    fn of_unavailable(error: &UnavailableData) -> Self {
        match error {
            UnavailableData::Io { path, error, .. }
            | UnavailableData::Move {
                from: path, error, ..
            } => Self::of_io(path, error),
            UnavailableData::LogMissing { wal_dir: path, .. }
            | UnavailableData::NoLog { wal_dir: path }
            | UnavailableData::RestoreInProgress { data_dir: path } => Self::at(path, None),
        }
    }
}

/// An error to which a layer has added context has kept only its kind.
fn errno(error: &io::Error) -> Option<Errno> {
    let of_kind = match error.kind() {
        io::ErrorKind::PermissionDenied => Some(Errno::EACCES),
        io::ErrorKind::ReadOnlyFilesystem => Some(Errno::EROFS),
        io::ErrorKind::StorageFull => Some(Errno::ENOSPC),
        _ => None,
    };
    error.raw_os_error().map(Errno::from_raw).or(of_kind)
}

/// The error inside `error`. [`Error::source`] skips one that is wrapped transparently.
fn wrapped<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    if let Some(Fatal::Storage(inner)) = error.downcast_ref() {
        Some(inner)
    } else if let Some(MvccError::Store(inner)) = error.downcast_ref() {
        Some(inner)
    } else if let Some(LoadError::Store(inner)) = error.downcast_ref() {
        Some(inner)
    } else {
        match error.downcast_ref() {
            Some(ExportError::Store(inner)) => Some(inner),
            Some(ExportError::Log(inner)) => Some(inner),
            Some(ExportError::Io(inner)) => Some(inner),
            _ => error.source(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_found_through_every_layer() {
        let path = Path::new("/data/member/snap/db");
        let denied = || StoreError::Io {
            path: path.to_owned(),
            error: io::Error::from(Errno::EACCES).into(),
        };
        let errors: [&dyn Error; 5] = [
            &denied(),
            &LoadError::Store(denied()),
            &Fatal::Storage(denied().into()),
            &ExportError::Store(denied()),
            &UnusableData::Migration(denied().into()),
        ];
        for error in errors {
            let expected = FileFailure::at(path, Some(Errno::EACCES));
            assert_eq!(FileFailure::behind(error), expected, "{error:?}");
        }
    }

    #[test]
    fn the_name_of_a_file_is_not_taken_for_a_reason() {
        let path = Path::new("/no space left/db");
        let found = FileFailure::behind(&StoreError::InUse(path.to_owned()));
        assert_eq!(found, FileFailure::at(path, None));
    }
}
