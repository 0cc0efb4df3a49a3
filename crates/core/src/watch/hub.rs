//! The hub: manages streams and watchers, and distributes live changes.
//!
//! Watchers and streams live in slabs and refer to each other by slot. For each revision, the index
//! yields the synced watchers of every changed key. An event is encoded once with and once without
//! its previous pair, as needed, and the deliveries of all streams share those bytes.
//!
//! Invariants, which `Hub::check_invariants` checks in tests:
//! - A synced watcher is in `live`. Any other is in `behind`, and in its stream's `unsynced` set
//!   under its `next`.
//! - A watcher is in `future` exactly if its start revision has not been reached.
//! - A stream is in `ready` at most once.
//! - A stream with unsynced watchers is in `ready`, lacks room, or is reading, so none is
//!   forgotten.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use slab::Slab;

use super::Outbox;
use super::delivery::{
    Delivery, EventBatch, Events, Part, UnreadPrevious, WatchRejected, encode_event,
};
use super::index::Index;
use super::permissions::{Permissions, Reader};
use super::watcher::{WatchRange, Watcher};
use crate::mvcc::{MvccError, StoreLimits, View};
use etcd_base::footprint::Footprint;
use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_storage::store::{Change, RevisionRow, StoreError};

/// Matches of one revision's changes with watchers. Beyond it, those watchers get the revision from
/// the history, a few at a time.
const LIVE_HITS_MAX: usize = 1 << 20;

/// A stream's slot in the hub; reused after the stream is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamId(pub u32);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of open streams.
    pub streams: usize,
    /// Number of watchers on all streams.
    pub watchers: usize,
    /// Number of watchers that are behind.
    pub unsynced: usize,
}

/// See the module documentation.
#[derive(Default)]
pub struct Hub {
    pub(super) revision: i64,
    pub(super) watchers: Slab<Watcher>,
    live: Index,
    /// Groups the unsynced watchers by range, so that they can share a read.
    behind: Index,
    pub(super) streams: Slab<Stream>,
    /// Streams that have room and watchers that are behind, each listed once. The first one gets
    /// the next step.
    pub(super) ready: VecDeque<u32>,
    /// Streams that have rejected history since they were drained.
    pub(super) blocked: BTreeSet<u32>,
    /// Watchers whose start revision is in the future, by that revision.
    future: BTreeSet<(i64, u32)>,
    pub(super) unsynced: usize,
    pub(super) scratch: Scratch,
    pub(super) permissions: Permissions,
    footprint: Footprint,
}

#[derive(Default)]
pub(super) struct Stream {
    /// As of its latest watcher.
    pub(super) reader: Reader,
    pub(super) watchers: BTreeMap<i64, u32>,
    next_watch_id: i64,
    /// Watchers that a compaction has ended. As in etcd, their cancellation is still confirmed.
    pub(super) compacted: BTreeSet<i64>,
    /// Watchers that are behind, by the next revision they need.
    pub(super) unsynced: BTreeSet<(i64, u32)>,
    /// The watcher served in this stream's last catch-up step; the next step starts after it.
    pub(super) cursor: (i64, u32),
    /// The hub's revision at the start of the current round. Watchers that fall behind later wait
    /// for the next round; otherwise those that keep falling behind would be the only ones served.
    pub(super) round: i64,
    /// Size of the history that it has taken since all its watchers last caught up.
    pub(super) history_bytes: usize,
    /// Number of watchers whose start revision is in the future.
    future: usize,
    pub(super) room: Room,
    /// Whether a step of its catch-up has begun, and not finished.
    pub(super) reading: bool,
    /// Whether requested or periodic progress could not be sent.
    owes_progress: bool,
    owes_interval: bool,
    /// Whether it is in [`Hub::ready`].
    pub(super) queued: bool,
    parts: Vec<Part>,
    shares: Vec<u32>,
    recipients: Vec<u32>,
}

/// What a stream's queue takes, judging by its rejections since it was drained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Room {
    #[default]
    Any,
    LiveOnly,
    None,
}

/// Where events come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Live,
    History,
}

/// The result of matching changes against watchers; reused to save allocations.
#[derive(Default)]
pub(super) struct Scratch {
    limits: &'static StoreLimits,
    /// Watcher and event, ordered by event.
    pub(super) hits: Vec<(u32, u32)>,
    pub(super) fields: Vec<Bytes>,
    /// The main revision of each field.
    revisions: Vec<i64>,
    unread: Vec<UnreadPrevious>,
    defers_cold_reads: bool,
    streams: Vec<u32>,
    /// See [`EventBatch::narrow`].
    positions: Vec<Option<u32>>,
}

impl Hub {
    /// A hub for a store at `revision`.
    pub fn new(revision: i64) -> Self {
        Self {
            revision,
            ..Self::default()
        }
    }

    pub fn with_limits(revision: i64, limits: &'static StoreLimits) -> Self {
        let mut hub = Self::new(revision);
        hub.scratch.limits = limits;
        hub
    }

    /// From now on, events may lack previous pairs, which the outbox must add with
    /// [`complete`](super::complete).
    pub fn defer_cold_reads(&mut self) {
        self.scratch.defers_cold_reads = true;
    }

    /// Counts the memory of live events there from now on.
    pub fn count_in(&mut self, footprint: Footprint) {
        self.footprint = footprint;
    }

    /// The last main revision published to the hub.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Whether [`Hub::catch_up`] has something to do.
    pub fn is_behind(&self) -> bool {
        !self.ready.is_empty()
    }

    pub fn counts(&self) -> Counts {
        Counts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            unsynced: self.unsynced,
        }
    }

    /// Number of revisions by which the slowest watcher is behind.
    pub fn lag_revisions(&self) -> i64 {
        let first = |stream: &Stream| stream.unsynced.first().map(|(next, _)| *next);
        let oldest = self
            .streams
            .iter()
            .filter_map(|(_, stream)| first(stream))
            .min();
        oldest.map_or(0, |next| self.revision + 1 - next)
    }

    /// For tests: panics unless the index, the streams and the counts agree with the watchers.
    #[cfg(any(test, feature = "test-support"))]
    pub fn check_invariants(&self) {
        assert_eq!(self.behind.check_invariants(&self.watchers), self.unsynced);
        let synced = self.watchers.len() - self.unsynced;
        assert_eq!(self.live.check_invariants(&self.watchers), synced);
        for (at, watcher) in &self.watchers {
            let (stream, entry) = (
                &self.streams[watcher.stream as usize],
                (watcher.next, at as u32),
            );
            assert_eq!(stream.watchers[&watcher.watch_id], at as u32);
            assert_eq!(stream.unsynced.contains(&entry), !watcher.synced);
            assert_eq!(self.future.contains(&entry), watcher.future);
        }
        for (id, stream) in &self.streams {
            let listed = self.ready.iter().filter(|ready| **ready == id as u32);
            assert_eq!(listed.count(), usize::from(stream.queued));
            assert!(
                stream.queued
                    || stream.room != Room::Any
                    || stream.reading
                    || stream.unsynced.is_empty(),
                "stalled stream"
            );
        }
        assert!(
            self.blocked
                .iter()
                .all(|id| self.streams[*id as usize].room != Room::Any)
        );
        let sum =
            |of: fn(&Stream) -> usize| self.streams.iter().map(|one| of(one.1)).sum::<usize>();
        assert_eq!(sum(|stream| stream.watchers.len()), self.watchers.len());
        assert_eq!(sum(|stream| stream.unsynced.len()), self.unsynced);
        assert_eq!(sum(|stream| stream.future), self.future.len());
    }

    /// Opens a stream without watchers.
    pub fn open(&mut self) -> StreamId {
        StreamId(self.streams.insert(Stream::default()) as u32)
    }

    /// Closes a stream and ends its watchers.
    pub fn close(&mut self, stream: StreamId) {
        let Some(ended) = self.streams.get_mut(stream.0 as usize) else {
            return;
        };
        if ended.queued {
            self.ready.retain(|other| *other != stream.0);
        }
        for watcher in std::mem::take(&mut ended.watchers).into_values() {
            self.remove(watcher);
        }
        self.blocked.remove(&stream.0);
        self.streams.remove(stream.0 as usize);
    }

    /// Creates a watcher, or reports why it cannot.
    pub fn create(
        &mut self,
        stream: StreamId,
        reader: Reader,
        request: &WatchCreateRequest,
        outbox: &mut impl Outbox,
    ) {
        let revision = self.revision;
        let response = match self.try_create(stream, reader, request) {
            Ok(watch_id) => Delivery::Created { watch_id, revision },
            Err(rejection) => Delivery::Refused {
                rejection,
                revision,
            },
        };
        outbox.send(stream, response);
    }

    fn try_create(
        &mut self,
        id: StreamId,
        reader: Reader,
        request: &WatchCreateRequest,
    ) -> Result<i64, WatchRejected> {
        if request.start_revision < 0 {
            return Err(WatchRejected::Compacted);
        }
        let range =
            WatchRange::new(&request.key, &request.range_end).ok_or(WatchRejected::EmptyRange)?;
        let stream = self
            .streams
            .get_mut(id.0 as usize)
            .ok_or(WatchRejected::EmptyRange)?;
        // The caller has checked this too, but a change of users or roles may have overtaken it.
        let admitted = self.permissions.admit(&reader, &range);
        admitted.map_err(WatchRejected::Forbidden)?;
        let watch_id = stream
            .free_watch_id(request.watch_id)
            .ok_or(WatchRejected::DuplicateId)?;
        stream.reader = reader;

        let watcher = self
            .watchers
            .insert(Watcher::new(range, id.0, watch_id, request)) as u32;
        stream.watchers.insert(watch_id, watcher);
        self.live.insert(&mut self.watchers, watcher);
        let start = request.start_revision;
        if start > self.revision {
            let this = &mut self.watchers[watcher as usize];
            (this.next, this.future) = (start, true);
            stream.future += 1;
            self.future.insert((start, watcher));
        } else if start > 0 {
            self.fall_behind(watcher, start);
        }
        Ok(watch_id)
    }

    /// Cancels a watcher and confirms it. An unknown ID has no effect and gets no response.
    pub fn cancel(&mut self, id: StreamId, watch_id: i64, outbox: &mut impl Outbox) {
        let stream = self.streams.get_mut(id.0 as usize);
        let was_compacted = stream.is_some_and(|it| it.compacted.remove(&watch_id));
        if self.end(id, watch_id) || was_compacted {
            outbox.send(
                id,
                Delivery::Canceled {
                    watch_id,
                    revision: self.revision,
                },
            );
        }
    }

    /// Ends a watcher; returns whether it existed.
    pub(super) fn end(&mut self, id: StreamId, watch_id: i64) -> bool {
        let Some(stream) = self.streams.get_mut(id.0 as usize) else {
            return false;
        };
        let Some(watcher) = stream.watchers.remove(&watch_id) else {
            return false;
        };
        self.remove(watcher);
        true
    }

    fn remove(&mut self, watcher: u32) {
        if self.watchers[watcher as usize].synced {
            self.live.remove(&mut self.watchers, watcher);
        } else {
            self.leave_behind(watcher);
        }
        let gone = self.watchers.remove(watcher as usize);
        if gone.future {
            self.streams[gone.stream as usize].future -= 1;
            self.future.remove(&(gone.next, watcher));
        }
    }

    /// Reports progress if all watchers of a stream are at the hub's revision.
    pub fn progress(&mut self, id: StreamId, outbox: &mut impl Outbox) {
        let Some(stream) = self.streams.get_mut(id.0 as usize) else {
            return;
        };
        let waiting = stream.future > 0 || !stream.unsynced.is_empty();
        if !stream.watchers.is_empty() && !waiting {
            let revision = self.revision;
            stream.owes_progress = !outbox.try_send(id, Delivery::Progress { revision });
        }
    }

    /// Handles a stream's progress interval: synced watchers that requested notifications and have
    /// received nothing since the last interval are sent their progress, all in one delivery.
    pub fn progress_interval(&mut self, id: StreamId, outbox: &mut impl Outbox) {
        let Some(stream) = self.streams.get_mut(id.0 as usize) else {
            return;
        };
        let mut parts = Vec::new();
        for (watch_id, watcher) in &stream.watchers {
            let watcher = &mut self.watchers[*watcher as usize];
            let was_quiet = std::mem::replace(&mut watcher.quiet, true);
            if watcher.progress && was_quiet && watcher.synced && !watcher.future {
                parts.push(Part {
                    watch_id: *watch_id,
                    fragment: false,
                    events: 0,
                    first_revision: 0,
                    revision: self.revision,
                });
            }
        }
        if !parts.is_empty() {
            let progress = Delivery::Events(Events {
                revision: self.revision,
                fields: Arc::default(),
                shares: Vec::new(),
                parts,
                unread: Vec::new(),
            });
            stream.owes_interval = !outbox.try_send(id, progress);
        }
    }

    /// Signals that a stream has room again.
    pub fn drained(&mut self, id: StreamId, outbox: &mut impl Outbox) {
        let Some(stream) = self.streams.get_mut(id.0 as usize) else {
            return;
        };
        stream.room = Room::Any;
        self.blocked.remove(&id.0);
        if std::mem::take(&mut stream.owes_interval) {
            self.progress_interval(id, outbox);
        }
        if std::mem::take(&mut self.streams[id.0 as usize].owes_progress) {
            self.progress(id, outbox);
        }
        self.mark_ready(id.0);
    }

    /// Evicts those of the last deliveries of a stream that are evictable. Their watchers catch
    /// up from history after [`Hub::drained`], unless one of the other deliveries has ended them.
    pub fn evict(&mut self, id: StreamId, deliveries: &[Delivery]) {
        let Some(stream) = self.streams.get_mut(id.0 as usize) else {
            return;
        };
        stream.room = Room::None;
        // Their IDs may belong to new watchers by now.
        let mut ended = BTreeSet::new();
        for delivery in deliveries.iter().rev() {
            match delivery {
                Delivery::Created { .. } | Delivery::Refused { .. } => {}
                Delivery::Canceled { watch_id, .. }
                | Delivery::Compacted { watch_id, .. }
                | Delivery::Damaged { watch_id, .. }
                | Delivery::Denied { watch_id } => _ = ended.insert(*watch_id),
                Delivery::AllDenied | Delivery::LoginRequired => return,
                Delivery::Progress { .. } => self.streams[id.0 as usize].owes_progress = true,
                Delivery::Events(events) => {
                    for part in events
                        .parts
                        .iter()
                        .filter(|it| !ended.contains(&it.watch_id))
                    {
                        match part.events {
                            0 => self.streams[id.0 as usize].owes_interval = true,
                            _ => self.rewind(id, part.watch_id, part.first_revision),
                        }
                    }
                }
            }
        }
    }

    fn rewind(&mut self, id: StreamId, watch_id: i64, revision: i64) {
        let Some(&at) = self.streams[id.0 as usize].watchers.get(&watch_id) else {
            return;
        };
        let watcher = &self.watchers[at as usize];
        if watcher.synced {
            self.fall_behind(at, revision);
        } else if watcher.next > revision {
            self.set_next(at, revision);
        }
    }

    /// Publishes the changes of the next main revision. Changes published before are ignored; if
    /// revisions are skipped, changes were lost, which is handled like [`Hub::skip_to`]. `view`
    /// must not be older than that revision. After an error the hub must not be used any more.
    pub fn notify(
        &mut self,
        changes: &[Change],
        view: &View,
        outbox: &mut impl Outbox,
    ) -> Result<(), MvccError> {
        let Some(revision) = changes.first().map(|change| change.row.revision.main) else {
            return Ok(());
        };
        if revision <= self.revision {
            return Ok(());
        }
        self.skip_to(revision - 1);
        self.advance(revision);

        for Change { row, record, .. } in changes {
            if self.scratch.hits.len() > LIVE_HITS_MAX {
                self.leave_hits_to_history(revision);
            }
            let first_hit = self.scratch.hits.len();
            let hits = &mut self.scratch.hits;
            self.live.holding(&self.watchers, &row.key, |at, watcher| {
                if watcher.next <= revision && watcher.wants(row.tombstone) {
                    hits.push((at, u32::from(watcher.prev_kv)));
                }
            });
            self.scratch
                .encode(first_hit, (row, record), view, Some(&self.footprint))?;
        }
        let rejected = self.deliver(revision, Origin::Live, changes.len() > 1, outbox);
        for watcher in rejected {
            self.fall_behind(watcher, revision);
        }
        Ok(())
    }

    fn leave_hits_to_history(&mut self, revision: i64) {
        for (watcher, _) in std::mem::take(&mut self.scratch.hits) {
            if self.watchers[watcher as usize].synced {
                self.fall_behind(watcher, revision);
            }
        }
        self.scratch.fields.clear();
        self.scratch.revisions.clear();
        self.scratch.unread.clear();
    }

    /// Moves the hub to `revision` without publishing the changes (because a snapshot was
    /// installed, or there were no watchers). Watchers catch up from history.
    pub fn skip_to(&mut self, revision: i64) {
        if revision <= self.revision {
            return;
        }
        let told = self.revision;
        self.advance(revision);
        let synced = |(at, watcher): (usize, &Watcher)| {
            let next = watcher.next.max(told + 1);
            (watcher.synced && next <= revision).then_some((at as u32, next))
        };
        for (watcher, next) in self.watchers.iter().filter_map(synced).collect::<Vec<_>>() {
            self.fall_behind(watcher, next);
        }
    }

    fn advance(&mut self, revision: i64) {
        self.revision = revision;
        while let Some((start, watcher)) = self.future.first().copied()
            && start <= revision
        {
            self.future.pop_first();
            let arrived = &mut self.watchers[watcher as usize];
            arrived.future = false;
            self.streams[arrived.stream as usize].future -= 1;
        }
    }

    /// Marks a synced watcher as unsynced.
    fn fall_behind(&mut self, watcher: u32, next: i64) {
        self.live.remove(&mut self.watchers, watcher);
        self.behind.insert(&mut self.watchers, watcher);
        let this = &mut self.watchers[watcher as usize];
        (this.synced, this.next) = (false, next);
        let stream = this.stream;
        self.streams[stream as usize]
            .unsynced
            .insert((next, watcher));
        self.unsynced += 1;
        self.mark_ready(stream);
    }

    /// Sets the next revision of an unsynced watcher. It is synced if that is after the hub's.
    pub(super) fn set_next(&mut self, watcher: u32, next: i64) {
        if next > self.revision {
            self.leave_behind(watcher);
            self.live.insert(&mut self.watchers, watcher);
        } else {
            let this = &self.watchers[watcher as usize];
            let unsynced = &mut self.streams[this.stream as usize].unsynced;
            unsynced.remove(&(this.next, watcher));
            unsynced.insert((next, watcher));
        }
        let this = &mut self.watchers[watcher as usize];
        (this.synced, this.next) = (next > self.revision, next);
    }

    fn leave_behind(&mut self, watcher: u32) {
        self.behind.remove(&mut self.watchers, watcher);
        let this = &self.watchers[watcher as usize];
        let stream = &mut self.streams[this.stream as usize];
        stream.unsynced.remove(&(this.next, watcher));
        self.unsynced -= 1;
    }

    pub(super) fn mark_ready(&mut self, id: u32) {
        let stream = &mut self.streams[id as usize];
        if !stream.queued
            && stream.room == Room::Any
            && !stream.reading
            && !stream.unsynced.is_empty()
        {
            stream.queued = true;
            self.ready.push_back(id);
        }
    }

    /// Sends the matched events, which are all up to `revision`, in one delivery per stream.
    /// Returns the watchers whose stream had no room. `several` means that a watcher may have
    /// matched more than once.
    pub(super) fn deliver(
        &mut self,
        revision: i64,
        origin: Origin,
        several: bool,
        outbox: &mut impl Outbox,
    ) -> Vec<u32> {
        let mut rejected = Vec::new();
        if self.scratch.hits.is_empty() {
            return rejected;
        }
        let fields: Arc<[Bytes]> = self.scratch.fields.drain(..).collect();
        let mut hits = std::mem::take(&mut self.scratch.hits);
        if several {
            hits.sort_by_key(|(watcher, _)| *watcher);
        }
        for share in hits.chunk_by(|a, b| a.0 == b.0) {
            let mut rest = share;
            while !rest.is_empty() {
                let count = if several {
                    self.scratch.fitting_hits(rest, &fields)
                } else {
                    rest.len()
                };
                let (part, later) = rest.split_at(count);
                let next = later
                    .first()
                    .map(|hit| self.scratch.revisions[hit.1 as usize]);
                self.add_to_delivery(part, next.map_or(revision, |next| next - 1));
                rest = later;
            }
        }
        self.scratch.revisions.clear();
        hits.clear();
        self.scratch.hits = hits;

        let mut streams = std::mem::take(&mut self.scratch.streams);
        let mut batch = EventBatch::new(&fields, &self.scratch.unread, &mut self.scratch.positions);
        for id in streams.drain(..) {
            let stream = &mut self.streams[id as usize];
            let mut events = Events {
                revision,
                fields: fields.clone(),
                shares: std::mem::take(&mut stream.shares),
                parts: std::mem::take(&mut stream.parts),
                unread: Vec::new(),
            };
            batch.narrow(&mut events);
            let (id, delivery) = (StreamId(id), Delivery::Events(events));
            let (is_sent, room_left) = match origin {
                _ if stream.room == Room::None => (false, Room::None),
                Origin::Live => (outbox.try_send(id, delivery), Room::None),
                Origin::History => (outbox.try_send_history(id, delivery), Room::LiveOnly),
            };
            if !is_sent {
                stream.room = room_left;
                self.blocked
                    .extend((origin == Origin::History).then_some(id.0));
                rejected.append(&mut stream.recipients);
            }
            stream.recipients.clear();
        }
        self.scratch.streams = streams;
        self.scratch.unread.clear();
        rejected
    }

    /// Adds a watcher's events up to `revision` to its stream's delivery.
    fn add_to_delivery(&mut self, share: &[(u32, u32)], revision: i64) {
        let Some((at, field)) = share.first().copied() else {
            return;
        };
        let watcher = &mut self.watchers[at as usize];
        watcher.quiet = false;
        let stream = &mut self.streams[watcher.stream as usize];
        if stream.parts.is_empty() {
            self.scratch.streams.push(watcher.stream);
        }
        stream.parts.push(Part {
            watch_id: watcher.watch_id,
            fragment: watcher.fragment,
            events: share.len() as u32,
            first_revision: self.scratch.revisions[field as usize],
            revision,
        });
        stream.shares.extend(share.iter().map(|(_, field)| *field));
        stream.recipients.push(at);
    }
}

impl Stream {
    /// The ID for a new watcher: the requested one if it is free, or the next free one if none was
    /// requested.
    fn free_watch_id(&mut self, asked: i64) -> Option<i64> {
        if asked != 0 {
            return (!self.watchers.contains_key(&asked)).then_some(asked);
        }
        while self.watchers.contains_key(&self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        Some(self.next_watch_id - 1)
    }
}

impl Scratch {
    /// How many of a watcher's first hits go into one response: whole revisions, and at least one.
    fn fitting_hits(&self, hits: &[(u32, u32)], fields: &[Bytes]) -> usize {
        let revision = |hit: &(u32, u32)| self.revisions[hit.1 as usize];
        let (mut count, mut bytes) = (0, 0);
        for hits in hits.chunk_by(|a, b| revision(a) == revision(b)) {
            let sizes = hits
                .iter()
                .map(|hit| fields[hit.1 as usize].len() + self.unread_bytes(hit.1));
            bytes += sizes.sum::<usize>();
            if count > 0 && bytes > self.limits.watch_response_bytes_max {
                break;
            }
            count += hits.len();
        }
        count
    }

    fn unread_bytes(&self, field: u32) -> usize {
        let found = self.unread.binary_search_by_key(&field, |it| it.field);
        found.map_or(0, |at| self.unread[at].record_bytes as usize)
    }

    /// Encodes the event of one change for the hits from `first_hit` on, which say whether the
    /// previous pair is wanted: with and without that pair, as needed.
    pub(super) fn encode(
        &mut self,
        first_hit: usize,
        (row, record): (&RevisionRow, &[u8]),
        view: &View,
        footprint: Option<&Footprint>,
    ) -> Result<(), MvccError> {
        let mut fields: [Option<u32>; 2] = [None; 2];
        for hit in first_hit..self.hits.len() {
            let with_prev = self.hits[hit].1 == 1;
            let field = match fields[usize::from(with_prev)] {
                Some(field) => field,
                None => {
                    let prev = if with_prev {
                        self.previous(row, view)?
                    } else {
                        None
                    };
                    let event = encode_event(row, record, prev.as_deref());
                    let unread_bytes = self.unread_bytes(self.fields.len() as u32);
                    self.fields.push(match footprint {
                        Some(footprint) => footprint.attach(event, unread_bytes),
                        None => event.into(),
                    });
                    self.revisions.push(row.revision.main);
                    self.fields.len() as u32 - 1
                }
            };
            fields[usize::from(with_prev)] = Some(field);
            self.hits[hit].1 = field;
        }
        Ok(())
    }

    /// A key's pair before the main revision of a change, for the next field; `None` if the change
    /// created the key, or if the pair is compacted, corrupt or left unread.
    fn previous(&mut self, row: &RevisionRow, view: &View) -> Result<Option<Bytes>, MvccError> {
        let (main, values) = (row.revision.main, view.values());
        if !row.tombstone && row.create_revision == main {
            return Ok(None);
        }
        let (revision, record_bytes) = match view.locate(&row.key, main - 1) {
            Ok(Some(found)) => found,
            Ok(None) | Err(MvccError::Compacted) => return Ok(None),
            Err(error) => return Err(error),
        };
        if let Some(record) = values.remembered(revision) {
            return Ok(Some(record));
        }
        if self.defers_cold_reads && values.is_cold() {
            self.unread.push(UnreadPrevious {
                field: self.fields.len() as u32,
                revision,
                record_bytes,
            });
            return Ok(None);
        }
        // A superseded record is rarely read again, so it is not cached.
        match values.records(&[revision], false) {
            Err(StoreError::DamagedRecord { .. }) => Ok(None),
            records => Ok(records?.pop().flatten()),
        }
    }
}
