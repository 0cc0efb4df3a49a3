//! Takes out of a plan the writes that would disturb objects which stay.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use memchr::memmem;

use super::super::plan::{Difference, RestoreAction, RestorePlan, SkipReason};
use super::graph::{Graph, Node};
use super::object::Metadata;
use super::volumes::removes;
use crate::past::Registry;

/// What other objects refer to by name, without owning it.
const REFERENCED: [&str; 4] = [
    "configmaps/",
    "secrets/",
    "serviceaccounts/",
    "persistentvolumeclaims/",
];

pub(super) fn spare(plan: &mut RestorePlan, registry: &Registry) {
    let needed = needed_by_spared(plan, registry);
    for write in plan.differences.iter_mut().filter(|it| it.is_write()) {
        if needed.contains(write.key()) {
            write.action = RestoreAction::Skip(SkipReason::Needed);
        } else if removes_controlled_pod(write, registry) {
            write.action = RestoreAction::Skip(SkipReason::Controlled);
        }
    }
}

/// A write gives a pod no time to stop, so its successor could run beside it.
fn removes_controlled_pod(write: &Difference, registry: &Registry) -> bool {
    let is_pod = registry
        .path(write.key())
        .is_some_and(|it| it.resource == "pods/");
    let pod = write.seen.as_ref().filter(|_| is_pod && removes(write));
    pod.and_then(|it| Metadata::of(&it.value))
        .is_some_and(|it| !it.owner_references.is_empty())
}

/// The keys of what an undo must leave to the objects that it spares: their dependents, and what
/// they name and it would delete.
fn needed_by_spared(plan: &RestorePlan, registry: &Registry) -> HashSet<Bytes> {
    let is_spared = |it: &Difference| it.action == RestoreAction::Skip(SkipReason::ChangedSince);
    let objects = plan
        .differences
        .iter()
        .filter(|it| registry.contains(it.key()));
    if !objects.clone().any(is_spared) {
        return HashSet::new();
    }
    let nodes = objects.filter_map(|it| {
        let pair = if is_spared(it) {
            it.seen.as_ref()
        } else {
            it.seen.as_ref().or(it.wanted.pair.as_ref())
        };
        Some(Node::new(
            it.key().clone(),
            pair.filter(|_| is_spared(it) || it.is_write())?,
        ))
    });
    let graph = Graph::new(registry, nodes.collect());
    let difference = |at: usize| plan.find(&graph.nodes[at].key);
    let mut next =
        Vec::from_iter((0..graph.nodes.len()).filter(|at| difference(*at).is_some_and(is_spared)));
    let (mut needed, mut values) = (HashSet::new(), HashMap::<_, Vec<u8>>::new());
    while let Some(at) = next.pop() {
        let key = &graph.nodes[at].key;
        if needed.insert(key.clone()) {
            next.extend(&graph.owned[at]);
            let seen = difference(at).and_then(|it| it.seen.as_ref());
            if let Some((path, seen)) = registry.path(key).zip(seen) {
                values
                    .entry(path.namespace)
                    .or_default()
                    .extend_from_slice(&seen.value);
            }
        }
    }
    let deletions = plan
        .differences
        .iter()
        .filter(|it| it.action == RestoreAction::Delete);
    let named = deletions.filter(|it| {
        let path = registry
            .path(it.key())
            .filter(|path| REFERENCED.contains(&path.resource));
        path.is_some_and(|path| {
            values
                .get(path.namespace)
                .is_some_and(|it| has_string(it, path.name))
        })
    });
    needed.extend(named.map(|it| it.key().clone()));
    needed
}

/// Whether protobuf or JSON has a whole string, in whichever field.
fn has_string(encoded: &[u8], text: &str) -> bool {
    let mut with_length = Vec::new();
    prost::encoding::encode_varint(text.len() as u64, &mut with_length);
    with_length.extend_from_slice(text.as_bytes());
    let forms = [with_length, format!("\"{text}\"").into_bytes()];
    forms
        .iter()
        .any(|form| memmem::find(encoded, form).is_some())
}
