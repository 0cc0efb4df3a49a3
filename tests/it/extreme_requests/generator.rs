//! Generates an extreme request of any type from its descriptor, within the default limits.

use prost::encoding::{bytes, int64};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{LARGE_VALUES, LONG_KEYS, SMALL_KEYS, WRITTEN};
use etcd_base::keys::prefix_end;

/// Leaves room for the other fields within `--max-request-bytes`.
const REQUEST_BYTES: usize = 1_400_000;
/// The default of `--max-txn-ops`.
const OPERATIONS: usize = 128;

pub struct Generator(pub StdRng);

impl Generator {
    pub fn request(&mut self, descriptor: &MessageDescriptor) -> Vec<u8> {
        self.message(descriptor, REQUEST_BYTES, OPERATIONS)
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.0).unwrap()
    }

    fn message(&mut self, descriptor: &MessageDescriptor, room: usize, items: usize) -> Vec<u8> {
        let alternatives = descriptor.oneofs().filter(|it| !it.is_synthetic());
        let mut fields = Vec::from_iter(descriptor.fields());
        for alternatives in alternatives {
            let chosen = self.0.random_range(0..alternatives.fields().len());
            let others = alternatives.fields().enumerate();
            for (_, other) in others.filter(|(at, _)| *at != chosen) {
                fields.retain(|field| *field != other);
            }
        }
        let is_large = |it: &&FieldDescriptor| {
            matches!(it.kind(), Kind::Bytes | Kind::String | Kind::Message(_))
        };
        let room = room / fields.iter().filter(is_large).count().max(1);
        // Later requests need the other keys.
        let prefix = match descriptor.name() {
            "DeleteRangeRequest" | "PutRequest" => WRITTEN,
            _ => self.one_of(&[LONG_KEYS, SMALL_KEYS, LARGE_VALUES, "\0"]),
        };
        let (count, mut encoded) = (self.one_of(&[1, items / 2, items]).min(items), Vec::new());
        for field in fields {
            let (number, mut one) = (field.number(), Vec::new());
            let count = if field.is_list() { count } else { 1 };
            if count == 0 || room / count < 40 && field.is_list() {
                continue;
            }
            let room = room / count;
            let content = match (field.kind(), field.name()) {
                // An alarm would reject later writes.
                (_, "action") if descriptor.name() == "AlarmRequest" => continue,
                (Kind::Message(inner), _) => {
                    let items = if field.is_list() {
                        items - count
                    } else {
                        items
                    };
                    self.message(&inner, room, items)
                }
                (Kind::Bytes, "range_end") if prefix == "\0" => vec![0],
                (Kind::Bytes, "range_end") => prefix_end(prefix.as_bytes()),
                (Kind::Bytes | Kind::String, _) => {
                    let padding = self.one_of(&[0, 0, room / 2, room]).saturating_sub(20);
                    (prefix.to_owned() + &"!".repeat(padding)).into_bytes()
                }
                (kind, _) => {
                    let value = match kind {
                        Kind::Bool => self.one_of(&[0, 0, 1]),
                        Kind::Enum(names) => self.0.random_range(0..names.values().len()) as i64,
                        _ => self.one_of(&[0, 0, 0, 0, 0, 0, 1, 1000, -1, i64::MAX]),
                    };
                    int64::encode(number, &value, &mut one);
                    encoded.extend(one.repeat(count));
                    continue;
                }
            };
            bytes::encode(number, &content, &mut one);
            encoded.extend(one.repeat(count));
        }
        encoded
    }
}
