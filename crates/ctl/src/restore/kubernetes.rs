//! `--kubernetes-namespace`: finds the prefixes under which kube-apiserver stores a namespace, and
//! rejects a plan that would destroy a volume.

use super::cluster::Readable;
use super::metadata::Metadata;
use super::plan::{Pager, RestoreAction, RestorePlan};
use super::selection::{Selector, disjoint};
use etcd_base::go::quote;
use etcd_base::pb::KeyValueFields;
use etcd_base::pb::etcdserverpb::RangeRequest;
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

/// Fails if the plan overwrites a volume claim with another of the same name. Kubernetes would
/// release the volume of the overwritten claim, and by default delete its contents.
pub(super) async fn protect_claims(
    cluster: &impl Readable,
    registry: &Selector,
    plan: &RestorePlan,
) -> Result<(), Failure> {
    let (prefix, mut replaced) = ([&registry.key, CLAIMS].concat(), Vec::new());
    let updates = plan
        .differences
        .iter()
        .filter(|it| it.remedy == RestoreAction::Update);
    for claim in updates.filter(|it| it.key.starts_with(&prefix)) {
        let request = RangeRequest {
            key: claim.key.clone(),
            ..RangeRequest::default()
        };
        let Some(current) = cluster.range(request).await?.kvs.pop() else {
            continue;
        };
        let current = current.into_fields();
        let is_same = match Metadata::of(&claim.value).zip(Metadata::of(&current.value)) {
            Some((restored, current)) => restored.uid == current.uid,
            None => claim.create_revision == current.create_revision,
        };
        if !is_same {
            replaced.push(quote(&claim.key[prefix.len()..]));
        }
    }
    if replaced.is_empty() {
        return Ok(());
    }
    Err(Failure::error(format!(
        "nothing was written: these volume claims were created again after the target, and Kubernetes may delete their volumes if they \
         are overwritten: {}. Set the reclaim policy of the volumes that you want to keep to Retain, delete the claims, and repeat \
         the command",
        replaced.join(", ")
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
