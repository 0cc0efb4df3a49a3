//! The keys under which kube-apiserver stores objects.

use bytes::Bytes;

const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";
/// Resources that describe the present, and that their writers create again by themselves.
const TRANSIENT: [&str; 6] = [
    "events/",
    "leases/",
    "masterleases/",
    "peerserverleases/",
    "ipaddresses/",
    "ranges/",
];

/// The `--etcd-prefix` of kube-apiserver, with a slash at both ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registry(pub(crate) Bytes);

/// The parts of an object's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObjectPath<'a> {
    /// Such as `pods/` or `example.org/widgets/`.
    pub(crate) resource: &'a str,
    /// Empty for a cluster-scoped object.
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

impl Registry {
    /// kube-apiserver treats its prefix as an absolute path.
    pub(crate) fn new(prefix: &str) -> Self {
        let parts = prefix.split('/').filter(|part| !part.is_empty());
        let path = parts.fold("/".to_owned(), |path, part| path + part + "/");
        Self(path.into())
    }

    pub(crate) fn key(&self, path: &str) -> Bytes {
        [&self.0, path.as_bytes()].concat().into()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.0)
    }

    pub(crate) fn path<'a>(&self, key: &'a [u8]) -> Option<ObjectPath<'a>> {
        let path = str::from_utf8(key.strip_prefix(&*self.0)?).ok()?;
        let (first, mut rest) = path.split_once('/')?;
        // The resource follows an API group, and `services/` has `specs` and `endpoints`.
        if first.contains('.') || first == "services" {
            rest = rest.split_once('/')?.1;
        }
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        Some(ObjectPath {
            resource: &path[..path.len() - rest.len()],
            namespace,
            name,
        })
    }

    pub(crate) fn is_transient(&self, key: &[u8]) -> bool {
        self.transient_prefix_len(key).is_some()
    }

    /// The length of the key's prefix that names a transient resource, without its last slash.
    pub(super) fn transient_prefix_len(&self, key: &[u8]) -> Option<usize> {
        let path = key.strip_prefix(&*self.0)?;
        let resource = TRANSIENT.iter().find(|it| path.starts_with(it.as_bytes()));
        Some(self.0.len() + resource?.len() - 1)
    }

    /// The prefixes of the transient resources.
    pub(super) fn transient(&self) -> impl Iterator<Item = Bytes> {
        TRANSIENT.iter().map(|resource| self.key(resource))
    }
}

impl<'a> ObjectPath<'a> {
    pub(crate) fn is_namespace(&self) -> bool {
        self.resource == "namespaces/"
    }

    /// Whether it is a CustomResourceDefinition.
    pub(crate) fn is_definition(&self) -> bool {
        self.resource == DEFINITIONS
    }

    /// Whether it is this namespace, or one of its objects.
    pub(crate) fn is_of(&self, namespace: &str) -> bool {
        self.namespace == namespace || self.is_namespace() && self.name == namespace
    }

    /// The API group and the plural, if the key has a group.
    pub(crate) fn group_and_plural(&self) -> Option<(&'a str, &'a str)> {
        let (group, plural) = self.resource.strip_suffix('/')?.split_once('/')?;
        group.contains('.').then_some((group, plural))
    }

    /// Built-in resources have no group in their keys, except for those of these two.
    pub(crate) fn is_custom_resource(&self) -> bool {
        let built_in = ["apiextensions.k8s.io", "apiregistration.k8s.io"];
        self.group_and_plural()
            .is_some_and(|(group, _)| !built_in.contains(&group))
    }

    /// The path of its namespace.
    pub(crate) fn own_namespace(&self) -> Option<String> {
        (!self.namespace.is_empty()).then(|| format!("namespaces/{}", self.namespace))
    }

    /// The path of its definition, if it is a custom resource.
    pub(crate) fn definition(&self) -> Option<String> {
        let (group, plural) = self
            .group_and_plural()
            .filter(|_| self.is_custom_resource())?;
        Some(format!("{DEFINITIONS}{plural}.{group}"))
    }

    /// The paths of its namespace and its definition. Kubernetes deletes it with either.
    pub(crate) fn containers(&self) -> impl Iterator<Item = String> {
        self.own_namespace().into_iter().chain(self.definition())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_split_into_resource_namespace_and_name() {
        let registry = Registry::new("registry//");
        for (path, expected) in [
            ("pods/specs/a", ("pods/", "specs", "a")),
            ("services/specs/specs/a", ("services/specs/", "specs", "a")),
            ("example.org/things/b/a", ("example.org/things/", "b", "a")),
            ("example.org/specs/a", ("example.org/specs/", "", "a")),
            ("minions/specs", ("minions/", "", "specs")),
        ] {
            let key = registry.key(path);
            let found = registry.path(&key).unwrap();
            assert_eq!((found.resource, found.namespace, found.name), expected);
        }
        for key in ["/registry2/pods/a/b", "/registry/health", "/registry/a.b/c"] {
            assert_eq!(registry.path(key.as_bytes()), None, "{key}");
        }
    }
}
