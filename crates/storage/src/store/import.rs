//! Builds a database from a snapshot, or from the database of a stopped etcd.
//!
//! It is built beside the current database, if there is one, on any thread. The caller decides when
//! it becomes the current one: immediately when restoring a member, and once the raft log has
//! recorded it for a snapshot from the leader. Until then it stays under a name of its own.

use std::path::Path;
use std::sync::Arc;

use super::batch::Batch;
use super::database::CurrentDatabase;
use super::frozen::KEY_BUCKET;
use super::loaded::load;
use super::paths::DatabasePaths;
use super::schema::{META_INDEX, bucket_key};
use super::stream::{BucketRows, StreamReader};
use super::successor::{Finished, Successor};
use super::{Bucket, Checkpoint, DiskUse, Loaded, Reader, StoreError};
use crate::bbolt;
use etcd_base::disk::Disk;
use etcd_base::types::RestoreId;

/// The page cache during an import. redb keeps dirty pages in half of it, and pages may be half
/// empty. A page that is evicted before the commit of its batch is read back and written twice.
const CACHE_BATCHES: usize = 16;

/// Modifications during the import.
#[derive(Clone, Debug, Default)]
pub struct Edit {
    /// Buckets to leave out.
    pub without: Vec<Bucket>,
    /// A checkpoint to write at the end. Its applied index may be lower than that of the file.
    /// `None`: the file's index is kept.
    pub then: Option<Checkpoint>,
}

/// What a database is built from.
pub enum ImportSource<'a> {
    File(&'a bbolt::File),
    Stream(StreamReader),
}

impl<'a> From<&'a bbolt::File> for ImportSource<'a> {
    fn from(file: &'a bbolt::File) -> Self {
        Self::File(file)
    }
}

impl From<StreamReader> for ImportSource<'_> {
    fn from(stream: StreamReader) -> Self {
        Self::Stream(stream)
    }
}

impl ImportSource<'_> {
    /// The last entry that its state has applied; 0 for none.
    pub fn applied_index(&self) -> Result<u64, StoreError> {
        match self {
            Self::File(file) => applied_index(file),
            Self::Stream(stream) => Ok(stream.applied.0),
        }
    }
}

/// Builds databases from snapshots. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Importer {
    pub(super) paths: DatabasePaths,
    pub(super) cache_bytes: usize,
}

impl Importer {
    /// For a directory without a database.
    pub fn vacant(
        disk: Arc<dyn Disk>,
        directory: &Path,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        let paths = DatabasePaths::new(disk, directory);
        paths.require_vacant()?;
        Ok(Self { paths, cache_bytes })
    }

    /// For a directory whose database is corrupt or missing. It must be set aside before the new
    /// one is installed.
    pub fn replacing(disk: Arc<dyn Disk>, directory: &Path, cache_bytes: usize) -> Self {
        Self {
            paths: DatabasePaths::new(disk, directory),
            cache_bytes,
        }
    }

    /// For a directory whose database is in use.
    pub(super) fn beside(paths: &DatabasePaths, cache_bytes: usize) -> Self {
        Self {
            paths: paths.of_received(),
            cache_bytes,
        }
    }

    /// Builds a database. Its file remains until it is installed or discarded, even if the process
    /// ends.
    pub fn import<'a>(
        &self,
        source: impl Into<ImportSource<'a>>,
        edit: &Edit,
    ) -> Result<Imported, StoreError> {
        let mut finished = self.fill(source.into(), edit)?;
        let disk_use = finished.database().disk_use();
        // Reopened, so that it has the page cache of a running member.
        finished.database().close()?;
        finished.keep()?;
        drop(finished);
        Ok(Imported {
            disk_use,
            ..self.reopen()?
        })
    }

    /// Whether a previous process left a database, complete or not.
    pub fn has_imported(&self) -> Result<bool, StoreError> {
        self.paths.has_new()
    }

    /// Opens the database that an import left, also in a previous process. Only a database that
    /// [`Importer::import`] has returned is known to be complete.
    pub fn reopen(&self) -> Result<Imported, StoreError> {
        let finished = Finished::open(&self.paths, self.cache_bytes)?;
        Ok(Imported {
            importer: self.clone(),
            loaded: load(finished.database())?,
            disk_use: DiskUse::default(),
            finished,
        })
    }

    /// Removes the database that a previous process left.
    pub fn discard(&self) {
        self.paths.discard_new();
    }

    /// Fills a database from `source`.
    fn fill(&self, source: ImportSource<'_>, edit: &Edit) -> Result<Finished, StoreError> {
        let batch_bytes = self.paths.steps.batch_bytes;
        let mut successor = Successor::begin(&self.paths, CACHE_BATCHES * batch_bytes)?;
        let mut writes = match source {
            ImportSource::File(file) => {
                if let Some(bucket) = file.find_bucket(KEY_BUCKET)? {
                    let (mut rows, mut batch) = (file.rows(&bucket), Batch::default());
                    while batch.read(&mut rows, batch_bytes)? {
                        successor.step(|transaction| transaction.append(&batch))?;
                    }
                }
                bucket_rows(file)?
            }
            ImportSource::Stream(mut stream) => {
                while let Some(batch) = stream.next_batch()? {
                    successor.step(|transaction| transaction.append(&batch))?;
                }
                stream.buckets
            }
        };
        for bucket in &edit.without {
            writes.retain(|(key, _)| key.first() != Some(&(*bucket as u8)));
        }
        successor.finish(|transaction| {
            transaction.write_buckets(writes)?;
            match &edit.then {
                Some(checkpoint) => transaction.write(checkpoint),
                None => Ok(()),
            }
        })
    }
}

/// A database that is complete but not installed.
pub struct Imported {
    pub(super) importer: Importer,
    pub(super) finished: Finished,
    pub(super) loaded: Loaded,
    disk_use: DiskUse,
}

impl Imported {
    /// Its contents except for the revisions.
    pub fn loaded(&self) -> &Loaded {
        &self.loaded
    }

    /// Reads its revisions.
    pub fn reader(&self) -> Reader {
        Reader::new(CurrentDatabase::new(self.finished.database().clone()))
    }

    /// Associates the database with the log of this restore.
    pub fn set_restore_id(&self, restore_id: RestoreId) -> Result<(), StoreError> {
        self.finished.database().set_restore_id(restore_id)
    }

    /// Disk I/O statistics of the import.
    pub fn disk_use(&self) -> DiskUse {
        self.disk_use
    }

    /// Removes the imported database.
    pub fn discard(self) {
        self.finished.discard();
    }
}

fn bucket_rows(file: &bbolt::File) -> Result<BucketRows, StoreError> {
    let mut writes = Vec::new();
    for bucket in Bucket::ALL {
        let Some(found) = file.find_bucket(bucket.name())? else {
            continue;
        };
        let mut rows = file.rows(&found);
        while let Some((key, value)) = rows.next()? {
            writes.push((bucket_key(bucket, key), Some(value.to_vec())));
        }
    }
    Ok(writes)
}

/// The last entry that the state in a file has applied; 0 for none.
pub fn applied_index(file: &bbolt::File) -> Result<u64, StoreError> {
    let Some(meta) = file.find_bucket(Bucket::Meta.name())? else {
        return Ok(0);
    };
    let mut rows = file.rows_from(&meta, META_INDEX);
    let row = rows.next()?.filter(|(key, _)| *key == META_INDEX);
    let index = row.and_then(|(_, value)| value.try_into().ok());
    Ok(index.map_or(0, u64::from_be_bytes))
}
