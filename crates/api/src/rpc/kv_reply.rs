//! The response to a transaction or a deletion.

use prost::Message;

use super::audit::Outcome;
use super::read::ReadReply;
use etcd_base::pb::etcdserverpb::{DeleteRangeResponse, TxnResponse};
use etcd_core::mvcc::nested_outcomes;
use etcd_http::grpc::{Outgoing, Reply};

pub(super) enum KvReply<R> {
    /// Of a read-only transaction, or of a write with large ranges.
    Read(ReadReply),
    Written(R),
}

pub(super) type TxnReply = KvReply<TxnResponse>;
pub(super) type DeleteReply = KvReply<DeleteRangeResponse>;

impl<R: Message> KvReply<R> {
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Read(reply) => reply.encoded_len(),
            Self::Written(response) => response.encoded_len(),
        }
    }
}

impl DeleteReply {
    pub(super) fn deleted(&self) -> i64 {
        match self {
            Self::Read(reply) => reply.about.count,
            Self::Written(response) => response.deleted,
        }
    }
}

impl Outcome for DeleteReply {
    fn revision(&self) -> i64 {
        match self {
            Self::Read(reply) => reply.about.revision,
            Self::Written(response) => response.revision(),
        }
    }
}

impl Outcome for TxnReply {
    fn revision(&self) -> i64 {
        match self {
            Self::Read(reply) => reply.about.revision,
            Self::Written(response) => response.header.unwrap_or_default().revision,
        }
    }

    fn outcomes(&self) -> Vec<bool> {
        let (succeeded, mut outcomes) = match self {
            Self::Read(reply) => (reply.about.succeeded, reply.about.nested.clone()),
            Self::Written(response) => (response.succeeded, nested_outcomes(response)),
        };
        outcomes.insert(0, succeeded);
        outcomes
    }
}

impl<R: Message> Reply for KvReply<R> {
    fn write_to(self, out: &mut Outgoing) {
        match self {
            Self::Read(reply) => reply.write_to(out),
            Self::Written(response) => response.write_to(out),
        }
    }
}
