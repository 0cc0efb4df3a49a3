//! Keeps track of corrupt records, and of intact copies until a checkpoint has written them (ADR
//! 43).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use super::{RevisionRow, RowRef};
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

/// Maximum number of corrupt records remembered and logged. With more, the disk needs replacing.
const KNOWN_MAX: usize = 1000;
/// Maximum number of bytes of a key in messages.
const SHOWN_BYTES_MAX: usize = 200;

/// Notified of corruption by the thread that detects it.
pub trait CorruptionHandler: Send + Sync {
    /// Fetches the record of a row from other members. May block.
    fn fetch(&self, row: &RevisionRow) -> Option<Bytes>;
    /// [`Corruption`] has changed, or a database has failed.
    fn notify(&self) {}
}

/// The number of checkpoints that have rewritten corrupt records. A view takes it before it begins,
/// and may still see the records that later checkpoints rewrite as corrupt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RepairEpoch(u64);

/// The corrupt records of a database, until they are repaired or compacted.
#[derive(Default)]
pub struct Corruption {
    records: Mutex<BTreeMap<Revision, CorruptRecords>>,
    epoch: AtomicU64,
    /// The first epoch in which each rewritten record is intact, until it is compacted. Locked
    /// after `records`.
    rewritten: Mutex<BTreeMap<Revision, RepairEpoch>>,
    handler: OnceLock<Arc<dyn CorruptionHandler>>,
    /// Set when a block does not match its checksum.
    pub(super) has_corrupt_blocks: Arc<AtomicBool>,
    /// Repaired since the last [`Corruption::take_repaired`].
    repaired: Mutex<Vec<(Revision, Bytes)>>,
}

struct CorruptRecords {
    key: Bytes,
    /// An intact copy of the record.
    copy: Option<Bytes>,
}

impl std::fmt::Debug for Corruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Damage").field(&self.count()).finish()
    }
}

impl Corruption {
    /// Only the first call has an effect.
    pub fn set_handler(&self, handler: Arc<dyn CorruptionHandler>) {
        let _ = self.handler.set(handler);
    }

    pub(super) fn notify(&self) {
        self.handler.get().inspect(|handler| handler.notify());
    }

    pub(super) fn epoch(&self) -> RepairEpoch {
        RepairEpoch(self.epoch.load(Ordering::Acquire))
    }

    /// Registers a record that is corrupt in a view of this epoch, unless it has been rewritten
    /// since. Returns an intact copy if one is available.
    pub(super) fn recover(&self, row: &RowRef<'_>, epoch: RepairEpoch) -> Option<Bytes> {
        if let Some(copy) = self.found(row, epoch) {
            return Some(copy);
        }
        let handler = self.handler.get()?;
        let copy = handler.fetch(&row.to_row());
        let copy = copy.filter(|copy| is_record_of(row, copy));
        if let Some(copy) = &copy {
            self.offer(row.revision, copy.clone());
        }
        handler.notify();
        copy
    }

    fn found(&self, row: &RowRef<'_>, epoch: RepairEpoch) -> Option<Bytes> {
        let mut records = self.records.lock();
        if let Some(corrupt) = records.get(&row.revision) {
            return corrupt.copy.clone();
        }
        let is_repaired = self.rewritten.lock().get(&row.revision) > Some(&epoch);
        if !is_repaired && records.len() < KNOWN_MAX {
            let key = Bytes::copy_from_slice(row.key);
            records.insert(row.revision, CorruptRecords { key, copy: None });
            tracing::error!(
                key = shown_key(row.key),
                revision = row.revision.main,
                "a value is damaged on disk"
            );
        }
        None
    }

    /// Provides an intact copy of a corrupt record.
    pub fn offer(&self, revision: Revision, copy: Bytes) {
        if let Some(corrupt) = self.records.lock().get_mut(&revision) {
            corrupt.copy.get_or_insert(copy);
        }
    }

    /// The copies that the next checkpoint writes.
    pub(super) fn copies(&self) -> Vec<(Revision, Bytes)> {
        let records = self.records.lock();
        let copies = records.iter();
        let copies = copies.filter_map(|(revision, it)| Some((*revision, it.copy.clone()?)));
        copies.collect()
    }

    /// Whether a checkpoint would repair a record.
    pub fn has_copies(&self) -> bool {
        self.records.lock().values().any(|it| it.copy.is_some())
    }

    /// Records that these copies are durable.
    pub(super) fn written(&self, copies: &[(Revision, Bytes)]) {
        if copies.is_empty() {
            return;
        }
        let mut records = self.records.lock();
        let mut rewritten = self.rewritten.lock();
        let mut repaired = self.repaired.lock();
        let epoch = RepairEpoch(self.epoch.fetch_add(1, Ordering::AcqRel) + 1);
        for (revision, _) in copies {
            rewritten.insert(*revision, epoch);
            repaired.extend(records.remove(revision).map(|it| (*revision, it.key)));
        }
    }

    /// The revisions and keys that were repaired since the last call.
    pub fn take_repaired(&self) -> Vec<(Revision, Bytes)> {
        std::mem::take(&mut self.repaired.lock())
    }

    /// Forgets removed revisions.
    pub fn forget(&self, removed: &[Revision]) {
        let mut records = self.records.lock();
        let mut rewritten = self.rewritten.lock();
        if records.is_empty() && rewritten.is_empty() {
            return;
        }
        for revision in removed {
            records.remove(revision);
            rewritten.remove(revision);
        }
    }

    /// Forgets all corrupt values, because their database was replaced.
    pub(super) fn clear(&self) {
        self.records.lock().clear();
    }

    /// Number of known corrupt records.
    pub fn count(&self) -> usize {
        self.records.lock().len()
    }

    /// The known corrupt records with their keys, sorted by revision.
    pub fn records(&self) -> Vec<(Revision, Bytes)> {
        let records = self.records.lock();
        let keys = records.iter();
        keys.map(|(revision, it)| (*revision, it.key.clone()))
            .collect()
    }
}

/// Whether a record agrees with everything that the row of a put says about it.
pub fn is_record_of(row: &RowRef<'_>, record: &Bytes) -> bool {
    KeyValueFields::decode(record.clone()).is_ok_and(|fields| {
        let found = (fields.mod_revision, fields.create_revision, fields.version);
        found == (row.revision.main, row.create_revision, row.version)
            && (fields.lease, record.len()) == (row.lease, row.record_bytes as usize)
            && fields.key == row.key
    })
}

/// Formats a key for messages.
pub fn shown_key(key: &[u8]) -> String {
    let text = String::from_utf8_lossy(&key[..key.len().min(SHOWN_BYTES_MAX)]);
    if key.len() > SHOWN_BYTES_MAX {
        format!("{text}…")
    } else {
        text.into_owned()
    }
}
