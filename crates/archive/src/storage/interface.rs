//! The storage interface, implemented by directories and object stores.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::error::StorageError;

/// Called with the cause whenever a failed request is about to be retried.
pub type RetryNotice = Arc<dyn Fn(&str) + Send + Sync>;

/// The files of an archive. Several runtimes may share one, and any future may be dropped.
#[async_trait]
pub trait Storage: Send + Sync {
    /// Sets up the location, if it is a directory that is not known yet. Nothing else creates one.
    async fn create(&self) -> io::Result<()> {
        Ok(())
    }

    /// Fails if the location is a directory that has not been set up, or has vanished since. Every
    /// write then fails too.
    async fn require_location(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Paths and sizes of everything in the archive. A missing directory is `Missing`. An empty
    /// timeline directory is listed with a trailing slash.
    async fn list(&self) -> Result<Vec<(String, u64)>, StorageError>;

    /// The size of one file.
    async fn size(&self, name: &str) -> Result<u64, StorageError>;

    /// Reads a file.
    async fn get(&self, name: &str) -> Result<Bytes, StorageError>;

    /// Writes a file, which appears once it is complete. A name determines the content, so a file
    /// of that name and size that the store refuses to replace counts as written, also for
    /// `upload`.
    async fn put(&self, name: &str, content: Bytes) -> Result<(), StorageError>;

    /// Copies a local file into the archive. Once `stop` is cancelled it aborts the upload (no
    /// parts stay) and fails within a few seconds.
    async fn upload(
        &self,
        name: &str,
        from: &Path,
        stop: &CancellationToken,
    ) -> Result<(), StorageError>;

    /// Where the file can be read on this machine: where it is, or `copy`, to which it is
    /// downloaded.
    async fn download(&self, name: &str, copy: &Path) -> Result<PathBuf, StorageError>;

    /// Deletes as many as it can, in order, and reports the first failure; a missing file is no
    /// failure.
    async fn delete(&self, names: &[String]) -> Result<(), StorageError>;
}
