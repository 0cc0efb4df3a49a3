//! A store whose encrypted files are read as plaintext. Everything else passes through, so sizes
//! are those of the ciphertext.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::error::StorageError;
use super::interface::Storage;
use crate::encryption::{DecryptionError, Keyring};
use crate::key_id::KeySet;
use crate::name::Name;
use etcd_base::disk::with_suffix;
use etcd_base::mutation::{Mutation, is_mutated};

pub(crate) struct Decrypting {
    inner: Arc<dyn Storage>,
    keyring: Keyring,
    /// Mutations are active per thread, and readers have their own.
    has_mutation: bool,
}

impl Decrypting {
    pub(crate) fn new(inner: Arc<dyn Storage>, keyring: Keyring) -> Self {
        Self {
            inner,
            keyring,
            has_mutation: is_mutated(Mutation::MissingKeyIsCorruption),
        }
    }

    /// The keys of a file, if it is encrypted. Fails before anything is downloaded in vain.
    fn keys_of(&self, name: &str) -> Result<Option<KeySet>, StorageError> {
        match Name::parse(name).and_then(|name| name.keys()) {
            Some(keys) if !self.keyring.can_read(Some(keys)) => {
                Err(self.error(name, DecryptionError::MissingKey(keys)))
            }
            keys => Ok(keys),
        }
    }

    fn error(&self, name: &str, source: DecryptionError) -> StorageError {
        let name = name.to_owned();
        match source {
            DecryptionError::Corrupt(_) => StorageError::Corrupt { name, source },
            DecryptionError::MissingKey(_) if self.has_mutation => {
                StorageError::Corrupt { name, source }
            }
            DecryptionError::MissingKey(_) | DecryptionError::NoMatchingKey => {
                StorageError::MissingKey { name, source }
            }
            DecryptionError::Failed(error) => StorageError::Unavailable(error.into()),
        }
    }
}

#[async_trait]
impl Storage for Decrypting {
    async fn create(&self) -> io::Result<()> {
        self.inner.create().await
    }

    async fn require_location(&self) -> Result<(), StorageError> {
        self.inner.require_location().await
    }

    async fn list(&self) -> Result<Vec<(String, u64)>, StorageError> {
        self.inner.list().await
    }

    async fn size(&self, name: &str) -> Result<u64, StorageError> {
        self.inner.size(name).await
    }

    async fn get(&self, name: &str) -> Result<Bytes, StorageError> {
        let keys = self.keys_of(name)?;
        let content = self.inner.get(name).await?;
        if keys.is_none() {
            return Ok(content);
        }
        let mut plaintext = Vec::with_capacity(content.len());
        let decrypted = self.keyring.decrypt(keys, &content[..], &mut plaintext);
        decrypted.map_err(|error| self.error(name, error))?;
        Ok(plaintext.into())
    }

    async fn put(&self, name: &str, content: Bytes) -> Result<(), StorageError> {
        self.inner.put(name, content).await
    }

    async fn upload(
        &self,
        name: &str,
        from: &Path,
        stop: &CancellationToken,
    ) -> Result<(), StorageError> {
        self.inner.upload(name, from, stop).await
    }

    async fn download(&self, name: &str, copy: &Path) -> Result<PathBuf, StorageError> {
        let Some(keys) = self.keys_of(name)? else {
            return self.inner.download(name, copy).await;
        };
        let downloaded = with_suffix(copy, ".age");
        let from = self.inner.download(name, &downloaded).await?;
        let (keyring, to) = (self.keyring.clone(), copy.to_owned());
        let decrypted = tokio::task::spawn_blocking(move || {
            let decrypted = keyring.decrypt_file(Some(keys), &from, &to);
            // Only frees space: the caller removes the directory. A local archive's own file is not
            // at this path.
            let _ = std::fs::remove_file(downloaded);
            decrypted
        });
        let failed = |error| Err(DecryptionError::Failed(io::Error::other(error)));
        match decrypted.await.unwrap_or_else(failed) {
            Ok(()) => Ok(copy.to_owned()),
            Err(error) => Err(self.error(name, error)),
        }
    }

    async fn delete(&self, names: &[String]) -> Result<(), StorageError> {
        self.inner.delete(names).await
    }
}
