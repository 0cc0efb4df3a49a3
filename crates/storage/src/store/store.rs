//! The single writer: opens the database, writes checkpoints, creates readers.
//!
//! A checkpoint, and each step of a purge, is one durable transaction. Defragmentation and a
//! snapshot from the leader instead build a second file, which then takes the name of the first.
//!
//! Invariants:
//! - A crash leaves all of a transaction or nothing, and the old file or the new one.
//! - Readers stay valid across a replacement. The old database is closed here, once nobody reads
//!   it, because closing takes a while.
//! - A defragmentation that fails before its copy is in place leaves the database unchanged. The
//!   copy is read back from the disk first.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::checkpoint::Transaction;
use super::database::{CurrentDatabase, Database, PAGE_CACHE_BYTES, Retained};
use super::loaded::{id_rows, load};
use super::location;
use super::paths::{DatabasePaths, open_read_only};
use super::schema::{META_FINISHED_COMPACT, bucket_key};
use super::scrub::{BlockScrub, ScrubView};
use super::successor::{Defragmentation, Finished, Successor};
use super::{
    Bucket, Checkpoint, Corruption, DiskUse, Frozen, Imported, Importer, Loaded, Reader, StoreError,
};
use etcd_base::disk::Disk;
use etcd_base::failpoint;
use etcd_base::types::{ClusterId, MemberId, RestoreId, Revision};

/// Statistics of writing a checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written {
    /// Bytes written to the file.
    pub bytes: u64,
    /// Time to prepare the transaction.
    pub prepare: Duration,
    /// Time that the disk needed to make the transaction durable.
    pub commit: Duration,
}

/// Size of the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Disk space used by the file.
    pub allocated_bytes: u64,
    /// Estimated disk space that is not available for new content.
    pub in_use_bytes: u64,
}

/// The state of a defragmentation.
#[derive(Clone, Debug)]
pub enum Defragmented {
    Partly,
    /// The file is as small as its content permits.
    Complete,
    /// The defragmentation failed, for instance because the disk lacks the space. The database is
    /// unchanged.
    Aborted(StoreError),
}

/// The transaction of [`Store::remove`].
pub struct Remover<'a, 'b> {
    transaction: &'a mut Transaction<'b>,
    removed: &'a mut Vec<Revision>,
}

impl Remover<'_, '_> {
    /// Removes sorted revisions; missing ones are ignored.
    pub fn remove(&mut self, revisions: &[Revision]) -> Result<(), StoreError> {
        self.removed.extend(revisions);
        self.transaction.remove(revisions)
    }

    /// Records that the compaction at a main revision has nothing more to remove.
    pub fn finish_compaction(&mut self, main: i64) -> Result<(), StoreError> {
        let key = bucket_key(Bucket::Meta, META_FINISHED_COMPACT);
        let value = Revision::new(main, 0).to_key();
        self.transaction.write_buckets([(key, Some(value))])
    }
}

/// The database, owned by the single thread that writes to it.
pub struct Store {
    paths: DatabasePaths,
    cache_bytes: usize,
    shared: Arc<CurrentDatabase>,
    /// Index of the last checkpoint.
    applied_index: u64,
    /// Total size of all keys and values.
    content_bytes: u64,
    defragmentation: Option<Defragmentation>,
    /// Replaced databases that may still be in use by readers. Closing one takes a while, so it is
    /// done here and not by a reader.
    replaced: Vec<Arc<Database>>,
}

impl Store {
    /// Creates a new database. There must be none yet.
    pub fn create(
        disk: Arc<dyn Disk>,
        directory: &Path,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        Self::create_at(DatabasePaths::new(disk, directory), cache_bytes)
    }

    pub(super) fn create_at(paths: DatabasePaths, cache_bytes: usize) -> Result<Self, StoreError> {
        paths.require_vacant()?;
        let successor = Successor::begin(&paths, cache_bytes)?;
        // Another process may have created one in the meantime, so check again while holding the
        // lock of the new file.
        paths.require_vacant()?;
        let built = successor.finish(|_| Ok(()))?.install()?;
        Ok(Self::new(paths, cache_bytes, built, 0))
    }

    /// Whether there is a database in a directory; false if that cannot be read.
    pub fn exists(disk: &dyn Disk, directory: &Path) -> bool {
        location::exists(disk, directory)
    }

    /// Like [`Self::exists`], for decisions that must not rest on a failed read.
    pub fn try_exists(disk: &dyn Disk, directory: &Path) -> Result<bool, StoreError> {
        location::try_exists(disk, directory).map_err(|error| StoreError::io(directory, error))
    }

    /// Opens the database and reads everything except the revisions.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        cache_bytes: usize,
    ) -> Result<(Self, Loaded), StoreError> {
        Self::open_at(DatabasePaths::new(disk, directory), cache_bytes)
    }

    pub(super) fn open_at(
        paths: DatabasePaths,
        cache_bytes: usize,
    ) -> Result<(Self, Loaded), StoreError> {
        let file = paths.open()?;
        let database = Database::open_recovering(file, &paths, cache_bytes)?;
        Self::loaded(database, paths, cache_bytes)
    }

    /// Opens a file of any name, such as a copy, after verifying all of it. The file never changes:
    /// writes stay in memory.
    pub fn open_copy(disk: &dyn Disk, path: &Path) -> Result<(Self, Loaded), StoreError> {
        let file = open_read_only(disk, path)?;
        let paths = DatabasePaths::of_file(path);
        let corruption = paths.corruption().clone();
        let opened = Database::open_verified(file, &paths, PAGE_CACHE_BYTES)
            .and_then(|database| Self::loaded(database, paths, PAGE_CACHE_BYTES));
        opened.map_err(|error| match error {
            StoreError::Damaged { path, reason, .. } => StoreError::Torn {
                path,
                reason,
                has_corrupt_blocks: corruption.has_corrupt_blocks.load(Ordering::Relaxed),
            },
            other => other,
        })
    }

    fn loaded(
        database: Database,
        mut paths: DatabasePaths,
        cache_bytes: usize,
    ) -> Result<(Self, Loaded), StoreError> {
        let loaded = load(&database)?;
        paths.ids = id_rows(loaded.owner, loaded.cluster_id, loaded.restore_id);
        let built = (Arc::new(database), loaded.content_bytes);
        Ok((
            Self::new(paths, cache_bytes, built, loaded.applied_index),
            loaded,
        ))
    }

    pub(super) fn new(
        paths: DatabasePaths,
        cache_bytes: usize,
        built: (Arc<Database>, u64),
        applied_index: u64,
    ) -> Self {
        let (database, content_bytes) = built;
        Self {
            paths,
            cache_bytes,
            shared: CurrentDatabase::new(database),
            applied_index,
            content_bytes,
            defragmentation: None,
            replaced: Vec::new(),
        }
    }

    /// Moves the file to `snap/db` unless it is there. No successor may exist. Returns where
    /// another database that had this name is kept.
    pub fn move_into_place(&mut self) -> Result<Option<PathBuf>, StoreError> {
        self.paths.move_into_place()
    }

    /// Creates a reader for any number of threads. It remains valid when the database is replaced.
    pub fn reader(&self) -> Reader {
        Reader::new(self.shared.clone())
    }

    /// The complete state as of the last checkpoint.
    pub fn frozen(&self) -> Result<Frozen, StoreError> {
        let current = self.shared.current.load_full();
        self.shared.attempt(|| Frozen::new(current))
    }

    /// Keeps the records of the last checkpoint readable, whatever is removed later.
    pub fn retain(&self) -> Result<Arc<Retained>, StoreError> {
        let database = self.shared.current.load_full();
        let txn = self.shared.attempt(|| database.begin_read())?;
        let epoch = database.corruption().epoch();
        let retained = Arc::new(Retained {
            txn,
            epoch,
            database,
        });
        let mut all = self.shared.retained.lock();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&retained));
        Ok(retained)
    }

    /// The last checkpoint, for a scrub. Fails, without affecting the store, if the file could not
    /// be opened again.
    pub fn scrub_view(&self) -> Result<ScrubView, StoreError> {
        ScrubView::new(&self.paths, self.frozen()?)
    }

    /// Begins to compare the disk with the page cache.
    pub fn scrub_blocks(&self) -> Result<BlockScrub, StoreError> {
        BlockScrub::new(&self.paths)
    }

    /// Adds a suffix to the name of the database in a directory, which must not be in use. Returns
    /// the new path, if there was one.
    pub fn set_aside(
        disk: Arc<dyn Disk>,
        directory: &Path,
        suffix: &str,
    ) -> Result<Option<PathBuf>, StoreError> {
        let paths = DatabasePaths::new(disk, directory);
        paths.of_received().discard_new();
        paths.set_aside(suffix)
    }

    /// Index of the last checkpoint.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Writes a checkpoint, which is durable when this returns. After an error, a restart finds
    /// either all of it or nothing.
    pub fn write(&mut self, checkpoint: &Checkpoint) -> Result<Written, StoreError> {
        let shared = self.shared.clone();
        shared.attempt(|| self.write_checkpoint(checkpoint))
    }

    fn write_checkpoint(&mut self, checkpoint: &Checkpoint) -> Result<Written, StoreError> {
        if checkpoint.applied_index < self.applied_index {
            return Err(StoreError::Refused(format!(
                "applied index {} is behind {}, which is already stored",
                checkpoint.applied_index, self.applied_index
            )));
        }
        let copies = self.paths.corruption().copies();
        let written = self.transact(|transaction, removed| {
            transaction.write(checkpoint)?;
            removed.extend(&checkpoint.removed);
            transaction.repair(&copies)
        })?;
        self.applied_index = checkpoint.applied_index;
        self.paths.corruption().written(&copies);
        Ok(written)
    }

    /// Removes compacted revisions in one transaction, which is durable when this returns. `fill`
    /// decides how many.
    pub fn remove(
        &mut self,
        fill: impl FnOnce(&mut Remover<'_, '_>) -> Result<(), StoreError>,
    ) -> Result<Written, StoreError> {
        let shared = self.shared.clone();
        shared.attempt(|| {
            self.transact(|transaction, removed| {
                fill(&mut Remover {
                    transaction,
                    removed,
                })
            })
        })
    }

    /// Commits what `fill` writes. It lists the revisions that it removes.
    fn transact(
        &mut self,
        fill: impl FnOnce(&mut Transaction<'_>, &mut Vec<Revision>) -> Result<(), StoreError>,
    ) -> Result<Written, StoreError> {
        let database = self.shared.current.load();
        let before = database.disk_use();
        let began = Instant::now();
        failpoint::hit("beforeStartDBTxn");
        let txn = database.begin_write()?;
        let mut transaction = Transaction::new(&database, txn, self.content_bytes);
        failpoint::hit("afterStartDBTxn");
        failpoint::hit("commitBeforePreCommitHook");
        let mut removed = Vec::new();
        fill(&mut transaction, &mut removed)?;
        failpoint::hit("commitAfterPreCommitHook");
        let filled = database.disk_use();
        failpoint::hit("beforeCommit");
        self.content_bytes = transaction.commit()?;
        failpoint::hit("afterCommit");
        let committed = database.disk_use();
        let took = began.elapsed();
        self.paths.corruption().forget(&removed);
        if let Some(defragmentation) = &mut self.defragmentation {
            defragmentation.note_removed(&removed);
        }
        self.close_replaced();
        let DiskUse { write, sync, .. } = committed.since(filled);
        Ok(Written {
            bytes: committed.since(before).bytes_written,
            prepare: took.saturating_sub(write + sync),
            commit: write + sync,
        })
    }

    /// Records the IDs of the log that the database is used with, so that a start with another log
    /// notices.
    pub fn set_owner(
        &mut self,
        owner: MemberId,
        cluster_id: ClusterId,
        restore_id: Option<RestoreId>,
    ) -> Result<(), StoreError> {
        self.paths.ids = id_rows(Some(owner), Some(cluster_id), restore_id);
        let database = self.shared.current.load();
        for (name, id) in &self.paths.ids {
            if database.about(name)? != Some(*id) {
                return database.set_about(&self.paths.ids);
            }
        }
        Ok(())
    }

    /// Assigns the database to a new cluster: the checkpoint is the first of its log, which belongs
    /// to this restore.
    pub fn begin_log(
        &mut self,
        checkpoint: &Checkpoint,
        restore_id: RestoreId,
    ) -> Result<(), StoreError> {
        self.applied_index = 0;
        self.write(checkpoint)?;
        self.shared.current.load().set_restore_id(restore_id)
    }

    /// Releases all unused space at once. Readers can continue; checkpoints have to wait.
    pub fn defragment(&mut self) -> Result<(), StoreError> {
        loop {
            match self.defragment_step()? {
                Defragmented::Partly => {}
                Defragmented::Complete => return Ok(()),
                Defragmented::Aborted(error) => return Err(error),
            }
        }
    }

    /// Starts or continues releasing unused space for about 12 ms. Checkpoints can be written
    /// between steps.
    pub fn defragment_step(&mut self) -> Result<Defragmented, StoreError> {
        self.shared.check()?;
        let current = self.shared.current.load_full();
        let finished = match self.copy_step(&current) {
            Ok(None) => return Ok(Defragmented::Partly),
            Ok(Some(finished)) => finished,
            Err(error) if current.failure().is_some() => return self.shared.attempt(|| Err(error)),
            Err(error) => return Ok(Defragmented::Aborted(error)),
        };
        // Otherwise the old file would keep its space until the next transaction.
        drop(current);
        failpoint::hit("defragBeforeRename");
        Ok(match self.shared.attempt(|| finished.try_install())? {
            Ok(built) => {
                self.replace(built);
                Defragmented::Complete
            }
            Err(error) => Defragmented::Aborted(error),
        })
    }

    /// Bytes that the current defragmentation has copied, and their total.
    pub fn defragmentation_progress(&self) -> Option<(u64, u64)> {
        let copied_bytes = self.defragmentation.as_ref()?.copied_bytes();
        Some((copied_bytes.min(self.content_bytes), self.content_bytes))
    }

    /// The size of the copy that the current defragmentation has made so far.
    pub fn defragmentation_size(&self) -> Option<Size> {
        Some(Size {
            in_use_bytes: self.defragmentation.as_ref()?.copied_bytes(),
            allocated_bytes: self.paths.new_allocated_bytes().ok()?,
        })
    }

    /// Ends a defragmentation and removes its copy.
    pub fn abandon_defragmentation(&mut self) {
        self.defragmentation = None;
    }

    /// Copies the next part to the smaller database; returns it when it is complete.
    fn copy_step(&mut self, current: &Database) -> Result<Option<Finished>, StoreError> {
        let mut defragmentation = match self.defragmentation.take() {
            Some(defragmentation) => defragmentation,
            None => {
                failpoint::hit("defragBeforeCopy");
                Defragmentation::begin(&self.paths, self.cache_bytes)?
            }
        };
        if defragmentation.step(current)? {
            return defragmentation.finish(current).map(Some);
        }
        self.defragmentation = Some(defragmentation);
        Ok(None)
    }

    /// Creates databases that can replace this one.
    pub fn importer(&self) -> Importer {
        Importer::beside(&self.paths, self.cache_bytes)
    }

    /// Replaces the entire state by an imported one, for snapshots from the leader. Existing
    /// readers read the new state from now on.
    pub fn install(&mut self, imported: Imported) -> Result<Loaded, StoreError> {
        let Imported {
            finished, loaded, ..
        } = imported;
        self.defragmentation = None;
        let built = self.shared.attempt(|| finished.install())?;
        self.paths.corruption().clear();
        self.replace(built);
        self.applied_index = loaded.applied_index;
        Ok(loaded)
    }

    fn replace(&mut self, (database, content_bytes): (Arc<Database>, u64)) {
        let replaced = self.shared.current.swap(database);
        self.replaced.push(replaced);
        self.content_bytes = content_bytes;
        self.close_replaced();
    }

    /// The corrupt records found so far, including those in replaced databases.
    pub fn corruption(&self) -> Arc<Corruption> {
        self.paths.corruption().clone()
    }

    /// Path of the database file.
    pub fn path(&self) -> PathBuf {
        self.paths.path()
    }

    /// Space left on the database's file system; `None` if unknown.
    pub fn free_bytes(&self) -> Option<u64> {
        self.paths.free_bytes()
    }

    /// The current size of the database.
    pub fn size(&self) -> Result<Size, StoreError> {
        let allocated_bytes = self.paths.allocated_bytes()?;
        Ok(Size {
            allocated_bytes,
            in_use_bytes: self.content_bytes.min(allocated_bytes),
        })
    }

    /// Whether a replaced database is still open.
    pub fn has_replaced(&self) -> bool {
        !self.replaced.is_empty()
    }

    /// Closes replaced databases that are no longer read, which releases their disk space.
    pub fn close_replaced(&mut self) {
        self.replaced
            .retain(|database| Arc::strong_count(database) > 1);
    }

    /// Reports an error not yet returned, and closes the file unless readers still have it. All
    /// data is already durable.
    pub fn close(self) -> Result<(), StoreError> {
        self.shared.check()?;
        Arc::into_inner(self.shared).map_or(Ok(()), |shared| shared.current.load().close())
    }
}

impl BlockScrub {
    /// Rewrites the blocks of the last step that are intact in the page cache but not on the disk.
    /// Returns their number. The store is borrowed so that nothing else writes meanwhile.
    pub fn rewrite(&self, _: &mut Store) -> Result<usize, StoreError> {
        self.rewrite_step()
    }
}

impl Imported {
    /// Makes it the first database of its directory.
    pub fn install(self) -> Result<Store, StoreError> {
        let Importer {
            paths, cache_bytes, ..
        } = self.importer;
        paths.require_vacant()?;
        let built = self.finished.install()?;
        Ok(Store::new(
            paths,
            cache_bytes,
            built,
            self.loaded.applied_index,
        ))
    }
}
