//! Making a call: deadlines, retries, tokens, and a log line for each failed attempt.

use super::balancer::Balancer;
use super::codec::RawCodec;
use super::connection::{Connection, Peer};
use super::error::{Error, text};
use super::{Client, Credentials, Deadline};
use bytes::Bytes;
use etcd_base::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use etcd_platform::logging::Line;
use http::uri::PathAndQuery;
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// An RPC method and when it may be retried.
#[derive(Clone, Copy, Debug)]
pub(super) struct Method {
    /// `/package.Service/Method`.
    pub path: &'static str,
    pub repeat: Repeat,
}

impl Method {
    fn is_of_etcd(self) -> bool {
        self.path.starts_with("/etcdserverpb.")
    }
}

/// When a failed attempt is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    /// Whenever the server is unavailable: the call is idempotent.
    Safe,
    /// Only if the request was certainly not sent.
    Unsent,
}

/// Bounds of request and response messages.
pub(super) trait WireMessage: prost::Message + Default + Send + Sync + 'static {}
impl<T: prost::Message + Default + Send + Sync + 'static> WireMessage for T {}

/// Attempts per call.
const ATTEMPTS_MAX: u32 = 100;

/// Delay after each round over a quorum of the endpoints.
const PAUSE: Duration = Duration::from_millis(25);

/// How much earlier than the client's a deadline may expire on the server.
const DEADLINE_SLACK: Duration = Duration::from_millis(20);

const API_VERSION: &str = "3.7";

impl Client {
    /// Makes a unary call.
    pub(super) async fn unary<Req: WireMessage, Resp: WireMessage>(
        &self,
        method: Method,
        request: Req,
        deadline: Deadline,
    ) -> Result<Resp, Error> {
        let response = self
            .unary_encoded(method, request.encode_to_vec().into(), deadline)
            .await?;
        Resp::decode(response)
            .map_err(|error| Error::from_status(&Status::internal(error.to_string()), false))
    }

    /// Not generic, so that the retries and tonic's client are compiled once for all methods.
    async fn unary_encoded(
        &self,
        method: Method,
        request: Bytes,
        deadline: Deadline,
    ) -> Result<Bytes, Error> {
        if deadline.is_none() {
            self.connected().await?;
        }
        let mut attempt = 0;
        loop {
            self.pause_before(attempt, deadline).await?;
            let status = match self.attempt(method, &request, deadline).await {
                Ok(response) => return Ok(response),
                Err(failed) => {
                    self.log_failure(method, attempt, &failed);
                    failed.status
                }
            };
            attempt += 1;
            let error = Error::from_status(&status, has_passed(deadline));
            let context = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
            if attempt >= ATTEMPTS_MAX || (context && has_passed(deadline)) {
                return Err(error);
            }
            if context {
                continue;
            }
            if self.needs_new_token(&error) {
                // Boxed: logging in is itself a unary call.
                if let Err(rejected) = Box::pin(self.log_in(deadline)).await {
                    self.log_no_token(&rejected);
                    return Err(rejected);
                }
                continue;
            }
            if !self.may_repeat(method, &status, &error) {
                return Err(error);
            }
        }
    }

    /// Makes a server-streaming call.
    pub(super) async fn server_stream<Req: WireMessage + Clone, Resp: WireMessage>(
        &self,
        method: Method,
        request: Req,
        deadline: Deadline,
    ) -> Result<Streaming<Resp>, Status> {
        self.token_for_stream(deadline).await?;
        let opening = async {
            loop {
                let connection = self.inner.balancer.next().await.for_one_call();
                let path = PathAndQuery::from_static(method.path);
                let request = self.request(request.clone(), deadline, false);
                let mut grpc = self.grpc(connection.clone());
                match grpc
                    .server_streaming(request, path, ProstCodec::default())
                    .await
                {
                    Err(_) if connection.was_unsent() => {}
                    opened => return opened.map(tonic::Response::into_inner).map_err(reworded),
                }
            }
        };
        within(deadline, opening)
            .await
            .unwrap_or_else(|_| Err(self.expired(false)))
    }

    /// Makes a bidirectional streaming call. Requests already in the channel are sent at once,
    /// since the server may not respond before it has one.
    pub(super) async fn streams<Req: WireMessage, Resp: WireMessage>(
        &self,
        method: Method,
        requests: tokio::sync::mpsc::Receiver<Req>,
        require_leader: bool,
    ) -> Result<Streaming<Resp>, Status> {
        self.token_for_stream(None).await?;
        // A watch may be started before its servers, so it waits, and logs that.
        if let Err(unreachable) = self.connected().await {
            let line = Line::warn("no connection yet; still trying");
            self.logger().log(line.display("error", unreachable));
        }
        let connection = self.inner.balancer.next().await;
        self.streams_at(&connection, method, requests, require_leader)
            .await
    }

    /// [`Client::streams`] on this connection, with the current token.
    pub(super) async fn streams_at<Req: WireMessage, Resp: WireMessage>(
        &self,
        connection: &Connection,
        method: Method,
        requests: tokio::sync::mpsc::Receiver<Req>,
        require_leader: bool,
    ) -> Result<Streaming<Resp>, Status> {
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let request = self.request(requests, None, require_leader);
        let path = PathAndQuery::from_static(method.path);
        let opened = self
            .grpc(connection.for_one_call())
            .streaming(request, path, ProstCodec::default())
            .await;
        opened.map(tonic::Response::into_inner).map_err(reworded)
    }

    /// Fetches a token if there is a user to authenticate. A server without authentication needs
    /// none.
    pub(super) async fn log_in(&self, deadline: Deadline) -> Result<(), Error> {
        let Some(request) = self.login() else {
            return Ok(());
        };
        let token = match self.authenticate(request, deadline).await {
            Ok(response) => response.token,
            Err(error) if error.is(text::AUTH_NOT_ENABLED) => String::new(),
            Err(error) => return Err(error),
        };
        self.set_token(token);
        Ok(())
    }

    /// One attempt of [`Client::log_in`] on this connection.
    pub(super) async fn log_in_at(
        &self,
        connection: &Connection,
        require_leader: bool,
    ) -> Result<(), Status> {
        let Some(request) = self.login() else {
            return Ok(());
        };
        let request = self.request(request, None, require_leader);
        let path = PathAndQuery::from_static("/etcdserverpb.Auth/Authenticate");
        let codec = ProstCodec::<_, AuthenticateResponse>::default();
        let mut grpc = self.grpc(connection.for_one_call());
        let token = match grpc.unary(request, path, codec).await {
            Ok(response) => response.into_inner().token,
            Err(status) if status.message() == text::AUTH_NOT_ENABLED => String::new(),
            Err(status) => return Err(status),
        };
        self.set_token(token);
        Ok(())
    }

    fn login(&self) -> Option<AuthenticateRequest> {
        let Credentials::Password { user, password } = &self.inner.config.credentials else {
            return None;
        };
        (!user.is_empty() && !password.is_empty()).then(|| AuthenticateRequest {
            name: user.clone(),
            password: password.clone(),
        })
    }

    fn set_token(&self, token: String) {
        *self.inner.token.lock() = Some(token).filter(|token| !token.is_empty());
    }

    /// Streams outlive tokens, so each starts with a fresh one.
    async fn token_for_stream(&self, deadline: Deadline) -> Result<(), Status> {
        self.log_in(deadline).await.map_err(|error| {
            self.log_no_stream_token(&error);
            match error {
                Error::Etcd { code, text } | Error::Rpc { code, text } => Status::new(code, text),
                Error::DeadlineExceeded => Status::deadline_exceeded(error.to_string()),
                other => Status::unknown(other.to_string()),
            }
        })
    }

    async fn attempt(
        &self,
        method: Method,
        request: &Bytes,
        deadline: Deadline,
    ) -> Result<Bytes, Failed> {
        let (size, limit) = (request.len(), self.inner.config.request_bytes_max);
        if size > limit {
            let text = format!("trying to send message larger than max ({size} vs. {limit})");
            return Err(Failed {
                status: Status::resource_exhausted(text),
                peer: None,
            });
        }
        let mut peer = None;
        let calling = async {
            loop {
                let connection = self.inner.balancer.next().await.for_one_call();
                if has_passed(deadline) {
                    // A timeout polls its work first, also in a process that has been suspended for
                    // hours.
                    std::future::pending::<()>().await;
                }
                peer = Some(Arc::clone(&connection.peer));
                let path = PathAndQuery::from_static(method.path);
                let request = self.request(request.clone(), deadline, false);
                let mut grpc = self.grpc(connection.clone());
                match grpc.unary(request, path, RawCodec).await {
                    Err(_) if connection.was_unsent() => peer = None,
                    responded => {
                        return responded.map(tonic::Response::into_inner).map_err(reworded);
                    }
                }
            }
        };
        match within(deadline, calling).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(status)) if is_deadline_of_server(&status, deadline) => {
                within(deadline, std::future::pending::<()>()).await.ok();
                Err(Failed {
                    status: self.expired(true),
                    peer,
                })
            }
            Ok(Err(status)) => Err(Failed { status, peer }),
            Err(_) => Err(Failed {
                status: self.expired(peer.is_some()),
                peer,
            }),
        }
    }

    fn grpc(&self, connection: Connection) -> Grpc<Connection> {
        let origin = connection.origin.clone();
        Grpc::with_origin(connection, origin)
            .max_decoding_message_size(self.inner.config.response_bytes_max)
            .max_encoding_message_size(usize::MAX)
    }

    fn request<T>(&self, message: T, deadline: Deadline, require_leader: bool) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(at) = deadline {
            request.set_timeout(at.saturating_duration_since(Instant::now()));
        }
        let metadata = request.metadata_mut();
        metadata.insert(
            "client-api-version",
            MetadataValue::from_static(API_VERSION),
        );
        if require_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }
        if let Some(token) = self.inner.token.lock().as_deref()
            && let Ok(token) = token.parse()
        {
            metadata.insert("token", token);
        }
        request
    }

    fn expired(&self, was_connected: bool) -> Status {
        let text = "context deadline exceeded";
        if was_connected {
            return Status::deadline_exceeded(text);
        }
        Status::deadline_exceeded(match self.last_connection_error() {
            Some(error) => format!("latest balancer error: {error}"),
            None => format!("{text} while waiting for connections to become ready"),
        })
    }

    async fn pause_before(&self, attempt: u32, deadline: Deadline) -> Result<(), Error> {
        let quorum = self.inner.balancer.endpoints().len() as u32 / 2 + 1;
        if attempt == 0 || !attempt.is_multiple_of(quorum) {
            return Ok(());
        }
        let pause = PAUSE.mul_f64(rand::rng().random_range(0.9..1.1));
        within(deadline, tokio::time::sleep(pause)).await
    }

    pub(super) fn needs_new_token(&self, error: &Error) -> bool {
        if matches!(self.inner.config.credentials, Credentials::Token(_)) {
            return false;
        }
        if error.is(text::USER_EMPTY) {
            return matches!(self.inner.config.credentials, Credentials::Password { .. });
        }
        error.is(text::INVALID_AUTH_TOKEN) || error.is(text::AUTH_OLD_REVISION)
    }

    fn may_repeat(&self, method: Method, status: &Status, error: &Error) -> bool {
        // The endpoints include learners: the next one may be a voter.
        if error.is(text::NOT_SUPPORTED_FOR_LEARNER) {
            return self.inner.balancer.endpoints().len() > 1;
        }
        // Requests that were certainly not sent have already been retried on another connection.
        method.repeat == Repeat::Safe && status.code() == Code::Unavailable
    }

    fn log_failure(&self, method: Method, attempt: u32, failed: &Failed) {
        // Callers of an extension that upstream etcd lacks have a fallback, or report that there is
        // none.
        if failed.status.code() == Code::Unimplemented && !method.is_of_etcd() {
            return;
        }
        let line = Line::warn("retrying of unary invoker failed")
            .with("target", self.target())
            .with("peer", describe(failed.peer.as_deref()))
            .with("method", method.path)
            .with("attempt", attempt)
            .display("error", Error::rpc(&failed.status));
        self.logger().log(line);
    }

    fn log_no_token(&self, error: &Error) {
        let line = Line::warn("retrying of unary invoker failed to fetch new auth token")
            .with("target", self.target())
            .display("error", error);
        self.logger().log(line);
    }

    pub(super) fn log_no_stream_token(&self, error: &Error) {
        let line = Line::error("getting a token for a stream failed");
        self.logger().log(line.display("error", error));
    }

    fn target(&self) -> String {
        let endpoints = self.inner.balancer.endpoints();
        let endpoint = endpoints.first().map(|endpoint| endpoint.without_scheme());
        let authority = endpoint.unwrap_or_default();
        format!(
            "etcd-endpoints://{:p}/{authority}",
            Arc::<Balancer>::as_ptr(&self.inner.balancer)
        )
    }
}

/// A failed attempt.
struct Failed {
    status: Status,
    /// The connection used, if there was one.
    peer: Option<Arc<Peer>>,
}

fn describe(peer: Option<&Peer>) -> String {
    match peer {
        None => "Peer{Addr: <nil>, LocalAddr: <nil>, AuthInfo: <nil>}".to_owned(),
        Some(Peer {
            remote,
            local,
            encrypted,
        }) => {
            let security = if *encrypted { "tls" } else { "insecure" };
            format!("Peer{{Addr: '{remote}', LocalAddr: '{local}', AuthInfo: '{security}'}}")
        }
    }
}

pub(super) fn has_passed(deadline: Deadline) -> bool {
    deadline.is_some_and(|at| at <= Instant::now())
}

/// Whether the server ended the call because its deadline expired: the server knows the deadline,
/// and its clock may be slightly ahead.
fn is_deadline_of_server(status: &Status, deadline: Deadline) -> bool {
    status.code() == Code::Cancelled
        && deadline.is_some_and(|at| at <= Instant::now() + DEADLINE_SLACK)
}

/// Does the work unless the deadline expires first.
pub async fn within<F: Future>(deadline: Deadline, work: F) -> Result<F::Output, Error> {
    match deadline {
        Some(at) => tokio::time::timeout_at(at, work)
            .await
            .map_err(|_| Error::DeadlineExceeded),
        None => Ok(work.await),
    }
}

/// Rewords statuses generated by tonic the way grpc-go puts them.
pub(super) fn reworded(status: Status) -> Status {
    let too_large = "Error, decoded message length too large: ";
    if status.code() == Code::OutOfRange
        && let Some(rest) = status.message().strip_prefix(too_large)
    {
        let mut numbers = rest
            .split(|c: char| !c.is_ascii_digit())
            .filter(|number| !number.is_empty());
        let (size, limit) = (numbers.next().unwrap_or("?"), numbers.next().unwrap_or("?"));
        let text = format!("grpc: received message larger than max ({size} vs. {limit})");
        return Status::resource_exhausted(text);
    }
    status
}

/// Whether reopening a broken stream is pointless because the server rejected it.
pub(super) fn is_final(status: &Status) -> bool {
    !matches!(status.code(), Code::Unavailable | Code::Internal)
        || status.message() == text::NO_LEADER
}
