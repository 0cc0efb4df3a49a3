//! An in-memory disk that can lose power.
//!
//! It keeps durable state separate from unsynced changes. [`SimulatedDisk::crash`] decides from a
//! seed which changes survive: each sector has one of its contents since the last sync, each file
//! one of its sizes, each directory one of its states. A disk that writes sectors atomically and
//! honours syncs cannot do anything else, so a program that survives every seed also survives real
//! file systems, which are more orderly.
//!
//! Calls are counted, and the n-th can be made to fail ([`SimulatedDisk::fail_after`]) or to be the
//! last one before a power failure. There are no threads and no clock; the same seed always yields
//! the same disk.
//!
//! Deliberately absent: hard links, renames between directories, permissions.

mod content;
mod tree;

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::{Access, CachedRead, Disk, DiskFile};
use content::Survival;
use tree::Tree;

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `EIO`; half of a write is done.
    InputOutput,
    /// `ENOSPC`; half of a write is done.
    NoSpace,
    /// `EINVAL`; half of a write is done.
    Refused,
    /// All calls fail until [`SimulatedDisk::crash`].
    PowerCut,
}

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimulatedDisk(Arc<Mutex<Machine>>);

#[derive(Clone, Debug, Default)]
struct Machine {
    tree: Tree,
    calls: u64,
    fault: Option<(u64, Fault)>,
    off: bool,
    /// The total size of all files beyond which writes fail.
    capacity_bytes: Option<u64>,
    /// Number of crashes; files opened before the last one are unusable.
    boot: u64,
    is_cold: bool,
}

impl SimulatedDisk {
    /// An empty disk with a root directory.
    pub fn new() -> Self {
        Self::default()
    }

    /// Durably creates a directory and its parents.
    pub fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.lock().tree.create_dir_all(path)
    }

    /// Makes [`DiskFile::read_cached`] always miss.
    pub fn set_cold(&self, is_cold: bool) {
        self.0.lock().is_cold = is_cold;
    }

    /// Number of calls so far.
    pub fn calls(&self) -> u64 {
        self.0.lock().calls
    }

    /// Makes one call fail: the one after the next `calls` calls.
    pub fn fail_after(&self, calls: u64, fault: Fault) {
        let mut machine = self.0.lock();
        machine.fault = Some((machine.calls + calls + 1, fault));
    }

    /// Makes writes fail that grow the files by more than this from now on; `None`: no limit.
    pub fn limit_space(&self, free_bytes: Option<u64>) {
        let mut machine = self.0.lock();
        machine.capacity_bytes = free_bytes.map(|free| machine.tree.used_bytes() + free);
    }

    /// Cancels [`SimulatedDisk::fail_after`].
    pub fn fail_never(&self) {
        self.0.lock().fault = None;
    }

    /// Cuts the power and restores it: open files become unusable, locks are released, and `seed`
    /// decides which unsynced changes survive.
    pub fn crash(&self, seed: u64) {
        let mut machine = self.0.lock();
        let mut random = SmallRng::seed_from_u64(seed);
        let survival = Survival::draw(&mut random);
        machine.tree.crash(survival, &mut random);
        machine.boot += 1;
        machine.off = false;
        machine.fault = None;
    }

    /// An independent copy of the disk, including unsynced changes, without open files or pending
    /// faults.
    pub fn fork(&self) -> Self {
        let mut machine = self.0.lock().clone();
        machine.fault = None;
        machine.off = false;
        machine.tree.close_all();
        machine.boot += 1;
        Self(Arc::new(Mutex::new(machine)))
    }

    /// The current content of a file.
    pub fn content(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut machine = self.0.lock();
        let id = machine.tree.find(path)?;
        Ok(machine.tree.file(id)?.content().to_vec())
    }

    /// Durably creates a file with its directories.
    pub fn put(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut machine = self.0.lock();
        if let Some(dir) = path.parent() {
            machine.tree.create_dir_all(dir)?;
        }
        let id = machine.tree.open(path, Access::Replace)?;
        machine.tree.file(id)?.put(content);
        machine.tree.sync_parent(path)
    }

    /// Makes reads of the block at `offset` fail with `EIO` until it is overwritten. If it
    /// `is_cached`, only those that bypass the page cache fail before the next crash.
    pub fn make_unreadable(&self, path: &Path, offset: u64, is_cached: bool) -> io::Result<()> {
        let mut machine = self.0.lock();
        let id = machine.tree.find(path)?;
        let block = offset - offset % super::BLOCK_BYTES as u64;
        let blocks = &mut machine.tree.file(id)?.unreadable;
        *blocks.entry(block).or_insert(true) &= is_cached;
        Ok(())
    }

    /// Runs one call, or `failing` if it is due to fail.
    fn call<T>(
        &self,
        opened_in: Option<u64>,
        work: impl FnOnce(&mut Tree) -> io::Result<T>,
        failing: impl FnOnce(&mut Tree, Fault),
    ) -> io::Result<T> {
        let machine = &mut *self.0.lock();
        if machine.off || opened_in.is_some_and(|boot| boot != machine.boot) {
            return Err(io::Error::other("the power is off"));
        }
        machine.calls += 1;
        let Some((_, fault)) = machine.fault.take_if(|(call, _)| *call == machine.calls) else {
            return work(&mut machine.tree);
        };
        failing(&mut machine.tree, fault);
        Err(match fault {
            Fault::InputOutput => io::Error::from_raw_os_error(libc::EIO),
            Fault::NoSpace => io::Error::from_raw_os_error(libc::ENOSPC),
            Fault::Refused => io::Error::from_raw_os_error(libc::EINVAL),
            Fault::PowerCut => {
                machine.off = true;
                io::Error::other("the power is off")
            }
        })
    }

    /// Runs a call that changes names. It may have taken effect even if the power fails.
    fn change_names(&self, work: impl Fn(&mut Tree) -> io::Result<()>) -> io::Result<()> {
        self.call(None, &work, |tree, fault| {
            if fault == Fault::PowerCut {
                let _ = work(tree);
            }
        })
    }
}

impl Disk for SimulatedDisk {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let (inode, handle) = self.call(
            None,
            |tree| {
                let inode = tree.open(path, access)?;
                Ok((inode, tree.open_handle(inode)?))
            },
            |_, _| {},
        )?;
        let boot = self.0.lock().boot;
        Ok(Box::new(SimulatedFile {
            disk: self.clone(),
            inode,
            handle,
            boot,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.change_names(|tree| tree.create_dir(path))
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.call(None, |tree| tree.names(dir), |_, _| {})
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change_names(|tree| tree.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change_names(|tree| tree.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.change_names(|tree| tree.remove_dir_all(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.call(None, |tree| tree.sync_dir(dir), |_, _| {})
    }

    fn symlink(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        None
    }
}

#[derive(Debug)]
struct SimulatedFile {
    disk: SimulatedDisk,
    inode: u64,
    handle: u64,
    boot: u64,
}

impl SimulatedFile {
    /// Fails if the disk has no room for the file to grow to this size.
    fn require_space(&self, size: u64) -> io::Result<()> {
        let machine = &mut *self.disk.0.lock();
        let Some(capacity_bytes) = machine.capacity_bytes.filter(|_| machine.boot == self.boot)
        else {
            return Ok(());
        };
        let now = machine.tree.file(self.inode)?.content().len() as u64;
        if size > now && machine.tree.used_bytes() + size - now > capacity_bytes {
            Err(io::Error::from_raw_os_error(libc::ENOSPC))
        } else {
            Ok(())
        }
    }

    fn call<T>(&self, work: impl FnOnce(&mut Tree) -> io::Result<T>) -> io::Result<T> {
        self.disk.call(Some(self.boot), work, |_, _| {})
    }

    fn read(&self, buffer: &mut [u8], offset: u64, uses_cache: bool) -> io::Result<usize> {
        self.call(|tree| {
            let file = tree.file(self.inode)?;
            let rest = file.content().get(offset as usize..).unwrap_or_default();
            let read = rest.len().min(buffer.len());
            if !file.is_readable(offset, read, uses_cache) {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            buffer[..read].copy_from_slice(&rest[..read]);
            Ok(read)
        })
    }
}

impl DiskFile for SimulatedFile {
    fn size(&self) -> io::Result<u64> {
        self.call(|tree| Ok(tree.file(self.inode)?.content().len() as u64))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read(buffer, offset, true)
    }

    fn read_uncached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read(buffer, offset, false)
    }

    fn read_cached(&self, _: &mut [u8], _: u64) -> CachedRead {
        if self.disk.0.lock().is_cold {
            CachedRead::Miss
        } else {
            CachedRead::Unknown
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.require_space(offset + bytes.len() as u64)?;
        self.disk.call(
            Some(self.boot),
            |tree| Ok(tree.file(self.inode)?.write(offset, bytes)),
            |tree, fault| {
                if let Ok(file) = tree.file(self.inode) {
                    file.write(offset, done_before(fault, offset, bytes));
                }
            },
        )
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.require_space(size)?;
        self.call(|tree| Ok(tree.file(self.inode)?.set_size(size)))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.require_space(size)?;
        self.call(|tree| {
            let file = tree.file(self.inode)?;
            let now = file.content().len() as u64;
            Ok(file.set_size(now.max(size)))
        })
    }

    fn clear_from(&self, offset: u64, size: u64) -> io::Result<()> {
        self.call(|tree| {
            let file = tree.file(self.inode)?;
            file.clear_from(offset);
            Ok(file.set_size(size))
        })
    }

    fn prepare(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        self.write_at(&vec![0; bytes], offset)?;
        Ok(true)
    }

    fn begin_sync(&self) -> io::Result<()> {
        self.call(|_| Ok(()))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.call(|tree| Ok(tree.file(self.inode)?.sync()))
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.call(|tree| Ok(tree.file(self.inode)?.lock(self.handle)))
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.call(|tree| Ok(tree.file(self.inode)?.is_locked_by_other(self.handle)))
    }
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        let mut machine = self.disk.0.lock();
        if machine.boot == self.boot {
            machine.tree.close_handle(self.inode, self.handle);
        }
    }
}

/// The part of a failing write that is still done: everything in a power failure, since the crash
/// decides what survives, otherwise half, up to a sector boundary as on a full disk.
fn done_before(fault: Fault, offset: u64, bytes: &[u8]) -> &[u8] {
    let half = offset + bytes.len() as u64 / 2;
    let end = (half - half % super::SECTOR_BYTES).saturating_sub(offset) as usize;
    match fault {
        Fault::PowerCut => bytes,
        Fault::InputOutput | Fault::NoSpace | Fault::Refused => {
            bytes.get(..end).unwrap_or_default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn disk() -> SimulatedDisk {
        let disk = SimulatedDisk::new();
        disk.create_dir_all(Path::new("/d")).unwrap();
        disk
    }

    /// Every content the file has after a crash, over many seeds.
    fn outcomes(disk: &SimulatedDisk, path: &str) -> BTreeSet<Option<Vec<u8>>> {
        (0..500)
            .map(|seed| {
                let disk = disk.fork();
                disk.crash(seed);
                disk.content(Path::new(path)).ok()
            })
            .collect()
    }

    #[test]
    fn a_sector_survives_in_one_of_its_contents() {
        let disk = disk();
        let file = disk.open(Path::new("/d/f"), Access::Create).unwrap();
        file.write_at(&[1; 1024], 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(&[2; 100], 500).unwrap();
        let halves = outcomes(&disk, "/d/f")
            .into_iter()
            .map(|content| {
                let content = content.expect("the name was synced");
                assert_eq!(content.len(), 1024);
                (content[500..512].to_vec(), content[512..600].to_vec())
            })
            .collect::<BTreeSet<_>>();
        let (old, new) = ((vec![1; 12], vec![1; 88]), (vec![2; 12], vec![2; 88]));
        let torn = [
            (new.0.clone(), old.1.clone()),
            (old.0.clone(), new.1.clone()),
        ];
        assert_eq!(
            halves,
            BTreeSet::from_iter([old, new].into_iter().chain(torn))
        );
        file.sync_data().unwrap();
        assert_eq!(outcomes(&disk, "/d/f").len(), 1);
    }

    #[test]
    fn a_name_survives_only_when_its_directory_was_synced() {
        let disk = disk();
        let file = disk.open(Path::new("/d/a"), Access::Create).unwrap();
        file.write_at(b"x", 0).unwrap();
        file.sync_data().unwrap();
        assert_eq!(
            outcomes(&disk, "/d/a"),
            BTreeSet::from([None, Some(b"x".to_vec())])
        );
        disk.sync_dir(Path::new("/d")).unwrap();
        disk.rename(Path::new("/d/a"), Path::new("/d/b")).unwrap();
        for name in ["/d/a", "/d/b"] {
            assert_eq!(
                outcomes(&disk, name),
                BTreeSet::from([None, Some(b"x".to_vec())])
            );
        }
        disk.sync_dir(Path::new("/d")).unwrap();
        assert_eq!(
            outcomes(&disk, "/d/b"),
            BTreeSet::from([Some(b"x".to_vec())])
        );
    }

    #[test]
    fn sizes_tear_too() {
        let disk = disk();
        let file = disk.open(Path::new("/d/f"), Access::Create).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(&[1; 512], 0).unwrap();
        file.sync_data().unwrap();
        file.clear_from(256, 2048).unwrap();
        let sizes = outcomes(&disk, "/d/f")
            .into_iter()
            .flatten()
            .map(|content| content.len());
        assert_eq!(sizes.collect::<BTreeSet<_>>(), BTreeSet::from([512, 2048]));
    }

    #[test]
    fn faults_fire_at_the_chosen_call_and_a_power_cut_persists() {
        let disk = disk();
        let file = disk.open(Path::new("/d/f"), Access::Create).unwrap();
        disk.fail_after(1, Fault::NoSpace);
        file.write_at(&[1; 10], 0).unwrap();
        let error = file.write_at(&[2; 2048], 0).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
        assert_eq!(disk.content(Path::new("/d/f")).unwrap(), vec![2; 1024]);
        disk.fail_after(0, Fault::PowerCut);
        file.sync_data().unwrap_err();
        file.sync_data().unwrap_err();
        disk.open(Path::new("/d/f"), Access::Read).unwrap_err();
        disk.crash(1);
        file.size().unwrap_err();
        assert_eq!(disk.names(Path::new("/")).unwrap(), ["d"]);
    }

    #[test]
    fn locks_are_released_on_close_and_on_crash() {
        let disk = disk();
        let open = || disk.open(Path::new("/d/f"), Access::Create).unwrap();
        let (first, second) = (open(), open());
        assert!(first.try_lock().unwrap() && !second.try_lock().unwrap());
        drop(first);
        assert!(second.try_lock().unwrap());
        disk.sync_dir(Path::new("/d")).unwrap();
        disk.crash(0);
        assert!(open().try_lock().unwrap());
        drop(second);
    }
}
