//! Which keys of etcd's v2 API exist. As for etcd 3.6, an empty directory counts, so the top level
//! is all that matters.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Rejection;
use etcd_base::pb::raftpb::Entry;
use etcd_core::machine::V2Change;

/// Number of names that messages show.
const SHOWN_MAX: usize = 5;

/// The names at the top level, and whether each may be a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct V2Keys(pub(super) BTreeMap<String, bool>);

impl V2Keys {
    /// Applies the changes in a log. A deletion that may have failed counts as failed.
    pub(super) fn follow(&mut self, entries: &[Entry]) {
        entries
            .iter()
            .filter_map(V2Change::of_entry)
            .for_each(|change| self.apply(change));
    }

    /// Applies one change.
    pub fn apply(&mut self, change: V2Change) {
        let (V2Change::Set { path, .. } | V2Change::Delete { path, .. }) = &change;
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        let Some(name) = parts.next() else { return };
        let is_nested = parts.next().is_some();
        match change {
            V2Change::Set { is_directory, .. } => {
                *self.0.entry(name.to_owned()).or_default() |= is_directory || is_nested;
            }
            V2Change::Delete { is_recursive, .. } => {
                if !is_nested && (is_recursive || self.0.get(name) == Some(&false)) {
                    self.0.remove(name);
                }
            }
        }
    }

    /// Rejects them, if there are any, unless they may be dropped.
    pub fn check(&self, may_drop: bool) -> Result<(), Rejection> {
        match self.shown() {
            Some(keys) if !may_drop => Err(Rejection::V2Keys(keys)),
            _ => Ok(()),
        }
    }

    /// What a migration reports about them.
    pub fn note(&self) -> Option<String> {
        let keys = self.shown()?;
        Some(format!(
            "dropping the keys of the v2 API, which is not supported ({keys})"
        ))
    }

    /// The first names, for messages; `None` if there are no keys.
    pub fn shown(&self) -> Option<String> {
        let names = self.0.keys().take(SHOWN_MAX);
        let mut names: Vec<_> = names
            .map(|name| etcd_base::go::quote(format!("/{name}")))
            .collect();
        if self.0.len() > SHOWN_MAX {
            names.push(format!("{} more", self.0.len() - SHOWN_MAX));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_count_until_they_are_certainly_deleted() {
        let mut keys = V2Keys::default();
        let mut after = |change| {
            keys.apply(change);
            keys.shown().unwrap_or_default()
        };
        let set = |path: &str| V2Change::Set {
            path: path.to_owned(),
            is_directory: false,
        };
        let delete = |path: &str, is_recursive| V2Change::Delete {
            path: path.to_owned(),
            is_recursive,
        };
        assert_eq!(after(set("service/pg/config")), r#""/service""#);
        assert_eq!(after(set("flag")), r#""/flag", "/service""#);
        assert_eq!(after(delete("flag", false)), r#""/service""#);
        assert_eq!(after(delete("service/pg", true)), r#""/service""#);
        assert_eq!(after(delete("service", false)), r#""/service""#);
        assert_eq!(after(delete("service/", true)), "");
    }
}
