//! Adapts the callers of the former interface to [`Storage`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::catalog::Catalog;
use super::storage::{self, Storage};

/// See the module documentation.
#[derive(Clone)]
pub struct Place(Arc<dyn Storage>);

impl Place {
    pub fn named(to: &str) -> Result<Self, String> {
        storage::open(to, Arc::new(|cause| eprintln!("retrying: {cause}"))).map(Self)
    }

    pub async fn open(from: &str) -> Result<Self, String> {
        Self::named(from)
    }

    pub async fn prepare(&self) -> io::Result<()> {
        self.0.prepare().await
    }

    pub async fn files(&self) -> Result<Vec<(String, u64)>, String> {
        self.0.list().await.map_err(|error| error.to_string())
    }

    pub async fn catalog(&self) -> Result<Catalog, String> {
        self.files().await.map(Catalog::new)
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), String> {
        self.0
            .put(name, content)
            .await
            .map_err(|error| error.to_string())
    }

    pub async fn upload(&self, name: &str, from: &Path) -> Result<(), String> {
        self.0
            .upload(name, from, &CancellationToken::new())
            .await
            .map_err(|error| error.to_string())
    }

    pub async fn get(&self, name: &str) -> Result<Bytes, String> {
        self.0.get(name).await.map_err(|error| error.to_string())
    }

    pub async fn local(&self, name: &str, copy: &Path) -> Result<PathBuf, String> {
        self.0
            .download(name, copy)
            .await
            .map_err(|error| error.to_string())
    }

    pub async fn delete(&self, names: &[String]) -> Result<(), String> {
        self.0
            .delete(names)
            .await
            .map_err(|error| error.to_string())
    }
}
