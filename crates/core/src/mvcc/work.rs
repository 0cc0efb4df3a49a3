//! Estimates the cost of a request before it runs: its work, in keys visited, and the memory that
//! its response holds.
//!
//! The index counts and sums a range of any size quickly, so the estimates are nearly free.

use super::range::KeyRange;
use super::read::{
    ITEM_BYTES, StateReader, StoredPair, has_filters, keys_only_bytes, limit, needs_numbers,
};
use super::view::View;
use etcd_base::pb::etcdserverpb::compare::CompareTarget;
use etcd_base::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use etcd_base::pb::inspectpb::Usage;

/// Reading or writing this many bytes takes about as long as visiting a key.
pub(super) const BYTES_PER_KEY: u64 = 512;
/// Reading a row takes about as long as visiting this many keys.
const ROW_WORK: u64 = 4;
/// The index does not sum the lengths of keys, so estimates assume this one.
const ORDINARY_KEY_BYTES: usize = 128;
/// See [`View::range_allowance`].
const ALLOWANCE_PER_KEY_BYTES: u64 = 1024;
/// The cost of the ranges that the apply thread reads for the response to one write.
pub(crate) const EAGER_WORK_MAX: u64 = 1024;

pub(super) fn bytes_work(bytes: u64) -> u64 {
    bytes / BYTES_PER_KEY
}

impl StateReader<'_> {
    pub(super) fn range_work(&self, request: &RangeRequest) -> u64 {
        let range = KeyRange::new(&request.key, &request.range_end);
        if range.is_point() {
            return 1;
        }
        // If nothing has changed since the requested revision, keys need not be counted
        // individually.
        let past = self.past_revision(request);
        if request.count_only && past.is_none() {
            return 0;
        }
        let usage = self.range_usage(request);
        let leaf_keys = self.tree.limits.leaf_keys_max as u64;
        // So many changed leaves make a read too expensive to run inline.
        let leaves_max = 2 * EAGER_WORK_MAX / leaf_keys;
        // Most revisions change one leaf, but a single one can change all.
        let leaves = past.map_or(0, |at| match (self.revision - at) as u64 {
            behind if behind >= leaves_max => behind,
            behind => behind.max(self.tree.changed_leaves(&range, at, leaves_max)),
        });
        // Keys that were created since are counted, too.
        let keys = past.map_or(0, |_| {
            self.tree.count(&range, self.revision).max(usage.keys)
        });
        let counted = keys.min(leaves.saturating_mul(leaf_keys));
        if request.count_only {
            return counted;
        }
        let is_in_order =
            request.sort_target() == SortTarget::Key || request.sort_order() == SortOrder::None;
        let picked = if is_in_order && !has_filters(request) {
            usage.keys.min(limit(request) as u64)
        } else {
            usage.keys
        };
        let values = match request.sort_target() {
            SortTarget::Value => bytes_work(usage.live_bytes + usage.history_bytes),
            _ => 0,
        };
        // Only its row has the create revision and the version of a key that has been deleted
        // since, and the lease of an older revision.
        let numbers = match past {
            Some(_) if request.keys_only || needs_numbers(request) => {
                ROW_WORK * picked.min(counted)
            }
            _ => 0,
        };
        counted + picked + values + numbers
    }

    /// The requested revision, unless it is the current one or above.
    fn past_revision(&self, request: &RangeRequest) -> Option<i64> {
        Some(request.revision).filter(|at| (1..self.revision).contains(at))
    }

    fn range_usage(&self, request: &RangeRequest) -> Usage {
        let range = KeyRange::new(&request.key, &request.range_end);
        match self.past_revision(request) {
            Some(at) => self.tree.usage_at(&range, at),
            None => self.tree.live_usage(&range),
        }
    }
}

/// The mean size of the records that a range reads. Those of overwritten keys are among the
/// history.
fn record_bytes(usage: &Usage) -> u64 {
    let keys = usage.keys.max(1);
    (usage.live_bytes / keys).max(usage.history_bytes / usage.changes.max(keys))
}

impl View {
    /// The work of planning the response to a range request.
    pub fn range_work(&self, request: &RangeRequest) -> u64 {
        self.reader().range_work(request)
    }

    /// The memory needed to plan the response and, if it `is_buffered` as a whole, for its records.
    pub fn range_memory(&self, request: &RangeRequest, is_buffered: bool) -> u64 {
        if request.count_only {
            return 0;
        }
        let usage = self.reader().range_usage(request);
        let (limit, record_bytes) = (limit(request) as u64, record_bytes(&usage));
        let sorted_bytes = match request.sort_target() {
            SortTarget::Key if !has_filters(request) => 0,
            SortTarget::Value => ITEM_BYTES + record_bytes,
            _ => ITEM_BYTES,
        };
        let sorted = usage
            .keys
            .min(limit.max(self.limits().batch_keys as u64).saturating_mul(3));
        let pair_bytes = if request.keys_only {
            keys_only_bytes(ORDINARY_KEY_BYTES)
        } else {
            size_of::<StoredPair>() as u64 + if is_buffered { record_bytes } else { 0 }
        };
        sorted * sorted_bytes + usage.keys.min(limit) * pair_bytes
    }

    /// The memory that a request with only this range may take beyond the usual limit, so that a
    /// list of ordinary keys works however small that is. Like the index, it grows with the keys.
    pub fn range_allowance(&self, request: &RangeRequest) -> u64 {
        match request.sort_target() {
            SortTarget::Value => 0,
            _ => self.reader().range_usage(request).keys * ALLOWANCE_PER_KEY_BYTES,
        }
    }

    /// The size of the values that a transaction writes again because of `ignore_value`, in its
    /// larger branch.
    pub fn kept_bytes(&self, request: &TxnRequest) -> u64 {
        let kept = |op: &RequestOp| match &op.request {
            Some(Request::RequestPut(put)) if put.ignore_value => {
                (self.tree.head(&put.key)).map_or(0, |head| u64::from(head.record_bytes))
            }
            Some(Request::RequestTxn(nested)) => self.kept_bytes(nested),
            _ => 0,
        };
        let branch = |ops: &[RequestOp]| ops.iter().map(kept).sum::<u64>();
        branch(&request.success).max(branch(&request.failure))
    }

    pub(crate) fn put_work(&self, request: &PutRequest) -> u64 {
        let previous =
            (request.prev_kv || request.ignore_value).then(|| self.tree.head(&request.key));
        let previous_bytes = previous
            .flatten()
            .map_or(0, |head| u64::from(head.record_bytes));
        1 + bytes_work((request.key.len() + request.value.len()) as u64 + previous_bytes)
    }

    pub(crate) fn delete_work(&self, request: &DeleteRangeRequest) -> u64 {
        self.keys_in(&request.key, &request.range_end)
    }

    /// The work of planning the response to a read-only transaction.
    pub fn txn_work(&self, request: &TxnRequest) -> u64 {
        self.work_of(request, u64::MAX)
    }

    /// The work of applying a transaction, which defers its large ranges.
    pub fn write_txn_work(&self, request: &TxnRequest) -> u64 {
        self.work_of(request, EAGER_WORK_MAX)
    }

    /// Counts the conditions and the more expensive branch.
    fn work_of(&self, request: &TxnRequest, ranges_max: u64) -> u64 {
        let branch = |ops: &[RequestOp]| -> u64 {
            let (mut ranges, mut others) = (0, 0);
            for op in ops.iter().filter_map(|op| op.request.as_ref()) {
                match op {
                    Request::RequestRange(range) => ranges += self.range_work(range),
                    Request::RequestPut(put) => others += self.put_work(put),
                    Request::RequestDeleteRange(delete) => others += self.delete_work(delete),
                    Request::RequestTxn(nested) => others += self.work_of(nested, ranges_max),
                }
            }
            ranges.min(ranges_max) + others
        };
        let conditions = request
            .compare
            .iter()
            .map(|compare| self.compare_work(compare));
        conditions.sum::<u64>() + branch(&request.success).max(branch(&request.failure))
    }

    fn compare_work(&self, compare: &Compare) -> u64 {
        if compare.target != CompareTarget::Value as i32 {
            return self.keys_in(&compare.key, &compare.range_end);
        }
        let usage = self
            .tree
            .live_usage(&KeyRange::new(&compare.key, &compare.range_end));
        usage.keys + bytes_work(usage.live_bytes)
    }

    fn keys_in(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let range = KeyRange::new(key, range_end);
        if range.is_point() {
            1
        } else {
            self.tree.count(&range, self.revision)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{Mvcc, StoreLimits};
    use etcd_storage::store::Values;

    #[test]
    fn work_counts_keys_visited_not_keys_returned() {
        let mut mvcc = Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL);
        for number in 0..1000 {
            let put = PutRequest {
                key: format!("k{number:04}").into(),
                ..Default::default()
            };
            mvcc.put(&put, &|_| true).unwrap();
        }
        let view = mvcc.view();
        let all = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        let work = |change: fn(&mut RangeRequest)| {
            let mut request = all.clone();
            change(&mut request);
            view.range_work(&request)
        };
        assert_eq!(work(|_| {}), 1000);
        assert_eq!(work(|request| request.range_end.clear()), 1);
        assert_eq!(work(|request| request.limit = 10), 10);
        assert_eq!(work(|request| request.count_only = true), 0);
        assert_eq!(
            work(|request| (request.count_only, request.revision) = (true, 2)),
            1000
        );
        let newest = |request: &mut RangeRequest| {
            request.limit = 1;
            request.sort_target = SortTarget::Mod as i32;
            request.sort_order = SortOrder::Descend as i32;
        };
        assert_eq!(work(newest), 1000);
        assert_eq!(
            work(|request| (request.limit, request.min_mod_revision) = (1, 900)),
            1000
        );

        let mut range = all.clone();
        newest(&mut range);
        let op = RequestOp {
            request: Some(Request::RequestRange(range)),
        };
        let compare = Compare {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![compare],
            success: vec![op.clone(), op],
            ..Default::default()
        };
        assert_eq!(view.txn_work(&txn), 3000);
        assert_eq!(view.write_txn_work(&txn), 1000 + EAGER_WORK_MAX);
    }

    #[test]
    fn a_past_read_costs_no_less_after_its_keys_were_deleted() {
        let keys: Vec<_> = (0..3000).map(|number| format!("k{number:04}")).collect();
        let sizes: Vec<_> = keys.iter().map(|key| (key.as_str(), 1024)).collect();
        let mut mvcc = super::super::usage::tests::store(&sizes);
        let all = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            revision: mvcc.revision(),
            ..Default::default()
        };
        let with = |change: fn(&mut RangeRequest)| {
            let mut request = all.clone();
            change(&mut request);
            request
        };
        let first = with(|request| request.limit = 1);
        let before = mvcc.view();
        super::super::usage::tests::put(&mut mvcc, "k1000", 1024);
        assert_eq!(
            mvcc.view().range_work(&first),
            before.limits().leaf_keys_max as u64 + 1
        );
        let mut write = mvcc.write();
        write.delete_keys(keys.iter().map(String::as_str));
        write.finish();
        let after = mvcc.view();
        for request in [
            all.clone(),
            with(|request| request.keys_only = true),
            with(|request| request.sort_target = SortTarget::Value as i32),
        ] {
            assert!(after.range_work(&request) >= before.range_work(&request));
            assert!(after.range_memory(&request, true) >= before.range_memory(&request, true));
        }
        assert!(after.range_work(&first) > EAGER_WORK_MAX);
        assert!(after.range_work(&with(|request| request.count_only = true)) > EAGER_WORK_MAX);
        assert_eq!(after.range_work(&with(|request| request.revision = 0)), 0);
    }

    #[test]
    fn a_past_read_of_keys_is_expensive_only_if_it_sorts_by_large_values() {
        let keys: Vec<_> = (0..300).map(|number| format!("k{number:04}")).collect();
        let size = |at| {
            if (100..200).contains(&at) {
                64 << 10
            } else {
                1
            }
        };
        let sizes: Vec<_> = (0..)
            .zip(&keys)
            .map(|(at, key)| (key.as_str(), size(at)))
            .collect();
        let mut mvcc = super::super::usage::tests::store(&sizes);
        let request = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            revision: mvcc.revision(),
            keys_only: true,
            ..Default::default()
        };
        for key in &keys[100..200] {
            super::super::usage::tests::put(&mut mvcc, key, 1);
        }
        assert!(mvcc.view().range_work(&request) <= 300 * (2 + ROW_WORK));
        let request = RangeRequest {
            sort_target: SortTarget::Value.into(),
            ..request
        };
        assert!(mvcc.view().range_work(&request) > 4 * EAGER_WORK_MAX);
    }

    #[test]
    fn a_small_request_is_expensive_if_it_reads_a_large_value() {
        let view = super::super::usage::tests::store(&[("k", 512 << 10)]).view();
        let put = |ignore_value| PutRequest {
            key: "k".into(),
            ignore_value,
            ..Default::default()
        };
        assert_eq!(
            [view.put_work(&put(false)), view.put_work(&put(true))],
            [1, 1025]
        );
        let compare = Compare {
            key: "k".into(),
            target: CompareTarget::Value as i32,
            ..Default::default()
        };
        assert_eq!(view.compare_work(&compare), 1025);
    }
}
