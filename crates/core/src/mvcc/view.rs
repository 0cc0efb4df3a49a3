//! [`View`]: an immutable state for readers.

use std::sync::Arc;

use super::MvccError;
use super::limits::StoreLimits;
use super::read::{ALWAYS, StateReader};
use super::response::PlannedResponse;
use super::tree::Tree;
use super::{KeyRange, RangeEnd};
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::{Compare, RangeRequest, RangeResponse, TxnRequest};
use etcd_base::types::Revision;
use etcd_storage::store::Values;

/// The store as of some revision. Cheap to clone, immutable, and never blocks anyone.
///
/// A later compaction may remove records that the view needs. Such reads fail with
/// [`MvccError::Stale`] at the view's own revision (repeat them with a new view) and with
/// [`MvccError::Compacted`] otherwise.
#[derive(Clone)]
pub struct View {
    pub(super) tree: Tree,
    pub(super) values: Arc<Values>,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

impl View {
    pub(crate) fn limits(&self) -> &'static StoreLimits {
        self.tree.limits
    }

    /// The current revision; 1 in a store without writes.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Revisions below this cannot be read; -1 in a store without compactions.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Number of existing keys.
    pub fn live_count(&self) -> u64 {
        self.tree.live()
    }

    /// Runs a range request. The header only has the view's revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, MvccError> {
        self.reader().range(request)
    }

    /// Plans the response to a range request. Aborts once `wanted` returns false, or before the
    /// plan takes more memory than `memory_max`.
    pub fn range_response(
        &self,
        request: &RangeRequest,
        memory_max: u64,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        self.limited_reader(memory_max, wanted)
            .range_response(request)
    }

    /// Plans the response to a transaction for which [`is_read_only`](super::is_read_only) is true,
    /// like [`View::range_response`].
    pub fn txn_response(
        &self,
        request: &TxnRequest,
        memory_max: u64,
        wanted: &dyn Fn() -> bool,
    ) -> Result<PlannedResponse, MvccError> {
        self.limited_reader(memory_max, wanted)
            .txn_response(request)
    }

    /// Whether all these conditions of a transaction are met.
    pub(crate) fn hold(&self, compares: &[Compare]) -> Result<bool, MvccError> {
        super::compare::hold(&self.reader(), compares)
    }

    /// Reads the current values of some ranges, each value once, to find a corrupt one.
    pub fn verify_values(&self, mut ranges: Vec<KeyRange<'_>>) -> Result<(), MvccError> {
        ranges.sort_unstable_by_key(|it| (it.start, it.is_point()));
        ranges.dedup();
        let mut verified_to: &[u8] = &[];
        for KeyRange { start, end } in ranges {
            let start = match end {
                RangeEnd::Point if start < verified_to => continue,
                RangeEnd::Before(end) if end <= start.max(verified_to) => continue,
                _ => start.max(verified_to),
            };
            self.verify_range(&KeyRange { start, end })?;
            match end {
                RangeEnd::Point => {}
                RangeEnd::Before(end) => verified_to = end,
                RangeEnd::Unbounded => break,
            }
        }
        Ok(())
    }

    fn verify_range(&self, range: &KeyRange<'_>) -> Result<(), MvccError> {
        let reader = self.reader();
        let failed = reader.tree.walk(range, reader.revision, 0, |found| {
            match reader.record(found.revision, reader.revision) {
                Ok(_) => std::ops::ControlFlow::Continue(()),
                Err(error) => std::ops::ControlFlow::Break(error),
            }
        });
        failed.break_value().map_or(Ok(()), Err)
    }

    /// A key's pair at a main revision; 0 or less for the current one.
    pub fn get(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, MvccError> {
        let reader = self.reader();
        reader.pair(key, reader.at(revision)?)
    }

    /// The revision of a key's pair at a main revision (0 or less: the current one), and the length
    /// of its record.
    pub fn locate(&self, key: &[u8], revision: i64) -> Result<Option<(Revision, u32)>, MvccError> {
        let found = self.tree.get(key, self.reader().at(revision)?);
        Ok(found.map(|found| (found.revision, found.record_bytes)))
    }

    /// The records, without retaining the index.
    pub fn shared_values(&self) -> Arc<Values> {
        self.values.clone()
    }

    pub(crate) fn values(&self) -> &Values {
        &self.values
    }

    pub(super) fn reader(&self) -> StateReader<'_> {
        self.limited_reader(u64::MAX, ALWAYS)
    }

    pub(super) fn limited_reader<'a>(
        &'a self,
        memory_max: u64,
        wanted: &'a dyn Fn() -> bool,
    ) -> StateReader<'a> {
        StateReader {
            tree: &self.tree,
            values: &self.values,
            own: None,
            revision: self.revision,
            compact_revision: self.compact_revision,
            wanted,
            memory_max,
        }
    }
}
