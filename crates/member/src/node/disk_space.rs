//! Measures the free space of a member's file systems. `etcd_core::reaction::disk_space` decides
//! what it means.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use crate::node::settings::Settings;
use etcd_base::disk::{Access, Disk, RESERVE_FILE, RealDisk, ReserveDisk, capacity, parent_of};
use etcd_core::reaction::disk_space::{Measurement, SpaceState};
use etcd_storage::store;

/// An empty file: a process that began without any space has ended for lack of it.
const NO_SPACE_FILE: &str = "no-space";
/// The size of a trial allocation: more than a full file system keeps back.
const TRIAL_MEBIBYTES: usize = 32;
/// With fewer free inodes, the operator is warned.
const INODES_MIN: u64 = 16;

/// The state as of the last measurement, for all threads.
#[derive(Default)]
pub(crate) struct DiskSpace {
    state: AtomicU8,
    blocks_writes: AtomicBool,
    unwritten_bytes: AtomicU64,
    /// Free space on the file system of the WAL, if it reports that, and whether the database is on
    /// another one.
    pub(crate) wal_volume: parking_lot::Mutex<(Option<u64>, bool)>,
    /// The reserve on the WAL's volume: its disk, its directory and its complete size.
    pub(crate) wal_reserve: parking_lot::Mutex<Option<(ReserveDisk, PathBuf, u64)>>,
}

impl DiskSpace {
    /// Adds space that the WAL has freed to the reserve, before another program takes it. After an
    /// error, the next check does.
    pub(crate) fn reclaimer(&self) -> impl Fn(u64) + Send + use<> {
        let reserve = self.wal_reserve.lock().clone();
        move |freed_bytes| {
            if let Some((disk, directory, size_max)) = &reserve {
                let _ = disk.reclaim(directory, freed_bytes, *size_max);
            }
        }
    }

    pub(crate) fn state(&self) -> SpaceState {
        SpaceState::of_bits(self.state.load(Ordering::Relaxed))
    }

    pub(crate) fn set_state(&self, state: SpaceState) {
        self.state.store(state.bits(), Ordering::Relaxed);
    }

    /// Whether the disk is full and the cluster has no quorum without this member.
    pub(crate) fn blocks_writes(&self) -> bool {
        self.blocks_writes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_blocks_writes(&self, blocks_writes: bool) {
        self.blocks_writes.store(blocks_writes, Ordering::Relaxed);
    }

    /// Changes of this size on disk wait for a checkpoint.
    pub(crate) fn applied(&self, bytes: u64) {
        self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// They wait no longer.
    pub(crate) fn written(&self, bytes: u64) {
        self.unwritten_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes.load(Ordering::Relaxed)
    }
}

/// A file system with files of the member.
#[derive(Clone)]
pub(crate) struct Volume {
    /// The directory that holds the reserve file.
    pub(crate) directory: PathBuf,
    /// The database, if it is on this file system.
    database: Option<PathBuf>,
    /// Likewise.
    wal_dir: Option<PathBuf>,
}

impl Volume {
    pub(crate) fn of_member(settings: &Settings) -> Vec<Self> {
        let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
        let database = store::locate(&RealDisk, &settings.member_dir);
        let database_device = device(parent_of(&database));
        let directory = if database_device == device(&settings.member_dir) {
            settings.member_dir.clone()
        } else {
            parent_of(&database).to_owned()
        };
        let has_log =
            device(&settings.wal_dir) == database_device && directory == settings.member_dir;
        let log = (!has_log).then(|| Self {
            directory: settings.wal_dir.clone(),
            database: None,
            wal_dir: Some(settings.wal_dir.clone()),
        });
        let database = Some(database);
        [Self {
            directory,
            database,
            wal_dir: has_log.then(|| settings.wal_dir.clone()),
        }]
        .into_iter()
        .chain(log)
        .collect()
    }

    /// `None` if the file system does not report its free space, or reports it wrongly.
    pub(crate) fn measure(&self) -> Option<Measurement> {
        let (free_bytes, total_bytes) = reported_space(&self.directory)?;
        if free_bytes == 0 && is_falsely_full(&self.directory) {
            return None;
        }
        let sizes = |path: &Path| {
            path.metadata()
                .map_or((0, 0), |it| (it.blocks() * 512, it.len()))
        };
        let (reserve_bytes, reserve_size) = sizes(&self.directory.join(RESERVE_FILE));
        let wal_bytes = |dir: &Path| {
            let files = dir.read_dir().into_iter().flatten().flatten();
            let files = files.filter(|file| file.file_name() != RESERVE_FILE);
            files.map(|file| sizes(&file.path()).0).sum()
        };
        Some(Measurement {
            free_bytes,
            total_bytes,
            reserve_bytes,
            reserve_size,
            database_bytes: self.database.as_deref().map(|path| sizes(path).0),
            wal_bytes: self.wal_dir.as_deref().map(wal_bytes),
        })
    }
}

/// The free and the total bytes.
fn reported_space(directory: &Path) -> Option<(u64, u64)> {
    let capacity = capacity(directory).ok().filter(|it| it.total_bytes > 0)?;
    report_inodes(directory, capacity.free_inodes);
    Some((capacity.free_bytes, capacity.total_bytes))
}

/// Warns once per shortage. The reserve cannot provide inodes.
fn report_inodes(directory: &Path, free_inodes: Option<u64>) {
    static SHORT: parking_lot::Mutex<BTreeSet<PathBuf>> = parking_lot::Mutex::new(BTreeSet::new());
    if free_inodes.is_none_or(|free| free >= INODES_MIN) {
        SHORT.lock().remove(directory);
    } else if SHORT.lock().insert(directory.to_owned()) {
        tracing::warn!(
            path = %directory.display(),
            "free-inodes" = free_inodes,
            fix = "delete files of other programs on this file system; see df -i",
            "the file system is running out of inodes"
        );
    }
}

/// Whether a file system that reports no free space has some. A process tries each directory once.
fn is_falsely_full(directory: &Path) -> bool {
    static TRIALS: parking_lot::Mutex<BTreeMap<PathBuf, bool>> =
        parking_lot::Mutex::new(BTreeMap::new());
    *TRIALS.lock().entry(directory.to_owned()).or_insert_with(|| {
        // Space may have been freed in the meantime.
        let is_false = try_allocation(directory).is_ok() && matches!(reported_space(directory), Some((0, _)));
        if is_false {
            tracing::warn!(path = %directory.display(), "the file system reports no free space but accepts writes; ignoring the report");
        }
        is_false
    })
}

/// Writes random data, because not every file system preallocates, and some compress.
fn try_allocation(directory: &Path) -> io::Result<()> {
    let (mut file, mut block) = (tempfile::tempfile_in(directory)?, vec![0_u8; 1 << 20]);
    rand::fill(&mut block[..]);
    (0..TRIAL_MEBIBYTES).try_for_each(|_| file.write_all(&block))?;
    file.sync_data()
}

/// The space with which a process begins.
#[derive(Clone)]
pub struct StartSpace {
    disk: Arc<dyn Disk>,
    member_dir: PathBuf,
    /// A quarter of the reserve is gone: a member that the cluster does not need would soon stop
    /// again.
    pub is_short: bool,
    is_empty: bool,
}

impl StartSpace {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        settings: &Settings,
        measure: impl Fn(&Volume) -> Option<Measurement>,
    ) -> Self {
        let volumes = Volume::of_member(settings);
        let measured: Vec<_> = volumes.iter().filter_map(measure).collect();
        let lacks = |check: fn(Measurement, u64) -> bool| {
            measured
                .iter()
                .any(|it| check(*it, it.unit(settings.wal_segment_bytes)))
        };
        // It may hold a part of the reserve, and a start removes it or the database that it
        // replaces.
        let has_snapshot = || {
            let database = store::locate(&*disk, &settings.member_dir);
            let received = store::received_path(&database);
            disk.open(&received, Access::Read).is_ok()
        };
        let is_short = lacks(Measurement::is_short_at_start) && !has_snapshot();
        Self {
            disk,
            member_dir: settings.member_dir.clone(),
            is_short,
            is_empty: lacks(Measurement::is_empty_at_start),
        }
    }

    /// Whether a start under these conditions has already failed. One is always tried, since the
    /// files may have room inside.
    pub fn is_futile(&self) -> bool {
        let path = self.member_dir.join(NO_SPACE_FILE);
        if !self.is_empty {
            let _ = self.disk.remove_file(&path);
        }
        self.is_empty && self.disk.open(&path, Access::Read).is_ok()
    }

    /// The process ends because a write has found no space.
    pub fn ran_out(&self) {
        if self.is_empty {
            let path = self.member_dir.join(NO_SPACE_FILE);
            // Without the file, the next start only fails like this one.
            let created = self.disk.open(&path, Access::Create);
            let _ = created.and_then(|_| self.disk.sync_dir(&self.member_dir));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::disk::SimulatedDisk;

    const UNIT: u64 = 64_000_000;

    fn is_short_at_start(disk: &SimulatedDisk, reserve_bytes: u64) -> bool {
        let mut settings = crate::test_support::settings(Path::new("/missing"));
        settings.wal_segment_bytes = UNIT;
        let now = Measurement {
            total_bytes: 100 * UNIT,
            reserve_bytes,
            ..Measurement::default()
        };
        StartSpace::new(Arc::new(disk.clone()), &settings, |_| Some(now)).is_short
    }

    #[test]
    fn a_member_that_has_used_a_little_of_its_reserve_starts() {
        let disk = SimulatedDisk::new();
        assert!(!is_short_at_start(&disk, UNIT - UNIT / 8));
        assert!(is_short_at_start(&disk, UNIT / 2));
    }

    #[test]
    fn a_member_does_not_wait_for_the_space_of_an_unfinished_snapshot() {
        let disk = SimulatedDisk::new();
        let settings = crate::test_support::settings(Path::new("/missing"));
        let received = store::received_path(&store::locate(&disk, &settings.member_dir));
        disk.create_dir_all(parent_of(&received)).unwrap();
        disk.put(&received, &[1]).unwrap();
        assert!(!is_short_at_start(&disk, UNIT / 2));
    }

    #[test]
    fn a_report_of_no_space_is_disproved_only_by_a_write_that_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        assert!(try_allocation(directory.path()).is_ok());
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        assert!(try_allocation(&directory.path().join("missing")).is_err());
    }
}
