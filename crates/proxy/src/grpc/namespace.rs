//! `--namespace`: confines clients to a key prefix, which is added to requests and stripped from
//! responses.

use bytes::{Bytes, BytesMut};
use prost::Message;
use tonic::Status;

use super::encoded::decoded;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseTimeToLiveResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse, WatchRequest,
    WatchResponse,
};
use etcd_client::prefix_end;

/// The prefix; empty: clients see everything.
#[derive(Clone, Debug, Default)]
pub(super) struct Namespace(pub(super) Bytes);

/// A message whose keys are changed on its way to the cluster, or back.
pub(super) trait HasKeys {
    fn translate(&mut self, namespace: &Namespace);
}

impl Namespace {
    pub(super) fn is_everything(&self) -> bool {
        self.0.is_empty()
    }

    /// An encoded message with the keys that the other side knows.
    pub(super) fn translated<M: HasKeys + Message + Default>(
        &self,
        message: Bytes,
    ) -> Result<Bytes, Status> {
        if self.is_everything() {
            return Ok(message);
        }
        let mut message: M = decoded(message)?;
        message.translate(self);
        Ok(message.encode_to_vec().into())
    }

    /// A client's range as the cluster knows it. The end of all keys becomes that of the namespace.
    pub(super) fn range(&self, key: &Bytes, end: &Bytes) -> (Bytes, Bytes) {
        let end = match &end[..] {
            [] => Bytes::new(),
            [0] if !self.is_everything() => prefix_end(&self.0).into(),
            _ => self.key(end),
        };
        (self.key(key), end)
    }

    fn key(&self, key: &Bytes) -> Bytes {
        if self.is_everything() {
            key.clone()
        } else {
            BytesMut::from_iter(self.0.iter().chain(key)).freeze()
        }
    }

    fn leave<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for pair in pairs {
            let mut fields = std::mem::take(pair).into_fields();
            fields.key = fields.key.slice(self.0.len().min(fields.key.len())..);
            *pair = fields.into();
        }
    }
}

macro_rules! ranges {
    ($($request:ident)+) => {
        $(impl HasKeys for $request {
            fn translate(&mut self, namespace: &Namespace) {
                // The server rejects requests without a key.
                if !self.key.is_empty() {
                    (self.key, self.range_end) = namespace.range(&self.key, &self.range_end);
                }
            }
        })+
    };
}
ranges!(RangeRequest DeleteRangeRequest);

impl HasKeys for PutRequest {
    fn translate(&mut self, namespace: &Namespace) {
        if !self.key.is_empty() {
            self.key = namespace.key(&self.key);
        }
    }
}

impl HasKeys for TxnRequest {
    fn translate(&mut self, namespace: &Namespace) {
        for compare in &mut self.compare {
            if !compare.key.is_empty() {
                (compare.key, compare.range_end) =
                    namespace.range(&compare.key, &compare.range_end);
            }
        }
        let operations = self.success.iter_mut().chain(&mut self.failure);
        for operation in operations.filter_map(|operation| operation.request.as_mut()) {
            match operation {
                Request::RequestRange(range) => range.translate(namespace),
                Request::RequestPut(put) => put.translate(namespace),
                Request::RequestDeleteRange(delete) => delete.translate(namespace),
                Request::RequestTxn(txn) => txn.translate(namespace),
            }
        }
    }
}

impl HasKeys for WatchRequest {
    fn translate(&mut self, namespace: &Namespace) {
        if let Some(RequestUnion::CreateRequest(create)) = &mut self.request_union {
            // An empty key stands for the first one.
            let first = Bytes::from_static(&[0]);
            let key = if create.key.is_empty() {
                &first
            } else {
                &create.key
            };
            (create.key, create.range_end) = namespace.range(key, &create.range_end);
        }
    }
}

impl HasKeys for WatchResponse {
    fn translate(&mut self, namespace: &Namespace) {
        for event in &mut self.events {
            let mut fields = std::mem::take(event).into_fields();
            namespace.leave(fields.kv.iter_mut().chain(&mut fields.prev_kv));
            *event = fields.into();
        }
    }
}

impl HasKeys for RangeResponse {
    fn translate(&mut self, namespace: &Namespace) {
        namespace.leave(&mut self.kvs);
    }
}

impl HasKeys for RangeStreamResponse {
    fn translate(&mut self, namespace: &Namespace) {
        if let Some(range) = &mut self.range_response {
            range.translate(namespace);
        }
    }
}

impl HasKeys for PutResponse {
    fn translate(&mut self, namespace: &Namespace) {
        namespace.leave(&mut self.prev_kv);
    }
}

impl HasKeys for DeleteRangeResponse {
    fn translate(&mut self, namespace: &Namespace) {
        namespace.leave(&mut self.prev_kvs);
    }
}

impl HasKeys for TxnResponse {
    fn translate(&mut self, namespace: &Namespace) {
        let responses = self.responses.iter_mut();
        for response in responses.filter_map(|response| response.response.as_mut()) {
            match response {
                Response::ResponseRange(range) => range.translate(namespace),
                Response::ResponsePut(put) => put.translate(namespace),
                Response::ResponseDeleteRange(delete) => delete.translate(namespace),
                Response::ResponseTxn(txn) => txn.translate(namespace),
            }
        }
    }
}

impl HasKeys for LeaseTimeToLiveResponse {
    /// Keys of others may be attached to the same lease.
    fn translate(&mut self, namespace: &Namespace) {
        self.keys.retain(|key| key.starts_with(&namespace.0));
        for key in &mut self.keys {
            *key = key.slice(namespace.0.len()..);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::KeyValueFields;
    use etcd_base::pb::etcdserverpb::{Compare, RequestOp, ResponseOp};

    fn namespace() -> Namespace {
        Namespace(Bytes::from_static(b"team/"))
    }

    #[test]
    fn ranges_stay_within_the_namespace() {
        let range = |key: &'static str, end: &'static str| {
            let (key, end) = namespace().range(&key.into(), &end.into());
            [key, end].map(|bytes| bytes.escape_ascii().to_string())
        };
        assert_eq!(range("a", ""), ["team/a", ""]);
        assert_eq!(range("a", "c"), ["team/a", "team/c"]);
        assert_eq!(range("\0", "\0"), ["team/\\x00", "team0"]);
        let everything = Namespace::default();
        let (key, end) = (Bytes::from_static(b"a"), Bytes::from_static(b"\0"));
        assert_eq!(everything.range(&key, &end), (key, end));
    }

    #[test]
    fn every_key_of_a_transaction_is_changed() {
        let range = |key: &'static str| RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        let operation = |request| RequestOp {
            request: Some(request),
        };
        let mut txn = TxnRequest {
            compare: vec![Compare {
                key: "c".into(),
                ..Default::default()
            }],
            failure: vec![operation(Request::RequestTxn(TxnRequest {
                success: vec![operation(Request::RequestRange(range("x")))],
                ..Default::default()
            }))],
            ..Default::default()
        };
        txn.translate(&namespace());
        assert_eq!(txn.compare[0].key, "team/c");
        let Some(Request::RequestTxn(inner)) = &txn.failure[0].request else {
            panic!("{txn:?}");
        };
        let wanted = operation(Request::RequestRange(range("team/x")));
        assert_eq!(inner.success, [wanted]);
    }

    #[test]
    fn responses_lose_the_prefix() {
        let pair = |key: &'static str| {
            KeyValue::from(KeyValueFields {
                key: key.into(),
                version: 1,
                ..Default::default()
            })
        };
        let range = RangeResponse {
            kvs: vec![pair("team/a")],
            ..Default::default()
        };
        let mut txn = TxnResponse {
            responses: vec![ResponseOp {
                response: Some(Response::ResponseRange(range)),
            }],
            ..Default::default()
        };
        txn.translate(&namespace());
        let Some(Response::ResponseRange(range)) = &txn.responses[0].response else {
            panic!("{txn:?}");
        };
        assert_eq!(range.kvs, [pair("a")]);
        let mut lease = LeaseTimeToLiveResponse {
            keys: vec!["other".into(), "team/a".into()],
            ..Default::default()
        };
        lease.translate(&namespace());
        assert_eq!(lease.keys, ["a"]);
    }
}
