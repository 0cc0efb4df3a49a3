//! Runs HTTP/2 on an accepted connection.
//!
//! Input passes through `YieldingIo`, which reads in turns, and `Sanitized`; `Resets` watches the
//! output, and `Corked` joins it. Each call runs in a task of its own. When the server stops or
//! drains, the connection sends GOAWAY and finishes the calls that it has.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::{Request, Response};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::activity::CallExecutor;
use super::cork::Corked;
use super::eviction::Eviction;
use super::rejections::{Resets, log_http2_error, reset_logger};
use super::request_body::IncomingBody;
use super::sanitize::Sanitized;
use super::shutdown::{Shutdown, is_keep_alive};
use super::socket::{linger, send_queue, writes_to};
use crate::watch_buffers::{ConnectionBuffers, LimitedBody, is_watch};
use etcd_accounting::{Connection, competing_polls};
use etcd_base::types::BoxError;
use etcd_platform::net::http2::{Keepalive, KeepaliveIo};
use etcd_platform::net::{Stream, address_text};

/// The other end of a connection.
#[derive(Clone, Debug, Default)]
pub struct RemoteEnd {
    pub connection: Connection,
    /// Whether the connection is encrypted.
    pub secure: bool,
    /// Common name of the client's verified certificate; may be empty.
    pub common_name: Option<Arc<str>>,
    /// Its serial number in hexadecimal.
    pub serial: Option<Arc<str>>,
    pub eviction: Eviction,
}

impl RemoteEnd {
    pub(super) fn of(stream: &Stream) -> Self {
        Self {
            connection: Connection::accepted(stream.remote(), stream.local()),
            ..Self::default()
        }
    }

    /// `None` on a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        self.connection.address()
    }

    /// The address for log lines.
    pub(super) fn text(&self) -> String {
        address_text(self.address())
    }
}

#[derive(Clone, Debug)]
pub struct Http2Settings {
    /// Maximum number of concurrent streams per connection; 0: no limit.
    pub concurrent_streams_max: u32,
    /// Inactivity after which a client is pinged.
    pub keepalive_interval: Option<Duration>,
    /// Timeout for the acknowledgement of a ping; zero disables pings.
    pub keepalive_timeout: Duration,
    /// Request bytes a stream may send ahead of its handler.
    pub stream_window_bytes: u32,
}

impl Default for Http2Settings {
    fn default() -> Self {
        Self {
            concurrent_streams_max: u32::MAX,
            keepalive_interval: Some(Duration::from_secs(2 * 3600)),
            keepalive_timeout: Duration::from_secs(20),
            stream_window_bytes: etcd_accounting::STREAM_WINDOW_BYTES_MIN,
        }
    }
}

/// Bytes read from a connection before the calls among them are started. h2 would keep reading as
/// long as data arrives, and a call would wait for all small messages behind it, such as the
/// keep-alives of many leases.
const TURN_BYTES_MAX: usize = 64 << 10;
/// Maximum number of different header names. Handlers copy and add to the headers, and inserting
/// into a `HeaderMap` panics if it cannot grow: at 24,576 names, or from 6,554 on if their hashes
/// collide.
const HEADER_NAMES_MAX: usize = 4096;

/// After GOAWAY, a connection without calls waits this long for the client's acknowledgement. A
/// client that has not read GOAWAY yet may send another call in that time.
const GO_AWAY_IDLE_MAX: Duration = Duration::from_secs(1);
/// A connection that has ended gracefully stays open until the client closes it, or its input
/// pauses this long. A client that is still receiving sends WINDOW_UPDATE and PING frames.
const LINGER: Duration = Duration::from_secs(1);
/// Interval for checking whether a connection has become idle, or has sent its responses.
const IDLE_POLL: Duration = Duration::from_millis(100);

impl Http2Settings {
    fn keepalive(&self) -> Option<Keepalive> {
        let (interval, timeout) = (self.keepalive_interval?, self.keepalive_timeout);
        (!timeout.is_zero()).then_some(Keepalive { interval, timeout })
    }

    fn builder(&self, executor: CallExecutor) -> http2::Builder<CallExecutor> {
        let mut builder = etcd_platform::net::http2::server(executor, self.keepalive());
        builder.initial_stream_window_size(self.stream_window_bytes);
        match self.concurrent_streams_max {
            0 | u32::MAX => builder.max_concurrent_streams(None),
            max => builder.max_concurrent_streams(max),
        };
        builder
    }
}

/// Runs HTTP/2 until the client closes or the server stops.
pub async fn run_http2<S, H, F, B>(
    io: S,
    settings: &Http2Settings,
    shutdown: &Shutdown,
    remote: &RemoteEnd,
    handler: H,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Fn(Request<IncomingBody>) -> F + Send,
    F: Future<Output = Response<B>> + Send + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let calls = Calls::default();
    let buffers = Arc::<ConnectionBuffers>::default();
    let mut busy = Some(shutdown.busy());
    // Each keep-alive stream holds a reference.
    let keep_alives = Arc::new(());
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        #[cfg(feature = "failpoints")]
        etcd_base::failpoint::show_authority(request.uri());
        let is_within_limit = request.headers().keys_len() <= HEADER_NAMES_MAX;
        remote.eviction.note_request();
        let buffers = buffers.clone();
        let is_watch = is_watch(request.uri().path());
        let keep_alive = is_keep_alive(request.uri().path())
            .then(|| (keep_alives.clone(), shutdown.keep_alive()));
        let (request, unread) = IncomingBody::of_http2(request);
        let (call, response) = (calls.clone(), is_within_limit.then(|| handler(request)));
        async move {
            let Some(response) = response else {
                // Resets the stream, which is logged.
                return Err(h2::Error::from(h2::Reason::PROTOCOL_ERROR));
            };
            let response = competing_polls(pin!(response)).await;
            if let Some(draining) = unread.drain() {
                draining.await;
            }
            call.end();
            Ok(response
                .map(|body| LimitedBody::new(body, is_watch, buffers).with_keep_alive(keep_alive)))
        }
    });
    let address = remote.address();
    let send_queue = send_queue(&io);
    let (io, cork) = Corked::pair(io);
    let io = KeepaliveIo::new(io, settings.keepalive());
    let io = Sanitized::new(YieldingIo { io, read_bytes: 0 });
    let shutdown_ack = io.shutdown_ack.clone();
    let reading = io.reading();
    let io = Resets::new(io, reset_logger(address));
    let io = TokioIo::new(io);
    let executor = CallExecutor::new();
    let connection = settings
        .builder(executor.clone())
        .serve_connection(io, service);
    let mut connection = pin!(connection);
    let end = tokio::select! {
        end = after_others(cork.flushing(connection.as_mut()), &calls) => Some(end),
        () = shutdown.stopping() => None,
        () = executor.evicted(&remote.eviction) => None,
    };
    let end = match end {
        Some(end) => end,
        None => {
            connection.as_mut().graceful_shutdown();
            // The last response may still be under way.
            executor.note_use();
            // What has left the socket may still be in a proxy's buffers.
            let is_receiving = || buffers.has_sent_large_response() && reading.is_recent(LINGER);
            let stop_waiting_for_ack = async {
                while !executor.is_idle_for(GO_AWAY_IDLE_MAX) || is_receiving() {
                    tokio::time::sleep(IDLE_POLL).await;
                }
                shutdown_ack.insert();
                std::future::pending().await
            };
            let only_renews = || {
                let streams = Arc::strong_count(&keep_alives) - 1;
                streams > 0
                    && executor.open_calls() <= streams
                    && !buffers.has_unsent_data()
                    && !send_queue.is_waiting()
                    && !is_receiving()
            };
            let report_busy = async {
                loop {
                    busy = (!only_renews()).then(|| shutdown.busy());
                    let _ = tokio::time::timeout(IDLE_POLL, executor.changed()).await;
                }
            };
            let finish = async {
                after_others(cork.flushing(connection), &calls).await?;
                linger(cork, LINGER, send_queue).await;
                Ok(())
            };
            tokio::select! {
                // The connection must be polled after the insertion.
                biased;
                never = stop_waiting_for_ack => never,
                end = finish => end,
                never = report_busy => never,
                () = executor.evicted(&remote.eviction) => Ok(()),
            }
        }
    };
    if let Err(error) = end {
        log_http2_error(address, &error);
    }
}

/// A connection that is read in turns of [`TURN_BYTES_MAX`].
struct YieldingIo<S> {
    io: S,
    /// Bytes read in this turn.
    read_bytes: usize,
}

impl<S: AsyncRead + Unpin> AsyncRead for YieldingIo<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_bytes >= TURN_BYTES_MAX {
            self.read_bytes = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let outcome = Pin::new(&mut self.io).poll_read(context, buffer);
        match outcome {
            Poll::Ready(_) => self.read_bytes += buffer.filled().len() - before,
            Poll::Pending => self.read_bytes = 0,
        }
        outcome
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for YieldingIo<S> {
    writes_to!(io);
}

/// The calls of a connection. Each one without a response has a copy.
#[derive(Clone, Default)]
struct Calls {
    /// Whether there was a response since the connection last ran.
    had_response: Arc<AtomicBool>,
}

impl Calls {
    fn end(self) {
        self.had_response.store(true, Ordering::Relaxed);
    }

    /// Whether the connection has had several since it last ran.
    fn are_several(&self) -> bool {
        let running = Arc::strong_count(&self.had_response) - 1;
        running + usize::from(self.had_response.load(Ordering::Relaxed)) > 1
    }
}

/// Runs a connection, but each time it is woken while there are several calls, lets all other ready
/// tasks run first.
///
/// Many requests on a connection get their responses at once when a batch of writes is applied. The
/// first response wakes the connection, and tokio would run it next: each response would leave in a
/// separate write, which costs more than all other work on the request. A lone call has nothing to
/// wait for, and the turn would wake another thread.
async fn after_others<F: Future + Unpin>(mut connection: F, calls: &Calls) -> F::Output {
    let mut waited = false;
    poll_fn(|context| {
        waited = !waited && calls.are_several();
        if waited {
            // A task that wakes itself goes to the end of the run queue.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        calls.had_response.store(false, Ordering::Relaxed);
        connection.poll_unpin(context)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::atomic::AtomicU64;
    use std::task::Waker;

    use http_body_util::{Empty, Full};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::Instant;

    use super::*;
    use crate::listener::frames::{
        DATA, END_HEADERS, HEADERS, PREFACE, RST_STREAM as RESET, WINDOW_UPDATE, frame,
    };
    use etcd_platform::metrics;

    // Frame types and flags, and HPACK-encoded request headers.
    const SETTINGS: u8 = 4;
    const GO_AWAY: u8 = 7;
    const END_STREAM: u8 = 1;
    const CALL: &[u8] = b"\x83\x86\x84\x01\x01h";
    const CALL_THAT_IS_NOT_READ: &[u8] = b"\x83\x86\x85\x01\x01h";
    /// Announces a body of one byte but ends the stream: h2 resets it.
    const MALFORMED_CALL: &[u8] = b"\x83\x86\x84\x01\x01h\x0f\x0d\x011";

    /// Sends all frames before the server reads the first, followed by a call. Returns an error if
    /// the server closed the connection.
    async fn call_behind(frames: impl IntoIterator<Item = Vec<u8>>) -> Result<(), String> {
        call_with(Http2Settings::default(), frames, Duration::ZERO).await
    }

    /// Like [`call_behind`]. The response takes `delay`.
    async fn call_with(
        settings: Http2Settings,
        frames: impl IntoIterator<Item = Vec<u8>>,
        delay: Duration,
    ) -> Result<(), String> {
        const LAST: u32 = 1_000_001;
        let (mut near, far) = tokio::io::duplex(16 << 20);
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        sent.extend(frame(SETTINGS, 0, 0, b""));
        sent.extend(frames.into_iter().flatten());
        sent.extend(frame(HEADERS, END_HEADERS | END_STREAM, LAST, CALL));
        near.write_all(&sent).await.unwrap();
        tokio::spawn(async move {
            let response = move |request: Request<IncomingBody>| async move {
                if request.uri().path() != "/" {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(delay).await;
                Response::new(Empty::<Bytes>::new())
            };
            let shutdown = Shutdown::default();
            run_http2(far, &settings, &shutdown, &RemoteEnd::default(), response).await;
        });
        loop {
            let length_and_kind = near.read_u32().await.unwrap();
            let (length, kind) = (length_and_kind >> 8, length_and_kind as u8);
            let _flags = near.read_u8().await.unwrap();
            let stream = near.read_u32().await.unwrap();
            let mut payload = vec![0; length as usize];
            near.read_exact(&mut payload).await.unwrap();
            match (kind, stream) {
                (HEADERS, LAST) => return Ok(()),
                (RESET, LAST) => return Err("reset".to_owned()),
                (GO_AWAY, _) => return Err(String::from_utf8_lossy(&payload[8..]).into_owned()),
                _ => {}
            }
        }
    }

    #[tokio::test]
    async fn zero_disables_the_stream_limit_and_pings() {
        let settings = Http2Settings {
            concurrent_streams_max: 0,
            keepalive_interval: Some(Duration::from_millis(1)),
            keepalive_timeout: Duration::ZERO,
            ..Http2Settings::default()
        };
        let delay = Duration::from_millis(100);
        assert_eq!(call_with(settings, Vec::new(), delay).await, Ok(()));
    }

    #[tokio::test]
    async fn a_call_with_too_many_header_names_is_reset() {
        let (near, far) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            let response =
                |_: Request<IncomingBody>| async { Response::new(Empty::<Bytes>::new()) };
            let (settings, shutdown) = (Http2Settings::default(), Shutdown::default());
            run_http2(far, &settings, &shutdown, &RemoteEnd::default(), response).await;
        });
        let (mut client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        for (names, reason) in [
            (HEADER_NAMES_MAX + 1, Some(h2::Reason::PROTOCOL_ERROR)),
            (HEADER_NAMES_MAX, None),
        ] {
            let mut request = Request::get("http://h/");
            for name in 0..names {
                request = request.header(format!("x{name}"), "");
            }
            client = client.ready().await.unwrap();
            let (response, _body) = client
                .send_request(request.body(()).unwrap(), true)
                .unwrap();
            assert_eq!(
                response.await.err().and_then(|error| error.reason()),
                reason
            );
        }
    }

    #[test]
    fn a_single_call_does_not_yield() {
        let polls = Cell::new(0);
        let mut connection = pin!(poll_fn(|_| {
            polls.set(polls.get() + 1);
            Poll::<()>::Pending
        }));
        let calls = Calls::default();
        let mut running = pin!(after_others(connection.as_mut(), &calls));
        let mut polled = || {
            let before = polls.get();
            let mut context = Context::from_waker(Waker::noop());
            assert!(running.as_mut().poll(&mut context).is_pending());
            polls.get() - before
        };
        let call = calls.clone();
        assert_eq!([polled(), polled()], [1, 1]);
        call.end();
        assert_eq!([polled(), polled()], [1, 1]);
        let (first, second) = (calls.clone(), calls.clone());
        assert_eq!([polled(), polled(), polled()], [0, 1, 0]);
        assert_eq!(polled(), 1);
        first.end();
        assert_eq!([polled(), polled(), polled()], [0, 1, 1]);
        second.end();
        assert_eq!(polled(), 1);
    }

    #[tokio::test]
    async fn small_frames_that_wait_for_their_handler_do_not_close_the_connection() {
        let open = frame(HEADERS, END_HEADERS, 1, CALL_THAT_IS_NOT_READ);
        let message = frame(DATA, 0, 1, &[0; 15]);
        let frames = std::iter::once(open).chain(std::iter::repeat_n(message, 4_000));
        assert_eq!(call_behind(frames).await, Ok(()));
    }

    #[test]
    fn calls_begin_before_all_that_arrived_is_read() {
        let arrived = [0; 1 << 20];
        let mut connection = YieldingIo {
            io: &arrived[..],
            read_bytes: 0,
        };
        let mut context = Context::from_waker(Waker::noop());
        let mut turns = Vec::new();
        while turns.iter().sum::<usize>() < arrived.len() {
            let mut read_bytes = 0;
            loop {
                let mut bytes = [0; 16 << 10];
                let mut buffer = ReadBuf::new(&mut bytes);
                let poll = Pin::new(&mut connection).poll_read(&mut context, &mut buffer);
                read_bytes += buffer.filled().len();
                if poll.is_pending() || buffer.filled().is_empty() {
                    break;
                }
            }
            turns.push(read_bytes);
        }
        assert_eq!(turns, [TURN_BYTES_MAX; 16]);
    }

    #[tokio::test]
    async fn calls_cancelled_while_the_server_stood_still_do_not_close_the_connection() {
        let cancelled = (0..10_000).map(|at| {
            let stream = 2 * at + 1;
            let call = frame(HEADERS, END_HEADERS | END_STREAM, stream, CALL);
            [call, frame(RESET, 0, stream, &8_u32.to_be_bytes())].concat()
        });
        assert_eq!(call_behind(cancelled).await, Ok(()));
    }

    /// A client that starts calls only to cancel them must not keep the server busy with them.
    #[tokio::test]
    async fn nothing_is_left_of_cancelled_calls() {
        let (mut near, far) = tokio::io::duplex(1 << 20);
        let running = Arc::new(());
        let held = running.clone();
        let server = tokio::spawn(async move {
            let response = |_: Request<IncomingBody>| {
                let held = held.clone();
                async move {
                    std::future::pending::<()>().await;
                    drop(held);
                    Response::new(Empty::<Bytes>::new())
                }
            };
            let (settings, shutdown) = (Http2Settings::default(), Shutdown::default());
            run_http2(far, &settings, &shutdown, &RemoteEnd::default(), response).await;
        });
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        sent.extend(frame(SETTINGS, 0, 0, b""));
        let calls = (0..1_000).map(|at| 2 * at + 1);
        let call = |stream| frame(HEADERS, END_HEADERS | END_STREAM, stream, CALL);
        sent.extend(calls.clone().flat_map(call));
        near.write_all(&sent).await.unwrap();
        let until_running = async |calls: usize| {
            // One reference belongs to this test and one to the server.
            while Arc::strong_count(&running) != calls + 2 {
                tokio::task::yield_now().await;
            }
        };
        let wait_max = Duration::from_secs(20);
        let started = tokio::time::timeout(wait_max, until_running(1_000)).await;
        assert!(started.is_ok());
        let reset = |stream| frame(RESET, 0, stream, &8_u32.to_be_bytes());
        let reset: Vec<_> = calls.flat_map(reset).collect();
        near.write_all(&reset).await.unwrap();
        let ended = tokio::time::timeout(wait_max, until_running(0)).await;
        assert!(ended.is_ok());
        server.abort();
    }

    #[tokio::test]
    async fn reset_calls_do_not_count_against_a_lifetime_limit() {
        let reset = (0..2_000).map(|at| {
            frame(
                HEADERS,
                END_HEADERS | END_STREAM,
                2 * at + 1,
                MALFORMED_CALL,
            )
        });
        assert_eq!(call_behind(reset).await, Ok(()));
    }

    #[tokio::test]
    async fn an_empty_frame_in_every_call_does_not_close_the_connection() {
        let calls = (0..1_000).map(|at| 2 * at + 1).flat_map(|stream| {
            let open = frame(HEADERS, END_HEADERS, stream, CALL_THAT_IS_NOT_READ);
            [
                open,
                frame(DATA, 0, stream, b""),
                frame(DATA, 0, stream, b"x"),
            ]
        });
        assert_eq!(call_behind(calls).await, Ok(()));
    }

    /// The client never acknowledges the PING. With a small window, `h2` holds the response. The
    /// last second is [`LINGER`].
    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_for_a_silent_client_only_until_its_responses_are_sent() {
        const BODY: &[u8] = b"the whole response";
        for (window, seconds) in [(100, 2), (1, 6)] {
            let (mut near, far) = tokio::io::duplex(1 << 20);
            let shutdown = Shutdown::default();
            let stopping = shutdown.clone();
            let server = tokio::spawn(async move {
                let response = |_| async { Response::new(Full::new(Bytes::from_static(BODY))) };
                let settings = Http2Settings::default();
                run_http2(far, &settings, &stopping, &RemoteEnd::default(), response).await;
                Instant::now()
            });
            let settings = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, window]);
            let call = frame(HEADERS, END_HEADERS | END_STREAM, 1, CALL);
            let request = [PREFACE, &settings, &call].concat();
            near.write_all(&request).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
            let began = Instant::now();
            shutdown.begin();
            tokio::time::sleep(Duration::from_secs(5)).await;
            let update = frame(WINDOW_UPDATE, 0, 1, &100_u32.to_be_bytes());
            // Fails if the connection has ended.
            let _ = near.write_all(&update).await;
            let ended = tokio::time::timeout(Duration::from_secs(60), server).await;
            assert_eq!((ended.unwrap().unwrap() - began).as_secs(), seconds);
            let mut output = Vec::new();
            near.read_to_end(&mut output).await.unwrap();
            let rest = &BODY[1..];
            assert!(output.windows(rest.len()).any(|bytes| bytes == rest));
        }
    }

    /// The response has left the server at once, as it does when a proxy buffers it.
    #[tokio::test(start_paused = true)]
    async fn a_connection_with_a_keep_alive_stream_is_busy_while_its_client_downloads() {
        const KEEP_ALIVE: &[u8] = b"\x83\x86\x04\x13/v3/lease/keepalive\x01\x01h";
        for (increment, seconds) in [(16_000_u32, 4), (30, 0)] {
            let (mut near, far) = tokio::io::duplex(1 << 20);
            let shutdown = Shutdown::default();
            let stopping = shutdown.clone();
            tokio::spawn(async move {
                let response = |request: Request<IncomingBody>| async move {
                    if is_keep_alive(request.uri().path()) {
                        std::future::pending::<()>().await;
                    }
                    Response::new(Full::new(Bytes::from_static(&[0; 60_000])))
                };
                let settings = Http2Settings::default();
                run_http2(far, &settings, &stopping, &RemoteEnd::default(), response).await;
            });
            let calls = [(1, KEEP_ALIVE), (3, CALL)]
                .map(|(stream, call)| frame(HEADERS, END_HEADERS | END_STREAM, stream, call));
            let requests = [PREFACE, &frame(SETTINGS, 0, 0, b""), &calls.concat()].concat();
            near.write_all(&requests).await.unwrap();
            tokio::spawn(async move {
                for _ in 0..7 {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                    let update = frame(WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
                    near.write_all(&update).await.unwrap();
                }
                std::future::pending::<()>().await;
            });
            tokio::time::sleep(Duration::from_millis(600)).await;
            let began = Instant::now();
            shutdown.begin();
            shutdown.only_keep_alives_remain().await;
            assert_eq!(began.elapsed().as_secs_f64().round() as u64, seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_early_response_waits_for_the_end_of_its_request_or_a_pause() {
        let (near, far) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            let response = |_| async { Response::new(Empty::<Bytes>::new()) };
            let (settings, shutdown) = (Http2Settings::default(), Shutdown::default());
            run_http2(far, &settings, &shutdown, &RemoteEnd::default(), response).await;
        });
        let (mut client, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        for (is_complete, seconds) in [(true, 0), (false, 1)] {
            let request = Request::post("http://h/").body(()).unwrap();
            let (response, mut body) = client.send_request(request, false).unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
            let began = Instant::now();
            body.send_data(vec![0; 3 << 20].into(), is_complete)
                .expect("no reset");
            assert!(response.await.unwrap().status().is_success());
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_watch_among_many_buffers_little_and_resumes() {
        let (mut near, far) = tokio::io::duplex(1024);
        let _crowd = crate::watch_buffers::tests::stalled_crowd();
        let produced = Arc::new(AtomicU64::new(0));
        let counter = produced.clone();
        tokio::spawn(async move {
            let response = move |_| {
                let counter = counter.clone();
                let events = futures_util::stream::repeat_with(move || {
                    counter.fetch_add(1000, Ordering::Relaxed);
                    io::Result::Ok(http_body::Frame::data(Bytes::from_static(&[0; 1000])))
                });
                async { Response::new(http_body_util::StreamBody::new(events)) }
            };
            let (settings, shutdown) = (Http2Settings::default(), Shutdown::default());
            run_http2(far, &settings, &shutdown, &RemoteEnd::default(), response).await;
        });
        let watch = frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            1,
            b"\x83\x86\x04\x09/v3/watch\x01\x01h",
        );
        near.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, b""), &watch].concat())
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(produced.load(Ordering::Relaxed) < 34_000, "{produced:?}");
        near.read_exact(&mut vec![0; 65_000]).await.unwrap();
    }

    #[tokio::test]
    async fn a_connection_that_is_closed_for_its_frames_is_counted() {
        let before = metrics::global().connections_closed.get();
        let open = frame(HEADERS, END_HEADERS, 1, CALL_THAT_IS_NOT_READ);
        let empty = frame(DATA, 0, 1, b"");
        let frames = std::iter::once(open).chain(std::iter::repeat_n(empty, 16 + 1 + 101));
        assert_eq!(
            call_behind(frames).await,
            Err("too_many_data_frames".to_owned())
        );
        let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
        while metrics::global().connections_closed.get() == before {
            assert!(tokio::time::Instant::now() < deadline, "not counted");
            tokio::task::yield_now().await;
        }
    }
}
