//! Reads every retained file, and replays every period that a listing offers.
//!
//! The work is divided into sections, each from one snapshot to the next. One state exists at a
//! time, and a problem in one section does not hide those of others.

use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt;
use jiff::Timestamp;

use super::file_error::{Defect, FileError};
use super::log_file::DecodedLog;
use super::name::{LogName, SnapshotName};
use super::recovery::{Archive, Replayed};
use super::recovery_error::{RecoveryError, RecoveryFailure};
use super::retention::day;
use super::timeline::{Target, Timeline};
use super::verification::VerificationError;
use etcd_core::mvcc::KvHash;

/// Files fetched at once.
const REQUESTS_MAX: usize = 8;
/// How often the verification starts over because retention has deleted a file that it had listed.
const RESTARTS_MAX: usize = 3;

/// Which sections are verified.
#[derive(Clone, Copy, Debug)]
pub enum VerificationScope {
    All,
    /// Those that were due on the days after `since`, up to `now`. A section is due on the day
    /// after its end, and then once a week. Files whose keys have been discarded are left out.
    Due {
        since: Timestamp,
        now: Timestamp,
    },
}

impl VerificationScope {
    fn includes(self, ends: Timestamp) -> bool {
        match self {
            Self::All => true,
            Self::Due { since, now } => (day(since) + 1..=day(now))
                .take(7)
                .any(|today| (today - day(ends)).rem_euclid(7) == 1),
        }
    }
}

/// What was read, and what is wrong with it.
#[derive(Debug, Default)]
pub struct CheckedFiles {
    pub snapshots: usize,
    pub log_files: usize,
    pub problems: Vec<VerificationError>,
}

impl VerificationError {
    fn file(&self) -> Option<&FileError> {
        match self {
            Self::File(error) => Some(error),
            _ => None,
        }
    }

    /// Whether this says that a file is wrong, and not only that it could not be read.
    pub fn shows_damage(&self) -> bool {
        match self {
            Self::Recovery(RecoveryError::Failed(RecoveryFailure::Diverged(_))) => true,
            Self::Recovery(_) | Self::Reader(_) => false,
            _ => (self.file()).is_none_or(|it| matches!(it, FileError::Lost { .. })),
        }
    }
}

/// A snapshot, and the log files that begin before the next one.
struct Section<'a> {
    timeline: &'a Timeline,
    snapshot: Option<&'a SnapshotName>,
    next: Option<&'a SnapshotName>,
    logs: &'a [LogName],
}

fn sections(timeline: &Timeline) -> Vec<Section<'_>> {
    let mut rest = &timeline.logs[..];
    let count = timeline.snapshots.len().max(1);
    Vec::from_iter((0..count).map(|at| {
        let next = timeline.snapshots.get(at + 1);
        let own = rest.partition_point(|log| next.is_none_or(|it| log.first_index <= it.index));
        Section {
            timeline,
            snapshot: timeline.snapshots.get(at),
            next,
            logs: rest.split_off(..own).unwrap_or_default(),
        }
    }))
}

/// Fails only if the archive cannot be listed. Needs the directory for itself.
pub async fn verify_files<S: Replayed>(
    archive: &Archive,
    selector: Option<&str>,
    scope: VerificationScope,
    scratch: &Path,
) -> Result<CheckedFiles, VerificationError> {
    let mut checked = archive.check_files::<S>(selector, scope, scratch).await?;
    for _ in 0..RESTARTS_MAX {
        let mut files = checked.problems.iter().filter_map(VerificationError::file);
        let is_deleted = |error: &FileError| {
            matches!(
                error,
                FileError::Lost {
                    defect: Defect::Deleted,
                    ..
                }
            )
        };
        if !files.any(is_deleted) {
            break;
        }
        let current = Archive::list(archive.storage.clone(), archive.keyring.clone(), |_| {});
        let current = current.await?;
        checked = current.check_files::<S>(selector, scope, scratch).await?;
    }
    Ok(checked)
}

impl Archive {
    async fn check_files<S: Replayed>(
        &self,
        selector: Option<&str>,
        scope: VerificationScope,
        scratch: &Path,
    ) -> Result<CheckedFiles, VerificationError> {
        let mut checked = CheckedFiles::default();
        let timelines = self.catalog.selected(selector)?;
        let sections = Vec::from_iter(timelines.iter().copied().flat_map(sections));
        // The hash that the previous section's log has led to, and the snapshot that must have it.
        let mut expected: Option<(KvHash, SnapshotName)> = None;
        for section in sections {
            let times = section.logs.iter().map(|it| it.time);
            let ends = times.chain(section.snapshot.map(|it| it.time)).max();
            let mut keys = section.logs.iter().map(|it| it.keys);
            let is_readable = keys.all(|it| self.keyring.can_read(it))
                && (section.snapshot).is_none_or(|it| self.keyring.can_read(it.keys));
            let is_due = ends.is_some_and(|ends| scope.includes(ends))
                && (is_readable || matches!(scope, VerificationScope::All));
            if !is_due {
                continue;
            }
            let problems_before = checked.problems.len();
            self.check_logs(section.logs, &mut checked).await;
            checked.snapshots += usize::from(section.snapshot.is_some());
            match self
                .check_period::<S>(&section, expected.take(), scratch)
                .await
            {
                Ok(hash) => expected = hash.zip(section.next.copied()),
                // The damaged file is the cause.
                Err(VerificationError::Period { .. })
                    if checked.problems.len() > problems_before => {}
                Err(problem) => checked.problems.push(problem),
            }
        }
        // A listing shows a conflict, and only the operator knows which of its files matter.
        let linear = timelines.iter().filter(|it| it.conflict.is_none());
        let unusable = linear.flat_map(|it| &it.unusable).map(ToString::to_string);
        let unusable = unusable.map(|name| VerificationError::UnusableFile { name });
        checked.problems.extend(unusable);
        Ok(checked)
    }

    async fn check_logs(&self, logs: &[LogName], checked: &mut CheckedFiles) {
        let fetch = async |log: &LogName| DecodedLog::fetch(&*self.storage, *log).await.map(drop);
        let mut fetched = futures_util::stream::iter(logs)
            .map(fetch)
            .buffered(REQUESTS_MAX);
        while let Some(result) = fetched.next().await {
            checked.log_files += 1;
            checked
                .problems
                .extend(result.err().map(|it| Arc::new(it).into()));
        }
    }

    /// Returns the hash of the replay, if that has reached the next snapshot.
    async fn check_period<S: Replayed>(
        &self,
        section: &Section<'_>,
        expected: Option<(KvHash, SnapshotName)>,
        scratch: &Path,
    ) -> Result<Option<KvHash>, VerificationError> {
        let (timeline, Some(&snapshot)) = (section.timeline, section.snapshot) else {
            return Ok(None);
        };
        let state = self
            .load::<S>(&snapshot, scratch)
            .await
            .map_err(Arc::new)??;
        if let Some((hash, _)) = expected.filter(|(_, of)| *of == snapshot)
            && !hash.matches(state.content_hash()?.hash)
        {
            return Err(VerificationError::SnapshotDiffers { snapshot });
        }
        let reach = timeline.reach(&snapshot);
        let next = section.next.filter(|it| it.index <= reach);
        let end = next.map_or(reach, |it| it.index);
        if timeline.is_mixed() || end == snapshot.index {
            return Ok(None);
        }
        let replayed = self.replay_on(state, timeline, &snapshot, Target::Index(end), end);
        let (found, _) = replayed.await?;
        if let Some(shortfall) = found.shortfall {
            let source = Box::new(shortfall);
            return Err(VerificationError::Period { snapshot, source });
        }
        let (_, revision) = found.state.position();
        match next {
            Some(&snapshot) if snapshot.revision != revision => {
                Err(VerificationError::RevisionDiffers { revision, snapshot })
            }
            Some(_) => Ok(Some(found.state.content_hash()?)),
            None => Ok(None),
        }
    }
}
