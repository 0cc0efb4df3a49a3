//! Copies bytes between two connections.
//!
//! Short messages pass through a buffer, which saves a system call. Once a read fills the buffer,
//! the following data is spliced through a pipe (zero-copy) until the sender pauses. An idle
//! connection holds neither a buffer nor a pipe.
//!
//! Invariants of each direction:
//!
//! * Nothing is read while `rest` or the pipe holds bytes. That keeps their order, and passes on
//!   backpressure.
//! * EOF is forwarded after the last byte.
//! * Events are edge-triggered, so a turn ends only if another event is certain to follow, or as
//!   [`Turn::IsUnfinished`].

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};

use nix::sys::epoll::EpollFlags;
use tokio::sync::OwnedSemaphorePermit;

use super::pipe::Pipe;

/// Size of the buffer. More than this at once is moved by the kernel.
pub(super) const BUFFER_BYTES: usize = 16 << 10;
/// How often a connection may read or write before others have their turn.
const STEPS_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Endpoint,
}

/// How a turn has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// There is nothing to do until something changes.
    Waits,
    IsUnfinished,
    /// Both sides have shut down, and each EOF has been forwarded.
    IsOver,
}

/// A client and its endpoint. A side that ends is only closed for writing on the other, which may
/// still have to respond. An error ends both.
pub(super) struct Pair {
    client: TcpStream,
    endpoint: TcpStream,
    requests: Direction,
    responses: Direction,
    _place: OwnedSemaphorePermit,
}

impl Pair {
    /// Neither connection may block.
    pub(super) fn new(client: TcpStream, endpoint: TcpStream, place: OwnedSemaphorePermit) -> Self {
        Self {
            client,
            endpoint,
            requests: Direction::default(),
            responses: Direction::default(),
            _place: place,
        }
    }

    pub(super) fn stream(&self, side: Side) -> &TcpStream {
        match side {
            Side::Client => &self.client,
            Side::Endpoint => &self.endpoint,
        }
    }

    /// Does what is possible after something has changed on a side.
    pub(super) fn advance(
        &mut self,
        side: Side,
        change: EpollFlags,
        buffer: &mut [u8],
    ) -> io::Result<Turn> {
        let (near, far, from_near, to_near) = match side {
            Side::Client => (
                &self.client,
                &self.endpoint,
                &mut self.requests,
                &mut self.responses,
            ),
            Side::Endpoint => (
                &self.endpoint,
                &self.client,
                &mut self.responses,
                &mut self.requests,
            ),
        };
        let is_gone = change.contains(EpollFlags::EPOLLERR);
        if is_gone && from_near.is_read {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        from_near.has_ended |= is_gone || change.contains(EpollFlags::EPOLLRDHUP);
        from_near.advance(near, far, buffer)?;
        if to_near.is_held_up() || to_near.is_unfinished {
            to_near.advance(far, near, buffer)?;
        }
        let is_unfinished = from_near.is_unfinished || to_near.is_unfinished;
        Ok(match self.requests.is_over && self.responses.is_over {
            true => Turn::IsOver,
            false if is_unfinished => Turn::IsUnfinished,
            false => Turn::Waits,
        })
    }
}

#[derive(Default)]
struct Direction {
    /// Bytes that the receiver had no room for.
    rest: Vec<u8>,
    /// The pipe for splicing, held during a bulk transfer.
    pipe: Option<Pipe>,
    /// Whether the sender has ended, whether all that it sent has been read, and whether the
    /// receiver has been sent the EOF.
    has_ended: bool,
    is_read: bool,
    is_over: bool,
    /// Whether there may be more to do, although its turn is over.
    is_unfinished: bool,
}

impl Direction {
    /// Whether the receiver has to take something before more can be read.
    fn is_held_up(&self) -> bool {
        !self.rest.is_empty() || self.pipe.as_ref().is_some_and(|pipe| !pipe.is_empty())
    }

    /// Passes on what there is, as far as a turn goes.
    fn advance(&mut self, from: &TcpStream, to: &TcpStream, buffer: &mut [u8]) -> io::Result<()> {
        for _ in 0..STEPS_MAX {
            self.is_unfinished = !self.is_over && self.step(from, to, buffer)?;
            if !self.is_unfinished {
                break;
            }
        }
        Ok(())
    }

    /// Reads, writes, or forwards the EOF. Returns whether another step makes sense now.
    fn step(
        &mut self,
        from: &TcpStream,
        mut to: &TcpStream,
        buffer: &mut [u8],
    ) -> io::Result<bool> {
        if !self.rest.is_empty() {
            let Some(written) = unless_blocked(to.write(&self.rest))? else {
                return Ok(false);
            };
            self.rest.drain(..written);
            if self.rest.is_empty() {
                self.rest = Vec::new();
            }
            Ok(true)
        } else if self.is_read {
            to.shutdown(Shutdown::Write)?;
            self.is_over = true;
            Ok(false)
        } else if self.pipe.is_some() {
            self.move_by_pipe(from, to)
        } else {
            self.move_by_buffer(from, to, buffer)
        }
    }

    fn move_by_buffer(
        &mut self,
        mut from: &TcpStream,
        mut to: &TcpStream,
        buffer: &mut [u8],
    ) -> io::Result<bool> {
        let Some(length) = unless_blocked(from.read(buffer))? else {
            return Ok(false);
        };
        self.is_read = length == 0;
        if self.is_read {
            return Ok(true);
        }
        let read = &buffer[..length];
        let written = unless_blocked(to.write(read))?.unwrap_or(0);
        self.rest.extend_from_slice(&read[written..]);
        let is_full = length == buffer.len();
        if is_full {
            self.pipe = Pipe::take();
        }
        // Otherwise that was all, and what comes later is a change of its own.
        Ok(is_full || self.has_ended || self.is_held_up())
    }

    /// Gives the pipe back once there is no more.
    fn move_by_pipe(&mut self, from: &TcpStream, to: &TcpStream) -> io::Result<bool> {
        let Some(pipe) = &mut self.pipe else {
            return Ok(true);
        };
        if !pipe.is_empty() {
            return Ok(unless_blocked(pipe.drain(to))?.is_some());
        }
        match pipe.fill(from) {
            Ok(0) => self.is_read = true,
            Ok(_) => return Ok(true),
            // Also if the kernel cannot do it for this kind of socket.
            Err(error) if is_transient(&error) => {}
            Err(error) => return Err(error),
        }
        self.pipe.take().into_iter().for_each(Pipe::give_back);
        Ok(true)
    }
}

/// `None` if a connection has nothing to read, or no room.
fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

/// Whether reading through the buffer can go on after this error.
fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported, WouldBlock};
    matches!(
        error.kind(),
        InvalidInput | PermissionDenied | Unsupported | WouldBlock
    )
}
