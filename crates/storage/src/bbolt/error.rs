//! Errors of reading and writing bbolt files.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::{RowTooLarge, Sha256Mismatch};

#[derive(Clone, Debug, thiserror::Error)]
pub enum BboltError {
    #[error("{name}: {error}")]
    Io { name: String, error: Arc<io::Error> },
    /// Not a bbolt file, or a truncated one.
    #[error("{name} is not a usable bbolt file: {reason}")]
    NotADatabase { name: String, reason: String },
    /// A page is malformed.
    #[error("{name} is damaged: page {page} at offset {offset}: {reason}")]
    Page {
        name: String,
        /// The page's number.
        page: u64,
        /// Offset of the page in the file; for an inline bucket, of the page that contains it.
        offset: u64,
        reason: &'static str,
    },
    #[error(transparent)]
    Sha256(#[from] Sha256Mismatch),
}

#[derive(Debug, thiserror::Error)]
pub enum WriteError<E: std::error::Error + 'static> {
    /// The source of the rows failed.
    #[error(transparent)]
    Source(E),
    /// The file could not be written.
    #[error("write snapshot: {0}")]
    Write(#[from] io::Error),
    /// A file with a known path could not be written.
    #[error("write {}: {error}", .path.display())]
    File { path: PathBuf, error: io::Error },
    #[error(transparent)]
    RowTooLarge(#[from] RowTooLarge),
    /// The rows differ from those the layout was planned with.
    #[error("rows changed while a snapshot of them was written")]
    Changed,
}
