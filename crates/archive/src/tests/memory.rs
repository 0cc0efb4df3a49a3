//! A store in memory that fails on demand.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::storage::{AccessError, Storage, StorageError};
use etcd_base::disk::DiskCapacity;

pub(super) type Files = BTreeMap<String, Bytes>;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum StoreFault {
    #[default]
    None,
    Unreachable,
    Full,
    /// Requests fail at random, some after they took effect.
    Flaky,
    NoDeletes,
    /// Log files cannot be read.
    Busy,
    /// Its share is not mounted, so it looks empty.
    Vanished,
}

#[derive(Default)]
pub(super) struct Shared {
    pub(super) files: Files,
    pub(super) fault: StoreFault,
    /// A file that cannot be read, whatever the fault.
    pub(super) unreadable: Option<String>,
    /// Whether a recent snapshot is deleted after each listing.
    pub(super) thins_after_listing: bool,
    /// Who deleted what, and what was there before.
    pub(super) deletions: Vec<(usize, Vec<String>, Files)>,
    /// When each file was last written.
    pub(super) written: BTreeMap<String, Instant>,
    /// The size of a disk that the store shares with a member.
    pub(super) disk_bytes: Option<u64>,
    /// `None`: requests take no time.
    random: Option<StdRng>,
}

impl Shared {
    pub(super) fn used_bytes(&self) -> u64 {
        self.files.values().map(|it| it.len() as u64).sum()
    }

    pub(super) fn disk(&self) -> Option<DiskCapacity> {
        self.disk_bytes.map(|total_bytes| DiskCapacity {
            total_bytes,
            free_bytes: total_bytes.saturating_sub(self.used_bytes()),
            free_inodes: None,
        })
    }
}

/// One client's view of a store.
#[derive(Clone, Default)]
pub(crate) struct Memory {
    pub(super) shared: Arc<Mutex<Shared>>,
    pub(super) client: usize,
}

impl Memory {
    pub(super) fn with_latency(seed: u64) -> Self {
        let this = Self::default();
        this.shared.lock().random = Some(StdRng::seed_from_u64(seed));
        this
    }

    pub(super) fn of(files: Files, fault: StoreFault) -> Self {
        let shared = Shared {
            files,
            fault,
            ..Shared::default()
        };
        Self {
            shared: Arc::new(Mutex::new(shared)),
            client: 0,
        }
    }

    async fn request<T>(
        &self,
        rejected_by_peer: Option<StoreFault>,
        effect: impl FnOnce(&mut Shared) -> Option<T>,
    ) -> Result<T, StorageError> {
        let dice = self
            .shared
            .lock()
            .random
            .as_mut()
            .map(|random| random.random_range(0..60));
        if let Some(dice) = dice {
            tokio::time::sleep(Duration::from_millis(dice * 2)).await;
        }
        let mut shared = self.shared.lock();
        let fault = shared.fault;
        let failure = Err(StorageError::Unavailable(response(&format!(
            "503 {fault:?}"
        ))));
        let flake = dice
            .filter(|_| fault == StoreFault::Flaky)
            .map(|dice| dice % 5);
        if fault == StoreFault::Unreachable || Some(fault) == rejected_by_peer || flake == Some(0) {
            return failure;
        }
        if fault == StoreFault::Vanished {
            let mut mount_point = Shared::default();
            let result = effect(&mut mount_point);
            // A directory checks before each write.
            if !mount_point.files.is_empty() {
                return failure;
            }
            return result.ok_or_else(|| StorageError::Missing(response("404")));
        }
        let result = effect(&mut shared).ok_or_else(|| StorageError::Missing(response("404")));
        if flake == Some(1) { failure } else { result }
    }
}

fn response(status: &str) -> AccessError {
    std::io::Error::other(status).into()
}

pub(super) fn sizes(files: &Files) -> Vec<(String, u64)> {
    let files = files.iter();
    files
        .map(|(name, content)| (name.clone(), content.len() as u64))
        .collect()
}

#[async_trait]
impl Storage for Memory {
    async fn require_location(&self) -> Result<(), StorageError> {
        match self.shared.lock().fault {
            StoreFault::Vanished => Err(StorageError::Unavailable(response("vanished"))),
            _ => Ok(()),
        }
    }

    async fn list(&self) -> Result<Vec<(String, u64)>, StorageError> {
        let list = |shared: &mut Shared| {
            let listed = sizes(&shared.files);
            let snapshots = listed.iter().rev().filter(|it| it.0.ends_with(".db"));
            if let Some((name, _)) = snapshots
                .take(4)
                .last()
                .filter(|_| shared.thins_after_listing)
            {
                shared.files.remove(name);
            }
            Some(listed)
        };
        self.request(None, list).await
    }

    async fn size(&self, name: &str) -> Result<u64, StorageError> {
        self.request(None, |shared| Some(shared.files.get(name)?.len() as u64))
            .await
    }

    async fn get(&self, name: &str) -> Result<Bytes, StorageError> {
        if self.shared.lock().unreadable.as_deref() == Some(name) {
            return Err(StorageError::Unavailable(response("403")));
        }
        let busy = name.contains(".log.gz").then_some(StoreFault::Busy);
        self.request(busy, |shared| shared.files.get(name).cloned())
            .await
    }

    async fn put(&self, name: &str, content: Bytes) -> Result<(), StorageError> {
        let put = |shared: &mut Shared| {
            shared.files.insert(name.to_owned(), content);
            shared.written.insert(name.to_owned(), Instant::now());
            Some(())
        };
        self.request(Some(StoreFault::Full), put).await
    }

    async fn upload(
        &self,
        name: &str,
        from: &Path,
        _: &CancellationToken,
    ) -> Result<(), StorageError> {
        self.put(name, std::fs::read(from).unwrap().into()).await
    }

    async fn download(&self, name: &str, copy: &Path) -> Result<PathBuf, StorageError> {
        std::fs::write(copy, self.get(name).await?).unwrap();
        Ok(copy.to_owned())
    }

    async fn delete(&self, names: &[String]) -> Result<(), StorageError> {
        let delete = |shared: &mut Shared| {
            if shared.random.is_some() && !names.is_empty() {
                shared
                    .deletions
                    .push((self.client, names.to_vec(), shared.files.clone()));
            }
            shared.files.retain(|name, _| !names.contains(name));
            Some(())
        };
        self.request(Some(StoreFault::NoDeletes), delete).await
    }
}
