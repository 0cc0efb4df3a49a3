//! Reads every retained file, and replays every period that a listing offers.
//!
//! The work is divided into sections, each from one snapshot to the next. One state exists at a
//! time, and a problem in one section does not hide those of others.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::Path;
use std::sync::Arc;

use futures_util::StreamExt;
use jiff::Timestamp;

use super::file_error::FileError;
use super::log_file::DecodedLog;
use super::name::{LogName, SnapshotName};
use super::recovery::{Archive, Replayed};
use super::recovery_error::{RecoveryError, RecoveryFailure};
use super::retention::day;
use super::timeline::{Target, Timeline};
use super::verification::VerificationError;

/// Files fetched at once.
const REQUESTS_MAX: usize = 8;
/// The last section keeps growing, so a problem in it would be new in every listing.
const LISTINGS_MAX: usize = 4;

/// Which sections are verified.
#[derive(Clone, Copy, Debug)]
pub enum VerificationScope {
    All,
    /// Those that were due on the days after `since`, up to `now`. A section is due on the day
    /// after its snapshot, and then once a week. Files whose keys have been discarded are left out.
    Due {
        since: Timestamp,
        now: Timestamp,
    },
}

impl VerificationScope {
    fn includes(self, begins: Timestamp) -> bool {
        match self {
            Self::All => true,
            Self::Due { since, now } => (day(since) + 1..=day(now))
                .take(7)
                .any(|today| (today - day(begins)).rem_euclid(7) == 1),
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
            Self::Recovery(_) | Self::Reader(_) | Self::Replay(_) | Self::Hashing(_) => false,
            // An archiver may be about to write what is missing.
            Self::NoSnapshot | Self::NoHash { .. } | Self::LaterState(_) => false,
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

impl Section<'_> {
    /// Changes with its files.
    fn key(&self) -> String {
        let snapshots = [self.snapshot, self.next].map(|it| it.map(ToString::to_string));
        format!("{} {snapshots:?} {}", self.timeline.id, self.logs.len())
    }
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
///
/// Retention deletes files meanwhile, which joins or removes sections. After a problem, the archive
/// is therefore listed again, and the sections that have changed are verified.
pub async fn verify_files<S: Replayed>(
    archive: &Archive,
    scope: VerificationScope,
    scratch: &Path,
) -> Result<CheckedFiles, VerificationError> {
    let mut results = HashMap::new();
    let (mut current, mut listings) = (None, 1);
    loop {
        let archive = current.as_ref().unwrap_or(archive);
        let sections = archive.due_sections(scope);
        let has_new_problem = archive
            .check_sections::<S>(&sections, &mut results, scratch)
            .await;
        if has_new_problem && listings < LISTINGS_MAX {
            let listed = Archive::list(archive.storage.clone(), archive.keyring.clone(), |_| {});
            (current, listings) = (Some(listed.await?), listings + 1);
            continue;
        }
        let found = sections.iter().filter_map(|it| results.remove(&it.key()));
        // A listing shows a conflict, and only the operator knows which of its files matter.
        let linear = archive
            .catalog
            .timelines
            .iter()
            .filter(|it| it.conflict.is_none());
        let unusable = linear.flat_map(|it| &it.unusable).map(ToString::to_string);
        let unusable = unusable.map(|name| VerificationError::UnusableFile { name });
        return Ok(CheckedFiles {
            snapshots: sections.iter().filter_map(|it| it.snapshot).count(),
            log_files: sections.iter().map(|it| it.logs.len()).sum(),
            problems: found.flatten().chain(unusable).collect(),
        });
    }
}

impl Archive {
    fn due_sections(&self, scope: VerificationScope) -> Vec<Section<'_>> {
        let is_due = |section: &Section<'_>| {
            // The end of a section would move when retention deletes its log.
            let first_log = section.logs.first().map(|it| it.time);
            let begins = section.snapshot.map(|it| it.time).or(first_log);
            let mut keys = section.logs.iter().map(|it| it.keys);
            let is_readable = keys.all(|it| self.keyring.can_read(it))
                && (section.snapshot).is_none_or(|it| self.keyring.can_read(it.keys));
            begins.is_some_and(|it| scope.includes(it))
                && (is_readable || matches!(scope, VerificationScope::All))
        };
        Vec::from_iter(
            self.catalog
                .timelines
                .iter()
                .flat_map(sections)
                .filter(is_due),
        )
    }

    /// Verifies those without a result. Returns whether one of them has a problem.
    async fn check_sections<S: Replayed>(
        &self,
        sections: &[Section<'_>],
        results: &mut HashMap<String, Vec<VerificationError>>,
        scratch: &Path,
    ) -> bool {
        let mut has_problem = false;
        for section in sections {
            if let Entry::Vacant(result) = results.entry(section.key()) {
                let problems = result.insert(Vec::new());
                self.check_logs(section.logs, problems).await;
                match self.check_period::<S>(section, scratch).await {
                    // The damaged file is the cause.
                    Err(VerificationError::Period { .. }) if !problems.is_empty() => {}
                    checked => problems.extend(checked.err()),
                }
                has_problem |= !problems.is_empty();
            }
        }
        has_problem
    }

    async fn check_logs(&self, logs: &[LogName], problems: &mut Vec<VerificationError>) {
        let fetch = async |log: &LogName| DecodedLog::fetch(&*self.storage, *log).await.map(drop);
        let mut fetched = futures_util::stream::iter(logs)
            .map(fetch)
            .buffered(REQUESTS_MAX);
        while let Some(result) = fetched.next().await {
            problems.extend(result.err().map(|it| Arc::new(it).into()));
        }
    }

    /// Replays up to the next snapshot, which must have the same content.
    async fn check_period<S: Replayed>(
        &self,
        section: &Section<'_>,
        scratch: &Path,
    ) -> Result<(), VerificationError> {
        let (timeline, Some(&snapshot)) = (section.timeline, section.snapshot) else {
            return Ok(());
        };
        let state = self
            .load::<S>(&snapshot, scratch)
            .await
            .map_err(Arc::new)??;
        let reach = timeline.reach(&snapshot);
        let next = section.next.filter(|it| it.index <= reach);
        let end = next.map_or(reach, |it| it.index);
        if timeline.is_mixed() || end == snapshot.index {
            return Ok(());
        }
        let replayed = self.replay_on(state, timeline, &snapshot, Target::Index(end), end);
        let (found, _) = replayed.await?;
        if let Some(shortfall) = found.shortfall {
            let source = Box::new(shortfall);
            return Err(VerificationError::Period { snapshot, source });
        }
        let Some(&snapshot) = next else {
            return Ok(());
        };
        let (_, revision) = found.state.position();
        if snapshot.revision != revision {
            return Err(VerificationError::RevisionDiffers { revision, snapshot });
        }
        let hash = found.state.content_hash()?;
        drop(found);
        match self.load::<S>(&snapshot, scratch).await {
            Ok(next) => {
                let is_equal = hash.matches(next?.content_hash()?.hash);
                is_equal
                    .then_some(())
                    .ok_or(VerificationError::SnapshotDiffers { snapshot })
            }
            // Its own section reports that.
            Err(FileError::Lost { .. } | FileError::MissingKey { .. }) => Ok(()),
            Err(error) => Err(Arc::new(error).into()),
        }
    }
}
