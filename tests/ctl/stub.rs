//! A stub server with configurable responses: serves calls of etcd's API over gRPC and HTTP/1 on
//! one port.
//!
//! A real member cannot be made to have a slow disk, a wrong clock or a quota that is nearly
//! exceeded, and always has the calls that etcd lacks.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use etcd_base::pb::{KeyValueFields, etcdserverpb as pb};
use http::header::{CONTENT_TYPE, DATE};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use crate::words;

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// The responses of the server.
#[derive(Clone, Default)]
pub struct Responses {
    pub status: pb::StatusResponse,
    /// Status requests get no response.
    pub silent: bool,
    pub members: Vec<pb::Member>,
    pub alarms: Vec<pb::AlarmMember>,
    /// The contents of the metrics page.
    pub metrics: String,
    /// How far its clock is ahead.
    pub clock_ahead_seconds: i64,
    /// Duration of a read.
    pub read_time: Duration,
    /// If set, authentication is enabled, and every user has this password; only root may read.
    pub password: Option<&'static str>,
    /// The keys in it, sorted, without values.
    pub keys: Vec<&'static str>,
    /// Status code and message with which reads fail.
    pub read_error: Option<(u32, &'static str)>,
}

/// A running server, stopped on drop.
pub struct Stub {
    /// `host:port`
    pub address: String,
    responses: Arc<Mutex<Responses>>,
    serving: JoinHandle<()>,
}

impl Stub {
    pub async fn start(tls: Option<TlsAcceptor>) -> Result<Self, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.map_err(words)?;
        let address = listener.local_addr().map_err(words)?.to_string();
        let responses = Arc::<Mutex<Responses>>::default();
        let serving = tokio::spawn(serve(listener, tls, responses.clone()));
        Ok(Self {
            address,
            responses,
            serving,
        })
    }

    pub fn responses(&self) -> MutexGuard<'_, Responses> {
        self.responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Stub {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

async fn serve(listener: TcpListener, tls: Option<TlsAcceptor>, responses: Arc<Mutex<Responses>>) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(converse(stream, tls.clone(), responses.clone()));
    }
}

/// Serves a connection. Peers that only probe it, or do not trust the certificate, disconnect
/// silently.
async fn converse(stream: TcpStream, tls: Option<TlsAcceptor>, responses: Arc<Mutex<Responses>>) {
    let service = service_fn(move |request| {
        let responses = responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        async move { Ok::<_, Infallible>(respond(request, responses).await) }
    });
    let server = auto::Builder::new(TokioExecutor::new());
    match tls {
        None => {
            let _ = server.serve_connection(TokioIo::new(stream), service).await;
        }
        Some(tls) => {
            if let Ok(stream) = tls.accept(stream).await {
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            }
        }
    }
}

async fn respond(request: Request<Incoming>, responses: Responses) -> Response<Body> {
    let header = responses.status.header;
    match request.uri().path() {
        "/metrics" => page(responses),
        "/etcdserverpb.Maintenance/Status" if responses.silent => std::future::pending().await,
        "/etcdserverpb.Maintenance/Status" => message(&responses.status),
        "/etcdserverpb.Maintenance/Alarm" => message(&pb::AlarmResponse {
            header,
            alarms: responses.alarms,
        }),
        "/etcdserverpb.Cluster/MemberList" => message(&pb::MemberListResponse {
            header,
            members: responses.members,
        }),
        "/etcdserverpb.Auth/Authenticate" => log_in(request, responses).await,
        "/etcdserverpb.KV/Range" => {
            let token = request.headers().get("token");
            match token.map(HeaderValue::as_bytes) {
                _ if responses.password.is_none() => {}
                None => return failure(3, "etcdserver: user name is empty"),
                Some(b"root") => {}
                Some(_) => return failure(7, "etcdserver: permission denied"),
            }
            tokio::time::sleep(responses.read_time).await;
            match responses.read_error {
                Some((code, text)) => failure(code, text),
                None => read(request, &responses).await,
            }
        }
        _ => failure(12, "unimplemented"),
    }
}

/// The keys asked for.
async fn read(request: Request<Incoming>, responses: &Responses) -> Response<Body> {
    let asked: pb::RangeRequest = asked(request).await.unwrap_or_default();
    let is_meant = |key: &&&str| match &asked.range_end[..] {
        b"" => key.as_bytes() == asked.key,
        end => key.as_bytes() >= &asked.key[..] && (end == b"\0" || key.as_bytes() < end),
    };
    let found: Vec<_> = responses.keys.iter().filter(is_meant).collect();
    let shown = match (asked.count_only, asked.limit) {
        (true, _) => 0,
        (false, 0) => found.len(),
        (false, limit) => limit as usize,
    };
    let pairs = found.iter().take(shown).map(|key| {
        let fields = KeyValueFields {
            key: key.as_bytes().into(),
            ..Default::default()
        };
        fields.into()
    });
    message(&pb::RangeResponse {
        header: responses.status.header,
        kvs: pairs.collect(),
        more: shown < found.len(),
        count: found.len() as i64,
    })
}

/// The token is the user's name.
async fn log_in(request: Request<Incoming>, responses: Responses) -> Response<Body> {
    let Some(password) = responses.password else {
        return failure(9, "etcdserver: authentication is not enabled");
    };
    let asked: Option<pb::AuthenticateRequest> = asked(request).await;
    match asked.filter(|asked| asked.password == password) {
        Some(asked) => message(&pb::AuthenticateResponse {
            header: responses.status.header,
            token: asked.name,
        }),
        None => failure(
            3,
            "etcdserver: authentication failed, invalid user ID or password",
        ),
    }
}

/// The message of a unary call.
async fn asked<M: Message + Default>(request: Request<Incoming>) -> Option<M> {
    const HEAD_BYTES: usize = 5;
    let framed = request.into_body().collect().await.ok()?.to_bytes();
    M::decode(framed.get(HEAD_BYTES..)?).ok()
}

fn page(responses: Responses) -> Response<Body> {
    let now =
        jiff::Timestamp::now() + jiff::SignedDuration::from_secs(responses.clock_ahead_seconds);
    let date = jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&now);
    let mut response = Response::new(Full::new(Bytes::from(responses.metrics)).boxed_unsync());
    if let Ok(date) = HeaderValue::try_from(date.unwrap_or_default()) {
        response.headers_mut().insert(DATE, date);
    }
    response
}

fn message(message: &impl Message) -> Response<Body> {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.encoded_len() as u32);
    framed.put_slice(&message.encode_to_vec());
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = [Frame::data(framed.freeze()), Frame::trailers(trailers)];
    let frames = futures_util::stream::iter(frames.map(Ok));
    grpc(Response::new(StreamBody::new(frames).boxed_unsync()))
}

fn failure(code: u32, text: &'static str) -> Response<Body> {
    let mut response = grpc(Response::new(Full::new(Bytes::new()).boxed_unsync()));
    let headers = response.headers_mut();
    headers.insert("grpc-status", HeaderValue::from(code));
    headers.insert("grpc-message", HeaderValue::from_static(text));
    response
}

fn grpc(mut response: Response<Body>) -> Response<Body> {
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
