//! Forwards already encoded calls over this client's connections.

use super::Client;
use super::connection::ResponseBody;
use super::error::text;
use http::uri::PathAndQuery;
use http::{Method, Request, Response, Uri, Version};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tower::Service as _;

/// The response to a call, as the server sent it.
pub type ForwardedBody = ResponseBody;

/// How long a refused call waits for a first connection to another server.
const UNTRIED_WAIT: Duration = Duration::from_secs(2);
/// How long a server may take to accept or refuse a watch that requires a leader. It may be as
/// unreachable as that leader.
const WATCH_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// A client that shares these connections but sends another caller's token.
    pub fn with_token(&self, token: Option<String>) -> Self {
        let inner = super::Inner {
            config: self.inner.config.clone(),
            balancer: Arc::clone(&self.inner.balancer),
            token: parking_lot::Mutex::new(token),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// A clone of this client with its own connections to the current endpoints.
    pub fn with_own_connections(&self) -> Self {
        let inner = super::Inner {
            config: self.inner.config.clone(),
            balancer: Arc::new(self.inner.balancer.unconnected_copy()),
            token: parking_lot::Mutex::new(self.inner.token.lock().clone()),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Whether there is another server to fail over to.
    pub fn has_several_endpoints(&self) -> bool {
        self.inner.balancer.endpoints().len() > 1
    }

    /// Waits until a server is connected.
    pub async fn ready(&self) {
        self.inner.balancer.connected_now().await;
    }

    /// Sends a call to the next server once one is connected. `request` is asked for headers and
    /// messages, and again if the server has certainly not seen the call; if it has nothing more to
    /// give, the call fails.
    pub async fn forward(
        &self,
        path: &PathAndQuery,
        request: impl FnMut() -> Option<Request<Body>>,
    ) -> Result<Response<ForwardedBody>, Status> {
        self.forward_to_any(path, request, |_| None).await
    }

    /// Like [`Self::forward`], but tries the connected servers in turn while their response is a
    /// `refusal`. The error is then the last refusal of a voter.
    pub async fn forward_to_any(
        &self,
        path: &PathAndQuery,
        mut request: impl FnMut() -> Option<Request<Body>>,
        refusal: impl Fn(&Response<ForwardedBody>) -> Option<Status>,
    ) -> Result<Response<ForwardedBody>, Status> {
        let (balancer, mut tried) = (&self.inner.balancer, Vec::new());
        // After this text, clientv3 repeats even a write.
        let mut failure = Status::unavailable("there is no connection available");
        let mut may_time_out = path == "/etcdserverpb.Watch/Watch" && self.has_several_endpoints();
        let mut is_refused = false;
        while let Some(mut request) = request() {
            let connection = if tried.is_empty() {
                balancer.next().await
            } else {
                match timeout(UNTRIED_WAIT, balancer.next_untried(&tried)).await {
                    Ok(Some(connection)) => connection,
                    // All are slow, or wait for the first request.
                    _ if may_time_out && !is_refused => {
                        (may_time_out, tried) = (false, Vec::new());
                        balancer.next().await
                    }
                    _ => break,
                }
            };
            let mut connection = connection.for_one_call();
            *request.method_mut() = Method::POST;
            *request.version_mut() = Version::HTTP_2;
            let mut uri = connection.origin.clone().into_parts();
            uri.path_and_query = Some(path.clone());
            *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
            let has_timeout = may_time_out
                && request
                    .headers()
                    .get("hasleader")
                    .is_some_and(|it| it == "true");
            let call = connection.call(request);
            let called = if has_timeout {
                timeout(WATCH_ATTEMPT_TIMEOUT, call).await
            } else {
                Ok(call.await)
            };
            let Ok(called) = called else {
                tried.push(connection.peer.clone());
                continue;
            };
            match called {
                Err(status) if connection.was_unsent() => failure = status,
                Err(status) => return Err(status),
                Ok(response) => {
                    let Some(status) = refusal(&response) else {
                        return Ok(response);
                    };
                    tried.push(connection.peer.clone());
                    // A voter that is not connected may be soon.
                    if status.message() != text::NOT_SUPPORTED_FOR_LEARNER
                        || !self.has_several_endpoints()
                    {
                        (failure, is_refused) = (status, true);
                    }
                }
            }
        }
        Err(failure)
    }
}
