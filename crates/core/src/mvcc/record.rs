//! Records: the encoded `mvccpb.KeyValue` that is stored and served for each revision.

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::MvccError;
use super::keys::KeyRef;
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_base::types::Revision;

/// Overhead of a stored revision besides key and record: an element header in a database page.
const ELEMENT_BYTES: u64 = 16;

/// The size of a stored revision as counted for the quota.
pub(super) fn stored_bytes(record_bytes: u32, tombstone: bool) -> u64 {
    Revision::KEY_BYTES as u64 + u64::from(tombstone) + u64::from(record_bytes) + ELEMENT_BYTES
}

/// The key within a record, without copying.
pub(super) fn key_of(record: &Bytes, key_bytes: usize) -> Bytes {
    let start = 1 + prost::encoding::encoded_len_varint(key_bytes as u64);
    record.slice(start..start + key_bytes)
}

pub(super) fn tombstone(key: &[u8]) -> Bytes {
    let pair = IndexPair {
        key: key.to_vec(),
        ..IndexPair::default()
    };
    pair.encode_to_vec().into()
}

/// Decodes a record. All records were written or checked by this program, so an error means
/// corruption.
pub(super) fn fields(revision: Revision, record: &Bytes) -> Result<KeyValueFields, MvccError> {
    KeyValueFields::decode(record.clone()).map_err(|_| MvccError::Broken {
        revision,
        reason: "its record is not a KeyValue",
    })
}

/// `mvccpb.KeyValue` without the value.
#[derive(Clone, PartialEq, Message)]
struct IndexPair {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(int64, tag = "2")]
    create_revision: i64,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(int64, tag = "4")]
    version: i64,
    #[prost(int64, tag = "6")]
    lease: i64,
}

/// Encodes pairs without values, many of them into one buffer.
#[derive(Default)]
pub(super) struct KeysOnly {
    scratch: IndexPair,
    buffer: BytesMut,
}

/// Growth increment of the buffer in [`KeysOnly`].
const BUFFER_BYTES: usize = 4096;

impl KeysOnly {
    pub(super) fn pair(
        &mut self,
        key: KeyRef<'_>,
        create_revision: i64,
        mod_revision: i64,
        version: i64,
        lease: i64,
    ) -> KeyValue {
        self.scratch.key.clear();
        key.append_to(&mut self.scratch.key);
        self.scratch.create_revision = create_revision;
        self.scratch.mod_revision = mod_revision;
        self.scratch.version = version;
        self.scratch.lease = lease;
        let length = self.scratch.encoded_len();
        if self.buffer.capacity() < length {
            self.buffer = BytesMut::with_capacity(length.max(BUFFER_BYTES));
        }
        self.scratch.encode_raw(&mut self.buffer);
        KeyValue::from_encoded(self.buffer.split().freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_found_in_its_record() {
        for length in [1, 127, 128, 20_000] {
            let key = vec![b'k'; length];
            assert_eq!(key_of(&tombstone(&key), length), key);
        }
    }

    #[test]
    fn keys_only_pairs_share_a_buffer_and_decode() {
        let mut keys = KeysOnly::default();
        for number in 0..1000i64 {
            let key = format!("key {number}");
            let pair = keys.pair(key.as_bytes().into(), number, number + 1, 3, -number);
            let expected = KeyValueFields {
                key: key.into(),
                create_revision: number,
                mod_revision: number + 1,
                version: 3,
                lease: -number,
                ..KeyValueFields::default()
            };
            assert_eq!(pair.into_fields(), expected);
        }
    }
}
