//! The interface to keys and to the cluster, which tests implement with a model, and the
//! classification of its errors.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use tokio::time::Instant;
use tonic::Code;

use crate::global::{GlobalFlags, Spec};
use etcd_base::pb::etcdserverpb::{
    LeaseTimeToLiveRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use etcd_base::pb::inspectpb::{Quota, QuotasRequest};
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_cli::Invocation;
use etcd_cli::exit::Failure;
use etcd_client::{Client, Deadline, Error};

/// Number of reads of single keys that are under way at once.
const READS_MAX: usize = 64;

/// Keys that can be read.
pub(crate) trait Readable {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error>;

    async fn get(&self, key: &Bytes) -> Result<Option<KeyValueFields>, Error> {
        let request = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let found = self.range(request).await?.kvs.pop();
        Ok(found.map(KeyValue::into_fields))
    }

    /// The pair of each key, in their order.
    fn get_each(
        &self,
        keys: Vec<Bytes>,
    ) -> impl Stream<Item = Result<Option<KeyValueFields>, Error>> {
        let reads = stream::iter(keys).map(async |key| self.get(&key).await);
        reads.buffered(READS_MAX)
    }
}

/// The cluster that is written to.
pub(crate) trait Writable: Readable {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error>;
    async fn has_lease(&self, id: i64) -> Result<bool, Error>;
    /// The prefix quotas that the user may see.
    async fn quotas(&self) -> Result<Vec<Quota>, Error>;
}

/// A real cluster.
#[derive(Clone)]
pub(crate) struct Connected {
    pub(crate) client: Client,
    /// The timeout of each request.
    pub(crate) timeout: Duration,
}

impl Connected {
    /// Connects without logging: requests that exceed the server's limits are expected.
    pub(crate) async fn to(spec: Spec, invocation: &Invocation) -> Result<Self, Failure> {
        let client = spec.quiet().connect().await?;
        client.connected().await?;
        let timeout = invocation.duration("command-timeout");
        Ok(Self { client, timeout })
    }

    pub(crate) fn deadline(&self) -> Deadline {
        Instant::now().checked_add(self.timeout)
    }
}

impl Readable for Connected {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.client.range(request, self.deadline()).await
    }
}

impl Writable for Connected {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.client.txn(request, self.deadline()).await
    }

    async fn has_lease(&self, id: i64) -> Result<bool, Error> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let left = self.client.lease_time_to_live(request, self.deadline());
        Ok(left.await?.ttl >= 0)
    }

    async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        match self.client.quotas(QuotasRequest {}, self.deadline()).await {
            Ok(response) => Ok(response.quotas),
            Err(error) if is_unimplemented(&error) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

/// Whether a request or its response exceeds a limit of the server or the client. Servers do not
/// report their limits.
pub(crate) fn is_too_large(error: &Error) -> bool {
    error.is("etcdserver: too many operations in txn request")
        || error.is("etcdserver: request is too large")
        || matches!(error, Error::Rpc { code: Code::ResourceExhausted, text } if text.contains("larger than max"))
}

/// Whether the server lacks an RPC, as upstream etcd and 0.7.0 do.
pub(super) fn is_unimplemented(error: &Error) -> bool {
    matches!(
        error,
        Error::Rpc {
            code: Code::Unimplemented,
            ..
        }
    )
}

pub(crate) fn exceeds_prefix_quota(error: &Error) -> bool {
    matches!(error, Error::Rpc { code: Code::ResourceExhausted, text } if text.starts_with(etcd_core::quota::EXCEEDED))
}

/// Whether the same request may succeed later. A write may have been applied nevertheless.
pub(crate) fn is_transient(error: &Error) -> bool {
    match error {
        Error::DeadlineExceeded => true,
        Error::Etcd { code, .. } => {
            *code == Code::Unavailable || error.is("etcdserver: too many requests")
        }
        // A broken connection has any of these.
        Error::Rpc { code, .. } => matches!(
            code,
            Code::Unavailable
                | Code::Unknown
                | Code::Internal
                | Code::Cancelled
                | Code::DeadlineExceeded
        ),
        _ => false,
    }
}
