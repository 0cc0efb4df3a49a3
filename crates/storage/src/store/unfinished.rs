//! Marks a member directory that is being created by a restore.
//!
//! A restore takes a while, and what an interrupted one leaves behind does not look like a complete
//! member: a server started on it would bootstrap a new, empty cluster. Before anything else, a
//! marker is therefore written to `snap/db`, where etcd has its database. This server recognises
//! the marker. etcd finds no valid database in it and fails to start, whereas without the file it
//! would start a new cluster. The database replaces the marker at the very end.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::StoreError;
use super::location::{database_path, try_is_in_place};
use etcd_base::disk::{Access, Disk, DiskFile, create_dir_all};

/// Contents of the file.
const NOTE: &[u8] =
    b"A restore into this directory did not finish. Repeat it, or remove the directory.\n";

const NOT_THERE: [io::ErrorKind; 2] = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];

/// What is found at the marker's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    None,
    /// A restore is in progress.
    InProgress,
    /// A restore was interrupted or has failed.
    Interrupted,
    /// A database of upstream etcd.
    Database,
    /// A database of this server.
    Native,
}

/// The marker of a restore in progress, indicated by the lock on the file.
#[derive(Debug)]
pub struct Unfinished {
    _lock: Box<dyn DiskFile>,
}

impl Unfinished {
    /// Marks a member directory, creating it if necessary. It may already be marked.
    pub fn mark(disk: Arc<dyn Disk>, member_dir: &Path) -> Result<Self, StoreError> {
        let path = database_path(member_dir);
        let directory = member_dir.join("snap");
        let mark = || -> io::Result<Option<Box<dyn DiskFile>>> {
            create_dir_all(&*disk, &directory)?;
            let file = disk.open(&path, Access::Create)?;
            if !file.try_lock()? {
                return Ok(None);
            }
            file.write_at(NOTE, 0)?;
            file.sync_data()?;
            disk.sync_dir(&directory)?;
            Ok(Some(file))
        };
        match mark().map_err(|error| StoreError::io(&path, error))? {
            Some(lock) => Ok(Self { _lock: lock }),
            None => Err(StoreError::InUse(path)),
        }
    }

    pub fn find(disk: &dyn Disk, member_dir: &Path) -> Result<Mark, StoreError> {
        let path = database_path(member_dir);
        let find = || {
            let file = match disk.open(&path, Access::Write) {
                Err(error) if NOT_THERE.contains(&error.kind()) => return Ok(Mark::None),
                file => file?,
            };
            if try_is_in_place(disk, member_dir)? {
                return Ok(Mark::Native);
            }
            // Whatever a power failure has left of the note, no database is that small.
            if file.size()? > NOTE.len() as u64 {
                return Ok(Mark::Database);
            }
            Ok(if file.try_lock()? {
                Mark::Interrupted
            } else {
                Mark::InProgress
            })
        };
        find().map_err(|error| StoreError::io(&path, error))
    }
}
