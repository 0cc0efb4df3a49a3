//! Builds a database next to the current one and then replaces it: for the first database, a
//! defragmented copy, or an import.
//!
//! It grows under a temporary name in transactions that do not survive a crash, ends with a durable
//! one, and is then renamed. There is therefore always exactly one complete database, or none
//! before the first. An abandoned successor leaves nothing behind.

use std::sync::Arc;

use super::StoreError;
use super::batch::Batch;
use super::checkpoint::Transaction;
use super::database::Database;
use super::loaded::latest_bucket_rows;
use super::paths::DatabasePaths;
use super::revisions::Revisions;
use super::schema::{RevisionKey, bucket_key, revision_key};
use etcd_base::types::Revision;

/// A database under construction.
pub(super) struct Successor {
    database: Database,
    file: NewFile,
    content_bytes: u64,
}

/// A complete and durable database that has not replaced the current one yet.
pub(super) struct Finished {
    database: Arc<Database>,
    file: NewFile,
    content_bytes: u64,
}

/// The file of a successor.
struct NewFile {
    paths: DatabasePaths,
    /// Whether the file is kept on drop.
    stays: bool,
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.stays {
            self.paths.discard_new();
        }
    }
}

impl Finished {
    /// Opens a finished successor, also that of a previous process.
    pub(super) fn open(paths: &DatabasePaths, cache_bytes: usize) -> Result<Self, StoreError> {
        let database = Database::open(paths.open_new()?, paths, cache_bytes)?;
        Ok(Self {
            content_bytes: database.content_bytes()?,
            database: Arc::new(database),
            file: NewFile {
                paths: paths.clone(),
                stays: true,
            },
        })
    }

    /// What is in it.
    pub(super) fn database(&self) -> &Arc<Database> {
        &self.database
    }

    /// Keeps the file even if this value is dropped.
    pub(super) fn keep(&mut self) -> Result<(), StoreError> {
        self.file.paths.sync_new()?;
        self.file.stays = true;
        Ok(())
    }

    /// Removes the file.
    pub(super) fn discard(mut self) {
        self.file.stays = false;
    }

    /// Replaces the current database. Returns the new one and the size of its content. After an
    /// error it is unknown which of the two is in place.
    pub(super) fn install(mut self) -> Result<(Arc<Database>, u64), StoreError> {
        self.file.stays = true;
        self.try_install()?
    }

    /// Like [`Self::install`]. The inner error leaves the current database in place.
    pub(super) fn try_install(
        mut self,
    ) -> Result<Result<(Arc<Database>, u64), StoreError>, StoreError> {
        let renamed = self.file.paths.install_new();
        self.file.stays |= !matches!(renamed, Ok(Err(_)));
        Ok(renamed?.map(|()| (self.database, self.content_bytes)))
    }
}

impl Successor {
    /// Creates a successor without rows.
    pub(super) fn begin(paths: &DatabasePaths, cache_bytes: usize) -> Result<Self, StoreError> {
        let locked = paths.create_new()?;
        let file = NewFile {
            paths: paths.clone(),
            stays: false,
        };
        Ok(Self {
            database: Database::create(locked, paths, cache_bytes)?,
            file,
            content_bytes: 0,
        })
    }

    /// Runs `with` in a transaction that need not survive a crash.
    pub(super) fn step<R>(
        &mut self,
        with: impl FnOnce(&mut Transaction<'_>) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let txn = self.database.begin_draft()?;
        let mut transaction = Transaction::new(&self.database, txn, self.content_bytes);
        let done = with(&mut transaction)?;
        self.content_bytes = transaction.commit()?;
        Ok(done)
    }

    /// Runs `with` in a final, durable transaction.
    pub(super) fn finish(
        self,
        with: impl FnOnce(&mut Transaction<'_>) -> Result<(), StoreError>,
    ) -> Result<Finished, StoreError> {
        let txn = self.database.begin_write()?;
        let mut transaction = Transaction::new(&self.database, txn, self.content_bytes);
        with(&mut transaction)?;
        let content_bytes = transaction.commit()?;
        Ok(Finished {
            database: Arc::new(self.database),
            file: self.file,
            content_bytes,
        })
    }
}

/// A defragmentation in progress.
pub(super) struct Defragmentation {
    successor: Successor,
    /// The first revision not copied yet.
    next: RevisionKey,
    /// Revisions removed since the last step.
    removed: Vec<Revision>,
}

impl Defragmentation {
    pub(super) fn begin(paths: &DatabasePaths, cache_bytes: usize) -> Result<Self, StoreError> {
        let successor = Successor::begin(paths, cache_bytes)?;
        successor.database.read_back.set_enabled(true);
        Ok(Self {
            successor,
            next: revision_key(Revision::default()),
            removed: Vec::new(),
        })
    }

    pub(super) fn copied_bytes(&self) -> u64 {
        self.successor.content_bytes
    }

    /// Records what a checkpoint has removed. Added revisions are found at the end.
    pub(super) fn note_removed(&mut self, removed: &[Revision]) {
        let copied = removed
            .iter()
            .filter(|revision| revision_key(**revision) < self.next);
        self.removed.extend(copied);
    }

    /// Copies the next part of `current`; returns true when nothing is left.
    pub(super) fn step(&mut self, current: &Database) -> Result<bool, StoreError> {
        let mut removed = std::mem::take(&mut self.removed);
        removed.sort_unstable();
        let revisions = Revisions::open(current, current.begin_read()?)?;
        let (mut batch, bytes_max) = (Batch::default(), current.steps.defragment_bytes as usize);
        let next = revisions.scan(current, self.next, bytes_max, &mut |stored| {
            // Copying only its row keeps a record marked as corrupt.
            batch.push_stored(stored.key, stored.row, stored.stored_record);
            Ok(())
        })?;
        self.successor.step(|transaction| {
            transaction.remove(&removed)?;
            transaction.append(&batch)
        })?;
        self.next = next.unwrap_or(self.next);
        Ok(next.is_none())
    }

    /// Copies the small remainder.
    pub(super) fn finish(self, current: &Database) -> Result<Finished, StoreError> {
        let rows = latest_bucket_rows(current)?.into_iter();
        let writes = rows.map(|row| (bucket_key(row.bucket, &row.key), Some(row.value)));
        let finished = (self.successor).finish(|transaction| transaction.write_buckets(writes))?;
        finished.database.read_back.set_enabled(false);
        Ok(finished)
    }
}
