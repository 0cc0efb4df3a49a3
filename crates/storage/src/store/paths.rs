//! The paths of the database file and its successor.
//!
//! A successor is built under another name, and renamed when it is complete. A file is locked
//! before it is truncated, because it may belong to another process, and the lock stays with it
//! through the rename. A received snapshot and a defragmentation have different names, so both can
//! be in progress.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::steps::StepSizes;
use super::{Corruption, StoreError, location};
use etcd_base::disk::{Access, Disk, DiskFile, Overlay, RealDisk, follow_links, with_suffix};

/// Added to the name of a database being built to replace the current one.
const NEW: &str = ".new";
/// Added to the name of a database built from a received snapshot, until it is installed.
const RECEIVED: &str = ".received";

/// Unit of `st_blocks`, independent of the file system.
const STAT_BLOCK_BYTES: u64 = 512;

/// Where a database is.
///
/// The lock belongs to the file itself, so it stays with the file when a successor takes its name.
#[derive(Clone, Debug)]
pub(super) struct DatabasePaths {
    disk: Arc<dyn Disk>,
    member_dir: PathBuf,
    /// The file. In the member's directory there may be a link to it instead.
    path: PathBuf,
    /// The successor, which takes its name.
    new_path: PathBuf,
    corruption: Arc<Corruption>,
    /// The IDs that tie the database to its log, as rows of the table `about`. Its successors have
    /// the same.
    pub(super) ids: Vec<(&'static str, u64)>,
    /// Its successors have the same.
    pub(super) steps: StepSizes,
}

impl DatabasePaths {
    pub(super) fn new(disk: Arc<dyn Disk>, member_dir: &Path) -> Self {
        let path = location::locate(&*disk, member_dir);
        Self {
            disk,
            member_dir: member_dir.to_owned(),
            new_path: with_suffix(&path, NEW),
            path,
            corruption: Arc::default(),
            ids: Vec::new(),
            steps: StepSizes::PRODUCTION,
        }
    }

    /// The paths of a file that belongs to no member.
    pub(super) fn of_file(path: &Path) -> Self {
        Self {
            disk: Arc::new(RealDisk),
            member_dir: PathBuf::new(),
            new_path: with_suffix(path, NEW),
            path: path.to_owned(),
            corruption: Arc::default(),
            ids: Vec::new(),
            steps: StepSizes::PRODUCTION,
        }
    }

    /// See [`location::move_into_place`].
    pub(super) fn move_into_place(&mut self) -> Result<Option<PathBuf>, StoreError> {
        let moved = location::move_into_place(&*self.disk, &self.member_dir);
        let position = location::database_path(&self.member_dir);
        let superseded = moved.map_err(|error| StoreError::io(&position, error))?;
        self.path = follow_links(&position);
        self.new_path = with_suffix(&self.path, NEW);
        Ok(superseded)
    }

    /// Space left on its file system; `None` if unknown.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes(self.directory())
    }

    /// These paths, with another file name for the successor: defragmentation may be building one
    /// as well.
    pub(super) fn of_received(&self) -> Self {
        Self {
            new_path: received_path(&self.path),
            ..self.clone()
        }
    }

    /// The corrupt records found here.
    pub(super) fn corruption(&self) -> &Arc<Corruption> {
        &self.corruption
    }

    /// Path of the database file.
    pub(super) fn path(&self) -> PathBuf {
        self.path.clone()
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("/"))
    }

    pub(super) fn exists(&self) -> Result<bool, StoreError> {
        self.has(&self.path)
    }

    /// Rejects a directory that has a database.
    pub(super) fn require_vacant(&self) -> Result<(), StoreError> {
        if self.exists()? {
            Err(StoreError::Exists(self.path()))
        } else {
            Ok(())
        }
    }

    /// Whether the successor's file exists.
    pub(super) fn has_new(&self) -> Result<bool, StoreError> {
        self.has(&self.new_path)
    }

    fn has(&self, path: &Path) -> Result<bool, StoreError> {
        let names = self.disk.names(self.directory());
        let names = names.map_err(|error| StoreError::io(&self.path, error))?;
        Ok(names.iter().any(|name| path.ends_with(name)))
    }

    /// Disk space used by the database. Its size, if the operating system does not report it (as
    /// for a simulated disk).
    pub(super) fn allocated_bytes(&self) -> Result<u64, StoreError> {
        self.allocated_bytes_of(&self.path)
    }

    /// Likewise, by the successor.
    pub(super) fn new_allocated_bytes(&self) -> Result<u64, StoreError> {
        self.allocated_bytes_of(&self.new_path)
    }

    fn allocated_bytes_of(&self, path: &Path) -> Result<u64, StoreError> {
        if let Ok(metadata) = fs::metadata(path) {
            return Ok(metadata.blocks() * STAT_BLOCK_BYTES);
        }
        let file = self.disk.open(path, Access::Read);
        let size = file.and_then(|file| file.size());
        size.map_err(|error| StoreError::io(path, error))
    }

    /// Opens and locks the database file, and removes an incomplete successor left by a crash.
    pub(super) fn open(&self) -> Result<Box<dyn DiskFile>, StoreError> {
        if !self.exists()? {
            return Err(StoreError::Missing(self.path()));
        }
        let file = self.locked(&self.path, Access::Write)?;
        location::remove_replaced(&*self.disk, &self.member_dir);
        if self.has_new()? {
            let removed = self.disk.remove_file(&self.new_path);
            removed.map_err(|error| StoreError::io(&self.new_path, error))?;
        }
        Ok(file)
    }

    /// Opens the database file once more, without locking it.
    pub(super) fn open_unlocked(&self, access: Access) -> Result<Box<dyn DiskFile>, StoreError> {
        let file = self.disk.open(&self.path, access);
        file.map_err(|error| StoreError::io(&self.path, error))
    }

    /// Durably adds a suffix to the name of the database, if there is one. Returns the new path.
    pub(super) fn set_aside(&self, suffix: &str) -> Result<Option<PathBuf>, StoreError> {
        if !self.exists()? {
            return Ok(None);
        }
        let _lock = self.locked(&self.path, Access::Write)?;
        let aside = with_suffix(&self.path, suffix);
        let renamed = self.disk.rename(&self.path, &aside);
        let renamed = renamed.and_then(|()| self.disk.sync_dir(self.directory()));
        renamed.map_err(|error| StoreError::io(&self.path, error))?;
        Ok(Some(aside))
    }

    /// Creates an empty, locked file for a successor or the first database.
    pub(super) fn create_new(&self) -> Result<Box<dyn DiskFile>, StoreError> {
        // Truncated only after locking, because it may belong to another process.
        let file = self.locked(&self.new_path, Access::Create)?;
        file.set_size(0)
            .map_err(|error| StoreError::io(&self.new_path, error))?;
        Ok(file)
    }

    /// Opens and locks the successor.
    pub(super) fn open_new(&self) -> Result<Box<dyn DiskFile>, StoreError> {
        self.locked(&self.new_path, Access::Write)
    }

    /// Makes the successor's name durable.
    pub(super) fn sync_new(&self) -> Result<(), StoreError> {
        let synced = self.disk.sync_dir(self.directory());
        synced.map_err(|error| StoreError::io(&self.new_path, error))
    }

    /// Removes an abandoned successor to free its disk space. If this fails, the next start does
    /// it.
    pub(super) fn discard_new(&self) {
        let _ = self.disk.remove_file(&self.new_path);
    }

    /// Durably renames the successor to the current database. After the inner error, nothing has
    /// changed.
    pub(super) fn install_new(&self) -> Result<Result<(), StoreError>, StoreError> {
        let failed = |error| StoreError::io(&self.new_path, error);
        let (disk, member_dir) = (&*self.disk, &self.member_dir);
        let renamed = match disk.rename(&self.new_path, &self.path) {
            // On a network file system, a rename may fail and still take effect.
            Err(error) if !self.has_new()? => return Err(failed(error)),
            Err(error)
                if location::is_target_open(&error)
                    && self.path == location::database_path(member_dir) =>
            {
                location::replace_open(disk, member_dir, &self.new_path).map_err(failed)?
            }
            renamed => renamed,
        };
        if renamed.is_ok() {
            disk.sync_dir(self.directory()).map_err(failed)?;
        }
        Ok(renamed.map_err(failed))
    }

    fn locked(&self, path: &Path, access: Access) -> Result<Box<dyn DiskFile>, StoreError> {
        let open = || -> io::Result<_> {
            let file = self.disk.open(path, access)?;
            let locked = file.try_lock()?;
            Ok(locked.then_some(file))
        };
        match open() {
            Ok(Some(file)) => Ok(file),
            Ok(None) => Err(StoreError::InUse(path.to_owned())),
            Err(error) => Err(StoreError::io(path, error)),
        }
    }
}

/// Opens a database that must not be in use, so that writes stay in memory.
pub(super) fn open_read_only(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Box<dyn DiskFile>, StoreError> {
    // Only a file that is open for writing can be locked.
    let file = match disk.open(path, Access::Write) {
        Ok(file) if file.try_lock().is_ok_and(|locked| !locked) => {
            return Err(StoreError::InUse(path.to_owned()));
        }
        opened => opened.or_else(|_| disk.open(path, Access::Read)),
    };
    let file = file.and_then(Overlay::new);
    Ok(Box::new(file.map_err(|error| StoreError::io(path, error))?))
}

/// Where a snapshot from the leader is until it replaces the database at `path`.
pub fn received_path(path: &Path) -> PathBuf {
    with_suffix(path, RECEIVED)
}
