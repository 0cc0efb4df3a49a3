//! [`WriteTxn`]: builds the changes of one revision.
//!
//! A write changes the index as it goes, and there is no undo. So everything that can reject a
//! request is checked first; afterwards only the database can fail, which is fatal. Readers see
//! nothing before the next view is taken.
//!
//! Invariants:
//! - All changes of a write have the next main revision, and consecutive sub revisions from 0. A
//!   write without changes creates no revision.
//! - What a write changes does not depend on reads that only its response needs. Those may be
//!   deferred, or fail on a corrupt record.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::MvccError;
use super::deferred::{DeferredRead, PairSource};
use super::engine::{ColdReads, Mvcc};
use super::leaf::Head;
use super::operations::{self, Operations};
use super::range::KeyRange;
use super::read::{ALWAYS, StateReader, StoredPair, header};
use super::record::{key_of, stored_bytes, tombstone};
use super::txn::{Checks, branch, decide};
use super::view::View;
use super::work::{BYTES_PER_KEY, bytes_work};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseOp, TxnRequest, TxnResponse,
};
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_base::types::Revision;
use etcd_storage::store::{Change, RevisionRow, StoreError};

/// While the database is cold, ranges with more keys are deferred without looking for their records
/// in memory.
const COLD_CHECK_KEYS_MAX: usize = 16;
/// The intermediate states that one write keeps for its deferred ranges. Each holds copies of the
/// index's nodes, on every member.
const FROZEN_STATES_MAX: usize = 1024;

/// A response, and the changes of the revision that the request created, if any.
pub(super) type Applied<R> = (R, Option<Arc<[Change]>>);

impl Mvcc {
    /// Starts a write.
    pub fn write(&mut self) -> WriteTxn<'_> {
        let changes = std::mem::take(&mut self.changes);
        debug_assert!(changes.is_empty(), "a write was not finished");
        WriteTxn {
            eager_work: self.eager_work_max,
            position: 0,
            frozen: (0, 0),
            mvcc: self,
            changes,
            done: Operations::default(),
        }
    }

    pub fn put(
        &mut self,
        request: &PutRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<Applied<PutResponse>, MvccError> {
        let mut write = self.write();
        Checks::new(&write.reader(), lease_exists).put(request)?;
        let response = write.put(request)?;
        Ok((response, write.finish()))
    }

    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<Applied<DeleteRangeResponse>, MvccError> {
        let mut write = self.write();
        let response = write.delete_range(request)?;
        Ok((response, write.finish()))
    }

    /// Runs a transaction completely, or not at all if an operation in the chosen branches is
    /// rejected.
    pub fn txn(
        &mut self,
        request: &TxnRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<Applied<TxnResponse>, MvccError> {
        let mut write = self.write();
        let response = write.txn(request, lease_exists)?;
        Ok((response, write.finish()))
    }
}

impl super::view::View {
    /// Runs a transaction that [only reads](super::txn::only_reads) as [`Mvcc::txn`] would, and
    /// defers its ranges.
    pub fn read_nested(
        &self,
        request: &TxnRequest,
    ) -> Result<(TxnResponse, Vec<DeferredRead>), MvccError> {
        if !super::txn::only_reads(request) {
            return Err(MvccError::NotReadOnly);
        }
        let mut copy = Mvcc {
            tree: self.tree.clone(),
            revision: self.revision,
            compact_revision: self.compact_revision,
            eager_work_max: 0,
            ..Mvcc::new(self.values.clone())
        };
        let (outline, _) = copy.txn(request, &|_| false)?;
        match copy.take_response_error() {
            Some(error) => Err(error.into()),
            None => Ok((outline, copy.take_deferred())),
        }
    }
}

/// A write. All its changes share a main revision and become visible together with
/// [`finish`](Self::finish).
///
/// Every write must be finished. Puts have preconditions (their lease exists, and so does a key
/// whose value or lease is to be kept), which [`Mvcc::put`] and [`Mvcc::txn`] check beforehand.
#[must_use = "a write must be finished"]
pub struct WriteTxn<'a> {
    mvcc: &'a mut Mvcc,
    changes: Vec<Change>,
    done: Operations,
    /// The remaining work budget for reads that only the response needs. Reads that exceed it are
    /// deferred.
    eager_work: u64,
    /// The number of operations of a transaction so far, without nested transactions themselves.
    position: usize,
    /// The number of frozen states, and of the changes in the last one.
    frozen: (usize, usize),
}

impl WriteTxn<'_> {
    /// The current revision as seen by this write: the new one once it has changed something.
    pub fn revision(&self) -> i64 {
        self.mvcc.revision + i64::from(!self.changes.is_empty())
    }

    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, MvccError> {
        self.put_returning(request, request.prev_kv)
    }

    /// Defers a large previous pair, since a transaction can return thousands.
    fn put_in_txn(&mut self, request: &PutRequest) -> Result<PutResponse, MvccError> {
        let previous = || self.mvcc.tree.get(&request.key, self.revision());
        let previous = request.prev_kv.then(previous).flatten();
        let large = previous
            .map(|found| StoredPair::new(&found))
            .filter(|pair| !self.try_charge(bytes_work(pair.record_bytes.into())));
        if let Some(pair) = large {
            self.defer(PairSource::Previous(vec![pair]));
        }
        self.position += 1;
        self.put_returning(request, request.prev_kv && large.is_none())
    }

    fn put_returning(
        &mut self,
        request: &PutRequest,
        prev_kv: bool,
    ) -> Result<PutResponse, MvccError> {
        self.done.ranges += u64::from(operations::reads(request));
        let is_skipped = || self.mvcc.cold_reads == ColdReads::Skip && self.mvcc.values.is_cold();
        let previous = if request.ignore_value || prev_kv && !is_skipped() {
            self.reader().pair(&request.key, self.revision())
        } else {
            Ok(None)
        };
        let previous = if request.ignore_value {
            previous?
        } else {
            self.for_response(previous)?
        };
        let value = match &previous {
            Some(pair) if request.ignore_value => pair.fields().value,
            None if request.ignore_value => return Err(MvccError::KeyNotFound),
            _ => request.value.clone(),
        };
        self.put_value(request, value)?;
        Ok(PutResponse {
            header: header(self.revision()),
            prev_kv: previous.filter(|_| prev_kv),
        })
    }

    fn put_value(&mut self, request: &PutRequest, value: Bytes) -> Result<(), MvccError> {
        self.done.put(request.key.len() + value.len());
        let revision = self.next();
        let mut pair = KeyValueFields {
            key: request.key.clone(),
            create_revision: revision.main,
            mod_revision: revision.main,
            version: 1,
            value,
            lease: request.lease,
        };
        if request.ignore_lease {
            let head = self.mvcc.tree.head(&request.key);
            let head = head.filter(|head| !head.is_tombstone());
            pair.lease = head.ok_or(MvccError::KeyNotFound)?.lease;
        }
        let mut record = Bytes::new();
        let previous = self.mvcc.tree.put(&request.key, |previous| {
            if let Some(previous) = previous.filter(|previous| !previous.is_tombstone()) {
                pair.create_revision = previous.create_revision;
                pair.version = previous.version + 1;
            }
            record = pair.encode_to_vec().into();
            Head {
                revision,
                create_revision: pair.create_revision,
                version: pair.version,
                lease: pair.lease,
                record_bytes: record.len() as u32,
            }
        });
        let row = RevisionRow {
            revision,
            tombstone: false,
            // A slice of the record, so that the change does not keep the whole request in memory.
            key: key_of(&record, request.key.len()),
            create_revision: pair.create_revision,
            version: pair.version,
            lease: pair.lease,
            record_bytes: record.len() as u32,
        };
        self.changed(row, record, previous);
        Ok(())
    }

    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, MvccError> {
        self.done.deletes += 1;
        self.done.ranges += u64::from(request.prev_kv);
        let range = KeyRange::new(&request.key, &request.range_end);
        let at = self.revision();
        let (mut keys, mut pairs, mut bytes) = (Vec::new(), Vec::new(), 0);
        let _ = self.mvcc.tree.walk(&range, at, 0, |found| {
            keys.push(found.key.to_vec());
            if request.prev_kv {
                pairs.push(StoredPair::new(&found));
                bytes += u64::from(found.record_bytes);
            }
            ControlFlow::<()>::Continue(())
        });
        let mut prev_kvs = Ok(Vec::new());
        if request.prev_kv
            && self.try_charge(pairs.len() as u64 + bytes_work(bytes))
            && !self.is_cold(&range, at)
        {
            let revisions = Vec::from_iter(pairs.iter().map(|pair| pair.revision()));
            prev_kvs = self.reader().records(&revisions, at);
        } else if request.prev_kv {
            self.defer(PairSource::Previous(pairs));
        }
        self.position += 1;
        let prev_kvs = self.for_response(prev_kvs)?;
        for key in &keys {
            self.delete(key);
        }
        Ok(DeleteRangeResponse {
            header: header(self.revision()),
            deleted: keys.len() as i64,
            prev_kvs: prev_kvs.into_iter().map(KeyValue::from_encoded).collect(),
        })
    }

    /// Deletes those of the given keys that exist, in the given order. Returns their number.
    pub fn delete_keys(&mut self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> usize {
        let before = self.changes.len();
        for key in keys {
            self.done.deletes += 1;
            let head = self.mvcc.tree.head(key.as_ref());
            if head.is_some_and(|head| !head.is_tombstone()) {
                self.delete(key.as_ref());
            }
        }
        self.changes.len() - before
    }

    /// Deletes an existing key.
    fn delete(&mut self, key: &[u8]) {
        let revision = self.next();
        let record = tombstone(key);
        let head = Head::tombstone(revision, record.len() as u32);
        let previous = self.mvcc.tree.put(key, |_| head);
        let row = RevisionRow {
            revision,
            tombstone: true,
            key: key_of(&record, key.len()),
            create_revision: 0,
            version: 0,
            lease: 0,
            record_bytes: head.record_bytes,
        };
        self.changed(row, record, previous);
    }

    /// Runs a range request on the state including this write's changes.
    pub fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, MvccError> {
        self.done.ranges += 1;
        let response = self.eager_range(request).transpose().unwrap_or_else(|| {
            self.defer_range(request.clone());
            Ok(RangeResponse {
                header: header(self.revision()),
                ..RangeResponse::default()
            })
        });
        self.position += 1;
        self.for_response(response)
    }

    /// Reads a range now, or returns `None` if the read exceeds the work budget or may wait for the
    /// disk.
    fn eager_range(&mut self, request: &RangeRequest) -> Result<Option<RangeResponse>, MvccError> {
        if !self.try_charge(self.reader().range_work(request)) {
            return Ok(None);
        }
        let at = self.reader().at(request.revision)?;
        if !request.count_only && self.is_cold(&KeyRange::new(&request.key, &request.range_end), at)
        {
            return Ok(None);
        }
        let reader = StateReader {
            memory_max: self.mvcc.eager_work_max.saturating_mul(BYTES_PER_KEY),
            ..self.reader()
        };
        let picked = match reader.pick(request, at) {
            Err(MvccError::TooLarge) => return Ok(None),
            picked => picked?,
        };
        let is_affordable = self.try_charge(bytes_work(picked.record_bytes()));
        is_affordable
            .then(|| self.reader().response(picked, at))
            .transpose()
    }

    /// Whether a read of a range at a main revision is deferred, because it may wait for the disk.
    fn is_cold(&self, range: &KeyRange<'_>, at: i64) -> bool {
        let Mvcc { tree, values, .. } = &*self.mvcc;
        if self.mvcc.cold_reads == ColdReads::Wait || !values.is_cold() {
            return false;
        }
        // Bound the walk: a request with a limit may span far more keys than it was charged for.
        let mut keys_left = COLD_CHECK_KEYS_MAX;
        let walk = tree.walk(range, at, 0, |found| {
            let is_own = found.revision.main > self.mvcc.revision;
            keys_left -= 1;
            if keys_left > 0 && (is_own || values.remembered(found.revision).is_some()) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        walk.is_break()
    }

    fn try_charge(&mut self, work: u64) -> bool {
        let left = self.eager_work.checked_sub(work);
        self.eager_work = left.unwrap_or(self.eager_work);
        left.is_some()
    }

    /// Queues a range to be read later, from a view that includes this write's changes so far. The
    /// records of those changes become readable when the write finishes.
    fn defer_range(&mut self, request: RangeRequest) {
        let ((states, frozen_changes), changes) = (self.frozen, self.changes.len());
        self.frozen = (states + usize::from(changes > frozen_changes), changes);
        if self.frozen.0 > FROZEN_STATES_MAX {
            return self.defer(PairSource::Lost);
        }
        let view = View {
            revision: self.revision(),
            ..self.mvcc.view()
        };
        self.defer(PairSource::Range(Box::new((view, request))));
    }

    fn defer(&mut self, source: PairSource) {
        let position = self.position;
        self.mvcc.deferred.push(DeferredRead { position, source });
    }

    /// Handles a read that only the response needs. If a record is corrupt, the result is empty and
    /// the error is reported with the response.
    fn for_response<T: Default>(&mut self, read: Result<T, MvccError>) -> Result<T, MvccError> {
        match read {
            Err(MvccError::Store(error @ StoreError::DamagedRecord { .. })) => {
                self.mvcc.unread.get_or_insert(error);
                Ok(T::default())
            }
            read => read,
        }
    }

    /// Runs a transaction, or rejects it before anything has changed.
    pub(super) fn txn(
        &mut self,
        request: &TxnRequest,
        lease_exists: &dyn Fn(i64) -> bool,
    ) -> Result<TxnResponse, MvccError> {
        let reader = self.reader();
        let mut path = Vec::new();
        decide(&reader, request, &mut path)?;
        let steps = || path.iter().copied();
        Checks::new(&reader, lease_exists).txn(request, &mut steps())?;
        let decided = Operations::of_decisions(request, &mut steps());
        self.mvcc.operations.add(&decided);
        let mut response = self.run(request, &mut steps())?;
        response.header = header(self.revision());
        Ok(response)
    }

    /// Runs the operations in the chosen branches. They have been checked, so only the database can
    /// fail.
    fn run(
        &mut self,
        request: &TxnRequest,
        steps: &mut impl Iterator<Item = bool>,
    ) -> Result<TxnResponse, MvccError> {
        let succeeded = steps.next().unwrap_or_default();
        let ops = branch(request, succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => Response::ResponseRange(self.range(range)?),
                Some(Request::RequestPut(put)) => Response::ResponsePut(self.put_in_txn(put)?),
                Some(Request::RequestDeleteRange(delete)) => {
                    Response::ResponseDeleteRange(self.delete_range(delete)?)
                }
                Some(Request::RequestTxn(nested)) => {
                    Response::ResponseTxn(self.run(nested, steps)?)
                }
                None => {
                    responses.push(ResponseOp::default());
                    continue;
                }
            };
            responses.push(ResponseOp {
                response: Some(response),
            });
        }
        Ok(TxnResponse {
            header: header(0),
            succeeded,
            responses,
        })
    }

    /// Commits the changes as the new current revision and returns them. Returns `None` if there
    /// are none; the revision then stays the same.
    pub fn finish(mut self) -> Option<Arc<[Change]>> {
        let mut changes = std::mem::take(&mut self.changes);
        let batch: Option<Arc<[Change]>> =
            (!changes.is_empty()).then(|| changes.drain(..).collect());
        self.mvcc.changes = changes;
        self.mvcc.operations.add(&self.done);
        if let Some(batch) = &batch {
            self.mvcc.revision += 1;
            self.mvcc.values.push(Arc::clone(batch));
        }
        batch
    }

    fn reader(&self) -> StateReader<'_> {
        StateReader {
            tree: &self.mvcc.tree,
            values: &self.mvcc.values,
            own: Some(&self.changes),
            revision: self.revision(),
            compact_revision: self.mvcc.compact_revision,
            wanted: ALWAYS,
            memory_max: u64::MAX,
        }
    }

    fn next(&self) -> Revision {
        Revision::new(self.mvcc.revision + 1, self.changes.len() as i64)
    }

    fn changed(&mut self, row: RevisionRow, record: Bytes, previous: Option<Head>) {
        self.mvcc.stored_bytes += stored_bytes(row.record_bytes, row.tombstone);
        if let Some(tallies) = &mut self.mvcc.tallies {
            let head = if row.tombstone {
                Head::tombstone(row.revision, row.record_bytes)
            } else {
                Head {
                    revision: row.revision,
                    create_revision: row.create_revision,
                    version: row.version,
                    lease: row.lease,
                    record_bytes: row.record_bytes,
                }
            };
            Arc::make_mut(tallies).follow(&row.key, &head, previous.as_ref());
        }
        let previous = previous.filter(|previous| !previous.is_tombstone());
        match (row.tombstone, previous.is_some()) {
            (false, false) => self.mvcc.tombstone_bytes += Change::tombstone_bytes(row.key.len()),
            (true, true) => self.mvcc.tombstone_bytes -= Change::tombstone_bytes(row.key.len()),
            _ => {}
        }
        self.changes.push(Change {
            row,
            record,
            previous: previous.map(|previous| previous.revision),
            previous_lease: previous.map_or(0, |previous| previous.lease),
        });
    }
}
