//! Clients whose input has ended. A half-close cannot be told from a close, so such a client is served for a moment. After
//! that it has probably given up, and its write must not reach the cluster after the one that it has sent elsewhere.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use http::Response;
use tonic::Status;

use etcd_http::grpc::{GrpcBody, reject};

/// How long a request may take if its client's input has ended.
pub(crate) const HALF_CLOSE_WAIT: Duration = Duration::from_secs(1);

/// Cancels a call that is older than [`HALF_CLOSE_WAIT`] once its client's input has ended.
pub(crate) async fn unless_abandoned(
    has_input_ended: impl Fn() -> bool,
    call: impl Future<Output = Response<GrpcBody>>,
) -> Response<GrpcBody> {
    let abandoned = async move {
        tokio::time::sleep(HALF_CLOSE_WAIT).await;
        let mut ticks = tokio::time::interval(HALF_CLOSE_WAIT);
        // Checks whenever the call is woken too, before it can send anything.
        poll_fn(move |context| {
            while ticks.poll_tick(context).is_ready() {}
            if has_input_ended() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    };
    tokio::select! {
        biased;
        () = abandoned => reject(Status::cancelled("context canceled")),
        response = call => response,
    }
}
