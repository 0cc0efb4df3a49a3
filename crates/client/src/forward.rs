//! Forwards already encoded calls over this client's connections.

use super::Client;
use super::connection::ResponseBody;
use http::uri::PathAndQuery;
use http::{Method, Request, Response, Uri, Version};
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;
use tower::Service as _;

/// The response to a call, as the server sent it.
pub type ForwardedBody = ResponseBody;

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

    /// Waits until a server is connected.
    pub async fn ready(&self) {
        self.inner.balancer.connected_now().await;
    }

    /// Sends a call to the next server once one is connected. `request` is asked for headers and messages, and again if the
    /// server has certainly not seen the call; if it has nothing more to give, the call fails.
    pub async fn forward(
        &self,
        path: &PathAndQuery,
        mut request: impl FnMut() -> Option<Request<Body>>,
    ) -> Result<Response<ForwardedBody>, Status> {
        let mut failure = Status::unavailable("there is no connection");
        while let Some(mut request) = request() {
            let mut connection = self.inner.balancer.next().await.for_one_call();
            *request.method_mut() = Method::POST;
            *request.version_mut() = Version::HTTP_2;
            let mut uri = connection.origin.clone().into_parts();
            uri.path_and_query = Some(path.clone());
            *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
            match connection.call(request).await {
                Err(status) if connection.was_unsent() => failure = status,
                responded => return responded,
            }
        }
        Err(failure)
    }
}
