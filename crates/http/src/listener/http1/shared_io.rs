//! A connection that hyper uses while its task also watches for the end of the input.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// All clones are used by one task, so the lock is never contended and there is one waker.
pub(super) struct SharedIo<S>(Arc<Mutex<ReadState<S>>>);

struct ReadState<S> {
    io: S,
    /// Read by [`SharedIo::poll_eof`], and not by hyper yet.
    peeked: Option<u8>,
    bytes_read: Arc<AtomicU64>,
}

impl<S> Clone for SharedIo<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: AsyncRead + Unpin> SharedIo<S> {
    pub(super) fn new(io: S) -> Self {
        Self(Arc::new(Mutex::new(ReadState {
            io,
            peeked: None,
            bytes_read: Arc::default(),
        })))
    }

    /// The running total of the input.
    pub(super) fn bytes_read(&self) -> Arc<AtomicU64> {
        self.0.lock().bytes_read.clone()
    }

    /// Ready when the input has ended or failed. An end that follows unread input is not noticed,
    /// as in Go.
    pub(super) fn poll_eof(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut inner = self.0.lock();
        if inner.peeked.is_some() {
            return Poll::Pending;
        }
        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        let read = ready!(Pin::new(&mut inner.io).poll_read(context, &mut buffer));
        let (Ok(()), &[byte]) = (read, buffer.filled()) else {
            return Poll::Ready(());
        };
        inner.peeked = Some(byte);
        // hyper may be waiting for this byte.
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SharedIo<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        let before = buffer.filled().len();
        match inner.peeked.take_if(|_| buffer.remaining() > 0) {
            Some(byte) => {
                buffer.put_slice(&[byte]);
                // Otherwise a large body would arrive byte by byte. After an error, the next read
                // finds the end.
                let _ = Pin::new(&mut inner.io).poll_read(context, buffer);
            }
            None => ready!(Pin::new(&mut inner.io).poll_read(context, buffer))?,
        }
        let read = (buffer.filled().len() - before) as u64;
        inner.bytes_read.fetch_add(read, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SharedIo<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().io).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().io).poll_shutdown(context)
    }
}
