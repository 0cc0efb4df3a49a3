//! Downloads a snapshot, compresses and encrypts it, and names it once its place in a timeline is
//! known.

use std::io;
use std::path::PathBuf;

use futures_util::future::LocalBoxFuture;

use super::collector::Collector;
use super::context::{ArchiverContext, LocalSnapshot};
use super::environment::Downloaded;
use super::error::{ArchiverError, MemberError};
use super::member::Upstream;
use crate::clock::second_after;
use crate::compression::compress_file;
use crate::encryption::Encryption;
use crate::local_file::PathError;
use crate::name::SnapshotName;
use crate::position::Digest;
use crate::storage::{ScratchDirectory, scratch_in};
use etcd_base::pb::archivepb::{KnownHash, KnownRevision};
use etcd_base::types::BoxError;

/// A snapshot without a name.
pub(super) struct Fetched {
    directory: ScratchDirectory,
    path: PathBuf,
    pub(super) downloaded: Downloaded,
    /// `None`: the member is upstream etcd, which applies no write while it computes a hash.
    hash: Option<Result<KnownHash, BoxError>>,
}

pub(super) fn fetch(
    context: &ArchiverContext,
    upstream: &Upstream,
) -> LocalBoxFuture<'static, Result<Fetched, ArchiverError>> {
    let upstream = upstream.clone();
    let scratch = context.scratch.clone();
    let encryption = context.encryption.clone();
    let compresses = context.compresses_snapshots;
    Box::pin(async move {
        let directory = scratch_in(&scratch);
        let directory = directory.map_err(|error| {
            PathError::new("create a directory for the snapshot in", &scratch, error)
        })?;
        let path = directory.path().join("snapshot.db");
        let copies = 1 + u64::from(compresses || encryption.is_some());
        let downloaded = upstream.source.snapshot(&path, copies).await;
        let downloaded = downloaded.map_err(MemberError::Call)?;
        let hash = match upstream.wal {
            Some(_) => None,
            None => Some(upstream.source.hash().await),
        };
        if compresses {
            compress(path.clone()).await?;
        }
        let path = match encryption {
            Some(encryption) => encrypt(encryption, path).await?,
            None => path,
        };
        Ok(Fetched {
            downloaded,
            hash,
            directory,
            path,
        })
    })
}

impl Fetched {
    /// Names the snapshot, and adds to the open log file what a verification compares it with.
    /// `digest`: that of its last entry.
    pub(super) fn bind(
        self,
        context: &ArchiverContext,
        collector: &mut Collector,
        digest: Digest,
    ) -> Result<LocalSnapshot, ArchiverError> {
        let Downloaded {
            index,
            revision,
            began,
        } = self.downloaded;
        match self.hash {
            None => collector.add_revision(KnownRevision {
                index,
                min: revision,
                max: revision,
            }),
            Some(Ok(hash)) => collector.add_hash(hash),
            Some(Err(cause)) => context.notice(&format!(
                "no hash was recorded with this snapshot, so `etcdutl backup verify` has fewer hashes to compare: {cause}"
            )),
        }
        let tip = collector.tip();
        let file = self.path.metadata()?;
        Ok(LocalSnapshot {
            name: SnapshotName {
                timeline: tip.timeline,
                time: second_after(collector.last_barrier().latest_at(began)),
                revision,
                index,
                proof: Some((tip.digest_key.apply(digest), file.len())),
                is_kept: false,
                keys: context.encryption.as_ref().map(Encryption::keys),
            },
            path: self.path,
            _directory: self.directory,
        })
    }
}

async fn compress(path: PathBuf) -> Result<(), ArchiverError> {
    let compressing = tokio::task::spawn_blocking(move || compress_file(&path));
    Ok(compressing.await.map_err(io::Error::other)??)
}

/// Replaces a snapshot with an encrypted file, and returns its path.
async fn encrypt(encryption: Encryption, path: PathBuf) -> Result<PathBuf, ArchiverError> {
    let encrypting = tokio::task::spawn_blocking(move || {
        let encrypted = path.with_extension("age");
        encryption.encrypt_file(&path, &encrypted)?;
        std::fs::remove_file(&path).map_err(|error| PathError::new("remove", &path, error))?;
        Ok(encrypted)
    });
    encrypting.await.map_err(io::Error::other)?
}
