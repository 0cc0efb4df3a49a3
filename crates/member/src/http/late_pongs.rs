//! Lets answers to pings wait for the next response.
//!
//! Clients in Go ping after nearly every response, to measure how much the connection can carry. Each answer would cost a
//! write of its own, which wakes the client for nothing, and would delay the request that follows.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Maximum time an answer waits.
const WAIT_MAX: Duration = Duration::from_millis(5);
/// HTTP/2's header of a PING frame that acknowledges another, and its length with the payload.
const PONG: &[u8] = &[0, 0, 8, 6, 1, 0, 0, 0, 0];
const PONG_BYTES: usize = PONG.len() + 8;
/// Number of buffers that are written at once.
const PARTS_MAX: usize = 16;

/// Only for users that flush whenever their task runs.
pub(super) struct LatePongs<S> {
    io: S,
    /// The end of an answer that was not written yet.
    waiting: Vec<u8>,
    /// Set once an answer has waited.
    until: Option<Pin<Box<Sleep>>>,
    /// Whether something else was written since the last answer. A client that is only alive is answered at once.
    has_responded: bool,
}

impl<S> LatePongs<S> {
    pub(super) fn new(io: S) -> Self {
        Self {
            io,
            waiting: Vec::new(),
            until: None,
            has_responded: false,
        }
    }

    fn wait(&mut self, pong: &[u8]) {
        self.waiting.extend_from_slice(pong);
        let deadline = Instant::now() + WAIT_MAX;
        match &mut self.until {
            Some(until) => until.as_mut().reset(deadline),
            None => self.until = Some(Box::pin(sleep_until(deadline))),
        }
    }
}

impl<S: AsyncWrite + Unpin> LatePongs<S> {
    /// Writes what waits together with these parts. Returns how much of the latter was written.
    fn poll_write_behind(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        while !self.waiting.is_empty() {
            let mut together = [IoSlice::new(&[]); PARTS_MAX];
            let count = parts.len().min(PARTS_MAX - 1);
            together[0] = IoSlice::new(&self.waiting);
            together[1..=count].copy_from_slice(&parts[..count]);
            let taken =
                ready!(Pin::new(&mut self.io).poll_write_vectored(cx, &together[..=count]))?;
            if taken == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_pong = taken.min(self.waiting.len());
            self.waiting.drain(..of_pong);
            if taken > of_pong {
                return Poll::Ready(Ok(taken - of_pong));
            }
        }
        match parts.iter().all(|part| part.is_empty()) {
            true => Poll::Ready(Ok(0)),
            false => Pin::new(&mut self.io).poll_write_vectored(cx, parts),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LatePongs<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LatePongs<S> {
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
        if let [pong] = parts
            && pong.len() == PONG_BYTES
            && pong.starts_with(PONG)
        {
            if self.has_responded && self.waiting.is_empty() {
                self.has_responded = false;
                self.wait(pong);
                return Poll::Ready(Ok(PONG_BYTES));
            }
        } else {
            self.has_responded = true;
        }
        self.poll_write_behind(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.waiting.is_empty()
            && let Some(until) = &mut self.until
            && until.as_mut().poll(cx).is_ready()
        {
            ready!(self.poll_write_behind(cx, &[]))?;
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_behind(cx, &[]))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;

    const RESPONSE: &[u8] = b"response";

    fn pong(payload: u8) -> Vec<u8> {
        [PONG, &[payload; 8]].concat()
    }

    /// What a client has received without waiting.
    async fn arrived(client: &mut DuplexStream) -> Vec<u8> {
        let mut bytes = vec![0; 1000];
        let read = timeout(Duration::ZERO, client.read(&mut bytes)).await;
        bytes.truncate(read.map_or(0, Result::unwrap));
        bytes
    }

    async fn send(server: &mut LatePongs<DuplexStream>, bytes: &[u8]) {
        server.write_all(bytes).await.unwrap();
        server.flush().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_pong_leaves_with_the_next_response_or_soon() {
        let (mut client, server) = duplex(1000);
        let mut server = LatePongs::new(server);
        send(&mut server, &pong(1)).await;
        assert_eq!(arrived(&mut client).await, pong(1), "nothing was sent");
        send(&mut server, RESPONSE).await;
        assert_eq!(arrived(&mut client).await, RESPONSE);

        send(&mut server, &pong(2)).await;
        assert!(arrived(&mut client).await.is_empty());
        send(&mut server, RESPONSE).await;
        assert_eq!(
            arrived(&mut client).await,
            [&pong(2)[..], RESPONSE].concat()
        );

        send(&mut server, &pong(3)).await;
        send(&mut server, &pong(4)).await;
        let both = [pong(3), pong(4)].concat();
        assert_eq!(arrived(&mut client).await, both, "the client asks again");

        send(&mut server, RESPONSE).await;
        arrived(&mut client).await;
        send(&mut server, &pong(5)).await;
        tokio::time::sleep(WAIT_MAX / 2).await;
        server.flush().await.unwrap();
        assert!(arrived(&mut client).await.is_empty());
        tokio::time::sleep(WAIT_MAX).await;
        server.flush().await.unwrap();
        assert_eq!(arrived(&mut client).await, pong(5));
    }

    #[tokio::test]
    async fn nothing_is_lost_if_the_client_reads_slowly() {
        let (mut client, server) = duplex(7);
        let mut server = LatePongs::new(server);
        let writer = tokio::spawn(async move {
            let mut expected = Vec::new();
            for number in 0..100 {
                let response = vec![number; usize::from(number) % 23 + 1];
                for part in [response, pong(number)] {
                    send(&mut server, &part).await;
                    expected.extend(part);
                }
            }
            server.shutdown().await.unwrap();
            expected
        });
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, writer.await.unwrap());
    }
}
