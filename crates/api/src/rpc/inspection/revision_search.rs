//! Finds the revision that corresponds to a given time for a set of keys, and the times and users
//! of their changes.
//!
//! History has revisions but no times; log entries have times but no revisions, and not every entry
//! results in one. The member's recorded revision timestamps give a window around the time, a few
//! seconds or minutes long. Within it, the changes of the keys are matched with the entries that
//! could have caused them, once as early and once as late as their order permits. The true entry
//! lies between the two, which bounds the time of each change; usually they are the same entry.
//! Where the log no longer has the window, or its entries have no times, those timestamps are the
//! only bounds.
//!
//! Deliberately absent: bookkeeping on the write path, and any guess. A change whose bounds include
//! the time is undecided.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use bytes::Bytes;

use crate::rpc::revision_times::RevisionTime;
use etcd_base::keys::ALL_KEYS;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, request_op,
};
use etcd_base::pb::inspectpb::{
    ChangeTime, ChangeTimesResponse, KeySpan, RevisionAtRequest, RevisionAtResponse,
    UndecidedChange,
};
use etcd_core::machine::{Command, Request};
use etcd_core::mvcc::{KeyRange, MvccError, PastChange, RangeEnd, View};

/// How far the times of entries may be out of order at the edges of the window.
const MARGIN_MILLISECONDS: i64 = 1000;
/// Number of revisions, and of logged operations, kept in memory. Beyond that, the revision
/// timestamps are the only bounds.
const ITEMS_MAX: usize = 500_000;
/// Number of changes read from history in one step.
const STEP_CHANGES: usize = 1000;
/// Number of undecided changes in a response.
const UNDECIDED_MAX: usize = 20;
/// The upper bound of an unknown time.
const UNBOUNDED: i64 = i64::MAX;
/// The revision timestamp before all others.
const EMPTY_STORE: RevisionTime = RevisionTime {
    revision: 1,
    time: 0,
    index: 0,
    observed: 0,
};

/// One change that stands for its revision. Keys and values of puts are hashed: a collision only
/// widens bounds.
enum SampledChange {
    Put { key: u64, value: u64 },
    Delete { key: Box<[u8]>, lease: i64 },
}

/// What an entry does if it succeeds.
enum Intent {
    /// A put. Without a value, it keeps the key's current one.
    Put {
        key: u64,
        value: Option<u64>,
    },
    Delete {
        key: Box<[u8]>,
        end: Box<[u8]>,
    },
    Revoke(i64),
}

/// An entry that may have changed the keys.
struct Proposed {
    /// The proposal time; 0 if a member of upstream etcd proposed the entry.
    time: i64,
    user: Arc<str>,
    intents: Vec<Intent>,
}

impl Proposed {
    /// The lease that it ends; 0: none.
    fn revoked(&self) -> i64 {
        match self.intents[..] {
            [Intent::Revoke(lease)] => lease,
            _ => 0,
        }
    }

    fn explains(&self, sample: &SampledChange) -> bool {
        self.intents.iter().any(|intent| match (intent, sample) {
            (Intent::Put { key, value }, SampledChange::Put { key: k, value: v }) => {
                key == k && value.is_none_or(|value| value == *v)
            }
            (Intent::Delete { key, end }, SampledChange::Delete { key: deleted, .. }) => {
                KeyRange::new(key, end).contains(deleted)
            }
            (Intent::Revoke(revoked), SampledChange::Delete { lease, .. }) => revoked == lease,
            _ => false,
        })
    }
}

/// See the module documentation. Call `read_history` until it is done, `read_entry` while it asks,
/// then `finish` or `times`.
pub(super) struct RevisionSearch {
    view: View,
    spans: Vec<KeySpan>,
    time: i64,
    /// The first revision of the window that is wanted, and that history has.
    first_revision: i64,
    /// Changes up to the first are earlier than the time, those after the last are later.
    window: Vec<RevisionTime>,
    /// The revision timestamp after which the log is read.
    logged_from: RevisionTime,
    /// The span whose history is being read, and the next revision there.
    cursor: (usize, i64),
    /// The revision up to which `samples` is complete.
    last_revision: i64,
    samples: BTreeMap<i64, SampledChange>,
    /// The keys of sampled puts and the leases of sampled deletions.
    put_keys: HashSet<u64>,
    leases: HashSet<i64>,
    users: HashSet<Arc<str>>,
    hasher: RandomState,
    next_index: u64,
    last_index: u64,
    proposed: Vec<Proposed>,
    /// Number of entries and intents in `proposed`.
    items: usize,
    items_max: usize,
    step_changes: usize,
}

/// Joins spans that overlap, since the history of each is read separately.
fn disjoint(mut spans: Vec<KeySpan>) -> Vec<KeySpan> {
    spans.sort_by_key(|span| (span.key.clone(), span.range_end.is_empty()));
    spans.dedup_by(|next, last| {
        let range = KeyRange::new(&last.key, &last.range_end);
        let overlaps = range.contains(&next.key);
        let is_longer = next.range_end == ALL_KEYS || next.range_end > last.range_end;
        if overlaps && is_longer && range.end != RangeEnd::Unbounded {
            last.range_end = next.range_end.clone();
        }
        overlaps
    });
    spans
}

impl RevisionSearch {
    /// `marks` are in order, and the last one is that of the view.
    pub(super) fn new(
        view: View,
        request: RevisionAtRequest,
        marks: &[RevisionTime],
    ) -> Result<Self, MvccError> {
        let window = window(marks, request.time);
        if view.compact_revision() > window[window.len() - 1].revision {
            return Err(MvccError::Compacted);
        }
        Ok(Self {
            time: request.time,
            ..Self::within(view, request.spans, window, 0)
        })
    }

    /// A search from a revision to the next revision timestamp. `marks`: as for [`Self::new`].
    pub(super) fn from_revision(
        view: View,
        spans: Vec<KeySpan>,
        revision: i64,
        marks: &[RevisionTime],
    ) -> Self {
        let revision = revision.max(view.compact_revision() + 1).max(2);
        let all = [&[EMPTY_STORE], marks].concat();
        let start = all.partition_point(|mark| mark.revision < revision) - 1;
        let end = (start + 1..all.len()).find(|at| all[*at].index != 0);
        let window = all[start..=end.unwrap_or(all.len() - 1)].to_vec();
        Self::within(view, spans, window, revision)
    }

    fn within(view: View, spans: Vec<KeySpan>, window: Vec<RevisionTime>, revision: i64) -> Self {
        let end = window[window.len() - 1];
        let logged_from = window.iter().find(|mark| mark.index != 0);
        let logged_from = logged_from.copied().unwrap_or(end);
        let first_revision = revision.max(window[0].revision.max(view.compact_revision()) + 1);
        Self {
            view,
            spans: disjoint(spans),
            time: 0,
            first_revision,
            window,
            logged_from,
            cursor: (0, first_revision),
            last_revision: end.revision,
            samples: BTreeMap::new(),
            put_keys: HashSet::new(),
            leases: HashSet::new(),
            users: HashSet::new(),
            hasher: RandomState::new(),
            next_index: logged_from.index.saturating_add(1),
            last_index: end.index,
            proposed: Vec::new(),
            items: 0,
            items_max: ITEMS_MAX,
            step_changes: STEP_CHANGES,
        }
    }

    fn is_partly_compacted(&self) -> bool {
        self.view.compact_revision() > self.window[0].revision
    }

    /// Reads some more changes; returns whether others are left.
    pub(super) fn read_history(&mut self) -> Result<bool, MvccError> {
        let (at, from) = self.cursor;
        let Some(span) = self.spans.get(at) else {
            return Ok(false);
        };
        if from > self.last_revision {
            self.cursor = (at + 1, self.first_revision);
            return Ok(true);
        }
        let range = KeyRange::new(&span.key, &span.range_end);
        let read = self.view.changes(&range, from, self.step_changes)?;
        self.cursor.1 = read.next;
        for change in read.changes {
            let revision = change.row.revision.main;
            if revision > self.last_revision || self.samples.contains_key(&revision) {
                continue;
            }
            let sample = self.sample(change)?;
            self.samples.insert(revision, sample);
            if self.samples.len() > self.items_max
                && let Some((dropped, _)) = self.samples.pop_last()
            {
                self.last_revision = dropped - 1;
            }
        }
        Ok(true)
    }

    fn sample(
        &mut self,
        PastChange { row, record }: PastChange,
    ) -> Result<SampledChange, MvccError> {
        if row.tombstone {
            let before = self.view.get(&row.key, row.revision.main - 1)?;
            let lease = before.map_or(0, |pair| pair.fields().lease);
            self.leases.insert(lease);
            let key = row.key[..].into();
            return Ok(SampledChange::Delete { key, lease });
        }
        let value = self.hash(&KeyValue::from_encoded(record).into_fields().value);
        let key = self.hash(&row.key);
        self.put_keys.insert(key);
        Ok(SampledChange::Put { key, value })
    }

    fn hash(&self, bytes: &Bytes) -> u64 {
        self.hasher.hash_one(bytes)
    }

    /// The index of the next entry that it asks for.
    pub(super) fn next_index(&self) -> Option<u64> {
        let is_needed = !self.samples.is_empty() || self.is_partly_compacted();
        let has_room = self.items <= self.items_max;
        (is_needed && has_room && self.next_index <= self.last_index).then_some(self.next_index)
    }

    /// Takes the next entry's request; ignores those that it did not ask for.
    pub(super) fn read_entry(&mut self, request: Option<Request>) {
        if self.next_index().is_none() {
            return;
        }
        self.next_index += 1;
        let Some(request) = request else {
            return;
        };
        let Request { header, command } = &request;
        let mut intents = Vec::new();
        match command {
            Command::Put(put) => intents.extend(self.put(put)),
            Command::DeleteRange(delete) => intents.extend(self.delete(delete)),
            Command::Txn(txn) => self.txn(txn, &mut intents),
            Command::LeaseRevoke(revoke) => intents.push(Intent::Revoke(revoke.id)),
            _ => {}
        }
        // Compacted changes have no samples.
        let may_be_compacted = !intents.is_empty() && self.is_partly_compacted();
        intents.retain(|intent| match intent {
            Intent::Put { key, .. } => self.put_keys.contains(key),
            Intent::Delete { .. } => true,
            Intent::Revoke(lease) => self.leases.contains(lease),
        });
        if may_be_compacted || !intents.is_empty() {
            intents.shrink_to_fit();
            self.items += intents.len().max(1);
            let time = header.time_milliseconds as i64;
            let known = self.users.get(request.author()).cloned();
            let user = known.unwrap_or_else(|| request.author().into());
            self.users.insert(user.clone());
            self.proposed.push(Proposed {
                time,
                user,
                intents,
            });
        }
    }

    fn ranges(&self) -> impl Iterator<Item = KeyRange<'_>> {
        let spans = self.spans.iter();
        spans.map(|span| KeyRange::new(&span.key, &span.range_end))
    }

    fn put(&self, put: &PutRequest) -> Option<Intent> {
        let is_selected = self.ranges().any(|range| range.contains(&put.key));
        is_selected.then(|| Intent::Put {
            key: self.hash(&put.key),
            value: (!put.ignore_value).then(|| self.hash(&put.value)),
        })
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Option<Intent> {
        let deleted = KeyRange::new(&delete.key, &delete.range_end);
        let overlaps = |range: KeyRange<'_>| match deleted.end {
            RangeEnd::Point => range.contains(deleted.start),
            _ => range.contains(deleted.start) || deleted.contains(range.start),
        };
        self.ranges().any(overlaps).then(|| Intent::Delete {
            key: delete.key[..].into(),
            end: delete.range_end[..].into(),
        })
    }

    fn txn(&self, txn: &TxnRequest, intents: &mut Vec<Intent>) {
        use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(RequestPut(put)) => intents.extend(self.put(put)),
                Some(RequestDeleteRange(delete)) => intents.extend(self.delete(delete)),
                Some(RequestTxn(nested)) => self.txn(nested, intents),
                Some(RequestRange(_)) | None => {}
            }
        }
    }

    /// The response, without a header.
    pub(super) fn finish(self) -> Result<RevisionAtResponse, MvccError> {
        let (compacted_latest, mut changes) = self.bounds(self.matches().as_deref());
        if self.is_partly_compacted() && compacted_latest >= self.time {
            return Err(MvccError::Compacted);
        }
        if self.last_revision < self.window[self.window.len() - 1].revision {
            // Stands for all that did not fit.
            changes.push(UndecidedChange {
                latest: UNBOUNDED,
                ..self.timestamp_bounds(self.last_revision + 1)
            });
        }
        let earlier = changes.iter().take_while(|it| it.latest < self.time);
        let rest = &changes[earlier.count()..];
        let revision = rest
            .first()
            .map_or(self.last_revision, |it| it.revision - 1);
        let last_undecided = rest.iter().rposition(|it| it.earliest <= self.time);
        let undecided = &rest[..last_undecided.map_or(0, |at| at + 1)];
        let mut keys = 0;
        for span in &self.spans {
            let count = RangeRequest {
                key: span.key.clone(),
                range_end: span.range_end.clone(),
                revision,
                count_only: true,
                ..RangeRequest::default()
            };
            keys += self.view.range(&count)?.count;
        }
        let listed = undecided.iter().take(UNDECIDED_MAX);
        let listed = listed.map(|change| match change.latest {
            UNBOUNDED => UndecidedChange {
                latest: 0,
                ..*change
            },
            _ => *change,
        });
        Ok(RevisionAtResponse {
            header: None,
            revision,
            keys,
            undecided: listed.collect(),
            has_more: undecided.len() > UNDECIDED_MAX,
        })
    }

    /// The times of all sampled changes, without a header.
    pub(super) fn times(self, names_users: bool) -> ChangeTimesResponse {
        let matches = self.matches();
        let (_, bounds) = self.bounds(matches.as_deref());
        let known = |time| if time == UNBOUNDED { 0 } else { time };
        let mut changes = Vec::from_iter(bounds.iter().map(|it| ChangeTime {
            revision: it.revision,
            earliest: it.earliest,
            latest: known(it.latest),
            ..ChangeTime::default()
        }));
        // A cause is certain if all entries that can be it are in one run of equal causes.
        let runs = self
            .proposed
            .chunk_by(|a, b| (&a.user, a.revoked()) == (&b.user, b.revoked()))
            .enumerate();
        let runs = Vec::from_iter(runs.flat_map(|(run, entries)| entries.iter().map(move |_| run)));
        let matches = matches.iter().flatten();
        for (change, (first, last)) in changes.iter_mut().rev().zip(matches.rev()) {
            if runs[*first] == runs[*last] {
                let cause = &self.proposed[*first];
                change.ended_lease = cause.revoked();
                change.user.extend(names_users.then_some(&*cause.user));
            }
        }
        ChangeTimesResponse {
            header: None,
            changes,
            last_revision: self.last_revision,
            start_time: known(self.timestamp_bounds(self.first_revision - 1).latest),
        }
    }

    /// The latest time of compacted changes, and the bounds of all sampled ones.
    fn bounds(&self, matches: Option<&[(usize, usize)]>) -> (i64, Vec<UndecidedChange>) {
        let revisions = self.samples.keys();
        let mut changes: Vec<_> = revisions.map(|it| self.timestamp_bounds(*it)).collect();
        let compacted = self.view.compact_revision();
        let mut compacted_latest = self.timestamp_bounds(compacted).latest;
        let Some(matches) = matches else {
            return (compacted_latest, changes);
        };
        // Entries before a change cannot be later than it, nor those after it earlier, whatever
        // their clocks say.
        let times = self.proposed.iter().map(|proposed| proposed.time);
        let known = |time| if time == 0 { UNBOUNDED } else { time };
        let latest = running(times.clone().map(known), i64::max);
        let mut earliest = running(times.rev(), i64::min);
        earliest.reverse();
        let unlogged = changes.len() - matches.len();
        for (change, (first, last)) in changes[unlogged..].iter_mut().zip(matches) {
            if earliest[*first] != 0 {
                change.earliest = earliest[*first];
            }
            if latest[*last] != UNBOUNDED {
                change.latest = latest[*last];
            }
        }
        if compacted > self.logged_from.revision {
            let before_witnesses = matches.first().map_or(latest.len(), |(_, last)| *last);
            let logged = latest[..before_witnesses].last().copied().unwrap_or(0);
            if logged != UNBOUNDED {
                compacted_latest = logged.max(upper_bound(&self.logged_from).unwrap_or(UNBOUNDED));
            }
        }
        (compacted_latest, changes)
    }

    /// For each sampled change in the part of the window that was read from the log, the first and
    /// the last entry that can be its cause. `None`: the log was not read to the end, or does not
    /// fit.
    fn matches(&self) -> Option<Vec<(usize, usize)>> {
        if self.next_index <= self.last_index {
            return None;
        }
        let samples = self.samples.range(self.logged_from.revision + 1..);
        let samples = samples.map(|(_, sample)| sample);
        let mut entries = self.proposed.iter().enumerate();
        let mut matches = Vec::new();
        for sample in samples.clone() {
            let (first, _) = entries.find(|(_, entry)| entry.explains(sample))?;
            matches.push((first, first));
        }
        let mut entries = self.proposed.iter().enumerate();
        for (sample, (_, last)) in samples.rev().zip(matches.iter_mut().rev()) {
            (*last, _) = entries.rfind(|(_, entry)| entry.explains(sample))?;
        }
        Some(matches)
    }

    /// The bounds of a revision's time by the revision timestamps around it.
    fn timestamp_bounds(&self, revision: i64) -> UndecidedChange {
        let at = self.window.partition_point(|it| it.revision < revision);
        let (before, after) = self.window.split_at(at);
        let earliest = before.iter().rev().find(|mark| mark.time != 0);
        UndecidedChange {
            revision,
            earliest: earliest.map_or(0, |mark| mark.time),
            latest: after.iter().find_map(upper_bound).unwrap_or(UNBOUNDED),
        }
    }
}

/// The time by which the revision of a timestamp existed.
fn upper_bound(mark: &RevisionTime) -> Option<i64> {
    [mark.time, mark.observed].into_iter().find(|it| *it != 0)
}

/// The revision timestamps around a time; never empty. If the clock was set back, it spans every
/// pass over that time.
fn window(marks: &[RevisionTime], time: i64) -> Vec<RevisionTime> {
    let all = [&[EMPTY_STORE], marks].concat();
    let from = time.saturating_sub(MARGIN_MILLISECONDS);
    let until = time.saturating_add(MARGIN_MILLISECONDS);
    let is_before = |mark: &RevisionTime| upper_bound(mark).is_none_or(|it| it < from);
    let before = &all[..all.iter().take_while(|it| is_before(it)).count()];
    let start = before.iter().rposition(|it| upper_bound(it).is_some());
    let start = start.unwrap_or(0);
    let last_not_after = all.iter().rposition(|it| (1..=until).contains(&it.time));
    let end = (last_not_after.unwrap_or(0).max(start)..all.len())
        .find(|at| all[*at].time > until && all[*at].index != 0);
    all[start..=end.unwrap_or(all.len() - 1)].to_vec()
}

/// The running maximum or minimum.
fn running(times: impl Iterator<Item = i64>, pick: fn(i64, i64) -> i64) -> Vec<i64> {
    let picked = times.scan(None, |so_far, time| {
        *so_far = Some(pick(so_far.unwrap_or(time), time));
        *so_far
    });
    picked.collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use etcd_base::pb::etcdserverpb::{LeaseRevokeRequest, RequestHeader, RequestOp};
    use etcd_core::mvcc::Mvcc;
    use etcd_storage::store::Values;

    const START: i64 = 1_000_000;

    /// A member's history, log and revision timestamps, and the true time of each change under
    /// `/a/`.
    struct Past {
        mvcc: Mvcc,
        log: Vec<Request>,
        marks: Vec<RevisionTime>,
        changes: Vec<(i64, i64)>,
        now: i64,
    }

    fn user_at(time: i64) -> String {
        format!("user{}", time / 2 % 3)
    }

    impl Past {
        /// Generates a random history. In a plain one, every request succeeds, has its time and
        /// puts a value of its own.
        fn random(random: &mut StdRng, is_plain: bool) -> Self {
            let mut past = Self {
                mvcc: Mvcc::new(Values::new(None, 1, 0)),
                log: Vec::new(),
                marks: Vec::new(),
                changes: Vec::new(),
                now: START,
            };
            past.note();
            let noted = if is_plain {
                0.2
            } else {
                random.random_range(0.0..0.2)
            };
            let untimed = if !is_plain && random.random_bool(0.3) {
                0.2
            } else {
                0.0
            };
            for step in 0..if is_plain { 45 } else { 150 } {
                past.now += 2 * random.random_range(i64::from(is_plain)..400);
                let command = past.command(random, if is_plain { step } else { step % 2 });
                let is_rejected = !is_plain && random.random_bool(0.2);
                past.propose(command, is_rejected, random.random_bool(untimed));
                if random.random_bool(noted) {
                    past.note();
                }
            }
            past.note();
            past
        }

        fn command(&self, random: &mut StdRng, value: i32) -> Command {
            let prefix = ["/a/", "/b/"][random.random_range(0..2)];
            let put = PutRequest {
                key: format!("{prefix}{}", random.random_range(0..3)).into(),
                value: value.to_string().into(),
                lease: random.random_range(0..3),
                ..PutRequest::default()
            };
            match random.random_range(0..10) {
                0 => Command::DeleteRange(DeleteRangeRequest {
                    key: "/".into(),
                    range_end: put.key,
                    prev_kv: false,
                }),
                1 => Command::LeaseRevoke(LeaseRevokeRequest { id: put.lease + 1 }),
                2 | 3 => Command::Txn(TxnRequest {
                    success: vec![RequestOp {
                        request: Some(request_op::Request::RequestPut(put)),
                    }],
                    ..TxnRequest::default()
                }),
                _ => Command::Put(put),
            }
        }

        fn pairs(&self, key: &'static str, range_end: &'static str) -> Vec<KeyValue> {
            let all = RangeRequest {
                key: key.into(),
                range_end: range_end.into(),
                ..RangeRequest::default()
            };
            self.mvcc.view().range(&all).unwrap().kvs
        }

        fn propose(&mut self, command: Command, is_rejected: bool, is_untimed: bool) {
            let before = self.pairs("/a/", "/a0");
            match &command {
                _ if is_rejected => {}
                Command::Put(put) => drop(self.mvcc.put(put, &|_| true).unwrap()),
                Command::Txn(txn) => drop(self.mvcc.txn(txn, &|_| true).unwrap()),
                Command::DeleteRange(delete) => drop(self.mvcc.delete_range(delete).unwrap()),
                Command::LeaseRevoke(revoke) => {
                    let pairs = self.pairs("/", "0").into_iter().map(KeyValue::into_fields);
                    let attached = pairs.filter(|pair| pair.lease == revoke.id);
                    let mut write = self.mvcc.write();
                    write.delete_keys(attached.map(|pair| pair.key));
                    write.finish();
                }
                _ => unreachable!(),
            }
            if self.pairs("/a/", "/a0") != before {
                self.changes.push((self.mvcc.revision(), self.now));
            }
            let header = RequestHeader {
                time_milliseconds: if is_untimed { 0 } else { self.now as u64 },
                username: user_at(self.now),
                ..RequestHeader::default()
            };
            self.log.push(Request { header, command });
        }

        /// The log begins at index 2.
        fn note(&mut self) {
            let last = self.log.last();
            self.marks.push(RevisionTime {
                revision: self.mvcc.revision(),
                time: last.map_or(0, |it| it.header.time_milliseconds as i64),
                index: self.log.len() as u64 + 1,
                observed: self.now,
            });
        }

        fn search(&self, time: i64, has_log: bool) -> Result<RevisionAtResponse, MvccError> {
            let span = |key: &'static str, range_end: &'static str| KeySpan {
                key: key.into(),
                range_end: range_end.into(),
            };
            let spans = vec![span("/a/0", ""), span("/a/1", "/a0")];
            let request = RevisionAtRequest { spans, time };
            let search = RevisionSearch::new(self.mvcc.view(), request, &self.marks)?;
            self.feed(search, has_log)?.finish()
        }

        fn feed(
            &self,
            mut search: RevisionSearch,
            has_log: bool,
        ) -> Result<RevisionSearch, MvccError> {
            (search.items_max, search.step_changes) = (48, 4);
            while search.read_history()? {}
            while has_log && let Some(index) = search.next_index() {
                search.read_entry(Some(self.log[index as usize - 2].clone()));
            }
            Ok(search)
        }
    }

    #[test]
    fn the_times_and_users_of_changes_are_true_or_unknown() {
        let (mut exact, mut named, mut unnamed) = (0, 0, 0);
        for seed in 0..300 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut past = Past::random(&mut random, seed % 3 == 0);
            let compacted = random.random_range(1..=past.mvcc.revision()) / 2 + 1;
            past.mvcc.compact(compacted).unwrap();
            past.marks.drain(..(seed as usize % 2));
            let (mut start, mut found) = (random.random_range(-1..30), Vec::new());
            past.changes.retain(|it| it.0 >= start && it.0 > compacted);
            while start <= past.mvcc.revision() {
                let span = KeySpan {
                    key: "/a/".into(),
                    range_end: "/a0".into(),
                };
                let search =
                    RevisionSearch::from_revision(past.mvcc.view(), vec![span], start, &past.marks);
                let names_users = random.random_bool(0.9);
                let page = past.feed(search, random.random_bool(0.8)).unwrap();
                let page = page.times(names_users);
                assert!(names_users || page.changes.iter().all(|it| it.user.is_empty()));
                assert!(page.last_revision >= start, "seed {seed}");
                start = page.last_revision + 1;
                found.extend(page.changes);
            }
            assert_eq!(found.len(), past.changes.len(), "seed {seed}");
            for (change, (revision, time)) in found.iter().zip(&past.changes) {
                assert_eq!(change.revision, *revision, "seed {seed}");
                let is_within =
                    change.earliest <= *time && (change.latest == 0 || *time <= change.latest);
                assert!(is_within, "seed {seed}: {change:?} was at {time}");
                exact += usize::from(change.earliest == change.latest);
                if change.user.is_empty() {
                    unnamed += 1;
                } else {
                    assert_eq!(change.user, user_at(*time), "seed {seed}");
                    named += 1;
                }
            }
        }
        assert!(exact > 1000 && named > 1000 && unnamed > 100);
    }

    #[test]
    fn a_revision_is_exact_or_undecided() {
        let (mut exact, mut undecided, mut compacted) = (0, 0, 0);
        for seed in 0..300 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut past = Past::random(&mut random, false);
            if random.random_bool(0.3) {
                let revision = random.random_range(1..=past.mvcc.revision());
                past.mvcc.compact(revision).unwrap();
            }
            let forgotten = random.random_range(0..past.marks.len().min(3));
            past.marks.drain(..forgotten);
            for _ in 0..20 {
                let time = random.random_range(START - 2000..past.now + 2000);
                let found = match past.search(time, random.random_bool(0.8)) {
                    Err(MvccError::Compacted) => {
                        compacted += 1;
                        continue;
                    }
                    found => found.unwrap(),
                };
                for (revision, when) in &past.changes {
                    match *revision <= found.revision {
                        true => assert!(*when < time, "seed {seed}: {revision} is later"),
                        false if found.undecided.is_empty() => {
                            assert!(*when > time, "seed {seed}: {revision} is missing");
                        }
                        false => {}
                    }
                }
                if found.undecided.is_empty() {
                    exact += 1
                } else {
                    undecided += 1
                }
            }
        }
        assert!(
            exact > 2000 && undecided > 100 && compacted > 100,
            "{exact} {undecided} {compacted}"
        );
    }

    #[test]
    fn a_change_is_placed_to_the_millisecond() {
        for seed in 0..50 {
            let past = Past::random(&mut StdRng::seed_from_u64(seed), true);
            let puts = past.changes.iter().filter(|(_, when)| {
                past.log.iter().any(|it| {
                    it.header.time_milliseconds == *when as u64
                        && matches!(it.command, Command::Put(_) | Command::Txn(_))
                })
            });
            for (revision, when) in puts {
                let [before, at, after] =
                    [-1, 0, 1].map(|it| past.search(when + it, true).unwrap());
                assert!(
                    before.revision < *revision && after.revision >= *revision,
                    "seed {seed}"
                );
                assert!(
                    before.undecided.is_empty() && after.undecided.is_empty(),
                    "seed {seed}"
                );
                let same_millisecond = UndecidedChange {
                    revision: *revision,
                    earliest: *when,
                    latest: *when,
                };
                assert_eq!(at.undecided, [same_millisecond], "seed {seed}");
            }
        }
    }

    #[test]
    fn a_time_that_the_clock_passed_twice_is_undecided() {
        let mut random = StdRng::seed_from_u64(0);
        let mut past = Past::random(&mut random, true);
        past.now = START + 1;
        let put = PutRequest {
            key: "/a/0".into(),
            ..PutRequest::default()
        };
        past.propose(Command::Put(put), false, false);
        past.note();
        assert!(
            !past
                .search(START + 5001, true)
                .unwrap()
                .undecided
                .is_empty()
        );
    }

    #[test]
    fn overlapping_spans_are_joined() {
        let spans = |text: &'static str| {
            let ends = text
                .split(' ')
                .map(|it| it.split_once('-').unwrap_or((it, "")));
            Vec::from_iter(ends.map(|(key, end)| KeySpan {
                key: key.into(),
                range_end: end.into(),
            }))
        };
        let given = spans("g g b b-d c-e c-d e z-y x-\0 y-z");
        assert_eq!(disjoint(given), spans("b-e e g x-\0"));
    }
}
