//! Lists the changes of keys in an archive, without keeping them.
//!
//! Entries contain requests. Only the state machine determines their results and revisions, so the
//! log is replayed. Where it has a gap or a file is unusable, the replay goes on from the next
//! snapshot, and the result says which periods it has covered.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use bytes::Bytes;
use jiff::Timestamp;

use super::clock::{TimeBounds, at_millisecond};
use super::known_revision::RevisionCheck;
use super::log_file::ArchivedEntry;
use super::name::{SnapshotName, TimelineId};
use super::period::{Moment, Period};
use super::reader::{LogReadResult, read};
use super::recovery::{Archive, Replayed};
use super::recovery_error::{RecoveryError, RecoveryFailure};
use super::replay::Replay;
use super::selection::RecoveryOptions;
use super::timeline::{Target, Timeline};
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_base::types::BoxError;
use etcd_core::machine::Command;

/// A change of one key, from any source.
#[derive(Clone, Debug, Default)]
pub struct KeyChange {
    pub revision: i64,
    pub key: Bytes,
    /// `None`: it was deleted.
    pub pair: Option<KeyValueFields>,
    /// `None`: it did not exist, or the query does not need it.
    pub previous: Option<KeyValueFields>,
    /// A bound of 0 is unknown.
    pub time: TimeBounds,
    /// Empty if it is unknown, or without authentication.
    pub user: String,
    /// The lease whose end has deleted it, if that is known.
    pub ended_lease: Option<i64>,
    /// `None`: it is not from an archive.
    pub timeline: Option<TimelineId>,
    /// Whether a restore of the cluster has gone back to an earlier state.
    pub is_discarded: bool,
}

/// Which changes to list.
#[derive(Clone, Copy)]
pub struct ChangeQuery<'a> {
    pub selects: &'a dyn Fn(&[u8]) -> bool,
    pub period: Period,
    pub needs_previous: bool,
}

/// Takes the changes. Those of one key arrive in order.
pub type ChangeSink<'a> = &'a mut dyn FnMut(KeyChange) -> io::Result<()>;

/// A part of the history of which every change was examined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoveredPeriod {
    pub timeline: Option<TimelineId>,
    /// The changes follow this revision.
    pub after_revision: i64,
    pub last_revision: i64,
    /// `None`: unknown.
    pub from: Option<Timestamp>,
    pub to: Option<Timestamp>,
    /// Whether it reaches back to the beginning of the query's period, and on to its end.
    pub has_start: bool,
    pub has_end: bool,
}

impl CoveredPeriod {
    /// Whether it has any part of the query's period. The cluster's own history ends with the
    /// present, so no period is too late for it.
    pub fn overlaps(&self, period: Period) -> bool {
        let is_later = match period.until {
            None => false,
            Some(Moment::Revision(last)) => last <= self.after_revision,
            Some(Moment::Time(until)) => Some(at_millisecond(until)) < self.from,
        };
        let is_earlier = match period.since {
            None => false,
            Some(Moment::Revision(first)) => self.last_revision < first,
            Some(Moment::Time(since)) => self.to.is_some_and(|to| to < at_millisecond(since)),
        };
        (self.has_start || !is_later) && (self.timeline.is_none() && self.has_end || !is_earlier)
    }
}

/// What a list of changes is based on.
#[derive(Debug, Default)]
pub struct ChangeCoverage {
    pub periods: Vec<CoveredPeriod>,
    /// Snapshots that no log follows, as after it has expired.
    pub snapshots: Vec<SnapshotName>,
    /// Why changes are missing that the archive should have.
    pub fault: Option<String>,
    /// The times, around an end of the query's period, of which the archiver was not sure.
    pub uncertain: Option<(Timestamp, Timestamp)>,
}

#[derive(Debug, thiserror::Error)]
pub enum ChangesError {
    #[error(transparent)]
    Sink(#[from] io::Error),
    #[error(transparent)]
    Archive(#[from] RecoveryError),
}

impl From<RecoveryFailure> for ChangesError {
    fn from(failure: RecoveryFailure) -> Self {
        Self::Archive(failure.into())
    }
}

/// A state that tells what each entry has changed.
pub trait ListsChanges: Replayed {
    /// Applies the next entry, and returns its changes of the selected keys.
    fn changes_of(
        &mut self,
        archived: ArchivedEntry,
        query: &ChangeQuery<'_>,
    ) -> Result<Vec<KeyChange>, BoxError>;
}

impl ListsChanges for Replay {
    fn changes_of(
        &mut self,
        archived: ArchivedEntry,
        query: &ChangeQuery<'_>,
    ) -> Result<Vec<KeyChange>, BoxError> {
        let (time, request) = (archived.shown_time(), archived.request.as_ref());
        let user = request.map_or("", |it| it.author()).to_owned();
        let ended_lease = request.and_then(|request| match &request.command {
            Command::LeaseRevoke(revoke) => Some(revoke.id),
            _ => None,
        });
        let applied = self.apply(archived)?;
        let changes = applied.changes.iter().flat_map(|changes| changes.iter());
        let (mut found, mut view) = (Vec::new(), None);
        for change in changes.filter(|it| (query.selects)(&it.row.key)) {
            let (key, revision) = (&change.row.key, change.row.revision.main);
            let previous = if query.needs_previous && change.previous.is_some() {
                let view = view.get_or_insert_with(|| self.view().mvcc);
                view.get(key, revision - 1)?.map(KeyValue::into_fields)
            } else {
                None
            };
            let pair = || KeyValue::from_encoded(change.record.clone()).into_fields();
            found.push(KeyChange {
                revision,
                key: key.clone(),
                pair: (!change.row.tombstone).then(pair),
                previous,
                time,
                user: user.clone(),
                ended_lease,
                timeline: None,
                is_discarded: false,
            });
        }
        Ok(found)
    }
}

impl Archive {
    /// The timeline that has a target. Needs the directory for itself.
    pub async fn timeline_of(
        &self,
        target: Target,
        selector: Option<String>,
        scratch: &Path,
    ) -> Result<&Timeline, RecoveryError> {
        let wanted = RecoveryOptions {
            target,
            selector,
            accepts_earlier: false,
        };
        Ok(self.timelines_of(&wanted, scratch).await?[0])
    }

    /// Passes the changes in these timelines to the sink. Needs the directory for itself.
    pub async fn changes<S: ListsChanges>(
        &self,
        timelines: &[&Timeline],
        query: ChangeQuery<'_>,
        scratch: &Path,
        sink: ChangeSink<'_>,
    ) -> Result<ChangeCoverage, ChangesError> {
        if let Some((_, file)) = timelines.iter().find_map(|it| it.unreadable.clone()) {
            return Err(RecoveryFailure::Unreadable(file).into());
        }
        let mut walk = Walk {
            archive: self,
            query,
            scratch,
            sink,
            coverage: ChangeCoverage::default(),
            listed: HashSet::new(),
            may_recur: false,
            read_index: 0,
        };
        for (at, timeline) in timelines.iter().enumerate() {
            let mut later = timelines[at + 1..].iter();
            walk.may_recur = later.any(|it| it.begins() <= timeline.ends());
            walk.timeline::<S>(timeline).await?;
        }
        Ok(walk.coverage)
    }

    /// The last entry of a timeline that the restores of the cluster have kept; `None`: all, as far
    /// as is known.
    fn last_kept(&self, timeline: &Timeline) -> Option<u64> {
        let mut family = self.catalog.family(timeline.id).into_iter();
        let newest = family.rfind(|it| !it.id.cluster_id.is_drill())?;
        let (current, own) = (self.ancestry(newest.id), self.ancestry(timeline.id));
        match current
            .iter()
            .find(|(id, _)| is_same_history(*id, timeline.id))
        {
            Some((_, kept)) => *kept,
            // A later restore has bypassed it.
            None => own
                .iter()
                .any(|(id, _)| current.iter().any(|it| is_same_history(it.0, *id)))
                .then_some(0),
        }
    }

    /// A timeline, and those from which its cluster was restored, each with the last entry that was
    /// restored.
    fn ancestry(&self, id: TimelineId) -> Vec<(TimelineId, Option<u64>)> {
        let timelines = &self.catalog.timelines;
        let ancestors = std::iter::successors(Some((id, None)), |&(child, _)| {
            let own = timelines.iter().filter(|it| is_same_history(it.id, child));
            let mut forks = own.filter_map(Timeline::parent);
            let (parent, index, _) =
                forks.rfind(|(parent, ..)| !is_same_history(*parent, child))?;
            Some((parent, Some(index)))
        });
        ancestors.take(timelines.len() + 1).collect()
    }
}

/// Whether no restore lies between two timelines.
fn is_same_history(one: TimelineId, other: TimelineId) -> bool {
    one.may_be_of(other.cluster_id, other.restore_id)
}

struct Walk<'a, 'b> {
    archive: &'a Archive,
    query: ChangeQuery<'a>,
    scratch: &'a Path,
    sink: ChangeSink<'b>,
    coverage: ChangeCoverage,
    /// The indexes and request IDs of entries that were listed, as far as they may recur: two
    /// archivers can keep one history in two timelines.
    listed: HashSet<(u64, u64)>,
    may_recur: bool,
    /// The last entry of the current timeline that was examined.
    read_index: u64,
}

impl Walk<'_, '_> {
    fn note(&mut self, fault: impl ToString) {
        self.coverage.fault.get_or_insert_with(|| fault.to_string());
    }

    async fn timeline<S: ListsChanges>(&mut self, timeline: &Timeline) -> Result<(), ChangesError> {
        let (period, id) = (self.query.period, timeline.id);
        if let Some(Moment::Time(since)) = period.since
            && timeline.ends() < Some(at_millisecond(since - 1000))
        {
            return Ok(());
        }
        if timeline.snapshots.is_empty() {
            if timeline.logs.iter().any(|log| !log.is_idle()) {
                self.note(format_args!("timeline {id} has no usable snapshot"));
            }
            return Ok(());
        }
        if timeline.is_mixed() {
            self.note(format_args!("timeline {id} mixes two histories"));
        }
        for end in [period.since, period.until] {
            if let Some(Moment::Time(time)) = end {
                let uncertain = timeline.uncertainty_at(at_millisecond(time));
                self.coverage.uncertain = self.coverage.uncertain.or(uncertain);
            }
        }
        let first = timeline.snapshots.iter().rposition(|it| period.follows(it));
        let mut tried_keys = None;
        self.read_index = 0;
        for snapshot in &timeline.snapshots[first.unwrap_or(0)..] {
            let is_read = snapshot.index < self.read_index;
            // After a missing key, an earlier snapshot with the next key may lead further.
            if is_read && tried_keys == Some(snapshot.keys) {
                continue;
            }
            if !period.follows(snapshot)
                && !is_read
                && period.ends_by(snapshot.revision, snapshot.time.as_millisecond())
            {
                return Ok(());
            }
            let reach = timeline.reach(snapshot);
            if reach <= self.read_index {
                continue;
            }
            // Retention deletes the oldest log files, so a gap after one is a loss.
            let next = self.read_index + 1;
            let goes_on = || timeline.logs.iter().any(|log| log.first_index > next);
            if tried_keys.is_some() && snapshot.index >= next && goes_on() {
                self.note(format_args!("timeline {id} lacks entry {next}"));
            }
            if reach == snapshot.index {
                self.read_index = reach;
                self.note_unchanged(timeline, snapshot);
                continue;
            }
            tried_keys = Some(snapshot.keys);
            match self.archive.load::<S>(snapshot, self.scratch).await {
                Ok(state) => {
                    if self.replay(timeline, snapshot, state?).await? {
                        return Ok(());
                    }
                }
                Err(unusable) => self.note(unusable),
            }
        }
        if self.read_index < timeline.last_index() {
            let next = self.read_index + 1;
            self.note(format_args!("timeline {id} lacks entry {next}"));
        }
        Ok(())
    }

    /// Records a snapshot that no entry follows.
    fn note_unchanged(&mut self, timeline: &Timeline, snapshot: &SnapshotName) {
        let mut covered = self.covered_from(snapshot);
        if self.extend(timeline, &mut covered) && !timeline.is_snapshot_only() {
            self.coverage.periods.push(covered);
        } else {
            self.coverage.snapshots.push(*snapshot);
        }
    }

    fn covered_from(&self, snapshot: &SnapshotName) -> CoveredPeriod {
        CoveredPeriod {
            timeline: Some(snapshot.timeline),
            after_revision: snapshot.revision,
            last_revision: snapshot.revision,
            from: Some(snapshot.time),
            to: Some(snapshot.time),
            has_start: snapshot.revision == 1 || self.query.period.follows(snapshot),
            has_end: false,
        }
    }

    /// Adds the time for which the cluster was idle after the last entry; returns whether the log
    /// shows any.
    fn extend(&self, timeline: &Timeline, covered: &mut CoveredPeriod) -> bool {
        let logs = timeline.logs.iter();
        let at_end = logs.filter(|log| log.last_index == self.read_index && log.proof.is_some());
        let idle_until = at_end.map(|log| log.time).max();
        covered.to = covered.to.max(idle_until);
        let to = covered.to.unwrap_or_default().as_millisecond();
        covered.has_end |= match self.query.period.until {
            None => self.read_index >= timeline.last_index(),
            Some(_) => self.query.period.ends_by(covered.last_revision, to),
        };
        idle_until > covered.from
    }

    /// Reads the log after a snapshot as far as it can. Returns whether the period has ended.
    async fn replay(
        &mut self,
        timeline: &Timeline,
        snapshot: &SnapshotName,
        mut state: impl ListsChanges,
    ) -> Result<bool, ChangesError> {
        let pieces = read(self.archive.storage.clone(), timeline.clone(), snapshot);
        let pieces = pieces.map_err(RecoveryFailure::Reader)?;
        let (period, last_kept) = (self.query.period, self.archive.last_kept(timeline));
        let (mut covered, mut revisions) =
            (self.covered_from(snapshot), RevisionCheck::new(snapshot));
        let (mut has_begun, mut fault) = (false, None);
        self.read_index = self.read_index.max(snapshot.index);
        'files: for piece in pieces {
            let log = match piece {
                LogReadResult::Log(log) => log,
                LogReadResult::Lost(why) | LogReadResult::Unavailable(why) => {
                    fault = Some(why.to_string());
                    continue;
                }
                LogReadResult::End => break,
            };
            // Another archiver's file has made up for it.
            fault = None;
            revisions.enter(&log);
            for archived in log.entries {
                let (index, time) = (archived.entry.index, archived.shown_time());
                let next = state.position().1 + 1;
                if archived.is_change() {
                    if !has_begun && !period.begins_after(next, time) {
                        has_begun = true;
                        covered.after_revision = next - 1;
                    }
                    covered.has_end |= period.ends_before(next, time);
                }
                // The replay of an upstream member's log goes on until its revision confirms it.
                let is_confirmed =
                    !revisions.may_be_upstream() || revisions.is_exact_at(self.read_index);
                if covered.has_end && is_confirmed {
                    break 'files;
                }
                if archived.is_unknown() {
                    let revision = state.position().1;
                    fault = Some(RecoveryFailure::UnknownEntry { index, revision }.to_string());
                    break 'files;
                }
                let id = (
                    index,
                    archived.request.as_ref().map_or(0, |it| it.header.id),
                );
                let is_new = !covered.has_end && index > self.read_index;
                let changes = if is_new && has_begun && !self.listed.contains(&id) {
                    state.changes_of(archived, &self.query)
                } else {
                    state.advance(archived).map(|()| Vec::new())
                };
                let changes = changes.map_err(RecoveryFailure::State)?;
                if let Err(mismatch) = revisions.compare(index, state.position().1) {
                    self.note(mismatch);
                    break 'files;
                }
                if self.may_recur && !changes.is_empty() {
                    self.listed.insert(id);
                }
                for change in changes {
                    (self.sink)(KeyChange {
                        timeline: Some(timeline.id),
                        is_discarded: last_kept.is_some_and(|kept| index > kept),
                        ..change
                    })?;
                }
                if is_new {
                    self.read_index = index;
                    covered.last_revision = state.position().1;
                    covered.to = covered.to.max(Some(at_millisecond(time.latest)));
                }
            }
            if !covered.has_end {
                covered.to = covered.to.max(Some(at_millisecond(log.covered)));
            }
            // So that the command notices an interruption.
            tokio::task::yield_now().await;
        }
        self.extend(timeline, &mut covered);
        let has_ended = covered.has_end;
        if let Some(fault) = fault.filter(|_| !has_ended) {
            self.note(fault);
        }
        if !has_begun {
            covered.after_revision = covered.last_revision;
        }
        if let Some(Moment::Time(since)) = period.since {
            covered.from = covered.from.max(Some(at_millisecond(since)));
        }
        if let Some(Moment::Time(until)) = period.until.filter(|_| has_ended) {
            covered.to = Some(at_millisecond(until));
        }
        self.coverage.periods.push(covered);
        Ok(has_ended)
    }
}
