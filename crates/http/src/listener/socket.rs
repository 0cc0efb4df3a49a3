//! A connection together with the bytes that were read to detect its protocol.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::request_body::DRAIN_TIME_MAX;
use etcd_accounting::Connection;
use etcd_platform::net::{SendQueue, Stream};

/// A stream whose first bytes have already been read.
#[derive(Debug)]
pub struct Socket {
    pub(super) stream: Stream,
    pub(super) unread: Bytes,
    /// Counts the traffic, which tells a slow client from a stalled one.
    pub(super) connection: Connection,
}

/// A connection in plaintext, or after the TLS handshake.
pub(super) type Io = Either<Socket, Box<TlsStream<Socket>>>;

/// The send queue of a transport. Only an accepted connection has one.
pub(super) fn send_queue(io: &dyn Any) -> SendQueue {
    match io.downcast_ref::<Io>() {
        Some(Either::Left(socket)) => SendQueue::of(&socket.stream),
        Some(Either::Right(tls)) => SendQueue::of(&tls.get_ref().0.stream),
        None => SendQueue::default(),
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            self.connection
                .count_received(buffer.filled().len() - before);
            return Poll::Ready(Ok(()));
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..length]);
        self.unread.advance(length);
        if self.unread.is_empty() {
            // Frees the memory.
            self.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

/// Discards input after the last response, until it ends, or pauses for `pause_max` with nothing
/// left in `queue`. Input for a closed socket resets the connection, and the client may then lose
/// the end of that response.
pub(super) async fn linger(mut io: impl AsyncRead + Unpin, pause_max: Duration, queue: SendQueue) {
    let mut buffer = vec![0; 8 << 10];
    let discard = async {
        loop {
            match timeout(pause_max, io.read(&mut buffer)).await {
                Ok(Ok(1..)) => {}
                Err(_) if queue.is_waiting() => {}
                _ => return,
            }
        }
    };
    let _ = timeout(DRAIN_TIME_MAX, discard).await;
}

/// The methods of `AsyncWrite` for a type that writes to one of its fields.
macro_rules! writes_to {
    ($field:ident) => {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.$field).poll_write(cx, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.$field).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.$field).poll_shutdown(cx)
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            parts: &[io::IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.$field).poll_write_vectored(cx, parts)
        }

        fn is_write_vectored(&self) -> bool {
            self.$field.is_write_vectored()
        }
    };
}
pub(super) use writes_to;

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.connection.count_sent(sent);
        Poll::Ready(Ok(sent))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
        self.connection.count_sent(sent);
        Poll::Ready(Ok(sent))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
