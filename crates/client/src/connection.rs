//! One HTTP/2 connection to one endpoint.
//!
//! A connection counts as established once the server's first frame arrives. Nothing is sent before
//! that, so a wrong scheme or a TLS mismatch is a failed connection, not a request with an unknown
//! outcome.

use super::endpoint::Endpoint;
use super::request_body::RequestBody;
use etcd_platform::net::http2::{Keepalive, KeepaliveIo};
use etcd_platform::net::{
    CoalescingWriter, ConnectError, ConnectErrorKind, ForwardProxies, Stream, address_text, dial,
};
use etcd_platform::tls::{self, handshake_error_text};
use hyper::body::{Bytes, Frame, Incoming, SizeHint};
use hyper::client::conn::http2;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;

/// Connection options, shared by all endpoints of a client.
#[derive(Clone, Debug)]
pub(super) struct ConnectionOptions {
    /// `None`: plaintext.
    pub tls: Option<Arc<tls::Client>>,
    pub proxies: Option<Arc<ForwardProxies>>,
    /// With calls open, a ping is sent after this much inactivity; zero: never.
    pub keepalive_time: Duration,
    /// The connection is closed if there is no input within this time after a ping.
    pub keepalive_timeout: Duration,
}

impl ConnectionOptions {
    fn keepalive(&self) -> Option<Keepalive> {
        (!self.keepalive_time.is_zero()).then(|| Keepalive {
            interval: self.keepalive_time.max(KEEPALIVE_TIME_MIN),
            timeout: match self.keepalive_timeout {
                Duration::ZERO => KEEPALIVE_TIMEOUT_DEFAULT,
                timeout => timeout,
            },
        })
    }
}

/// Timeout for a connection attempt.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Servers close connections that ping more often than every five seconds; gRPC clients use at
/// least ten.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);

/// As in grpc-go, a timeout of zero stands for this.
const KEEPALIVE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);

const PREFACE: &str = "error reading server preface";

/// Both addresses of a connection, for log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Peer {
    pub remote: String,
    /// The client's address.
    pub local: String,
    pub encrypted: bool,
}

/// An established connection; clones share it.
#[derive(Clone)]
pub(super) struct Connection {
    sender: Arc<Sender>,
    pub peer: Arc<Peer>,
    /// Scheme and authority of requests on it.
    pub origin: http::Uri,
    unsent: Arc<AtomicBool>,
}

/// `None` after the connection has ended.
type Sender = Mutex<Option<http2::SendRequest<RequestBody>>>;

/// Drops the only sender when the connection ends. A request that is queued at that moment stays in
/// hyper's channel, and its caller hangs, for as long as a sender exists (hyper issue 4122).
struct SenderGuard(Weak<Sender>);

impl Drop for SenderGuard {
    fn drop(&mut self) {
        if let Some(sender) = self.0.upgrade() {
            sender.lock().take();
        }
    }
}

/// Completes when the connection ends.
pub(super) type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Connection {
    /// Connects. Errors read like those of grpc-go.
    pub(super) async fn open(
        endpoint: &Endpoint,
        options: &ConnectionOptions,
    ) -> Result<(Self, Driver), ConnectError> {
        let dialing = |error| during("transport: Error while dialing", error);
        let address = endpoint.dialable().map_err(dialing)?;
        let stream = match &options.proxies {
            Some(proxies) => proxies.dial(address, CONNECT_TIMEOUT).await,
            None => dial(address, None, CONNECT_TIMEOUT).await,
        };
        let mut stream = stream.map_err(|error| dialing(error.into()))?;
        let peer = Arc::new(Peer {
            remote: stream
                .remote()
                .map_or_else(|| address.to_string(), |it| it.to_string()),
            local: address_text(stream.local()),
            encrypted: options.tls.is_some(),
        });
        if let Some(tls) = &options.tls {
            let handshake = tls.connect(endpoint.server_name(), stream, "h2").await;
            let encrypted = handshake.map_err(|error| {
                during("transport: authentication handshake failed", error.into())
            })?;
            stream = Stream::Tls(Box::new(encrypted));
        }
        let (up, mut is_up) = oneshot::channel();
        let failure = Arc::new(OnceLock::new());
        let watched = FirstFrame {
            stream,
            head: [0; 9],
            seen: 0,
            up: Some(up),
            failure: failure.clone(),
        };
        let keepalive = options.keepalive();
        let io = KeepaliveIo::new(watched, keepalive);
        let (sender, connection) = etcd_platform::net::http2::client(keepalive)
            .handshake(TokioIo::new(CoalescingWriter::new(io)))
            .await
            .map_err(|error| during(PREFACE, ConnectError::other(error.to_string())))?;
        let mut connection = Box::pin(connection);
        tokio::select! {
            up = &mut is_up => match up {
                Ok(true) => {}
                Ok(false) => {
                    return Err(during(PREFACE, ConnectError::other("http2: not a settings frame")));
                }
                Err(_) => return Err(no_preface(connection.await, &failure)),
            },
            ended = &mut connection => return Err(no_preface(ended, &failure)),
        }
        let sender = Arc::new(Mutex::new(Some(sender)));
        let guard = SenderGuard(Arc::downgrade(&sender));
        let driver: Driver = Box::pin(async move {
            let _guard = guard;
            // The calls on the connection report how it ended.
            let _ = connection.await;
        });
        let scheme = if options.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let origin = http::Uri::builder()
            .scheme(scheme)
            .authority(endpoint.authority.as_str())
            .path_and_query("/")
            .build()
            .unwrap_or_else(|_| http::Uri::from_static("http://localhost/"));
        Ok((
            Self {
                sender,
                peer,
                origin,
                unsent: Arc::default(),
            },
            driver,
        ))
    }

    /// Whether new calls can be started.
    pub(super) fn is_open(&self) -> bool {
        (self.sender.lock().as_ref()).is_some_and(|sender| !sender.is_closed())
    }

    /// A handle for a single call, with its own [`Connection::was_unsent`].
    pub(super) fn for_one_call(&self) -> Self {
        Self {
            unsent: Arc::default(),
            ..self.clone()
        }
    }

    /// Whether the call failed before any of it was sent, or before the server processed it: even a
    /// write may be retried.
    pub(super) fn was_unsent(&self) -> bool {
        self.unsent.load(Ordering::Relaxed)
    }
}

fn during(step: &str, error: ConnectError) -> ConnectError {
    ConnectError {
        text: format!("{step}: {error}"),
        ..error
    }
}

/// Why a connection ended before the server's first frame. A server that requires another client
/// certificate reports it only after the handshake.
fn no_preface(ended: hyper::Result<()>, failure: &OnceLock<ConnectErrorKind>) -> ConnectError {
    let error = ended.err();
    let source = error.as_ref().and_then(std::error::Error::source);
    let source = source.and_then(|e| e.downcast_ref::<std::io::Error>());
    let error = match source.filter(|error| error.kind() == ErrorKind::InvalidData) {
        Some(alert) => ConnectError::new(
            *failure.get().unwrap_or(&ConnectErrorKind::Other),
            alert.to_string(),
        ),
        None => ConnectError::new(ConnectErrorKind::Closed, "EOF"),
    };
    during(PREFACE, error)
}

/// A response body whose errors are gRPC statuses.
pub struct ResponseBody {
    body: Incoming,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx).map_err(broken)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl tower::Service<http::Request<Body>> for Connection {
    type Response = http::Response<ResponseBody>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let request = request.map(RequestBody::new);
        let result = (self.sender.lock().as_mut()).map(|sender| sender.try_send_request(request));
        let unsent = Arc::clone(&self.unsent);
        Box::pin(async move {
            let Some(result) = result else {
                unsent.store(true, Ordering::Relaxed);
                return Err(Status::unavailable("the connection is closed"));
            };
            match result.await {
                Ok(response) => Ok(response.map(|body| ResponseBody { body })),
                Err(mut error) => {
                    let kept = error.take_message().is_some();
                    let error = error.into_error();
                    unsent.store(kept || is_unprocessed(&error), Ordering::Relaxed);
                    Err(broken(error))
                }
            }
        })
    }
}

/// Whether the server shut the connection down gracefully without processing the call: GOAWAY does
/// not end streams it has processed.
fn is_unprocessed(error: &hyper::Error) -> bool {
    let source = std::error::Error::source(error).and_then(|e| e.downcast_ref::<h2::Error>());
    source.is_some_and(|error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    })
}

/// The status of a call whose connection or stream failed.
fn broken(error: hyper::Error) -> Status {
    let source = std::error::Error::source(&error).and_then(|e| e.downcast_ref::<h2::Error>());
    match source
        .filter(|error| error.is_remote() && error.is_reset())
        .and_then(h2::Error::reason)
    {
        Some(h2::Reason::CANCEL) => {
            Status::cancelled("stream terminated by RST_STREAM with error code: CANCEL")
        }
        Some(reason) if reason != h2::Reason::REFUSED_STREAM && reason != h2::Reason::NO_ERROR => {
            Status::internal(format!(
                "stream terminated by RST_STREAM with error code: {reason:?}"
            ))
        }
        _ => Status::unavailable(format!("error reading from server: {error}")),
    }
}

/// Reports the first frame received: `true` if it is the settings frame that every HTTP/2 server
/// starts with.
struct FirstFrame {
    stream: Stream,
    head: [u8; 9],
    seen: usize,
    up: Option<oneshot::Sender<bool>>,
    /// Why TLS failed before that frame.
    failure: Arc<OnceLock<ConnectErrorKind>>,
}

impl FirstFrame {
    const KIND: usize = 3;
    const SETTINGS: u8 = 4;

    fn look(&mut self, incoming: &[u8]) {
        let taken = incoming.len().min(self.head.len() - self.seen);
        self.head[self.seen..self.seen + taken].copy_from_slice(&incoming[..taken]);
        self.seen += taken;
        if self.seen == self.head.len()
            && let Some(up) = self.up.take()
        {
            let _ = up.send(self.head[Self::KIND] == Self::SETTINGS);
        }
    }
}

impl AsyncRead for FirstFrame {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if self.up.is_some() && buf.filled().len() > before {
            self.look(&buf.filled()[before..]);
        }
        match polled {
            // The HTTP/2 library passes on an error's text but not its type.
            Poll::Ready(Err(error))
                if self.up.is_some() && error.kind() == ErrorKind::InvalidData =>
            {
                let _ = self.failure.set(ConnectErrorKind::of(&error));
                let text = handshake_error_text(&error);
                Poll::Ready(Err(std::io::Error::new(ErrorKind::InvalidData, text)))
            }
            polled => polled,
        }
    }
}

impl FirstFrame {
    /// A server that rejects the handshake sends the reason and closes. To read that reason even
    /// when writing already fails, write errors are ignored until the first frame.
    fn ignore_error_before_first_frame<T>(
        &self,
        polled: Poll<std::io::Result<T>>,
        instead: T,
    ) -> Poll<std::io::Result<T>> {
        match polled {
            Poll::Ready(Err(_)) if self.up.is_some() => Poll::Ready(Ok(instead)),
            other => other,
        }
    }
}

impl AsyncWrite for FirstFrame {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.ignore_error_before_first_frame(polled, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.ignore_error_before_first_frame(polled, slices.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.ignore_error_before_first_frame(polled, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
