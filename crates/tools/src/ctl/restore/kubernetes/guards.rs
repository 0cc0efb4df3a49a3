//! Foresees what Kubernetes would do with the result of a plan.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::super::plan::{Difference, RestoreAction, RestorePlan, SkipReason};
use super::graph::{self, Graph, Node, is_built_in};
use super::hold::lease_key;
use super::object::{Metadata, is_gone, is_object, is_same, is_terminating};
use crate::past::{ObjectPath, Readable, Registry};
use etcd_base::go::quote;
use etcd_client::{Error, text};
use etcd_platform::diagnostic::shell_word;

/// Number of segments that the `--etcd-prefix` of kube-apiserver is assumed to have at most.
const PREFIX_SEGMENTS_MAX: usize = 8;

/// Whether the plan creates an object, changes a UID or ends a deletion.
pub(in crate::ctl::restore) fn needs_hold(plan: &RestorePlan, registry: &Registry) -> bool {
    let mut puts = plan.differences.iter().filter(|it| it.is_put());
    puts.any(|it| registry.contains(it.key()) && brings_back(it))
}

fn brings_back(put: &Difference) -> bool {
    let pair = put.wanted.pair.as_ref();
    pair.is_some_and(|pair| is_object(&pair.value) && is_gone(pair, put.seen.as_ref()))
}

/// Takes out of the plan what Kubernetes would delete again, and notes what else it would delete.
/// Returns why the plan must not be written at all.
pub(in crate::ctl::restore) async fn examine(
    cluster: &impl Readable,
    plan: &mut RestorePlan,
    registry: &Registry,
) -> Result<Option<String>, Error> {
    if let Some(prefix) = other_prefix(cluster, plan, registry).await? {
        return Ok(Some(format!(
            "these keys are objects of a Kubernetes cluster, which need its rules: add --kubernetes-prefix={}",
            shell_word(&prefix)
        )));
    }
    plan.collected.clear();
    let lease = lease_key(registry);
    for object in plan
        .differences
        .iter_mut()
        .filter(|it| registry.contains(it.key()))
    {
        if object.is_write() && *object.key() == lease {
            object.action = RestoreAction::Skip(SkipReason::ControllersLease);
        } else if object.is_put() && is_terminating(&object.value()) {
            object.action = RestoreAction::Skip(SkipReason::Terminating);
        }
    }
    let Some(namespaces) = affected(plan, registry) else {
        return Ok(None);
    };
    let is_everywhere = namespaces.contains("");
    let live = graph::read(cluster, registry, (!is_everywhere).then_some(&namespaces));
    let live = Graph::new(registry, live.await?);
    let (result, is_doomed) = loop {
        let result = Graph::new(registry, overlay(&live, plan, registry));
        let is_doomed = result.doomed();
        if !skip_doomed(plan, registry, &result, &is_doomed) {
            break (result, is_doomed);
        }
    };
    let overwritten = plan
        .differences
        .iter()
        .filter(|it| it.is_write() && it.seen.is_some());
    let overwritten = overwritten.filter_map(|it| registry.path(it.key()));
    let rolled_back = overwritten
        .filter(manages_claims)
        .map(|path| path.namespace);
    let rolled_back = HashSet::<&str>::from_iter(rolled_back);
    let (mut collected, mut endangered) = (Vec::new(), Vec::new());
    for (node, was_doomed) in live.nodes.iter().zip(live.doomed()) {
        let Some(path) = registry.path(&node.key).filter(|_| !was_doomed) else {
            continue;
        };
        let is_collected = result.position(&node.key).is_some_and(|at| is_doomed[at]);
        collected.extend(is_collected.then(|| node.key.clone()));
        if path.resource != "persistentvolumeclaims/" {
            continue;
        }
        let planned = plan.find(&node.key);
        let is_newer = match planned.map(|it| it.action) {
            Some(RestoreAction::Unchanged | RestoreAction::Update) => false,
            _ => node.create_revision > plan.origin.revision,
        };
        if is_collected
            || planned.is_some_and(removes)
            || is_newer && rolled_back.contains(path.namespace)
        {
            endangered.push(quote(format!("{}/{}", path.namespace, path.name)));
        }
    }
    plan.collected = collected;
    Ok((!endangered.is_empty()).then(|| format!(
        "Kubernetes could delete the volumes of these claims, which are newer than the target or would lose their owners: {}. \
         Select only objects that own no claims. To discard the claims instead, set the reclaim policy of their volumes to Retain, \
         and delete them and their owners with kubectl first",
        endangered.join(", ")
    )))
}

/// Whether a write takes an existing object away, by deleting or replacing it.
fn removes(write: &Difference) -> bool {
    match (&write.wanted.pair, &write.seen) {
        (Some(pair), Some(seen)) => write.is_write() && !is_same(pair, seen),
        _ => write.action == RestoreAction::Delete,
    }
}

/// Whether an earlier version of the object, such as one with fewer replicas, can make its
/// controller delete claims.
fn manages_claims(path: &ObjectPath<'_>) -> bool {
    path.resource == "statefulsets/"
        || path
            .group_and_plural()
            .is_some_and(|(group, _)| !is_built_in(group))
}

/// The namespaces in which the plan changes who owns whom; the empty name stands for all. `None`:
/// it changes that nowhere, so the user needs no permission on other keys.
fn affected(plan: &RestorePlan, registry: &Registry) -> Option<BTreeSet<String>> {
    let mut namespaces: Option<BTreeSet<String>> = None;
    for write in plan.differences.iter().filter(|it| it.is_write()) {
        let (value, seen) = (write.value(), write.seen.as_ref().map(|it| &it.value[..]));
        let Some(path) = registry.path(write.key()) else {
            continue;
        };
        let owners = |value| Metadata::of(value).map(|it| it.owner_references);
        let is_contained = write.action == RestoreAction::Update
            && !brings_back(write)
            && !manages_claims(&path)
            && seen.and_then(owners) == owners(&value);
        if !is_contained && (is_object(&value) || seen.is_some_and(is_object)) {
            let namespaces = namespaces.get_or_insert_default();
            if !path.namespace.is_empty() || removes(write) {
                namespaces.insert(path.namespace.to_owned());
            }
        }
    }
    namespaces
}

/// The objects after the plan. Those that it skips because they would be deleted are among them,
/// so that their dependents share their fate.
fn overlay(live: &Graph, plan: &RestorePlan, registry: &Registry) -> Vec<Node> {
    let kept = live
        .nodes
        .iter()
        .filter(|it| !plan.find(&it.key).is_some_and(Difference::is_write));
    let planned = plan.differences.iter().filter(|it| {
        let is_doomed = matches!(
            it.action,
            RestoreAction::Skip(SkipReason::Terminating | SkipReason::Orphaned)
        );
        registry.contains(it.key())
            && (it.is_put() || is_doomed && live.position(it.key()).is_none())
    });
    let planned =
        planned.filter_map(|it| Some(Node::new(it.key().clone(), it.wanted.pair.as_ref()?)));
    kept.cloned().chain(planned).collect()
}

/// Returns whether it has changed the plan.
fn skip_doomed(
    plan: &mut RestorePlan,
    registry: &Registry,
    result: &Graph,
    is_doomed: &[bool],
) -> bool {
    let lasting = result
        .nodes
        .iter()
        .zip(is_doomed)
        .filter(|(_, is_doomed)| !**is_doomed);
    let paths = lasting.filter_map(|(node, _)| registry.path(&node.key));
    let containers = paths.flat_map(|path| Vec::from_iter(path.containers()));
    let in_use = HashSet::<Bytes>::from_iter(containers.map(|it| registry.key(&it)));
    let before = plan.writes();
    for write in &mut plan.differences {
        if write.is_put() && result.position(write.key()).is_some_and(|at| is_doomed[at]) {
            write.action = RestoreAction::Skip(SkipReason::Orphaned);
        } else if write.action == RestoreAction::Delete && in_use.contains(write.key()) {
            write.action = RestoreAction::Skip(SkipReason::InUse);
        }
    }
    plan.writes() < before
}

/// The prefix of a Kubernetes cluster, other than the given one, whose objects the plan writes.
async fn other_prefix(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
) -> Result<Option<String>, Error> {
    let mut prefixes = BTreeSet::new();
    for write in plan.differences.iter().filter(|it| it.is_write()) {
        let seen = write.seen.as_ref();
        if let Ok(key) = str::from_utf8(write.key())
            && !registry.contains(write.key())
            && (is_object(&write.value()) || seen.is_some_and(|it| is_object(&it.value)))
        {
            let ends = key.match_indices('/').map(|(at, _)| at + 1);
            let count = key.matches('/').count().saturating_sub(1);
            prefixes.extend(
                ends.take(count.min(PREFIX_SEGMENTS_MAX))
                    .map(|end| &key[..end]),
            );
        }
    }
    for prefix in prefixes {
        match cluster
            .get(&Registry::new(prefix).key("namespaces/kube-system"))
            .await
        {
            Ok(Some(found)) if is_object(&found.value) => return Ok(Some(prefix.to_owned())),
            Err(error) if !error.is(text::PERMISSION_DENIED) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}
