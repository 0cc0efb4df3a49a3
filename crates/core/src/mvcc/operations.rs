//! Counts reads and writes the way etcd's metrics do.
//!
//! etcd counts operations, not requests: a put that also returns the previous pair counts as a put
//! and a range, a condition of a transaction as a range. Several operations on the same state count
//! as a transaction, where the conditions and the writes of a transaction are counted separately.

use super::txn::branch;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{PutRequest, TxnRequest};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    pub ranges: u64,
    pub puts: u64,
    /// Number of range deletions, including those without keys.
    pub deletes: u64,
    /// Reads or writes with more than one operation.
    pub txns: u64,
    /// Total size of keys and values put.
    pub put_bytes: u64,
}

impl Operations {
    /// A single range.
    pub const RANGE: Self = Self {
        ranges: 1,
        puts: 0,
        deletes: 0,
        txns: 0,
        put_bytes: 0,
    };

    /// The operations of a read-only transaction that returned `ranges` ranges.
    pub fn of_read_only(request: &TxnRequest, ranges: usize) -> Self {
        let ranges = (request.compare.len() + ranges) as u64;
        Self {
            ranges,
            txns: u64::from(ranges > 1),
            ..Self::default()
        }
    }

    /// The operations needed to evaluate a transaction: its conditions, and puts that need the
    /// previous pair.
    pub(super) fn of_decisions(
        request: &TxnRequest,
        steps: &mut impl Iterator<Item = bool>,
    ) -> Self {
        let mut decided = Self {
            ranges: request.compare.len() as u64,
            ..Self::default()
        };
        for op in branch(request, steps.next().unwrap_or_default()) {
            match &op.request {
                Some(Request::RequestPut(put)) => decided.ranges += u64::from(reads(put)),
                Some(Request::RequestTxn(nested)) => {
                    decided.ranges += Self::of_decisions(nested, steps).ranges;
                }
                _ => {}
            }
        }
        decided
    }

    /// Adds operations on the same state.
    pub(super) fn add(&mut self, done: &Self) {
        self.ranges += done.ranges;
        self.puts += done.puts;
        self.deletes += done.deletes;
        self.txns += u64::from(done.ranges + done.puts + done.deletes > 1);
        self.put_bytes += done.put_bytes;
    }

    /// Adds a put of this size.
    pub(super) fn put(&mut self, bytes: usize) {
        self.puts += 1;
        self.put_bytes += bytes as u64;
    }
}

/// Whether a put reads the previous pair.
pub(super) fn reads(put: &PutRequest) -> bool {
    put.prev_kv || put.ignore_value || put.ignore_lease
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{Mvcc, StoreLimits};
    use etcd_base::pb::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, RequestOp};
    use etcd_storage::store::Values;

    fn put(key: &str, prev_kv: bool) -> PutRequest {
        PutRequest {
            key: key.to_owned().into(),
            value: "12".into(),
            prev_kv,
            ..Default::default()
        }
    }

    fn op(request: Request) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }

    /// The numbers were recorded from etcd after the same operations.
    #[test]
    fn operations_are_counted_as_etcd_counts_them() {
        let mut mvcc = Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL);
        mvcc.put(&put("a", false), &|_| true).unwrap();
        let counted = |mvcc: &Mvcc| {
            let Operations {
                ranges,
                puts,
                deletes,
                txns,
                put_bytes,
            } = mvcc.operations();
            [put_bytes, deletes, puts, ranges, txns]
        };
        assert_eq!(counted(&mvcc), [3, 0, 1, 0, 0]);
        mvcc.put(&put("b", true), &|_| true).unwrap();
        assert_eq!(counted(&mvcc), [6, 0, 2, 1, 1]);
        let nested = TxnRequest {
            compare: vec![Compare::default()],
            success: vec![op(Request::RequestPut(put("x", true)))],
            failure: vec![op(Request::RequestPut(put("x", true)))],
        };
        let range = RangeRequest {
            key: "a".into(),
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![Compare {
                key: "a".into(),
                ..Default::default()
            }],
            success: Vec::new(),
            failure: vec![
                op(Request::RequestRange(range)),
                op(Request::RequestTxn(nested)),
            ],
        };
        // Evaluation takes two conditions and one pair to return; then a range and a put that
        // returns the previous pair run.
        mvcc.txn(&txn, &|_| true).unwrap();
        assert_eq!(counted(&mvcc), [9, 0, 3, 6, 3]);
        let delete = DeleteRangeRequest {
            key: "nothing".into(),
            ..Default::default()
        };
        mvcc.delete_range(&delete).unwrap();
        assert_eq!(counted(&mvcc), [9, 1, 3, 6, 3]);
        let mut revoke = mvcc.write();
        revoke.delete_keys(["a", "b"]);
        revoke.finish();
        assert_eq!(counted(&mvcc), [9, 3, 3, 6, 4]);
        assert_eq!(
            Operations::of_read_only(&txn, 1),
            Operations {
                ranges: 2,
                txns: 1,
                ..Default::default()
            }
        );
    }
}
