//! `--kubernetes-namespace`: finds the prefixes under which kube-apiserver stores a namespace.

use super::graph::selectors;
use crate::past::{ObjectPath, Readable, Registry, Selection, Selector};
use etcd_base::go::quote;
use etcd_cli::exit::Failure;

/// The key of the namespace, and those of its objects, that the source has. With `cluster`, the
/// selection also has the resources that only the cluster has.
pub(in crate::ctl::restore) async fn select(
    source: &impl Readable,
    cluster: Option<&impl Readable>,
    registry: &Registry,
    name: &str,
) -> Result<Selection, Failure> {
    let root = registry.key(&format!("namespaces/{name}"));
    if source.get(&root).await?.is_none() {
        return Err(Failure::error(format!(
            "the source has no namespace {name:?} under {}: check the name and the target; if kube-apiserver has another --etcd-prefix, pass it as --kubernetes-prefix",
            quote(&registry.0)
        )));
    }
    let is_inside = |path: &ObjectPath<'_>| path.namespace == name;
    let mut selection = selectors(source, registry, is_inside).await?;
    if let Some(cluster) = cluster {
        selection.extend(selectors(cluster, registry, is_inside).await?);
    }
    selection.push(Selector::exact(root));
    Ok(Selection::new(selection, registry))
}
