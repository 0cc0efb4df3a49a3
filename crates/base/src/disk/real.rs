//! Files of the operating system.
//!
//! Locks are open file description locks like etcd's, so this program and etcd exclude each other
//! from a directory. On a kernel without them, both use `flock`.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, PosixFadviseAdvice, fallocate, fcntl, posix_fadvise};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs};
use nix::sys::uio::pwritev;

use super::{Access, BLOCK_BYTES, CachedRead, Disk, DiskFile, capacity, owner};

const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// Number of completed reads, writes and syncs.
static OPERATIONS: AtomicU64 = AtomicU64::new(0);

/// Number of completed reads, writes and syncs in this process. While it grows, the process is
/// making progress: this distinguishes a slow start from one that hangs.
pub fn operations() -> u64 {
    OPERATIONS.load(Ordering::Relaxed)
}

fn count() {
    OPERATIONS.fetch_add(1, Ordering::Relaxed);
}

/// Opens a file as [`RealDisk`] does, for callers that write it front to back.
pub fn open_file(path: &Path, access: Access) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(access != Access::Read)
        .truncate(access == Access::Replace)
        .mode(FILE_MODE);
    match access {
        Access::Read | Access::Write => options.open(path),
        Access::Create | Access::Replace => owner::open_or_create(path, &options),
    }
}

/// A file that was opened for reading elsewhere.
pub fn adopt_file(file: File) -> Box<dyn DiskFile> {
    Box::new(RealFile {
        file,
        prepares: false,
        syncs: true,
        always_waits: AtomicBool::new(false),
    })
}

#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(open(path, access, true)?))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        DirBuilder::new().mode(DIRECTORY_MODE).create(path)?;
        owner::inherit_directory_owner(path);
        Ok(())
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = std::fs::read_dir(dir)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        owner::copy_owner_and_mode(from, to);
        std::fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn symlink(&self, target: &Path, link: &Path) -> io::Result<()> {
        let temporary = link.with_extension("link");
        let _ = std::fs::remove_file(&temporary);
        std::os::unix::fs::symlink(target, &temporary)?;
        owner::inherit_link_owner(&temporary);
        std::fs::rename(temporary, link)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        let capacity = capacity(path).ok().filter(|it| it.total_bytes > 0)?;
        Some(capacity.free_bytes)
    }
}

#[derive(Debug)]
pub(super) struct RealFile {
    file: File,
    /// Whether the first write to reserved space costs a journal commit.
    prepares: bool,
    /// Whether [`DiskFile::sync_data`] really syncs.
    syncs: bool,
    /// Set once the file system has rejected `RWF_NOWAIT`.
    always_waits: AtomicBool,
}

pub(super) fn open(path: &Path, access: Access, syncs: bool) -> io::Result<RealFile> {
    let file = open_file(path, access)?;
    // Both overwrite in place and mark reserved space as unwritten; on other file systems, writing
    // zeros would only cost time.
    let prepares = access != Access::Read
        && fstatfs(&file)
            .map(|stat| [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&stat.filesystem_type()))
            .unwrap_or(false);
    Ok(RealFile {
        file,
        prepares,
        syncs,
        always_waits: AtomicBool::new(false),
    })
}

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        count();
        Ok(filled)
    }

    fn read_uncached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        // Direct I/O needs whole blocks, aligned in the file and in memory.
        let skipped = offset as usize % BLOCK_BYTES;
        let length = (skipped + buffer.len()).next_multiple_of(BLOCK_BYTES);
        let mut space = vec![0; length + BLOCK_BYTES];
        let start = space.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        let blocks = &mut space[start..start + length];
        let direct = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_DIRECT)
            .open(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        let read = match direct.and_then(|file| file.read_at(blocks, offset - skipped as u64)) {
            Ok(read) => read.saturating_sub(skipped).min(buffer.len()),
            Err(error) if lacks_direct_io(&error) => 0,
            Err(error) => return Err(error),
        };
        buffer[..read].copy_from_slice(&blocks[skipped..][..read]);
        Ok(read + self.read_at(&mut buffer[read..], offset + read as u64)?)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> CachedRead {
        let (Ok(offset), false) = (off_t(offset), self.always_waits.load(Ordering::Relaxed)) else {
            return CachedRead::Unknown;
        };
        let part = libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: buffer.len(),
        };
        // SAFETY: the file is open, and `part` describes a buffer that is borrowed for the call.
        let read =
            unsafe { libc::preadv2(self.file.as_raw_fd(), &part, 1, offset, libc::RWF_NOWAIT) };
        match Errno::result(read) {
            Ok(read) if read.unsigned_abs() == buffer.len() => {
                count();
                CachedRead::Hit
            }
            Ok(_) | Err(Errno::EAGAIN) => CachedRead::Miss,
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::EINVAL | Errno::EPERM) => {
                self.always_waits.store(true, Ordering::Relaxed);
                CachedRead::Unknown
            }
            // An ordinary read reports the error.
            Err(_) => CachedRead::Unknown,
        }
    }

    fn prefetch(&self, offset: u64, bytes: usize) {
        if let (Ok(offset), Ok(bytes)) = (off_t(offset), off_t(bytes as u64)) {
            let advice = PosixFadviseAdvice::POSIX_FADV_WILLNEED;
            // Only advice.
            let _ = posix_fadvise(&self.file, offset, bytes, advice);
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)?;
        count();
        Ok(())
    }

    fn write_parts_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut written = match pwritev(&self.file, parts, off_t(offset)?) {
            Err(Errno::EINTR) => 0,
            written => written?,
        };
        // Usually a single call writes everything.
        let mut at = offset;
        for part in parts {
            let done = written.min(part.len());
            if done < part.len() {
                self.file.write_all_at(&part[done..], at + done as u64)?;
            }
            written -= done;
            at += part.len() as u64;
        }
        count();
        Ok(())
    }

    fn zero_range(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        let zero = FallocateFlags::FALLOC_FL_ZERO_RANGE;
        // Splitting an extent can need space on a full disk, where overwriting it does not.
        reserve(&self.file, zero, offset, bytes as u64).or_else(|error| {
            match error.raw_os_error().map(Errno::from_raw) {
                Some(Errno::ENOSPC | Errno::EDQUOT | Errno::EINVAL | Errno::EPERM) => Ok(false),
                _ => Err(error),
            }
        })
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.file.set_len(size)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        if reserve(&self.file, FallocateFlags::empty(), 0, size)? || self.size()? >= size {
            return Ok(());
        }
        self.set_size(size)
    }

    fn clear_from(&self, offset: u64, size: u64) -> io::Result<()> {
        if self.size()? > size {
            self.set_size(size)?;
        }
        // Keeps allocated blocks: on a full disk, releasing them would lose them.
        let zero = FallocateFlags::FALLOC_FL_ZERO_RANGE;
        if reserve(&self.file, zero, offset, size.saturating_sub(offset))? {
            return Ok(());
        }
        self.set_size(offset)?;
        self.allocate(size)
    }

    fn prepare(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        if !self.prepares {
            return Ok(false);
        }
        // Page by page: data written in one call is kept as one folio, and any later write within
        // it counts as writing all of it.
        let zeros = [0; BLOCK_BYTES];
        for at in (0..bytes).step_by(BLOCK_BYTES) {
            let piece = zeros.len().min(bytes - at);
            self.write_at(&zeros[..piece], offset + at as u64)?;
        }
        Ok(true)
    }

    fn begin_sync(&self) -> io::Result<()> {
        let mut flags = libc::SYNC_FILE_RANGE_WRITE;
        if self.syncs {
            flags |= libc::SYNC_FILE_RANGE_WAIT_BEFORE;
        }
        // SAFETY: the call takes numbers only, and the file is open.
        match Errno::result(unsafe { libc::sync_file_range(self.file.as_raw_fd(), 0, 0, flags) }) {
            Ok(_) => Ok(()),
            // A seccomp filter may respond with `EPERM`.
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::EPERM) => self.sync_data(),
            // The kernel reports a writeback error only once, so a later sync would succeed.
            Err(errno) => Err(errno.into()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.syncs {
            self.file.sync_data()?;
        }
        count();
        Ok(())
    }

    fn try_lock(&self) -> io::Result<bool> {
        match set_lock(&self.file, libc::F_WRLCK) {
            Ok(_) => Ok(true),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            Err(Errno::EINVAL | Errno::EOPNOTSUPP | Errno::ENOSYS) => match self.file.try_lock() {
                Ok(()) => Ok(true),
                Err(TryLockError::WouldBlock) => Ok(false),
                Err(TryLockError::Error(error)) => Err(error),
            },
            Err(errno) => Err(errno.into()),
        }
    }

    fn is_locked(&self) -> io::Result<bool> {
        let mut lock = whole_file(libc::F_RDLCK);
        fcntl(&self.file, FcntlArg::F_OFD_GETLK(&mut lock))?;
        Ok(libc::c_int::from(lock.l_type) != libc::F_UNLCK)
    }
}

/// Closing the file would not release its lock while a child process that has yet to `exec` shares
/// the descriptor.
impl Drop for RealFile {
    fn drop(&mut self) {
        if set_lock(&self.file, libc::F_UNLCK).is_err() {
            let _ = self.file.unlock();
        }
    }
}

/// Whether the file system has no direct I/O, or the file cannot be opened through `/proc`.
fn lacks_direct_io(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, InvalidInput, NotFound, PermissionDenied, Unsupported};
    matches!(
        error.kind(),
        InvalidInput | Unsupported | NotFound | PermissionDenied | Interrupted
    )
}

fn set_lock(file: &File, kind: libc::c_int) -> nix::Result<libc::c_int> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file(kind)))
}

fn whole_file(kind: libc::c_int) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

fn off_t(offset: u64) -> io::Result<libc::off_t> {
    libc::off_t::try_from(offset).map_err(|_| Errno::EFBIG.into())
}

/// Calls `fallocate`; `false` if the file system does not support it.
fn reserve(file: &File, flags: FallocateFlags, offset: u64, bytes: u64) -> io::Result<bool> {
    if bytes == 0 {
        return Ok(true);
    }
    let (mut done, mut step) = (0, bytes);
    loop {
        let length = step.min(bytes - done);
        match fallocate(file, flags, off_t(offset + done)?, off_t(length)?) {
            Ok(()) if done + length == bytes => return Ok(true),
            Ok(()) => done += length,
            // tmpfs starts over after a signal, and the profiler sends one every 10 ms.
            Err(Errno::EINTR) => step = step.min(1 << 20),
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => return Ok(false),
            Err(errno) => return Err(errno.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clearing_keeps_what_is_before_and_sets_the_size() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk
            .open(&dir.path().join("f"), Access::Create)
            .unwrap();
        for (before, size) in [(10_000, 4_096), (1_000, 8_192), (5_000, 5_000)] {
            file.set_size(0).unwrap();
            file.write_at(&vec![7; before], 0).unwrap();
            file.clear_from(700, size).unwrap();
            assert_eq!(file.size().unwrap(), size);
            let mut bytes = vec![1; size as usize + 1];
            assert_eq!(file.read_at(&mut bytes, 0).unwrap(), size as usize);
            assert!(bytes[..700].iter().all(|&byte| byte == 7));
            assert!(bytes[700..size as usize].iter().all(|&byte| byte == 0));
        }
    }

    #[test]
    fn a_read_that_bypasses_the_page_cache_sees_unsynced_writes() {
        // Beside this program, because temporary directories are often kept in memory.
        let program = std::env::current_exe().unwrap();
        let dir = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
        let file = RealDisk
            .open(&dir.path().join("f"), Access::Create)
            .unwrap();
        let mut expected = vec![0; 8 * BLOCK_BYTES];
        file.write_at(&expected, 0).unwrap();
        for turn in 1..=100 {
            file.sync_data().unwrap();
            let at = turn % 7 * BLOCK_BYTES;
            let small = &[turn as u8 + 100; 100];
            expected[at + 50..][..100].copy_from_slice(small);
            file.write_at(small, at as u64 + 50).unwrap();
            let mut found = vec![0; expected.len()];
            let read = file.read_uncached(&mut found, turn as u64).unwrap();
            assert!(found[..read] == expected[turn..], "turn {turn}");
        }
    }

    #[test]
    fn a_lock_excludes_other_open_files_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let open = || open(&dir.path().join("f"), Access::Create, true).unwrap();
        let (first, second) = (open(), open());
        let _inherited = first.file.try_clone().unwrap();
        assert!(first.try_lock().unwrap());
        assert!(first.try_lock().unwrap(), "the holder may lock again");
        assert!(!second.try_lock().unwrap());
        drop(first);
        assert!(second.try_lock().unwrap());
    }
}
