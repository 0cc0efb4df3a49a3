//! Messages from the hub to a stream, and the encoding of events.
//!
//! An event is encoded as a complete `events` field of a watch response, around the stored record.
//! A delivery holds a shared list of such fields and, for each watcher, indices into it, so fan-out
//! copies no event. A part has whole main revisions of one watcher.

use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{WireType, decode_varint, encode_key, encode_varint, encoded_len_varint};

use crate::auth::AuthError;
use etcd_base::pb::EventType;
use etcd_base::types::Revision;
use etcd_storage::store::{RevisionRow, StoreError, Values};

/// Field numbers of `WatchResponse.events`, and of `Event` and `KeyValue`.
const EVENTS: u32 = 11;
const EVENT_TYPE: u32 = 1;
const EVENT_KV: u32 = 2;
const EVENT_PREV_KV: u32 = 3;
const KV_KEY: u32 = 1;
const KV_MOD_REVISION: u32 = 3;

/// A message for the client of a stream. Revisions are those of the response's header.
#[derive(Clone, Debug, PartialEq)]
pub enum Delivery {
    /// A watcher was created.
    Created {
        watch_id: i64,
        /// The current revision.
        revision: i64,
    },
    /// A watcher could not be created.
    Refused {
        rejection: WatchRejected,
        /// The current revision.
        revision: i64,
    },
    /// A watcher was cancelled by request.
    Canceled {
        watch_id: i64,
        /// The current revision.
        revision: i64,
    },
    /// A watcher ended because changes it had not received yet were compacted.
    Compacted {
        watch_id: i64,
        compact_revision: i64,
    },
    /// A watcher ended because the value of a change it had not received yet is corrupt on this
    /// member's disk.
    Damaged {
        watch_id: i64,
        /// The revision of the change.
        revision: Revision,
        /// The changed key.
        key: Bytes,
    },
    /// A watcher ended because it lost its permission. Others of the stream continue.
    Denied { watch_id: i64 },
    /// All watchers of the stream ended because they lost their permission.
    AllDenied,
    /// All watchers of the stream ended because their client has not logged in since authentication
    /// was enabled, or since its user's password has changed.
    LoginRequired,
    /// All watchers of the stream have received everything up to `revision`.
    Progress { revision: i64 },
    /// Changes; a watcher without any has received everything up to the revision.
    Events(Events),
}

/// Why a watcher was not created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchRejected {
    /// The start revision is below all others.
    Compacted,
    EmptyRange,
    DuplicateId,
    Forbidden(AuthError),
}

/// Changes for some watchers of one stream, in parts that are sent as separate responses.
#[derive(Clone, Debug, PartialEq)]
pub struct Events {
    /// The highest [`Part::revision`].
    pub revision: i64,
    /// Encoded events, shared with other streams. Each is a complete `events` field of a response.
    pub fields: Arc<[Bytes]>,
    /// Indices into `fields` for all watchers, one after the other.
    pub shares: Vec<u32>,
    /// How `shares` is divided among the watchers.
    pub parts: Vec<Part>,
    /// What `fields` still lack, by ascending field; see [`complete`]. Empty if this stream needs
    /// none of it.
    pub unread: Vec<UnreadPrevious>,
}

/// The previous pair of an event, which the hub has not waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnreadPrevious {
    pub(super) field: u32,
    pub(super) revision: Revision,
    pub(super) record_bytes: u32,
}

/// Reads the previous pairs that some fields lack, and adds them, except those that are compacted
/// or corrupt.
pub fn complete(
    fields: &mut [Bytes],
    unread: &[UnreadPrevious],
    values: &Values,
) -> Result<(), StoreError> {
    for unread in unread {
        let previous = match values.records(&[unread.revision], false) {
            Err(StoreError::DamagedRecord { .. }) => None,
            records => records?.pop().flatten(),
        };
        if let Some(previous) = previous {
            let field = &mut fields[unread.field as usize];
            *field = with_previous(field, &previous);
        }
    }
    Ok(())
}

fn with_previous(field: &[u8], previous: &[u8]) -> Bytes {
    let mut event = &field[1..];
    // The length, which this module has written.
    let _ = decode_varint(&mut event);
    let event_bytes = event.len() + field_bytes(previous.len());
    let mut out = BytesMut::with_capacity(field_bytes(event_bytes));
    encode_head(EVENTS, event_bytes, &mut out);
    out.put_slice(event);
    encode_head(EVENT_PREV_KV, previous.len(), &mut out);
    out.put_slice(previous);
    out.freeze()
}

/// Whole revisions of one watcher in [`Events`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    pub watch_id: i64,
    /// Whether its client accepts fragmented responses.
    pub fragment: bool,
    /// Number of its events in [`Events::shares`].
    pub events: u32,
    /// The main revision of its first event, if it has any.
    pub first_revision: i64,
    /// The revision in the header of its response. With this part, the watcher has all its events
    /// up to there.
    pub revision: i64,
}

/// The events of one call to `deliver`, for all streams.
pub(super) struct EventBatch<'a> {
    fields: &'a [Bytes],
    unread: &'a [UnreadPrevious],
    bytes: usize,
    /// The position of each field among those of one stream. All `None` between calls.
    positions: &'a mut Vec<Option<u32>>,
    /// The latest narrowed list, with the fields in it. Streams of the same range get the same.
    latest: Option<(Vec<usize>, Weak<[Bytes]>)>,
}

impl<'a> EventBatch<'a> {
    pub(super) fn new(
        fields: &'a [Bytes],
        unread: &'a [UnreadPrevious],
        positions: &'a mut Vec<Option<u32>>,
    ) -> Self {
        positions.resize(fields.len(), None);
        let unread_bytes = unread.iter().map(|it| it.record_bytes as usize);
        let bytes = fields.iter().map(retained_bytes).chain(unread_bytes).sum();
        Self {
            fields,
            unread,
            bytes,
            positions,
            latest: None,
        }
    }

    /// Gives a stream a list of its own fields, unless they are half of the batch, and records the
    /// previous pairs that it waits for.
    pub(super) fn narrow(&mut self, events: &mut Events) {
        if self.fields.len() == 1 {
            events.unread = self.unread.to_vec();
            return;
        }
        let (mut own, mut unread, mut bytes) = (Vec::new(), Vec::new(), 0);
        for &share in &events.shares {
            self.positions[share as usize].get_or_insert_with(|| {
                let field = own.len() as u32;
                own.push(share as usize);
                bytes += retained_bytes(&self.fields[share as usize]);
                if let Ok(at) = self.unread.binary_search_by_key(&share, |it| it.field) {
                    bytes += self.unread[at].record_bytes as usize;
                    unread.push(UnreadPrevious {
                        field,
                        ..self.unread[at]
                    });
                }
                field
            });
        }
        if 2 * bytes < self.bytes {
            for share in &mut events.shares {
                *share = self.positions[*share as usize].unwrap_or_default();
            }
            let latest = self.latest.as_ref().filter(|it| it.0 == own);
            events.fields = latest.and_then(|it| it.1.upgrade()).unwrap_or_else(|| {
                let fields: Arc<[Bytes]> = own.iter().map(|at| self.fields[*at].clone()).collect();
                self.latest = Some((own.clone(), Arc::downgrade(&fields)));
                fields
            });
            events.unread = unread;
        } else if !unread.is_empty() {
            // Streams with the same list share the reads.
            events.unread = self.unread.to_vec();
        }
        own.into_iter().for_each(|at| self.positions[at] = None);
    }
}

fn retained_bytes(field: &Bytes) -> usize {
    size_of::<Bytes>() + field.len()
}

impl Events {
    /// Every part with its encoded events.
    pub fn parts(&self) -> impl Iterator<Item = (Part, impl ExactSizeIterator<Item = &Bytes>)> {
        let mut at = 0;
        self.parts.iter().map(move |part| {
            let share = at..at + part.events as usize;
            at = share.end;
            (
                *part,
                self.shares[share]
                    .iter()
                    .map(|field| &self.fields[*field as usize]),
            )
        })
    }
}

impl Delivery {
    /// Approximate memory that no other stream shares.
    pub fn own_bytes(&self) -> usize {
        match self {
            Self::Events(events) if Arc::strong_count(&events.fields) == 1 => {
                self.index_bytes() + size_of_val(&*events.fields)
            }
            _ => self.index_bytes(),
        }
    }

    fn index_bytes(&self) -> usize {
        let Self::Events(events) = self else {
            return size_of::<Self>();
        };
        size_of::<Self>()
            + events.parts.capacity() * size_of::<Part>()
            + events.shares.capacity() * size_of::<u32>()
            + size_of_val(events.unread.as_slice())
    }

    /// Approximate memory used while the delivery is queued.
    pub fn bytes(&self) -> usize {
        let Self::Events(events) = self else {
            return self.index_bytes();
        };
        let unread_bytes = events.unread.iter().map(|it| it.record_bytes as usize);
        self.index_bytes()
            + events
                .fields
                .iter()
                .map(retained_bytes)
                .chain(unread_bytes)
                .sum::<usize>()
    }

    /// Whether [`super::Hub::evict`] can evict it.
    pub fn is_evictable(&self) -> bool {
        matches!(self, Self::Events(_) | Self::Progress { .. })
    }

    pub fn events(&self) -> usize {
        if let Self::Events(events) = self {
            events.shares.len()
        } else {
            0
        }
    }
}

/// Encodes an event as a field of a watch response. `record` is the stored pair; the event of a
/// deletion only has the key and revision.
pub(super) fn encode_event(row: &RevisionRow, record: &[u8], prev: Option<&[u8]>) -> Vec<u8> {
    let main_revision = row.revision.main as u64;
    let kv_bytes = if row.tombstone {
        field_bytes(row.key.len()) + 1 + encoded_len_varint(main_revision)
    } else {
        record.len()
    };
    let event_bytes = if row.tombstone { 2 } else { 0 }
        + field_bytes(kv_bytes)
        + prev.map_or(0, |prev| field_bytes(prev.len()));

    let mut out = Vec::with_capacity(field_bytes(event_bytes));
    encode_head(EVENTS, event_bytes, &mut out);
    if row.tombstone {
        encode_key(EVENT_TYPE, WireType::Varint, &mut out);
        encode_varint(EventType::Delete as u64, &mut out);
        encode_head(EVENT_KV, kv_bytes, &mut out);
        encode_head(KV_KEY, row.key.len(), &mut out);
        out.put_slice(&row.key);
        encode_key(KV_MOD_REVISION, WireType::Varint, &mut out);
        encode_varint(main_revision, &mut out);
    } else {
        encode_head(EVENT_KV, kv_bytes, &mut out);
        out.put_slice(record);
    }
    if let Some(prev) = prev {
        encode_head(EVENT_PREV_KV, prev.len(), &mut out);
        out.put_slice(prev);
    }
    out
}

fn encode_head(field: u32, content_bytes: usize, out: &mut impl BufMut) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(content_bytes as u64, out);
}

/// Size of a length-delimited field with a one-byte tag.
fn field_bytes(content: usize) -> usize {
    1 + encoded_len_varint(content as u64) + content
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use etcd_base::pb::KeyValueFields;
    use etcd_base::pb::etcdserverpb::WatchResponse;

    fn row(main: i64, tombstone: bool) -> RevisionRow {
        RevisionRow {
            revision: Revision::new(main, 0),
            tombstone,
            key: "k".into(),
            create_revision: main,
            version: 1,
            lease: 0,
            record_bytes: 0,
        }
    }

    #[test]
    fn an_encoded_event_is_a_field_of_a_response() {
        let pair = KeyValueFields {
            key: "k".into(),
            mod_revision: 900,
            value: vec![7; 300].into(),
            ..Default::default()
        };
        let record = pair.encode_to_vec();
        let put = encode_event(&row(900, false), &record, None);
        let gone = encode_event(&row(901, true), &[], Some(&record));
        assert_eq!(put.len(), field_bytes(field_bytes(record.len())));
        let bare = encode_event(&row(901, true), &[], None);
        assert_eq!(with_previous(&bare, &record), gone);

        let response = WatchResponse::decode(&[put, gone].concat()[..]).unwrap();
        let [put, gone] = response.events.try_into().unwrap();
        assert_eq!(put.fields().r#type(), EventType::Put);
        assert_eq!(put.fields().kv.unwrap().encoded(), record);
        assert_eq!(put.fields().prev_kv, None);
        assert_eq!(gone.fields().r#type(), EventType::Delete);
        let key_and_revision = KeyValueFields {
            key: "k".into(),
            mod_revision: 901,
            ..Default::default()
        };
        assert_eq!(gone.fields().kv.unwrap().fields(), key_and_revision);
        assert_eq!(gone.fields().prev_kv.unwrap().encoded(), record);
    }

    #[test]
    fn a_stream_with_few_events_of_a_batch_retains_and_awaits_only_its_own() {
        let unread = |field, main| UnreadPrevious {
            field,
            revision: Revision::new(main, 0),
            record_bytes: 1,
        };
        let all = Vec::from_iter((1..100).map(|field| unread(field, field.into())));
        let awaited = |shares: Vec<u32>| {
            let fields = (0..100).map(|number| Bytes::from(vec![number])).collect();
            let mut events = Events {
                revision: 1,
                fields,
                shares,
                parts: Vec::new(),
                unread: Vec::new(),
            };
            EventBatch::new(&events.fields.clone(), &all, &mut Vec::new()).narrow(&mut events);
            assert!(events.fields.len() <= 2 * events.shares.len());
            let sent = events
                .shares
                .iter()
                .map(|at| events.fields[*at as usize][0]);
            (sent.collect::<Vec<_>>(), events.unread)
        };
        assert_eq!(awaited(vec![0]), (vec![0], vec![]));
        assert_eq!(
            awaited(vec![70, 0, 5]),
            (vec![70, 0, 5], vec![unread(0, 70), unread(2, 5)])
        );
        assert_eq!(awaited((0..51).collect()).1, all);
    }
}
