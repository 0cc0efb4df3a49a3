//! The response to a read, encoded incrementally while it is sent.
//!
//! A [`PlannedResponse`] is planned from the index, which knows the length of every record, so the
//! length of the response is known before any record is read. It is then written by copying
//! records, as much at a time as there is room for. A response of one gigabyte therefore takes only
//! 16 bytes of memory per pair, however slowly its client reads.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, bool, encode_key, encode_varint, encoded_len_varint, key_len};

use super::MvccError;
use super::read::{Pairs, StateReader, StoredPair, header};
use super::txn;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest};
use etcd_base::types::Revision;
use etcd_storage::store::{Lookup, Values};

/// Field numbers of `RangeResponse.kvs`, `TxnResponse.succeeded`, `TxnResponse.responses` and
/// `ResponseOp.response_range`.
pub(super) const KVS: u32 = 2;
const SUCCEEDED: u32 = 2;
pub(super) const RESPONSES: u32 = 3;
pub(super) const RESPONSE_RANGE: u32 = 1;

/// The encoded response to a range or a read-only transaction, without its header.
pub struct PlannedResponse {
    pub about: ResponseSummary,
    parts: Vec<Part>,
    /// Encoded fields after the last part.
    end: Vec<u8>,
    /// How far it has been written: the index of the part, and of the pair in it.
    next: (usize, usize),
    /// Created when the first pair is written.
    lookup: Option<Lookup>,
}

/// A summary of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseSummary {
    /// The current revision at the time of the read.
    pub revision: i64,
    /// Whether the conditions of a transaction were met.
    pub succeeded: bool,
    /// See [`super::nested_outcomes`].
    pub nested: Vec<bool>,
    /// Number of pairs in each range.
    pub pairs: Vec<usize>,
    /// Number of keys in all ranges, including those omitted because of a limit.
    pub count: i64,
    /// Encoded size without the header.
    pub bytes: usize,
}

/// Encoded fields followed by pairs.
struct Part {
    fields: Vec<u8>,
    pairs: Vec<StoredPair>,
    /// The field number of the pairs.
    field: u32,
    /// The main revision at which the pairs are read.
    at: i64,
    /// Number of records looked up together.
    batch_records: usize,
}

impl Part {
    fn memory(&self) -> u64 {
        (self.fields.capacity() + self.pairs.capacity() * size_of::<StoredPair>()) as u64
    }
}

/// The response to one range while it is being planned.
struct RangePart {
    part: Part,
    end: Vec<u8>,
    /// Encoded size of fields, pairs and end.
    bytes: usize,
    pairs: usize,
    count: i64,
}

impl StateReader<'_> {
    /// Plans the response to a range request.
    pub(super) fn range_response(
        &self,
        request: &RangeRequest,
    ) -> Result<PlannedResponse, MvccError> {
        let range = self.response_part(request)?;
        Ok(PlannedResponse {
            about: ResponseSummary {
                revision: self.revision,
                succeeded: false,
                nested: Vec::new(),
                pairs: vec![range.pairs],
                count: range.count,
                bytes: range.bytes,
            },
            parts: vec![range.part],
            end: range.end,
            next: (0, 0),
            lookup: None,
        })
    }

    /// Plans the response to a read-only transaction.
    pub(super) fn txn_response(
        mut self,
        request: &TxnRequest,
    ) -> Result<PlannedResponse, MvccError> {
        let (succeeded, ranges) = txn::read_only(&self, request)?;
        let mut about = ResponseSummary {
            revision: self.revision,
            succeeded,
            ..ResponseSummary::default()
        };
        let mut parts = Vec::with_capacity(ranges.len());
        // Encoded fields that precede the next pairs.
        let mut fields = Vec::new();
        if succeeded {
            bool::encode(SUCCEEDED, &succeeded, &mut fields);
        }
        about.bytes = fields.len();
        for range in ranges {
            let range = self.response_part(range)?;
            self.memory_max = self.memory_max.saturating_sub(range.part.memory());
            let first = RangeResponse {
                header: header(self.revision),
                ..RangeResponse::default()
            };
            let range_bytes = first.encoded_len() + range.bytes;
            let response_bytes = field_bytes(RESPONSE_RANGE, range_bytes);
            encode_head(RESPONSES, response_bytes, &mut fields);
            encode_head(RESPONSE_RANGE, range_bytes, &mut fields);
            first.encode_raw(&mut fields);
            about.bytes += field_bytes(RESPONSES, response_bytes);
            about.pairs.push(range.pairs);
            about.count += range.count;
            fields.extend_from_slice(&range.part.fields);
            parts.push(Part {
                fields,
                ..range.part
            });
            fields = range.end;
        }
        Ok(PlannedResponse {
            about,
            parts,
            end: fields,
            next: (0, 0),
            lookup: None,
        })
    }

    fn response_part(&self, request: &RangeRequest) -> Result<RangePart, MvccError> {
        let at = self.at(request.revision)?;
        let picked = self.pick(request, at)?;
        let mut part = Part {
            fields: Vec::new(),
            pairs: Vec::new(),
            field: KVS,
            batch_records: self.tree.limits.batch_records,
            at,
        };
        let (pairs, pair_bytes) = match picked.pairs {
            Pairs::Stored(pairs) => {
                let bytes = |pair: &StoredPair| field_bytes(KVS, pair.record_bytes as usize);
                let bytes = pairs.iter().map(bytes).sum();
                part.pairs = pairs;
                (part.pairs.len(), bytes)
            }
            Pairs::Made(pairs) => {
                let bytes = |pair: &KeyValue| field_bytes(KVS, pair.encoded_len());
                let bytes = pairs.iter().map(bytes).sum();
                part.fields.reserve_exact(bytes);
                for pair in &pairs {
                    encode_head(KVS, pair.encoded_len(), &mut part.fields);
                    pair.encode_raw(&mut part.fields);
                }
                (pairs.len(), bytes)
            }
        };
        let count = picked.count as i64;
        let rest = RangeResponse {
            more: picked.more,
            count,
            ..RangeResponse::default()
        };
        let end = rest.encode_to_vec();
        Ok(RangePart {
            part,
            bytes: pair_bytes + end.len(),
            end,
            pairs,
            count,
        })
    }
}

/// An encoded message of any shape that contains pairs.
#[derive(Default)]
pub(super) struct Plan {
    parts: Vec<Part>,
    end: Vec<u8>,
    bytes: usize,
}

impl Plan {
    pub(super) fn of(fields: &impl Message) -> Self {
        let end = fields.encode_to_vec();
        Self {
            parts: Vec::new(),
            bytes: end.len(),
            end,
        }
    }

    /// Appends a field that is a message.
    pub(super) fn nest(&mut self, field: u32, content: Self) {
        encode_head(field, content.bytes, &mut self.end);
        self.bytes += field_bytes(field, content.bytes);
        content.parts.into_iter().for_each(|part| self.push(part));
        self.end.extend(content.end);
    }

    /// Appends the response to a range without its header or, for another field than [`KVS`], only
    /// its records. Returns the memory that this takes.
    pub(super) fn add_range(
        &mut self,
        reader: &StateReader<'_>,
        request: &RangeRequest,
        field: u32,
    ) -> Result<u64, MvccError> {
        let range = reader.response_part(request)?;
        let memory = range.part.memory();
        self.push(Part {
            field,
            ..range.part
        });
        self.bytes += range.bytes;
        match field {
            KVS => self.end = range.end,
            _ => self.bytes -= range.end.len(),
        }
        Ok(memory)
    }

    /// Appends pairs that a write has replaced at main revision `at`.
    pub(super) fn add_pairs(&mut self, pairs: &[StoredPair], field: u32, at: i64) {
        let bytes = |pair: &StoredPair| field_bytes(field, pair.record_bytes as usize);
        self.bytes += pairs.iter().map(bytes).sum::<usize>();
        self.push(Part {
            fields: Vec::new(),
            pairs: pairs.to_vec(),
            field,
            at,
            // The size of a piece limits them.
            batch_records: usize::MAX,
        });
    }

    fn push(&mut self, mut part: Part) {
        part.fields.splice(..0, self.end.drain(..));
        self.parts.push(part);
    }

    pub(super) fn finish(self, about: ResponseSummary) -> PlannedResponse {
        PlannedResponse {
            about: ResponseSummary {
                bytes: self.bytes,
                ..about
            },
            parts: self.parts,
            end: self.end,
            next: (0, 0),
            lookup: None,
        }
    }
}

impl PlannedResponse {
    /// The memory that it holds until it has been written.
    pub fn memory(&self) -> u64 {
        self.parts.iter().map(Part::memory).sum::<u64>() + self.end.capacity() as u64
    }

    /// Number of pairs not written yet.
    pub fn pairs_left(&self) -> usize {
        let parts = self.parts.iter().skip(self.next.0);
        parts.map(|part| part.pairs.len()).sum::<usize>() - self.next.1
    }

    /// If its only pair is in memory and nothing has been written: the whole response as the bytes
    /// before that record, the record itself and the bytes after it. This saves copying the record.
    pub fn around_record(&self, values: &Values) -> Option<[Bytes; 3]> {
        let [part] = &self.parts[..] else {
            return None;
        };
        let [pair] = &part.pairs[..] else {
            return None;
        };
        let record = values.remembered(pair.revision())?;
        let mut before = part.fields.clone();
        encode_head(part.field, record.len(), &mut before);
        let is_whole = before.len() + record.len() + self.end.len() == self.about.bytes;
        is_whole.then(|| [before.into(), record, self.end.clone().into()])
    }

    /// Continues writing until `out` has about `bytes_max` bytes or the end is reached; returns
    /// whether it is. With `in_memory` it also stops before records that must be read from the
    /// database.
    ///
    /// Fails with [`MvccError::Stale`] or [`MvccError::Compacted`] if a compaction has removed a
    /// record in the meantime.
    pub fn write(
        &mut self,
        values: &Values,
        bytes_max: usize,
        in_memory: bool,
        out: &mut Vec<u8>,
    ) -> Result<bool, MvccError> {
        let bytes_before = out.len();
        while let Some(part) = self.parts.get_mut(self.next.0) {
            out.append(&mut part.fields);
            while let Some(rest) = part
                .pairs
                .get(self.next.1..)
                .filter(|rest| !rest.is_empty())
            {
                // Stopping before the limit saves growing the buffer, which would copy it.
                let mut bytes = out.len();
                let fits = |pair: &&StoredPair| {
                    let is_first = bytes == bytes_before && bytes < bytes_max;
                    bytes += field_bytes(part.field, pair.record_bytes as usize);
                    is_first || bytes <= bytes_max
                };
                let some = rest.iter().take(part.batch_records).take_while(fits);
                let revisions: Vec<Revision> = some.map(|pair| pair.revision()).collect();
                if revisions.is_empty() {
                    return Ok(false);
                }
                let pairs = rest[..revisions.len()].iter();
                let pairs = pairs.map(|pair| field_bytes(part.field, pair.record_bytes as usize));
                let bytes = pairs.sum::<usize>() + self.end.len();
                if out.is_empty() && out.capacity() < bytes {
                    // Growing would copy the old buffer, and again for the end.
                    *out = Vec::with_capacity(bytes);
                }
                let lookup = self.lookup.get_or_insert_with(|| values.lookup());
                lookup.only_memory = in_memory;
                let mut sizes = rest.iter().map(|pair| pair.record_bytes as usize);
                let mut as_planned = true;
                let shown = values.visit(&revisions, lookup, |record| {
                    as_planned &= sizes.next() == Some(record.len());
                    encode_head(part.field, record.len(), out);
                    out.extend_from_slice(record);
                })?;
                self.next.1 += shown;
                if !as_planned {
                    return Err(MvccError::Broken {
                        revision: revisions[0],
                        reason: "the length of its record, or of a later one, does not match its row",
                    });
                }
                if shown < revisions.len() {
                    if lookup.only_memory {
                        return Ok(false);
                    }
                    // A compaction has removed the record since the response was planned.
                    return Err(if part.at == self.about.revision {
                        MvccError::Stale
                    } else {
                        MvccError::Compacted
                    });
                }
            }
            self.next = (self.next.0 + 1, 0);
        }
        out.append(&mut self.end);
        Ok(true)
    }
}

fn encode_head(field: u32, content_bytes: usize, out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(content_bytes as u64, out);
}

fn field_bytes(field: u32, content_bytes: usize) -> usize {
    key_len(field) + encoded_len_varint(content_bytes as u64) + content_bytes
}

#[cfg(test)]
impl PlannedResponse {
    /// Writes the whole response, `bytes_max` at a time, with a header that only contains the
    /// revision, and checks that it has the planned length.
    pub(super) fn finish<M: Message + Default>(
        mut self,
        values: &Values,
        bytes_max: usize,
    ) -> Result<M, MvccError> {
        let first = RangeResponse {
            header: header(self.about.revision),
            ..RangeResponse::default()
        };
        let mut whole = first.encode_to_vec();
        let planned = whole.len() + self.about.bytes;
        let mut piece = Vec::new();
        while !self.write(values, bytes_max, false, &mut piece)? {
            assert!(!piece.is_empty(), "an empty piece");
            whole.append(&mut piece);
        }
        whole.append(&mut piece);
        assert_eq!(whole.len(), planned);
        Ok(M::decode(&whole[..]).unwrap())
    }
}
