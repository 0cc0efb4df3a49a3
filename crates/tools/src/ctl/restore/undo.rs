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
    PastSource, Registry, Selection, StateOrigin, Writable, describe_period, shown_time,
};
use etcd_archive::{
    ChangeCoverage, ChangeQuery, CoveredPeriod, KeyChange, Moment, Period, Target, at_millisecond,
};
use etcd_cli::exit::Failure;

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
            pair => Precondition::Left(pair.as_ref().map(Fingerprint::of)),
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
    let covered = whole_period(source, coverage.await?)?;
    if let Some((revision, time)) = undecided {
        return Err(Failure::error(format!(
            "cannot determine whether revision {revision}, of {}, belongs to the period: select it by the revisions that `etcdctl history` lists",
            shown_time(time).unwrap_or("an unknown time".to_owned())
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
    touched.retain(|_, wanted| !is_net_unchanged(wanted));

    // The present does not show that a deleted key was created and deleted again.
    let deleted = touched
        .values()
        .filter(|it| it.precondition == Precondition::Left(None));
    let deleted = HashSet::<Bytes>::from_iter(deleted.map(|it| it.key.clone()));
    let later = ChangeQuery {
        selects: &|key| deleted.contains(key),
        period: Period {
            since: Some(Moment::Revision(covered.last_revision + 1)),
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
        source
            .changes(&selection.selectors, later, timeline, &mut spare)
            .await?;
    }
    if let Some(recent) = recent.filter(|_| !deleted.is_empty()) {
        let read = recent
            .changes(&selection.selectors, later, None, &mut spare)
            .await;
        notes.extend(read.err().map(unread_history));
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

/// The note for a plan that could not be checked against the cluster's own history.
pub(super) fn unread_history(failure: Failure) -> String {
    let why = failure.message.unwrap_or_default();
    format!("Changes after the end of the source are unknown: {why}")
}

/// Fails unless the source has every change of the period.
fn whole_period(source: &PastSource, coverage: ChangeCoverage) -> Result<CoveredPeriod, Failure> {
    if let Some(fault) = coverage.fault {
        return Err(Failure::error(format!(
            "changes of the period may be missing: {fault}"
        )));
    }
    let mut periods = coverage.periods.iter();
    let whole = periods.find(|it| it.has_start && it.has_end).cloned();
    whole.ok_or_else(|| {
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

/// Whether the period has left the key as it found it.
fn is_net_unchanged(wanted: &Wanted) -> bool {
    let before = wanted
        .pair
        .as_ref()
        .map(|pair| Fingerprint::of(pair).content);
    matches!(wanted.precondition, Precondition::Left(left) if left.map(|it| it.content) == before)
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
