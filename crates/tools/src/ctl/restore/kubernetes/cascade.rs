//! Finds the objects that Kubernetes deletes because of one object: its dependents, the resources
//! of a definition, and the contents of a namespace.

use std::collections::{BTreeSet, HashSet};
use std::pin::pin;

use bytes::Bytes;
use futures_util::TryStreamExt;

use super::super::plan::{Precondition, Wanted};
use super::graph::{self, Graph, Node};
use super::object::is_gone;
use crate::past::{Readable, Registry};
use etcd_client::Error;

/// Objects as they were before a deletion, each to be written if it is gone.
pub(in crate::ctl::restore) struct Cascade {
    pub(in crate::ctl::restore) certain: Vec<Wanted>,
    /// Missing objects that hide their owners, each followed by its own dependents.
    pub(in crate::ctl::restore) possible: Vec<Vec<Wanted>>,
    /// Whether such an object is likely to be a dependent. Secrets belong to custom resources and
    /// service accounts, but not to other built-in objects.
    pub(in crate::ctl::restore) owns_encrypted: bool,
}

pub(in crate::ctl::restore) async fn of(
    source: &impl Readable,
    cluster: &impl Readable,
    registry: &Registry,
    root: &Bytes,
) -> Result<Cascade, Error> {
    let graph = surroundings(source, registry, root).await?;
    let path = |key| registry.path(key);
    let mut visited = HashSet::new();
    let certain = walk(source, cluster, &graph, graph.position(root), &mut visited).await?;
    let owns_encrypted = visited.iter().map(|at| &graph.nodes[*at]).any(|node| {
        path(&node.key).is_some_and(|path| {
            let is_hidden = node.metadata.is_none() && path.resource != "secrets/";
            path.is_custom_resource() || path.resource == "serviceaccounts/" || is_hidden
        })
    });
    let (own, mut possible) = (path(root), Vec::new());
    let mut hidden = Vec::from_iter(0..graph.nodes.len());
    hidden.retain(|at| {
        let node = &graph.nodes[*at];
        // A dependent is in the namespace of its owner, unless that is cluster-scoped.
        let may_belong = own.zip(path(&node.key)).is_some_and(|(own, path)| {
            path.namespace == own.namespace || own.namespace.is_empty() && !own.is_namespace()
        });
        node.metadata.is_none() && may_belong && !visited.contains(at)
    });
    let keys = hidden.iter().map(|at| graph.nodes[*at].key.clone());
    let mut current = pin!(cluster.get_each(keys.collect()));
    for at in hidden {
        let created = current
            .try_next()
            .await?
            .flatten()
            .map(|it| it.create_revision);
        if created != Some(graph.nodes[at].create_revision) {
            possible.push(walk(source, cluster, &graph, Some(at), &mut visited).await?);
        }
    }
    Ok(Cascade {
        certain,
        possible,
        owns_encrypted,
    })
}

/// The objects that can depend on one.
async fn surroundings(
    source: &impl Readable,
    registry: &Registry,
    root: &Bytes,
) -> Result<Graph, Error> {
    let namespace = registry.path(root).and_then(|path| match path.namespace {
        "" => path.is_namespace().then_some(path.name),
        namespace => Some(namespace),
    });
    if let Some(namespace) = namespace {
        let namespaces = BTreeSet::from([namespace.to_owned()]);
        let graph = Graph::new(
            registry,
            graph::read(source, registry, Some(&namespaces)).await?,
        );
        let is_inside = |at: &usize| {
            registry
                .path(&graph.nodes[*at].key)
                .is_some_and(|it| it.is_of(namespace))
        };
        if graph
            .descendants(graph.position(root))
            .iter()
            .all(is_inside)
        {
            return Ok(graph);
        }
    }
    Ok(Graph::new(
        registry,
        graph::read(source, registry, None).await?,
    ))
}

/// An object and its dependents, as far as they have not been visited.
async fn walk(
    source: &impl Readable,
    cluster: &impl Readable,
    graph: &Graph,
    root: Option<usize>,
    visited: &mut HashSet<usize>,
) -> Result<Vec<Wanted>, Error> {
    let (mut found, mut level) = (Vec::new(), Vec::from_iter(root));
    loop {
        // What was terminating before has another cause.
        let is_root = |at: &usize| Some(*at) == root;
        level.retain(|at| {
            (is_root(at) || !graph.nodes[*at].is_terminating()) && visited.insert(*at)
        });
        if level.is_empty() {
            return Ok(found);
        }
        let keys = Vec::from_iter(level.iter().map(|at| graph.nodes[*at].key.clone()));
        let mut earlier = pin!(source.get_each(keys.clone()));
        let mut current = pin!(cluster.get_each(keys));
        for at in std::mem::take(&mut level) {
            let node = &graph.nodes[at];
            let (was, is) = (
                earlier.try_next().await?.flatten(),
                current.try_next().await?.flatten(),
            );
            let Some(was) = was else { continue };
            found.push(Wanted::new(&node.key, Some(&was), Precondition::Gone));
            // The garbage collector takes a deleted owner off the objects that it spares.
            let is_spared = is.as_ref().is_some_and(|is| {
                !is_gone(&was, Some(is)) && Node::new(Bytes::new(), is).owners() != node.owners()
            });
            if !is_spared || is_root(&at) {
                level.extend(graph.dependents(at));
            }
        }
    }
}
