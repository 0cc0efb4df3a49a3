//! Validates requests by their form alone, before they are proposed or read.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use super::read::has_filters;
use etcd_base::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use etcd_base::pb::etcdserverpb::{RequestOp, TxnRequest};

/// Why a request is invalid, with etcd's texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// An unknown sort order or target.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// A stream that is not in key order.
    #[error("RangeStream does not support custom sort orders")]
    StreamSorted,
    #[error("RangeStream does not support revision filters")]
    StreamFiltered,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A transaction with an empty operation.
    #[error("etcdserver: key not found")]
    EmptyOp,
    /// A key is put twice, or both put and deleted.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
}

pub fn check_range(request: &RangeRequest) -> Result<(), RequestError> {
    if request.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    let order = SortOrder::try_from(request.sort_order);
    let target = SortTarget::try_from(request.sort_target);
    if order.is_err() || target.is_err() {
        return Err(RequestError::InvalidSortOption);
    }
    Ok(())
}

/// Validates a range request whose response is streamed.
pub fn check_range_stream(request: &RangeRequest) -> Result<(), RequestError> {
    check_range(request)?;
    match (request.sort_order(), request.sort_target()) {
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => {}
        _ => return Err(RequestError::StreamSorted),
    }
    if has_filters(request) {
        return Err(RequestError::StreamFiltered);
    }
    Ok(())
}

pub fn check_put(request: &PutRequest) -> Result<(), RequestError> {
    if request.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(RequestError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(RequestError::LeaseProvided);
    }
    Ok(())
}

pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), RequestError> {
    if request.key.is_empty() {
        return Err(RequestError::EmptyKey);
    }
    Ok(())
}

/// Validates a transaction with at most `ops_max` conditions and operations per branch. Nested
/// transactions share the limit.
pub fn check_txn(request: &TxnRequest, ops_max: usize) -> Result<(), RequestError> {
    check_ops(request, ops_max)?;
    Effects::of(&request.success)?;
    Effects::of(&request.failure)?;
    Ok(())
}

fn check_ops(request: &TxnRequest, ops_max: usize) -> Result<(), RequestError> {
    let branches = [&request.success, &request.failure];
    let most = branches.map(Vec::len).into_iter().max().unwrap_or(0);
    let Some(left) = ops_max.checked_sub(most.max(request.compare.len())) else {
        return Err(RequestError::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(RequestError::EmptyKey);
    }
    for op in branches.into_iter().flatten() {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(nested)) => check_ops(nested, left)?,
            None => return Err(RequestError::EmptyOp),
        }
    }
    Ok(())
}

/// Keys that operations may change, including nested ones.
#[derive(Default)]
struct Effects<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Intervals,
}

impl<'a> Effects<'a> {
    /// Rejects keys that are put twice, or put after being deleted. "After" follows etcd's order:
    /// first all deletes of this level, then nested transactions in order, then the puts of this
    /// level.
    fn of(ops: &'a [RequestOp]) -> Result<Self, RequestError> {
        let mut effects = Self::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                effects.deletes.add(&delete.key, &delete.range_end);
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                effects.add_nested(nested)?;
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                effects.add_put(&put.key)?;
            }
        }
        Ok(effects)
    }

    fn add_nested(&mut self, nested: &'a TxnRequest) -> Result<(), RequestError> {
        let success = Self::of(&nested.success)?;
        let failure = Self::of(&nested.failure)?;
        for key in &success.puts {
            self.add_put(key)?;
        }
        // Only one of the branches runs, so both may put the same key.
        for key in failure.puts.difference(&success.puts) {
            self.add_put(key)?;
        }
        self.deletes.add_all(success.deletes);
        self.deletes.add_all(failure.deletes);
        Ok(())
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), RequestError> {
        if !self.puts.insert(key) || self.deletes.contains(key) {
            return Err(RequestError::DuplicateKey);
        }
        Ok(())
    }
}

/// Half-open key intervals, merged where they overlap: starts mapped to ends.
#[derive(Default)]
pub(super) struct Intervals(BTreeMap<Vec<u8>, Vec<u8>>);

impl Intervals {
    /// Adds the keys of a delete. As in etcd, deletes without an upper bound are ignored, and so
    /// are those whose end is not above their start.
    pub(super) fn add(&mut self, key: &[u8], range_end: &[u8]) {
        let end = match range_end {
            [] => [key, &[0]].concat(),
            end => end.to_vec(),
        };
        self.add_interval(key.to_vec(), end);
    }

    fn add_interval(&mut self, mut start: Vec<u8>, mut end: Vec<u8>) {
        if end <= start {
            return;
        }
        while let Some((other_start, other_end)) = self.0.range(..=end.clone()).next_back() {
            if *other_end < start {
                break;
            }
            let other_start = other_start.clone();
            end = end.max(self.0.remove(&other_start).unwrap_or_default());
            start = start.min(other_start);
        }
        self.0.insert(start, end);
    }

    fn add_all(&mut self, other: Self) {
        for (start, end) in other.0 {
            self.add_interval(start, end);
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let up_to = (Bound::Unbounded, Bound::Included(key));
        let before = self.0.range::<[u8], _>(up_to).next_back();
        before.is_some_and(|(_, end)| key < end.as_slice())
    }
}
