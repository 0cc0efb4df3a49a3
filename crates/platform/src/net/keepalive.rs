//! Fails an HTTP/2 connection whose other end is silent.
//!
//! hyper sends the pings, but its timeout would ignore other input. Any input is a sign of life,
//! because an acknowledgement may wait behind a large message. hyper postpones a ping while
//! buffered data is consumed, so the timeout starts when one is written.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

pub(super) const NEVER: Duration = Duration::from_secs(10 * 365 * 86_400);

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const PING: u8 = 6;
const ACK: u8 = 1;

/// After `interval` without input, a ping is sent. After `timeout` more, the connection fails.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    pub interval: Duration,
    pub timeout: Duration,
}

/// Finds the PING frames in one direction.
#[derive(Default)]
struct PingScanner {
    header: [u8; 9],
    filled: usize,
    /// The rest of the current frame.
    skipped: usize,
    has_begun: bool,
}

impl PingScanner {
    /// Returns how many of those that begin in `bytes` have these flags.
    fn count(&mut self, mut bytes: &[u8], flags: u8) -> usize {
        let mut count = 0;
        loop {
            let skipped = self.skipped.min(bytes.len());
            (self.skipped, bytes) = (self.skipped - skipped, &bytes[skipped..]);
            let taken = bytes.len().min(self.header.len() - self.filled);
            self.header[self.filled..][..taken].copy_from_slice(&bytes[..taken]);
            (self.filled, bytes) = (self.filled + taken, &bytes[taken..]);
            if self.filled < self.header.len() {
                return count;
            }
            let [a, b, c, kind, own_flags, ..] = self.header;
            (self.filled, self.skipped) = (0, u32::from_be_bytes([0, a, b, c]) as usize);
            if !std::mem::replace(&mut self.has_begun, true) && PREFACE.starts_with(&self.header) {
                self.skipped = PREFACE.len() - self.header.len();
            }
            count += usize::from(kind == PING && own_flags & ACK == flags);
        }
    }
}

struct Monitor {
    keepalive: Keepalive,
    timer: Pin<Box<Sleep>>,
    input: PingScanner,
    output: PingScanner,
    unacknowledged: usize,
    is_write_blocked: bool,
    /// Counts while a ping is unacknowledged or a write is blocked.
    deadline: Instant,
}

impl Monitor {
    fn restart(&mut self) {
        let Keepalive { interval, timeout } = self.keepalive;
        self.deadline = Instant::now() + interval.saturating_add(timeout).min(NEVER);
    }

    fn read(&mut self, bytes: &[u8]) {
        self.unacknowledged = self
            .unacknowledged
            .saturating_sub(self.input.count(bytes, ACK));
        self.restart();
    }

    /// A write that proceeds after it was blocked shows that the other end reads. h2 may read
    /// nothing while it is blocked.
    fn wrote(&mut self, parts: &[io::IoSlice<'_>], mut written: usize) {
        let mut pings = 0;
        for part in parts {
            let length = part.len().min(written);
            pings += self.output.count(&part[..length], 0);
            written -= length;
        }
        self.unacknowledged += pings;
        if std::mem::take(&mut self.is_write_blocked) {
            self.restart();
        } else if pings > 0 {
            let timeout = self.keepalive.timeout.min(NEVER);
            self.deadline = self.deadline.max(Instant::now() + timeout);
        }
    }

    fn blocked(&mut self) {
        if !std::mem::replace(&mut self.is_write_blocked, true) && self.unacknowledged == 0 {
            self.restart();
        }
    }

    fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if self.unacknowledged == 0 && !self.is_write_blocked {
            return Poll::Pending;
        }
        if self.timer.deadline() != self.deadline {
            self.timer.as_mut().reset(self.deadline);
        }
        ready!(self.timer.as_mut().poll(context));
        Poll::Ready(io::Error::new(
            io::ErrorKind::TimedOut,
            "keepalive ping timed out",
        ))
    }
}

/// See the module documentation.
pub struct KeepaliveIo<S> {
    io: S,
    monitor: Option<Monitor>,
}

impl<S> KeepaliveIo<S> {
    pub fn new(io: S, keepalive: Option<Keepalive>) -> Self {
        let monitor = keepalive.map(|keepalive| Monitor {
            keepalive,
            timer: Box::pin(tokio::time::sleep(NEVER)),
            input: PingScanner::default(),
            output: PingScanner::default(),
            unacknowledged: 0,
            is_write_blocked: false,
            deadline: Instant::now(),
        });
        Self { io, monitor }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for KeepaliveIo<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let poll = Pin::new(&mut self.io).poll_read(context, buffer);
        match &mut self.monitor {
            Some(monitor) if poll.is_pending() => return monitor.poll_timeout(context).map(Err),
            Some(monitor) => monitor.read(&buffer.filled()[before..]),
            None => {}
        }
        poll
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for KeepaliveIo<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = match parts {
            [only] => Pin::new(&mut self.io).poll_write(context, only),
            _ => Pin::new(&mut self.io).poll_write_vectored(context, parts),
        };
        let Some(monitor) = &mut self.monitor else {
            return poll;
        };
        match poll {
            Poll::Ready(Ok(written)) => {
                monitor.wrote(parts, written);
                // The read that is waiting has no timer yet.
                if monitor.unacknowledged > 0 && monitor.poll_timeout(context).is_ready() {
                    context.waker().wake_by_ref();
                }
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => {
                monitor.blocked();
                return monitor.poll_timeout(context).map(Err);
            }
        }
        poll
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.io).poll_flush(context);
        match &mut self.monitor {
            Some(monitor) if poll.is_pending() => {
                monitor.blocked();
                return monitor.poll_timeout(context).map(Err);
            }
            Some(monitor) => monitor.wrote(&[], 0),
            None => {}
        }
        poll
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const KEEPALIVE: Option<Keepalive> = Some(Keepalive {
        interval: Duration::from_secs(2),
        timeout: Duration::from_secs(3),
    });

    fn ping(flags: u8) -> Vec<u8> {
        [&[0, 0, 8, PING, flags][..], &[0; 12]].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn only_silence_after_a_ping_fails_a_connection() {
        let (near, mut far) = tokio::io::duplex(100);
        let (mut near, began) = (KeepaliveIo::new(near, KEEPALIVE), Instant::now());
        near.write_all(&[PREFACE, &ping(0)].concat()).await.unwrap();
        let trickle = async {
            for _ in 0..10 {
                far.write_u8(0).await.unwrap();
                sleep(4 * SECOND).await;
            }
        };
        let mut read = Vec::new();
        let (ended, ()) = tokio::join!(near.read_to_end(&mut read), trickle);
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!((read.len(), began.elapsed().as_secs()), (10, 41));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_is_alive_and_a_stalled_one_is_not() {
        let (near, mut far) = tokio::io::duplex(16);
        let (mut near, began) = (KeepaliveIo::new(near, KEEPALIVE), Instant::now());
        let trickle = async {
            for _ in 0..10 {
                sleep(4 * SECOND).await;
                far.read_u8().await.unwrap();
            }
        };
        let (ended, ()) = tokio::join!(near.write_all(&[0; 100]), trickle);
        assert!(ended.is_err());
        assert_eq!(began.elapsed().as_secs(), 45);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_an_unacknowledged_ping_stays() {
        let (near, mut far) = tokio::io::duplex(100);
        let mut near = KeepaliveIo::new(near, KEEPALIVE);
        near.write_all(&[ping(0), ping(ACK)].concat())
            .await
            .unwrap();
        far.write_all(&[PREFACE, &ping(0), &ping(ACK)].concat())
            .await
            .unwrap();
        // Byte by byte, so that every header is split.
        let read = async { while near.read_u8().await.is_ok() {} };
        assert!(timeout(100 * SECOND, read).await.is_err());
    }
}
