//! Keeps track of damaged records, so that each is logged once and counted.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use etcd_base::types::Revision;

/// Maximum number of damaged records remembered and logged. With more, the disk needs replacing.
const KNOWN_MAX: usize = 1000;
/// Maximum number of bytes of a key in messages.
const SHOWN_BYTES_MAX: usize = 200;

/// The damaged records of a database with their keys, until compaction removes them.
#[derive(Debug, Default)]
pub struct Damage(Mutex<BTreeMap<Revision, Bytes>>);

impl Damage {
    /// Registers a damaged record.
    pub(super) fn found(&self, revision: Revision, key: &[u8]) {
        let mut known = self.0.lock();
        if known.len() >= KNOWN_MAX || known.contains_key(&revision) {
            return;
        }
        known.insert(revision, Bytes::copy_from_slice(key));
        tracing::error!(
            key = shown(key),
            revision = revision.main,
            "a value is damaged on disk; delete the key or put it again, then compact the history up to that revision"
        );
    }

    /// Forgets removed revisions.
    pub(super) fn forget(&self, removed: &[Revision]) {
        let mut known = self.0.lock();
        if !known.is_empty() {
            removed
                .iter()
                .for_each(|revision| drop(known.remove(revision)));
        }
    }

    /// Forgets all damaged values, because their database was replaced.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Number of known damaged records.
    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// The known damaged records, sorted by revision.
    pub fn records(&self) -> Vec<(Revision, Bytes)> {
        let known = self.0.lock();
        known
            .iter()
            .map(|(revision, key)| (*revision, key.clone()))
            .collect()
    }
}

/// Formats a key for messages.
pub(super) fn shown(key: &[u8]) -> String {
    let text = String::from_utf8_lossy(&key[..key.len().min(SHOWN_BYTES_MAX)]);
    match key.len() > SHOWN_BYTES_MAX {
        true => format!("{text}…"),
        false => text.into_owned(),
    }
}
