//! Wire formats: the two kinds of streams, and the message in front of a snapshot's database.
//!
//! All numbers are 8 bytes, big-endian. On a `message` stream each message is preceded by its
//! length. A `msgapp` stream carries only MsgApp, and omits what the receiver can infer. The first
//! byte of a frame is its type:
//!
//! | type | content |
//! |---|---|
//! | 0 | none; a heartbeat of the stream |
//! | 1 | number of entries, each entry preceded by its length, commit index: an append that follows the previous one |
//! | 2 | any other append, preceded by its length |
//!
//! Decoded entries have their own allocations, so that a value that is kept for years does not pin
//! the read buffer.

use bytes::{Buf, BufMut, BytesMut};

use etcd_core::raft::eraftpb::{Entry, Message, MessageType};

/// Maximum message size on a stream, as in etcd. It has to allow for a single entry with the
/// largest client request.
pub(super) const MESSAGE_BYTES_MAX: usize = 512 << 20;
/// Maximum size of the message in front of a snapshot's database, as in etcd.
pub(super) const SNAPSHOT_MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of entries in a frame of type 1. Leaders send about 1 MiB at a time.
const ENTRIES_MAX: u64 = 1 << 18;

/// Why received bytes are invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Malformed {
    #[error("rafthttp: error limit exceeded: a message of {0} bytes")]
    TooLong(u64),
    #[error("rafthttp: error limit exceeded: an append of {0} entries")]
    TooMany(u64),
    /// Unknown frame type.
    #[error("failed to parse type {0} in msgappv2 stream")]
    Kind(u8),
    #[error("{0}")]
    Protobuf(#[from] prost::DecodeError),
}

/// Keeps an idle stream alive. Raft's own messages always have a sender and a recipient.
pub(super) fn link_heartbeat() -> Message {
    Message {
        msg_type: MessageType::MsgHeartbeat as i32,
        ..Message::default()
    }
}

pub(super) fn is_link_heartbeat(message: &Message) -> bool {
    message.msg_type == MessageType::MsgHeartbeat as i32 && message.from == 0 && message.to == 0
}

const LENGTH_BYTES: usize = size_of::<u64>();

/// Appends a message or an entry, preceded by its length.
pub(super) fn encode(message: &impl prost::Message, out: &mut BytesMut) {
    let start = out.len();
    out.put_u64(0);
    // This fails only if the buffer is full, and a `BytesMut` grows.
    let _ = message.encode(out);
    let length = (out.len() - start - LENGTH_BYTES) as u64;
    out[start..start + LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Removes the first message or entry from the buffer. `None`: incomplete.
pub(super) fn decode<M: prost::Message + Default>(
    read: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<M>, Malformed> {
    let found = first(read, bytes_max)?;
    Ok(found.map(|(message, end)| {
        read.advance(end);
        message
    }))
}

/// Decodes the first message and returns it with its end.
fn first<M: prost::Message + Default>(
    read: &[u8],
    bytes_max: usize,
) -> Result<Option<(M, usize)>, Malformed> {
    let Some(length) = number(read) else {
        return Ok(None);
    };
    if length > bytes_max as u64 {
        return Err(Malformed::TooLong(length));
    }
    let end = LENGTH_BYTES + length as usize;
    match read.get(LENGTH_BYTES..end) {
        Some(message) => Ok(Some((M::decode(message)?, end))),
        None => Ok(None),
    }
}

fn number(read: &[u8]) -> Option<u64> {
    read.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

const LINK_HEARTBEAT: u8 = 0;
const FOLLOWING: u8 = 1;
const FULL: u8 = 2;

/// Term and index at the end of an append. Both ends of a `msgapp` stream keep track of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogPosition {
    pub(super) term: u64,
    pub(super) index: u64,
}

impl LogPosition {
    pub(super) fn behind(message: &Message) -> Self {
        let last = message.entries.last();
        Self {
            term: message.term,
            index: last.map_or(message.index, |entry| entry.index),
        }
    }

    fn advance(&mut self, entries: usize) {
        self.index = self.index.saturating_add(entries as u64);
    }
}

#[derive(Debug, Default)]
pub(super) struct AppendEncoder {
    position: LogPosition,
}

impl AppendEncoder {
    /// Appends a MsgApp or a [`link_heartbeat`].
    pub(super) fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        let previous = LogPosition {
            term: message.log_term,
            index: message.index,
        };
        if is_link_heartbeat(message) {
            out.put_u8(LINK_HEARTBEAT);
        } else if previous == self.position && message.term == self.position.term {
            out.put_u8(FOLLOWING);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                encode(entry, out);
            }
            out.put_u64(message.commit);
            self.position.advance(message.entries.len());
        } else {
            out.put_u8(FULL);
            encode(message, out);
            self.position = LogPosition::behind(message);
        }
    }
}

#[derive(Debug)]
pub(super) struct AppendDecoder {
    from: u64,
    to: u64,
    position: LogPosition,
    /// Entries of an incomplete frame of type 1, and how many are missing.
    begun: Option<(u64, Vec<Entry>)>,
}

impl AppendDecoder {
    /// `from` and `to` are the two ends of the stream.
    pub(super) fn new(from: u64, to: u64) -> Self {
        Self {
            from,
            to,
            position: LogPosition::default(),
            begun: None,
        }
    }

    /// Removes the first message from the buffer. `None`: incomplete.
    pub(super) fn decode(&mut self, read: &mut BytesMut) -> Result<Option<Message>, Malformed> {
        if self.begun.is_none() {
            match read.first() {
                None => return Ok(None),
                Some(&LINK_HEARTBEAT) => {
                    read.advance(1);
                    return Ok(Some(link_heartbeat()));
                }
                Some(&FOLLOWING) => match number(&read[1..]) {
                    None => return Ok(None),
                    Some(count) if count > ENTRIES_MAX => return Err(Malformed::TooMany(count)),
                    Some(count) => {
                        read.advance(1 + LENGTH_BYTES);
                        self.begun = Some((count, Vec::new()));
                    }
                },
                Some(&FULL) => {
                    let found: Option<(Message, _)> = first(&read[1..], MESSAGE_BYTES_MAX)?;
                    return Ok(found.map(|(message, end)| {
                        read.advance(1 + end);
                        self.position = LogPosition::behind(&message);
                        message
                    }));
                }
                Some(&kind) => return Err(Malformed::Kind(kind)),
            }
        }
        self.decode_following(read)
    }

    fn decode_following(&mut self, read: &mut BytesMut) -> Result<Option<Message>, Malformed> {
        let Some((missing, entries)) = &mut self.begun else {
            return Ok(None);
        };
        while *missing > 0 {
            let Some(entry) = decode(read, MESSAGE_BYTES_MAX)? else {
                return Ok(None);
            };
            entries.push(entry);
            *missing -= 1;
        }
        let Some(commit) = number(read) else {
            return Ok(None);
        };
        read.advance(LENGTH_BYTES);
        let entries = std::mem::take(entries);
        self.begun = None;
        let LogPosition { term, index } = self.position;
        self.position.advance(entries.len());
        Ok(Some(Message {
            msg_type: MessageType::MsgAppend as i32,
            from: self.from,
            to: self.to,
            term,
            log_term: term,
            index,
            entries,
            commit,
            ..Message::default()
        }))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// An append from member 1 to member 2 with the entries after `index`.
    fn append(term: u64, log_term: u64, index: u64, entries: &[&'static str]) -> Message {
        let entry = |(index, data): (u64, &&'static str)| Entry {
            term,
            index,
            data: Bytes::from_static(data.as_bytes()),
            ..Entry::default()
        };
        Message {
            msg_type: MessageType::MsgAppend as i32,
            from: 1,
            to: 2,
            term,
            log_term,
            index,
            entries: (index + 1..).zip(entries).map(entry).collect(),
            commit: index,
            ..Message::default()
        }
    }

    /// Decodes a stream that arrives byte by byte.
    fn decode_all(
        bytes: &[u8],
        mut decode: impl FnMut(&mut BytesMut) -> Result<Option<Message>, Malformed>,
    ) -> Result<Vec<Message>, Malformed> {
        let (mut read, mut messages) = (BytesMut::new(), Vec::new());
        for byte in bytes {
            read.put_u8(*byte);
            while let Some(message) = decode(&mut read)? {
                messages.push(message);
            }
        }
        assert_eq!(read.len(), 0, "not all was decoded");
        Ok(messages)
    }

    #[test]
    fn an_append_stream_omits_what_the_receiver_can_infer() {
        let messages = [
            link_heartbeat(),
            append(1, 1, 4, &["five", "six"]),
            append(1, 1, 6, &["seven", ""]),
            link_heartbeat(),
            append(1, 1, 8, &[]),
            append(3, 1, 8, &["nine"]),
            append(3, 3, 9, &["ten"]),
            // A retransmission, then a gap.
            append(3, 3, 9, &["ten"]),
            append(3, 3, 11, &["twelve"]),
        ];
        let mut encoder = AppendEncoder::default();
        let (mut out, mut kinds) = (BytesMut::new(), Vec::new());
        for message in &messages {
            let start = out.len();
            encoder.encode(message, &mut out);
            kinds.push(out[start]);
        }
        assert_eq!(kinds, [0, 2, 1, 0, 1, 2, 1, 2, 2]);
        let mut decoder = AppendDecoder::new(1, 2);
        assert_eq!(
            decode_all(&out, |read| decoder.decode(read)).unwrap(),
            messages
        );
    }

    #[test]
    fn a_message_stream_is_length_prefixed() {
        let messages = [link_heartbeat(), append(2, 1, 4, &["five"])];
        let mut out = BytesMut::new();
        messages
            .iter()
            .for_each(|message| encode(message, &mut out));
        assert_eq!(out[..10], *b"\0\0\0\0\0\0\0\x02\x08\x08");
        let decoded = decode_all(&out, |read| decode(read, 100)).unwrap();
        assert_eq!(decoded, messages);
        assert!(is_link_heartbeat(&decoded[0]) && !is_link_heartbeat(&decoded[1]));
    }

    /// Recorded between a leader and a follower of etcd 3.7.1 during a few puts. The first two
    /// bytes are for the fuzzer.
    #[test]
    fn streams_of_etcd_are_read_and_written_to_the_byte() {
        let recorded = &include_bytes!("../../../fuzz/corpus/peer/appends-etcd-3.7.1")[2..];
        let mut decoder = AppendDecoder::new(1, 2);
        let messages = decode_all(recorded, |read| decoder.decode(read)).unwrap();
        let entries = messages.iter().flat_map(|message| &message.entries);
        let indexes: Vec<_> = entries.map(|entry| entry.index).collect();
        assert_eq!(indexes, [3, 4, 5, 6, 7, 8, 9, 10, 11]);
        let (mut encoder, mut out) = (AppendEncoder::default(), BytesMut::new());
        for message in &messages {
            encoder.encode(message, &mut out);
        }
        assert_eq!(out, recorded);

        let recorded = &include_bytes!("../../../fuzz/corpus/peer/messages-etcd-3.7.1")[2..];
        let messages = decode_all(recorded, |read| decode(read, 1000)).unwrap();
        assert_eq!(messages.len(), 51);
        let mut out = BytesMut::new();
        for message in &messages {
            encode(message, &mut out);
        }
        assert_eq!(out, recorded);
    }

    #[test]
    fn malformed_input_is_rejected_as_early_as_possible() {
        let message = |bytes: &[u8]| decode_all(bytes, |read| decode(read, 2)).unwrap_err();
        assert_eq!(message(b"\0\0\0\0\0\0\0\x03"), Malformed::TooLong(3));
        assert!(matches!(
            message(b"\0\0\0\0\0\0\0\x01\xff"),
            Malformed::Protobuf(_)
        ));
        let append = |bytes: &[u8]| {
            let mut decoder = AppendDecoder::new(1, 2);
            decode_all(bytes, |read| decoder.decode(read)).unwrap_err()
        };
        assert_eq!(append(b"\x03"), Malformed::Kind(3));
        assert_eq!(append(&[1; 9]), Malformed::TooMany(0x0101_0101_0101_0101));
        assert_eq!(append(&[2; 9]), Malformed::TooLong(0x0202_0202_0202_0202));
        let entry_too_long = [b"\x01\0\0\0\0\0\0\0\x01", &[9; 8][..]].concat();
        let expected = Malformed::TooLong(0x0909_0909_0909_0909);
        assert_eq!(append(&entry_too_long), expected);
    }
}
