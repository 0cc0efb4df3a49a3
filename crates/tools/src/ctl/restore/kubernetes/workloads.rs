//! A workload that still exists returns to an earlier state as with `kubectl rollout undo`: the
//! plan writes what users specify, and its controller replaces the pods in due order.

use std::collections::HashSet;

use memchr::memmem;

use super::super::plan::{Difference, Precondition, RestoreAction, RestorePlan, SkipReason};
use super::graph::{Graph, Node};
use super::object::Metadata;
use super::services::lacks_selector;
use super::volumes::removes;
use crate::past::{ObjectPath, Registry};
use etcd_base::go::quote;

/// What controllers create for the objects that own them.
const DERIVED: [&str; 5] = [
    "pods/",
    "replicasets/",
    "controllerrevisions/",
    "jobs/",
    "endpointslices/",
];
const WORKLOADS: [&str; 4] = ["deployments/", "statefulsets/", "daemonsets/", "cronjobs/"];
/// The labels and annotations with which the controller marks the endpoints that it writes.
const ENDPOINTS_MARK: &[u8] = b"endpoints.kubernetes.io/";

/// The metadata of the current object and of the wanted one, as far as they are readable.
fn versions(write: &Difference) -> impl Iterator<Item = Metadata> {
    let pairs = write.seen.iter().chain(&write.wanted.pair);
    pairs.filter_map(|pair| Metadata::of(&pair.value))
}

pub(super) fn may_be_derived(path: &ObjectPath<'_>) -> bool {
    DERIVED.contains(&path.resource) || path.resource == "services/endpoints/"
}

/// Whether an object is a service that has no selector after the plan.
fn ends_without_selector(node: &Node, plan: &RestorePlan) -> bool {
    let put = plan.find(&node.key).filter(|it| it.is_put());
    put.map_or(node.lacks_selector, |it| {
        lacks_selector(it.key(), &it.value())
    })
}

/// Takes out of the plan what belongs to a controller whose object stays.
pub(super) fn leave_to_controllers(live: &Graph, plan: &mut RestorePlan, registry: &Registry) {
    let lasting = live.nodes.iter().zip(live.doomed());
    let lasting = lasting.filter(|(node, is_doomed)| {
        !is_doomed
            && !plan.find(&node.key).is_some_and(removes)
            && !ends_without_selector(node, plan)
    });
    let lasting = Vec::from_iter(lasting.map(|(node, _)| node));
    let keys = HashSet::<&[u8]>::from_iter(lasting.iter().map(|node| &node.key[..]));
    let uids = lasting
        .iter()
        .filter_map(|node| Some(node.metadata.as_ref()?.uid.as_str()));
    let (uids, mut left) = (HashSet::<&str>::from_iter(uids), HashSet::new());
    // Each round reaches one more level of dependents.
    loop {
        let before = plan.writes();
        for write in plan.differences.iter_mut().filter(|it| it.is_write()) {
            let Some(path) = registry.path(write.key()) else {
                continue;
            };
            let owners = Vec::from_iter(
                versions(write)
                    .flat_map(|it| it.owner_references)
                    .map(|it| it.uid),
            );
            let is_derived = if DERIVED.contains(&path.resource) {
                owners.iter().any(|uid| uids.contains(uid.as_str()))
            } else {
                let service =
                    || registry.key(&format!("services/specs/{}/{}", path.namespace, path.name));
                let mut values = write.seen.iter().map(|it| &it.value);
                may_be_derived(&path)
                    && values.any(|it| memmem::find(it, ENDPOINTS_MARK).is_some())
                    && keys.contains(&service()[..])
            };
            // A write gives a pod no time to stop, so its successor could run beside it.
            let ends_pod = path.resource == "pods/" && removes(write) && !owners.is_empty();
            let is_undeleted = write.wanted.precondition == Precondition::Gone;
            if ends_pod
                || is_derived && !is_undeleted
                || owners.iter().any(|uid| left.contains(uid))
            {
                left.extend(versions(write).map(|it| it.uid));
                write.action = RestoreAction::Skip(SkipReason::Controlled);
            }
        }
        if plan.writes() == before {
            return;
        }
    }
}

/// Why the plan must not be written: it takes the selector from a service, but leaves endpoints
/// that were selected, which would then get traffic for good.
pub(super) fn stale_endpoints(
    live: &Graph,
    plan: &RestorePlan,
    registry: &Registry,
) -> Option<String> {
    let is_left = |key: &[u8]| {
        plan.find(key)
            .is_none_or(|it| !it.is_write() && it.action != RestoreAction::Unchanged)
    };
    let slices = registry.key("endpointslices/");
    let nodes = live.nodes.iter().zip(&live.owned);
    let mut services = nodes.filter(|(node, _)| {
        !node.lacks_selector
            && ends_without_selector(node, plan)
            && !plan.find(&node.key).is_some_and(removes)
    });
    let left = services.find_map(|(service, owned)| {
        let path = registry.path(&service.key)?;
        let endpoints = registry.key(&format!(
            "services/endpoints/{}/{}",
            path.namespace, path.name
        ));
        let owned = owned
            .iter()
            .copied()
            .filter(|at| live.nodes[*at].key.starts_with(&slices));
        let mut keys = owned
            .chain(live.position(&endpoints))
            .map(|at| &live.nodes[at].key);
        keys.find(|key| is_left(key))
    })?;
    Some(format!(
        "{} would keep its addresses, although its service loses the selector: select the service with its endpoints and slices, and restore them with --revision and --delete-newer",
        quote(left)
    ))
}

/// Why an undo must not be written: it spares a workload, but reverts what that may depend on.
pub(super) fn half_undone(plan: &RestorePlan, registry: &Registry) -> Option<String> {
    let writes = plan.differences.iter().filter(|it| it.is_write());
    let namespaces = HashSet::<&str>::from_iter(
        writes.filter_map(|it| Some(registry.path(it.key())?.namespace)),
    );
    let mut spared = plan
        .differences
        .iter()
        .filter(|it| it.action == RestoreAction::Skip(SkipReason::ChangedSince));
    let workload = spared.find(|it| {
        let path = registry
            .path(it.key())
            .filter(|path| !path.namespace.is_empty() && namespaces.contains(path.namespace));
        let is_standalone = |path: &ObjectPath<'_>| {
            (DERIVED.contains(&path.resource) || path.is_custom_resource())
                && versions(it).all(|it| it.owner_references.is_empty())
        };
        it.seen.is_some()
            && path.is_some_and(|path| WORKLOADS.contains(&path.resource) || is_standalone(&path))
    })?;
    Some(format!(
        "{} was changed again, last at revision {}, and may need the other objects as they are: extend the period to that revision, or select those objects by name",
        quote(workload.key()),
        workload.seen_revision()
    ))
}

/// The advice for a plan that changes a StatefulSet.
pub(super) fn stuck_rollout(plan: &RestorePlan, registry: &Registry) -> Option<String> {
    let sets = registry.key("statefulsets/");
    let mut updates = plan
        .differences
        .iter()
        .filter(|it| it.action == RestoreAction::Update);
    updates.any(|it| it.key().starts_with(&sets)).then(|| {
        "A StatefulSet replaces no pod while one is not ready: afterwards, delete such pods with kubectl".to_owned()
    })
}
