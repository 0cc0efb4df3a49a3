//! `--kubernetes-namespace`: finds the prefixes under which kube-apiserver stores a namespace.

use super::cluster::Readable;
use super::plan::Pager;
use super::selection::{Selector, disjoint};
use etcd_base::go::quote;
use etcd_base::pb::KeyValueFields;
use etcd_cli::exit::Failure;

/// The keys of the namespace, and those of its objects, that the source has in `registry`.
pub(super) async fn select(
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
    if selection.iter().all(|selector| selector.is_prefix) {
        return Err(Failure::error(format!(
            "the source has no namespace {namespace:?} under {}: check the name and the target; if kube-apiserver has another --etcd-prefix, pass it as --kubernetes-prefix",
            quote(&registry.key)
        )));
    }
    Ok(disjoint(selection))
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
