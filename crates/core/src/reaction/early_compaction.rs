//! Whether history is compacted before its retention ends, because writes would otherwise be
//! rejected.

use super::space_alarm::has_room;

/// Growth is measured over two consecutive spans of so many seconds, and the lesser is extrapolated
/// over so many spans, so that a single burst is no trend. The history of both spans is kept. The
/// slowest trend is last.
const TRENDS: [(usize, i64); 3] = [(1, 10), (5, 4), (60, 2)];
/// The number of samples that [`judge`] uses.
pub const SAMPLES: usize = 2 * TRENDS[2].0 + 1;
/// Share of the quota below which no trend counts.
const SIZE_PERCENT_MIN: i64 = 75;
/// Share of the quota that history must take to be worth losing.
const HISTORY_PERCENT_MIN: i64 = 1;

/// The database at one moment.
#[derive(Clone, Copy, Debug)]
pub struct SizeSample {
    pub size_bytes: i64,
    /// What the deletion of all keys would add, at most.
    pub tombstone_bytes: i64,
    pub revision: i64,
}

#[derive(Clone, Copy, Debug)]
pub struct Fill<'a> {
    pub quota_bytes: i64,
    /// One for each second, the latest first.
    pub samples: &'a [SizeSample],
    /// What a compaction of everything would free.
    pub history_bytes: i64,
    /// A member has raised the NOSPACE alarm.
    pub has_alarm: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlyCompaction {
    KeepHistory,
    Compact { revision_max: i64 },
}

pub fn judge(fill: Fill<'_>) -> EarlyCompaction {
    let Some(now) = fill.samples.first() else {
        return EarlyCompaction::KeepHistory;
    };
    let (size, quota) = (now.size_bytes, fill.quota_bytes);
    // Deletions are never rejected, and what a compaction has freed says nothing about the writers.
    let step = |it: &[SizeSample]| {
        let deleted = (it[1].tombstone_bytes - it[0].tombstone_bytes).max(0);
        (it[0].size_bytes - it[1].size_bytes - deleted).max(0)
    };
    let growth = |age: usize, seconds: usize| -> i64 {
        fill.samples
            .windows(2)
            .skip(age)
            .take(seconds)
            .map(step)
            .sum()
    };
    let reaches_quota = |&(seconds, spans): &(usize, i64)| {
        let rate = growth(0, seconds).min(growth(seconds, seconds));
        rate > 0 && spans * rate >= quota - size
    };
    let trend = if fill.has_alarm {
        let helps = !has_room(size, quota) && has_room(size - fill.history_bytes, quota);
        helps.then_some(TRENDS[0])
    } else {
        let is_near = size >= quota / 100 * SIZE_PERCENT_MIN;
        TRENDS.into_iter().find(reaches_quota).filter(|_| is_near)
    };
    let oldest_kept = trend.and_then(|(seconds, _)| fill.samples.get(2 * seconds));
    match oldest_kept {
        Some(sample) if fill.history_bytes >= quota / 100 * HISTORY_PERCENT_MIN => {
            EarlyCompaction::Compact {
                revision_max: sample.revision,
            }
        }
        _ => EarlyCompaction::KeepHistory,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[rustfmt::skip]
    fn history_is_only_given_up_for_writes_that_would_be_rejected() {
        // At a quota of 10,000: the size by the age of the sample, and how much of the growth since
        // is tombstones.
        type Bytes = fn(i64) -> i64;
        let none: Bytes = |_| 0;
        type Row = (&'static str, Bytes, Bytes, i64, bool, Option<i64>);
        let rows: [Row; 15] = [
            ("idle", |_| 9_500, none, 4_000, false, None),
            ("one large write", |age| 9_900 - 800 * age.min(1), none, 4_000, false, None),
            ("a deletion beyond the quota", |age| 10_100 - 800 * age.min(1), |age| 800 * age.min(1), 4_000, false, None),
            ("a deletion in steps", |age| 9_900 - 200 * age.min(4), |age| 200 * age.min(4), 4_000, false, None),
            ("a long deletion among few writes", |age| 9_500 - 9 * age, |age| 8 * age, 4_000, false, None),
            ("slow, with room", |age| 9_500 - age, none, 4_000, false, None),
            ("slow, nearly full", |age| 9_900 - age, none, 4_000, false, Some(120)),
            ("in bursts", |age| 9_900 - 30 * (age / 30), none, 4_000, false, Some(120)),
            ("with pauses", |age| 9_700 - 100 * (age / 3), none, 4_000, false, Some(10)),
            ("suddenly fast", |age| 8_000 - 200 * age.min(2), none, 4_000, false, Some(2)),
            ("fast, half full", |age| 5_000 - 900 * age.min(2), none, 4_000, false, None),
            ("little history", |age| 9_900 - age, none, 99, false, None),
            ("rejected", |_| 10_000, none, 4_000, true, Some(2)),
            ("rejected anyway", |_| 10_000, none, 500, true, None),
            ("another cause", |_| 8_500, none, 4_000, true, None),
        ];
        for (name, size, deleted, history_bytes, has_alarm, kept_seconds) in rows {
            let sample = |age| SizeSample { size_bytes: size(age), tombstone_bytes: deleted(age), revision: -age };
            let samples: Vec<_> = (0..SAMPLES as i64).map(sample).collect();
            let judge = |samples| judge(Fill { quota_bytes: 10_000, samples, history_bytes, has_alarm });
            let expected = kept_seconds.map_or(EarlyCompaction::KeepHistory, |age| EarlyCompaction::Compact { revision_max: -age });
            assert_eq!(judge(&samples), expected, "{name}");
            // Soon after a start.
            let expected = if kept_seconds == Some(2) { expected } else { EarlyCompaction::KeepHistory };
            assert_eq!(judge(&samples[..3]), expected, "{name}");
        }
    }
}
