//! Objects, and which of them Kubernetes deletes because of which others.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;

use super::object::{Metadata, OwnerReference};
use super::services::lacks_selector;
use crate::past::{ObjectPath, Pager, Readable, Registry, Selector};
use etcd_base::pb::KeyValueFields;
use etcd_client::Error;

/// Every cluster has it.
pub(super) const SYSTEM_NAMESPACE: &str = "namespaces/kube-system";
const API_SERVICES: &str = "apiregistration.k8s.io/apiservices/";

/// An object without its value.
#[derive(Clone, Debug)]
pub(in crate::ctl::restore) struct Node {
    pub(in crate::ctl::restore) key: Bytes,
    /// `None`: its value is opaque.
    pub(super) metadata: Option<Metadata>,
    pub(super) create_revision: i64,
    /// It is a service without a selector.
    pub(super) lacks_selector: bool,
}

impl Node {
    pub(in crate::ctl::restore) fn new(key: Bytes, pair: &KeyValueFields) -> Self {
        Self {
            lacks_selector: lacks_selector(&key, &pair.value),
            key,
            metadata: Metadata::of(&pair.value),
            create_revision: pair.create_revision,
        }
    }

    pub(super) fn owners(&self) -> &[OwnerReference] {
        self.metadata
            .as_ref()
            .map_or(&[], |it| &it.owner_references)
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.metadata.as_ref().is_some_and(Metadata::is_terminating)
    }
}

/// The prefixes, each of one resource in one namespace, and the cluster-scoped keys that have the
/// selected objects. Transient resources are left out.
pub(super) async fn selectors(
    keys: &impl Readable,
    registry: &Registry,
    selects: impl Fn(&ObjectPath<'_>) -> bool,
) -> Result<Vec<Selector>, Error> {
    let mut pager = Pager::of_keys(keys, &Selector::prefix(registry.0.clone()));
    let mut selectors = Vec::<Selector>::new();
    while let Some(KeyValueFields { key, .. }) = pager.next().await? {
        let path = registry.path(&key);
        let Some(path) = path.filter(|it| !registry.is_transient(&key) && selects(it)) else {
            continue;
        };
        if !selectors.last().is_some_and(|last| last.contains(&key)) {
            let prefix = &key[..key.len() - path.name.len()];
            selectors.push(Selector::prefix(Bytes::copy_from_slice(prefix)));
        }
    }
    Ok(selectors)
}

/// The cluster-scoped objects and those of some namespaces; `None`: of all.
pub(super) async fn read(
    keys: &impl Readable,
    registry: &Registry,
    namespaces: Option<&BTreeSet<String>>,
) -> Result<Vec<Node>, Error> {
    let selects = |path: &ObjectPath<'_>| {
        path.namespace.is_empty() || namespaces.is_none_or(|it| it.contains(path.namespace))
    };
    let mut nodes = Vec::new();
    for selector in selectors(keys, registry, selects).await? {
        let mut pager = Pager::new(keys, &selector);
        while let Some(pair) = pager.next().await? {
            nodes.push(Node::new(Bytes::copy_from_slice(&pair.key), &pair));
        }
    }
    Ok(nodes)
}

/// Objects are identified by their positions.
pub(in crate::ctl::restore) struct Graph {
    /// In key order.
    pub(in crate::ctl::restore) nodes: Vec<Node>,
    /// What each object owns.
    pub(super) owned: Vec<Vec<usize>>,
    /// The objects of each namespace and definition, and the endpoints of each service.
    pub(super) contents: Vec<Vec<usize>>,
    /// How many owners of each object exist. `None`: it has none, or one that is stored elsewhere.
    owners: Vec<Option<usize>>,
    /// The API groups that extension servers store, without definitions.
    extensions: HashSet<String>,
}

impl Graph {
    pub(in crate::ctl::restore) fn new(registry: &Registry, mut nodes: Vec<Node>) -> Self {
        nodes.sort_by(|a, b| a.key.cmp(&b.key));
        let paths = Vec::from_iter(nodes.iter().map(|node| registry.path(&node.key)));
        let (mut by_uid, mut opaque_by_name) = (HashMap::new(), HashMap::<_, Vec<_>>::new());
        let mut cluster_scoped = HashMap::new();
        let (mut groups, mut served) = (HashSet::new(), HashSet::new());
        for (at, (node, path)) in nodes.iter().zip(&paths).enumerate() {
            let Some(path) = path else { continue };
            match &node.metadata {
                Some(metadata) => drop(by_uid.insert(metadata.uid.as_str(), at)),
                None => opaque_by_name
                    .entry(path.name)
                    .or_default()
                    .push((at, path)),
            }
            cluster_scoped.extend(path.namespace.is_empty().then_some((path.resource, *path)));
            let group = path.name.split_once('.').map(|(_, group)| group);
            groups.extend(group.filter(|_| path.is_definition()));
            served.extend(group.filter(|_| path.resource == API_SERVICES));
        }
        let (mut owned, mut contents) = (vec![vec![]; nodes.len()], vec![vec![]; nodes.len()]);
        let mut owners = Vec::new();
        for (at, (node, path)) in nodes.iter().zip(&paths).enumerate() {
            let mut existing = (!node.owners().is_empty()).then_some(0);
            for reference in node.owners() {
                let opaque = opaque_by_name.get(reference.name.as_str());
                let mut opaque = opaque.into_iter().flatten();
                let is_near = |owner: &ObjectPath<'_>| {
                    owner.namespace.is_empty()
                        || path.is_some_and(|it| it.namespace == owner.namespace)
                };
                let by_name =
                    || opaque.find(|(_, it)| is_near(it) && has_kind(it, &reference.kind));
                let known = by_uid.get(reference.uid.as_str()).copied();
                let group = reference.api_version.rsplit_once('/').unwrap_or_default().0;
                // The collector ignores a cluster-scoped object whose owner is namespaced.
                let is_collectable = || {
                    path.is_some_and(|it| !it.namespace.is_empty())
                        || cluster_scoped
                            .values()
                            .any(|it| has_kind(it, &reference.kind))
                };
                match known.or_else(|| Some({ by_name }()?.0)) {
                    Some(owner) => {
                        owned[owner].push(at);
                        existing = existing.map(|count| count + 1);
                    }
                    None if is_collectable() && (is_built_in(group) || groups.contains(group)) => {}
                    None => existing = None,
                }
            }
            owners.push(existing);
            let service = path.filter(|it| it.resource == "services/endpoints/");
            let service = service.map(|it| format!("services/specs/{}/{}", it.namespace, it.name));
            for container in path.iter().flat_map(ObjectPath::containers).chain(service) {
                if let Some(container) = position(&nodes, &registry.key(&container)) {
                    contents[container].push(at);
                }
            }
        }
        let extensions = served
            .difference(&groups)
            .map(|it| (*it).to_owned())
            .collect();
        Self {
            nodes,
            owned,
            contents,
            owners,
            extensions,
        }
    }

    pub(in crate::ctl::restore) fn position(&self, key: &[u8]) -> Option<usize> {
        position(&self.nodes, key)
    }

    /// The keys of an object's namespace and definition, as far as they are absent. Objects that
    /// are imported into an empty etcd need neither.
    pub(super) fn missing_containers(
        &self,
        registry: &Registry,
        key: &[u8],
    ) -> impl Iterator<Item = Bytes> {
        let is_cluster = self.position(&registry.key(SYSTEM_NAMESPACE)).is_some();
        let path = registry.path(key).filter(|_| is_cluster);
        let is_custom = |path: &ObjectPath<'_>| {
            let group = path.group_and_plural().map(|(group, _)| group);
            group.is_some_and(|group| !self.extensions.contains(group))
        };
        let definition = path.filter(is_custom).and_then(|it| it.definition());
        let needed = path
            .and_then(|it| it.own_namespace())
            .into_iter()
            .chain(definition);
        needed
            .map(|path| registry.key(&path))
            .filter(|key| self.position(key).is_none())
    }

    /// What an object owns or contains.
    pub(super) fn dependents(&self, at: usize) -> impl Iterator<Item = usize> {
        self.owned[at].iter().chain(&self.contents[at]).copied()
    }

    /// Some objects with their direct and indirect dependents.
    pub(in crate::ctl::restore) fn descendants(
        &self,
        roots: impl IntoIterator<Item = usize>,
    ) -> HashSet<usize> {
        let (mut found, mut next) = (HashSet::new(), Vec::from_iter(roots));
        while let Some(at) = next.pop() {
            if found.insert(at) {
                next.extend(self.dependents(at));
            }
        }
        found
    }

    /// Whether Kubernetes will delete each object.
    pub(super) fn doomed(&self) -> Vec<bool> {
        let (mut is_doomed, mut owners) = (vec![false; self.nodes.len()], self.owners.clone());
        let mut next = Vec::from_iter(0..self.nodes.len());
        next.retain(|at| self.nodes[*at].is_terminating() || owners[*at] == Some(0));
        while let Some(at) = next.pop() {
            if std::mem::replace(&mut is_doomed[at], true) {
                continue;
            }
            next.extend(&self.contents[at]);
            for &dependent in &self.owned[at] {
                owners[dependent] = owners[dependent].map(|count| count - 1);
                next.extend((owners[dependent] == Some(0)).then_some(dependent));
            }
        }
        is_doomed
    }
}

fn position(nodes: &[Node], key: &[u8]) -> Option<usize> {
    nodes.binary_search_by(|node| node.key[..].cmp(key)).ok()
}

fn is_built_in(group: &str) -> bool {
    !group.contains('.') || group.ends_with(".k8s.io")
}

/// Whether a key looks like that of a kind. The last letter may differ, as in `policies`.
fn has_kind(path: &ObjectPath<'_>, kind: &str) -> bool {
    let plural = path
        .group_and_plural()
        .map_or(path.resource, |(_, plural)| plural);
    match kind.to_lowercase().as_str() {
        "node" => plural == "minions/",
        "replicationcontroller" => plural == "controllers/",
        kind => plural.starts_with(kind.trim_end_matches('y')),
    }
}
