//! Accepts input that grpc-go accepts and `h2` does not: any `:authority`, and empty DATA frames.
//!
//! `h2` resets a stream whose `:authority` is not a URI authority, and has no option for that.
//! etcd's Go client up to 3.5.0 sends `#initially=[…]`, gRPC's C core a list of addresses or the
//! path of a socket. Nothing in etcd reads the value, so it is replaced before `h2` reads it.
//!
//! `h2` closes a connection after 100 empty DATA frames in its whole life, and Bun sends one per
//! call. They are dropped while they are in proportion to the other frames; a flood still reaches
//! `h2`.
//!
//! `h2` ends a graceful shutdown only when the client has acknowledged a PING, and has no timeout
//! for that. [`ShutdownAck`] inserts the acknowledgement for a client that stays silent, and
//! [`Reading`] tells it from one that is still busy with earlier data.
//!
//! Bytes are inspected in the reader's buffer. They are only copied if a header block arrives in
//! pieces or has to change. After a framing error everything passes unchanged, and `h2` closes the
//! connection.

mod hpack;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::frames::{
    CONTINUATION, DATA, END_HEADERS, FrameHeader, HEADERS, PADDED, PAYLOAD_BYTES_MAX, PING,
    PREFACE, PRIORITY, WINDOW_UPDATE,
};
use super::socket::writes_to;
use hpack::Authorities;

/// Maximum number of frames of a header block. `h2` accepts 82, for 1 MiB of headers.
const BLOCK_FRAMES_MAX: usize = 128;
/// Empty DATA frames that are dropped for each header block or DATA frame with a payload.
const EMPTY_FRAMES_PER_FRAME: u64 = 16;
/// A smaller window update shows no download: Go clients send one for nearly every response.
const INCREMENT_MIN: u32 = 4096;
const PRIORITY_BYTES: usize = 5;
/// A PING frame with the flag ACK, and with the fixed payload of `h2`'s graceful shutdown.
const SHUTDOWN_ACK: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0\x0b\x7b\xa2\xf0\x8b\x9b\xfe\x54";

/// Acknowledges the PING of a graceful shutdown in the client's place. `h2` then accepts no more
/// calls, and closes the connection once it has sent all responses.
#[derive(Clone, Default)]
pub(super) struct ShutdownAck(Arc<AtomicBool>);

impl ShutdownAck {
    /// Takes effect when the connection is next polled.
    pub(super) fn insert(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// When the client last made room for more data, unless it has since acknowledged the shutdown and
/// thereby all data before it.
#[derive(Clone, Default)]
pub(super) struct Reading(Arc<Mutex<Option<Instant>>>);

impl Reading {
    pub(super) fn is_recent(&self, time: Duration) -> bool {
        self.0.lock().is_some_and(|last| last.elapsed() < time)
    }

    /// `frame` is what has arrived of a frame, and perhaps more.
    fn observe(&self, kind: u8, frame: &[u8]) {
        let increment = || frame[FrameHeader::BYTES..].first_chunk().copied();
        match kind {
            WINDOW_UPDATE if increment().map(u32::from_be_bytes) >= Some(INCREMENT_MIN) => {
                *self.0.lock() = Some(Instant::now());
            }
            PING if frame.starts_with(SHUTDOWN_ACK) => *self.0.lock() = None,
            _ => {}
        }
    }
}

/// The server's end of an HTTP/2 connection.
pub(super) struct Sanitized<S> {
    io: S,
    scanner: Scanner,
    /// Inspected, and not read yet.
    ready: Bytes,
    /// The beginning of a frame header or of a header block.
    incomplete: Vec<u8>,
    pub(super) shutdown_ack: ShutdownAck,
}

impl<S> Sanitized<S> {
    pub(super) fn new(io: S) -> Self {
        Self {
            io,
            scanner: Scanner {
                opaque_bytes: PREFACE.len(),
                empty_frames_left: 0,
                authorities: Authorities::default(),
                reading: Reading::default(),
            },
            ready: Bytes::new(),
            incomplete: Vec::new(),
            shutdown_ack: ShutdownAck::default(),
        }
    }

    pub(super) fn reading(&self) -> Reading {
        self.scanner.reading.clone()
    }

    /// Inspects bytes that have arrived. Returns how many of the first can be read as they are; the
    /// others are kept.
    fn inspect(&mut self, arrived: &[u8]) -> usize {
        let mut kept = std::mem::take(&mut self.incomplete);
        let mut is_in_place = kept.is_empty();
        if !is_in_place {
            kept.extend(arrived);
        }
        let mut rest = if is_in_place { arrived } else { &kept };
        let (mut in_place, mut ready) = (0, Vec::new());
        while let Some((consumed, replacement)) = self.scanner.next(rest) {
            let (original, behind) = rest.split_at(consumed);
            is_in_place &= replacement.is_none();
            match replacement {
                Some(frames) => ready.extend(frames),
                None if is_in_place => in_place += consumed,
                None => ready.extend(original),
            }
            rest = behind;
        }
        self.ready = ready.into();
        // A large block that arrives in many pieces is not copied each time.
        self.incomplete = if rest.len() == kept.len() {
            kept
        } else {
            rest.to_vec()
        };
        in_place
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Sanitized<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let is_between_frames = self.ready.is_empty() && self.scanner.opaque_bytes == 0;
        if is_between_frames && self.shutdown_ack.take() {
            self.ready = Bytes::from_static(SHUTDOWN_ACK);
        }
        while self.ready.is_empty() {
            ready!(Pin::new(&mut self.io).poll_read(context, buffer))?;
            let arrived = &buffer.filled()[before..];
            if arrived.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let in_place = self.inspect(arrived);
            buffer.set_filled(before + in_place);
            if in_place > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let length = self.ready.len().min(buffer.remaining());
        buffer.put_slice(&self.ready[..length]);
        self.ready.advance(length);
        if self.ready.is_empty() {
            // Frees the memory.
            self.ready = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Sanitized<S> {
    writes_to!(io);
}

/// Finds the header blocks and the empty frames in what a client sends.
struct Scanner {
    /// What remains of the preface, or of a frame of another type.
    opaque_bytes: usize,
    empty_frames_left: u64,
    authorities: Authorities,
    reading: Reading,
}

impl Scanner {
    /// Consumes some of the first bytes: returns their number, and their replacement if they need
    /// one. `None`: more bytes are needed.
    fn next(&mut self, bytes: &[u8]) -> Option<(usize, Option<Vec<u8>>)> {
        if self.opaque_bytes == 0 {
            let header = FrameHeader::parse(bytes)?;
            match (header.kind, header.length, header.flags) {
                (DATA, 0, 0) if header.stream != 0 && self.empty_frames_left > 0 => {
                    self.empty_frames_left -= 1;
                    return Some((FrameHeader::BYTES, Some(Vec::new())));
                }
                (DATA, 1.., _) => self.empty_frames_left += EMPTY_FRAMES_PER_FRAME,
                _ => self.reading.observe(header.kind, bytes),
            }
            if header.kind != HEADERS {
                self.opaque_bytes = FrameHeader::BYTES + header.length;
            } else {
                match HeaderBlock::parse(bytes) {
                    Ok(block) => {
                        self.empty_frames_left += EMPTY_FRAMES_PER_FRAME;
                        let sanitized = self.authorities.sanitize(&block.fields);
                        return Some((block.bytes, sanitized.map(|fields| block.frames(&fields))));
                    }
                    Err(NoBlock::Incomplete) => return None,
                    Err(NoBlock::Malformed) => self.opaque_bytes = usize::MAX,
                }
            }
        }
        let consumed = self.opaque_bytes.min(bytes.len());
        self.opaque_bytes -= consumed;
        (consumed > 0).then_some((consumed, None))
    }
}

/// A HEADERS frame with its CONTINUATION frames.
struct HeaderBlock<'a> {
    first: FrameHeader,
    priority: &'a [u8],
    /// In HPACK.
    fields: Cow<'a, [u8]>,
    /// Size of all frames.
    bytes: usize,
}

enum NoBlock {
    Incomplete,
    Malformed,
}

impl<'a> HeaderBlock<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, NoBlock> {
        let mut rest = bytes;
        let (first, mut payload) = next_frame(&mut rest)?;
        if first.flags & PADDED != 0 {
            let padding = *payload.split_off_first().ok_or(NoBlock::Malformed)?;
            let length = payload.len().checked_sub(padding.into());
            payload = &payload[..length.ok_or(NoBlock::Malformed)?];
        }
        let priority = match first.flags & PRIORITY {
            0 => &[],
            _ => (payload.split_off(..PRIORITY_BYTES)).ok_or(NoBlock::Malformed)?,
        };
        let (mut flags, mut continued) = (first.flags, Vec::new());
        while flags & END_HEADERS == 0 {
            let (header, fragment) = next_frame(&mut rest)?;
            if (header.kind, header.stream) != (CONTINUATION, first.stream)
                || continued.len() >= BLOCK_FRAMES_MAX
            {
                return Err(NoBlock::Malformed);
            }
            continued.push(fragment);
            flags = header.flags;
        }
        Ok(Self {
            first,
            priority,
            fields: if continued.is_empty() {
                payload.into()
            } else {
                [payload, &continued.concat()].concat().into()
            },
            bytes: bytes.len() - rest.len(),
        })
    }

    /// The frames of this block with other fields.
    fn frames(&self, fields: &[u8]) -> Vec<u8> {
        let payload = [self.priority, fields].concat();
        let mut fragments = payload.chunks(PAYLOAD_BYTES_MAX).peekable();
        let mut header = self.first;
        header.flags &= !(PADDED | END_HEADERS);
        let mut out = Vec::new();
        while let Some(fragment) = fragments.next() {
            header.length = fragment.len();
            if fragments.peek().is_none() {
                header.flags |= END_HEADERS;
            }
            header.write(&mut out);
            out.extend(fragment);
            (header.kind, header.flags) = (CONTINUATION, 0);
        }
        out
    }
}

fn next_frame<'a>(rest: &mut &'a [u8]) -> Result<(FrameHeader, &'a [u8]), NoBlock> {
    let header = FrameHeader::parse(rest).ok_or(NoBlock::Incomplete)?;
    if header.length > PAYLOAD_BYTES_MAX {
        return Err(NoBlock::Malformed);
    }
    let frame = rest.split_off(..FrameHeader::BYTES + header.length);
    Ok((
        header,
        &frame.ok_or(NoBlock::Incomplete)?[FrameHeader::BYTES..],
    ))
}
