//! Logs requests that hyper or `h2` reject before any handler sees them.
//!
//! Neither library reports a stream that it resets, so the frames that it writes are watched.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{FrameHeader, RST_STREAM};
use etcd_platform::logging::RateLimit;
use etcd_platform::metrics;
use etcd_platform::net::address_text;

/// Rate limits of log lines, by host and explanation.
static LINES: LazyLock<RateLimit<(Option<IpAddr>, &str)>> = LazyLock::new(RateLimit::default);

/// Whether to log a line now, and how many were suppressed before it.
fn allow(remote: Option<SocketAddr>, subject: &'static str) -> Option<u64> {
    LINES.allow((remote.map(|remote| remote.ip()), subject), Instant::now())
}

fn log_request(remote: Option<SocketAddr>, error: impl Display, cause: &'static str) {
    if let Some(suppressed) = allow(remote, cause) {
        tracing::warn!("remote-addr" = address_text(remote), %error, cause, suppressed, "rejected a request");
    }
}

/// Logs why an HTTP/1 connection ended, unless the client just disconnected.
pub(super) fn log_http1_error(remote: Option<SocketAddr>, error: &hyper::Error) {
    if error.is_parse() {
        let cause =
            "the HTTP/1 request is malformed, or has more than 1,024 headers or 1 MiB of them";
        log_request(remote, error, cause);
    }
}

/// Logs that `h2` closed a connection because its client exceeded a limit or violated the protocol.
/// All other errors are disconnects by the client, which need no report.
pub(super) fn log_http2_error(remote: Option<SocketAddr>, error: &hyper::Error) {
    let error = error
        .source()
        .and_then(|source| source.downcast_ref::<h2::Error>());
    let Some(error) = error.filter(|error| error.is_go_away() && error.is_library()) else {
        return;
    };
    metrics::global().connections_closed.inc();
    if error.reason() != Some(Reason::ENHANCE_YOUR_CALM) {
        log_request(
            remote,
            error,
            "the client violated HTTP/2, so its connection is closed",
        );
    } else if let Some(suppressed) = allow(remote, "limit") {
        tracing::warn!(
            "remote-addr" = address_text(remote),
            %error,
            suppressed,
            "closed a connection because its client exceeded an HTTP/2 limit; spread its calls over several connections"
        );
    }
}

/// A closure in a generic caller would have a type for each handler, and h2's server would be
/// compiled for each.
pub(super) fn reset_logger(remote: Option<SocketAddr>) -> impl FnMut(Reason) {
    move |reason| log_reset(remote, reason)
}

/// Logs a stream that the server resets, unless that is how an ordinary call ends.
fn log_reset(remote: Option<SocketAddr>, reason: Reason) {
    let cause = match reason {
        Reason::PROTOCOL_ERROR => {
            "the HTTP/2 request has a malformed or forbidden header, more than 1 MiB of headers or 4,096 header names, or a wrong content-length"
        }
        Reason::REFUSED_STREAM => {
            "the connection has as many streams as --max-concurrent-streams allows"
        }
        Reason::FLOW_CONTROL_ERROR => "the client exceeded its HTTP/2 flow-control window",
        _ => return,
    };
    log_request(remote, format_args!("RST_STREAM {reason:?}"), cause);
}

/// A whole RST_STREAM frame.
const RESET_BYTES: usize = FrameHeader::BYTES + 4;

/// The server's end of an HTTP/2 connection, which reports each RST_STREAM that is written.
pub(super) struct Resets<S, F> {
    io: S,
    report: F,
    /// The first bytes of the current frame.
    start: [u8; RESET_BYTES],
    /// How much of the current frame is written.
    written: usize,
}

impl<S, F: FnMut(Reason)> Resets<S, F> {
    pub(super) fn new(io: S, report: F) -> Self {
        Self {
            io,
            report,
            start: [0; RESET_BYTES],
            written: 0,
        }
    }

    fn watch(&mut self, mut bytes: &[u8]) {
        loop {
            let header = FrameHeader::parse(&self.start[..self.written.min(RESET_BYTES)]);
            let end = FrameHeader::BYTES + header.map_or(0, |header| header.length);
            if self.written == end {
                if header.is_some_and(|header| header.kind == RST_STREAM) {
                    let [.., a, b, c, d] = self.start;
                    (self.report)(u32::from_be_bytes([a, b, c, d]).into());
                }
                self.written = 0;
                continue;
            }
            if bytes.is_empty() {
                return;
            }
            let (taken, rest) = bytes.split_at(bytes.len().min(end - self.written));
            for (slot, byte) in self.start.iter_mut().skip(self.written).zip(taken) {
                *slot = *byte;
            }
            self.written += taken.len();
            bytes = rest;
        }
    }
}

impl<S: AsyncRead + Unpin, F: Unpin> AsyncRead for Resets<S, F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin, F: FnMut(Reason) + Unpin> AsyncWrite for Resets<S, F> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(context, parts))?;
        let mut left = written;
        for part in parts {
            let part = &part[..part.len().min(left)];
            self.watch(part);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listener::frames::frame;

    #[test]
    fn resets_are_found_however_the_frames_are_written() {
        let reset = |reason: Reason| frame(RST_STREAM, 0, 1, &u32::from(reason).to_be_bytes());
        let written = [
            frame(4, 1, 0, b""),
            reset(Reason::PROTOCOL_ERROR),
            frame(0, 0, 3, &reset(Reason::CANCEL).repeat(3)),
            reset(Reason::REFUSED_STREAM),
        ];
        let written = written.concat();
        for piece_bytes in 1..=written.len() {
            let mut found = Vec::new();
            let mut resets = Resets::new((), |reason| found.push(reason));
            written
                .chunks(piece_bytes)
                .for_each(|piece| resets.watch(piece));
            assert_eq!(found, [Reason::PROTOCOL_ERROR, Reason::REFUSED_STREAM]);
        }
    }
}
