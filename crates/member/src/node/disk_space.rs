//! Measures the free space of a member's file systems, and decides what it means (ADR 44).
//!
//! All limits are multiples of the size of a log segment, the *unit*, or of an eighth of a small file system. The reserve file
//! has one unit.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use crate::node::settings::Settings;
use etcd_base::disk::{RESERVE_FILE, RealDisk, parent_of};
use etcd_storage::store;

/// A larger file system is low on space with a twentieth left, up to this much.
const LOW_BYTES_MAX: u64 = 5_000_000_000;

/// Each of these usually implies those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceState {
    /// The operator is warned.
    pub is_low: bool,
    /// The WAL retains as few segments as possible.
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
pub(crate) struct DiskSpace {
    unit: u64,
    state: AtomicU8,
    blocks_writes: AtomicBool,
}

impl DiskSpace {
    pub(crate) fn new(unit: u64) -> Self {
        Self {
            unit,
            state: AtomicU8::default(),
            blocks_writes: AtomicBool::default(),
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

    /// The size of log segments while space is tight.
    pub(crate) fn small_segment_bytes(&self) -> Option<u64> {
        self.state().is_tight.then_some(self.unit / 16)
    }
}

/// A file system with files of the member.
#[derive(Clone)]
pub(crate) struct Volume {
    /// The directory that holds the reserve file.
    pub(crate) directory: PathBuf,
    /// The database, if it is on this file system.
    database: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measurement {
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
    /// What the reserve file occupies, and its nominal size: not every file system preallocates.
    pub(crate) reserve_bytes: u64,
    pub(crate) reserve_size: u64,
    /// What the database file occupies; `None` if it is elsewhere.
    pub(crate) database_bytes: Option<u64>,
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
        });
        let database = Some(database);
        [Self {
            directory,
            database,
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
        })
    }
}

pub(crate) fn is_exhausted(available_bytes: u64, unit: u64) -> bool {
    available_bytes < unit / 2
}

/// Judges the measurements of one volume.
#[derive(Default)]
pub(crate) struct SpacePolicy {
    state: SpaceState,
    /// The most content that the database file has held at its present size, and that size.
    peak: (u64, u64),
}

impl SpacePolicy {
    /// `content_bytes`: the size of the keys and values; `pending_bytes`: that of applied entries not yet in the database.
    pub(crate) fn judge(
        &mut self,
        unit: u64,
        now: Measurement,
        content_bytes: u64,
        pending_bytes: u64,
    ) -> SpaceState {
        let (before, available) = (self.state, now.available_bytes());
        let is_exhausted = is_exhausted(available, unit);
        let mut room = available as i64 - unit as i64;
        if let Some(file_bytes) = now.database_bytes {
            self.peak = if file_bytes.abs_diff(self.peak.1) > unit / 16 {
                (content_bytes, file_bytes)
            } else {
                (self.peak.0.max(content_bytes), self.peak.1)
            };
            // Compaction frees pages within the file. Partly empty ones are not reused.
            let reusable_bytes = if is_exhausted {
                0
            } else {
                (self.peak.0 - content_bytes) / 2
            };
            // A value may take twice its size in pages.
            room += reusable_bytes as i64 - 2 * pending_bytes as i64;
        }
        // A defragmentation or a rebuild needs room for a second database.
        let low_bytes = (4 * unit + now.database_bytes.unwrap_or(0))
            .max(LOW_BYTES_MAX.min(now.total_bytes / 20));
        self.state = SpaceState {
            is_low: now.free_bytes < low_bytes + u64::from(before.is_low) * unit / 2,
            is_tight: available < if before.is_tight { 9 * unit } else { 3 * unit },
            is_full: room < if before.is_full { unit / 2 } else { unit / 4 } as i64,
            is_exhausted,
        };
        self.state
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const UNIT: u64 = 64_000_000;

    /// Clients write whenever they may, another program takes and frees space, and history is compacted.
    #[test]
    fn growth_stops_before_the_reserve_is_gone_and_resumes_with_room() {
        let mut resumed = 0;
        for seed in 0..300 {
            let mut random = SmallRng::seed_from_u64(seed);
            let total_bytes = random.random_range(2 * UNIT..40 * UNIT);
            let overhead = random.random_range(1..=2);
            let (mut content, mut file, mut foreign, mut pending) = (0, 0, 0, 0);
            let (mut policy, mut state) = (SpacePolicy::default(), SpaceState::default());
            for _ in 0..2_000 {
                file = u64::max(file, overhead * content);
                let left = total_bytes.checked_sub(file + foreign);
                let left = left.unwrap_or_else(|| panic!("seed {seed}: no space left"));
                assert!(
                    left >= UNIT / 4,
                    "seed {seed}: {left} bytes are left for deletions"
                );
                let reserve_bytes = left.min(UNIT);
                let free_bytes = left - reserve_bytes;
                pending = pending.min(content);
                let now = Measurement {
                    free_bytes,
                    total_bytes,
                    reserve_bytes,
                    reserve_size: reserve_bytes,
                    database_bytes: Some(file),
                };
                let next = policy.judge(UNIT, now, content, pending);
                assert!(
                    !next.is_full || next.is_low && next.is_tight,
                    "seed {seed}: {next:?}"
                );
                assert!(!next.is_full || free_bytes < UNIT, "seed {seed}: {now:?}");
                resumed += u32::from(state.is_full && !next.is_full && free_bytes < UNIT / 4);
                (state, pending) = (next, 0);
                match random.random_range(0..100) {
                    0 => foreign += free_bytes,
                    1 => foreign = 0,
                    2 => content = random.random_range(0..=content),
                    _ if !state.is_full => {
                        pending = random.random_range(0..UNIT / 8);
                        content += pending;
                    }
                    _ => {}
                }
            }
        }
        assert!(
            resumed > 100,
            "compaction alone has made room {resumed} times"
        );
    }
}
