//! Selects the files of an archive that a retention policy does not keep.
//!
//! An archiver prunes its own timeline and those of its cluster that ended before it. Each keeps
//! its latest snapshot, its latest one in each retained hour, day and week, and the files needed to
//! restore any point within the retained hours. A longer window keeps the log, and a snapshot for
//! each day. Periods without a file do not count, so nothing is deleted merely because time has
//! passed. A timeline that a restore has left behind expires as a whole (`expiry.rs`).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::catalog::Catalog;
use super::expiry::expired_files;
use super::name::{LinkName, Name, SnapshotName, TimelineId};
pub use super::retention_record::Retention;
use super::timeline::{Timeline, is_from_future};
use etcd_base::mutation::{Mutation, is_mutated};

/// Numbers the hours, days or weeks in UTC.
type Period = fn(Timestamp) -> i64;

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} hourly, {} daily and {} weekly snapshots",
            self.hours, self.days, self.weeks
        )?;
        match self.simplified().window_hours {
            0 => Ok(()),
            hours if hours.is_multiple_of(24) && hours > 24 => {
                write!(f, " with a window of {} days", hours / 24)
            }
            hours => write!(f, " with a window of {hours} hours"),
        }
    }
}

impl Retention {
    pub const DEFAULT: Self = Self {
        hours: 24,
        days: 7,
        weeks: 5,
        window_hours: 0,
    };

    /// Its window covers a long weekend. An existing archive's disk was not sized for that.
    pub(super) const OF_NEW_ARCHIVE: Self = Self {
        window_hours: 4 * 24,
        ..Self::DEFAULT
    };

    /// The hours of a window, rounded up.
    pub fn hours_of(window: Duration) -> usize {
        usize::try_from(window.as_secs().div_ceil(3600)).unwrap_or(usize::MAX)
    }

    /// Keeps what either keeps.
    pub fn longest(self, other: Self) -> Self {
        self.combine(other, usize::max)
    }

    pub fn shortest(self, other: Self) -> Self {
        self.combine(other, usize::min)
    }

    /// For how many hours every change is kept.
    pub(super) fn every_change_hours(self) -> usize {
        self.hours.max(self.window_hours)
    }

    fn combine(self, other: Self, choose: fn(usize, usize) -> usize) -> Self {
        Self {
            hours: choose(self.hours, other.hours),
            days: choose(self.days, other.days),
            weeks: choose(self.weeks, other.weeks),
            window_hours: choose(self.every_change_hours(), other.every_change_hours()),
        }
        .simplified()
    }

    /// This retention, or the longer one that has left snapshots of these times.
    pub(super) fn extended_to(self, mut times: Vec<Timestamp>) -> Self {
        times.sort();
        // The periods back to the oldest snapshot that is not the last of its longer period.
        let count = |period: Period, longer: Period| {
            let oldest = times
                .windows(2)
                .position(|pair| longer(pair[0]) == longer(pair[1]));
            let periods = times[oldest.unwrap_or(times.len())..]
                .iter()
                .copied()
                .map(period);
            periods.collect::<BTreeSet<_>>().len()
        };
        // The snapshot before the recovery window adds an hour. The oldest day may also be the last
        // of its week.
        let (hours, days) = (count(hour, day), count(day, week));
        Self {
            hours: if hours.saturating_sub(1) > self.hours {
                hours
            } else {
                self.hours
            },
            days: if days > self.days {
                days + 1
            } else {
                self.days
            },
            weeks: self.weeks.max(count(week, |_| 0)),
            ..self
        }
    }

    /// This retention, or one with the longer window that has left a timeline's log.
    pub(super) fn extended_to_log_of(self, timeline: &Timeline) -> Self {
        let hours = logged_hours([timeline], None).len();
        // The log begins at the daily snapshot before the window.
        if hours > self.hours.max(self.window_hours).saturating_add(26) {
            Self {
                window_hours: hours,
                ..self
            }
        } else {
            self
        }
    }

    /// When the window begins, if it is longer than the hourly snapshots go back.
    fn long_window(&self, lineage: &[Timeline], now: Option<Timestamp>) -> Option<Timestamp> {
        let count = Some(self.window_hours).filter(|it| *it > self.hours)?;
        // The current hour has only begun.
        let hours = logged_hours(lineage, now).into_iter().rev();
        let oldest = hours.take(count.saturating_add(1)).min()?;
        Timestamp::from_second(oldest * 3600).ok()
    }

    /// The latest hours, days and weeks that have a snapshot.
    fn periods(&self, times: &[Timestamp]) -> [(Period, Vec<i64>); 3] {
        let periods: [(Period, usize); 3] =
            [(hour, self.hours), (day, self.days), (week, self.weeks)];
        periods.map(|(period, count)| {
            let all: BTreeSet<_> = times.iter().copied().map(period).collect();
            (period, all.into_iter().rev().take(count).collect())
        })
    }

    /// Whether all periods that it retains lie after `end`, given the times of the snapshots and
    /// the hours with a log file.
    fn is_used_up(&self, end: Timestamp, times: &[Timestamp], logged: &BTreeSet<i64>) -> bool {
        let counts = [self.hours, self.days, self.weeks];
        let mut periods = self.periods(times).into_iter().zip(counts);
        let later_hours = logged.range(hour(end) + 1..).count();
        times.iter().any(|time| *time > end)
            && (self.window_hours <= self.hours || later_hours > self.window_hours)
            && periods.all(|((period, numbers), count)| {
                numbers.len() == count && numbers.iter().all(|it| *it > period(end))
            })
    }

    /// The indexes of the retained snapshots, given their times in ascending order.
    pub fn retained(&self, times: &[Timestamp]) -> BTreeSet<usize> {
        let mut retained = BTreeSet::new();
        for (period, numbers) in self.periods(times) {
            let latest = |number| times.iter().rposition(|time| period(*time) == number);
            retained.extend(numbers.into_iter().filter_map(latest));
        }
        retained
    }

    /// The files that the archiver of a timeline deletes.
    pub fn obsolete(&self, catalog: &Catalog, own: TimelineId) -> Vec<String> {
        // A snapshot from the future would take the place of real ones, so it neither counts nor is
        // deleted.
        let now = catalog
            .timeline(own)
            .and_then(Timeline::tip)
            .map(|tip| tip.time);
        let has_no_snapshot = |id| {
            catalog
                .timeline(id)
                .is_some_and(|it| it.snapshots.is_empty())
        };
        let mut lineage: Vec<_> = lineage(catalog, own).into_iter().cloned().collect();
        for timeline in &mut lineage {
            timeline
                .snapshots
                .retain(|it| now.is_none_or(|now| !is_from_future(it, now)));
        }
        lineage.retain(|it| !it.snapshots.is_empty() || it.id != own && has_no_snapshot(it.id));
        let snapshots = lineage.iter().flat_map(|timeline| &timeline.snapshots);
        let times = snapshots.filter(|it| !it.is_kept).map(|it| it.time);
        let times = Vec::from_iter(times);
        let retained = self.periods(&times);
        let snapshots = lineage.iter().flat_map(|timeline| &timeline.snapshots);
        let hours: BTreeSet<_> = snapshots.clone().map(|it| hour(it.time)).collect();
        let oldest = hours.into_iter().rev().take(self.hours).min();
        // The recovery window begins with the oldest retained hour.
        let window = oldest.and_then(|hour| Timestamp::from_second(hour * 3600).ok());
        let Some(window) = window.or(snapshots.map(|it| it.time).max()) else {
            return Vec::new();
        };
        let long_window = self.long_window(&lineage, now);
        let mut obsolete = Vec::new();
        for timeline in &lineage {
            let mut needed = window_snapshots(timeline, window, timeline.id == own);
            if let Some(begins) = long_window {
                needed.extend(window_snapshots(timeline, begins, timeline.id == own));
                needed.extend(daily_snapshots(timeline, begins));
            }
            let window = long_window.map_or(window, |begins| begins.min(window));
            // While archivers use different keys, each key alone must restore the latest state.
            for period in timeline
                .key_periods()
                .iter()
                .filter(|it| timeline.id == own && timeline.is_current(it))
            {
                needed.extend(
                    timeline
                        .snapshots
                        .iter()
                        .rfind(|it| it.keys == Some(period.keys)),
                );
            }
            let base = needed.iter().map(|snapshot| snapshot.index).min();
            needed.extend(timeline.snapshots.last());
            let bounding = timeline.doubts().filter_map(|it| it.snapshot);
            needed.extend(bounding.filter(|it| base.is_some_and(|base| it.index > base)));
            for (period, numbers) in &retained {
                for number in numbers {
                    let mut snapshots = timeline.snapshots.iter();
                    needed.extend(snapshots.rfind(|it| !it.is_kept && period(it.time) == *number));
                }
            }
            if is_mutated(Mutation::RetainAcrossTimelines) && timeline.id != own {
                needed.clear();
            }
            let proofs = fork_proofs(catalog, timeline);
            // A verification needs the log file with the hash of the latest snapshot.
            let verified = timeline.snapshots.last().filter(|_| timeline.id == own);
            let is_needed = |name: &Name| match name {
                _ if proofs.contains(name) => true,
                Name::Snapshot(snapshot) => snapshot.is_kept || needed.contains(&snapshot),
                Name::Log(log) if verified.is_some_and(|it| log.may_have_hash_of(it)) => true,
                // A log file that ends at the base snapshot shows until when the cluster kept the
                // state of that snapshot.
                Name::Log(log) => base.is_some_and(|base| {
                    log.last_index > base || log.last_index == base && log.time >= window
                }),
                Name::Link(_) => true,
            };
            let snapshots = timeline.snapshots.iter().copied().map(Name::Snapshot);
            // The last log file records the highest revision, and where an archiver resumes.
            let tip = timeline.tip();
            let logs = timeline.logs.iter();
            let logs = logs.filter(|log| Some(**log) != tip);
            let files = snapshots.chain(logs.copied().map(Name::Log));
            let is_expired = |name: &&Name| match name {
                Name::Snapshot(it) => !it.is_kept && base.is_some_and(|base| it.index < base),
                Name::Log(it) => base.is_some_and(|base| it.last_index < base),
                Name::Link(_) => false,
            };
            let corrupt = timeline.unusable.iter().filter(is_expired).copied();
            let files = files.filter(|name| !is_needed(name)).chain(corrupt);
            obsolete.extend(files.map(|name| name.to_string()));
        }
        let logged = logged_hours(&lineage, now);
        let has_expired = |it: &Timeline| {
            it.ends()
                .is_some_and(|end| self.is_used_up(end, &times, &logged))
        };
        let expired = expired_files(catalog, own, has_expired);
        obsolete.extend(expired.iter().map(Name::to_string));
        let mut listed = HashSet::new();
        obsolete.retain(|name| listed.insert(name.clone()));
        obsolete
    }
}

impl Timeline {
    /// The timelines that it links to, and that had ended by then. One that continued is another
    /// cluster's, such as the original of a restored copy.
    pub(super) fn ended_predecessors<'a>(
        &self,
        catalog: &'a Catalog,
    ) -> impl Iterator<Item = (&LinkName, &'a Self)> {
        let linked = self.links.iter();
        let linked = linked.filter_map(|link| Some((link, catalog.timeline(link.to)?)));
        linked.filter(|(link, earlier)| earlier.followed_until() <= Some(link.time))
    }
}

/// The log file or, failing that, the snapshot after the end of each parallel timeline. It shows
/// whether that is the same history.
fn fork_proofs(catalog: &Catalog, timeline: &Timeline) -> Vec<Name> {
    let is_parallel = |other: &&Timeline| {
        other.id != timeline.id
            && other
                .id
                .may_be_of(timeline.id.cluster_id, timeline.id.restore_id)
            && timeline.followed_until() > other.begins().or(other.ends())
    };
    let ends = catalog
        .timelines
        .iter()
        .filter(is_parallel)
        .map(Timeline::last_index);
    let continuing = |end: u64| {
        let log = timeline
            .logs
            .iter()
            .find(|it| (it.first_index..=it.last_index).contains(&(end + 1)));
        let snapshot = || {
            timeline
                .snapshots
                .iter()
                .find(|it| it.index >= end && end < timeline.last_index())
        };
        log.copied()
            .map(Name::Log)
            .or_else(|| snapshot().copied().map(Name::Snapshot))
    };
    ends.filter_map(continuing).collect()
}

/// The timelines that an archiver prunes.
fn lineage(catalog: &Catalog, own: TimelineId) -> Vec<&Timeline> {
    let mut lineage = Vec::from_iter(catalog.timeline(own));
    let mut next = 0;
    while let Some(&later) = lineage.get(next) {
        next += 1;
        for (_, earlier) in later.ended_predecessors(catalog) {
            let is_new = lineage.iter().all(|it| it.id != earlier.id);
            if earlier.id.cluster_id == own.cluster_id && is_new {
                lineage.push(earlier);
            }
        }
    }
    // Only the operator knows which files of two mixed histories matter.
    lineage.retain(|timeline| timeline.conflict.is_none() && !timeline.is_mixed());
    lineage
}

/// The snapshots from which all of a timeline's points from `window` on can be restored.
fn window_snapshots(timeline: &Timeline, window: Timestamp, is_own: bool) -> Vec<&SnapshotName> {
    let snapshots = &timeline.snapshots;
    if !is_own && timeline.ends() < Some(window) {
        return Vec::new();
    }
    // After a clock was set back, a later snapshot has an earlier time.
    let first = snapshots.iter().position(|it| it.time >= window);
    let first = match first.unwrap_or(snapshots.len()) {
        at if snapshots.get(at).is_some_and(|it| it.time == window) => at,
        at => at.saturating_sub(1),
    };
    let mut needed: Vec<&SnapshotName> = Vec::new();
    let mut reach = 0;
    for snapshot in &snapshots[first..] {
        // One after a gap, or one whose time is earlier than that of those before it.
        if snapshot.index > reach || needed.last().is_none_or(|last| snapshot.time < last.time) {
            reach = timeline.reach(snapshot);
            needed.push(snapshot);
        }
    }
    needed
}

/// The snapshots from `window` on that keep a replay within a day, and within one set of keys.
fn daily_snapshots(timeline: &Timeline, window: Timestamp) -> Vec<&SnapshotName> {
    let mut daily = BTreeMap::new();
    let mut keys = Vec::new();
    let mut needed = Vec::new();
    for snapshot in &timeline.snapshots {
        let has_new_keys = !keys.contains(&snapshot.keys);
        keys.extend(has_new_keys.then_some(snapshot.keys));
        if snapshot.time >= window {
            daily.insert(day(snapshot.time), snapshot);
            needed.extend(has_new_keys.then_some(snapshot));
        }
    }
    needed.extend(daily.into_values());
    needed
}

/// The hours up to `now` that have a log file.
pub(super) fn logged_hours<'a>(
    timelines: impl IntoIterator<Item = &'a Timeline>,
    now: Option<Timestamp>,
) -> BTreeSet<i64> {
    let logs = timelines.into_iter().flat_map(|it| &it.logs);
    let past = logs.filter(|log| now.is_none_or(|now| log.time <= now));
    past.map(|log| hour(log.time)).collect()
}

fn hour(time: Timestamp) -> i64 {
    time.as_second() / 3600
}

pub(super) fn day(time: Timestamp) -> i64 {
    time.as_second() / 86_400
}

fn week(time: Timestamp) -> i64 {
    let week = time.to_zoned_datetime(TimeZone::UTC).date().iso_week_date();
    100 * i64::from(week.year()) + i64::from(week.week())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const KEEP: Retention = Retention {
        hours: 3,
        days: 2,
        weeks: 2,
        window_hours: 0,
    };

    pub(crate) fn own() -> TimelineId {
        TimelineId::parse("a-0").unwrap()
    }

    /// A snapshot for every half hour, each followed by ten entries.
    pub(crate) fn archive(hours: impl Iterator<Item = u64>) -> Vec<(String, u64)> {
        let begin: Timestamp = "2026-12-01T00:00:00Z".parse().unwrap();
        let mut files = Vec::new();
        for half in hours.flat_map(|hour| [2 * hour, 2 * hour + 1]) {
            let time = |seconds: u64| {
                let at = begin.as_second() + (half * 1800 + seconds) as i64;
                let at = Timestamp::from_second(at).unwrap();
                at.strftime("%Y%m%dT%H%M%SZ").to_string()
            };
            let index = 10 * half;
            files.push(format!("a-0/etcd-{}-rev{index}-entry{index}.db", time(0)));
            let (first, last) = (index + 1, index + 10);
            files.push(format!(
                "a-0/etcd-{}-entries{first}-{last}.log.gz",
                time(60)
            ));
        }
        files.into_iter().map(|path| (path, 9)).collect()
    }

    pub(crate) fn left(files: &[(String, u64)], keep: Retention) -> Catalog {
        let obsolete = keep.obsolete(&Catalog::new(files.iter().cloned()), own());
        let left = files.iter().filter(|(path, _)| !obsolete.contains(path));
        Catalog::new(left.cloned())
    }

    #[test]
    fn retention_keeps_whole_hours_and_a_snapshot_per_older_day_and_week() {
        let left = left(&archive(0..24 * 20), KEEP);
        let [timeline] = &left.timelines[..] else {
            panic!("{left:?}")
        };
        let times: Vec<_> = timeline
            .snapshots
            .iter()
            .map(|it| it.time.to_string())
            .collect();
        assert_eq!(
            times,
            [
                "2026-12-13T23:30:00Z", // the last of its week
                "2026-12-19T23:30:00Z", // the last of its day
                "2026-12-20T21:00:00Z", // the log begins here
                "2026-12-20T21:30:00Z",
                "2026-12-20T22:30:00Z",
                "2026-12-20T23:30:00Z",
            ]
        );
        let windows = timeline.windows();
        let first_whole = &windows[2];
        assert_eq!(first_whole.first, timeline.snapshots[2]);
        assert_eq!(first_whole.last_index, 10 * (48 * 20));
        assert_eq!(timeline.logs.len(), 6);
    }

    #[test]
    fn the_file_with_the_hash_of_the_latest_snapshot_stays() {
        let files = [
            "a-0/etcd-20261201T100000Z-entries1-5.log.gz",
            "a-0/etcd-20261201T100001Z-rev5-entry5.db",
            "a-0/etcd-20261201T100008Z-entries6-7.log.gz",
        ];
        let none = Retention {
            hours: 0,
            days: 0,
            weeks: 0,
            window_hours: 0,
        };
        let rest = left(&files.map(|path| (path.to_owned(), 9)), none);
        assert_eq!(rest.timelines[0].logs.len(), 2);
    }

    #[test]
    fn time_alone_deletes_nothing_and_the_last_good_snapshot_stays() {
        let files = archive(0..2);
        let none = Retention {
            hours: 0,
            days: 1,
            weeks: 0,
            window_hours: 0,
        };
        let rest = left(&files, none);
        assert_eq!(rest.timelines[0].windows().len(), 1);
        assert_eq!(
            (
                rest.timelines[0].snapshots.len(),
                rest.timelines[0].logs.len()
            ),
            (1, 2),
            "one log file may have the snapshot's hash, and one follows it"
        );
        // Three hours, two days and two weeks that have one. Each of these hours begins after a
        // gap.
        let files = archive((0..20).map(|number| number * 500));
        assert_eq!(left(&files, KEEP).timelines[0].snapshots.len(), 6);
        // A second snapshot within the first hour.
        assert_eq!(left(&archive(0..1), KEEP).timelines[0].snapshots.len(), 2);
        assert!(KEEP.obsolete(&Catalog::default(), own()).is_empty());
    }

    #[test]
    fn kept_snapshots_are_exempt_from_retention() {
        let mut files = archive(0..100);
        let kept = |files: &mut Vec<(String, u64)>, at: usize| {
            files[at].0 = files[at].0.replace(".db", "-kept.db");
        };
        kept(&mut files, 0);
        assert!(left(&files, KEEP).timelines[0].snapshots[0].is_kept);
        // It does not take the place of another.
        let mut files = archive(0..1);
        kept(&mut files, 2);
        assert_eq!(left(&files, KEEP).timelines[0].windows()[0].first.index, 0);
    }

    #[test]
    fn an_ancestor_expires_down_to_its_last_snapshot_and_no_other_timeline_is_touched() {
        let of = |timeline: &str, hours| {
            let files = archive(hours).into_iter();
            files
                .map(|(path, bytes)| (path.replace("a-0", timeline), bytes))
                .collect::<Vec<_>>()
        };
        let mut files = archive(1000..1400);
        for (timeline, hours) in [
            ("a-1", 0..100),
            ("a-2", 0..100),
            ("b-0", 0..100),
            ("a-3", 0..1100),
        ] {
            files.extend(of(timeline, hours));
        }
        for linked in ["a-1", "b-0", "a-3"] {
            files.push((
                format!("a-0/etcd-20270111T160000Z-replaces-{linked}.txt"),
                9,
            ));
        }
        let left = left(&files, KEEP);
        let count = |id| {
            let timeline = left.timeline(TimelineId::parse(id).unwrap()).unwrap();
            (timeline.snapshots.len(), timeline.logs.len())
        };
        assert_eq!(count("a-1"), (1, 1));
        assert_eq!([count("a-2"), count("b-0")], [(200, 200); 2]);
        assert_eq!(count("a-3"), (2200, 2200));
    }

    #[test]
    fn the_log_file_after_the_end_of_a_parallel_timeline_stays() {
        let mut files = archive(0..100);
        files.extend(
            archive(2..3)
                .into_iter()
                .map(|(path, bytes)| (path.replace("a-0", "a-0-t1.00000001"), bytes)),
        );
        assert_eq!(
            left(&files, KEEP).timeline(own()).unwrap().logs[0].first_index,
            61
        );
    }

    #[test]
    fn a_future_snapshot_does_not_count_toward_retention() {
        let mut files = archive(0..10);
        let before = KEEP.obsolete(&Catalog::new(files.clone()), own());
        files.push((
            "a-0/etcd-20280101T000000Z-rev15-entry15-00000000000000ab-9b.db".to_owned(),
            9,
        ));
        assert_eq!(KEEP.obsolete(&Catalog::new(files), own()), before);
    }

    #[test]
    fn a_window_is_shorter_than_as_many_hourly_snapshots() {
        let hourly = Retention {
            hours: 720,
            ..Retention::DEFAULT
        };
        let window = Retention {
            window_hours: 720,
            ..Retention::DEFAULT
        };
        assert_eq!(
            [window.longest(hourly), hourly.shortest(window)],
            [hourly, window]
        );
    }
}
