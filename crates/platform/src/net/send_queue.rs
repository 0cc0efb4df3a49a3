//! What the kernel has yet to send on a connection, because the other end is slow or has paused.

use std::os::fd::{AsRawFd, RawFd};

use super::stream::Stream;

/// A peer that has missed this many in a row is taken for a dead host. On a LAN, that takes 3 s.
const RETRANSMISSIONS_MAX: u8 = 4;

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

    /// Whether bytes wait for a peer that is still there. A paused one acknowledges probes, so
    /// nothing is retransmitted to it.
    pub fn is_waiting(self) -> bool {
        let Some(socket) = self.0 else {
            return false;
        };
        let mut unsent: libc::c_int = 0;
        // The start of `tcp_info`.
        let mut info = [0_u8; 4];
        let mut length = info.len() as libc::socklen_t;
        // SAFETY: each call writes at most as much as its buffer holds, or nothing if it fails.
        unsafe {
            libc::ioctl(socket, libc::SIOCOUTQNSD as _, &raw mut unsent);
            let info = info.as_mut_ptr().cast();
            libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, info, &mut length);
        }
        let [_state, _congestion_state, retransmissions, _probes] = info;
        unsent > 0 && retransmissions < RETRANSMISSIONS_MAX
    }
}
