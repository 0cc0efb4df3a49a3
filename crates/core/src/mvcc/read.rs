//! Reads from the index and the records it refers to, at any revision not yet compacted.
//!
//! A range is read in two phases. *Picking* selects, filters and orders the pairs from the index,
//! and reads the database only for what that lacks: the metadata of deleted keys, the leases of
//! older revisions, and values to sort by. The records of the picked pairs are read afterwards, in
//! batches. The size of a response is thus known before its values are read.
//!
//! Views and writes share this code. A write also sees its own changes, whose records are nowhere
//! else yet.
//!
//! A missing record is always an error, never a missing key: [`MvccError::Stale`] or
//! [`MvccError::Compacted`] for a view that a compaction has overtaken, and [`MvccError::Broken`]
//! in a write.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;

use super::MvccError;
use super::keys::KeyRef;
use super::leaf::Found;
use super::range::KeyRange;
use super::record::{KeysOnly, fields};
use super::tree::Tree;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_base::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use etcd_base::types::Revision;
use etcd_storage::store::{Change, Values};

/// The size of the records that are read together, not counting the last one.
pub(super) const BATCH_BYTES: u64 = 1 << 20;

/// The memory of a pair that is being sorted, in a list that grows by doubling.
pub(super) const ITEM_BYTES: u64 = 192;

/// The memory of a pair without its value, which is copied once more into the response.
pub(super) const fn keys_only_bytes(key_bytes: usize) -> u64 {
    2 * key_bytes as u64 + 80
}

/// Splits a list into parts whose records are read together.
pub(super) fn batches<T>(
    items: &[T],
    record_bytes: impl Fn(&T) -> u32,
) -> impl Iterator<Item = &[T]> {
    let mut bytes = 0;
    items.split_inclusive(move |item| {
        bytes += u64::from(record_bytes(item));
        let is_full = bytes >= BATCH_BYTES;
        if is_full {
            bytes = 0;
        }
        is_full
    })
}

/// The state to read: that of a view, or of a write in progress.
pub(super) struct StateReader<'a> {
    pub(super) tree: &'a Tree,
    pub(super) values: &'a Values,
    /// In a write, its changes so far, whose records exist only here.
    pub(super) own: Option<&'a [Change]>,
    /// The current revision; in a write that has made changes, the new one.
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    /// Whether the caller still waits for the response.
    pub(super) wanted: &'a dyn Fn() -> bool,
    /// A range that would hold more memory fails with [`MvccError::TooLarge`].
    pub(super) memory_max: u64,
}

/// For reads that are never cancelled.
pub(super) const ALWAYS: &dyn Fn() -> bool = &|| true;

/// A response header with only the revision; the RPC layer adds the rest.
pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// The pairs selected by a range request.
pub(super) struct Picked {
    pub(super) pairs: Pairs,
    /// Number of keys in the range, including those omitted because of a limit.
    pub(super) count: u64,
    pub(super) more: bool,
}

impl Picked {
    /// The size of the pairs.
    pub(super) fn record_bytes(&self) -> u64 {
        match &self.pairs {
            Pairs::Stored(pairs) => pairs.iter().map(|pair| u64::from(pair.record_bytes)).sum(),
            Pairs::Made(pairs) => pairs.iter().map(|pair| pair.encoded_len() as u64).sum(),
        }
    }
}

/// Pairs in the requested order.
pub(super) enum Pairs {
    /// Pairs to be copied from their stored records.
    Stored(Vec<StoredPair>),
    /// Pairs without values.
    Made(Vec<KeyValue>),
}

/// The revision and length of a stored pair.
#[derive(Clone, Copy)]
pub(super) struct StoredPair {
    main: i64,
    sub: u32,
    pub(super) record_bytes: u32,
}

impl StoredPair {
    pub(super) fn new(found: &Found<'_>) -> Self {
        Self {
            main: found.revision.main,
            // The index does not store more.
            sub: found.revision.sub as u32,
            record_bytes: found.record_bytes,
        }
    }

    pub(super) fn revision(self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }
}

/// A pair to be filtered or sorted, or sent without its value.
struct Item<'a> {
    key: KeyRef<'a>,
    stored: StoredPair,
    create_revision: i64,
    version: i64,
    lease: i64,
    /// Whether the index lacks one of these three numbers that the request needs.
    lacks_metadata: bool,
    /// Position in key order.
    place: u64,
    /// The number to sort by.
    rank: i64,
    /// The value to sort by.
    value: Bytes,
}

impl<'a> StateReader<'a> {
    /// Called before memory is used, with all that the range will then hold.
    fn afford(&self, bytes: u64) -> Result<(), MvccError> {
        if bytes > self.memory_max {
            return Err(MvccError::TooLarge);
        }
        Ok(())
    }

    /// The main revision selected by a request's `revision`.
    pub(super) fn at(&self, revision: i64) -> Result<i64, MvccError> {
        let at = match revision {
            at if at > self.revision => return Err(MvccError::FutureRevision),
            at if at <= 0 => self.revision,
            at => at,
        };
        if at < self.compact_revision {
            return Err(MvccError::Compacted);
        }
        Ok(at)
    }

    /// A key's pair at a main revision.
    pub(super) fn pair(&self, key: &[u8], at: i64) -> Result<Option<KeyValue>, MvccError> {
        let found = self.tree.get(key, at).map(|found| found.revision);
        let record = found
            .map(|revision| self.record(revision, at))
            .transpose()?;
        Ok(record.map(KeyValue::from_encoded))
    }

    /// Runs a range request.
    pub(super) fn range(&self, request: &RangeRequest) -> Result<RangeResponse, MvccError> {
        let at = self.at(request.revision)?;
        self.response(self.pick(request, at)?, at)
    }

    /// Reads the records of pairs that were picked at main revision `at`.
    pub(super) fn response(&self, picked: Picked, at: i64) -> Result<RangeResponse, MvccError> {
        self.afford(picked.record_bytes())?;
        let kvs = match picked.pairs {
            Pairs::Stored(pairs) => {
                let revisions: Vec<_> = pairs.iter().map(|pair| pair.revision()).collect();
                let records = self.records(&revisions, at)?.into_iter();
                records.map(KeyValue::from_encoded).collect()
            }
            Pairs::Made(pairs) => pairs,
        };
        Ok(RangeResponse {
            header: header(self.revision),
            kvs,
            more: picked.more,
            count: picked.count as i64,
        })
    }

    /// Finds the pairs of a range request. Uses only the index, except for what it lacks.
    pub(super) fn pick(&self, request: &RangeRequest, at: i64) -> Result<Picked, MvccError> {
        let range = KeyRange::new(&request.key, &request.range_end);
        if range.is_point() && !request.count_only && !request.keys_only && !has_filters(request) {
            let found = self.tree.get(range.start, at);
            return Ok(Picked {
                count: u64::from(found.is_some()),
                pairs: Pairs::Stored(found.iter().map(StoredPair::new).collect()),
                more: false,
            });
        }
        self.pick_among(request, at, self.tree.count(&range, at))
    }

    /// Like [`Self::range`], but may stop counting one key after the limit: at a past revision, a
    /// count visits every changed leaf.
    pub(super) fn range_part(&self, request: &RangeRequest) -> Result<RangeResponse, MvccError> {
        if request.count_only || request.sort_order() == SortOrder::Descend {
            return self.range(request);
        }
        let at = self.at(request.revision)?;
        let range = KeyRange::new(&request.key, &request.range_end);
        let mut count = 0;
        self.walk(&range, at, (0, limit(request).saturating_add(1)), |_| {
            count += 1;
            Ok(())
        })?;
        self.response(self.pick_among(request, at, count)?, at)
    }

    fn pick_among(&self, request: &RangeRequest, at: i64, count: u64) -> Result<Picked, MvccError> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let (pairs, more) = if request.count_only {
            (Pairs::Made(Vec::new()), false)
        } else if !has_filters(request) && request.sort_target() == SortTarget::Key {
            self.in_key_order(request, &range, at, count)?
        } else {
            self.arranged(request, &range, at)?
        };
        Ok(Picked { pairs, count, more })
    }

    /// Pairs in ascending or descending key order.
    fn in_key_order(
        &self,
        request: &RangeRequest,
        range: &KeyRange<'_>,
        at: i64,
        count: u64,
    ) -> Result<(Pairs, bool), MvccError> {
        let take = limit(request);
        let left = count.saturating_sub(take as u64);
        let reverse = request.sort_order() == SortOrder::Descend;
        let skip = if reverse { left } else { 0 };
        let pairs = if request.keys_only {
            let (mut pairs, mut held) = (Vec::new(), 0);
            self.items(range, at, (skip, take), true, |items| {
                self.number(items, at)?;
                self.keys_only(items, &mut pairs, &mut held)?;
                items.clear();
                Ok(())
            })?;
            if reverse {
                pairs.reverse();
            }
            Pairs::Made(pairs)
        } else {
            self.afford((count - left) * size_of::<StoredPair>() as u64)?;
            let mut pairs = Vec::with_capacity((count - left) as usize);
            self.walk(range, at, (skip, take), |found| {
                pairs.push(StoredPair::new(&found));
                Ok(())
            })?;
            if reverse {
                pairs.reverse();
            }
            Pairs::Stored(pairs)
        };
        Ok((pairs, left > 0))
    }

    /// Filtered or sorted pairs.
    fn arranged(
        &self,
        request: &RangeRequest,
        range: &KeyRange<'_>,
        at: i64,
    ) -> Result<(Pairs, bool), MvccError> {
        let limit = limit(request);
        // As in etcd, without a sort order the limit is applied before sorting.
        let unsorted = request.sort_order() == SortOrder::None && !has_filters(request);
        let take = if unsorted {
            limit.saturating_add(1)
        } else {
            usize::MAX
        };
        let order = Order::of(request);
        let mut first = Vec::new();
        let (mut more, mut held) = (false, 0);
        let memory = |items: &[Item<'_>]| -> u64 {
            let value_bytes = |item: &Item<'_>| match order.target {
                SortTarget::Value => u64::from(item.stored.record_bytes),
                _ => 0,
            };
            items.iter().map(|it| ITEM_BYTES + value_bytes(it)).sum()
        };
        self.items(range, at, (0, take), request.keys_only, |items| {
            if order.needs_numbers || request.keys_only {
                self.number(items, at)?;
            }
            items.retain(|item| passes(request, item));
            held += memory(items);
            self.afford(held)?;
            if order.target == SortTarget::Value {
                self.read_values(items, at)?;
            }
            for item in items.drain(..) {
                first.push(order.rank(item));
            }
            more |= first.len() > limit;
            // Keep at most twice the number requested: out of a million keys, only the latest may
            // be wanted.
            if first.len() / 2 > limit {
                order.keep_first(&mut first, limit);
                held = memory(&first);
            }
            Ok(())
        })?;
        order.keep_first(&mut first, limit);
        first.sort_unstable_by(|a, b| order.compare(a, b));
        let pairs = if !request.keys_only {
            Pairs::Stored(first.iter().map(|item| item.stored).collect())
        } else {
            let mut pairs = Vec::new();
            self.keys_only(&first, &mut pairs, &mut held)?;
            Pairs::Made(pairs)
        };
        Ok((pairs, more))
    }

    /// Builds pairs without reading their records, and adds their memory to `held`.
    fn keys_only(
        &self,
        items: &[Item<'_>],
        pairs: &mut Vec<KeyValue>,
        held: &mut u64,
    ) -> Result<(), MvccError> {
        let mut encoder = KeysOnly::default();
        pairs.reserve(items.len());
        for item in items {
            *held += keys_only_bytes(item.key.len());
            self.afford(*held)?;
            pairs.push(encoder.pair(
                item.key,
                item.create_revision,
                item.stored.main,
                item.version,
                item.lease,
            ));
        }
        Ok(())
    }

    /// Passes the keys of a range except the first `skip` to `filter_batch` in batches.
    fn items(
        &self,
        range: &KeyRange<'_>,
        at: i64,
        (skip, take): (u64, usize),
        needs_leases: bool,
        mut filter_batch: impl FnMut(&mut Vec<Item<'a>>) -> Result<(), MvccError>,
    ) -> Result<(), MvccError> {
        let mut items = Vec::new();
        let (mut place, mut bytes) = (0, 0);
        self.walk(range, at, (skip, take), |found| {
            let metadata = found.creation_and_version();
            let (create_revision, version) = metadata.unwrap_or_default();
            items.push(Item {
                stored: StoredPair::new(&found),
                key: found.key,
                create_revision,
                version,
                lease: found.lease.unwrap_or_default(),
                lacks_metadata: metadata.is_none() || needs_leases && found.lease.is_none(),
                place,
                rank: 0,
                value: Bytes::new(),
            });
            place += 1;
            bytes += u64::from(found.record_bytes);
            if items.len() < self.tree.limits.batch_keys && bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            filter_batch(&mut items)
        })?;
        filter_batch(&mut items)
    }

    /// Adds metadata that the index lacks.
    fn number(&self, items: &mut [Item<'_>], at: i64) -> Result<(), MvccError> {
        let mut items = Vec::from_iter(items.iter_mut().filter(|item| item.lacks_metadata));
        items.sort_unstable_by_key(|item| item.stored.revision());
        let revisions = Vec::from_iter(items.iter().map(|item| item.stored.revision()));
        for (item, row) in items.into_iter().zip(self.values.durable_rows(&revisions)?) {
            let revision = item.stored.revision();
            (item.create_revision, item.version, item.lease) = match row {
                Some(row) => (row.create_revision, row.version, row.lease),
                // The record is still in memory, or a compaction has retained it for this read.
                None => {
                    let fields = fields(revision, &self.record(revision, at)?)?;
                    (fields.create_revision, fields.version, fields.lease)
                }
            };
        }
        Ok(())
    }

    fn read_values(&self, items: &mut [Item<'_>], at: i64) -> Result<(), MvccError> {
        let revisions: Vec<_> = items.iter().map(|item| item.stored.revision()).collect();
        for (item, record) in items.iter_mut().zip(self.records(&revisions, at)?) {
            item.value = fields(item.stored.revision(), &record)?.value;
        }
        Ok(())
    }

    /// Calls `visit` with the keys of a range in order, `take` of them after the first `skip`.
    fn walk(
        &self,
        range: &KeyRange<'_>,
        at: i64,
        (skip, take): (u64, usize),
        mut visit: impl FnMut(Found<'a>) -> Result<(), MvccError>,
    ) -> Result<(), MvccError> {
        if take == 0 {
            return Ok(());
        }
        let mut seen = 0;
        let walk = self.tree.walk(range, at, skip, |found| {
            if let Err(error) = visit(found) {
                return ControlFlow::Break(Err(error));
            }
            seen += 1;
            if seen == take {
                return ControlFlow::Break(Ok(()));
            }
            if seen % self.tree.limits.cancel_check_keys == 0 && !(self.wanted)() {
                return ControlFlow::Break(Err(MvccError::Unwanted));
            }
            ControlFlow::Continue(())
        });
        walk.break_value().unwrap_or(Ok(()))
    }

    /// The record of a revision found in the index at main revision `at`.
    pub(super) fn record(&self, revision: Revision, at: i64) -> Result<Bytes, MvccError> {
        if let Some(record) = self.own_record(revision) {
            return Ok(record);
        }
        let record = self.values.record(revision)?;
        record.ok_or_else(|| self.lost(revision, at))
    }

    /// The records of revisions found in the index at main revision `at`.
    pub(super) fn records(&self, revisions: &[Revision], at: i64) -> Result<Vec<Bytes>, MvccError> {
        if self.own.is_some_and(|own| !own.is_empty()) {
            return revisions.iter().map(|&one| self.record(one, at)).collect();
        }
        let records = self.values.records(revisions, true)?.into_iter();
        let records = records.zip(revisions);
        records
            .map(|(record, &revision)| record.ok_or_else(|| self.lost(revision, at)))
            .collect()
    }

    fn own_record(&self, revision: Revision) -> Option<Bytes> {
        let own = self.own?;
        let first = own.first()?.row.revision;
        let sub = usize::try_from(revision.sub).ok()?;
        let change = own.get(sub).filter(|_| revision.main == first.main);
        change.map(|change| change.record.clone())
    }

    /// The error for a missing record. A compaction may have removed it from under a view, but
    /// never from under a write.
    pub(super) fn lost(&self, revision: Revision, at: i64) -> MvccError {
        if self.own.is_some() {
            let reason = "its record is missing";
            MvccError::Broken { revision, reason }
        } else if at == self.revision {
            MvccError::Stale
        } else {
            MvccError::Compacted
        }
    }
}

pub(super) fn limit(request: &RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        Ok(limit) if limit > 0 => limit,
        _ => usize::MAX,
    }
}

pub(super) fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Whether sorting or filtering uses metadata that the index may lack.
pub(super) fn needs_numbers(request: &RangeRequest) -> bool {
    matches!(
        request.sort_target(),
        SortTarget::Version | SortTarget::Create
    ) || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn passes(request: &RangeRequest, item: &Item<'_>) -> bool {
    let within = |at: i64, min: i64, max: i64| (min == 0 || at >= min) && (max == 0 || at <= max);
    let modified = item.stored.main;
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(
            item.create_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
}

/// The sort order of a request. Ties stay in key order.
struct Order {
    target: SortTarget,
    descend: bool,
    needs_numbers: bool,
}

impl Order {
    fn of(request: &RangeRequest) -> Self {
        let target = request.sort_target();
        Self {
            target,
            descend: request.sort_order() == SortOrder::Descend,
            needs_numbers: needs_numbers(request),
        }
    }

    fn rank<'a>(&self, item: Item<'a>) -> Item<'a> {
        let rank = match self.target {
            SortTarget::Key => item.place as i64,
            SortTarget::Version => item.version,
            SortTarget::Create => item.create_revision,
            SortTarget::Mod => item.stored.main,
            SortTarget::Value => 0,
        };
        // Inverting all bits reverses the order.
        let rank = if self.descend { !rank } else { rank };
        Item { rank, ..item }
    }

    fn compare(&self, a: &Item<'_>, b: &Item<'_>) -> Ordering {
        let values = if self.target != SortTarget::Value {
            // Comparing empty slices takes a hundred nanoseconds on some processors.
            Ordering::Equal
        } else if self.descend {
            b.value.cmp(&a.value)
        } else {
            a.value.cmp(&b.value)
        };
        a.rank.cmp(&b.rank).then(values).then(a.place.cmp(&b.place))
    }

    /// Keeps the first `count` items, in any order.
    fn keep_first(&self, items: &mut Vec<Item<'_>>, count: usize) {
        if items.len() > count {
            items.select_nth_unstable_by(count, |a, b| self.compare(a, b));
            items.truncate(count);
        }
    }
}
