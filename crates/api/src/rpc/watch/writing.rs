//! Writes a delivery of events as responses. A large one is written in pieces, so that a stream
//! holds no copy of it.

use bytes::BufMut;
use prost::encoding::{bool, int64, message};

use etcd_base::pb::etcdserverpb::ResponseHeader;
use etcd_core::watch::Events;
use etcd_http::grpc::Outgoing;

/// Field numbers of `WatchResponse`.
const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const FRAGMENT: u32 = 7;
/// Size of a `fragment` field that is set.
const FRAGMENT_BYTES: usize = 2;

pub(super) struct Writing {
    header: ResponseHeader,
    /// The fields of the current response before its events. Consecutive parts usually share the
    /// first `header_bytes`.
    head: Vec<u8>,
    header_bytes: usize,
    events: Events,
    /// The part of the next response, and its first share.
    part: usize,
    part_start: usize,
    /// The next share to write, and how much of it is written.
    share: usize,
    offset: usize,
    /// The share after the current response.
    response_end: usize,
}

impl Writing {
    pub(super) fn new(header: ResponseHeader, events: Events) -> Self {
        Self {
            header,
            head: Vec::with_capacity(64),
            header_bytes: 0,
            events,
            part: 0,
            part_start: 0,
            share: 0,
            offset: 0,
            response_end: 0,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.part >= self.events.parts.len() && self.share == self.response_end
    }

    fn field(&self, share: usize) -> &[u8] {
        &self.events.fields[self.events.shares[share] as usize]
    }

    /// Continues the current response, or begins the next. It is a fragment if its part exceeds
    /// `bytes_max` and the client supports that. Returns the number of events in the response that
    /// it has begun.
    pub(super) fn write_some(&mut self, out: &mut Outgoing, bytes_max: usize) -> usize {
        if self.share < self.response_end {
            self.offset += out.append(&self.field(self.share)[self.offset..]);
            if self.offset == self.field(self.share).len() {
                (self.share, self.offset) = (self.share + 1, 0);
            }
            return 0;
        }
        let Some(&part) = self.events.parts.get(self.part) else {
            return 0;
        };
        self.set_head(part.revision, part.watch_id);
        let part_end = self.part_start + part.events as usize;
        let size = |end| {
            (self.share..end)
                .map(|at| self.field(at).len())
                .sum::<usize>()
        };
        let is_split = part.fragment
            && (self.share > self.part_start || self.head.len() + size(part_end) >= bytes_max);
        let end = if is_split {
            self.fragment_end(part_end, bytes_max)
        } else {
            part_end
        };
        let (shares, events_bytes) = (self.share..end, size(end));
        if end == part_end {
            (self.part, self.part_start) = (self.part + 1, end);
        } else {
            bool::encode(FRAGMENT, &true, &mut self.head);
        }
        self.response_end = end;
        let length = self.head.len() + events_bytes;
        if out.begin(length) {
            out.append(&self.head);
        } else {
            out.encoded(length, |buffer| {
                buffer.put_slice(&self.head);
                shares
                    .clone()
                    .for_each(|at| buffer.put_slice(self.field(at)));
            });
            self.share = end;
        }
        shares.len()
    }

    fn set_head(&mut self, revision: i64, watch_id: i64) {
        if self.header_bytes == 0 || self.header.revision != revision {
            self.header.revision = revision;
            self.head.clear();
            message::encode(HEADER, &self.header, &mut self.head);
            self.header_bytes = self.head.len();
        }
        self.head.truncate(self.header_bytes);
        if watch_id != 0 {
            int64::encode(WATCH_ID, &watch_id, &mut self.head);
        }
    }

    /// A fragment has at least one event.
    fn fragment_end(&self, part_end: usize, bytes_max: usize) -> usize {
        let mut bytes = self.head.len() + FRAGMENT_BYTES;
        let exceeds = |at: &usize| {
            bytes += self.field(*at).len();
            *at > self.share && bytes >= bytes_max
        };
        (self.share..part_end).find(exceeds).unwrap_or(part_end)
    }
}
