//! The HTTP/2 settings of servers and clients (ADR 16).
//!
//! These limits of h2 keep their defaults, which only a faulty client reaches: frames of 16 KiB, an
//! HPACK table of 4 KiB, one unacknowledged PING or SETTINGS frame, and the number of reset streams
//! that a server tracks, beyond which a late frame only causes another reset.

use std::time::Duration;

use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioTimer};

use super::keepalive::NEVER;
pub use super::keepalive::{Keepalive, KeepaliveIo};

/// Request bytes a connection may send ahead of its handlers: large enough that streams with slow
/// handlers do not stall the others. h2 also allows half of it for the overhead of small frames and
/// closes the connection beyond that. Filling this window takes 160 unread streams, and reaching
/// that overhead takes 500,000 unread keep-alives.
const REQUEST_WINDOW_BYTES: u32 = 256 << 20;
/// Response bytes that may be in flight on a connection: the maximum, so that calls whose responses
/// nobody reads do not stop the others. Each call has a limit of its own.
const RESPONSE_WINDOW_BYTES: u32 = i32::MAX as u32;
/// Maximum number of cancelled calls that a connection tracks. On a server, these are calls
/// cancelled before they were accepted; a single turn of reading cannot bring that many.
const CANCELLED_CALLS_MAX: usize = 100_000;
/// How long a client tracks them, which takes memory.
const CANCELLED_CALLS_TIME: Duration = Duration::from_secs(1);
/// Bytes buffered per stream of a server before its handler has to wait.
const SEND_BUFFER_BYTES: usize = 256 * 1024;
/// Maximum size of the headers of a request or a response; tokens and error messages are the
/// longest ones. h2 closes the connection at four times this size, and derives its limit of 80
/// HEADERS and CONTINUATION frames from it.
const HEADER_LIST_BYTES_MAX: u32 = 1 << 20;
/// h2 counts them over the whole life of a connection, and connections are meant to live long.
const ERROR_RESETS_MAX: Option<usize> = None;

/// The connection must be a [`KeepaliveIo`] with the same `keepalive`.
pub fn server<E>(executor: E, keepalive: Option<Keepalive>) -> server::conn::http2::Builder<E> {
    let mut builder = server::conn::http2::Builder::new(executor);
    builder
        .timer(TokioTimer::new())
        .initial_connection_window_size(REQUEST_WINDOW_BYTES)
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        .max_local_error_reset_streams(ERROR_RESETS_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        // gRPC clients ignore it.
        .auto_date_header(false)
        .keep_alive_interval(keepalive.map(|it| it.interval.min(NEVER)))
        .keep_alive_timeout(NEVER);
    builder
}

/// Like [`server()`]. Pings are sent only while calls are open.
pub fn client(keepalive: Option<Keepalive>) -> client::conn::http2::Builder<TokioExecutor> {
    let mut builder = client::conn::http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_connection_window_size(RESPONSE_WINDOW_BYTES)
        .max_concurrent_reset_streams(CANCELLED_CALLS_MAX)
        .reset_stream_duration(CANCELLED_CALLS_TIME)
        .max_local_error_reset_streams(ERROR_RESETS_MAX)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        .keep_alive_interval(keepalive.map(|it| it.interval.min(NEVER)))
        .keep_alive_timeout(NEVER);
    builder
}
