//! Decodes a peer's stream as a pure function, for the fuzzers.

use bytes::BytesMut;

use super::codec::{self, AppendDecoder, MESSAGE_BYTES_MAX};
use etcd_core::raft::eraftpb::Message;

/// Decodes a stream that arrives in pieces of `piece_bytes`. Returns the messages and, if decoding
/// failed, the error.
pub fn read_stream(
    bytes: &[u8],
    piece_bytes: usize,
    is_of_appends: bool,
) -> (Vec<Message>, Option<String>) {
    let mut appends = AppendDecoder::new(1, 2);
    let mut decode = |read: &mut BytesMut| {
        if is_of_appends {
            appends.decode(read)
        } else {
            codec::decode(read, MESSAGE_BYTES_MAX)
        }
    };
    let (mut read, mut messages) = (BytesMut::new(), Vec::new());
    for piece in bytes.chunks(piece_bytes.max(1)) {
        read.extend_from_slice(piece);
        loop {
            match decode(&mut read) {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(malformed) => return (messages, Some(malformed.to_string())),
            }
        }
    }
    (messages, None)
}
