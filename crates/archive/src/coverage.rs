//! Tells without a replay whether an archive covers a recovery target, so that a restore can fail
//! before it stops anything.
//!
//! It goes by file names, and reads only the log files at the end of a recovery window. It never
//! rejects what a replay would restore, which the simulation checks. Corruption inside a file only
//! shows in the replay.

use std::ops::RangeInclusive;
use std::path::Path;

use jiff::Timestamp;

use super::file_error::FileError;
use super::key_id::KeySet;
use super::log_file::DecodedLog;
use super::name::{LogName, SnapshotName};
use super::recovery::Archive;
use super::recovery_error::{Gap, Nearest, NotCovered, RecoveryError, RecoveryFailure, Shortfall};
use super::selection::{RecoveryOptions, no_snapshot};
use super::timeline::{Target, Timeline};

/// Where a replay is expected to find a target.
pub struct Coverage<'a> {
    pub timeline: &'a Timeline,
    pub snapshot: SnapshotName,
    /// Includes the revision of the target.
    pub revisions: RangeInclusive<i64>,
}

impl Archive {
    /// The directory is only for the comparison of parallel timelines whose logs do not overlap.
    pub async fn coverage(
        &self,
        wanted: &RecoveryOptions,
        scratch: &Path,
    ) -> Result<Coverage<'_>, RecoveryError> {
        let timelines = self.timelines_of(wanted, scratch).await?;
        self.catalog
            .require_no_loss(wanted, timelines.first().copied())?;
        let mut rejection = None;
        for timeline in &timelines {
            let mut snapshots = timeline.snapshots.iter().copied();
            let Some(snapshot) = snapshots.rfind(|name| wanted.target.is_after(name)) else {
                continue;
            };
            let shortfall = match self
                .shortfall(timeline, &snapshot, wanted, timelines[0])
                .await
            {
                Err(_) if self.has_readable_way(timeline, wanted, timelines[0]).await => None,
                shortfall => shortfall.map_err(|error| self.with_readable_end(timeline, error))?,
            };
            if shortfall.is_none() || wanted.accepts_earlier {
                let revisions = match wanted.target {
                    Target::Revision(revision) if shortfall.is_none() => revision..=revision,
                    Target::Index(index) => snapshot.revision..=timeline.highest_revision_at(index),
                    _ => snapshot.revision..=timeline.highest_revision(),
                };
                return Ok(Coverage {
                    timeline,
                    snapshot,
                    revisions,
                });
            }
            rejection = rejection.or(shortfall);
        }
        let selected = self.catalog.selected(wanted.selector.as_deref())?;
        Err(RecoveryError::NotCovered(match rejection {
            Some(shortfall) => NotCovered::Foreseen {
                shortfall,
                nearest: Nearest::of(&selected, wanted.target),
            },
            None => no_snapshot(&selected, wanted.target),
        }))
    }

    /// Adds how far the keys at hand lead, if other keys are missing.
    pub(super) fn with_readable_end(
        &self,
        timeline: &Timeline,
        error: RecoveryError,
    ) -> RecoveryError {
        let end = self
            .readable(timeline)
            .and_then(|it| Some(it.reach(it.snapshots.last()?)));
        match (error, end) {
            (RecoveryError::Failed(failure), Some(index)) => {
                let source = Box::new(failure);
                RecoveryFailure::ReadableUpTo { index, source }.into()
            }
            (error, _) => error,
        }
    }

    /// Whether the files that the keys can read reach the target, although the best ones need
    /// another key.
    async fn has_readable_way(
        &self,
        timeline: &Timeline,
        wanted: &RecoveryOptions,
        longest: &Timeline,
    ) -> bool {
        let Some(readable) = self.readable(timeline) else {
            return false;
        };
        match readable
            .snapshots
            .iter()
            .rfind(|it| wanted.target.is_after(it))
        {
            Some(snapshot) => {
                let shortfall = self.shortfall(&readable, snapshot, wanted, longest);
                matches!(shortfall.await, Ok(None))
            }
            None => false,
        }
    }

    /// Why the log after a snapshot does not reach the target. `longest`: the timeline that has
    /// most of this history.
    async fn shortfall(
        &self,
        timeline: &Timeline,
        snapshot: &SnapshotName,
        wanted: &RecoveryOptions,
        longest: &Timeline,
    ) -> Result<Option<Shortfall>, RecoveryError> {
        self.require_key(snapshot.keys)?;
        let mut index = snapshot.index;
        let mut revision = snapshot.revision;
        let mut last = None;
        for log in timeline.path_after(index) {
            let is_needed = match wanted.target {
                Target::Latest => true,
                Target::Revision(target) => revision < target,
                Target::Index(target) => index < target,
                Target::Time(target) => log.time < target && snapshot.time < target,
            };
            if is_needed && !wanted.accepts_earlier {
                self.require_key(log.keys)?;
            }
            // In format 1, each entry may have added a revision.
            let bound = revision.saturating_add_unsigned(log.last_index - index);
            revision = log.proof.map_or(bound, |proof| proof.revision);
            index = log.last_index;
            last = Some(log);
        }
        let is_reached = match wanted.target {
            Target::Latest => index >= longest.last_index(),
            Target::Revision(target) => revision >= target,
            Target::Index(target) => index >= target,
            Target::Time(time) if timeline.snapshots.iter().any(|name| name.time == time) => true,
            Target::Time(time) => {
                if let Some((from, to)) = timeline.uncertainty_at(time) {
                    return Ok(Some(Shortfall::UncertainTime { time, from, to }));
                }
                self.reaches(timeline, (snapshot.index..=index, last), time)
                    .await?
            }
        };
        let target = wanted.target;
        let gap = match target {
            Target::Latest if is_reached => self
                .catalog
                .sign_of_later_state(longest, wanted.selector.as_deref()),
            _ if is_reached => None,
            _ if index < longest.last_index() => Some(Gap::MissingEntry(index + 1)),
            _ => Some(Gap::EndsEarlier),
        };
        Ok(gap.map(|gap| Shortfall::Unreached { target, gap }))
    }

    /// Whether a range of entries, which ends with the file `last`, has every change up to a time.
    async fn reaches(
        &self,
        timeline: &Timeline,
        (entries, last): (RangeInclusive<u64>, Option<LogName>),
        time: Timestamp,
    ) -> Result<bool, RecoveryError> {
        let logs = timeline.logs.iter().copied();
        let logs = logs.filter(|log| entries.contains(&log.last_index));
        if logs.clone().any(|log| log.time >= time) {
            return Ok(true);
        }
        // Names have whole seconds, and a file may end with changes after its time.
        let candidates = logs.filter(|log| log.time.as_second() == time.as_second());
        for name in candidates.chain(last) {
            let log = match DecodedLog::fetch(&*self.storage, name).await {
                Err(FileError::Lost { .. }) => continue,
                log => log?,
            };
            let time = time.as_millisecond();
            let mut changes = log.entries.iter().filter(|entry| entry.is_change());
            if log.covered >= time || changes.any(|change| change.time.latest > time) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn require_key(&self, keys: Option<KeySet>) -> Result<(), RecoveryFailure> {
        match keys {
            Some(keys) if !self.keyring.can_read(Some(keys)) => {
                Err(RecoveryFailure::MissingKey(keys))
            }
            _ => Ok(()),
        }
    }
}
