//! Splits the bytes of a stream into messages.
//!
//! A message is a flag byte, a 32-bit big-endian length and the payload. At most one of the two
//! buffers has bytes. A length is checked against the limit before any memory is reserved for it.

use bytes::{Buf, Bytes, BytesMut};
use tonic::Status;

/// Size of the header of each message: compression flag and length.
pub const FRAME_HEAD_BYTES: usize = 5;

/// Bytes received but not yet used. Messages that arrive in a single piece are not copied.
pub struct Frames {
    /// The rest of one piece.
    piece: Bytes,
    /// Several pieces copied together.
    joined: BytesMut,
    bytes_max: usize,
}

impl Frames {
    /// Accepts messages up to this size.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            piece: Bytes::new(),
            joined: BytesMut::new(),
            bytes_max,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.piece.is_empty() && self.joined.is_empty()
    }

    pub fn clear(&mut self) {
        self.piece.clear();
        self.joined.clear();
    }

    pub fn add(&mut self, data: Bytes) {
        if self.is_empty() {
            self.piece = data;
        } else {
            self.joined
                .extend_from_slice(&std::mem::take(&mut self.piece));
            self.joined.extend_from_slice(&data);
        }
    }

    /// The length of the next message, once its header is there.
    pub(crate) fn announced_bytes(&self) -> Option<usize> {
        let read: &[u8] = if self.joined.is_empty() {
            &self.piece
        } else {
            &self.joined
        };
        let [_, length @ ..] = read.first_chunk::<FRAME_HEAD_BYTES>()?;
        Some(u32::from_be_bytes(*length) as usize)
    }

    /// Takes the next message and its flag if it is complete.
    pub fn take(&mut self) -> Result<Option<(u8, Bytes)>, Status> {
        let read: &[u8] = if self.joined.is_empty() {
            &self.piece
        } else {
            &self.joined
        };
        let Some((&[flag, ref length @ ..], rest)) = read.split_first_chunk::<FRAME_HEAD_BYTES>()
        else {
            return Ok(None);
        };
        let (length, available) = (u32::from_be_bytes(*length) as usize, rest.len());
        if length > self.bytes_max {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({length} vs. {})",
                self.bytes_max
            )));
        }
        if available < length {
            if !self.joined.is_empty() {
                self.joined.reserve(length - available);
            }
            return Ok(None);
        }
        let message = if self.joined.is_empty() {
            self.piece.advance(FRAME_HEAD_BYTES);
            self.piece.split_to(length)
        } else {
            self.joined.advance(FRAME_HEAD_BYTES);
            if self.joined.len() == length {
                // Splitting would keep the buffer for as long as the stream is idle.
                std::mem::take(&mut self.joined).freeze()
            } else {
                self.joined.split_to(length).freeze()
            }
        };
        Ok(Some((flag, message)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_stream_does_not_keep_its_last_message_in_memory() {
        let mut frames = Frames::new(1000);
        frames.add(Bytes::from_static(&[0, 0, 0, 0, 200]));
        frames.add(vec![0; 200].into());
        let (_, message) = frames.take().unwrap().unwrap();
        assert!(message.is_unique());
    }
}
