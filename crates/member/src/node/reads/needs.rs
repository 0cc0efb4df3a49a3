//! The history that reads in progress need. A purge waits for a hash, which ends by itself. It
//! passes a response, whose client may never receive it, and its records are retained
//! (`threads/checkpoint/pins.rs`).

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use slab::Slab;

use etcd_core::mvcc::Deferred;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The records of the states in a range of main revisions.
    Records { oldest: i64, newest: i64 },
    /// All rows that a compaction at this revision has left.
    Rows(i64),
}

#[derive(Default)]
pub(crate) struct Needs {
    reads: Mutex<Slab<Need>>,
    /// Responses to writes whose reads may not have begun yet.
    deferred: Mutex<Vec<(Need, Weak<Deferred>)>>,
}

impl Needs {
    /// Sets the need of a read. `key` is that of its earlier one, if any.
    pub(super) fn set(&self, key: &mut Option<usize>, need: Need) {
        let mut reads = self.reads.lock();
        match *key {
            Some(key) => reads[key] = need,
            None => *key = Some(reads.insert(need)),
        }
    }

    /// Limits the need of a read to the states up to a main revision.
    pub(super) fn limit(&self, key: usize, revision: i64) {
        if let Need::Records { newest, .. } = &mut self.reads.lock()[key] {
            *newest = revision;
        }
    }

    pub(super) fn remove(&self, key: usize) {
        self.reads.lock().remove(key);
    }

    /// Adds the need of a response, for as long as it exists.
    pub(crate) fn add_deferred(&self, response: &Arc<Deferred>) {
        let (oldest, newest) = (response.oldest(), response.revision());
        let mut deferred = self.deferred.lock();
        if deferred.len() == deferred.capacity() {
            deferred.retain(|(_, known)| known.strong_count() > 0);
        }
        deferred.push((Need::Records { oldest, newest }, Arc::downgrade(response)));
    }

    pub(crate) fn all(&self) -> Vec<Need> {
        // In this order, because a response is only dropped after its read has stated what it
        // needs.
        let mut deferred = self.deferred.lock();
        deferred.retain(|(_, known)| known.strong_count() > 0);
        let mut all = Vec::from_iter(deferred.iter().map(|(need, _)| *need));
        drop(deferred);
        all.extend(self.reads.lock().iter().map(|(_, need)| *need));
        all
    }
}
