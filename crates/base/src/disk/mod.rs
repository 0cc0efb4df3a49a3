//! The file system as the storage modules see it: a few operations with explicit durability.
//!
//! There are two implementations: [`RealDisk`], and `SimulatedDisk` in tests, which can lose power
//! between any two calls and whose calls can be made to fail. The write-ahead log and the database
//! run on either, so the behaviour after a power failure is tested on production code.
//!
//! Durability is what POSIX guarantees:
//! - written data and a changed size are durable after [`DiskFile::sync_data`];
//! - a created, renamed or removed name is durable after [`Disk::sync_dir`] on its directory;
//! - until then each may or may not survive a power failure, sector by sector and name by name.
//!
//! Deliberately absent: seeking (offsets are arguments), configurable permissions (new files are
//! 0600, directories 0700), and asynchronous calls.

mod links;
mod overlay;
mod owner;
mod real;
mod replace;
mod reserve;
mod scratch;
#[cfg(any(test, feature = "test-support"))]
mod simulated;
mod space;
mod unreadable;
mod wait;

use std::fmt::Debug;
use std::io::{self, IoSlice, Read};
use std::path::{Path, PathBuf};

pub use links::follow_links;
pub use overlay::Overlay;
pub use owner::{copy_owner_and_mode, inherit_directory_owner, open_or_create};
pub use real::{RealDisk, adopt_file, open_file, operations};
pub use replace::{StagedFile, replace_file, sync_parent};
pub use reserve::{RESERVE_FILE, ReserveDisk};
pub use scratch::ScratchDisk;
#[cfg(any(test, feature = "test-support"))]
pub use simulated::{Fault, SimulatedDisk};
pub use space::{DiskCapacity, capacity, unreserved_capacity};
pub use unreadable::{Unreadable, read_around};
pub use wait::{set_wait_handler, wait_for_disk};

/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: u64 = 512;

/// Size of file system blocks and of pages in the page cache.
pub const BLOCK_BYTES: usize = 4096;

/// Maximum number of buffers in a vectored write.
pub const PARTS_MAX: usize = 1024;

/// Advice for a member whose files are corrupt or incomplete. A snapshot restored on one of several
/// members would bootstrap a second cluster beside that of the others.
pub const REBUILD: &str = "run etcd cluster repair on this host, replace this member with etcdctl member replace, or restore a \
                           snapshot if it is the only member; if the intact members are too few for a quorum, run etcd cluster \
                           recover on one of them";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Opens an existing file for reading only.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Opens a file for reading and writing; creates it if missing.
    Create,
    /// Opens a file for reading and writing; creates it if missing, truncates it otherwise.
    Replace,
}

/// Directories and the names in them.
pub trait Disk: Debug + Send + Sync + 'static {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>>;
    /// Creates a directory. Its parent must exist; the directory must not.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// The names in a directory, sorted.
    fn names(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Renames atomically, replacing a file or an empty directory of the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory with its contents.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Creates a symbolic link, atomically replacing a file of that name.
    fn symlink(&self, target: &Path, link: &Path) -> io::Result<()>;
    /// Space left on the file system of a path; `None` if unknown.
    fn free_bytes(&self, path: &Path) -> Option<u64>;
}

/// The directory that holds a path, also if that is a bare name.
pub fn parent_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Durably creates a directory and its missing parents. It may already exist, possibly not yet
/// durable, from an interrupted attempt.
pub fn create_dir_all(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let parent = parent_of(dir);
    match disk.create_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound && parent != dir => {
            create_dir_all(disk, parent)?;
            disk.create_dir(dir)?;
        }
        created => created?,
    }
    match disk.sync_dir(parent) {
        // The directory may be writable but not readable, and then it cannot be synced.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Appends to the name of a file.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// The content of a small file; `None` if it does not exist.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path, Access::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut content = vec![0; file.size()? as usize];
    let read = file.read_at(&mut content, 0)?;
    content.truncate(read);
    Ok(Some(content))
}

/// The size of a file that the operator names in a setting. It suffices for a public CA's CRL, and
/// for the program of a unit.
const NAMED_FILE_BYTES_MAX: u64 = 128 << 20;

/// Like [`std::fs::read`], for a path that may lead to a database or a device by mistake.
pub fn read_named_file(path: &Path) -> io::Result<Vec<u8>> {
    let (file, mut content) = (std::fs::File::open(path)?, Vec::new());
    if file.metadata()?.len() >= NAMED_FILE_BYTES_MAX
        || file.take(NAMED_FILE_BYTES_MAX).read_to_end(&mut content)? as u64 == NAMED_FILE_BYTES_MAX
    {
        let mebibytes = NAMED_FILE_BYTES_MAX >> 20;
        let text = format!("the file has {mebibytes} MiB or more: check the path");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(content)
}

/// The result of [`DiskFile::read_cached`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRead {
    /// The buffer is filled.
    Hit,
    /// A read has to wait for the disk.
    Miss,
    /// The file system does not say.
    Unknown,
}

/// An open file. Dropping it closes it and releases its lock.
pub trait DiskFile: Debug + Send + Sync {
    fn size(&self) -> io::Result<u64>;
    /// Reads into `buffer` from `offset` up to the end of the file; returns the number of bytes
    /// read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Like [`DiskFile::read_at`], but bypasses the page cache if the file system can.
    fn read_uncached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_at(buffer, offset)
    }
    /// Fills `buffer` from `offset` on if the page cache has all of it.
    fn read_cached(&self, _buffer: &mut [u8], _offset: u64) -> CachedRead {
        CachedRead::Unknown
    }
    /// Starts reading into the page cache.
    fn prefetch(&self, _offset: u64, _bytes: usize) {}
    /// Writes all of `bytes` at `offset`, growing the file if needed.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// A vectored [`DiskFile::write_at`] of at most [`PARTS_MAX`] buffers.
    fn write_parts_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
        self.write_at(&parts.concat(), offset)
    }
    /// Has the effect of writing zeros, space included, but only changes metadata.
    /// Returns `false` if the file system cannot do that, and the caller has to write them.
    fn zero_range(&self, _offset: u64, _bytes: usize) -> io::Result<bool> {
        Ok(false)
    }
    /// Truncates the file, or extends it with a hole.
    fn set_size(&self, size: u64) -> io::Result<()>;
    /// Extends the file to at least `size` bytes of zeros, with reserved space if the file system
    /// supports that.
    fn allocate(&self, size: u64) -> io::Result<()>;
    /// Makes the file `size` bytes long with reserved space, and zero from `offset` on.
    fn clear_from(&self, offset: u64, size: u64) -> io::Result<()>;
    /// Writes zeros to reserved space, so that the next write there does not need to update file
    /// system metadata to be durable. Returns `false`, having done nothing, if that has no benefit.
    fn prepare(&self, offset: u64, bytes: usize) -> io::Result<bool>;
    /// Starts writeback, and waits for that of the previous call. Makes nothing durable, but leaves
    /// less for a later [`DiskFile::sync_data`].
    fn begin_sync(&self) -> io::Result<()>;
    /// Makes data and size durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Takes the exclusive lock on the whole file; `false` if another open file holds it.
    fn try_lock(&self) -> io::Result<bool>;
    /// Whether another open file holds that lock. Takes none.
    fn is_locked(&self) -> io::Result<bool>;
}
