//! Brings unsynced watchers up to date in bounded steps through the history.
//!
//! A step reads one chunk of history for one watcher, the *leader*, and also serves other watchers
//! of the same range whose next revision is in that chunk. The read borrows nothing from the hub,
//! so another thread can run it.
//!
//! Invariants:
//! - A chunk has whole main revisions, and none after the hub's revision: those arrive live.
//! - A watcher advances only if its stream has accepted the delivery, and is synced once it has
//!   passed the hub's revision.
//! - The result of a read is used only if its leader still needs exactly that range and revision.
//! - A watcher whose next change is compacted or corrupt is ended with that reason. It never skips
//!   the change.

use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;

use super::delivery::Delivery;
use super::hub::{Hub, Origin, Room, Stream, StreamId};
use super::watcher::WatchRange;
use super::{Outbox, Watcher};
use crate::mvcc::{MvccError, PastChange, View};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::types::Revision;
use etcd_storage::store::StoreError;

/// Size of records after which a step ends.
const STEP_BYTES_MAX: usize = 1 << 20;
/// While more streams are catching up, steps shrink in proportion, by at most this divisor: each
/// stream holds a step or two.
const FULL_STEP_STREAMS_MAX: usize = 32;
const STEP_DIVISOR_MAX: usize = 64;
/// Whatever the others do, a step may be this fraction of the history that its stream has taken. A
/// stalled stream takes none.
const EARNED_STEP_PART: usize = 32;
/// Maximum number of watchers examined, and of events delivered, per step.
const STEP_WATCHERS_MAX: usize = 4096;
const STEP_EVENTS_MAX: usize = 64 * 1024;

/// A part of the history of a range.
struct HistoryChunk {
    changes: Vec<PastChange>,
    /// The first main revision after it.
    to: i64,
}

/// The read of a step, which any thread can run.
pub struct HistoryRead {
    stream: u32,
    /// The watcher for which it is made, with its range and its next revision.
    leader: u32,
    range: WatchRange,
    from: i64,
    /// The hub's revision. A view may be newer, but the hub receives those changes live.
    up_to: i64,
    bytes_max: usize,
}

/// A [`HistoryRead`] that has run.
pub struct HistoryResult(HistoryRead, Result<HistoryChunk, MvccError>);

impl HistoryRead {
    pub fn stream(&self) -> StreamId {
        StreamId(self.stream)
    }

    /// Whether running it is likely to wait for the disk.
    pub fn is_cold(&self, view: &View) -> bool {
        view.values().is_cold() && !view.values().is_recent(self.from)
    }

    /// `view` must not be older than the hub's revision.
    pub fn run(self, view: &View) -> HistoryResult {
        let chunk = self.chunk(view);
        HistoryResult(self, chunk)
    }

    fn chunk(&self, view: &View) -> Result<HistoryChunk, MvccError> {
        let mut chunk = HistoryChunk {
            changes: Vec::new(),
            to: self.from,
        };
        let mut bytes = 0;
        let (limits, bytes_max) = (view.limits(), self.bytes_max);
        let divisor = STEP_BYTES_MAX / bytes_max;
        for _ in 0..limits.catch_up_reads_max {
            let read = match view.changes_within(
                &self.range.keys(),
                chunk.to,
                limits
                    .catch_up_rows_max
                    .div_ceil(divisor.div_ceil(limits.catch_up_reads_max)),
                (bytes_max - bytes) as u64,
            ) {
                // Reported by the next step, after all earlier changes have been delivered.
                Err(MvccError::Store(StoreError::DamagedRecord { .. })) if chunk.to > self.from => {
                    break;
                }
                read => read?,
            };
            let lengths = read.changes.iter().map(|change| change.record.len());
            bytes += lengths.sum::<usize>();
            chunk.changes.extend(read.changes);
            chunk.to = read.next;
            if chunk.to > self.up_to
                || chunk.changes.len() >= limits.catch_up_changes_max
                || bytes >= bytes_max
            {
                break;
            }
        }
        let count = chunk
            .changes
            .partition_point(|it| it.row.revision.main <= self.up_to);
        chunk.changes.truncate(count);
        chunk.to = chunk.to.min(self.up_to + 1);
        Ok(chunk)
    }
}

impl Hub {
    /// Performs one step: serves the next watcher of the next stream that is behind, together with
    /// others of the same range that need the same part of the history. Does nothing unless a
    /// stream with room is behind. `view` must not be older than the hub's revision.
    pub fn catch_up(&mut self, view: &View, outbox: &mut impl Outbox) -> Result<(), MvccError> {
        match self.begin_catch_up(view, outbox) {
            Some(read) => self.finish_catch_up(read.run(view), view, outbox),
            None => Ok(()),
        }
    }

    /// The first half of [`Hub::catch_up`]. The stream gets no further step until the second.
    pub fn begin_catch_up(&mut self, view: &View, outbox: &mut impl Outbox) -> Option<HistoryRead> {
        let leading = self.ready.pop_front()?;
        self.streams[leading as usize].queued = false;
        self.end_compacted(leading, view.compact_revision(), outbox);
        let stream = &mut self.streams[leading as usize];
        if stream.room != Room::Any {
            return None;
        }
        let (from, leader) = stream.next_unsynced(self.revision)?;
        stream.reading = true;
        let divisor = (self.ready.len() + self.blocked.len()) / FULL_STEP_STREAMS_MAX;
        let share = STEP_BYTES_MAX / divisor.clamp(1, STEP_DIVISOR_MAX);
        Some(HistoryRead {
            stream: leading,
            leader,
            range: self.watchers[leader as usize].range.clone(),
            from,
            up_to: self.revision,
            bytes_max: (stream.history_bytes / EARNED_STEP_PART).clamp(share, STEP_BYTES_MAX),
        })
    }

    /// The second half of [`Hub::catch_up`]. Anything may have happened to the hub since the first.
    pub fn finish_catch_up(
        &mut self,
        HistoryResult(read, chunk): HistoryResult,
        view: &View,
        outbox: &mut impl Outbox,
    ) -> Result<(), MvccError> {
        let is_wanted = self.wants(&read);
        match chunk {
            Ok(chunk) if is_wanted => self.serve(&read, &chunk, view, outbox)?,
            Err(MvccError::Store(StoreError::DamagedRecord { revision, key })) if is_wanted => {
                self.end_corrupt(read.leader, revision, key, outbox);
            }
            // After a compaction, the next view shows what has become of the watcher.
            Ok(_)
            | Err(MvccError::Compacted | MvccError::Store(StoreError::DamagedRecord { .. })) => {}
            Err(error) => return Err(error),
        }
        self.end_catch_up(&read);
        Ok(())
    }

    /// Whether a watcher still needs a read: another one may have served it. Slots are reused, but
    /// the history of a range is the same for any watcher.
    pub fn wants(&self, read: &HistoryRead) -> bool {
        let stream = self.streams.get(read.stream as usize);
        stream.is_some_and(|it| it.unsynced.contains(&(read.from, read.leader)))
            && self.watchers[read.leader as usize].range == read.range
    }

    /// Ends a step without the result of its read.
    pub fn end_catch_up(&mut self, read: &HistoryRead) {
        if let Some(stream) = self.streams.get_mut(read.stream as usize) {
            stream.reading = false;
            self.mark_ready(read.stream);
        }
    }

    fn serve(
        &mut self,
        read: &HistoryRead,
        chunk: &HistoryChunk,
        view: &View,
        outbox: &mut impl Outbox,
    ) -> Result<(), MvccError> {
        let chosen = self.choose(read.leader, read.from, chunk);
        for change in &chunk.changes {
            self.hit(change, &chosen, view)?;
        }
        let mut rejected = self.deliver(chunk.to - 1, Origin::History, true, outbox);
        rejected.sort_unstable();
        if rejected.binary_search(&read.leader).is_err() {
            let bytes = chunk.changes.iter().map(|change| change.record.len());
            self.streams[read.stream as usize].history_bytes += bytes.sum::<usize>();
        }
        for (next, watcher) in chosen {
            if rejected.binary_search(&watcher).is_err() {
                self.advance_watcher(watcher, next, chunk.to);
                let stream = &mut self.streams[self.watchers[watcher as usize].stream as usize];
                if stream.unsynced.is_empty() {
                    stream.history_bytes = 0;
                }
            }
        }
        self.streams[read.stream as usize].cursor = (chunk.to, read.leader);
        Ok(())
    }

    /// Ends the watchers of a stream that need compacted revisions.
    fn end_compacted(&mut self, id: u32, compact_revision: i64, outbox: &mut impl Outbox) {
        while let Some((next, watcher)) = self.streams[id as usize].unsynced.first().copied()
            && next < compact_revision
            && self.streams[id as usize].room != Room::None
        {
            if is_mutated(Mutation::DropCompacted) {
                self.advance_watcher(watcher, next, compact_revision);
                continue;
            }
            let watch_id = self.watchers[watcher as usize].watch_id;
            if outbox.try_send(
                StreamId(id),
                Delivery::Compacted {
                    watch_id,
                    compact_revision,
                },
            ) {
                self.end(StreamId(id), watch_id);
                self.streams[id as usize].compacted.insert(watch_id);
            } else {
                self.streams[id as usize].room = Room::None;
            }
        }
    }

    /// Ends a watcher whose next change cannot be read, and reports the reason.
    fn end_corrupt(
        &mut self,
        watcher: u32,
        revision: Revision,
        key: Bytes,
        outbox: &mut impl Outbox,
    ) {
        let Watcher {
            stream, watch_id, ..
        } = self.watchers[watcher as usize];
        let id = StreamId(stream);
        let delivery = Delivery::Damaged {
            watch_id,
            revision,
            key,
        };
        if outbox.try_send(id, delivery) {
            self.end(id, watch_id);
        } else {
            self.streams[stream as usize].room = Room::None;
        }
    }

    /// The leader, and other watchers of its range that need part of these changes and none before
    /// them.
    fn choose(&self, leader: u32, from: i64, chunk: &HistoryChunk) -> Vec<(i64, u32)> {
        let mut chosen = vec![(from, leader)];
        let chosen_max = (STEP_EVENTS_MAX / chunk.changes.len().max(1)).max(1);
        let mut at = self.watchers[leader as usize].ring_next;
        for _ in 0..STEP_WATCHERS_MAX {
            if at == leader || chosen.len() >= chosen_max {
                break;
            }
            let watcher = &self.watchers[at as usize];
            let fits = (from..chunk.to).contains(&watcher.next);
            if fits && self.streams[watcher.stream as usize].room == Room::Any {
                chosen.push((watcher.next, at));
            }
            at = watcher.ring_next;
        }
        chosen
    }

    /// Assigns a change to those of the chosen watchers that want it.
    fn hit(
        &mut self,
        change: &PastChange,
        chosen: &[(i64, u32)],
        view: &View,
    ) -> Result<(), MvccError> {
        let row = &change.row;
        let first_hit = self.scratch.hits.len();
        for (next, at) in chosen {
            let watcher = &self.watchers[*at as usize];
            if *next <= row.revision.main && watcher.wants(row.tombstone) {
                self.scratch.hits.push((*at, u32::from(watcher.prev_kv)));
            }
        }
        self.scratch
            .encode(first_hit, (row, &change.record), view, None)
    }

    /// Records that a watcher that needed `next` has received everything before `to`.
    fn advance_watcher(&mut self, watcher: u32, next: i64, to: i64) {
        if to > next {
            self.set_next(watcher, to + i64::from(is_mutated(Mutation::SkipRevision)));
        }
    }
}

impl Stream {
    /// The first watcher after the cursor that is behind, in rounds; `revision` is the hub's.
    fn next_unsynced(&mut self, revision: i64) -> Option<(i64, u32)> {
        let mut behind = self.unsynced.range((Excluded(self.cursor), Unbounded));
        let next = behind.next().filter(|(next, _)| *next <= self.round);
        if next.is_none() {
            self.round = revision;
        }
        next.or_else(|| self.unsynced.first()).copied()
    }
}
