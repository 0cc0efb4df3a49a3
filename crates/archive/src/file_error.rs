//! Why a file of the archive cannot be used. A lost file may be skipped; any other may be intact,
//! so that a result without it could be wrong.

use std::fmt::Display;
use std::io;
use std::sync::Arc;

use super::compression::DecompressionError;
use super::encryption::DecryptionError;
use super::storage::{AccessError, StorageError};
use etcd_base::types::BoxError;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// It is corrupt, or was deleted.
    #[error("{name} {defect}")]
    Lost { name: String, defect: Defect },
    #[error("{name} {source}")]
    MissingKey {
        name: String,
        source: DecryptionError,
    },
    #[error("could not fetch {name}: {source}")]
    NotFetched { name: String, source: AccessError },
    #[error("could not read {name}: {source}")]
    NotRead { name: String, source: io::Error },
    #[error("{name} {source}")]
    NotDecompressed {
        name: String,
        source: DecompressionError,
    },
}

impl FileError {
    pub(super) fn lost(name: &impl Display, defect: Defect) -> Self {
        Self::Lost {
            name: name.to_string(),
            defect,
        }
    }

    pub(super) fn of(name: &impl Display, error: StorageError) -> Self {
        match error {
            StorageError::Missing(_) => Self::lost(name, Defect::Deleted),
            StorageError::Corrupt { source, .. } => Self::lost(name, Defect::Ciphertext(source)),
            StorageError::MissingKey { name, source } => Self::MissingKey { name, source },
            StorageError::Unavailable(source) => Self::NotFetched {
                name: name.to_string(),
                source,
            },
        }
    }
}

/// How a file was lost. The texts continue its name.
#[derive(Debug, thiserror::Error)]
pub enum Defect {
    #[error("no longer exists")]
    Deleted,
    #[error("is empty")]
    Empty,
    #[error(transparent)]
    Ciphertext(DecryptionError),
    #[error(transparent)]
    Zstandard(DecompressionError),
    #[error("is truncated or damaged ({0})")]
    Gzip(io::Error),
    #[error("is not a log file of this archive")]
    NotALog,
    #[error("is damaged, or no log file: it unpacks to more than {0} bytes")]
    TooLarge(u64),
    #[error("contains entries that do not match its name")]
    MisnamedLog,
    #[error("lacks entry {0}")]
    LacksEntry(u64),
    #[error("belongs to a different timeline: it does not continue entry {0}")]
    DoesNotContinue(u64),
    #[error("is damaged: {0}")]
    Snapshot(BoxError),
    #[error("is damaged: its content does not match its name")]
    MisnamedSnapshot,
}

/// A file without which it is unknown whether two clusters wrote to a timeline.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{0}. That file is needed to check that only one cluster wrote to its timeline: retry or, if it stays unreadable, move it \
     away and leave an empty file with its name"
)]
pub struct UnreadableFile(pub(super) Arc<FileError>);
