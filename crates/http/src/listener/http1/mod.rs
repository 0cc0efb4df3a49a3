//! Runs HTTP/1 on an accepted connection, with the behaviour of Go's `net/http` where hyper's
//! defaults differ.
//!
//! Some differences remain. A cancelled request gets no response, where etcd may send status 499.
//! Unlike Go, hyper accepts a missing `Host` and an unknown `Expect` value.

mod head_timer;
mod shared_io;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http::header::UPGRADE;
use http::{Request, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncWrite};

use super::connection::RemoteEnd;
use super::rejections::log_http1_error;
use super::request_body::IncomingBody;
use super::shutdown::{Shutdown, is_keep_alive};
use super::socket::linger;
use crate::watch_buffers::{ConnectionBuffers, LimitedBody, is_watch};
use etcd_accounting::competing_polls;
use etcd_base::types::BoxError;
use etcd_platform::net::SendQueue;
use head_timer::HeadTimer;
use shared_io::SharedIo;

/// etcd's timeout for the headers of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Go's limit on the request line and headers.
const HEAD_BYTES_MAX: usize = (1 << 20) + 4096;
/// Go has no limit, but hyper allocates room for this many with every request.
const HEADERS_MAX: usize = 1024;
/// After the last response, input is discarded until it pauses this long.
const LINGER: Duration = Duration::from_millis(500);

/// What happens to a connection between requests.
#[derive(Clone, Copy)]
pub enum Idle {
    /// It stays open until it is evicted.
    StaysOpen,
    TimesOut(Duration),
}

/// What a connection is used for after a response with status 101. Requests for another protocol
/// have it among their extensions.
#[derive(Clone, Default)]
pub(crate) struct UpgradeHandler(Arc<Mutex<Option<Session>>>);

type Session = Pin<Box<dyn Future<Output = ()> + Send>>;

impl UpgradeHandler {
    /// Runs `session` in the task of the connection once the response is sent.
    pub(crate) fn set(&self, session: impl Future<Output = ()> + Send + 'static) {
        *self.0.lock() = Some(Box::pin(session));
    }
}

/// Whether a request can wait indefinitely, so that the end of its client's input has to cancel it.
/// A half-close cannot be told from a close, and a client that has gone must not keep a watcher,
/// get a lock or renew a lease.
fn is_cancelled_by_eof(path: &str) -> bool {
    let path = percent_decode_str(path).decode_utf8_lossy();
    match path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/")) {
        Some(route) => [
            "watch",
            "lock/lock",
            "election/campaign",
            "election/observe",
        ]
        .contains(&route),
        None => {
            path.starts_with("/raft/stream/")
                || [
                    "/debug/pprof/profile",
                    "/leases",
                    "/leases/live",
                    "/leases/many",
                ]
                .contains(&&*path)
        }
    }
}

async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs HTTP/1 until the client closes or the server stops, or the protocol is upgraded.
pub async fn run_http1<S, H, F, B>(
    io: S,
    idle: Idle,
    shutdown: &Shutdown,
    remote: &RemoteEnd,
    handler: H,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Fn(Request<IncomingBody>) -> F + Send,
    F: Future<Output = Response<B>> + Send,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let io = SharedIo::new(io);
    let upgrade_handler = UpgradeHandler::default();
    let ends_at_eof = AtomicBool::new(false);
    let is_call_pending = &AtomicBool::new(false);
    let buffers = Arc::<ConnectionBuffers>::default();
    let busy = Mutex::new(Some(shutdown.busy()));
    let service = service_fn(|mut request: Request<hyper::body::Incoming>| {
        remote.eviction.note_request();
        if is_keep_alive(request.uri().path()) {
            busy.lock().take();
        } else {
            busy.lock().get_or_insert_with(|| shutdown.busy());
        }
        if request.headers().contains_key(UPGRADE) {
            request.extensions_mut().insert(upgrade_handler.clone());
        }
        ends_at_eof.store(is_cancelled_by_eof(request.uri().path()), Ordering::Relaxed);
        is_call_pending.store(request.uri().path().starts_with("/v3"), Ordering::Relaxed);
        let buffers = buffers.clone();
        let is_watch = is_watch(request.uri().path());
        let has_body = !http_body::Body::is_end_stream(request.body());
        let response = handler(request.map(IncomingBody::of_http1));
        async move {
            let response = competing_polls(pin!(response)).await;
            let is_call = is_call_pending.swap(false, Ordering::Relaxed);
            // hyper closes the connection after an unread body. It says so only if it notices
            // before it gets the response.
            if has_body && !(is_call && response.status().is_success()) {
                yield_once().await;
            }
            Ok::<_, Infallible>(response.map(|body| LimitedBody::new(body, is_watch, buffers)))
        }
    });
    let mut builder = http1::Builder::new();
    builder
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .half_close(true)
        .title_case_headers(true);
    builder.timer(HeadTimer {
        bytes_read: io.bytes_read(),
        idle_max: match idle {
            Idle::StaysOpen => None,
            Idle::TimesOut(timeout) => Some(timeout),
        },
        eviction: remote.eviction.clone(),
    });
    let is_complete = {
        let connection = builder.serve_connection(TokioIo::new(io.clone()), service);
        let mut connection = pin!(connection.with_upgrades());
        let mut stopping = pin!(shutdown.stopping());
        let mut is_stopping = false;
        poll_fn(|context| {
            if !is_stopping && stopping.as_mut().poll(context).is_ready() {
                is_stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            if let Poll::Ready(end) = connection.as_mut().poll(context) {
                if let Err(error) = &end {
                    log_http1_error(remote.address(), error);
                }
                return Poll::Ready(end.err().is_none_or(|error| error.is_parse()));
            }
            if ends_at_eof.load(Ordering::Relaxed) {
                return io.poll_eof(context).map(|()| false);
            }
            if is_call_pending.load(Ordering::Relaxed) && io.poll_eof(context).is_ready() {
                remote.connection.end_input();
            }
            Poll::Pending
        })
        .await
    };
    let session = upgrade_handler.0.lock().take();
    if let Some(session) = session {
        // The session closes the connection by dropping it.
        drop(io);
        session.await;
    } else if is_complete {
        tokio::select! {
            () = linger(io, LINGER, SendQueue::default()) => {}
            () = shutdown.stopping() => {}
        }
    }
}
