//! Plans a transaction before it runs: first all conditions are evaluated, including nested ones,
//! then all operations in the chosen branches are checked.

use super::MvccError;
use super::check::Intervals;
use super::compare;
use super::read::StateReader;
use etcd_base::keys::ALL_KEYS;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};

/// Whether both branches contain only ranges, so that the transaction need not go through the log.
/// Nested transactions count as writes, whatever they contain.
pub fn is_read_only(request: &TxnRequest) -> bool {
    all_ranges(request, |_| true)
}

/// Like [`is_read_only`], but also looks into nested transactions.
pub fn only_reads(request: &TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|op| match &op.request {
            Some(Request::RequestRange(_)) => true,
            Some(Request::RequestTxn(nested)) => only_reads(nested),
            _ => false,
        })
}

/// Whether it is read-only and all its ranges may be served from local state.
pub fn is_serializable(request: &TxnRequest) -> bool {
    all_ranges(request, |range| range.serializable)
}

fn all_ranges(request: &TxnRequest, holds: impl Fn(&RangeRequest) -> bool) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if holds(range)))
}

/// Evaluates a read-only transaction: whether its conditions are met, and the ranges to return.
pub(super) fn read_only<'a>(
    reader: &StateReader<'_>,
    request: &'a TxnRequest,
) -> Result<(bool, Vec<&'a RangeRequest>), MvccError> {
    let succeeded = compare::hold(reader, &request.compare)?;
    let mut ranges = Vec::new();
    for op in branch(request, succeeded) {
        let Some(Request::RequestRange(range)) = &op.request else {
            return Err(MvccError::NotReadOnly);
        };
        check_range(reader, range)?;
        ranges.push(range);
    }
    Ok((succeeded, ranges))
}

/// Whether the conditions were met in each nested transaction that ran, in the order of the
/// request.
pub fn nested_outcomes(response: &TxnResponse) -> Vec<bool> {
    let mut outcomes = Vec::new();
    for op in &response.responses {
        if let Some(Response::ResponseTxn(nested)) = &op.response {
            outcomes.push(nested.succeeded);
            outcomes.extend(nested_outcomes(nested));
        }
    }
    outcomes
}

pub(super) fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded {
        &request.success
    } else {
        &request.failure
    }
}

/// Evaluates all relevant conditions in the state before the transaction. Adds to `path` the
/// branches chosen in it and, in order of operations, in nested ones.
pub(super) fn decide(
    reader: &StateReader<'_>,
    request: &TxnRequest,
    path: &mut Vec<bool>,
) -> Result<(), MvccError> {
    let succeeded = compare::hold(reader, &request.compare)?;
    path.push(succeeded);
    for op in branch(request, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            decide(reader, nested, path)?;
        }
    }
    Ok(())
}

/// Checks operations before a transaction changes anything, in the state before it.
pub(super) struct Checks<'a> {
    reader: &'a StateReader<'a>,
    lease_exists: &'a dyn Fn(i64) -> bool,
    /// Ranges deleted by earlier operations.
    deleted: Intervals,
    /// The lowest start of those without an end.
    deleted_from: Option<&'a [u8]>,
}

impl<'a> Checks<'a> {
    pub(super) fn new(reader: &'a StateReader<'a>, lease_exists: &'a dyn Fn(i64) -> bool) -> Self {
        Self {
            reader,
            lease_exists,
            deleted: Intervals::default(),
            deleted_from: None,
        }
    }

    /// Checks the operations in the chosen branches in order.
    pub(super) fn txn(
        &mut self,
        request: &'a TxnRequest,
        steps: &mut impl Iterator<Item = bool>,
    ) -> Result<(), MvccError> {
        for op in branch(request, steps.next().unwrap_or_default()) {
            match &op.request {
                Some(Request::RequestRange(range)) => check_range(self.reader, range)?,
                Some(Request::RequestPut(put)) => self.put(put)?,
                Some(Request::RequestTxn(nested)) => self.txn(nested, steps)?,
                Some(Request::RequestDeleteRange(delete)) if delete.range_end == ALL_KEYS => {
                    let starts = self.deleted_from.into_iter().chain([&delete.key[..]]);
                    self.deleted_from = starts.min();
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    self.deleted.add(&delete.key, &delete.range_end);
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn put(&self, put: &PutRequest) -> Result<(), MvccError> {
        if put.lease != 0 && !(self.lease_exists)(put.lease) {
            return Err(MvccError::LeaseNotFound);
        }
        if !put.ignore_value && !put.ignore_lease {
            return Ok(());
        }
        // etcd ignores earlier deletes here, and panics when it reaches the put.
        let gone = self.deleted.contains(&put.key)
            || self.deleted_from.is_some_and(|from| *from <= put.key[..]);
        let at = self.reader.revision;
        match self.reader.tree.get(&put.key, at) {
            Some(found) if !gone => {
                // Read the record now, while nothing has changed, as well as when the put runs.
                let kept = put.ignore_value.then_some(found.revision);
                kept.map_or(Ok(()), |kept| self.reader.record(kept, at).map(drop))
            }
            _ => Err(MvccError::KeyNotFound),
        }
    }
}

/// Unlike outside transactions, negative revisions count as old ones.
fn check_range(reader: &StateReader<'_>, range: &RangeRequest) -> Result<(), MvccError> {
    match range.revision {
        0 => Ok(()),
        at if at > reader.revision => Err(MvccError::FutureRevision),
        at if at < reader.compact_revision => Err(MvccError::Compacted),
        _ => Ok(()),
    }
}
