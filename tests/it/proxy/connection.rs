//! A gRPC client without retries, so that every response of the proxy is seen.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use etcd_base::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use prost::Message;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::clients::Run;
use super::history::Phase;

/// Timeout for anything that has to happen, on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    pub token: Option<String>,
    /// The run whose proxy this connection leads to.
    run: Option<Arc<Run>>,
}

impl Connection {
    pub fn to(address: &str) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        Self {
            // A small window, so that a client that does not read is noticed early.
            channel: endpoint.initial_stream_window_size(64 << 10).connect_lazy(),
            token: None,
            run: None,
        }
    }

    pub fn to_proxy(run: &Arc<Run>) -> Self {
        Self {
            run: Some(run.clone()),
            ..Self::to(&run.address)
        }
    }

    /// Returns `None` after [`TIMEOUT`]. The timeout starts again if it overlapped a restore,
    /// because no member runs during a restore, and the proxy holds calls until one is back.
    async fn with_timeout<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        let phase = || self.run.as_ref().map(|run| run.now().phase);
        loop {
            let before = phase();
            let result = tokio::time::timeout(TIMEOUT, &mut future).await;
            let overlaps_restore = before == Some(Phase::Restoring) || before != phase();
            if result.is_ok() || !overlaps_restore {
                return result.ok();
            }
        }
    }

    /// Each user's password is the name.
    pub async fn log_in(&mut self, user: &str) -> Result<(), Status> {
        let request = AuthenticateRequest {
            name: user.to_owned(),
            password: user.to_owned(),
        };
        self.token = None;
        let response: AuthenticateResponse = self.call("Auth/Authenticate", request).await?;
        self.token = Some(response.token);
        Ok(())
    }

    pub async fn call<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        method: &str,
        request: Q,
    ) -> Result<R, Status> {
        let (requests, mut responses) = self.stream(method, request).await?;
        drop(requests);
        let response = self.with_timeout(responses.message()).await;
        let response =
            response.ok_or_else(|| Status::aborted(format!("no response to {method}")))??;
        response.ok_or_else(|| Status::unavailable("no message"))
    }

    pub async fn stream<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        method: &str,
        first: Q,
    ) -> Result<(Option<UnboundedSender<Q>>, Streaming<R>), Status> {
        let (sender, receiver) = unbounded_channel();
        sender.send(first).ok().unwrap();
        let sender = (method == "Watch/Watch").then_some(sender);
        let mut request = Request::new(UnboundedReceiverStream::new(receiver));
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
        }
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(1 << 30);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = format!("/etcdserverpb.{method}").parse().unwrap();
        let opening = grpc.streaming(request, path, ProstCodec::default());
        let opened = self.with_timeout(opening).await;
        Ok((
            sender,
            opened
                .ok_or_else(|| Status::aborted(format!("no headers for {method}")))??
                .into_inner(),
        ))
    }
}

/// Key and range end for a prefix; one with a digit is a single key.
pub fn range(prefix: &str) -> (bytes::Bytes, bytes::Bytes) {
    let (key, end) = match prefix.strip_suffix('/') {
        Some(parent) => (prefix.to_owned(), format!("{parent}0")),
        None if prefix.is_empty() => ("\0".to_owned(), "\0".to_owned()),
        None => (prefix.to_owned(), String::new()),
    };
    (key.into(), end.into())
}
