//! Calls to the cluster, multiplexed over the connections of one upstream client.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use http::header::{ACCEPT_ENCODING, CONNECTION, CONTENT_LENGTH, HOST, HeaderName};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::Full;
use prost::Message;
use tonic::body::Body;
use tonic::{Code, Status};

use super::encoded::{Encoded, Responses, framed, rejection};
use super::pool::Pool;
use super::replay::Replay;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use etcd_client::{Client, ForwardedBody, text};

pub(super) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(super) const TXN: &str = "/etcdserverpb.KV/Txn";

/// Calls that change nothing and are repeated if a connection breaks.
const REPEATABLE: [&str; 11] = [
    RANGE,
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Auth/UserGet",
    "/etcdserverpb.Auth/UserList",
    "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/RoleList",
];
/// Attempts at such a call, and the pause before each but the first.
const ATTEMPTS_MAX: usize = 10;
const PAUSE: Duration = Duration::from_millis(20);

/// Headers that only concern the connection they came on. Messages are passed on uncompressed.
const OWN_HEADERS: [HeaderName; 6] = [
    HOST,
    CONNECTION,
    CONTENT_LENGTH,
    ACCEPT_ENCODING,
    HeaderName::from_static("grpc-encoding"),
    HeaderName::from_static("grpc-accept-encoding"),
];

pub(super) struct Upstream {
    /// The client for unary calls.
    pub(super) client: Client,
    pub(super) streams: Pool,
    /// Maximum size of a request.
    pub(super) send_bytes_max: usize,
    /// Maximum size of a response.
    pub(super) receive_bytes_max: usize,
}

impl Upstream {
    /// Makes a unary call. The response is received as a whole, so that a client that does not read
    /// keeps nothing of the shared connection.
    pub(super) async fn unary(
        &self,
        path: &'static str,
        headers: &HeaderMap,
        message: &[u8],
    ) -> Result<Bytes, Status> {
        if message.len() > self.send_bytes_max {
            return Err(Status::resource_exhausted(format!(
                "trying to send message larger than max ({} vs. {})",
                message.len(),
                self.send_bytes_max
            )));
        }
        let message = framed(message);
        let request = || Some(request(headers, Body::new(Full::new(message.clone()))));
        let mut attempt = 1;
        loop {
            let path_and_query = PathAndQuery::from_static(path);
            let refusal = |it: &_| rejection(it).filter(is_of_learner);
            let failed = match self
                .client
                .forward_to_any(&path_and_query, request, refusal)
                .await
            {
                Err(status) if is_of_learner(&status) => return Err(status),
                Ok(response) => match self.only(response).await {
                    Err(Broken(status)) => status,
                    Ok(result) => return result,
                },
                Err(status) => status,
            };
            if attempt == ATTEMPTS_MAX || !REPEATABLE.contains(&path) {
                return Err(failed);
            }
            attempt += 1;
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Makes a unary call with a decoded request and response.
    pub(super) async fn ask<R: Message + Default>(
        &self,
        path: &'static str,
        headers: &HeaderMap,
        request: &impl Message,
    ) -> Result<R, Status> {
        let response = self.unary(path, headers, &request.encode_to_vec()).await?;
        R::decode(response).map_err(|error| Status::internal(error.to_string()))
    }

    /// The header of a linearizable read of a key.
    pub(super) async fn latest(
        &self,
        headers: &HeaderMap,
        key: Bytes,
    ) -> Result<ResponseHeader, Status> {
        let request = RangeRequest {
            key,
            count_only: true,
            ..Default::default()
        };
        let response: RangeResponse = self.ask(RANGE, headers, &request).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// Makes a call with a stream of requests or responses, at the first member that can serve it.
    pub(super) fn stream(&self, path: &'static str, headers: &HeaderMap, requests: Body) -> Relay {
        let (client, bytes_max) = (self.streams.get(), self.receive_bytes_max);
        let (headers, requests) = (headers.clone(), Replay::new(requests));
        Relay::Opening(Box::pin(async move {
            let path = PathAndQuery::from_static(path);
            let request = || Some(request(&headers, requests.attempt()));
            let is_refusal = |it: &Status| it.code() == Code::Unavailable || is_of_learner(it);
            let refusal = |it: &_| rejection(it).filter(is_refusal);
            let response = client.forward_to_any(&path, request, refusal).await?;
            Ok((Responses::new(response, bytes_max)?, client))
        }))
    }

    /// The only message of a response, or why there is none.
    async fn only(
        &self,
        response: Response<ForwardedBody>,
    ) -> Result<Result<Bytes, Status>, Broken> {
        let mut responses = match Responses::new(response, self.receive_bytes_max) {
            Ok(responses) => responses,
            Err(status) if is_broken(&status) => return Err(Broken(status)),
            Err(status) => return Ok(Err(status)),
        };
        let mut message = None;
        loop {
            match poll_fn(|cx| responses.poll_next(cx)).await {
                Some(Ok(only)) => message = Some(only),
                Some(Err(status)) if is_broken(&status) => return Err(Broken(status)),
                Some(Err(status)) => return Ok(Err(status)),
                None => {
                    let nothing = || Status::internal("the response has no message");
                    return Ok(message.ok_or_else(nothing));
                }
            }
        }
    }
}

/// The connection of a call broke before it had ended.
struct Broken(Status);

/// Whether the client library, and not the server, has reported it.
fn is_broken(status: &Status) -> bool {
    status.code() == Code::Unavailable && !status.message().starts_with("etcdserver:")
}

fn is_of_learner(status: &Status) -> bool {
    status.message() == text::NOT_SUPPORTED_FOR_LEARNER
}

/// Whether a call does no harm after its client has gone: it reads, or is maintenance that can take
/// long.
pub(super) fn may_be_late(path: &str) -> bool {
    REPEATABLE.contains(&path)
        || matches!(
            path,
            "/etcdserverpb.KV/Compact"
                | "/etcdserverpb.Auth/Authenticate"
                | "/etcdserverpb.Maintenance/Defragment"
                | "/etcdserverpb.Maintenance/Hash"
        )
}

/// What a client has logged in with.
pub(super) fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get("token").or(headers.get("authorization"))
}

/// A request with the headers of a client's.
fn request(headers: &HeaderMap, messages: Body) -> Request<Body> {
    let mut request = Request::new(messages);
    let own = request.headers_mut();
    headers.clone_into(own);
    for name in OWN_HEADERS {
        own.remove(name);
    }
    request
}

/// An opened stream, with the client that counts it.
type Opened = (Responses<ForwardedBody>, Arc<Client>);
type Opening = Pin<Box<dyn Future<Output = Result<Opened, Status>> + Send>>;

/// The responses of a stream, passed on as fast as the client takes them.
pub(super) enum Relay {
    Opening(Opening),
    Open(Opened),
}

impl Relay {
    /// Clients give up a watch that ends for lack of a leader. If one member has lost it, they get
    /// an error after which they resume, and the new stream goes to a member that has one.
    pub(super) fn resumable(mut self) -> impl Stream<Item = Result<Encoded, Status>> {
        futures_util::stream::poll_fn(move |cx| {
            let next = ready!(Pin::new(&mut self).poll_next(cx));
            Poll::Ready(match (next, &self) {
                (Some(Err(status)), Self::Open((_, client)))
                    if status.message() == text::NO_LEADER && client.has_several_endpoints() =>
                {
                    Some(Err(Status::unavailable(
                        "grpc-proxy: the member has lost its leader; open the stream again",
                    )))
                }
                (next, _) => next,
            })
        })
    }
}

impl Stream for Relay {
    type Item = Result<Encoded, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match &mut *self {
                Self::Opening(opening) => {
                    let responses = ready!(opening.as_mut().poll(cx))?;
                    *self = Self::Open(responses);
                }
                Self::Open((responses, _)) => {
                    let next = ready!(responses.poll_next(cx));
                    return Poll::Ready(next.map(|message| message.map(Encoded)));
                }
            }
        }
    }
}
