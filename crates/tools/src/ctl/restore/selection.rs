//! The keys selected for a restore: prefixes and single keys.

use std::fmt;

use bytes::Bytes;

use etcd_base::go::quote;
use etcd_client::prefix_end;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Selector {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl Selector {
    /// As in a range request.
    pub(super) fn range_end(&self) -> Bytes {
        if self.is_prefix {
            prefix_end(&self.key).into()
        } else {
            Bytes::new()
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
pub(super) fn disjoint(mut selectors: Vec<Selector>) -> Vec<Selector> {
    selectors.sort_by_key(|selector| (selector.key.clone(), !selector.is_prefix));
    selectors.dedup_by(|next, kept| {
        if kept.is_prefix {
            next.key.starts_with(&kept.key)
        } else {
            next == kept
        }
    });
    selectors
}
