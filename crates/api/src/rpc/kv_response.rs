//! The response to a transaction or a deletion.

use prost::Message;

use super::audit::Outcome;
use super::read::ReadResponse;
use etcd_base::pb::etcdserverpb::{DeleteRangeResponse, TxnResponse};
use etcd_core::mvcc::nested_outcomes;
use etcd_http::grpc::{GrpcResponse, Outgoing};

pub(super) enum KvResponse<R> {
    /// The response of a read-only transaction, or of a write with large ranges.
    Read(ReadResponse),
    Written(R),
}

pub(super) type TxnResponsePieces = KvResponse<TxnResponse>;
pub(super) type DeleteResponsePieces = KvResponse<DeleteRangeResponse>;

impl<R: Message> KvResponse<R> {
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Read(result) => result.encoded_len(),
            Self::Written(response) => response.encoded_len(),
        }
    }
}

impl DeleteResponsePieces {
    pub(super) fn deleted(&self) -> i64 {
        match self {
            Self::Read(result) => result.about.count,
            Self::Written(response) => response.deleted,
        }
    }
}

impl Outcome for DeleteResponsePieces {
    fn revision(&self) -> i64 {
        match self {
            Self::Read(result) => result.about.revision,
            Self::Written(response) => response.revision(),
        }
    }
}

impl Outcome for TxnResponsePieces {
    fn revision(&self) -> i64 {
        match self {
            Self::Read(result) => result.about.revision,
            Self::Written(response) => response.header.unwrap_or_default().revision,
        }
    }

    fn outcomes(&self) -> Vec<bool> {
        let (succeeded, mut outcomes) = match self {
            Self::Read(result) => (result.about.succeeded, result.about.nested.clone()),
            Self::Written(response) => (response.succeeded, nested_outcomes(response)),
        };
        outcomes.insert(0, succeeded);
        outcomes
    }
}

impl<R: Message> GrpcResponse for KvResponse<R> {
    fn write_to(self, out: &mut Outgoing) {
        match self {
            Self::Read(result) => result.write_to(out),
            Self::Written(response) => response.write_to(out),
        }
    }
}
