//! Events of one response, encoded once for all watchers.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int64};

use etcd_base::pb::etcdserverpb::WatchResponse;
use etcd_base::pb::{Event, KeyValue};
use etcd_http::grpc::Outgoing;

/// Field numbers of `WatchResponse`.
const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const FRAGMENT: u32 = 7;
const EVENTS: u32 = 11;

/// Responses that are larger are split for watchers that support it, as by the server.
const RESPONSE_BYTES_MAX: usize = 2 << 20;

pub(super) struct Batch {
    /// The header as a field of every response.
    header_field: Bytes,
    changes: Vec<Change>,
    /// Memory for it all.
    pub(super) bytes: usize,
}

struct Change {
    revision: i64,
    /// The event as a field of a response, with and without the pair before it.
    whole: Bytes,
    plain: Bytes,
}

/// What a watcher wants to know.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EventFilter {
    pub(super) watch_id: i64,
    /// The first revision.
    pub(super) next: i64,
    pub(super) previous_pair: bool,
    pub(super) fragments: bool,
}

impl Batch {
    /// `None` if the response has no events. Keys lose the first `prefix_bytes`.
    pub(super) fn new(response: WatchResponse, prefix_bytes: usize) -> Option<Self> {
        let header = response.header.unwrap_or_default();
        let change = |event: Event| change(event, prefix_bytes);
        let changes: Vec<_> = response.events.into_iter().map(change).collect();
        let bytes = changes.iter().map(Change::bytes).sum();
        (!changes.is_empty()).then(|| Self {
            header_field: field(HEADER, &header),
            changes,
            bytes,
        })
    }

    /// The revision of its first event.
    pub(super) fn first(&self) -> i64 {
        self.changes.first().map_or(0, |change| change.revision)
    }

    /// The revision of its last event. All events of a revision are in the same batch.
    pub(super) fn last(&self) -> i64 {
        self.changes.last().map_or(0, |change| change.revision)
    }

    pub(super) fn events(&self) -> usize {
        self.changes.len()
    }
}

/// A watcher's position in a batch. A large response is written in pieces, so that a stalled stream
/// holds no copy of it.
pub(super) struct Writing {
    batch: Arc<Batch>,
    filter: EventFilter,
    /// The next change, how much of it is written, and the change after the current response.
    change: usize,
    offset: usize,
    response_end: usize,
}

impl Writing {
    pub(super) fn new(batch: Arc<Batch>, filter: EventFilter) -> Self {
        let change = batch
            .changes
            .partition_point(|it| it.revision < filter.next);
        Self {
            batch,
            filter,
            change,
            offset: 0,
            response_end: change,
        }
    }

    fn event(&self, change: usize) -> &[u8] {
        let change = &self.batch.changes[change];
        if self.filter.previous_pair {
            &change.whole
        } else {
            &change.plain
        }
    }

    /// Writes a response or a piece of one; false if none is left.
    pub(super) fn write_some(&mut self, out: &mut Outgoing) -> bool {
        if self.change < self.response_end {
            self.offset += out.append(&self.event(self.change)[self.offset..]);
            if self.offset == self.event(self.change).len() {
                (self.change, self.offset) = (self.change + 1, 0);
            }
        } else if self.change < self.batch.events() {
            self.begin_response(out);
        }
        self.change < self.batch.events()
    }

    fn begin_response(&mut self, out: &mut Outgoing) {
        let (mut head, all) = (self.batch.header_field.to_vec(), self.batch.events());
        let mut bytes = head.len();
        let exceeds = |at: &usize| {
            bytes += self.event(*at).len();
            self.filter.fragments && *at > self.change && bytes >= RESPONSE_BYTES_MAX
        };
        self.response_end = (self.change..all).find(exceeds).unwrap_or(all);
        if self.filter.watch_id != 0 {
            int64::encode(WATCH_ID, &self.filter.watch_id, &mut head);
        }
        if self.response_end < all {
            prost::encoding::bool::encode(FRAGMENT, &true, &mut head);
        }
        let events = || (self.change..self.response_end).map(|at| self.event(at));
        let length = head.len() + events().map(<[u8]>::len).sum::<usize>();
        if out.begin(length) {
            out.append(&head);
        } else {
            out.encoded(length, |buffer| {
                buffer.put_slice(&head);
                events().for_each(|event| buffer.put_slice(event));
            });
            self.change = self.response_end;
        }
    }
}

impl Change {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.whole.len() + self.plain.len()
    }
}

fn change(event: Event, prefix_bytes: usize) -> Change {
    let mut event = event.into_fields();
    let without_prefix = |pair: KeyValue| {
        let mut pair = pair.into_fields();
        pair.key = pair.key.slice(prefix_bytes.min(pair.key.len())..);
        KeyValue::from(pair)
    };
    if prefix_bytes > 0 {
        event.kv = event.kv.map(without_prefix);
        event.prev_kv = event.prev_kv.map(without_prefix);
    }
    let pair = event.kv.as_ref().map(KeyValue::fields).unwrap_or_default();
    let whole = field(EVENTS, &event);
    let plain = match event.prev_kv.take() {
        Some(_) => field(EVENTS, &event),
        None => whole.clone(),
    };
    Change {
        revision: pair.mod_revision,
        whole,
        plain,
    }
}

/// A message as a field of another.
fn field(number: u32, message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut field = BytesMut::with_capacity(1 + encoded_len_varint(length as u64) + length);
    encode_key(number, WireType::LengthDelimited, &mut field);
    encode_varint(length as u64, &mut field);
    message.encode_raw(&mut field);
    field.freeze()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use etcd_base::pb::etcdserverpb::ResponseHeader;
    use etcd_base::pb::{EventFields, KeyValueFields};
    use etcd_http::grpc::FRAME_HEAD_BYTES;
    use etcd_platform::metrics;

    fn event(revision: i64, key: &str, value: &[u8], is_delete: bool) -> Event {
        let pair = |mod_revision| {
            KeyValue::from(KeyValueFields {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::copy_from_slice(value),
                mod_revision,
                ..Default::default()
            })
        };
        Event::from(EventFields {
            r#type: i32::from(is_delete),
            kv: Some(pair(revision)),
            prev_kv: Some(pair(revision - 1)),
        })
    }

    /// A response with puts of these revisions and this size.
    pub(in super::super) fn puts(revisions: &[i64], value_bytes: usize) -> WatchResponse {
        let value = vec![0; value_bytes];
        let events = revisions
            .iter()
            .map(|at| event(*at, "team/a", &value, false));
        WatchResponse {
            header: Some(ResponseHeader {
                revision: *revisions.last().unwrap(),
                ..Default::default()
            }),
            events: events.collect(),
            ..Default::default()
        }
    }

    /// What a watcher receives.
    pub(in super::super) fn written(batch: &Arc<Batch>, filter: EventFilter) -> Vec<WatchResponse> {
        let method = metrics::global().grpc.method("/etcdserverpb.Watch/Watch");
        let mut out = Outgoing::new(false, method.unwrap());
        let mut writing = Writing::new(batch.clone(), filter);
        while writing.write_some(&mut out) {}
        let mut bytes = out.take().unwrap_or_default();
        let mut responses = Vec::new();
        while !bytes.is_empty() {
            let head = bytes.split_to(FRAME_HEAD_BYTES);
            let length = u32::from_be_bytes(head[1..].try_into().unwrap());
            let message = bytes.split_to(length as usize);
            responses.push(WatchResponse::decode(message).unwrap());
        }
        responses
    }

    #[test]
    fn each_watcher_gets_what_it_asked_for() {
        let mut response = puts(&[5, 6], 1);
        response.events.push(event(7, "team/a", b"", true));
        let batch = Arc::new(Batch::new(response, "team/".len()).unwrap());
        assert_eq!(batch.last(), 7);
        let revisions = |filter| {
            let responses = written(&batch, filter);
            let events = responses.into_iter().flat_map(|response| response.events);
            let revision = |event: Event| {
                let event = event.into_fields();
                let pair = event.kv.unwrap().into_fields();
                assert_eq!(pair.key, "a");
                (pair.mod_revision, event.prev_kv.is_some())
            };
            events.map(revision).collect::<Vec<_>>()
        };
        let all = EventFilter {
            watch_id: 3,
            ..Default::default()
        };
        assert_eq!(revisions(all), [(5, false), (6, false), (7, false)]);
        let later = EventFilter {
            next: 6,
            previous_pair: true,
            ..all
        };
        assert_eq!(revisions(later), [(6, true), (7, true)]);
        assert_eq!(written(&batch, all)[0].watch_id, 3);
        let future = EventFilter { next: 8, ..all };
        assert_eq!(written(&batch, future), []);
    }

    #[test]
    fn large_responses_are_fragmented_on_request() {
        let batch = Arc::new(Batch::new(puts(&[2, 3, 4], 900 << 10), 0).unwrap());
        let parts = |fragments| {
            let filter = EventFilter {
                fragments,
                ..Default::default()
            };
            let responses = written(&batch, filter).into_iter();
            let part = |response: WatchResponse| (response.events.len(), response.fragment);
            responses.map(part).collect::<Vec<_>>()
        };
        assert_eq!(parts(false), [(3, false)]);
        assert_eq!(parts(true), [(2, true), (1, false)]);
    }
}
