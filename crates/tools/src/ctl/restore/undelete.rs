//! `--undelete`: finds the last deletion of a key, and plans the return of what it has removed.
//!
//! The deletion of a Kubernetes object begins when it is marked as terminating, and takes its
//! dependents along.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;

use super::kubernetes::cascade::{self, Cascade};
use super::kubernetes::object::{Metadata, is_object, is_terminating};
use super::plan::{
    Planner, Precondition, RestoreAction, RestorePlan, RestorePolicy, SkipReason, Wanted,
};
use super::undo::unknown_changes;
use crate::past::{
    PastSource, Registry, Selector, StateOrigin, Writable, describe_period, shown_time,
};
use etcd_archive::{ChangeCoverage, ChangeQuery, KeyChange, Moment, Period, Target};
use etcd_base::go::quote;
use etcd_base::pb::KeyValueFields;
use etcd_cli::exit::Failure;

/// After this long without a deletion, the garbage collector has finished with an owner.
const QUIET_MILLISECONDS: i64 = 10_000;
/// How long it takes at most for all dependents of an owner.
const CASCADE_MILLISECONDS_MAX: i64 = 3_600_000;

/// Which deletion to undo.
pub(super) struct Deletion {
    pub(super) key: Bytes,
    /// It has begun by this revision.
    pub(super) by_revision: Option<i64>,
}

/// `recent` is the cluster's history, if the source is another one.
pub(super) async fn plan(
    (source, recent): (&PastSource, Option<&PastSource>),
    cluster: &impl Writable,
    deletion: &Deletion,
    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let (key, registry) = (&deletion.key, &policy.registry);
    let is_present = cluster.get(key).await?.is_some();
    let (first, found) = last_deletion(source, deletion, registry, is_present).await?;
    let mut plan = RestorePlan::new(StateOrigin {
        kind: source.kind(),
        revision: first.revision - 1,
        time: None,
    });
    plan.pin = Some(format!("--revision={}", first.revision));
    plan.notes
        .push(format!("The deletion began at {}", described(&first)));
    plan.notes.extend(found.earlier.map(|it| {
        format!(
            "An earlier one began at {}: to undo that, add --revision={}",
            described(&it),
            it.revision
        )
    }));
    if let Some(recent) = recent.filter(|_| deletion.by_revision.is_none()) {
        let end = found
            .coverage
            .periods
            .last()
            .map_or(first.revision, |it| it.last_revision);
        let since = Some(Moment::Revision(end + 1));
        let later = search(recent, key, registry, Period { since, until: None }).await;
        if later.as_ref().is_ok_and(|it| it.last.is_some()) {
            return Err(ends_earlier(source, key));
        }
        if let Some(why) = unknown_changes(later.as_ref().map(|it| &it.coverage), end) {
            return Err(perhaps_again(&first, &why));
        }
    }
    let value = first
        .previous
        .as_ref()
        .map(|it| &it.value[..])
        .unwrap_or_default();
    let wanted = match registry.path(key).filter(|_| is_object(value)) {
        None => vec![Wanted::new(
            key,
            first.previous.as_ref(),
            Precondition::Left(None),
        )],
        Some(path)
            if (path.is_namespace() || path.is_definition()) && Metadata::of(value).is_none() =>
        {
            return Err(Failure::error(format!(
                "{} is encrypted, so it does not show when its deletion began: find its first change with `etcdctl history`, and use --undo",
                quote(key)
            )));
        }
        Some(_) => {
            let previous = first
                .previous
                .as_ref()
                .filter(|it| it.version > 1 && Metadata::of(value).is_none());
            plan.notes.extend(previous.map(|it| format!(
                "Its last version is encrypted. If that turns out to be terminating, restore the one before with --exact-key and --revision={}",
                it.mod_revision - 1
            )));
            let state = source.state_before(&first).await?;
            let cascade = cascade::of(&state, cluster, registry, key).await?;
            drop(state);
            with_encrypted(source, cascade, &first, registry).await?
        }
    };
    Planner::new(cluster, policy, &mut plan)
        .add_all(wanted)
        .await?;
    if plan.count(|it| it.action == RestoreAction::Skip(SkipReason::ChangedSince)) > 0 {
        return Err(Failure::error(format!(
            "{} has been created again, with another value: to overwrite that, use --exact-key and --revision={} in place of --undelete",
            quote(key),
            first.revision - 1
        )));
    }
    Ok(plan)
}

fn described(change: &KeyChange) -> String {
    let mut text = format!("revision {}", change.revision);
    text.extend(shown_time(change.time).map(|time| format!(", {time}")));
    text.extend(
        (!change.user.is_empty()).then(|| format!(", by the user {}", quote(&change.user))),
    );
    text.extend(
        change
            .ended_lease
            .map(|lease| format!(", as lease {lease:016x} ended")),
    );
    text
}

fn perhaps_again(first: &KeyChange, why: &str) -> Failure {
    Failure::error(format!(
        "{} was deleted at {}, but perhaps again later, because {why}: add --revision={} to undo that deletion",
        quote(&first.key),
        described(first),
        first.revision
    ))
}

fn ends_earlier(source: &PastSource, key: &Bytes) -> Failure {
    Failure::error(format!(
        "the {} ends before the last deletion of {}: leave out --from, or name an earlier deletion with --revision",
        source.kind(),
        quote(key)
    ))
}

/// What a period shows of a key's deletions.
#[derive(Default)]
struct Deletions {
    /// The changes with which the last two began.
    last: Option<KeyChange>,
    earlier: Option<KeyChange>,
    /// Whether it has any part of one, and whether the key exists at its end.
    has_part: bool,
    is_back: bool,
    coverage: ChangeCoverage,
}

async fn search(
    source: &PastSource,
    key: &Bytes,
    registry: &Registry,
    period: Period,
) -> Result<Deletions, Failure> {
    let is_alive = |pair: &Option<KeyValueFields>| {
        pair.as_ref()
            .is_some_and(|it| !(registry.contains(key) && is_terminating(&it.value)))
    };
    let mut found = Deletions::default();
    let mut note = |change: KeyChange| {
        if !change.is_discarded {
            found.is_back = is_alive(&change.pair);
            found.has_part |= !found.is_back;
            if !found.is_back && is_alive(&change.previous) {
                found.earlier = found.last.replace(change);
            }
        }
        Ok(())
    };
    let query = ChangeQuery {
        selects: &|it| it == key,
        period,
        needs_previous: true,
    };
    let selectors = [Selector::exact(key.clone())];
    found.coverage = source.changes(&selectors, query, None, &mut note).await?;
    Ok(found)
}

/// The change with which it began, and what else the search has found.
async fn last_deletion(
    source: &PastSource,
    deletion: &Deletion,
    registry: &Registry,
    is_present: bool,
) -> Result<(KeyChange, Deletions), Failure> {
    source.timeline_of(Target::Latest).await?;
    let (key, until) = (&deletion.key, deletion.by_revision.map(Moment::Revision));
    let mut found = Deletions::default();
    for since in source.beginnings(deletion.by_revision) {
        found = search(source, key, registry, Period { since, until }).await?;
        if found.is_back && !is_present && deletion.by_revision.is_none() {
            return Err(ends_earlier(source, key));
        }
        let Some(first) = found.last.take() else {
            continue;
        };
        let mut periods = found.coverage.periods.iter();
        let own =
            periods.rfind(|it| it.timeline == first.timeline && it.after_revision < first.revision);
        if own.is_some_and(|it| it.has_end) {
            return Ok((first, found));
        }
        let lacking = format!("the {} lacks later changes", source.kind());
        return Err(perhaps_again(
            &first,
            &found.coverage.fault.unwrap_or(lacking),
        ));
    }
    let Deletions {
        coverage,
        has_part: has_ended,
        ..
    } = found;
    let periods = Vec::from_iter(coverage.periods.iter().map(describe_period));
    let what = if has_ended {
        "only the end of the deletion"
    } else {
        "no deletion"
    };
    let mut message = format!("the {} has {what} of {}", source.kind(), quote(key));
    message
        .extend((!periods.is_empty()).then(|| format!("; it covers {}", periods.join(", and "))));
    message.extend(coverage.fault.map(|fault| format!("; {fault}")));
    let advice = match (source, coverage.snapshots.last()) {
        (PastSource::Snapshot { .. }, _) => {
            "restore it from this file with --exact-key in place of --undelete".to_owned()
        }
        (_, Some(snapshot)) => format!(
            "restore it from an older snapshot, with --exact-key and --revision={} or another that `etcdutl backup list` shows",
            snapshot.revision
        ),
        (_, None) => source.alternative(),
    };
    Err(Failure::error(format!(
        "{message}. Check the key with `etcdctl history --deleted --prefix`, or {advice}"
    )))
}

/// Adds the encrypted objects that were deleted along with the others. They hide their owners.
async fn with_encrypted(
    source: &PastSource,
    cascade: Cascade,
    first: &KeyChange,
    registry: &Registry,
) -> Result<Vec<Wanted>, Failure> {
    let Cascade {
        mut certain,
        possible,
        owns_encrypted,
    } = cascade;
    if possible.is_empty() {
        return Ok(certain);
    }
    let keys = certain
        .iter()
        .chain(possible.iter().filter_map(|it| it.first()));
    let keys = HashSet::<Bytes>::from_iter(keys.map(|it| it.key.clone()));
    let mut times = HashMap::new();
    let began = first.time.latest;
    let query = ChangeQuery {
        selects: &|key| keys.contains(key),
        period: Period {
            since: Some(Moment::Revision(first.revision)),
            until: (began != 0).then_some(Moment::Time(began + CASCADE_MILLISECONDS_MAX)),
        },
        needs_previous: false,
    };
    let mut note = |change: KeyChange| {
        if change.pair.is_none() {
            times
                .entry(Bytes::copy_from_slice(&change.key))
                .or_insert(change.time);
        }
        Ok(())
    };
    let whole = [Selector::prefix(registry.0.clone())];
    source
        .changes(&whole, query, first.timeline, &mut note)
        .await?;
    let ends = certain.iter().filter_map(|it| times.get(&it.key));
    let mut end = ends.map(|time| time.latest).fold(began, i64::max);
    let timed = possible
        .into_iter()
        .filter_map(|it| Some((*times.get(&it.first()?.key)?, it)));
    let mut timed = Vec::from_iter(timed);
    timed.sort_by_key(|(time, _)| time.earliest);
    for (time, mut objects) in timed {
        if time.earliest > end + QUIET_MILLISECONDS && end != 0 {
            break;
        }
        end = end.max(time.latest);
        if owns_encrypted {
            objects[0].precondition = Precondition::GoneAlongside;
        } else {
            objects.truncate(1);
            objects[0].precondition = Precondition::Never(SkipReason::OwnerUnknown);
        }
        certain.extend(objects);
    }
    certain.sort_by(|a, b| a.key.cmp(&b.key));
    certain.dedup_by(|a, b| a.key == b.key);
    Ok(certain)
}
