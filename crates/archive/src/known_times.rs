//! Which times of a timeline can be restored: the one rule for listings, checks and replays.
//!
//! A log file's name has the period in which its archiver cannot tell which changes had been made.
//! A time in that period is still known if the files of other archivers lead there without any file
//! that doubts it. A replay to that time then reads only those files.

use jiff::Timestamp;

use super::name::{LogName, Name, SnapshotName};
use super::timeline::Timeline;

/// An archiver's own files can be dated this far inside its period, because names are rounded.
const EDGE_SECONDS: i64 = 3;
/// A running archiver need not close a file within a period of this length, apart from its edges.
const SHORT_SECONDS: i64 = 15;

/// A period, ends excluded, about which one archiver is uncertain.
#[derive(Clone, Copy)]
pub(super) struct Doubt<'a> {
    pub(super) from: Timestamp,
    pub(super) to: Timestamp,
    /// The snapshot that ends it early.
    pub(super) snapshot: Option<&'a SnapshotName>,
    /// `None`: the clocks were set back, so unmarked earlier files have these times too.
    log: Option<&'a LogName>,
}

impl Doubt<'_> {
    pub(super) fn contains(&self, time: Timestamp) -> bool {
        self.from < time && time < self.to
    }

    /// Whether another archiver may have been running. Otherwise the files before and after a step
    /// of the clock would seem to cover the times that it has skipped. `certain`: the sorted times
    /// of the files without a doubt.
    fn may_be_observed(&self, certain: &[i64]) -> bool {
        let [from, to] = [self.from, self.to].map(Timestamp::as_second);
        let next = certain.get(certain.partition_point(|it| *it < from + EDGE_SECONDS));
        self.log.is_some_and(|log| {
            next.is_some_and(|it| *it <= to - EDGE_SECONDS)
                || to - from <= SHORT_SECONDS && !log.is_idle()
        })
    }
}

impl Timeline {
    pub(super) fn doubts(&self) -> impl Iterator<Item = Doubt<'_>> {
        let logs = self.all_logs().filter_map(|log| Some((log, log.proof?)));
        let doubts = logs.flat_map(|(log, proof)| {
            let uncertain = proof.uncertain.map(|(from, to)| {
                // Such a snapshot has all of these changes, so they were made by then.
                let snapshots = self.snapshots.iter();
                let later = snapshots.filter(|it| it.index >= log.last_index && it.time < to);
                let snapshot = later.min_by_key(|it| it.time);
                Doubt {
                    from,
                    to: snapshot.map_or(to, |it| it.time),
                    snapshot,
                    log: Some(log),
                }
            });
            let repeated = proof.repeated.map(|(from, to)| Doubt {
                from,
                to,
                snapshot: None,
                log: None,
            });
            uncertain.into_iter().chain(repeated)
        });
        doubts.filter(|it| it.from < it.to)
    }

    /// The periods, ends excluded, in which no archiver knows which changes had been made. They are
    /// in order, and do not touch.
    pub(super) fn unknown_times(&self) -> Vec<(Timestamp, Timestamp)> {
        let mut doubts = Vec::from_iter(self.doubts());
        doubts.sort_by_key(|it| it.from);
        let mut edges = Vec::from_iter(doubts.iter().flat_map(|it| [it.from, it.to]));
        edges.sort();
        edges.dedup();
        // After the clocks were set back, an archiver's own files can be dated within its doubt.
        let repeated = Vec::from_iter(doubts.iter().filter(|it| it.log.is_none()));
        let is_certain = |log: &&LogName| {
            log.proof.is_some_and(|it| it.uncertain.is_none())
                && !repeated
                    .iter()
                    .any(|it| (it.from..=it.to).contains(&log.time))
        };
        let certain = self.logs.iter().filter(is_certain);
        let mut certain = Vec::from_iter(certain.map(|it| it.time.as_second()));
        certain.sort();
        let furthest = Vec::from_iter(self.logs.iter().scan(0, |furthest, log| {
            *furthest = log.last_index.max(*furthest);
            Some(*furthest)
        }));

        let mut later = doubts.into_iter().peekable();
        let mut open: Vec<Doubt<'_>> = Vec::new();
        let mut unknown: Vec<(Timestamp, Timestamp)> = Vec::new();
        for (&from, &to) in edges.iter().zip(edges.iter().skip(1)) {
            open.retain(|it| it.to > from);
            open.extend(std::iter::from_fn(|| later.next_if(|it| it.from <= from)));
            if open.is_empty() {
                continue;
            }
            let known = if open.iter().all(|it| it.may_be_observed(&certain)) {
                self.time_reached_without(&open, &furthest, to).max(from)
            } else {
                from
            };
            match unknown.last_mut() {
                _ if known >= to => {}
                Some(before) if before.1 >= known => before.1 = to,
                _ => unknown.push((known, to)),
            }
        }
        unknown
    }

    /// How far the log leads without the files of these doubts, but no further than is needed for
    /// `until`. `furthest`: for each log file, the last entry of it and those before it.
    fn time_reached_without(
        &self,
        doubts: &[Doubt<'_>],
        furthest: &[u64],
        until: Timestamp,
    ) -> Timestamp {
        let avoided = doubts.iter().filter_map(|it| it.log);
        let before = avoided.clone().map(|it| it.first_index - 1).min();
        let mut index = before.unwrap_or(0);
        let mut reached = Timestamp::UNIX_EPOCH;
        for log in &self.logs[furthest.partition_point(|last| *last < index)..] {
            if log.first_index > index + 1 || reached >= until {
                break;
            }
            if log.proof.is_some() && avoided.clone().all(|it| it != log) {
                index = index.max(log.last_index);
                reached = reached.max(log.time);
            }
        }
        reached
    }

    /// The unknown period that contains a time.
    pub(super) fn uncertainty_at(&self, time: Timestamp) -> Option<(Timestamp, Timestamp)> {
        let mut periods = self.unknown_times().into_iter();
        periods.find(|(from, to)| *from < time && time < *to)
    }

    /// This timeline without the files that doubt a known time. `None`: nothing is to be left out.
    pub(super) fn knowing(&self, time: Timestamp) -> Option<Self> {
        let doubts = self.doubts().filter(|it| it.contains(time));
        let avoided = Vec::from_iter(doubts.filter_map(|it| it.log));
        if avoided.is_empty() || self.uncertainty_at(time).is_some() {
            return None;
        }
        let mut timeline = self.clone();
        let logs = timeline.logs.extract_if(.., |it| avoided.contains(&&*it));
        // They still show how far the history went.
        timeline.unusable.extend(logs.map(Name::Log));
        Some(timeline)
    }
}
