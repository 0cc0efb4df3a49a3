//! `--kubernetes-namespace`: finds the prefixes under which kube-apiserver stores a namespace, and
//! rejects a plan that would destroy a volume.

use std::collections::BTreeSet;

use super::cluster::Readable;
use super::metadata::Metadata;
use super::plan::{Pager, RestoreAction, RestorePlan};
use super::selection::{Selector, disjoint};
use etcd_base::go::quote;
use etcd_base::pb::KeyValueFields;
use etcd_cli::exit::Failure;

const CLAIMS: &[u8] = b"persistentvolumeclaims/";

/// The keys of the namespace, and those of its objects, that the source has in `registry`. With
/// `cluster`, the selection also has the resources that only the cluster has.
pub(super) async fn select(
    source: &impl Readable,
    cluster: Option<&impl Readable>,
    registry: &Selector,
    namespace: &str,
) -> Result<Vec<Selector>, Failure> {
    let mut selection = selectors(source, registry, namespace).await?;
    if selection.iter().all(|selector| selector.is_prefix) {
        return Err(Failure::error(format!(
            "the source has no namespace {namespace:?} under {}: check the name and the target; if kube-apiserver has another --etcd-prefix, pass it as --kubernetes-prefix",
            quote(&registry.key)
        )));
    }
    if let Some(cluster) = cluster {
        selection.extend(selectors(cluster, registry, namespace).await?);
    }
    Ok(disjoint(selection))
}

async fn selectors(
    source: &impl Readable,
    registry: &Selector,
    namespace: &str,
) -> Result<Vec<Selector>, Failure> {
    let (mut keys, mut selection) = (Pager::of_keys(source, registry), Vec::new());
    while let Some(KeyValueFields { key, .. }) = keys.next().await? {
        let path = key
            .strip_prefix(&*registry.key)
            .and_then(|path| str::from_utf8(path).ok());
        let path = path.unwrap_or_default();
        if let Some(name) = object_name(path, namespace) {
            selection.push(Selector {
                key: key.slice(..key.len() - name.len()),
                is_prefix: true,
            });
        } else if path.strip_prefix("namespaces/") == Some(namespace) {
            selection.push(Selector {
                key,
                is_prefix: false,
            });
        }
    }
    Ok(selection)
}

/// Fails if the plan overwrites or deletes anything while the namespace has a volume claim that the
/// source lacks, or has with other owners. Controllers may then delete that claim and its volume.
pub(super) async fn protect_claims(
    cluster: &impl Readable,
    registry: &Selector,
    namespace: &str,
    plan: &RestorePlan,
) -> Result<(), Failure> {
    use RestoreAction::{Delete, Unchanged, Update};
    let objects = &plan.differences;
    if !objects
        .iter()
        .any(|it| matches!(it.action, Update | Delete))
    {
        return Ok(());
    }
    let selector = Selector {
        key: [&registry.key, CLAIMS, namespace.as_bytes(), b"/"]
            .concat()
            .into(),
        is_prefix: true,
    };
    let uids = |value: &[u8]| {
        let metadata = Metadata::of(value)?;
        let owners = metadata.owner_references.into_iter().map(|it| it.uid);
        Some((metadata.uid, BTreeSet::from_iter(owners)))
    };
    let (mut claims, mut endangered) = (Pager::new(cluster, &selector), Vec::new());
    while let Some(claim) = claims.next().await? {
        let planned = objects.binary_search_by_key(&&claim.key, |it| &it.key);
        let is_same = planned
            .map(|at| &objects[at])
            .is_ok_and(|it| match it.action {
                Unchanged => true,
                Update => match uids(&it.value).zip(uids(&claim.value)) {
                    Some((restored, current)) => restored == current,
                    None => it.create_revision == claim.create_revision,
                },
                _ => false,
            });
        if !is_same {
            endangered.push(quote(&claim.key[selector.key.len()..]));
        }
    }
    if endangered.is_empty() {
        return Ok(());
    }
    Err(Failure::error(format!(
        "nothing was written, because the restore could make Kubernetes delete the volumes of these claims, which may be newer than \
         the target or have other owners: {}. To discard all newer objects, set the reclaim policy of the namespace's volumes to \
         Retain, delete the namespace while kube-controller-manager is running, and repeat the command",
        endangered.join(", ")
    )))
}

/// The name of the object at this path, if it is in the namespace. Events have expiring leases, and
/// are left out.
fn object_name<'a>(path: &'a str, namespace: &str) -> Option<&'a str> {
    let (first, mut rest) = path
        .split_once('/')
        .filter(|(first, _)| *first != "events")?;
    // The resource follows an API group, and `services/` has `specs` and `endpoints`.
    if first.contains('.') || first == "services" {
        rest = rest.split_once('/')?.1;
    }
    rest.strip_prefix(namespace)?.strip_prefix('/')
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_objects_in_the_namespace_are_selected() {
        let name = |path| super::object_name(path, "specs");
        for path in [
            "pods/specs/a",
            "services/specs/specs/a",
            "example.org/things/specs/a",
        ] {
            assert_eq!(name(path), Some("a"), "{path}");
        }
        for path in [
            "events/specs/a",
            "services/specs/other/a",
            "example.org/specs/a",
            "pods/specs2/a",
            "minions/specs",
        ] {
            assert_eq!(name(path), None, "{path}");
        }
    }
}
