//! Measures the free space of a member's file systems, and decides what it means (ADR 44).
//!
//! All limits are multiples of the size of a log segment, the *unit*, or of an eighth of a small file system. The reserve file
//! has one unit, and room for the tombstones of all keys.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use crate::node::settings::Settings;
use etcd_base::disk::{Access, Disk, RESERVE_FILE, RealDisk, ReserveDisk, parent_of};
use etcd_storage::store;

/// An empty file: a process that began without any space has ended for lack of it.
const NO_SPACE_FILE: &str = "no-space";
/// A larger file system is low on space with a twentieth left, up to this much.
const LOW_BYTES_MAX: u64 = 5_000_000_000;

/// Each of these usually implies those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceState {
    /// The operator is warned.
    pub is_low: bool,
    /// The WAL has small segments, so that it preallocates little.
    pub is_tight: bool,
    /// Growth would draw on the reserve.
    pub is_full: bool,
    /// Half of the reserve is gone.
    pub is_exhausted: bool,
}

impl SpaceState {
    fn bits(self) -> u8 {
        let flags = [self.is_low, self.is_tight, self.is_full, self.is_exhausted];
        (0..)
            .zip(flags)
            .map(|(bit, flag)| u8::from(flag) << bit)
            .sum()
    }

    fn of_bits(bits: u8) -> Self {
        let [is_low, is_tight, is_full, is_exhausted] =
            [0, 1, 2, 3].map(|bit| bits >> bit & 1 == 1);
        Self {
            is_low,
            is_tight,
            is_full,
            is_exhausted,
        }
    }

    /// The worse of two.
    pub(crate) fn or(self, other: Self) -> Self {
        Self::of_bits(self.bits() | other.bits())
    }
}

/// The state as of the last measurement, for all threads.
#[derive(Default)]
pub(crate) struct DiskSpace {
    state: AtomicU8,
    blocks_writes: AtomicBool,
    unwritten_bytes: AtomicU64,
    /// Free space on the file system of the WAL, if it reports that, and whether the database is on another one.
    pub(crate) wal_volume: parking_lot::Mutex<(Option<u64>, bool)>,
    /// The reserve on the WAL's volume: its disk, its directory and its complete size.
    pub(crate) wal_reserve: parking_lot::Mutex<Option<(ReserveDisk, PathBuf, u64)>>,
}

impl DiskSpace {
    /// Adds space that the WAL has freed to the reserve, before another program takes it. After an error, the next check does.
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

#[derive(Clone, Copy, Debug, Default)]
pub struct Measurement {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// What the reserve file occupies, and its nominal size: not every file system preallocates.
    pub reserve_bytes: u64,
    pub reserve_size: u64,
    /// What the database file occupies; `None` if it is elsewhere.
    pub database_bytes: Option<u64>,
    /// Likewise.
    pub wal_bytes: Option<u64>,
}

impl Measurement {
    pub(crate) fn unit(self, segment_bytes: u64) -> u64 {
        segment_bytes.min(self.total_bytes / 8)
    }

    pub(crate) fn available_bytes(self) -> u64 {
        self.free_bytes + self.reserve_bytes
    }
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

    /// `None` if the file system does not report its size.
    pub(crate) fn measure(&self) -> Option<Measurement> {
        let stat = nix::sys::statvfs::statvfs(&self.directory).ok();
        let stat = stat.filter(|stat| stat.blocks() > 0)?;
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
        // File systems keep blocks for root, of which ext4 keeps up to 4,096 for itself.
        let free_blocks = if nix::unistd::geteuid().is_root() {
            stat.blocks_available()
                .max(stat.blocks_free().saturating_sub(4096))
        } else {
            stat.blocks_available()
        };
        Some(Measurement {
            free_bytes: free_blocks.saturating_mul(stat.fragment_size()),
            total_bytes: stat.blocks().saturating_mul(stat.fragment_size()),
            reserve_bytes,
            reserve_size,
            database_bytes: self.database.as_deref().map(|path| sizes(path).0),
            wal_bytes: self.wal_dir.as_deref().map(wal_bytes),
        })
    }
}

/// The space with which a process begins.
#[derive(Clone)]
pub struct StartSpace {
    disk: Arc<dyn Disk>,
    member_dir: PathBuf,
    /// A quarter of the reserve is gone: a member that the cluster does not need would soon stop again.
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
        let is_below = |eighths: u64| {
            let mut all = measured.iter();
            all.any(|it| it.available_bytes() < it.unit(settings.wal_segment_bytes) / 8 * eighths)
        };
        // It may hold a part of the reserve, and a start removes it or the database that it replaces.
        let has_snapshot = || {
            let database = store::locate(&*disk, &settings.member_dir);
            let received = store::received_path(&database);
            disk.open(&received, Access::Read).is_ok()
        };
        let is_short = is_below(6) && !has_snapshot();
        Self {
            disk,
            member_dir: settings.member_dir.clone(),
            is_short,
            is_empty: is_below(1),
        }
    }

    /// Whether a start under these conditions has already failed. One is always tried, since the files may have room inside.
    pub fn is_futile(&self) -> bool {
        let path = self.member_dir.join(NO_SPACE_FILE);
        if !self.is_empty {
            let _ = self.disk.remove_file(&path);
        }
        self.is_empty && self.disk.open(&path, Access::Read).is_ok()
    }

    /// The process ends with this error.
    pub fn failed(&self, error: &dyn Display) {
        if self.is_empty && error.to_string().to_lowercase().contains("no space left") {
            let path = self.member_dir.join(NO_SPACE_FILE);
            // Without the file, the next start only fails like this one.
            let created = self.disk.open(&path, Access::Create);
            let _ = created.and_then(|_| self.disk.sync_dir(&self.member_dir));
        }
    }
}

/// What the applied state asks of the database's file system.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    /// The size of the keys and values.
    pub(crate) content_bytes: u64,
    /// What the deletion of all keys would add. No alarm rejects deletions, and leases expire without a request.
    pub(crate) tombstone_bytes: u64,
    /// What the changes since the last checkpoint will add.
    pub(crate) unwritten_bytes: u64,
    pub(crate) checkpoint_index: u64,
    /// This member has raised the NOSPACE alarm.
    pub(crate) has_alarm: bool,
}

impl Demand {
    /// The size of a complete reserve.
    pub(crate) fn reserve_bytes(self, unit: u64) -> u64 {
        let step = (unit / 16).max(1);
        // The usual checkpoint fits into the unit, so the file rarely changes.
        let bytes = self.tombstone_bytes + self.unwritten_bytes.saturating_sub(unit / 4);
        unit + bytes / step * step
    }

    /// The size that the reserve file should get, if it should change. It leaves the last free space to other programs.
    pub(crate) fn reserve_size(self, unit: u64, now: Measurement) -> Option<u64> {
        let step = (unit / 16).max(1);
        let wanted = self.reserve_bytes(unit);
        let kept = unit + self.tombstone_bytes + self.unwritten_bytes;
        if now.reserve_size > kept + unit / 4 {
            return Some(kept);
        }
        let possible = now.reserve_size + now.free_bytes.saturating_sub(unit / 8) / step * step;
        Some(wanted.min(possible)).filter(|size| *size > now.reserve_size)
    }
}

/// What a measurement calls for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) state: SpaceState,
    /// The disk is full, and writes do not fit into the member's files.
    pub(crate) stops_growth: bool,
    /// The last checkpoint and the next start need what is left.
    pub(crate) is_urgent: bool,
    /// What the WAL should give up.
    pub(crate) wal_excess_bytes: u64,
}

impl Verdict {
    /// The worse of two.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            state: self.state.or(other.state),
            stops_growth: self.stops_growth || other.stops_growth,
            is_urgent: self.is_urgent || other.is_urgent,
            wal_excess_bytes: self.wal_excess_bytes.max(other.wal_excess_bytes),
        }
    }
}

/// Judges the measurements of one volume. *Room* is the space beyond the reserve and the next checkpoint.
#[derive(Default)]
pub(crate) struct SpacePolicy {
    state: SpaceState,
    /// The last checkpoint, and the size of the database after it.
    checkpoint: Option<(u64, i64)>,
    /// The sizes of the data and of the WAL when there last was room.
    roomy: Option<(i64, i64)>,
    /// The most room so far, up to 0. A disk may have been too small for the reserve from the start.
    floor: Option<i64>,
    /// The most content that the database file has held at its present size, and that size.
    peak: (i64, i64),
    content_bytes: i64,
}

impl SpacePolicy {
    /// `was_stopped`: an earlier process has stopped growth, which only room ends.
    pub(crate) fn new(was_stopped: bool) -> Self {
        Self {
            state: SpaceState {
                is_full: was_stopped,
                ..SpaceState::default()
            },
            roomy: was_stopped.then_some((i64::MIN / 4, 0)),
            ..Self::default()
        }
    }

    pub(crate) fn judge(&mut self, unit: u64, now: Measurement, demand: Demand) -> Verdict {
        let signed = |bytes: u64| bytes.min(1 << 60) as i64;
        let (before, unit) = (self.state, signed(unit));
        let available = signed(now.available_bytes());
        let file = signed(now.database_bytes.unwrap_or(0));
        let wal = signed(now.wal_bytes.unwrap_or(0));
        // A checkpoint in progress has already taken a part of its space.
        let index = demand.checkpoint_index;
        self.checkpoint.take_if(|last| last.0 != index);
        let written = file - self.checkpoint.get_or_insert((index, file)).1;
        let unwritten = (signed(demand.unwritten_bytes) - written.max(0)).max(0);
        let data = file + signed(demand.tombstone_bytes);
        let room = available - unit - signed(demand.tombstone_bytes) - unwritten;

        let is_short = room < unit / 2;
        self.roomy.take_if(|_| !is_short);
        let roomy = *self.roomy.get_or_insert((data, wal));
        let (data_growth, wal_growth) = (data - roomy.0, wal - roomy.1);
        let floor = room.min(0).max(self.floor.unwrap_or(i64::MIN));
        self.floor = Some(floor);
        let is_exhausted = available < unit / 2;
        // Otherwise each restart would lower the floor.
        let floor = if demand.has_alarm { 0 } else { floor };
        let is_drawing = is_exhausted || room < floor - unit / 4;
        let reusable = self.reusable_bytes(unit, file, signed(demand.content_bytes));
        let reusable = if room < -unit / 2 { 0 } else { reusable };
        let is_full = room + reusable < if before.is_full { unit / 2 } else { unit / 4 };
        // If only other programs take space, the WAL stays as it is: it would lose what it has preallocated to them.
        let needs_space = is_drawing || data_growth.max(data_growth + wal_growth) > unit / 16;
        let has_wal = now.wal_bytes.is_some();
        // A defragmentation or a rebuild needs room for a second database.
        let low = (4 * unit + file).max(signed(LOW_BYTES_MAX.min(now.total_bytes / 20)));
        self.state = SpaceState {
            is_low: signed(now.free_bytes) < low + i64::from(before.is_low) * unit / 2,
            is_tight: has_wal
                && (needs_space || room < -unit / 4 || before.is_tight && room < 8 * unit),
            is_full,
            is_exhausted,
        };
        Verdict {
            state: self.state,
            stops_growth: is_full && (is_drawing || data_growth > unit / 8),
            is_urgent: available - unwritten < unit / 3,
            wal_excess_bytes: if has_wal && needs_space {
                (5 * unit / 8 - room).unsigned_abs()
            } else {
                0
            },
        }
    }

    /// Compaction frees pages within the file. Partly empty ones are not reused, so this counts half, until new content makes the
    /// file grow.
    fn reusable_bytes(&mut self, unit: i64, file: i64, content: i64) -> i64 {
        let is_filling = content > std::mem::replace(&mut self.content_bytes, content);
        let growth = file - self.peak.1;
        if growth < -unit / 16 || growth > unit / 16 && is_filling {
            self.peak = (content, file);
        } else if growth > unit / 16 {
            self.peak.1 = file;
        }
        self.peak.0 = self.peak.0.max(content);
        (self.peak.0 - content) / 2
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;
    use etcd_base::disk::SimulatedDisk;

    const UNIT: u64 = 64_000_000;

    /// Clients write whenever they may, keys are deleted at any time, another program takes and frees space, and history is compacted.
    #[test]
    fn growth_stops_while_all_keys_can_still_be_deleted_and_resumes_with_room() {
        let mut resumed = 0;
        for seed in 0..300 {
            let mut random = SmallRng::seed_from_u64(seed);
            let total_bytes = random.random_range(2 * UNIT..40 * UNIT);
            let (overhead, key_percent) = (random.random_range(1..=2), seed % 100);
            let (mut file, mut foreign, mut reserve) = (0, 0, 0);
            let (mut policy, mut was_stopped) = (SpacePolicy::default(), false);
            let mut demand = Demand::default();
            for _ in 0..2_000 {
                file = u64::max(file, overhead * demand.content_bytes);
                let left = total_bytes.saturating_sub(file + foreign);
                assert!(left >= UNIT / 16, "seed {seed}: {left} bytes are left");
                let measure = |reserve: u64| Measurement {
                    free_bytes: left - reserve,
                    total_bytes,
                    reserve_bytes: reserve,
                    reserve_size: reserve,
                    database_bytes: Some(file),
                    wal_bytes: None,
                };
                reserve = left.min(reserve);
                let resized = demand.reserve_size(UNIT, measure(reserve));
                reserve = resized.unwrap_or(reserve);
                demand.checkpoint_index += 1;
                let is_stopped = policy.judge(UNIT, measure(reserve), demand).stops_growth;
                resumed += u32::from(was_stopped && !is_stopped && left - reserve < UNIT / 4);
                was_stopped = is_stopped;
                match random.random_range(0..200) {
                    0 | 1 => foreign += left - reserve,
                    2 | 3 => foreign = 0,
                    4 => {
                        demand.content_bytes +=
                            std::mem::take(&mut demand.tombstone_bytes) / overhead
                    }
                    5 | 6 if demand.tombstone_bytes == 0 => {
                        demand.content_bytes = random.random_range(0..=demand.content_bytes)
                    }
                    _ if !is_stopped => {
                        let bytes = random.random_range(0..UNIT / 16);
                        demand.content_bytes += bytes;
                        demand.tombstone_bytes += bytes * key_percent / 100;
                    }
                    _ => {}
                }
            }
        }
        assert!(resumed > 50, "compaction has made room {resumed} times");
    }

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
    fn nothing_is_given_up_until_the_member_itself_grows() {
        let mut policy = SpacePolicy::default();
        let mut judge = |free_bytes, reserve_bytes, database_bytes| {
            let now = Measurement {
                free_bytes,
                total_bytes: 100 * UNIT,
                reserve_bytes,
                reserve_size: reserve_bytes,
                database_bytes: Some(database_bytes),
                wal_bytes: Some(5 * UNIT),
            };
            let verdict = policy.judge(UNIT, now, Demand::default());
            let shortens_wal = verdict.wal_excess_bytes > 0;
            let state = verdict.state;
            [
                state.is_full,
                state.is_tight,
                shortens_wal,
                verdict.stops_growth,
            ]
        };
        assert_eq!(judge(UNIT, UNIT, UNIT), [false; 4]);
        assert_eq!(judge(UNIT, UNIT, 2 * UNIT), [false; 4]);
        assert_eq!(judge(0, UNIT, 2 * UNIT), [true, false, false, false]);
        let mut grow = |bytes| judge(0, UNIT - bytes, 2 * UNIT + bytes);
        assert_eq!(grow(UNIT / 10), [true, true, true, false]);
        assert_eq!(grow(UNIT / 5), [true; 4]);
    }
}
