//! The writer side of etcd's leasing protocol, which lets etcd's proxies serve linearizable reads
//! of keys that they own.
//!
//! The owner of a key holds a leased ownership record under a prefix that all proxies share. A
//! writer puts `REVOKE` into the record, and waits until the owner deletes it or its lease expires.
//!
//! This proxy owns no keys: an owner cannot detect a restore, or that authentication was enabled
//! (ADR 29).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use prost::Message;
use tonic::Status;

use super::encoded::decoded;
use super::upstream::{TXN, Upstream, token};
use etcd_base::pb::EventType;
use etcd_base::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::*;
use etcd_client::{Error, prefix_end};

const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";

/// What writers put into an ownership record.
const REVOKE: &[u8] = b"REVOKE";

pub(super) struct Leasing {
    pub(super) upstream: Arc<Upstream>,
    /// The prefix of ownership records, including the namespace.
    pub(super) notes: Bytes,
    /// The namespace, which also prefixes ownership records.
    pub(super) namespace: Bytes,
}

impl Leasing {
    /// Makes a call as the protocol demands; `None`: it can be passed on as it is.
    pub(super) async fn call(
        &self,
        path: &str,
        headers: &HeaderMap,
        request: &Bytes,
    ) -> Result<Option<Bytes>, Status> {
        match path {
            PUT => {
                let put = decoded::<PutRequest>(request.clone())?;
                let written = vec![(put.key.clone(), Bytes::new())];
                self.write(headers, Request::RequestPut(put), written).await
            }
            DELETE_RANGE => {
                let delete = decoded::<DeleteRangeRequest>(request.clone())?;
                let written = vec![(delete.key.clone(), delete.range_end.clone())];
                let delete = Request::RequestDeleteRange(delete);
                self.write(headers, delete, written).await
            }
            TXN => {
                let txn = decoded::<TxnRequest>(request.clone())?;
                let mut written = Vec::new();
                add_written(&txn, &mut written);
                self.write(headers, Request::RequestTxn(txn), written).await
            }
            _ => Ok(None),
        }
    }

    /// The key of a key's ownership record.
    fn note(&self, key: &[u8]) -> Bytes {
        let key = key.get(self.namespace.len()..).unwrap_or_default();
        BytesMut::from_iter(self.notes.iter().chain(key)).freeze()
    }

    /// Writes once none of the written keys has an owner.
    async fn write(
        &self,
        headers: &HeaderMap,
        write: Request,
        written: Vec<(Bytes, Bytes)>,
    ) -> Result<Option<Bytes>, Status> {
        if written.is_empty() || written.iter().any(|(key, _)| key.is_empty()) {
            // It only reads, or the server says what is wrong.
            return Ok(None);
        }
        let notes = written.iter().map(|(key, end)| match &end[..] {
            [] => (self.note(key), Bytes::new()),
            // The end of all keys, or of the namespace.
            end if end == [0] || !end.starts_with(&self.namespace) => {
                (self.note(key), prefix_end(&self.notes).into())
            }
            end => (self.note(key), self.note(end)),
        });
        let notes: Vec<_> = notes.collect();
        let compare = notes.iter();
        let compare = compare.map(|(key, end)| is_absent(key, end));
        let owners = notes.iter().map(|(key, end)| {
            operation(Request::RequestRange(RangeRequest {
                key: key.clone(),
                range_end: end.clone(),
                ..Default::default()
            }))
        });
        let txn = TxnRequest {
            compare: compare.collect(),
            success: vec![operation(write)],
            failure: owners.collect(),
        };
        loop {
            let response: TxnResponse = self.upstream.ask(TXN, headers, &txn).await?;
            let header = response.header;
            if !response.succeeded {
                let revision = header.unwrap_or_default().revision;
                for found in response.responses.into_iter().filter_map(|it| it.response) {
                    if let Response::ResponseRange(range) = found {
                        for note in range.kvs {
                            self.revoke(headers, note.into_fields().key, revision)
                                .await?;
                        }
                    }
                }
                continue;
            }
            let response = match first(response.responses) {
                Some(Response::ResponsePut(put)) => PutResponse { header, ..put }.encode_to_vec(),
                Some(Response::ResponseDeleteRange(delete)) => {
                    DeleteRangeResponse { header, ..delete }.encode_to_vec()
                }
                Some(Response::ResponseTxn(txn)) => TxnResponse { header, ..txn }.encode_to_vec(),
                _ => return Err(unexpected()),
            };
            return Ok(Some(response.into()));
        }
    }

    /// Asks an owner to delete its ownership record, and waits for that.
    async fn revoke(&self, headers: &HeaderMap, note: Bytes, revision: i64) -> Result<(), Status> {
        let put = PutRequest {
            key: note.clone(),
            value: Bytes::from_static(REVOKE),
            ignore_lease: true,
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![Compare {
                result: CompareResult::Greater as i32,
                ..is_absent(&note, &Bytes::new())
            }],
            success: vec![operation(Request::RequestPut(put))],
            failure: Vec::new(),
        };
        let outcome: TxnResponse = self.upstream.ask(TXN, headers, &txn).await?;
        if !outcome.succeeded {
            return Ok(());
        }
        let token = token(headers).and_then(|token| Some(token.to_str().ok()?.to_owned()));
        let watch = WatchCreateRequest {
            key: note,
            start_revision: revision + 1,
            ..Default::default()
        };
        let mut watcher = self.upstream.client.with_token(token).watch(watch).await;
        while let Some(response) = watcher.next().await {
            let mut events = response.events.iter();
            // After a compaction, the caller finds out whether the ownership record is still there.
            if response.compact_revision != 0
                || events.any(|event| event.fields().r#type() == EventType::Delete)
            {
                return Ok(());
            }
            if let Some(error) = Error::of_watch(&response) {
                return Err(Status::unknown(error.to_string()));
            }
        }
        Ok(())
    }
}

fn unexpected() -> Status {
    Status::internal("unexpected response type from the cluster")
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn first(responses: Vec<ResponseOp>) -> Option<Response> {
    responses.into_iter().next()?.response
}

/// True if a range has no keys.
fn is_absent(key: &Bytes, range_end: &Bytes) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: range_end.clone(),
        target_union: Some(TargetUnion::CreateRevision(0)),
    }
}

/// Adds the ranges that a transaction may write.
fn add_written(txn: &TxnRequest, written: &mut Vec<(Bytes, Bytes)>) {
    let operations = txn.success.iter().chain(&txn.failure);
    for operation in operations.filter_map(|operation| operation.request.as_ref()) {
        match operation {
            Request::RequestRange(_) => {}
            Request::RequestPut(put) => written.push((put.key.clone(), Bytes::new())),
            Request::RequestDeleteRange(delete) => {
                written.push((delete.key.clone(), delete.range_end.clone()));
            }
            Request::RequestTxn(txn) => add_written(txn, written),
        }
    }
}
