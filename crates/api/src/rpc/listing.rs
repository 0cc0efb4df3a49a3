//! Counts the responses whose size is only known once they are built, such as the keys of a lease.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use super::audit::Outcome;
use etcd_http::grpc::{GrpcResponse, Outgoing};
use etcd_member::node::{Meter, Reservation, UNCOUNTED_BYTES_MAX};

/// A response that is a message, or has been encoded elsewhere.
pub(super) trait Listing: Outcome {
    fn encoded(self) -> Vec<u8>;
}

impl<M: Message + Outcome> Listing for M {
    fn encoded(self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

/// An encoded response, which keeps its share of the budget until it has been sent.
pub(super) struct Listed {
    revision: i64,
    message: Bytes,
}

/// Runs a handler that changes nothing. If the budget has no room for its response, it drops that,
/// waits, and runs the handler again.
pub(super) async fn listed<Q: Clone, R: Listing, F: Future<Output = Result<R, Status>>>(
    meter: &Meter,
    request: Q,
    handler: impl Fn(Q) -> F,
) -> Result<Listed, Status> {
    let mut reserved = None;
    loop {
        let (revision, message) = {
            let response = handler(request.clone()).await?;
            (response.revision(), response.encoded())
        };
        let bytes = message.len();
        let memory = reserved.take().or_else(|| match bytes {
            ..=UNCOUNTED_BYTES_MAX => Some(Reservation::default()),
            _ => meter.try_reserve_response(bytes),
        });
        if let Some(memory) = memory {
            let message = memory.attach_to(message);
            return Ok(Listed { revision, message });
        }
        drop(message);
        reserved = Some(meter.reserve_read(bytes as u64, 0).await?);
    }
}

impl Outcome for Listed {
    fn revision(&self) -> i64 {
        self.revision
    }
}

impl GrpcResponse for Listed {
    fn write_to(self, out: &mut Outgoing) {
        out.only(&(), self.message);
    }
}
