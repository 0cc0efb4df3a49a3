//! What the free space of a file system calls for (ADR 44).
//!
//! All limits are multiples of the size of a log segment, the *unit*, or of an eighth of a small
//! file system. The reserve file has one unit, and room for the tombstones of all keys. *Room* is
//! the space beyond the reserve and the next checkpoint.

/// A larger file system is low on space with a twentieth left, up to this much.
const LOW_BYTES_MAX: i64 = 5_000_000_000;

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
    pub fn bits(self) -> u8 {
        let flags = [self.is_low, self.is_tight, self.is_full, self.is_exhausted];
        (0..)
            .zip(flags)
            .map(|(bit, flag)| u8::from(flag) << bit)
            .sum()
    }

    pub fn of_bits(bits: u8) -> Self {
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
    pub fn or(self, other: Self) -> Self {
        Self::of_bits(self.bits() | other.bits())
    }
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
    pub fn unit(self, segment_bytes: u64) -> u64 {
        segment_bytes.min(self.total_bytes / 8)
    }

    pub(crate) fn available_bytes(self) -> u64 {
        self.free_bytes + self.reserve_bytes
    }

    /// A quarter of the reserve is gone.
    pub fn is_short_at_start(self, unit: u64) -> bool {
        self.available_bytes() < unit / 8 * 6
    }

    /// A start may fail for lack of space.
    pub fn is_empty_at_start(self, unit: u64) -> bool {
        self.available_bytes() < unit / 8
    }
}

/// What the applied state asks of the database's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    /// The size of the keys and values.
    pub content_bytes: u64,
    /// What the deletion of all keys would add. No alarm rejects deletions, and leases expire
    /// without a request.
    pub tombstone_bytes: u64,
    /// What the changes since the last checkpoint will add.
    pub unwritten_bytes: u64,
    pub checkpoint_index: u64,
    /// A NOSPACE alarm names this member.
    pub has_alarm: bool,
}

impl Demand {
    /// The size of a complete reserve.
    pub fn reserve_bytes(self, unit: u64) -> u64 {
        let step = (unit / 16).max(1);
        // The usual checkpoint fits into the unit, so the file rarely changes.
        let bytes = self.tombstone_bytes + self.unwritten_bytes.saturating_sub(unit / 4);
        unit + bytes / step * step
    }

    /// The size that the reserve file should get, if it should change. It leaves the last free
    /// space to other programs.
    pub fn reserve_size(self, unit: u64, now: Measurement) -> Option<u64> {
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
pub struct SpaceVerdict {
    pub state: SpaceState,
    /// The disk is full, and writes do not fit into the member's files.
    stops_growth: bool,
    /// The last checkpoint and the next start need what is left.
    is_urgent: bool,
    /// What the WAL should give up.
    pub wal_excess_bytes: u64,
}

/// What further writes would do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Growth {
    #[default]
    Fits,
    DrawsOnReserve,
    /// They would take what the last checkpoint and the next start need.
    ExhaustsReserve,
}

impl SpaceVerdict {
    /// `is_wal_minimal`: the WAL has nothing left to give up.
    pub fn growth(self, is_wal_minimal: bool) -> Growth {
        let has_no_more = self.wal_excess_bytes == 0 || is_wal_minimal;
        if !self.stops_growth {
            Growth::Fits
        } else if self.is_urgent || self.state.is_exhausted && has_no_more {
            Growth::ExhaustsReserve
        } else {
            Growth::DrawsOnReserve
        }
    }

    /// The worse of two.
    pub fn or(self, other: Self) -> Self {
        Self {
            state: self.state.or(other.state),
            stops_growth: self.stops_growth || other.stops_growth,
            is_urgent: self.is_urgent || other.is_urgent,
            wal_excess_bytes: self.wal_excess_bytes.max(other.wal_excess_bytes),
        }
    }
}

/// A measurement, compared with earlier ones; in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct SpaceFacts {
    before: SpaceState,
    unit: i64,
    total: i64,
    free: i64,
    /// With the reserve.
    available: i64,
    room: i64,
    /// The most room so far, up to 0.
    floor: i64,
    /// The size of the database, and the free space within it.
    file: i64,
    reusable: i64,
    /// What the next checkpoint still needs.
    unwritten: i64,
    /// Growth since there last was room.
    data_growth: i64,
    wal_growth: i64,
    has_wal: bool,
}

fn judge(facts: SpaceFacts) -> SpaceVerdict {
    let SpaceFacts {
        before, unit, room, ..
    } = facts;
    let is_exhausted = facts.available < unit / 2;
    let is_drawing = is_exhausted || room < facts.floor - unit / 4;
    let reusable = if room < -unit / 2 { 0 } else { facts.reusable };
    let is_full = room + reusable < if before.is_full { unit / 2 } else { unit / 4 };
    // If only other programs take space, the WAL stays as it is: it would lose what it has
    // preallocated to them.
    let needs_space = is_drawing || facts.data_growth + facts.wal_growth.max(0) > unit / 16;
    // A defragmentation or a rebuild needs room for a second database.
    let low = (4 * unit + facts.file).max(LOW_BYTES_MAX.min(facts.total / 20));
    SpaceVerdict {
        state: SpaceState {
            is_low: facts.free < low + i64::from(before.is_low) * unit / 2,
            is_tight: facts.has_wal
                && (needs_space || room < -unit / 4 || before.is_tight && room < 8 * unit),
            is_full,
            is_exhausted,
        },
        stops_growth: is_full && (is_drawing || facts.data_growth > unit / 8),
        is_urgent: facts.available - facts.unwritten < unit / 3,
        wal_excess_bytes: if facts.has_wal && needs_space {
            (5 * unit / 8 - room).unsigned_abs()
        } else {
            0
        },
    }
}

/// Remembers what the verdicts on one volume need of its earlier measurements.
#[derive(Default)]
pub struct SpacePolicy {
    state: SpaceState,
    /// The last checkpoint, and the size of the database after it.
    checkpoint: Option<(u64, i64)>,
    /// The sizes of the data and of the WAL when there last was room.
    roomy: Option<(i64, i64)>,
    /// The most room so far, up to 0. A disk may have been too small for the reserve from the
    /// start.
    floor: Option<i64>,
    /// The most content that the database file has held at its present size, and that size.
    peak: (i64, i64),
    content_bytes: i64,
}

impl SpacePolicy {
    /// `was_stopped`: an earlier process has stopped growth, which only room ends.
    pub fn new(was_stopped: bool) -> Self {
        Self {
            state: SpaceState {
                is_full: was_stopped,
                ..SpaceState::default()
            },
            roomy: was_stopped.then_some((i64::MIN / 4, 0)),
            ..Self::default()
        }
    }

    /// Whether there has been room for the whole reserve.
    pub fn had_reserve(&self) -> bool {
        self.floor == Some(0)
    }

    /// Takes that over from an earlier process. Otherwise each restart would let the data take more
    /// of the reserve.
    pub fn with_former_reserve(self, had_reserve: bool) -> Self {
        let floor = had_reserve.then_some(0);
        Self { floor, ..self }
    }

    pub fn judge(&mut self, unit: u64, now: Measurement, demand: Demand) -> SpaceVerdict {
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
        let verdict = judge(SpaceFacts {
            before,
            unit,
            total: signed(now.total_bytes),
            free: signed(now.free_bytes),
            available,
            room,
            // Also for a disk that never had room: otherwise each restart would lower the floor.
            floor: if demand.has_alarm { 0 } else { floor },
            file,
            reusable: self.reusable_bytes(unit, file, signed(demand.content_bytes)),
            unwritten,
            data_growth,
            wal_growth,
            has_wal: now.wal_bytes.is_some(),
        });
        self.state = verdict.state;
        verdict
    }

    /// Compaction frees pages within the file. Partly empty ones are not reused, so this counts
    /// half, until new content makes the file grow.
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
    use rand::{RngExt, SeedableRng};

    use super::*;

    const UNIT: u64 = 64_000_000;

    #[test]
    #[rustfmt::skip]
    fn each_threshold_has_its_verdict() {
        use Growth::*;
        // In megabytes.
        let roomy = SpaceFacts { unit: 64, free: 1_000, available: 1_064, room: 1_000, has_wal: true, ..SpaceFacts::default() };
        let at = |room: i64| SpaceFacts { free: room.max(0), available: 64 + room, room, ..roomy };
        let before = |bits| SpaceState::of_bits(bits);
        // The state's bits: exhausted, full, tight, low.
        for (facts, state, growth, wal_excess) in [
            (at(256), 0b0000, Fits, 0),
            (at(255), 0b0001, Fits, 0),
            (SpaceFacts { before: before(0b0001), ..at(287) }, 0b0001, Fits, 0),
            (SpaceFacts { file: 745, ..roomy }, 0b0001, Fits, 0),
            (SpaceFacts { total: 20_020, ..roomy }, 0b0001, Fits, 0),
            (SpaceFacts { wal_growth: 4, ..at(30) }, 0b0001, Fits, 0),
            (SpaceFacts { wal_growth: 5, ..at(30) }, 0b0011, Fits, 10),
            (SpaceFacts { wal_growth: 5, has_wal: false, ..at(30) }, 0b0001, Fits, 0),
            (SpaceFacts { before: before(0b0010), ..at(511) }, 0b0010, Fits, 0),
            (SpaceFacts { before: before(0b0010), ..at(512) }, 0b0000, Fits, 0),
            (at(16), 0b0001, Fits, 0),
            (at(15), 0b0101, Fits, 0),
            (SpaceFacts { reusable: 1, ..at(15) }, 0b0001, Fits, 0),
            (SpaceFacts { before: before(0b0100), ..at(31) }, 0b0101, Fits, 0),
            (SpaceFacts { data_growth: 8, ..at(15) }, 0b0111, Fits, 25),
            (SpaceFacts { data_growth: 9, ..at(15) }, 0b0111, DrawsOnReserve, 25),
            (at(-16), 0b0101, Fits, 0),
            (at(-17), 0b0111, DrawsOnReserve, 57),
            (SpaceFacts { floor: -17, ..at(-17) }, 0b0111, Fits, 0),
            (SpaceFacts { reusable: 100, ..at(-33) }, 0b1111, DrawsOnReserve, 73),
            (SpaceFacts { has_wal: false, ..at(-33) }, 0b1101, ExhaustsReserve, 0),
            (at(-44), 0b1111, ExhaustsReserve, 84),
        ] {
            let verdict = judge(facts);
            let found = (verdict.state.bits(), verdict.growth(false), verdict.wal_excess_bytes);
            assert_eq!(found, (state, growth, wal_excess), "{facts:?}");
        }
        assert_eq!(judge(at(-33)).growth(true), ExhaustsReserve);
    }

    /// Clients write whenever they may, keys are deleted at any time, another program takes and
    /// frees space, and history is compacted.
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
