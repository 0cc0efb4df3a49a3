//! An open database file, and the reference to the current one.
//!
//! Writer and readers share a `CurrentDatabase`, whose database is replaced as a whole.
//! Transactions commit in two phases and with the allocator's state, so opening the file after a
//! crash repairs nothing. `last_commit` verifies it then.
//!
//! The first failure is kept and returned by every later call, because memory and disk may differ
//! after it. A corrupt record is not such a failure.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use redb::{
    BackendError, ReadTransaction, ReadableDatabase, ReadableTable, StorageBackend,
    WriteTransaction,
};

use super::blocks::{BlockFile, Traffic};
use super::corruption::RepairEpoch;
use super::last_commit::require_one_commit;
use super::paths::DatabasePaths;
use super::read_back::ReadBack;
use super::readahead::Readahead;
use super::record_tree::RecordTree;
use super::schema::{
    ABOUT, ABOUT_CONTENT_BYTES, ABOUT_FORMAT, ABOUT_RESTORE, BUCKETS, FORMAT, RECORDS, ROWS,
};
use super::stale::is_stale;
use super::steps::StepSizes;
use super::{Corruption, DiskUse, StoreError};
use etcd_base::disk::DiskFile;
use etcd_base::types::RestoreId;

/// Size of the page cache for tools that open a database for a moment; up to half of it may be
/// dirty pages.
pub const PAGE_CACHE_BYTES: usize = 16 << 20;

pub(super) struct Database {
    /// `None` once it is closed.
    redb: RwLock<Option<redb::Database>>,
    is_draft: Arc<AtomicBool>,
    is_detached: Arc<AtomicBool>,
    traffic: Arc<Traffic>,
    pub(super) records: RecordTree,
    pub(super) readahead: Arc<Readahead>,
    pub(super) read_back: Arc<ReadBack>,
    pub(super) steps: StepSizes,
    path: PathBuf,
    corruption: Arc<Corruption>,
    /// The original error; redb itself only reports that there was a previous one.
    first_error: OnceLock<StoreError>,
}

#[derive(Clone, Copy, PartialEq)]
enum Opening {
    Trusting,
    Recovering,
    Verifying,
}

impl Database {
    /// Opens the database in `file`, which must have this format.
    pub(super) fn open(
        file: Box<dyn DiskFile>,
        paths: &DatabasePaths,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        Self::open_as(file, paths, cache_bytes, Opening::Trusting)
    }

    /// Like [`Self::open`], but first verifies a file that was not closed.
    pub(super) fn open_recovering(
        file: Box<dyn DiskFile>,
        paths: &DatabasePaths,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        Self::open_as(file, paths, cache_bytes, Opening::Recovering)
    }

    /// Opens a database and verifies the checksums in redb's trees. Block checksums are not enough
    /// for a file that was copied while it changed: each block may be intact, but from another
    /// commit.
    pub(super) fn open_verified(
        file: Box<dyn DiskFile>,
        paths: &DatabasePaths,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        Self::open_as(file, paths, cache_bytes, Opening::Verifying)
    }

    fn open_as(
        file: Box<dyn DiskFile>,
        paths: &DatabasePaths,
        cache_bytes: usize,
        opening: Opening,
    ) -> Result<Self, StoreError> {
        let path = paths.path();
        let bytes = file.size().map_err(|error| StoreError::io(&path, error))?;
        if bytes == 0 {
            return Err(StoreError::corrupt(&path, Some(0), "the file is empty"));
        }
        let database = Self::attach(file, paths, cache_bytes, opening)?;
        database.check_format()?;
        Ok(database)
    }

    /// Durably creates a database without rows in an empty file.
    pub(super) fn create(
        file: Box<dyn DiskFile>,
        paths: &DatabasePaths,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        let database = Self::attach(file, paths, cache_bytes, Opening::Trusting)?;
        let txn = database.begin_write()?;
        database.check(|| {
            txn.open_table(ROWS)?;
            txn.open_table(RECORDS)?;
            txn.open_table(BUCKETS)?;
            let mut about = txn.open_table(ABOUT)?;
            about.insert(ABOUT_FORMAT, FORMAT)?;
            for (name, id) in &paths.ids {
                about.insert(*name, *id)?;
            }
            Ok(())
        })?;
        database.commit(txn)?;
        Ok(database)
    }

    fn attach(
        file: Box<dyn DiskFile>,
        paths: &DatabasePaths,
        cache_bytes: usize,
        opening: Opening,
    ) -> Result<Self, StoreError> {
        let path = paths.path();
        let failed = |error| StoreError::io(&path, error);
        let has_corruption = &paths.corruption().has_corrupt_blocks;
        let opened = BlockFile::open(file).and_then(|file| match opening {
            Opening::Verifying => file.check_sums().map(|()| file),
            Opening::Trusting | Opening::Recovering => Ok(file),
        });
        let mut file = opened.map_err(failed).inspect_err(|error| {
            let is_corrupt = matches!(error, StoreError::Damaged { .. });
            has_corruption.fetch_or(is_corrupt, Ordering::Relaxed);
        })?;
        if opening == Opening::Recovering {
            // Through the descriptor that has the lock: on SMB, no other can read the file.
            require_one_commit(file.file.clone(), &path)?;
        }
        file.has_corruption = has_corruption.clone();
        file.is_stale = is_stale;
        let (traffic, is_draft) = (file.traffic(), file.is_draft());
        let (is_detached, readahead) = (file.is_detached(), file.readahead.clone());
        let read_back = file.read_back.clone();
        let file = Arc::new(file);
        let records = RecordTree::new(&file, cache_bytes);
        let mut builder = redb::Builder::new();
        builder.set_cache_size(cache_bytes);
        builder.set_check_integrity_on_open(opening == Opening::Verifying);
        let redb = builder.create_with_backend(SharedFile(file));
        let redb = redb.map_err(|error| StoreError::redb(&path, error.into()))?;
        Ok(Self {
            redb: Some(redb).into(),
            is_draft,
            is_detached,
            traffic,
            records,
            readahead,
            read_back,
            path,
            steps: paths.steps,
            corruption: paths.corruption().clone(),
            first_error: OnceLock::new(),
        })
    }

    fn check_format(&self) -> Result<(), StoreError> {
        match self.about(ABOUT_FORMAT)? {
            Some(FORMAT) => Ok(()),
            Some(found) => Err(StoreError::Format {
                path: self.path.clone(),
                found,
                expected: FORMAT,
            }),
            None => Err(StoreError::corrupt(
                &self.path,
                None,
                "it has no format version",
            )),
        }
    }

    pub(super) fn about(&self, name: &str) -> Result<Option<u64>, StoreError> {
        self.read(|txn| {
            let about = txn.open_table(ABOUT)?;
            Ok(about.get(name)?.map(|number| number.value()))
        })
    }

    pub(super) fn set_restore_id(&self, restore_id: RestoreId) -> Result<(), StoreError> {
        self.set_about(&[(ABOUT_RESTORE, restore_id.0)])
    }

    pub(super) fn set_about(&self, rows: &[(&str, u64)]) -> Result<(), StoreError> {
        let txn = self.begin_write()?;
        self.check(|| {
            let mut about = txn.open_table(ABOUT)?;
            for (name, number) in rows {
                about.insert(*name, *number)?;
            }
            Ok(())
        })?;
        self.commit(txn)
    }

    /// Total size of all keys and values.
    pub(super) fn content_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.about(ABOUT_CONTENT_BYTES)?.unwrap_or(0))
    }

    /// The path of the file, for messages.
    pub(super) fn path(&self) -> &PathBuf {
        &self.path
    }

    /// The corrupt records found in it.
    pub(super) fn corruption(&self) -> &Corruption {
        &self.corruption
    }

    /// Its first error.
    pub(super) fn failure(&self) -> Option<StoreError> {
        self.first_error.get().cloned()
    }

    /// Makes all further reads of the file fail. Closing the database reads pages that another
    /// writer may have reused.
    pub(super) fn detach(&self) {
        self.is_detached.store(true, Ordering::Relaxed);
    }

    /// Disk I/O statistics since the file was opened.
    pub(super) fn disk_use(&self) -> DiskUse {
        self.traffic.so_far()
    }

    /// Starts a transaction after which a crash requires no repair.
    pub(super) fn begin_write(&self) -> Result<WriteTransaction, StoreError> {
        self.is_draft.store(false, Ordering::Relaxed);
        self.check(|| {
            let mut txn = self.redb()?.begin_write()?;
            // Commits in two phases and includes the allocator state, so that opening the file
            // after a crash does not need to verify or rebuild anything.
            txn.set_quick_repair(true);
            Ok(txn)
        })
    }

    /// Starts a transaction on a file that need not survive a crash.
    pub(super) fn begin_draft(&self) -> Result<WriteTransaction, StoreError> {
        self.is_draft.store(true, Ordering::Relaxed);
        self.check(|| Ok(self.redb()?.begin_write()?))
    }

    pub(super) fn commit(&self, txn: WriteTransaction) -> Result<(), StoreError> {
        self.check(|| Ok(txn.commit()?))
    }

    /// A view of the last commit.
    pub(super) fn begin_read(&self) -> Result<ReadTransaction, StoreError> {
        self.check(|| Ok(self.redb()?.begin_read()?))
    }

    /// Reads from the last commit.
    pub(super) fn read<R>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<R, redb::Error>,
    ) -> Result<R, StoreError> {
        let txn = self.begin_read()?;
        self.check(|| read(&txn))
    }

    fn redb(&self) -> Result<MappedRwLockReadGuard<'_, redb::Database>, redb::Error> {
        RwLockReadGuard::try_map(self.redb.read(), Option::as_ref)
            .map_err(|_| redb::Error::DatabaseClosed)
    }

    /// Marks the file as closed, and fails all further reads. After an error, the next start
    /// verifies it, as after a crash.
    pub(super) fn close(&self) -> Result<(), StoreError> {
        let redb = self.redb.write().take();
        let closed = redb.map_or(Ok(()), redb::Database::close);
        closed.map_err(|error| StoreError::redb(&self.path, error.into()))
    }

    /// Runs `with` and adds the file name to its error.
    pub(super) fn check<R>(
        &self,
        with: impl FnOnce() -> Result<R, redb::Error>,
    ) -> Result<R, StoreError> {
        with().map_err(|error| {
            let error = StoreError::redb(&self.path, error);
            let error = self.first_error.get_or_init(|| error).clone();
            self.corruption.notify();
            error
        })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let is_sound = self.failure().is_none() && !self.is_detached.load(Ordering::Relaxed);
        if let (Err(error), true) = (self.close(), is_sound) {
            tracing::warn!(%error, "failed to close the database; its last checkpoint is durable");
        }
    }
}

/// redb's reference to the file, which [`RecordTree`] reads too.
#[derive(Debug)]
struct SharedFile(Arc<BlockFile>);

impl StorageBackend for SharedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, data)?)
    }
}

/// State shared by the writer and all readers.
pub(super) struct CurrentDatabase {
    /// The database to read from. Replaced as a whole.
    pub(super) current: ArcSwap<Database>,
    /// Readers fall back to these for records that a compaction has removed.
    pub(super) retained: Mutex<Vec<Weak<Retained>>>,
    /// The first error. All later calls return it, because memory and disk may differ after it.
    failed: OnceLock<StoreError>,
}

/// An earlier checkpoint whose records remain readable while this exists. It keeps a replaced file
/// on the disk.
pub struct Retained {
    pub(super) txn: ReadTransaction,
    pub(super) epoch: RepairEpoch,
    pub(super) database: Arc<Database>,
}

impl CurrentDatabase {
    pub(super) fn new(database: Arc<Database>) -> Arc<Self> {
        Arc::new(Self {
            current: ArcSwap::new(database),
            retained: Mutex::default(),
            failed: OnceLock::new(),
        })
    }

    /// Runs `with` unless there was an earlier failure, and remembers its failure. Corrupt records
    /// are not remembered, because others are still readable.
    pub(super) fn attempt<R>(
        &self,
        with: impl FnOnce() -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        self.check()?;
        with().inspect_err(|error| {
            if !matches!(error, StoreError::DamagedRecord { .. }) {
                // Another thread may have failed first.
                let _ = self.failed.set(error.clone());
            }
        })
    }

    /// Returns the first error, if there was one.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }
}
