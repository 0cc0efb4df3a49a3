//! A small file system on a simulated disk: files are sparse, and another program competes for the
//! free blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use etcd_base::disk::{Access, BLOCK_BYTES, Disk, DiskFile, RESERVE_FILE, SimulatedDisk};
use etcd_member::node::Settings;
use etcd_member::node::simulation::Measurement;
use etcd_storage::store::database_path;
use parking_lot::Mutex;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The blocks that a file occupies. They are free once it has neither a name nor a handle.
type Blocks = Mutex<BTreeSet<u64>>;

#[derive(Clone, Debug)]
pub(crate) struct Volume {
    disk: SimulatedDisk,
    pub(crate) usage: Arc<Mutex<Usage>>,
}

#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(crate) total_bytes: u64,
    /// What the other program has taken.
    pub(crate) foreign_bytes: u64,
    /// It takes all free space after this many writes.
    pub(crate) fills_in: Option<u64>,
    /// It does so before every write, and so also gets what the reserve releases.
    pub(crate) is_greedy: bool,
    /// Whether it has ever got that.
    pub(crate) was_greedy: bool,
    /// Whether the last write found no space, so that what is free now comes from the reserve.
    is_retrying: bool,
    /// Processes that have ended for lack of space since the disk last had some.
    pub(crate) failures: u64,
    named: BTreeMap<PathBuf, Arc<Blocks>>,
    files: Vec<Weak<Blocks>>,
}

impl Usage {
    fn free_bytes(&mut self) -> u64 {
        self.files.retain(|file| file.strong_count() > 0);
        let files = self.files.iter().filter_map(Weak::upgrade);
        let used_bytes: u64 = files.map(|file| bytes(&file)).sum();
        (self.total_bytes).saturating_sub(used_bytes + self.foreign_bytes)
    }

    pub(crate) fn fill(&mut self) {
        self.foreign_bytes += self.free_bytes();
    }

    fn file(&mut self, path: &Path) -> Arc<Blocks> {
        let file = self.named.entry(path.to_owned()).or_insert_with(|| {
            let file = Arc::default();
            self.files.push(Arc::downgrade(&file));
            file
        });
        file.clone()
    }
}

fn bytes(file: &Blocks) -> u64 {
    file.lock().len() as u64 * BLOCK
}

impl Volume {
    pub(crate) fn new(disk: SimulatedDisk, total_bytes: u64) -> Self {
        let usage = Usage {
            total_bytes,
            ..Usage::default()
        };
        let usage = Arc::new(usage.into());
        Self { disk, usage }
    }

    /// Follows what a power failure has undone.
    pub(crate) fn mount(&self, settings: &Settings) {
        let mut usage = self.usage.lock();
        let member_dir = &settings.member_dir;
        usage.named.retain(|it, _| self.disk.content(it).is_ok());
        for dir in [member_dir, &member_dir.join("snap"), &settings.wal_dir] {
            for name in self.disk.names(dir).unwrap_or_default() {
                let path = dir.join(&name);
                let Ok(content) = self.disk.content(&path) else {
                    continue;
                };
                let file = usage.file(&path);
                let blocks = (0..).zip(content.chunks(BLOCK_BYTES));
                let written = blocks.filter(|(_, it)| **it != [0; BLOCK_BYTES][..it.len()]);
                file.lock().extend(written.map(|(number, _)| number));
                file.lock().retain(|it| it * BLOCK < content.len() as u64);
                if name == RESERVE_FILE && content.len() as u64 > bytes(&file) {
                    let zeros = vec![0; bytes(&file) as usize];
                    self.disk.put(&path, &zeros).unwrap();
                }
            }
        }
    }

    pub(crate) fn measure(&self, settings: &Settings) -> Measurement {
        let mut usage = self.usage.lock();
        let free_bytes = usage.free_bytes();
        let under = |path: &Path| {
            let files = usage.named.iter().filter(|(it, _)| it.starts_with(path));
            files.map(|(_, file)| bytes(file)).sum()
        };
        let reserve_bytes = under(&settings.member_dir.join(RESERVE_FILE));
        Measurement {
            free_bytes,
            total_bytes: usage.total_bytes,
            reserve_bytes,
            reserve_size: reserve_bytes,
            database_bytes: Some(under(&database_path(&settings.member_dir))),
            wal_bytes: Some(under(&settings.wal_dir)),
        }
    }
}

impl Disk for Volume {
    fn open(&self, path: &Path, access: Access) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(path, access)?;
        let blocks = self.usage.lock().file(path);
        if access == Access::Replace {
            blocks.lock().clear();
        }
        let usage = self.usage.clone();
        Ok(Box::new(File {
            file,
            blocks,
            usage,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.names(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)?;
        let named = &mut self.usage.lock().named;
        let moved = named.remove(from);
        Ok(named.extend(moved.map(|file| (to.to_owned(), file))))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_file(path)?;
        self.usage.lock().named.remove(path);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)?;
        Ok((self.usage.lock().named).retain(|it, _| !it.starts_with(path)))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        Some(self.usage.lock().free_bytes())
    }

    fn symlink(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[derive(Debug)]
struct File {
    file: Box<dyn DiskFile>,
    blocks: Arc<Blocks>,
    usage: Arc<Mutex<Usage>>,
}

impl File {
    fn occupy(&self, range: Range<u64>) -> io::Result<()> {
        let mut usage = self.usage.lock();
        if usage.fills_in == Some(0) || usage.is_greedy && usage.foreign_bytes > 0 {
            usage.fill();
            usage.was_greedy |= usage.is_retrying;
        }
        usage.fills_in = usage.fills_in.and_then(|it| it.checked_sub(1));
        let free_bytes = usage.free_bytes();
        let (mut blocks, wanted) = (
            self.blocks.lock(),
            range.start / BLOCK..range.end.div_ceil(BLOCK),
        );
        let missing = wanted.clone().filter(|it| !blocks.contains(it)).count();
        usage.is_retrying = missing as u64 * BLOCK > free_bytes;
        if usage.is_retrying {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        Ok(blocks.extend(wanted))
    }

    fn truncated(&self, size: u64) {
        self.blocks.lock().retain(|it| it * BLOCK < size);
    }
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.occupy(offset..offset + bytes.len() as u64)?;
        self.file.write_at(bytes, offset)
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.file.set_size(size).map(|()| self.truncated(size))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.occupy(0..size)?;
        self.file.allocate(size)
    }

    fn clear_from(&self, offset: u64, size: u64) -> io::Result<()> {
        self.occupy(offset..size)?;
        self.file.clear_from(offset, size)?;
        Ok(self.truncated(size))
    }

    fn prepare(&self, offset: u64, bytes: usize) -> io::Result<bool> {
        self.occupy(offset..offset + bytes as u64)?;
        self.file.prepare(offset, bytes)
    }

    fn begin_sync(&self) -> io::Result<()> {
        self.file.begin_sync()
    }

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
