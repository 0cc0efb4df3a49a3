//! A connection wrapper that coalesces small writes.
//!
//! The HTTP/2 library writes every message of 256 bytes or more separately, and every RPC wakes its
//! connection's task, which would run next. Concurrent requests or responses would thus each cost a
//! system call, which is more than all their other processing. Writes are therefore buffered until
//! all other ready tasks have run.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Data beyond this size is written immediately.
const BUFFERED_BYTES_MAX: usize = 16 << 10;

/// Only for users that read and flush whenever their task runs.
#[derive(Debug)]
pub struct CoalescingWriter<S> {
    io: S,
    written: BytesMut,
    /// Whether other tasks have run since `written` became non-empty.
    has_waited: bool,
}

impl<S> CoalescingWriter<S> {
    pub fn new(io: S) -> Self {
        Self {
            io,
            written: BytesMut::new(),
            has_waited: false,
        }
    }
}

impl<S: AsyncWrite + Unpin> CoalescingWriter<S> {
    /// Flushes without waiting for other tasks.
    pub fn poll_flush_now(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.written.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.written))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => self.written.advance(taken),
            }
        }
        // An idle connection needs no buffer.
        self.written = BytesMut::new();
        self.has_waited = false;
        Pin::new(&mut self.io).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingWriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.has_waited = !self.written.is_empty();
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingWriter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = parts.iter().map(|part| part.len()).sum();
        if self.written.len() + length > BUFFERED_BYTES_MAX {
            ready!(self.poll_flush_now(cx))?;
        }
        if length > BUFFERED_BYTES_MAX {
            return Pin::new(&mut self.io).poll_write_vectored(cx, parts);
        }
        self.written.reserve(length);
        for part in parts {
            self.written.extend_from_slice(part);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.has_waited && !self.written.is_empty() {
            // A task that wakes itself goes to the end of the run queue. It flushes again then.
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        self.poll_flush_now(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush_now(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Takes at most 10,000 bytes at once, and nothing while it is full.
    #[derive(Default)]
    struct Writes {
        lengths: Vec<usize>,
        bytes: Vec<u8>,
        is_full: bool,
    }

    impl AsyncRead for Writes {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Writes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            if self.is_full {
                return Poll::Pending;
            }
            let taken = bytes.len().min(10_000);
            self.lengths.push(taken);
            self.bytes.extend_from_slice(&bytes[..taken]);
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// A turn of the connection's task: reads, and writes and flushes each message. Returns whether
    /// all is flushed.
    fn turn(buffered: &mut CoalescingWriter<Writes>, messages: &[&[u8]]) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        let mut buffered = Pin::new(buffered);
        let _ = buffered
            .as_mut()
            .poll_read(&mut cx, &mut ReadBuf::new(&mut []));
        for message in messages {
            let mut rest = *message;
            while !rest.is_empty() {
                match buffered.as_mut().poll_write(&mut cx, rest) {
                    Poll::Ready(taken) => rest = &rest[taken.unwrap()..],
                    Poll::Pending => return false,
                }
            }
            let _ = buffered.as_mut().poll_flush(&mut cx);
        }
        buffered.poll_flush(&mut cx).is_ready()
    }

    #[test]
    fn concurrent_writes_are_coalesced() {
        let mut buffered = CoalescingWriter::new(Writes::default());
        assert!(turn(&mut buffered, &[b"one", b"two", b"three"]));
        assert!(buffered.io.lengths.is_empty());
        assert!(turn(&mut buffered, &[]));
        assert_eq!(buffered.io.bytes, b"onetwothree");
        assert!(turn(&mut buffered, &[]));
        assert_eq!(buffered.io.lengths, [11]);
    }

    #[test]
    fn nothing_is_lost_or_kept_back_however_much_is_written() {
        let mut buffered = CoalescingWriter::new(Writes::default());
        let message = |number: usize| vec![number as u8; number * 977 % 40_000];
        let messages: Vec<_> = (0..200).map(message).collect();
        for some in messages.chunks(3) {
            let some: Vec<_> = some.iter().map(Vec::as_slice).collect();
            assert!(turn(&mut buffered, &some));
            assert!(buffered.written.len() <= BUFFERED_BYTES_MAX);
        }
        assert!(turn(&mut buffered, &[]));
        assert!(turn(&mut buffered, &[b"end"]));
        buffered.io.is_full = true;
        assert!(!turn(&mut buffered, &[]), "the receiver is slow");
        buffered.io.is_full = false;
        assert!(turn(&mut buffered, &[]));
        let expected = [messages.concat(), b"end".to_vec()].concat();
        assert!(buffered.io.bytes == expected);
    }

    #[test]
    fn closing_sends_the_rest() {
        let mut buffered = CoalescingWriter::new(Writes::default());
        assert!(turn(&mut buffered, &[b"rest"]));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(Pin::new(&mut buffered).poll_shutdown(&mut cx).is_ready());
        assert_eq!(buffered.io.bytes, b"rest");
    }
}
