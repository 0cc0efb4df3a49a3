//! `--experimental-serializable-ordering`: response revisions never decrease, whichever member
//! responds.
//!
//! The high-water mark is the highest revision that the proxy has returned. Only serializable reads
//! can be stale, so only they are retried until they reach the mark as it was when they were sent.
//! The mark decreases only if a linearizable call returns a lower revision, which proves a restore.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use tonic::Status;

use super::encoded::revision;
use super::upstream::{RANGE, TXN, Upstream};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{RangeRequest, TxnRequest};

/// Attempts at a serializable read, and the delay between them.
const ATTEMPTS_MAX: usize = 50;
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// After this many stale responses, a linearizable read tells whether the cluster was restored.
const ATTEMPTS_BEFORE_CHECK: usize = 5;
/// What clients have seen before the proxy started.
const UNKNOWN: i64 = 0;

/// The latest revision that a client has seen.
#[derive(Default)]
pub(super) struct HighWaterMark(AtomicI64);

impl HighWaterMark {
    /// Makes a call of the KV service with `send`.
    pub(super) async fn call<F: Future<Output = Result<Bytes, Status>>>(
        &self,
        upstream: &Upstream,
        (path, headers, request): (&str, &HeaderMap, &Bytes),
        send: impl Fn() -> F,
    ) -> Result<Bytes, Status> {
        let Some(key) = serializable_key(path, request) else {
            let mark = self.get();
            let response = send().await?;
            self.set_latest(mark, revision(&response));
            return Ok(response);
        };
        for attempt in 1..=ATTEMPTS_MAX {
            let mark = self.get();
            let response = send().await?;
            if key.is_empty() || mark != UNKNOWN && revision(&response) >= mark {
                self.raise(revision(&response));
                return Ok(response);
            }
            if mark == UNKNOWN || attempt == ATTEMPTS_BEFORE_CHECK {
                // With the caller's token, and a key that it may read.
                self.set_latest(mark, upstream.latest(headers, key.clone()).await?.revision);
            } else {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        Err(Status::unknown(
            "etcdclient: no cluster members have a revision higher than the previously received revision",
        ))
    }

    pub(super) fn raise(&self, revision: i64) {
        self.0.fetch_max(revision, Ordering::Relaxed);
    }

    fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Notes the revision of a linearizable call that began at `mark`. It is only lower after a
    /// restore.
    fn set_latest(&self, mark: i64, revision: i64) {
        let _ = (self.0).compare_exchange(mark, revision, Ordering::Relaxed, Ordering::Relaxed);
        self.raise(revision);
    }
}

/// The first key of a request that a member serves without consensus; empty if it has none.
fn serializable_key(path: &str, request: &Bytes) -> Option<Bytes> {
    let key = |range: RangeRequest| range.serializable.then_some(range.key);
    match path {
        RANGE => key(RangeRequest::decode(request.clone()).ok()?),
        TXN => {
            let txn = TxnRequest::decode(request.clone()).ok()?;
            let operations = txn.success.into_iter().chain(txn.failure);
            let keys = operations.map(|operation| match operation.request? {
                Request::RequestRange(range) => key(range),
                _ => None,
            });
            let keys: Vec<_> = keys.collect::<Option<_>>()?;
            let compared = txn.compare.into_iter().map(|compare| compare.key);
            Some(keys.into_iter().chain(compared).next().unwrap_or_default())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::{Compare, PutRequest, RequestOp};

    #[test]
    fn only_transactions_of_serializable_reads_are_repeatable() {
        let range = |serializable| {
            Request::RequestRange(RangeRequest {
                key: "r".into(),
                serializable,
                ..Default::default()
            })
        };
        let key = |failure: Vec<Request>| {
            let txn = TxnRequest {
                compare: vec![Compare {
                    key: "c".into(),
                    ..Default::default()
                }],
                success: Vec::new(),
                failure: (failure
                    .into_iter()
                    .map(|it| RequestOp { request: Some(it) }))
                .collect(),
            };
            serializable_key(TXN, &txn.encode_to_vec().into())
        };
        assert_eq!(key(vec![]), Some("c".into()));
        assert_eq!(key(vec![range(true)]), Some("r".into()));
        assert_eq!(key(vec![range(true), range(false)]), None);
        assert_eq!(
            key(vec![
                range(true),
                Request::RequestPut(PutRequest::default())
            ]),
            None
        );
        assert_eq!(key(vec![Request::RequestTxn(TxnRequest::default())]), None);
    }
}
