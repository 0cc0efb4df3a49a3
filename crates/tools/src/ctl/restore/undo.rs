//! `--undo`: plans the reversal of the changes of a period.
//!
//! Each key that the period has changed gets the state that it had before, if it is still as the
//! period has left it.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::kubernetes::graph::{Graph, Node};
use super::kubernetes::object::is_terminating;
use super::plan::{
    Fingerprint, Planner, Precondition, RestorePlan, RestorePolicy, SkipReason, Wanted,
};
use crate::past::{
    PastSource, Registry, Selection, StateOrigin, Writable, describe_period, exact_time,
};
use etcd_archive::{
    ChangeCoverage, ChangeQuery, KeyChange, Moment, Period, Target, at_millisecond, local,
};
use etcd_cli::exit::Failure;

const BY_REVISIONS: &str = "select the period by the revisions that `etcdctl history` lists";

/// `recent` is the cluster's history, if the source is another one.
/// `namespace` narrows the selection to that Kubernetes namespace, and what it owned elsewhere.
pub(super) async fn plan(
    (source, recent): (&PastSource, Option<&PastSource>),
    cluster: &impl Writable,
    (selection, namespace): (&Selection, Option<&str>),
    period: Period,
    policy: &RestorePolicy,
) -> Result<RestorePlan, Failure> {
    let registry = &policy.registry;
    let timeline = source.timeline_of(match period.since {
        Some(Moment::Revision(revision)) => Target::Revision(revision),
        Some(Moment::Time(time)) => Target::Time(at_millisecond(time)),
        None => Target::Latest,
    });
    let timeline = timeline.await?;
    let (mut touched, mut undecided) = (BTreeMap::<Bytes, Wanted>::new(), None);
    let mut revisions = None;
    let mut note = |change: KeyChange| {
        if change.is_discarded {
            return Ok(());
        }
        if period.is_undecided(change.time) {
            undecided.get_or_insert((change.revision, change.time));
        }
        let (first, last) = revisions.get_or_insert((change.revision, change.revision));
        (*first, *last) = (change.revision.min(*first), change.revision.max(*last));
        let left = match &change.pair {
            Some(pair) if registry.contains(&change.key) && is_terminating(&pair.value) => {
                Precondition::Deleting
            }
            pair => Precondition::Left(
                pair.as_ref()
                    .map(|it| Fingerprint::of(&change.key, it, registry)),
            ),
        };
        if let Some(wanted) = touched.get_mut(&change.key) {
            wanted.precondition = left;
        } else {
            let wanted = Wanted::new(&change.key, change.previous.as_ref(), left);
            touched.insert(wanted.key.clone(), wanted);
        }
        Ok(())
    };
    let query = ChangeQuery {
        selects: &|key| selection.contains(key),
        period,
        needs_previous: true,
    };
    let coverage = source.changes(&selection.selectors, query, timeline, &mut note);
    require_period(source, coverage.await?)?;
    if let Some((revision, time)) = undecided {
        let [earliest, latest] = [time.earliest, time.latest].map(|time| match time {
            0 => "an unknown time".to_owned(),
            time => exact_time(at_millisecond(time)),
        });
        return Err(Failure::error(format!(
            "revision {revision} was made between {earliest} and {latest}, so it may not belong to the period: {BY_REVISIONS}"
        )));
    }
    if let Some(name) = namespace {
        narrow(&mut touched, registry, name);
    }
    let Some((first, last)) = revisions.filter(|_| !touched.is_empty()) else {
        return Err(Failure::error(
            "nothing to undo: the period has no change of these keys; `etcdctl history` lists their changes",
        ));
    };
    touched.retain(|_, wanted| !is_net_unchanged(wanted, registry));

    // The present does not show that a deleted key was created and deleted again.
    let deleted = touched
        .values()
        .filter(|it| it.precondition == Precondition::Left(None));
    let deleted = HashSet::<Bytes>::from_iter(deleted.map(|it| it.key.clone()));
    let selects = |key: &[u8]| deleted.contains(key);
    let after = |revision: i64| ChangeQuery {
        selects: &selects,
        period: Period {
            since: Some(Moment::Revision(revision + 1)),
            until: None,
        },
        needs_previous: false,
    };
    let mut spare = |change: KeyChange| {
        let created = change
            .pair
            .filter(|it| it.version == 1 && !change.is_discarded);
        if let Some((created, wanted)) = created.zip(touched.get_mut(&change.key))
            // An earlier attempt of this undo, whose work Kubernetes may have deleted again.
            && !(registry.contains(&change.key) && wanted.pair.as_ref().is_some_and(|it| it.value == created.value))
        {
            wanted.precondition = Precondition::Never(SkipReason::ChangedSince);
        }
        Ok(())
    };
    let mut notes = vec![format!(
        "This undoes the changes of revisions {first} to {last}"
    )];
    if !deleted.is_empty() {
        let later = source
            .changes(&selection.selectors, after(last), timeline, &mut spare)
            .await?;
        let end = later.periods.first().map_or(last, |it| it.last_revision);
        if let Some(recent) = recent {
            let read = recent
                .changes(&selection.selectors, after(end), None, &mut spare)
                .await;
            notes.extend(unknown_changes(read.as_ref(), end).map(|why| {
                format!("Keys that were created and deleted again cannot be spared, because {why}")
            }));
        }
    }

    let mut plan = RestorePlan::new(StateOrigin {
        kind: source.kind(),
        revision: first - 1,
        time: None,
    });
    plan.notes = notes;
    plan.notes.extend(selection.omission().map(str::to_owned));
    let planner = Planner::new(cluster, policy, &mut plan);
    planner.add_all(touched.into_values().collect()).await?;
    Ok(plan)
}

/// Why the cluster's own history does not continue a source that ends at a revision.
pub(super) fn unknown_changes(read: Result<&ChangeCoverage, &Failure>, end: i64) -> Option<String> {
    let why = match read {
        Ok(coverage) if coverage.periods.iter().all(|it| it.has_start) => return None,
        Ok(_) => "the cluster has compacted them",
        Err(failure) => failure.message.as_deref().unwrap_or_default(),
    };
    Some(format!(
        "the changes after revision {end} are unknown ({why})"
    ))
}

/// Fails unless the source has every change of the period.
fn require_period(source: &PastSource, coverage: ChangeCoverage) -> Result<(), Failure> {
    if let Some(fault) = coverage.fault {
        return Err(Failure::error(format!(
            "changes of the period may be missing: {fault}"
        )));
    }
    if let Some((from, to)) = coverage.uncertain {
        let (from, to) = (local(from), local(to));
        return Err(Failure::error(format!(
            "the times between {from} and {to} are uncertain: {BY_REVISIONS}"
        )));
    }
    let mut periods = coverage.periods.iter();
    let is_whole = periods.any(|it| it.has_start && it.has_end);
    is_whole.ok_or_else(|| {
        let periods = Vec::from_iter(coverage.periods.iter().map(describe_period));
        let covered = if periods.is_empty() {
            "none of it".to_owned()
        } else {
            periods.join(", and ")
        };
        Failure::error(format!(
            "the {} does not cover the whole period; it has {covered}: narrow the period, or {}",
            source.kind(),
            source.alternative()
        ))
    })
}

/// Whether the period has left the key as it found it, except for an object's status.
fn is_net_unchanged(wanted: &Wanted, registry: &Registry) -> bool {
    match (&wanted.pair, wanted.precondition) {
        (Some(before), Precondition::Left(Some(left))) => {
            left.is_like(Fingerprint::of(&wanted.key, before, registry))
        }
        (before, left) => before.is_none() && left == Precondition::Left(None),
    }
}

/// Keeps the keys of a namespace, and those of the objects that were deleted because of it.
fn narrow(touched: &mut BTreeMap<Bytes, Wanted>, registry: &Registry, name: &str) {
    let deleted = touched.values().filter(|it| {
        matches!(
            it.precondition,
            Precondition::Left(None) | Precondition::Deleting
        )
    });
    let nodes = deleted.filter_map(|it| Some(Node::new(it.key.clone(), it.pair.as_ref()?)));
    let graph = Graph::new(registry, nodes.collect());
    let root = graph.position(&registry.key(&format!("namespaces/{name}")));
    let owned = graph.descendants(root).into_iter();
    let owned = HashSet::<&Bytes>::from_iter(owned.map(|at| &graph.nodes[at].key));
    touched.retain(|key, _| {
        owned.contains(key) || registry.path(key).is_some_and(|it| it.is_of(name))
    });
}
