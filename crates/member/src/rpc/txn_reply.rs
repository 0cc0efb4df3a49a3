//! The response to a transaction.

use prost::Message;

use super::read::ReadReply;
use super::wire::{Outgoing, Reply};
use etcd_base::pb::etcdserverpb::TxnResponse;

pub(super) enum TxnReply {
    Read(ReadReply),
    Written(TxnResponse),
}

impl TxnReply {
    pub(super) fn succeeded(&self) -> bool {
        match self {
            Self::Read(reply) => reply.about.succeeded,
            Self::Written(response) => response.succeeded,
        }
    }

    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Read(reply) => reply.encoded_len(),
            Self::Written(response) => response.encoded_len(),
        }
    }
}

impl Reply for TxnReply {
    fn write_to(self, out: &mut Outgoing) {
        match self {
            Self::Read(reply) => reply.write_to(out),
            Self::Written(response) => response.write_to(out),
        }
    }
}
