//! Foresees what Kubernetes would do with the result of a plan.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::super::plan::{Difference, RestoreAction, RestorePlan, SkipReason};
use super::graph::{self, Graph, Node, SYSTEM_NAMESPACE};
use super::hold::lease_key;
use super::object::{is_gone, is_object, is_terminating};
use super::services::lacks_selector;
use super::volumes::{self, changes_owners, may_shrink, removes};
use super::workloads;
use crate::past::{Readable, Registry};
use etcd_base::go::escape_controls;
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
/// Returns why the plan must not be written at all. `allowed`: the claims that the user has given
/// up.
pub(in crate::ctl::restore) async fn examine(
    cluster: &impl Readable,
    plan: &mut RestorePlan,
    registry: &Registry,
    allowed: &[String],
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

    let mut endangered = BTreeSet::new();
    if let Some(namespaces) = affected(plan, registry) {
        let is_everywhere = namespaces.contains("");
        let live = graph::read(cluster, registry, (!is_everywhere).then_some(&namespaces));
        let live = Graph::new(registry, live.await?);
        workloads::leave_to_controllers(&live, plan, registry);
        if let Some(objection) = workloads::stale_endpoints(&live, plan, registry) {
            return Ok(Some(objection));
        }
        foresee(&live, plan, registry);
        endangered = volumes::endangered_by_owners(&live, plan, registry);
    }
    let effects = volumes::effects(cluster, plan, registry).await?;
    for (key, reason) in effects.skipped {
        if let Ok(at) = plan.differences.binary_search_by(|it| it.key().cmp(&key)) {
            plan.differences[at].action = RestoreAction::Skip(reason);
        }
    }
    if let Some(objection) = workloads::half_undone(plan, registry) {
        return Ok(Some(objection));
    }
    plan.cautions
        .extend(workloads::stuck_rollout(plan, registry));
    plan.cautions.extend((!effects.lost.is_empty()).then(|| {
        format!("The data of these claims is probably gone, because their volumes were deleted or given to others: {}", listed(effects.lost))
    }));
    if !effects.reclaimed.is_empty() {
        return Ok(Some(format!(
            "Kubernetes would delete the volumes {} with all data, because their earlier claims are missing: select those claims too, or leave the volumes out",
            listed(effects.reclaimed)
        )));
    }
    endangered.extend(effects.unbound);
    endangered.retain(|claim| !allowed.contains(claim));
    let names = Vec::from_iter(endangered).join(",");
    Ok((!names.is_empty()).then(|| format!(
        "the claims {} could lose their volumes with all data, because the plan changes these claims, their owners or their volumes. \
         Select fewer objects. Or set the reclaim policy of the volumes to Retain, and add --allow-claim={}",
        escape_controls(&names),
        shell_word(&names)
    )))
}

fn listed(names: impl IntoIterator<Item = String>) -> String {
    escape_controls(Vec::from_iter(names).join(",").as_bytes()).into_owned()
}

fn foresee(live: &Graph, plan: &mut RestorePlan, registry: &Registry) {
    loop {
        let result = Graph::new(registry, overlay(live, plan, registry));
        let is_doomed = result.doomed();
        if skip_doomed(plan, registry, (live, &result), &is_doomed) {
            continue;
        }
        let safe = live
            .nodes
            .iter()
            .zip(live.doomed())
            .filter(|(_, was_doomed)| !was_doomed);
        let collected =
            safe.filter(|(node, _)| result.position(&node.key).is_some_and(|at| is_doomed[at]));
        plan.collected = collected.map(|(node, _)| node.key.clone()).collect();
        return;
    }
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

        let loses_selector = lacks_selector(write.key(), &value)
            && seen.is_some_and(|it| !lacks_selector(write.key(), it));
        let is_contained = write.action == RestoreAction::Update
            && !loses_selector
            && !workloads::may_be_derived(&path)
            && !brings_back(write)
            && !may_shrink(write, registry)
            && !changes_owners(write);
        if !is_contained && (is_object(&value) || seen.is_some_and(is_object)) {
            let namespaces = namespaces.get_or_insert_default();
            // What a cluster-scoped object owns can be anywhere.
            let reaches_far =
                removes(write) || changes_owners(write) || may_shrink(write, registry);
            if !path.namespace.is_empty() || reaches_far && write.seen.is_some() {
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
    (live, result): (&Graph, &Graph),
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
        let is_homeless = || {
            let mut missing = result.missing_containers(registry, write.key());
            missing.any(|key| live.position(&key).is_none())
        };
        if write.is_put()
            && (result.position(write.key()).is_some_and(|at| is_doomed[at]) || is_homeless())
        {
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
            .get(&Registry::new(prefix).key(SYSTEM_NAMESPACE))
            .await
        {
            Ok(Some(found)) if is_object(&found.value) => return Ok(Some(prefix.to_owned())),
            Err(error) if !error.is(text::PERMISSION_DENIED) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}
