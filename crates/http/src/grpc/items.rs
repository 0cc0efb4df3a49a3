//! Counts the items in the lists of a request before it is decoded. An item of two bytes can take a
//! hundred times as much memory afterwards.

use prost::encoding::{WireType, decode_key, decode_varint};

use etcd_base::pb::TXN_DEPTH_MAX;
use etcd_base::pb::schema::{Kind, METHODS, Message};

/// The operations, conditions and other items in a request of the method with this path.
pub(super) fn count_items(path: &str, encoded: &[u8]) -> usize {
    let mut items = 0;
    if let Some(method) = METHODS.iter().find(|method| method.path == path) {
        count(method.request, encoded, &mut items);
    }
    items
}

/// Stops only where decoding would fail. Like the decoder, it reads on if a field exceeds the
/// message that it is in.
fn count(request: &'static Message, mut rest: &[u8], items: &mut usize) -> Option<()> {
    // The open messages, each with the number of bytes that follow it.
    let (mut open, mut groups) = (vec![(request, 0)], 0_usize);
    while open.len() <= 2 * (TXN_DEPTH_MAX + 1) {
        while open.pop_if(|(_, behind)| rest.len() <= *behind).is_some() {}
        let (message, _) = open.last()?;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        match wire_type {
            WireType::Varint => _ = decode_varint(&mut rest).ok()?,
            WireType::SixtyFourBit => rest = rest.get(8..)?,
            WireType::ThirtyTwoBit => rest = rest.get(4..)?,
            WireType::StartGroup => groups += 1,
            WireType::EndGroup => groups = groups.checked_sub(1)?,
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let behind = rest.get(length..)?;
                let field = (message.fields.iter()).find(|it| it.number == number && groups == 0);
                *items += usize::from(field.is_some_and(|it| it.is_repeated));
                match field.map(|it| it.kind) {
                    Some(Kind::Message(inner)) => open.push((inner, behind.len())),
                    _ => rest = behind,
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_counted_wherever_the_decoder_finds_them() {
        let items = |encoded: &[u8]| count_items("/etcdserverpb.KV/Txn", encoded);
        assert_eq!(items(b""), 0);
        // A condition, and a nested transaction with two operations.
        assert_eq!(items(b"\x0a\0\x12\x06\x22\x04\x12\0\x1a\0"), 4);
        // A key that looks like operations.
        assert_eq!(items(b"\x12\x08\x0a\x06\x0a\x04\x12\0\x12\0"), 1);
        // Operations in and behind an unknown group.
        assert_eq!(items(b"\x7b\x12\0\x7c\x12\0\x12\0"), 2);
        // A transaction that is longer than its operation.
        assert_eq!(items(b"\x12\x02\x22\x04\x12\0\x12\0"), 3);
    }
}
