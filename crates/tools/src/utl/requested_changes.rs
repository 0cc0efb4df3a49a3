//! What the entries of a log ask for, without the state that they were applied to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::past::Selector;
use etcd_base::pb::etcdserverpb::{PutRequest, RangeRequest, RequestOp, request_op};
use etcd_core::machine::Command;
use etcd_core::mvcc::KeyRange;

/// Keys, each with the words for its operation.
type Asked = Vec<(Bytes, String)>;

pub(super) struct RequestedChanges {
    selected: RangeRequest,
    /// The keys that were last put with a lease, by key and by lease.
    leases: BTreeMap<Bytes, i64>,
    keys: BTreeSet<(i64, Bytes)>,
}

impl RequestedChanges {
    pub(super) fn new(selector: &Selector) -> Self {
        Self {
            selected: selector.request(),
            leases: BTreeMap::new(),
            keys: BTreeSet::new(),
        }
    }

    pub(super) fn ended_with(lease: i64) -> String {
        format!("delete, as lease {lease:x} ended")
    }

    /// The operations of the next command on the selected keys.
    pub(super) fn of(&mut self, command: &Command) -> Asked {
        let mut asked = Vec::new();
        match command {
            Command::Put(put) => self.put(put, "put", &mut asked),
            Command::DeleteRange(delete) => {
                self.delete(&delete.key, &delete.range_end, "delete", &mut asked);
            }
            Command::Txn(txn) => {
                self.operations(&txn.success, &mut asked);
                self.operations(&txn.failure, &mut asked);
            }
            Command::LeaseRevoke(revoke) => {
                let ended = self.keys.range((revoke.id, Bytes::new())..);
                let ended = ended.take_while(|(lease, _)| *lease == revoke.id);
                asked.extend(ended.map(|(_, key)| (key.clone(), Self::ended_with(revoke.id))));
                asked.iter().for_each(|(key, _)| self.detach(key));
            }
            _ => {}
        }
        asked
    }

    fn detach(&mut self, key: &Bytes) {
        if let Some((key, lease)) = self.leases.remove_entry(key) {
            self.keys.remove(&(lease, key));
        }
    }

    fn operations(&mut self, operations: &[RequestOp], asked: &mut Asked) {
        const PUT: &str = "put, if the transaction chose it";
        const DELETE: &str = "delete, if the transaction chose it";
        for operation in operations {
            match &operation.request {
                Some(request_op::Request::RequestPut(put)) => {
                    self.put(put, PUT, asked);
                }
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    self.delete(&delete.key, &delete.range_end, DELETE, asked);
                }
                Some(request_op::Request::RequestTxn(txn)) => {
                    self.operations(&txn.success, asked);
                    self.operations(&txn.failure, asked);
                }
                _ => {}
            }
        }
    }

    fn put(&mut self, put: &PutRequest, what: &str, asked: &mut Asked) {
        let key = &put.key;
        if !self.overlaps(key, &[]) {
            return;
        }
        if !put.ignore_lease {
            self.detach(key);
        }
        if !put.ignore_lease && put.lease != 0 {
            // A slice would keep the value in memory.
            let key = Bytes::copy_from_slice(key);
            self.leases.insert(key.clone(), put.lease);
            self.keys.insert((put.lease, key));
        }
        asked.push((key.clone(), what.to_owned()));
    }

    fn delete(&mut self, key: &Bytes, range_end: &[u8], what: &str, asked: &mut Asked) {
        if !self.overlaps(key, range_end) {
            return;
        }
        let range = KeyRange::new(key, range_end);
        let leased = self.leases.range(key.clone()..).map(|(key, _)| key.clone());
        for leased in Vec::from_iter(leased.take_while(|key| range.contains(key))) {
            self.detach(&leased);
        }
        let what = match range_end {
            [] => what.to_owned(),
            _ => format!("{what}, with all others of a range"),
        };
        asked.push((key.clone(), what));
    }

    /// Whether some of the selected keys are in a range.
    fn overlaps(&self, key: &[u8], range_end: &[u8]) -> bool {
        let selected = KeyRange::new(&self.selected.key, &self.selected.range_end);
        selected.contains(key) || KeyRange::new(key, range_end).contains(selected.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, TxnRequest};

    fn put(key: &str, lease: i64) -> PutRequest {
        PutRequest {
            key: key.to_owned().into(),
            lease,
            ..PutRequest::default()
        }
    }

    fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
            ..DeleteRangeRequest::default()
        }
    }

    /// The requested operations on keys that begin with `a/`.
    fn asked(commands: Vec<Command>) -> Vec<String> {
        let mut requested = RequestedChanges::new(&Selector::prefix("a/"));
        let asked = commands.iter().flat_map(|command| requested.of(command));
        asked
            .map(|(key, what)| format!("{what}|{}", key.escape_ascii()))
            .collect()
    }

    #[test]
    fn operations_are_derived_from_requests() {
        let request = |request| RequestOp {
            request: Some(request),
        };
        let txn = TxnRequest {
            success: vec![request(request_op::Request::RequestPut(put("a/1", 0)))],
            failure: vec![request(request_op::Request::RequestDeleteRange(delete(
                "a/2", "",
            )))],
            ..TxnRequest::default()
        };
        assert_eq!(
            asked(vec![
                Command::Put(put("a/1", 0)),
                Command::Put(put("a", 0)),
                Command::Put(put("a0", 0)),
                Command::DeleteRange(delete("a/1", "")),
                Command::DeleteRange(delete("b", "\0")),
                Command::DeleteRange(delete("", "\0")),
                Command::Txn(txn),
            ]),
            [
                "put|a/1",
                "delete|a/1",
                "delete, with all others of a range|",
                "put, if the transaction chose it|a/1",
                "delete, if the transaction chose it|a/2",
            ]
        );
    }

    #[test]
    fn a_lease_ends_with_the_keys_that_were_last_put_with_it() {
        let revoke = || Command::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let found = asked(vec![
            Command::Put(put("a/1", 7)),
            Command::Put(put("a/2", 7)),
            Command::Put(put("a/3", 7)),
            Command::Put(put("a/2", 0)),
            Command::Put(PutRequest {
                ignore_lease: true,
                ..put("a/1", 0)
            }),
            Command::DeleteRange(delete("a/3", "a/4")),
            revoke(),
            revoke(),
        ]);
        assert_eq!(found[6..], ["delete, as lease 7 ended|a/1".to_owned()]);
    }
}
