//! Invariants that an archive must satisfy after any sequence of faults.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;

use super::cluster::{Life, Model};
use super::memory::{Files, Memory, StoreFault, sizes};
use crate::clock::TOLERANCE_MILLISECONDS;
use crate::recovery_error::RecoveryError;
use crate::{
    Archive, Catalog, ChangeQuery, KeyChange, Keyring, Moment, Name, Period, Recovered,
    RecoveryOptions, Target, Timeline, TimelineId, at_millisecond,
};

/// Shows that the checks have something to check.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) restored: u64,
    pub(super) rejected: u64,
    /// Rejections that need no replay.
    pub(super) foreseen: u64,
    pub(super) offered: u64,
    /// Periods whose changes were listed in full.
    pub(super) listed: u64,
    pub(super) pruned: u64,
    pub(super) healthy: u64,
    pub(super) timelines: u64,
    pub(super) conflicts: u64,
    pub(super) missing_keys: u64,
    pub(super) rotations: u64,
}

impl Counts {
    pub(super) fn add(&mut self, other: &Self) {
        self.restored += other.restored;
        self.rejected += other.rejected;
        self.foreseen += other.foreseen;
        self.offered += other.offered;
        self.listed += other.listed;
        self.pruned += other.pruned;
        self.healthy += other.healthy;
        self.timelines += other.timelines;
        self.conflicts += other.conflicts;
        self.missing_keys += other.missing_keys;
        self.rotations += other.rotations;
    }
}

pub(super) async fn open(
    files: &Files,
    fault: StoreFault,
    keyring: Keyring,
) -> Result<Archive, RecoveryError> {
    Archive::open(Arc::new(Memory::of(files.clone(), fault)), keyring, |_| {}).await
}

pub(super) fn wanted(target: Target, timeline: Option<TimelineId>) -> RecoveryOptions {
    RecoveryOptions {
        target,
        selector: timeline.map(TimelineId::selector),
        accepts_earlier: false,
    }
}

/// A successful restore equals a state that existed at its target.
pub(super) fn check_exact(
    lives: &[Life],
    catalog: &Catalog,
    wanted: &RecoveryOptions,
    found: &Recovered<Model>,
) {
    assert!(found.shortfall.is_none() || wanted.accepts_earlier);
    let state = found.state;
    let is_it = |it: &Model| (it.content, it.revision) == (state.content, state.revision);
    // From when to when each life had it.
    let periods = lives.iter().filter_map(|life| {
        let first = life.log.iter().position(|it| is_it(&it.state))?;
        let next = life.log[first..].iter().find(|it| !is_it(&it.state));
        let until = next.map(|it| it.time).or(life.ended);
        Some((life.log[first].time, until.unwrap_or(i64::MAX)))
    });
    let periods: Vec<_> = periods.collect();
    assert!(
        !periods.is_empty(),
        "{wanted:?} gives {state:?}, which never existed"
    );
    let is_exact = found.shortfall.is_none();
    let is_right = match wanted.target {
        Target::Latest => true,
        Target::Index(index) => state.index <= index,
        Target::Revision(revision) => {
            state.revision == revision || !is_exact && state.revision < revision
        }
        Target::Time(time) => {
            let snapshots = &catalog.timeline(found.snapshot.timeline).unwrap().snapshots;
            let may_be_earlier = !is_exact || snapshots.iter().any(|it| it.time == time);
            let time = time.as_millisecond();
            let is_then = |&(from, until): &(i64, i64)| {
                from <= time && (may_be_earlier || until >= time - TOLERANCE_MILLISECONDS)
            };
            periods.iter().any(is_then)
        }
    };
    assert!(
        is_right,
        "{wanted:?} gives {state:?} of {periods:?} from {}",
        found.snapshot
    );
}

/// A list has exactly the changes of the periods that it says it covers, and without damage, those
/// are all that the files have. Returns whether it covers its whole period.
pub(super) async fn check_changes(
    lives: &[Life],
    (archive, timeline): (&Archive, &Timeline),
    (first, last): (i64, i64),
    is_intact: bool,
    scratch: &Path,
) -> bool {
    let [since, until] = [first, last].map(|it| Some(Moment::Revision(it)));
    let query = ChangeQuery {
        selects: &|_| true,
        period: Period { since, until },
        needs_previous: false,
    };
    let (mut changes, timelines) = (Vec::new(), [timeline]);
    let mut sink = |change: KeyChange| Ok(changes.push(change));
    let coverage = archive
        .changes::<Model>(&timelines, query, scratch, &mut sink)
        .await
        .unwrap();
    let covered = coverage
        .periods
        .iter()
        .flat_map(|it| it.after_revision + 1..=it.last_revision);
    let covered = BTreeSet::from_iter(covered.filter(|it| (first..=last).contains(it)));
    let listed = Vec::from_iter(changes.iter().map(|it| it.revision));
    assert_eq!(
        listed,
        Vec::from_iter(covered.clone()),
        "{first}..{last} {coverage:?}"
    );
    let states = lives.iter().flat_map(|life| &life.log).map(|it| it.state);
    let states =
        BTreeSet::from_iter(states.map(|it| (it.revision, it.content.to_string().into_bytes())));
    assert!(
        changes
            .iter()
            .all(|it| states.contains(&(it.revision, it.key.to_vec())))
    );
    let is_whole = coverage.periods.iter().any(|it| it.has_start && it.has_end);
    assert!(
        !is_whole || listed == Vec::from_iter(first.max(2)..=last),
        "{first}..{last} {coverage:?}"
    );
    for window in timeline.windows().iter().filter(|_| is_intact) {
        let mut logs = timeline
            .logs
            .iter()
            .filter(|it| it.last_index == window.last_index);
        let end = logs.find_map(|it| it.proof).map_or(0, |it| it.revision);
        let mut logged = first.max(window.first.revision + 1)..=last.min(end);
        assert!(
            logged.all(|it| covered.contains(&it)),
            "{first}..{last} {window:?} {coverage:?}"
        );
    }
    // A list that lacks changes after its first log file says so.
    let mut logged = coverage
        .periods
        .iter()
        .filter(|it| it.after_revision < it.last_revision);
    let has_gap = logged
        .next()
        .is_some_and(|own| logged.any(|it| it.after_revision > own.last_revision));
    assert!(!has_gap || coverage.fault.is_some(), "{coverage:?}");
    is_whole
}

/// Errors of the store fail a restore, or make no difference.
pub(super) async fn check_store_errors(
    (files, keyring): (&Files, Keyring),
    wanted: &RecoveryOptions,
    expected: Option<Model>,
    scratch: &Path,
) {
    let found = async {
        open(files, StoreFault::Busy, keyring)
            .await?
            .recover::<Model>(wanted, scratch)
            .await
    };
    if let Ok(found) = found.await {
        assert_eq!(
            Some(found.state),
            expected,
            "store errors changed the result of {wanted:?}"
        );
    }
}

/// A missing key fails a restore and is named as the cause, or makes no difference. Returns whether
/// it failed.
pub(super) async fn check_missing_keys(
    (files, keyring): (&Files, Keyring),
    (lives, complete): (&[Life], &Catalog),
    wanted: &RecoveryOptions,
    expected: Option<Model>,
    scratch: &Path,
) -> bool {
    let archive = open(files, StoreFault::None, keyring).await.unwrap();
    let found = archive.recover::<Model>(wanted, scratch).await;
    if let Err(RecoveryError::Failed(cause)) = &found {
        assert!(cause.to_string().contains("which is missing"), "{cause}");
        return true;
    }
    // Entries of upstream etcd get their time from each archiver, so copies under different keys
    // agree only within the tolerance.
    let follows_upstream_put = |time: Timestamp| {
        let mut puts = lives.iter().flat_map(|it| &it.upstream_puts);
        puts.any(|put| (0..=TOLERANCE_MILLISECONDS).contains(&(time.as_millisecond() - put)))
    };
    let is_approximate = matches!(wanted.target, Target::Time(time) if follows_upstream_put(time))
        && found.is_ok()
        && expected.is_some();
    // A conflict in files that a restore neither reads nor can read stays unknown to it.
    if !is_approximate && complete.timelines.iter().all(|it| it.conflict.is_none()) {
        // Entries that change nothing are not applied after the last change, but a later snapshot
        // has them.
        let content = |state: Option<Model>| state.map(|it| (it.revision, it.content));
        assert_eq!(
            content(found.as_ref().ok().map(|it| it.state)),
            content(expected),
            "a missing key changed the result of {wanted:?}"
        );
    } else if let Ok(found) = &found {
        check_exact(lives, &archive.catalog, wanted, found);
    }
    false
}

/// Nothing of an encrypted archive is plaintext, apart from names and links.
pub(super) fn check_encrypted(files: &Files, is_intact: bool) {
    for (path, content) in files {
        if let Some(name) = Name::parse(path).filter(|it| !matches!(it, Name::Link(_))) {
            let is_whole = is_intact && name.bytes() == Some(content.len() as u64);
            let is_age = !is_whole || content.starts_with(b"age-encryption.org/v1");
            assert!(name.keys().is_some() && is_age, "{path} is not encrypted");
        }
    }
}

/// The intervals that `backup list` offers for restores by time.
pub(super) fn offered(catalog: &Catalog) -> Vec<(TimelineId, Timestamp, Timestamp)> {
    let mut offered = Vec::new();
    for timeline in &catalog.timelines {
        for window in timeline.windows() {
            let mut from = window.first_time;
            for (begins, ends) in window.uncertain {
                offered.push((timeline.id, from, begins));
                from = ends;
            }
            offered.push((timeline.id, from, window.last_time));
        }
    }
    offered
}

/// Retention keeps the latest snapshot of each timeline without a proved successor, those to be
/// kept, and every point from `window` on.
pub(super) fn check_retention(before: &Files, deleted: &[String], window: Option<i64>) {
    let mut after = before.clone();
    after.retain(|name, _| !deleted.contains(name));
    let [before, after] = [before, &after].map(|files| Catalog::new(sizes(files)));
    assert!(
        !deleted.iter().any(|name| name.contains("-kept")),
        "retention deleted {deleted:?}"
    );
    for timeline in before
        .timelines
        .iter()
        .filter(|it| !it.snapshots.is_empty())
    {
        let latest = after
            .timeline(timeline.id)
            .and_then(|it| it.snapshots.last());
        let id = timeline.id;
        let succeeds = |later: &crate::Timeline| {
            let mut links = later.links.iter().filter(|it| it.to == id);
            links.any(|it| it.fork.is_some() || later.is_restored())
        };
        let has_expired = window.is_none_or(|it| timeline.ends() < Some(at_millisecond(it)));
        if has_expired && before.timelines.iter().any(succeeds) {
            continue;
        }
        assert_eq!(
            latest,
            timeline.snapshots.last(),
            "retention deleted the latest snapshot of {id}"
        );
    }
    let Some(window) = window.map(at_millisecond) else {
        return;
    };
    let left = offered(&after);
    // A bare snapshot is no range of points, and a later one of its hour replaces it.
    for (id, from, to) in offered(&before)
        .into_iter()
        .filter(|it| it.2 >= window && it.2 > it.1)
    {
        let from = from.max(window);
        let is_left = left
            .iter()
            .any(|it| it.0 == id && it.1 <= from && it.2 >= to);
        assert!(
            is_left,
            "retention deleted {from} to {to} of {id}: {deleted:#?}"
        );
    }
}

pub(super) fn timelines_of(names: &[String]) -> BTreeSet<TimelineId> {
    let names = names.iter().filter_map(|name| Name::parse(name));
    names.map(|name| name.timeline()).collect()
}
