//! Joins the small writes of one poll of an HTTP/2 connection. h2 writes each DATA frame of 256
//! bytes or more separately.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use etcd_platform::net::CoalescingWriter;

/// Both clones are used by one task, so the lock is never contended.
pub(super) struct Corked<S>(Arc<Mutex<CoalescingWriter<S>>>);

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// One for hyper, and one for [`Self::flushing`].
    pub(super) fn pair(io: S) -> (Self, Self) {
        let io = Arc::new(Mutex::new(CoalescingWriter::new(io)));
        (Self(io.clone()), Self(io))
    }

    /// Runs the connection, and flushes after each poll. It ends without an error if the client has
    /// gone.
    pub(super) fn flushing<F, E>(
        &self,
        mut connection: Pin<&mut F>,
    ) -> impl Future<Output = Result<(), E>> + Unpin
    where
        F: Future<Output = Result<(), E>>,
    {
        poll_fn(move |context| {
            match (
                connection.as_mut().poll(context),
                self.0.lock().poll_flush_now(context),
            ) {
                (Poll::Pending, Poll::Ready(Err(_))) => Poll::Ready(Ok(())),
                (polled, _) => polled,
            }
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(context)
    }
}
