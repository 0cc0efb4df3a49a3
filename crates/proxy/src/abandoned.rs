//! Clients whose input has ended. A half-close cannot be told from a close, so such a client is
//! served for a moment. After that it has probably given up, and its write must not reach the
//! cluster after the one that it has sent elsewhere.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use http::Response;
use tokio::time::{Instant, interval_at};
use tonic::Status;

use etcd_http::grpc::{GrpcBody, reject};

/// How long a request may take if its client's input has ended.
pub(crate) const HALF_CLOSE_WAIT: Duration = Duration::from_secs(1);

/// Cancels a call once its client's input has ended, if it has had to wait for a connection or is
/// older than [`HALF_CLOSE_WAIT`].
pub(crate) async fn unless_abandoned(
    has_input_ended: impl Fn() -> bool,
    is_connected: impl Fn() -> bool,
    call: impl Future<Output = Response<GrpcBody>>,
) -> Response<GrpcBody> {
    let mut call = pin!(call);
    let mut ticks = interval_at(Instant::now() + HALF_CLOSE_WAIT, HALF_CLOSE_WAIT);
    let mut is_late = false;
    // Checks whenever the call is woken too, before it can send anything.
    poll_fn(move |context| {
        while ticks.poll_tick(context).is_ready() {
            is_late = true;
        }
        if is_late && has_input_ended() {
            return Poll::Ready(reject(Status::cancelled("context canceled")));
        }
        let response = call.as_mut().poll(context);
        is_late |= !is_connected();
        response
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_half_close_ends_only_calls_that_are_late() {
        for (is_connected, milliseconds, is_sent) in
            [(true, 500, true), (true, 1500, false), (false, 10, false)]
        {
            let mut was_sent = false;
            let call = async {
                tokio::time::sleep(Duration::from_millis(milliseconds)).await;
                was_sent = true;
                reject(Status::ok(""))
            };
            unless_abandoned(|| true, || is_connected, call).await;
            assert_eq!(was_sent, is_sent, "{is_connected} {milliseconds}");
        }
    }
}
