//! [`Mvcc`]: the owner of the key-value state.
//!
//! The state is the index (`tree.rs`), the current revision and the compact revision; records are
//! in [`Values`]. A view is a copy of these, and shares the tree's nodes.
//!
//! A compaction takes effect at once, by raising the compact revision. Its revisions then leave the
//! index in bounded steps between writes, so what a read returns never depends on how far a member
//! has pruned.
//!
//! Invariants:
//! - The compact revision only grows, and never exceeds the current revision.
//! - Compactions are pruned oldest first.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::MvccError;
use super::deferred::DeferredRead;
use super::limits::StoreLimits;
use super::operations::Operations;
use super::record::stored_bytes;
use super::tally::Tallies;
use super::tree::Tree;
use super::view::View;
use etcd_base::types::Revision;
use etcd_storage::store::{Change, StoreError, Values};

/// The key-value state. It has a single owner; readers get [`View`]s.
///
/// After a write fails with [`MvccError::Store`] or [`MvccError::Broken`], it must not be used any
/// more.
pub struct Mvcc {
    pub(super) tree: Tree,
    pub(super) values: Arc<Values>,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    /// Compactions whose revisions have not all been removed from the index, oldest first.
    pub(super) pruning: VecDeque<Pruning>,
    pub(super) stored_bytes: u64,
    pub(super) tombstone_bytes: u64,
    /// Reusable buffer for the changes of the next write.
    pub(super) changes: Vec<Change>,
    /// Why the response to the last write is incomplete: a record it needs is corrupt.
    pub(super) unread: Option<StoreError>,
    pub(super) operations: Operations,
    /// The cost of the ranges that one write reads for its response; further ones are deferred.
    pub(super) eager_work_max: u64,
    pub(super) cold_reads: ColdReads,
    /// The reads that the last write deferred.
    pub(super) deferred: Vec<DeferredRead>,
    pub(super) tallies: Option<Arc<Tallies>>,
}

/// What a write does about records that only its response needs, if reading them is likely to wait
/// for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColdReads {
    Wait,
    /// Ranges and deletions defer their reads.
    Defer,
    /// Nobody waits for the response, so puts omit their previous pairs too.
    Skip,
}

/// Progress of removing compacted revisions.
pub(super) struct Pruning {
    pub(super) revision: i64,
    pub(super) from: Vec<u8>,
    /// The store's number of puts at the previous step.
    pub(super) puts: Option<u64>,
}

/// The result of one pruning step.
#[derive(Debug, Default)]
pub struct Pruned {
    /// Revisions that the index has lost, in the order of their keys.
    pub removed: Vec<Revision>,
    /// The compact revision completed by this step, if any.
    pub finished: Option<i64>,
    /// No compaction is left to process.
    pub done: bool,
}

impl Mvcc {
    /// An empty store at revision 1.
    pub fn new(values: Arc<Values>) -> Self {
        Self::with_limits(values, StoreLimits::PRODUCTION)
    }

    pub(crate) fn with_limits(values: Arc<Values>, limits: &'static StoreLimits) -> Self {
        Self {
            tree: Tree::new(limits),
            values,
            revision: 1,
            compact_revision: -1,
            pruning: VecDeque::new(),
            stored_bytes: 0,
            tombstone_bytes: 0,
            changes: Vec::new(),
            unread: None,
            operations: Operations::default(),
            eager_work_max: u64::MAX,
            cold_reads: ColdReads::Wait,
            deferred: Vec::new(),
            tallies: None,
        }
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Revisions below this cannot be read; -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The total size of all stored revisions in a database file with etcd's layout: for each, a
    /// key of 17 bytes (18 for a tombstone), the record, and a page element of 16 bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// The disk space that the deletion of all keys would take until the next compaction.
    pub fn tombstone_bytes(&self) -> u64 {
        self.tombstone_bytes
    }

    /// Returns why the response to the last write is incomplete although the write was applied: a
    /// record that only the response needs is corrupt. What a write changes must not depend on one
    /// member's disk.
    pub(crate) fn take_response_error(&mut self) -> Option<StoreError> {
        self.unread.take()
    }

    /// From now on, responses to writes lack the pairs of ranges beyond this cost. Complete them
    /// with [`Mvcc::take_deferred`].
    pub(crate) fn defer_reads_beyond(&mut self, work: u64) {
        self.eager_work_max = work;
    }

    pub fn set_cold_reads(&mut self, cold_reads: ColdReads) {
        self.cold_reads = cold_reads;
    }

    /// The reads that the last write deferred, for [`Deferred::new`](super::Deferred::new).
    pub(crate) fn take_deferred(&mut self) -> Vec<DeferredRead> {
        std::mem::take(&mut self.deferred)
    }

    /// Keeps totals for these prefixes, which are distinct and in order, instead of the previous
    /// ones.
    pub fn tally(&mut self, prefixes: impl ExactSizeIterator<Item = Bytes>) {
        self.tallies = (prefixes.len() > 0).then(|| Arc::new(Tallies::new(prefixes, &self.tree)));
    }

    /// The totals; history that is being pruned counts until its compaction has finished.
    pub(crate) fn tallies(&self) -> Option<Arc<Tallies>> {
        self.tallies.clone()
    }

    /// Counts of write operations since startup.
    pub fn operations(&self) -> Operations {
        self.operations
    }

    /// A view of the current state for readers. Cheap enough to take after every batch of writes.
    pub fn view(&self) -> View {
        View {
            tree: self.tree.clone(),
            values: Arc::clone(&self.values),
            revision: self.revision,
            compact_revision: self.compact_revision,
        }
    }

    /// Makes revisions below `revision` unreadable. [`prune`](Self::prune) removes them later. If a
    /// hash of the compacted history is needed, compute it after earlier compactions are pruned and
    /// before this one is.
    pub fn compact(&mut self, revision: i64) -> Result<(), MvccError> {
        if revision <= self.compact_revision {
            return Err(MvccError::Compacted);
        }
        if revision > self.revision {
            return Err(MvccError::FutureRevision);
        }
        self.compact_revision = revision;
        self.pruning.push_back(Pruning {
            revision,
            from: Vec::new(),
            puts: None,
        });
        Ok(())
    }

    /// Whether [`Mvcc::stored_bytes`] still includes compacted history.
    pub(crate) fn is_pruning(&self) -> bool {
        !self.pruning.is_empty()
    }

    /// Skips the unfinished compactions before the latest, which removes all that they would.
    pub fn merge_compactions(&mut self) {
        self.pruning.drain(..self.pruning.len().saturating_sub(1));
    }

    /// [`Mvcc::prune_index`] for a caller whose next checkpoint removes the revisions from the
    /// database.
    pub fn prune(&mut self, entries_max: usize) -> Pruned {
        if let Some(pruning) = self.pruning.front() {
            self.values.prune(pruning.revision);
        }
        let pruned = self.prune_index(entries_max);
        self.values.forget(&pruned.removed);
        pruned
    }

    /// Removes revisions of the oldest unfinished compaction from the index, until about
    /// `entries_max` keys and revisions have been examined, besides one for each put since the
    /// previous step. New keys therefore add no step, however fast they are written. Call it
    /// repeatedly between other work. Existing views keep their part of the index.
    pub fn prune_index(&mut self, entries_max: usize) -> Pruned {
        let mut pruned = Pruned::default();
        let Some(pruning) = self.pruning.front_mut() else {
            pruned.done = true;
            return pruned;
        };
        let mut looked_at = 0;
        let mut freed = 0;
        let puts = self.operations.puts;
        let added = puts - pruning.puts.replace(puts).unwrap_or(puts);
        let entries_max = entries_max.max(1).saturating_add(added as usize);
        while looked_at + pruned.removed.len() < entries_max {
            let (next, keys) = self
                .tree
                .prune_next(&pruning.from, pruning.revision, |row| {
                    freed += stored_bytes(row.record_bytes(), row.is_tombstone());
                    pruned.removed.push(row.revision());
                });
            looked_at += keys;
            match next {
                Some(next) => pruning.from = next,
                None => {
                    pruned.finished = Some(pruning.revision);
                    break;
                }
            }
        }
        self.stored_bytes -= freed;
        if pruned.finished.is_some() {
            self.pruning.pop_front();
            if let Some(tallies) = &mut self.tallies {
                Arc::make_mut(tallies).recount(&self.tree);
            }
            pruned.done = self.pruning.is_empty();
        }
        pruned
    }
}
