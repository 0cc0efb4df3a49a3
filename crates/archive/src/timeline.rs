//! The files of one timeline, and the recovery points derived from their names.
//!
//! Log files may overlap and leave gaps. A recovery window is a snapshot and the files that adjoin
//! it without a gap. Unusable files belong to no window, but count for the last index and the
//! highest revision, so that damage never makes an earlier state look like the latest.

use std::sync::Arc;

use jiff::Timestamp;

use super::file_error::{FileError, UnreadableFile};
use super::key_id::KeySet;
use super::name::{LinkName, LogName, Name, SnapshotName, TimelineId};

/// By how much two archivers' snapshots may be out of order: their members lag, and their downloads
/// take time.
const LAG_SECONDS_MAX: i64 = 10;

/// A snapshot that is dated this much after the present got its time from a wrong clock.
const FUTURE_SECONDS_MIN: i64 = 600;

/// A running archiver writes a file every few seconds.
const CURRENT_SECONDS_MAX: i64 = 60;

pub(super) fn is_from_future(snapshot: &SnapshotName, now: Timestamp) -> bool {
    snapshot.proof.is_some() && snapshot.time.as_second() > now.as_second() + FUTURE_SECONDS_MIN
}

/// The files of one linear history.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    pub id: TimelineId,
    /// The size of its files.
    pub bytes: u64,
    /// The snapshots, sorted by index.
    pub snapshots: Vec<SnapshotName>,
    /// The log files, sorted by first index. Those of several archivers may overlap.
    pub logs: Vec<LogName>,
    pub links: Vec<LinkName>,
    /// Snapshots and log files that cannot be used, but show how far the history went.
    pub unusable: Vec<Name>,
    /// After this entry, two clusters wrote different ones.
    pub conflict: Option<u64>,
    /// Entries at which the files of two archivers were not compared, each with the error about the
    /// missing key.
    pub unchecked: Vec<(u64, Arc<FileError>)>,
    /// After this entry, a file that could not be fetched may show a conflict; with its error.
    pub unreadable: Option<(u64, UnreadableFile)>,
}

/// The times of the first and the last file with a set of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPeriod {
    pub keys: KeySet,
    pub from: Timestamp,
    pub to: Timestamp,
}

/// Recovery points without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryWindow {
    pub first: SnapshotName,
    /// The first time that can be restored.
    pub first_time: Timestamp,
    /// The last entry.
    pub last_index: u64,
    /// The last time that can be restored.
    pub last_time: Timestamp,
    /// Between `last_time` and this time, only revisions can be restored.
    pub logged_until: Timestamp,
    /// Between these times, ends excluded, only revisions can be restored. In order.
    pub uncertain: Vec<(Timestamp, Timestamp)>,
}

/// What to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Latest,
    /// The state after the change with this revision.
    Revision(i64),
    /// The state with every change that was made by then, and no other.
    Time(Timestamp),
    /// The state after this entry.
    Index(u64),
}

impl Target {
    /// Whether the target may be reached from a snapshot.
    pub(super) fn is_after(self, snapshot: &SnapshotName) -> bool {
        match self {
            Self::Latest => true,
            Self::Revision(revision) => snapshot.revision <= revision,
            Self::Time(time) => snapshot.time <= time,
            Self::Index(index) => snapshot.index <= index,
        }
    }
}

impl Timeline {
    pub(super) fn sort(&mut self) {
        self.snapshots.sort_by_key(|it| (it.index, it.time));
        self.logs
            .sort_by_key(|it| (it.first_index, it.last_index, it.time));
    }

    /// The timeline it forked from, with the last entry and revision that both are known to share.
    pub fn parent(&self) -> Option<(TimelineId, u64, i64)> {
        let mut links = self.links.iter();
        links.find_map(|link| link.fork.map(|fork| (link.to, fork.0, fork.1)))
    }

    /// Upstream's restore leaves no ID, but a cluster that was not restored needs an entry for each
    /// revision.
    pub(super) fn is_restored(&self) -> bool {
        let mut snapshots = self.snapshots.iter();
        self.id.restore_id.is_of_snapshot()
            || snapshots.any(|it| it.revision.unsigned_abs() > it.index.saturating_add(1))
    }

    fn all_snapshots(&self) -> impl Iterator<Item = &SnapshotName> {
        let unusable = self.unusable.iter().filter_map(|name| match name {
            Name::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        });
        self.snapshots.iter().chain(unusable)
    }

    pub(super) fn all_logs(&self) -> impl Iterator<Item = &LogName> {
        let unusable = self.unusable.iter().filter_map(|name| match name {
            Name::Log(log) => Some(log),
            _ => None,
        });
        self.logs.iter().chain(unusable)
    }

    /// Whether its archiver has never read an entry, as when an upstream member's WAL is unusable.
    pub fn is_snapshot_only(&self) -> bool {
        let is_bare = |log: &LogName| log.is_idle() && log.proof.is_some_and(|it| it.anchor == 0);
        !self.logs.is_empty() && self.logs.iter().all(is_bare)
    }

    /// Whether one of its snapshots has more entries than another timeline had later, or fewer than
    /// that had earlier.
    pub(super) fn contradicts(&self, other: &Self) -> bool {
        self.snapshots.iter().any(|snapshot| {
            // A file with uncertain times is dated before its entries.
            let mut logs = other
                .logs
                .iter()
                .filter(|it| it.proof.is_none_or(|proof| proof.uncertain.is_none()));
            logs.any(|log| {
                let later_by = log.time.as_second() - snapshot.time.as_second();
                later_by > LAG_SECONDS_MAX && log.last_index < snapshot.index
                    || later_by < -LAG_SECONDS_MAX && log.last_index > snapshot.index
            })
        })
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.logs.iter().any(|log| log.keys.is_some())
    }

    /// Which keys its files need, oldest first. Periods overlap while archivers switch to a new
    /// key.
    pub fn key_periods(&self) -> Vec<KeyPeriod> {
        let snapshots = self.snapshots.iter().map(|it| (it.keys, it.time));
        let files = snapshots.chain(self.logs.iter().map(|it| (it.keys, it.time)));
        let mut periods: Vec<KeyPeriod> = Vec::new();
        for (keys, time) in files.filter_map(|(keys, time)| Some((keys?, time))) {
            match periods.iter_mut().find(|it| it.keys == keys) {
                Some(it) => (it.from, it.to) = (it.from.min(time), it.to.max(time)),
                None => periods.push(KeyPeriod {
                    keys,
                    from: time,
                    to: time,
                }),
            }
        }
        periods.sort_by_key(|it| (it.from, it.to));
        periods
    }

    /// Whether an archiver still wrote with these keys when the timeline ended.
    pub fn is_current(&self, period: &KeyPeriod) -> bool {
        let Some(until) = self.followed_until() else {
            return true;
        };
        let snapshots = self
            .snapshots
            .iter()
            .filter(|it| !is_from_future(it, until));
        let logs = self.logs.iter().map(|it| (it.keys, it.time));
        let mut files = logs.chain(snapshots.map(|it| (it.keys, it.time)));
        files.any(|(keys, time)| {
            keys == Some(period.keys) && until.as_second() - time.as_second() <= CURRENT_SECONDS_MAX
        })
    }

    /// This timeline with only the files whose keys are accepted; `None`: all are. The others still
    /// show how far the history went.
    pub(super) fn restricted(&self, accepts: impl Fn(Option<KeySet>) -> bool) -> Option<Self> {
        let mut timeline = self.clone();
        let snapshots = timeline.snapshots.extract_if(.., |it| !accepts(it.keys));
        let logs = timeline.logs.extract_if(.., |it| !accepts(it.keys));
        timeline
            .unusable
            .extend(snapshots.map(Name::Snapshot).chain(logs.map(Name::Log)));
        (timeline.unusable.len() > self.unusable.len()).then_some(timeline)
    }

    /// The last entry that the log leads to from a snapshot.
    pub(super) fn reach(&self, snapshot: &SnapshotName) -> u64 {
        self.path_after(snapshot.index)
            .last()
            .map_or(snapshot.index, |log| log.last_index)
    }

    /// The time of its first snapshot.
    pub(super) fn begins(&self) -> Option<Timestamp> {
        self.all_snapshots().map(|it| it.time).min()
    }

    /// Until when its log shows that it was the cluster's history.
    pub(super) fn followed_until(&self) -> Option<Timestamp> {
        self.all_logs().map(|it| it.time).max()
    }

    /// The time of its last file.
    pub fn ends(&self) -> Option<Timestamp> {
        let snapshots = self.all_snapshots().map(|it| it.time);
        snapshots.chain(self.followed_until()).max()
    }

    /// The last entry that is known to have existed.
    pub fn last_index(&self) -> u64 {
        let snapshots = self.all_snapshots().map(|it| it.index);
        let logs = self.all_logs().map(|it| it.last_index);
        snapshots.chain(logs).max().unwrap_or(0)
    }

    /// No archived change has a higher revision.
    pub fn highest_revision(&self) -> i64 {
        let snapshots = self.all_snapshots().map(|it| (it.index, it.revision));
        let logs = self.all_logs();
        let logs = logs.filter_map(|it| Some((it.last_index, it.proof?.revision)));
        let (index, revision) = snapshots.chain(logs).max().unwrap_or_default();
        // Log files of format 1 name no revision, and each entry may have added one.
        let at_end = revision.saturating_add_unsigned(self.last_index() - index);
        let snapshots = self.all_snapshots().map(|it| it.revision);
        snapshots.fold(at_end, i64::max)
    }

    /// No change up to an entry has a higher revision.
    pub(super) fn highest_revision_at(&self, index: u64) -> i64 {
        let snapshots = self.snapshots.iter().map(|it| (it.index, it.revision));
        let logs = self
            .logs
            .iter()
            .filter_map(|it| Some((it.last_index, it.proof?.revision)));
        let later = snapshots.chain(logs).filter(|(end, _)| *end >= index);
        later
            .map(|(_, revision)| revision)
            .fold(self.highest_revision(), i64::min)
    }

    /// Whether a recovery window has this time.
    pub(super) fn has_time(&self, time: Timestamp) -> bool {
        // Names have whole seconds.
        let covers = |it: &RecoveryWindow| {
            it.first_time <= time && time.as_second() <= it.last_time.as_second()
        };
        self.windows().iter().any(covers) && self.uncertainty_at(time).is_none()
    }

    /// Whether the names of the files that end by an entry show a change after the target.
    pub(super) fn passes_by(&self, target: Target, index: u64) -> bool {
        let snapshots = self
            .snapshots
            .iter()
            .map(|it| (it.index, it.time, Some(it.revision)));
        let logs = self
            .logs
            .iter()
            .map(|it| (it.last_index, it.time, it.proof.map(|proof| proof.revision)));
        let files = snapshots.chain(logs).filter(|(end, ..)| *end <= index);
        let exceeds = |revision| files.clone().any(|(.., it)| it > Some(revision));
        match target {
            Target::Latest => false,
            Target::Index(entry) => files.clone().any(|(end, ..)| end > entry),
            Target::Revision(revision) => exceeds(revision),
            // A later file shows no change if the cluster was idle.
            Target::Time(target) => {
                let later = files.clone().filter(|(_, time, _)| *time > target);
                later.filter_map(|(.., it)| it).min().is_some_and(exceeds)
            }
        }
    }

    /// The log file that goes furthest.
    pub(super) fn tip(&self) -> Option<LogName> {
        let logs = self.logs.iter();
        logs.max_by_key(|it| (it.last_index, it.time)).copied()
    }

    /// The fewest files that have the entries after `index`, up to the first gap.
    pub(super) fn path_after(&self, mut index: u64) -> Vec<LogName> {
        let mut path = Vec::new();
        let mut logs = self.logs.iter().peekable();
        loop {
            let adjoining = std::iter::from_fn(|| logs.next_if(|log| log.first_index <= index + 1));
            let longest = adjoining.max_by_key(|log| log.last_index);
            let Some(log) = longest.filter(|log| log.last_index > index) else {
                return path;
            };
            index = log.last_index;
            path.push(*log);
        }
    }

    /// The snapshots to try for a target, the best first. One with an index only counts if it
    /// reaches the target before that entry.
    pub(super) fn bases(&self, target: Target) -> Vec<(&SnapshotName, Option<u64>)> {
        let snapshots = self.snapshots.iter().filter(|it| target.is_after(it));
        let mut bases = Vec::new();
        // A snapshot of the target's revision may have later changes without a revision, such as
        // those of roles. Earlier files are preferred only if they need no other key.
        if let Some(latest) = snapshots.clone().next_back()
            && target == Target::Revision(latest.revision)
        {
            let is_alike =
                |it: &&SnapshotName| (it.revision, it.keys) == (latest.revision, latest.keys);
            let first = snapshots.clone().find(is_alike).unwrap_or(latest);
            let leads_there = |older: &&SnapshotName| {
                let mut path = self.path_after(older.index).into_iter();
                let end = path.find(|log| log.keys != first.keys || log.last_index >= first.index);
                older.keys == first.keys && end.is_some_and(|log| log.keys == first.keys)
            };
            let older = snapshots.clone().rfind(|it| it.revision < first.revision);
            bases.extend(older.filter(leads_there).map(|it| (it, Some(first.index))));
            bases.extend((first != latest).then_some((first, None)));
        }
        bases.extend(snapshots.rev().map(|it| (it, None)));
        bases
    }

    /// What can be restored, oldest first.
    pub fn windows(&self) -> Vec<RecoveryWindow> {
        let mut windows: Vec<RecoveryWindow> = Vec::new();
        let unknown = self.unknown_times();
        for &first in &self.snapshots {
            let before = windows.last();
            if before.is_none_or(|before| before.last_index < first.index) {
                windows.push(self.stretch_from(first, &unknown));
            }
        }
        windows
    }

    /// What a restore accepts.
    pub fn offered(&self) -> Vec<RecoveryWindow> {
        if self.is_mixed() {
            Vec::new()
        } else {
            self.windows()
        }
    }

    fn stretch_from(
        &self,
        first: SnapshotName,
        unknown: &[(Timestamp, Timestamp)],
    ) -> RecoveryWindow {
        let path = self.path_after(first.index);
        let last_index = path.last().map_or(first.index, |log| log.last_index);
        // The files that a restore relies on.
        let at_end = self.logs.iter().filter(|log| log.last_index == last_index);
        let logs = path.iter().chain(at_end);
        // A wrong clock may have dated the first snapshot later than others.
        let snapshots = self
            .snapshots
            .iter()
            .filter(|it| (first.index..=last_index).contains(&it.index));
        let first_time = snapshots.map(|it| it.time).fold(first.time, Ord::min);
        let logged_until = logs.map(|log| log.time).fold(first_time, Ord::max);
        let mut last_time = logged_until;
        let later = unknown.iter().filter(|(_, to)| *to > first_time);
        let mut uncertain = Vec::from_iter(later.map(|&(from, to)| (from.max(first_time), to)));
        while let Some((from, _)) = uncertain.pop_if(|(_, to)| *to > last_time) {
            last_time = last_time.min(from);
        }
        RecoveryWindow {
            first,
            first_time,
            last_index,
            last_time,
            logged_until,
            uncertain,
        }
    }

    /// Whether snapshots of format 1 show that it mixes two histories: a later one has fewer
    /// entries.
    pub fn is_mixed(&self) -> bool {
        let is_reversed = |pair: &[SnapshotName]| {
            let is_unproved = pair.iter().all(|snapshot| snapshot.proof.is_none());
            let is_older = pair[0].time.as_second() > pair[1].time.as_second() + LAG_SECONDS_MAX;
            is_unproved && (is_older || pair[0].revision > pair[1].revision)
        };
        self.snapshots.windows(2).any(is_reversed)
    }
}

#[cfg(test)]
mod tests {
    use crate::Catalog;

    #[test]
    fn a_snapshot_from_the_future_does_not_keep_its_key_current() {
        let names = [
            "20270710T122203Z-rev679-entry1029-4d97eb1d6aafc2e4-400b-k56ff004a.2fd03687.db.age",
            "20270709T053729Z-rev691-entry1047-0bbae7b59475fe7e-400b-k444d63bf.b8acd601.db.age",
            "20270709T053729Z-entries1048-1047-rev691-anchor1047-0bbae7b59475fe7e-0bbae7b59475fe7e-400b-k444d63bf.b8acd601.log.gz.age",
        ];
        let files = names.map(|it| (format!("a-0-t1.84d118eb/etcd-{it}"), 400));
        let timeline = &Catalog::new(files).timelines[0];
        let periods = timeline.key_periods();
        let current = periods.iter().map(|it| timeline.is_current(it));
        assert_eq!(Vec::from_iter(current), [true, false]);
    }
}
