//! Stands in for `prost` in the generated code of the messages that `build.rs` lists, where prost
//! is stricter than etcd (ADR 47).

pub(super) use prost::*;

/// Levels of transactions in a decoded message, the outermost included. It bounds the stack of all
/// code that visits them. The default of `--max-txn-ops` allows 128.
pub const TXN_DEPTH_MAX: usize = 256;
pub const TXN_TOO_DEEP: &str = "transactions are nested more than 256 deep";

pub(super) mod encoding {
    pub(crate) use prost::encoding::*;

    /// Replaces prost's recursion limit, which is fixed and depends on what encloses a transaction.
    pub(crate) mod message {
        use std::cell::Cell;

        use bytes::Buf;
        pub(crate) use prost::encoding::message::*;
        use prost::encoding::{DecodeContext, WireType};
        use prost::{DecodeError, Message};

        use crate::pb::codec::{TXN_DEPTH_MAX, TXN_TOO_DEEP};

        thread_local! {
            /// `DecodeContext` is opaque, so it cannot carry the count.
            static DEPTH: Cell<usize> = const { Cell::new(0) };
        }

        pub(crate) fn merge_repeated<M: Message + Default>(
            wire_type: WireType,
            messages: &mut Vec<M>,
            buffer: &mut impl Buf,
            _: DecodeContext,
        ) -> Result<(), DecodeError> {
            let depth = DEPTH.get();
            if depth == TXN_DEPTH_MAX {
                return Err(too_deep());
            }
            DEPTH.set(depth + 1);
            let context = DecodeContext::default();
            let merged =
                prost::encoding::message::merge_repeated(wire_type, messages, buffer, context);
            DEPTH.set(depth);
            merged
        }

        #[expect(deprecated, reason = "prost has no other constructor")]
        fn too_deep() -> DecodeError {
            DecodeError::new(TXN_TOO_DEEP)
        }
    }

    /// Accepts and preserves strings that are not UTF-8.
    pub(crate) mod string {
        use bytes::{Buf, BufMut};
        use prost::DecodeError;
        use prost::encoding::{
            DecodeContext, WireType, encode_key, encode_varint, encoded_len_varint, key_len,
        };

        use crate::pb::names::{escape, unescape};

        pub(crate) fn encode(tag: u32, value: &str, buffer: &mut impl BufMut) {
            let bytes = unescape(value);
            encode_key(tag, WireType::LengthDelimited, buffer);
            encode_varint(bytes.len() as u64, buffer);
            buffer.put_slice(&bytes);
        }

        pub(crate) fn encode_repeated(tag: u32, values: &[String], buffer: &mut impl BufMut) {
            values.iter().for_each(|value| encode(tag, value, buffer));
        }

        pub(crate) fn encoded_len(tag: u32, value: &str) -> usize {
            let length = unescape(value).len();
            key_len(tag) + encoded_len_varint(length as u64) + length
        }

        pub(crate) fn encoded_len_repeated(tag: u32, values: &[String]) -> usize {
            values.iter().map(|value| encoded_len(tag, value)).sum()
        }

        pub(crate) fn merge(
            wire_type: WireType,
            value: &mut String,
            buffer: &mut impl Buf,
            context: DecodeContext,
        ) -> Result<(), DecodeError> {
            let mut bytes = Vec::new();
            prost::encoding::bytes::merge(wire_type, &mut bytes, buffer, context)?;
            *value = escape(bytes);
            Ok(())
        }

        pub(crate) fn merge_repeated(
            wire_type: WireType,
            values: &mut Vec<String>,
            buffer: &mut impl Buf,
            context: DecodeContext,
        ) -> Result<(), DecodeError> {
            let mut value = String::new();
            merge(wire_type, &mut value, buffer, context)?;
            values.push(value);
            Ok(())
        }
    }
}
