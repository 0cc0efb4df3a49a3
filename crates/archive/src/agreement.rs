//! Checks whether independently written files share the same history.
//!
//! One archiver's files form a hash chain. Where a chain ends, another archiver's file may span
//! that entry. If it has the same digest there, all earlier entries match too, so one download per
//! chain end is enough, however long the overlap is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::catalog::{CONFLICTING, Catalog};
use super::clock::TOLERANCE_MILLISECONDS;
use super::file_error::{FileError, UnreadableFile};
use super::log_file::DecodedLog;
use super::name::{LogName, Name, TimelineId};
use super::position::DigestKey;
use super::storage::Storage;
use super::timeline::Timeline;

/// How many failed comparisons the search for the earliest possible conflict gets past. Each may
/// have been retried for minutes.
const FAILED_COMPARISONS_MAX: usize = 2;

/// The outcome of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Agreement {
    /// No readable file has the entry.
    Unknown,
    Same,
    Different,
}

/// Compares the end of a file with the files of a timeline that span or adjoin it. `foreign_key`:
/// the digest key of that file, if it differs from the timeline's. A comparison that only lacks a
/// key is added to `unchecked`.
async fn compare(
    storage: &dyn Storage,
    (end, foreign_key): (&LogName, Option<DigestKey>),
    timeline: &Timeline,
    unchecked: &mut Vec<(u64, FileError)>,
) -> Result<Agreement, FileError> {
    let Some(position) = end.end() else {
        return Ok(Agreement::Unknown);
    };
    let index = position.index;
    let mut agreement = Agreement::Unknown;
    let mut missing_key = None;
    for log in spanning(timeline, index).filter(|log| *log != end) {
        let (digest, is_early) = match log.proof {
            Some(proof) if log.last_index == index && foreign_key.is_none() => {
                (Some(proof.digest), false)
            }
            _ => match DecodedLog::fetch(storage, *log).await {
                Ok(log) => {
                    // A clone may have changed while the original was idle.
                    let idle_until = end.time.as_millisecond() - TOLERANCE_MILLISECONDS;
                    let next = log.split_after(index).1.first();
                    let is_early = next.is_some_and(|next| next.time.latest < idle_until)
                        && !timeline.doubts().any(|it| it.contains(end.time))
                        && !is_from_wal(storage, timeline, end).await?;
                    let key = foreign_key.unwrap_or(log.digest_key);
                    let digest = log.unkeyed_digest_at(index, None);
                    (digest.map(|digest| key.apply(digest)), is_early)
                }
                Err(FileError::Lost { .. }) => continue,
                Err(error @ FileError::MissingKey { .. }) => {
                    missing_key = Some((index, error));
                    continue;
                }
                Err(unavailable) => return Err(unavailable),
            },
        };
        agreement = agreement.max(match digest {
            None => Agreement::Unknown,
            Some(digest) if digest == position.digest && !is_early => Agreement::Same,
            Some(_) => Agreement::Different,
        });
    }
    unchecked.extend(missing_key.filter(|_| agreement == Agreement::Unknown));
    Ok(agreement)
}

/// The files that have an entry, or begin right after it.
fn spanning(timeline: &Timeline, index: u64) -> impl Iterator<Item = &LogName> {
    let logs = timeline.logs.iter();
    logs.filter(move |log| (log.first_index - 1..=log.last_index).contains(&index))
}

/// Whether an archiver has read the end of a file from an upstream member's WAL. That archiver
/// knows only its own clock, so its times cannot be compared with those of another.
async fn is_from_wal(
    storage: &dyn Storage,
    timeline: &Timeline,
    end: &LogName,
) -> Result<bool, FileError> {
    let others = spanning(timeline, end.last_index).filter(|log| !log.is_idle());
    for log in [end].into_iter().chain(others) {
        match DecodedLog::fetch(storage, *log).await {
            Ok(log) if !log.revisions.is_empty() => return Ok(true),
            Ok(_) | Err(FileError::Lost { .. } | FileError::MissingKey { .. }) => {}
            Err(unavailable) => return Err(unavailable),
        }
    }
    Ok(false)
}

/// Whether the log files show that one of two timelines is a prefix of the other.
pub(super) async fn compare_timelines(
    storage: &dyn Storage,
    one: &Timeline,
    other: &Timeline,
) -> Result<Agreement, FileError> {
    let mut both = [one, other];
    both.sort_by_key(|timeline| timeline.last_index());
    let [shorter, longer] = both;
    let tip = shorter.tip();
    let Some(tip) = tip.filter(|tip| tip.last_index == shorter.last_index()) else {
        return Ok(Agreement::Unknown);
    };
    let foreign_key = match tip.keys {
        None => longer.is_encrypted().then(DigestKey::default),
        Some(_) => match DecodedLog::fetch(storage, tip).await {
            Ok(log) => Some(log.digest_key),
            Err(FileError::Lost { .. }) => return Ok(Agreement::Unknown),
            Err(unavailable) => return Err(unavailable),
        },
    };
    let mut unchecked = Vec::new();
    let agreement = compare(storage, (&tip, foreign_key), longer, &mut unchecked).await?;
    match unchecked.pop() {
        Some((_, missing_key)) => Err(missing_key),
        None => Ok(agreement),
    }
}

/// Where the log stood still while a snapshot had later entries. This shows two clusters even if
/// their files do not overlap.
fn find_stalled_log(timeline: &Timeline) -> Option<&LogName> {
    let is_overtaken = |log: &&LogName| {
        let until = log.time.as_millisecond() - TOLERANCE_MILLISECONDS;
        let mut snapshots = timeline.snapshots.iter().filter(|it| it.proof.is_some());
        log.proof.is_some()
            && snapshots.any(|it| it.index > log.last_index && it.time.as_millisecond() < until)
            && !timeline.doubts().any(|it| it.contains(log.time))
    };
    let logs = timeline.logs.iter().filter(is_overtaken);
    logs.min_by_key(|log| log.last_index)
}

/// The last entry on which the files of a timeline agree, if they do not agree throughout. Up to
/// `failures_max` comparisons that cannot fetch a file count as differences.
async fn find_conflict(
    storage: &dyn Storage,
    timeline: &Timeline,
    unchecked: &mut Vec<(u64, FileError)>,
    mut failures_max: usize,
) -> Result<Option<u64>, FileError> {
    // The latest file for each position, and the positions from which a hash chain continues.
    let mut ends = BTreeMap::new();
    let mut continued = BTreeMap::new();
    for log in &timeline.logs {
        let Some(proof) = log.proof else { continue };
        let end: &mut &LogName = ends.entry((log.last_index, proof.digest)).or_insert(log);
        if log.time > end.time {
            *end = log;
        }
        if !log.is_idle() {
            let time = continued.entry((log.first_index - 1, proof.previous));
            let time = time.or_insert(log.time);
            *time = log.time.min(*time);
        }
    }
    let mut conflict = match find_stalled_log(timeline) {
        Some(log) if !is_from_wal(storage, timeline, log).await? => Some(log.last_index),
        _ => None,
    };
    let mut compared = BTreeSet::new();
    for (position, &end) in &ends {
        if continued
            .get(position)
            .is_some_and(|next| *next >= end.time)
        {
            continue;
        }
        let mut end = end;
        // Back along this hash chain, to where the others agree with it.
        while compared.insert(end.to_string()) {
            match compare(storage, (end, None), timeline, unchecked).await {
                Ok(Agreement::Different) => {}
                Ok(Agreement::Same | Agreement::Unknown) => break,
                Err(_) if failures_max > 0 => failures_max -= 1,
                Err(error) => return Err(error),
            }
            let is_before = |log: &&LogName| !log.is_idle() && log.end() == end.end();
            let last = timeline.logs.iter().find(is_before).unwrap_or(end);
            let index = last.first_index - 1;
            conflict = Some(conflict.map_or(index, |before: u64| before.min(index)));
            match last
                .proof
                .and_then(|proof| ends.get(&(index, proof.previous)))
            {
                Some(before) => end = before,
                None => break,
            }
        }
    }
    Ok(conflict)
}

fn shared(unchecked: Vec<(u64, FileError)>) -> Vec<(u64, Arc<FileError>)> {
    Vec::from_iter(
        unchecked
            .into_iter()
            .map(|(index, error)| (index, Arc::new(error))),
    )
}

impl Catalog {
    /// Finds out whether two clusters wrote to a timeline, as a running clone of a member can with
    /// an archiver of its own. What they wrote after they diverged becomes unusable.
    pub(crate) async fn check_agreement(
        &mut self,
        storage: &dyn Storage,
        id: TimelineId,
    ) -> Result<(), FileError> {
        let Some(timeline) = self.timelines.iter_mut().find(|it| it.id == id) else {
            return Ok(());
        };
        let mut unchecked = Vec::new();
        let conflict = find_conflict(storage, timeline, &mut unchecked, 0).await?;
        timeline.unchecked = shared(unchecked);
        let Some(index) = conflict else {
            return Ok(());
        };
        timeline.conflict = Some(index);
        let snapshots = timeline.snapshots.extract_if(.., |it| it.index > index);
        let logs = timeline.logs.extract_if(.., |it| it.last_index > index);
        for name in snapshots.map(Name::Snapshot).chain(logs.map(Name::Log)) {
            self.unusable.push((name.to_string(), CONFLICTING));
            timeline.unusable.push(name);
        }
        Ok(())
    }

    /// Records that [`Self::check_agreement`] has failed, and how far the timeline is one history
    /// whatever the unreadable file holds.
    pub(super) async fn record_unreadable(
        &mut self,
        storage: &dyn Storage,
        id: TimelineId,
        error: FileError,
    ) {
        let Some(timeline) = self.timelines.iter_mut().find(|it| it.id == id) else {
            return;
        };
        let mut unchecked = Vec::new();
        let earliest =
            find_conflict(storage, timeline, &mut unchecked, FAILED_COMPARISONS_MAX).await;
        timeline.unchecked = shared(unchecked);
        let agreed = earliest.ok().flatten().unwrap_or(0);
        timeline.unreadable = Some((agreed, UnreadableFile(Arc::new(error))));
    }
}
