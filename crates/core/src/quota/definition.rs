//! A quota, and its encoding as the name of a role:
//! `etcd-quota:GENERATION:bytes=N,history-bytes=N,keys=N:PREFIX`.

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// What the names of these roles begin with.
pub(crate) const ROLE_PREFIX: &str = "etcd-quota:";
/// Percent-encoded in a prefix, like all bytes that are not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b' ');

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quota {
    /// The key prefix; never empty.
    pub prefix: Bytes,
    /// A quota is changed by adding a role and then deleting the old one. Meanwhile the highest
    /// generation is in force.
    pub generation: u64,
    /// Limits the current records.
    pub bytes: Option<u64>,
    /// The room for history in addition to `bytes`; it only counts together with that.
    pub history_bytes: u64,
    pub keys: Option<u64>,
}

impl Quota {
    /// `None` if the role does not define a quota.
    pub fn of_role(name: &str) -> Option<Self> {
        let (generation, rest) = name.strip_prefix(ROLE_PREFIX)?.split_once(':')?;
        let (limits, prefix) = rest
            .split_once(':')
            .filter(|(_, prefix)| !prefix.is_empty())?;
        let mut quota = Self {
            prefix: percent_decode_str(prefix).collect(),
            generation: generation.parse().ok()?,
            ..Self::default()
        };
        for limit in limits.split(',') {
            let (name, value) = limit.split_once('=')?;
            let value = value.parse().ok()?;
            match name {
                "bytes" => quota.bytes = Some(value),
                "history-bytes" => quota.history_bytes = value,
                "keys" => quota.keys = Some(value),
                _ => return None,
            }
        }
        Some(quota)
    }

    pub fn role(&self) -> String {
        let bytes = self
            .bytes
            .map(|bytes| format!("bytes={bytes},history-bytes={}", self.history_bytes));
        let limits: Vec<_> = bytes
            .into_iter()
            .chain(self.keys.map(|keys| format!("keys={keys}")))
            .collect();
        let prefix = percent_encode(&self.prefix, ESCAPED);
        format!(
            "{ROLE_PREFIX}{}:{}:{prefix}",
            self.generation,
            limits.join(",")
        )
    }

    /// The quotas in force among these roles, in the order of their prefixes.
    pub(crate) fn of_roles<'a>(names: impl Iterator<Item = &'a str>) -> Vec<Self> {
        let mut quotas: Vec<_> = names.filter_map(Self::of_role).collect();
        quotas.sort_unstable_by(|one, other| other.cmp(one));
        quotas.dedup_by(|older, newer| older.prefix == newer.prefix);
        quotas.reverse();
        quotas
    }

    /// The limit for current records and history together.
    pub fn stored_bytes(&self) -> Option<u64> {
        self.bytes
            .map(|bytes| bytes.saturating_add(self.history_bytes))
    }
}

/// The most that prefixes with these size limits can take together. They must be in order.
pub fn allotted_bytes<'a>(limits: impl Iterator<Item = (&'a [u8], Option<u64>)>) -> u64 {
    let (mut outer, mut sum) = (None, 0_u64);
    for (prefix, bytes) in limits {
        if let Some(bytes) = bytes.filter(|_| !outer.is_some_and(|outer| prefix.starts_with(outer)))
        {
            (outer, sum) = (Some(prefix), sum.saturating_add(bytes));
        }
    }
    sum
}
