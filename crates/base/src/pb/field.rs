//! Splits an encoded message into its fields without knowing their types.

use bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};

/// A field as it is encoded: an integer, or bytes.
pub struct EncodedField<'a> {
    pub number: u32,
    /// 0 unless it is an integer.
    pub value: u64,
    /// Empty if it is an integer.
    pub bytes: &'a [u8],
    pub is_integer: bool,
}

impl<'a> EncodedField<'a> {
    /// Consumes the next field if it is complete.
    pub fn take(encoded: &mut &'a [u8]) -> Option<Self> {
        let mut rest = *encoded;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let (mut value, mut length) = (0, 0);
        match wire_type {
            WireType::Varint => value = decode_varint(&mut rest).ok()?,
            WireType::LengthDelimited => {
                length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
            }
            WireType::ThirtyTwoBit => value = rest.try_get_u32_le().ok()?.into(),
            WireType::SixtyFourBit => value = rest.try_get_u64_le().ok()?,
            WireType::StartGroup | WireType::EndGroup => return None,
        }
        let bytes;
        (bytes, *encoded) = rest.split_at_checked(length)?;
        Some(Self {
            number,
            value,
            bytes,
            is_integer: wire_type != WireType::LengthDelimited,
        })
    }
}
