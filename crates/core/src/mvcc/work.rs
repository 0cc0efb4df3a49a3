//! Estimates the cost of a request before it runs.
//!
//! The index counts a range of any size quickly, so the estimate is nearly free. That of a read does not include bytes: the exact
//! size of an [`Answer`](super::Answer) is known once it is planned.

use super::leaf::LEAF_KEYS_MAX;
use super::range::KeyRange;
use super::read::has_filters;
use super::view::View;
use etcd_base::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Writing this many bytes takes about as long as visiting a key.
const BYTES_PER_KEY: usize = 512;

/// The cost of a put, in keys.
pub fn put_work(request: &PutRequest) -> u64 {
    (1 + (request.key.len() + request.value.len()) / BYTES_PER_KEY) as u64
}

impl View {
    /// Approximate number of keys that a range request has to visit.
    pub fn range_work(&self, request: &RangeRequest) -> u64 {
        let range = KeyRange::new(&request.key, &request.range_end);
        if range.is_point() {
            return 1;
        }
        // If nothing has changed since the requested revision, keys need not be counted individually.
        let behind = match request.revision {
            0 => 0,
            at => (self.revision - at).max(0) as u64,
        };
        if request.count_only && behind == 0 {
            return 0;
        }
        let live = self.tree.count(&range, self.revision);
        let counted = live.min(behind.saturating_mul(LEAF_KEYS_MAX as u64));
        let in_order =
            request.sort_target() == SortTarget::Key || request.sort_order() == SortOrder::None;
        let limit = match request.limit {
            limit if limit > 0 && in_order && !has_filters(request) => limit as u64,
            _ => u64::MAX,
        };
        let picked = if request.count_only { 0 } else { live };
        counted + picked.min(limit)
    }

    pub fn delete_work(&self, request: &DeleteRangeRequest) -> u64 {
        self.keys_in(&request.key, &request.range_end)
    }

    /// The cost of a transaction's conditions and of its more expensive branch, in keys.
    pub fn txn_work(&self, request: &TxnRequest) -> u64 {
        let branch = |ops: &[RequestOp]| -> u64 {
            let costs = ops.iter().filter_map(|op| {
                Some(match op.request.as_ref()? {
                    Request::RequestRange(range) => self.range_work(range),
                    Request::RequestPut(put) => put_work(put),
                    Request::RequestDeleteRange(delete) => self.delete_work(delete),
                    Request::RequestTxn(nested) => self.txn_work(nested),
                })
            });
            costs.sum()
        };
        let conditions = request
            .compare
            .iter()
            .map(|it| self.keys_in(&it.key, &it.range_end));
        conditions.sum::<u64>() + branch(&request.success).max(branch(&request.failure))
    }

    fn keys_in(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let range = KeyRange::new(key, range_end);
        match range.is_point() {
            true => 1,
            false => self.tree.count(&range, self.revision),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Mvcc;
    use etcd_base::pb::etcdserverpb::Compare;
    use etcd_storage::store::Values;

    #[test]
    fn work_is_what_has_to_be_looked_at_not_what_comes_of_it() {
        let mut mvcc = Mvcc::new(Values::new(None, 1, 0));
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
    }
}
