//! Predicts how a write would change the usage of a prefix.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{encoded_len_varint, key_len};

use super::leaf::Head;
use super::range::KeyRange;
use super::view::View;
use etcd_base::keys::{ALL_KEYS, prefix_end};
use etcd_base::pb::KeyValueFields;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp};

/// Field number of `KeyValue.value`.
const VALUE: u32 = 5;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    pub keys: i64,
    /// Growth of the current records. Replacing a value by one of the same length is no growth.
    pub live_bytes: i64,
    /// The new records of puts, which stay until they are replaced and compacted.
    pub stored_bytes: i64,
}

impl Growth {
    /// Applies an operation to each pair of fields.
    pub fn combine(self, other: Self, operation: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            keys: operation(self.keys, other.keys),
            live_bytes: operation(self.live_bytes, other.live_bytes),
            stored_bytes: operation(self.stored_bytes, other.stored_bytes),
        }
    }

    pub fn plus(self, other: Self) -> Self {
        self.combine(other, i64::saturating_add)
    }
}

impl View {
    pub(crate) fn put_growth(&self, put: &PutRequest) -> Growth {
        self.growth_over(put, self.live_head(&put.key))
    }

    /// The growth of a prefix by a branch of a transaction. A nested transaction counts with the
    /// larger of its branches and without its deletions.
    pub(crate) fn branch_growth(
        &self,
        prefix: &[u8],
        ops: &[RequestOp],
        counts_deletions: bool,
    ) -> Growth {
        let deletions = ops.iter().filter_map(|op| match &op.request {
            Some(Request::RequestDeleteRange(delete)) if counts_deletions => Some(delete),
            _ => None,
        });
        let deleted = intersections(prefix, deletions);
        let deleted: Vec<_> = deleted
            .iter()
            .map(|(start, end)| KeyRange::new(start, end))
            .collect();
        let mut growth = self.growth_by_puts(prefix, ops, &deleted);
        for range in &deleted {
            let usage = self.tree.live_usage(range);
            growth.keys -= usage.keys as i64;
            growth.live_bytes -= usage.live_bytes as i64;
        }
        growth
    }

    fn growth_by_puts(&self, prefix: &[u8], ops: &[RequestOp], deleted: &[KeyRange<'_>]) -> Growth {
        let growths = ops.iter().map(|op| match &op.request {
            Some(Request::RequestPut(put)) if put.key.starts_with(prefix) => {
                let head = self.live_head(&put.key);
                let mut growth = self.growth_over(put, head);
                // The key is counted among the deleted ones, but stays.
                if let Some(head) =
                    head.filter(|_| deleted.iter().any(|range| range.contains(&put.key)))
                {
                    growth.keys += 1;
                    growth.live_bytes += i64::from(head.record_bytes);
                }
                growth
            }
            Some(Request::RequestTxn(nested)) => {
                let [success, failure] = [&nested.success, &nested.failure]
                    .map(|ops| self.growth_by_puts(prefix, ops, deleted));
                success.combine(failure, i64::max)
            }
            _ => Growth::default(),
        });
        growths.fold(Growth::default(), Growth::plus)
    }

    fn growth_over(&self, put: &PutRequest, previous: Option<Head>) -> Growth {
        let value_bytes = match put.value.len() {
            0 => 0,
            length => key_len(VALUE) + encoded_len_varint(length as u64) + length,
        };
        // With the previous revisions and version, so that their longer encodings do not count as
        // growth.
        let others = KeyValueFields {
            key: put.key.clone(),
            create_revision: previous.map_or(self.revision + 1, |head| head.create_revision),
            mod_revision: previous.map_or(self.revision + 1, |head| head.revision.main),
            version: previous.map_or(1, |head| head.version),
            value: Bytes::new(),
            lease: previous.map_or(put.lease, |head| head.lease),
        };
        let previous_bytes = previous.map_or(0, |head| i64::from(head.record_bytes));
        let record_bytes = if put.ignore_value {
            previous_bytes
        } else {
            (others.encoded_len() + value_bytes) as i64
        };
        Growth {
            keys: i64::from(previous.is_none()),
            live_bytes: record_bytes - previous_bytes,
            stored_bytes: record_bytes,
        }
    }

    fn live_head(&self, key: &[u8]) -> Option<Head> {
        self.tree.head(key).filter(|head| !head.is_tombstone())
    }
}

/// The parts of a prefix that deletions cover, as disjoint ranges.
fn intersections<'a>(
    prefix: &[u8],
    deletions: impl Iterator<Item = &'a DeleteRangeRequest>,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    // Sorts the unbounded end last.
    let rank = |end: &[u8]| (end == ALL_KEYS, end.to_vec());
    let limit = rank(&prefix_end(prefix));
    let clipped = deletions.map(|delete| {
        let end = if delete.range_end.is_empty() {
            (false, [&delete.key[..], &[0]].concat())
        } else {
            rank(&delete.range_end)
        };
        (
            (false, prefix.max(&delete.key).to_vec()),
            end.min(limit.clone()),
        )
    });
    let mut clipped: Vec<_> = clipped.collect();
    clipped.sort_unstable();
    let (mut ranges, mut covered) = (Vec::new(), (false, Vec::new()));
    for (start, end) in clipped {
        let start = start.max(covered.clone());
        if start < end {
            covered = end.clone();
            ranges.push((start.1, end.1));
        }
    }
    ranges
}
