//! Whether history is compacted before its retention ends, because writes would otherwise be rejected.

use super::space_alarm::has_room;

/// Newer history is kept, so that watchers can resume.
const AGE_SECONDS_MIN: usize = 60;
/// Growth is measured over two consecutive spans of so many seconds, and the lesser is extrapolated over so many spans. A
/// single burst, such as the tombstones of a deletion, is therefore no trend.
const TRENDS: [(usize, i64); 2] = [(1, 10), (60, 2)];
/// The number of samples that [`judge`] uses.
pub const SAMPLES: usize = 2 * TRENDS[1].0 + 1;
/// Share of the quota below which no trend counts.
const SIZE_PERCENT_MIN: i64 = 75;
/// Share of the quota that history must take to be worth losing.
const HISTORY_PERCENT_MIN: i64 = 1;

/// The database at one moment.
#[derive(Clone, Copy, Debug)]
pub struct SizeSample {
    pub size_bytes: i64,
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
    let (Some(now), Some(old)) = (fill.samples.first(), fill.samples.get(AGE_SECONDS_MIN)) else {
        return EarlyCompaction::KeepHistory;
    };
    let (size, quota) = (now.size_bytes, fill.quota_bytes);
    // What a compaction has freed says nothing about the writers.
    let growth = |age: usize, seconds: usize| -> i64 {
        let steps = fill.samples.windows(2).skip(age).take(seconds);
        steps
            .map(|it| (it[0].size_bytes - it[1].size_bytes).max(0))
            .sum()
    };
    let reaches_quota = |(seconds, spans): (usize, i64)| {
        let rate = growth(0, seconds).min(growth(seconds, seconds));
        rate > 0 && spans * rate >= quota - size
    };
    let helps = if fill.has_alarm {
        !has_room(size, quota) && has_room(size - fill.history_bytes, quota)
    } else {
        size >= quota / 100 * SIZE_PERCENT_MIN && TRENDS.into_iter().any(reaches_quota)
    };
    if helps && fill.history_bytes >= quota / 100 * HISTORY_PERCENT_MIN {
        EarlyCompaction::Compact {
            revision_max: old.revision,
        }
    } else {
        EarlyCompaction::KeepHistory
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_only_given_up_for_writes_that_would_be_rejected() {
        // The size by the age of the sample, at a quota of 10,000.
        type Size = fn(i64) -> i64;
        let rows: [(&str, Size, i64, bool, bool); 13] = [
            ("idle", |_| 9_500, 4_000, false, false),
            (
                "one deletion",
                |age| 9_900 - 800 * age.min(1),
                4_000,
                false,
                false,
            ),
            (
                "a deletion beyond the quota",
                |age| 10_100 - 800 * age.min(1),
                4_000,
                false,
                false,
            ),
            (
                "a deletion among few writes",
                |age| 9_500 - 400 * age.min(1) - age,
                4_000,
                false,
                false,
            ),
            ("slow, with room", |age| 9_500 - age, 4_000, false, false),
            ("slow, nearly full", |age| 9_900 - age, 4_000, false, true),
            (
                "in bursts",
                |age| 9_900 - 30 * (age / 30),
                4_000,
                false,
                true,
            ),
            (
                "suddenly fast",
                |age| 8_000 - 200 * age.min(2),
                4_000,
                false,
                true,
            ),
            (
                "fast, half full",
                |age| 5_000 - 900 * age.min(2),
                4_000,
                false,
                false,
            ),
            ("little history", |age| 9_900 - age, 99, false, false),
            ("rejected", |_| 10_000, 4_000, true, true),
            ("rejected anyway", |_| 10_000, 500, true, false),
            ("another cause", |_| 8_500, 4_000, true, false),
        ];
        for (name, size, history_bytes, has_alarm, compacts) in rows {
            let sample = |age| SizeSample {
                size_bytes: size(age),
                revision: 1_000 - age,
            };
            let samples: Vec<_> = (0..SAMPLES as i64).map(sample).collect();
            let judge = |samples| {
                judge(Fill {
                    quota_bytes: 10_000,
                    samples,
                    history_bytes,
                    has_alarm,
                })
            };
            let expected = if compacts {
                EarlyCompaction::Compact { revision_max: 940 }
            } else {
                EarlyCompaction::KeepHistory
            };
            assert_eq!(judge(&samples), expected, "{name}");
            assert_eq!(
                judge(&samples[..60]),
                EarlyCompaction::KeepHistory,
                "{name}"
            );
        }
    }
}
