//! Decodes messages with unknown fields that Go accepts and prost does not.
//!
//! etcd copies a request's unknown fields into its log entry. Among them can be known numbers with
//! another wire type (3.7), and deep or mismatched groups, numbers above 2^29 and overflowing
//! varints (up to 3.6).

use prost::encoding::{WireType, encode_key, encode_varint};

use super::schema::{Kind, Message};

/// The content of a field with one of the two wire types that etcd's messages use.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    Integer(u64),
    Bytes(&'a [u8]),
}

/// Splits a message into its fields, without those of other wire types. `None` if it is malformed.
pub fn fields(mut data: &[u8]) -> Option<Vec<(u64, Value<'_>)>> {
    let (mut fields, mut open_groups) = (Vec::new(), 0_usize);
    while !data.is_empty() {
        let key = varint(&mut data)?;
        let mut value = None;
        match WireType::try_from(key & 7).ok()? {
            WireType::Varint => value = Some(Value::Integer(varint(&mut data)?)),
            WireType::LengthDelimited => {
                let length = usize::try_from(varint(&mut data)?).ok()?;
                value = Some(Value::Bytes(data.split_off(..length)?));
            }
            WireType::SixtyFourBit => data = data.get(8..)?,
            WireType::ThirtyTwoBit => data = data.get(4..)?,
            WireType::StartGroup => open_groups += 1,
            WireType::EndGroup => open_groups = open_groups.checked_sub(1)?,
        }
        fields.extend(value.filter(|_| open_groups == 0).map(|it| (key >> 3, it)));
    }
    (open_groups == 0).then_some(fields)
}

fn varint(data: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *data.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Decodes the known fields of a message. A transaction in it is left empty, because its depth is
/// not bounded.
pub fn decode<M: prost::Message + Default>(data: &[u8], schema: &Message) -> Option<M> {
    M::decode(bytes::Bytes::from(known_fields(data, schema)?)).ok()
}

fn known_fields(data: &[u8], schema: &Message) -> Option<Vec<u8>> {
    let mut known = Vec::new();
    if std::ptr::eq(schema, &super::schema::ETCDSERVERPB_TXNREQUEST) {
        return Some(known);
    }
    for (number, value) in fields(data)? {
        let Some(field) = schema
            .fields
            .iter()
            .find(|it| u64::from(it.number) == number)
        else {
            continue;
        };
        let content = match (field.kind, value) {
            (Kind::Message(inner), Value::Bytes(bytes)) => known_fields(bytes, inner)?,
            (Kind::String | Kind::Bytes, Value::Bytes(bytes)) => bytes.to_vec(),
            (Kind::Message(_) | Kind::String | Kind::Bytes, _) | (_, Value::Bytes(_)) => continue,
            (_, Value::Integer(value)) => {
                encode_key(field.number, WireType::Varint, &mut known);
                encode_varint(value, &mut known);
                continue;
            }
        };
        prost::encoding::bytes::encode(field.number, &content, &mut known);
    }
    Some(known)
}
