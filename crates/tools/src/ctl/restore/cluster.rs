//! The cluster interface of a restore, which tests implement with a model, and the classification
//! of its errors.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use etcd_base::pb::etcdserverpb::{
    LeaseTimeToLiveRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use etcd_client::{Client, Deadline, Error};

/// Delay before a request is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Keys that can be read.
pub(super) trait Readable {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error>;
}

/// The cluster that is written to.
pub(super) trait Writable: Readable {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error>;
    async fn has_lease(&self, id: i64) -> Result<bool, Error>;
    /// Waits before a request is repeated.
    async fn pause(&self);
}

/// A real cluster.
pub(super) struct Connected {
    pub(super) client: Client,
    /// The timeout of each request.
    pub(super) timeout: Duration,
}

impl Connected {
    pub(super) fn deadline(&self) -> Deadline {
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

    async fn pause(&self) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Whether a request or its response exceeds a limit of the server or the client. Servers do not
/// report their limits.
pub(super) fn is_too_large(error: &Error) -> bool {
    error.is("etcdserver: too many operations in txn request")
        || error.is("etcdserver: request is too large")
        || matches!(error, Error::Rpc { code: Code::ResourceExhausted, text } if text.contains("larger than max"))
}

pub(super) fn exceeds_prefix_quota(error: &Error) -> bool {
    matches!(error, Error::Rpc { code: Code::ResourceExhausted, text } if text.starts_with(etcd_core::quota::EXCEEDED))
}

/// Whether the same request may succeed later. A write may have been applied nevertheless.
pub(super) fn is_transient(error: &Error) -> bool {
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
