//! Replaces the `:authority` of an HPACK block (RFC 7541) if it is not a URI authority.
//!
//! The replacement has the length of the original, so the dynamic tables of client and server evict
//! the same entries, and later references to the entry need no change. No other field is decoded.
//! HPACK crates can only decode whole blocks, which would double that work for every request.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

const NAME: &[u8] = b":authority";
/// The name `:authority` in Huffman code, which has only one form.
const NAME_CODED: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// Index of the name, with an empty value, in the static table.
const STATIC_INDEX: usize = 1;
/// Index of the newest entry of the dynamic table.
const FIRST_DYNAMIC_INDEX: usize = 62;

/// What is known of one connection's dynamic table.
#[derive(Default)]
pub(super) struct Authorities {
    /// Bit N: the Nth newest entry is an `:authority`. A table of 4 KiB has at most 128 entries.
    entries: u128,
}

impl Authorities {
    /// The block with valid authorities; `None` if it needs no change, or is malformed, which `h2`
    /// reports.
    pub(super) fn sanitize(&mut self, block: &[u8]) -> Option<Vec<u8>> {
        let (mut out, mut copied) = (Vec::new(), 0);
        let mut rest = block;
        while let Some(&first) = rest.first() {
            let field_start = block.len() - rest.len();
            let (prefix_bits, is_inserted) = match first {
                0x80.. => {
                    if integer(&mut rest, 7)? == STATIC_INDEX {
                        out.extend(&block[copied..field_start]);
                        // A literal without indexing.
                        out.push(STATIC_INDEX as u8);
                        push_replacement(&mut out, b"");
                        copied = block.len() - rest.len();
                    }
                    continue;
                }
                0x40.. => (6, true),
                0x20.. => {
                    // A new table size.
                    integer(&mut rest, 5)?;
                    continue;
                }
                _ => (4, false),
            };
            let is_authority = match integer(&mut rest, prefix_bits)? {
                0 => matches!(string(&mut rest)?, (false, NAME) | (true, NAME_CODED)),
                index => self.is_authority(index),
            };
            let value_start = block.len() - rest.len();
            let value = string(&mut rest)?;
            if is_inserted {
                self.entries = self.entries << 1 | u128::from(is_authority);
            }
            if is_authority {
                let value = decode(value)?;
                if Authority::try_from(&*value).is_err() {
                    out.extend(&block[copied..value_start]);
                    push_replacement(&mut out, &value);
                    copied = block.len() - rest.len();
                }
            }
        }
        (copied > 0).then(|| [&out, &block[copied..]].concat())
    }

    fn is_authority(&self, index: usize) -> bool {
        match index.checked_sub(FIRST_DYNAMIC_INDEX) {
            None => index == STATIC_INDEX,
            Some(age) => age < u128::BITS as usize && self.entries >> age & 1 == 1,
        }
    }
}

/// Appends a string of the same length that is a host name. A URI authority cannot be empty.
fn push_replacement(out: &mut Vec<u8>, value: &[u8]) {
    let value = if value.is_empty() { b"-" } else { value };
    push_integer(out, 0, 7, value.len());
    out.extend(value.iter().map(|&byte| match byte {
        b'.' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => byte,
        _ => b'-',
    }));
}

/// Appends an integer, which shares its first byte with `flags`.
pub(super) fn push_integer(out: &mut Vec<u8>, flags: u8, prefix_bits: u32, number: usize) {
    let mask = (1 << prefix_bits) - 1;
    out.push(flags | number.min(mask) as u8);
    if let Some(rest) = number.checked_sub(mask) {
        prost::encoding::encode_varint(rest as u64, out);
    }
}

fn integer(rest: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let prefix = usize::from(*rest.split_off_first()?) & mask;
    if prefix < mask {
        return Some(prefix);
    }
    let more = prost::encoding::decode_varint(rest).ok()?;
    mask.checked_add(usize::try_from(more).ok()?)
}

/// Whether a string is in Huffman code, and its bytes.
fn string<'a>(rest: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_coded = rest.first()? & 0x80 != 0;
    let length = integer(rest, 7)?;
    Some((is_coded, rest.split_off(..length)?))
}

fn decode((is_coded, bytes): (bool, &[u8])) -> Option<Cow<'_, [u8]>> {
    if !is_coded {
        return Some(bytes.into());
    }
    let mut decoded = Vec::new();
    httlib_huffman::decode(bytes, &mut decoded, DecoderSpeed::FourBits).ok()?;
    Some(decoded.into())
}
