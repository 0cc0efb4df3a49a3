//! What the kernel has yet to send on a connection, because the other end is slow or has paused.

use std::os::fd::{AsRawFd, RawFd};

use super::stream::Stream;

/// The send queue of a TCP socket. The default one is always empty.
#[derive(Clone, Copy, Default)]
pub struct SendQueue(Option<RawFd>);

impl SendQueue {
    /// The result is meaningful while the stream is open. What a Unix socket accepts has arrived.
    pub fn of(stream: &Stream) -> Self {
        match stream {
            Stream::Tcp(stream) | Stream::Proxied(stream) => Self(Some(stream.as_raw_fd())),
            Stream::Tls(stream) => Self::of(stream.get_ref().0),
            Stream::Unix(_) => Self(None),
        }
    }

    /// Bytes that are sent but not acknowledged do not count, so that nobody waits for a dead host.
    pub fn is_empty(self) -> bool {
        let mut unsent: libc::c_int = 0;
        if let Some(socket) = self.0 {
            // SAFETY: the request writes one `int`, or nothing if it fails.
            unsafe { libc::ioctl(socket, libc::SIOCOUTQNSD as _, &raw mut unsent) };
        }
        unsent == 0
    }
}
