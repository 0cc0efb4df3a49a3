//! The order in which objects are written, so that an operator finds those that it would otherwise
//! create.

use std::cmp::Reverse;

use super::super::plan::{Difference, RestoreAction, RestorePlan};
use super::graph::{Graph, Node};
use crate::past::Registry;
use etcd_base::pb::KeyValueFields;

/// The positions of the plan's objects in groups, whose members can be written in any order.
/// Dependents are put before their owners, and definitions and namespaces last. Deletions follow,
/// owners first.
pub(in crate::ctl::restore) fn waves(plan: &RestorePlan, registry: &Registry) -> Vec<Vec<usize>> {
    let mut waves = dependents_first(plan, registry, |it| {
        it.wanted.pair.as_ref().filter(|_| it.is_put())
    });
    let deletions = dependents_first(plan, registry, |it| {
        it.seen
            .as_ref()
            .filter(|_| it.action == RestoreAction::Delete)
    });
    waves.extend(deletions.into_iter().rev());
    waves
}

fn dependents_first(
    plan: &RestorePlan,
    registry: &Registry,
    pair: impl Fn(&Difference) -> Option<&KeyValueFields>,
) -> Vec<Vec<usize>> {
    let objects = plan.differences.iter().enumerate();
    let objects = objects.filter(|(_, it)| registry.contains(it.key()));
    let objects = objects.filter_map(|(at, it)| Some((at, Node::new(it.key().clone(), pair(it)?))));
    // Both are in key order.
    let (positions, nodes): (Vec<_>, Vec<_>) = objects.unzip();
    let graph = Graph::new(registry, nodes);
    let ranks = ranks(&graph, registry);
    let mut order = Vec::from_iter(0..positions.len());
    // Opaque objects hide their owners, which are usually older.
    let is_opaque = |at: usize| graph.nodes[at].metadata.is_none();
    order.sort_by_key(|&at| {
        (
            ranks[at],
            !is_opaque(at),
            Reverse(graph.nodes[at].create_revision),
        )
    });
    let opaque_resource = |at: usize| {
        is_opaque(at).then(|| {
            registry
                .path(&graph.nodes[at].key)
                .map(|path| path.resource)
        })
    };
    let waves =
        order.chunk_by(|&a, &b| ranks[a] == ranks[b] && opaque_resource(a) == opaque_resource(b));
    waves
        .map(|wave| wave.iter().map(|at| positions[*at]).collect())
        .collect()
}

/// For each object, whether it is or owns a definition (1) or a namespace (2), and the length of
/// its longest chain of dependents. The objects of a cycle share a rank.
fn ranks(graph: &Graph, registry: &Registry) -> Vec<(u8, usize)> {
    let count = graph.nodes.len();
    let mut ranks = Vec::from_iter(
        graph
            .nodes
            .iter()
            .map(|node| match registry.path(&node.key) {
                Some(path) if path.is_namespace() => (2, 0),
                Some(path) if path.is_definition() => (1, 0),
                _ => (0, 0),
            }),
    );
    let mut unranked = Vec::from_iter((0..count).map(|at| graph.dependents(at).count()));
    let mut parents = vec![Vec::new(); count];
    for at in 0..count {
        for dependent in graph.dependents(at) {
            parents[dependent].push(at);
        }
    }
    let mut ready = Vec::from_iter((0..count).filter(|at| unranked[*at] == 0));
    while let Some(at) = ready.pop() {
        let (tier, height) = ranks[at];
        for &parent in &parents[at] {
            ranks[parent] = (ranks[parent].0.max(tier), ranks[parent].1.max(height + 1));
            unranked[parent] -= 1;
            ready.extend((unranked[parent] == 0).then_some(parent));
        }
    }
    for at in (0..count).filter(|at| unranked[*at] > 0) {
        ranks[at].1 = count;
    }
    ranks
}
