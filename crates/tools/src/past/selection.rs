//! The keys that a command selects: prefixes and single keys.

use std::fmt;

use bytes::Bytes;

use super::registry::Registry;
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb::RangeRequest;
use etcd_client::{ALL_KEYS, prefix_end};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selector {
    pub(crate) key: Bytes,
    pub(crate) is_prefix: bool,
}

impl Selector {
    pub(crate) fn exact(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            is_prefix: false,
        }
    }

    pub(crate) fn prefix(key: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            is_prefix: true,
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        if self.is_prefix {
            key.starts_with(&self.key)
        } else {
            key == self.key
        }
    }

    /// A read of its keys.
    pub(crate) fn request(&self) -> RangeRequest {
        let (key, range_end) = match (self.is_prefix, self.key.is_empty()) {
            (true, true) => (ALL_KEYS.into(), ALL_KEYS.into()),
            (true, false) => (self.key.clone(), prefix_end(&self.key).into()),
            (false, _) => (self.key.clone(), Bytes::new()),
        };
        RangeRequest {
            key,
            range_end,
            ..RangeRequest::default()
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_prefix {
            write!(out, "key with the prefix {}", quote(&self.key))
        } else {
            write!(out, "key {}", quote(&self.key))
        }
    }
}

/// The selected keys in order, each selected once.
fn disjoint(mut selectors: Vec<Selector>) -> Vec<Selector> {
    selectors.sort_by_key(|selector| (selector.key.clone(), !selector.is_prefix));
    selectors.dedup_by(|next, kept| kept.is_prefix && kept.contains(&next.key) || next == kept);
    selectors
}

/// The keys of some selectors, without Kubernetes' transient resources, unless a selector names
/// one.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    /// Disjoint, and in order.
    pub(crate) selectors: Vec<Selector>,
    given: Vec<Selector>,
    registry: Registry,
}

impl Selection {
    pub(crate) fn new(given: Vec<Selector>, registry: &Registry) -> Self {
        Self {
            selectors: disjoint(given.clone()),
            given,
            registry: registry.clone(),
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let Some(len) = self.registry.transient_prefix_len(key) else {
            let after = self.selectors.partition_point(|it| it.key <= key);
            let last = self.selectors[..after].last();
            return last.is_some_and(|selector| selector.contains(key));
        };
        let mut naming = self.given.iter().filter(|it| it.key.len() >= len);
        naming.any(|selector| selector.contains(key))
    }

    /// Says that it leaves out transient resources, if one of its prefixes has them.
    pub(crate) fn omission(&self) -> Option<&'static str> {
        let is_covered = |key: &Bytes| self.selectors.iter().any(|it| it.contains(key));
        let mut transient = self.registry.transient();
        transient
            .any(|key| is_covered(&key) && !self.contains(&key))
            .then_some(
                "Kubernetes' events, leases and address allocations are left out, unless a prefix names their resource",
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_does_not_hide_the_prefix_of_the_same_name() {
        let [n, o, o0] = ["/n", "/o", "/o0"].map(Selector::exact);
        let both = vec![n, Selector::prefix("/n"), o.clone(), o0.clone(), o.clone()];
        assert_eq!(disjoint(both), [Selector::prefix("/n"), o, o0]);
    }

    #[test]
    fn events_and_leases_are_selected_only_by_name() {
        let selected = |prefixes: &[&'static str]| {
            let selectors = prefixes.iter().map(|it| Selector::prefix(*it)).collect();
            let selection = Selection::new(selectors, &Registry::new("/registry"));
            let keys = [
                "/a",
                "/registry/events/a/b",
                "/registry/leases/a/b",
                "/registry/pods/a/b",
            ];
            let contained = keys.map(|key| selection.contains(key.as_bytes()));
            (contained, selection.omission().is_some())
        };
        assert_eq!(selected(&[""]), ([true, false, false, true], true));
        assert_eq!(selected(&["/a"]), ([true, false, false, false], false));
        assert_eq!(
            selected(&["/registry/leases"]),
            ([false, false, true, false], false)
        );
        let both = ["/registry/", "/registry/events/a/"];
        assert_eq!(selected(&both), ([false, true, false, true], true));
    }
}
