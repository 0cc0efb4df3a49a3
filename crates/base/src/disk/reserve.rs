//! A disk that falls back on a reserve file when its file system is full (ADR 44).
//!
//! A write that fails for lack of space truncates the reserve by a little and is repeated.
//! Releasing it in small steps keeps it from other programs that are filling the same file system.
//! Databases under construction do not get any of it, except for what is lent to a snapshot from
//! the leader.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{Access, BLOCK_BYTES, CachedRead, Disk, DiskFile, parent_of};

/// The name of a reserve file. etcd removes files with this extension from its WAL directory.
pub const RESERVE_FILE: &str = "reserve.tmp";
/// The most that is released of a reserve at a time.
const STEP_BYTES: u64 = 1 << 20;
/// Extensions of databases under construction.
const DRAFTS: [&str; 2] = ["new", RECEIVED];
const RECEIVED: &str = "received";

/// See the module documentation. The caller creates and refills the reserve files.
#[derive(Clone, Debug)]
pub struct ReserveDisk(Arc<Reserves>);

#[derive(Debug)]
struct Reserves {
    disk: Arc<dyn Disk>,
    /// Holds the reserve for files whose own directory has none.
    member_dir: PathBuf,
    /// Locked while a reserve changes its size.
    resizing: Mutex<()>,
    /// Cleared when the file is renamed.
    drafts: Mutex<HashMap<PathBuf, Arc<AtomicBool>>>,
    /// What a snapshot from the leader leaves of the reserve.
    kept_bytes: AtomicU64,
    has_lent: AtomicBool,
}

impl ReserveDisk {
    pub fn new(disk: Arc<dyn Disk>, member_dir: &Path) -> Self {
        Self(Arc::new(Reserves {
            disk,
            member_dir: member_dir.to_owned(),
            resizing: Mutex::default(),
            drafts: Mutex::default(),
            kept_bytes: u64::MAX.into(),
            has_lent: false.into(),
        }))
    }

    /// Lets a snapshot from the leader use the reserve, except for this much.
    pub fn lend_above(&self, kept_bytes: u64) {
        self.0.kept_bytes.store(kept_bytes, Ordering::Relaxed);
    }

    /// Whether a snapshot has asked for that since the last call.
    pub fn take_has_lent(&self) -> bool {
        self.0.has_lent.swap(false, Ordering::Relaxed)
    }

    /// Creates the reserve in a directory, or changes its size.
    pub fn refill(&self, directory: &Path, bytes: u64) -> io::Result<()> {
        self.resize(directory, |_| Some(bytes))
    }

    /// Sets a size that depends on the current one, which no other thread changes in between.
    fn resize(&self, directory: &Path, wanted: impl FnOnce(u64) -> Option<u64>) -> io::Result<()> {
        let resizing = self.0.resizing.lock();
        let path = directory.join(RESERVE_FILE);
        let reserve = self.0.disk.open(&path, Access::Create)?;
        let size = reserve.size()?;
        let Some(bytes) = wanted(size) else {
            return Ok(());
        };
        if size > bytes {
            return reserve.set_size(bytes);
        }
        reserve.allocate(bytes)?;
        drop(resizing);
        // Callers expect a full disk only from the allocation.
        let synced = reserve
            .sync_data()
            .and_then(|()| self.0.disk.sync_dir(directory));
        synced.map_err(|error| io::Error::other(format!("fsync: {error}")))
    }

    /// Adds space that was just freed to a reserve, up to `size_max`, before another program takes
    /// it.
    pub fn reclaim(&self, directory: &Path, freed_bytes: u64, size_max: u64) -> io::Result<()> {
        self.resize(directory, |size| {
            let bytes = freed_bytes.min(self.free_bytes(directory).unwrap_or(0));
            let grown = size_max.min(size + bytes - bytes % BLOCK_BYTES as u64);
            (grown > size).then_some(grown)
        })
    }

    /// Releases a step of the reserve for a file. Returns whether there was any above `kept_bytes`.
    fn release(&self, path: &Path, kept_bytes: u64) -> bool {
        let _resizing = self.0.resizing.lock();
        let open = |directory: &Path| {
            let reserve = directory.join(RESERVE_FILE);
            self.0.disk.open(&reserve, Access::Write)
        };
        let reserve = open(parent_of(path)).or_else(|_| open(&self.0.member_dir));
        reserve.is_ok_and(|reserve| match reserve.size() {
            Ok(bytes) if bytes > kept_bytes => {
                let step = (bytes / 16).clamp(BLOCK_BYTES as u64, STEP_BYTES);
                let size = bytes.saturating_sub(step).max(kept_bytes);
                reserve.set_size(size).is_ok()
            }
            _ => false,
        })
    }

    /// Retries an idempotent call while it fails for lack of space and the reserve has some left.
    fn retry<T>(&self, path: &Path, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match call() {
                Err(error) if is_full(&error) && self.release(path, 0) => {}
                result => return result,
            }
        }
    }

    /// Releases a step for a database under construction, if that is a snapshot from the leader.
    fn lend(&self, path: &Path) -> bool {
        if path.extension().is_none_or(|it| it != RECEIVED) {
            return false;
        }
        self.0.has_lent.store(true, Ordering::Relaxed);
        self.release(path, self.0.kept_bytes.load(Ordering::Relaxed))
    }
}

fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

impl Disk for ReserveDisk {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let file = self.retry(path, || self.0.disk.open(path, access))?;
        let is_draft = DRAFTS
            .map(|it| Some(it.as_ref()))
            .contains(&path.extension());
        let is_draft = if is_draft {
            let mut drafts = self.0.drafts.lock();
            let flag = drafts.entry(path.to_owned());
            flag.or_insert_with(|| Arc::new(true.into())).clone()
        } else {
            Arc::default()
        };
        Ok(Box::new(ReserveFile {
            disk: self.clone(),
            path: path.to_owned(),
            file,
            is_draft,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.disk.create_dir(path)
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.disk.names(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.retry(to, || self.0.disk.rename(from, to))?;
        if let Some(is_draft) = self.0.drafts.lock().remove(from) {
            is_draft.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.disk.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.disk.remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.sync_dir(dir)
    }

    fn symlink(&self, target: &Path, link: &Path) -> io::Result<()> {
        self.0.disk.symlink(target, link)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        self.0.disk.free_bytes(path)
    }
}

#[derive(Debug)]
struct ReserveFile {
    disk: ReserveDisk,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    is_draft: Arc<AtomicBool>,
}

impl ReserveFile {
    fn retry<T>(&self, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        if !self.is_draft.load(Ordering::Relaxed) {
            return self.disk.retry(&self.path, call);
        }
        loop {
            match call() {
                Err(error) if is_full(&error) && self.disk.lend(&self.path) => {}
                result => return result,
            }
        }
    }

    /// Preallocates if that leaves as much again, or if the disk is so full that it can only keep
    /// what the file has. Otherwise makes the file sparse from `offset` on.
    fn preallocate(
        &self,
        (offset, size): (u64, u64),
        allocate: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let free_bytes = self.disk.free_bytes(parent_of(&self.path));
        let bytes = size.saturating_sub(offset);
        if free_bytes.is_none_or(|free| free / 2 >= bytes || free < bytes / 8) {
            match allocate() {
                Err(error) if is_full(&error) => {}
                result => return result,
            }
        }
        self.set_size(offset)?;
        self.set_size(size)
    }
}

impl DiskFile for ReserveFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn read_uncached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_uncached(buffer, offset)
    }

    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> CachedRead {
        self.file.read_cached(buffer, offset)
    }

    fn prefetch(&self, offset: u64, bytes: usize) {
        self.file.prefetch(offset, bytes);
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.retry(|| self.file.write_at(bytes, offset))
    }

    fn write_parts_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.retry(|| self.file.write_parts_at(parts, offset))
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.retry(|| self.file.set_size(size))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let now = self.size()?;
        self.preallocate((now, size.max(now)), || self.file.allocate(size))
    }

    fn clear_from(&self, offset: u64, size: u64) -> io::Result<()> {
        self.preallocate((offset, size), || self.file.clear_from(offset, size))
    }

    fn zero_range(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        self.file.zero_range(offset, bytes)
    }

    fn prepare(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        self.retry(|| self.file.prepare(offset, bytes))
    }

    fn begin_sync(&self) -> io::Result<()> {
        self.file.begin_sync()
    }

    /// Never repeated: after a failed sync, the kernel may have dropped the data.
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.file.try_lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.file.is_locked()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimulatedDisk;

    #[test]
    fn only_files_in_use_draw_on_the_reserve() {
        let (simulated, dir) = (SimulatedDisk::new(), Path::new("/m"));
        simulated.create_dir_all(dir).unwrap();
        let disk = ReserveDisk::new(Arc::new(simulated.clone()), dir);
        disk.refill(dir, 3 * STEP_BYTES).unwrap();
        simulated.limit_space(Some(0));
        let reserve = || simulated.content(&dir.join(RESERVE_FILE)).unwrap().len() as u64;
        let data = vec![7; STEP_BYTES as usize + 1];

        let file = disk.open(&dir.join("db.new"), Access::Create).unwrap();
        assert!(is_full(&file.write_at(&data, 0).unwrap_err()));
        assert_eq!(reserve(), 3 * STEP_BYTES);

        disk.rename(&dir.join("db.new"), &dir.join("db")).unwrap();
        file.write_at(&data, 0).unwrap();
        assert!((7 * STEP_BYTES / 4..2 * STEP_BYTES).contains(&reserve()));
        assert!(simulated.content(&dir.join("db")).unwrap() == data);

        assert!(is_full(&file.write_at(&data, 9 * STEP_BYTES).unwrap_err()));
        assert_eq!(reserve(), 0);
    }

    #[test]
    fn a_snapshot_from_the_leader_gets_what_is_lent() {
        let (simulated, dir) = (SimulatedDisk::new(), Path::new("/m"));
        simulated.create_dir_all(dir).unwrap();
        let disk = ReserveDisk::new(Arc::new(simulated.clone()), dir);
        disk.refill(dir, 3 * STEP_BYTES).unwrap();
        disk.lend_above(STEP_BYTES);
        simulated.limit_space(Some(0));
        let data = vec![7; STEP_BYTES as usize];

        let copy = disk.open(&dir.join("db.new"), Access::Create).unwrap();
        assert!(is_full(&copy.write_at(&data, 0).unwrap_err()));
        assert!(!disk.take_has_lent());

        let file = disk.open(&dir.join("db.received"), Access::Create).unwrap();
        file.write_at(&data, 0).unwrap();
        assert!(disk.take_has_lent());
        assert!(is_full(&file.write_at(&data, 9 * STEP_BYTES).unwrap_err()));
        let reserve = simulated.content(&dir.join(RESERVE_FILE)).unwrap();
        assert_eq!(reserve.len() as u64, STEP_BYTES);
    }
}
