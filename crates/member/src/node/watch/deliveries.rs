//! The deliveries that wait for one watch stream, and their share of the memory budget.
//!
//! A live delivery never waits for memory: it exists once for all streams that get the same, and a
//! queue holds a pointer to it. A stream has one share for all of them, which the budget evicts
//! if the stream stalls while all live events exceed their limit. A delivery from history needs a
//! share first; otherwise it is rejected, and read again. Both kinds have the queue's limits to
//! themselves, so that neither starves the other.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use etcd_accounting::{Meter, Reclaimer, Reservation};
use etcd_base::footprint::{Footprint, FootprintPart};
use etcd_core::watch::{Delivery, Events};
use etcd_platform::metrics;

/// A stream's queue takes this many deliveries of any size, as etcd's does: a compaction ends a
/// watcher whose events are not queued.
const DELIVERIES_MIN: usize = 128;
/// It takes more of them up to this size.
const BYTES_QUEUED_MAX: usize = 4 << 20;
/// While this many previous pairs are being read for a stream, it takes no history that needs more:
/// they would delay its first delivery.
const UNREAD_MAX: usize = 1024;

/// What a stream may buffer without the memory budget, so that one that keeps up takes no further
/// lock.
const BYTES_UNCOUNTED_MAX: usize = 16 << 10;
/// A stream's only delivery from history needs no share up to this size, so that thousands of
/// streams do not queue for one.
const HISTORY_UNCOUNTED_MAX: usize = 64 << 10;
/// The memory of a share itself.
const SHARE_BYTES: usize = 512;
/// An idle stream keeps room for this many deliveries.
const IDLE_CAPACITY_MAX: usize = 16;

/// Deliveries waiting for one stream.
pub(crate) struct Queue {
    /// The stream's ID, set by the hub with its first request.
    id: AtomicU32,
    deliveries_max: usize,
    pub(crate) meter: Meter,
    footprint: Footprint,
    /// Asks the hub to call [`Queue::take_back`].
    evict: Reclaimer,
    state: Mutex<QueueState>,
}

/// The result of [`Queue::take`].
pub(crate) enum Taken {
    Delivery(Delivery),
    /// The hub is waiting for room, and there is some.
    Drained,
    /// No more deliveries follow.
    End,
}

/// The result of queuing a delivery.
pub(crate) enum Pushed {
    Rejected,
    /// The caller wakes the stream, at once with [`Queue::wake`], or in its turn with this waker.
    /// `None`: it needs no further turn.
    Queued(Option<Waker>),
}

pub(crate) struct Queued {
    delivery: Delivery,
    /// 0 for the response to a request, which counts towards no limit.
    bytes: usize,
    is_history: bool,
    memory: Option<Reservation>,
    _footprint: Option<FootprintPart>,
    completion: Option<Completion>,
}

/// The fields of a delivery with their previous pairs, once these have been read.
pub(crate) type Completion = Arc<OnceLock<Arc<[Bytes]>>>;

impl Queued {
    fn new(delivery: Delivery, completion: Option<Completion>, is_history: bool) -> Self {
        Self {
            bytes: delivery.bytes(),
            delivery,
            is_history,
            memory: None,
            _footprint: None,
            completion,
        }
    }

    pub(crate) fn live(
        delivery: Delivery,
        completion: Option<Completion>,
        footprint: &Footprint,
    ) -> Arc<Self> {
        Arc::new(Self {
            _footprint: Some(
                footprint.count(size_of::<Self>() - size_of::<Delivery>() + delivery.own_bytes()),
            ),
            ..Self::new(delivery, completion, false)
        })
    }

    /// Whether it can stand for another stream's delivery of the same revision.
    pub(crate) fn is_same(&self, other: &Events, completion: Option<&Completion>) -> bool {
        matches!(&self.delivery, Delivery::Events(own)
            if Arc::ptr_eq(&own.fields, &other.fields) && own.parts == other.parts && own.shares == other.shares)
            && self.completion.as_ref().map(Arc::as_ptr) == completion.map(Arc::as_ptr)
    }

    fn is_complete(&self) -> bool {
        self.completion.as_ref().is_none_or(|it| it.get().is_some())
    }

    fn into_delivery(self: Arc<Self>) -> (Delivery, Option<Reservation>) {
        let fields = self.completion.as_deref().and_then(OnceLock::get).cloned();
        let (mut delivery, memory) = match Arc::try_unwrap(self) {
            Ok(last) => (last.delivery, last.memory),
            Err(shared) => (shared.delivery.clone(), None),
        };
        if let (Delivery::Events(events), Some(fields)) = (&mut delivery, fields) {
            (events.fields, events.unread) = (fields, Vec::new());
        }
        (delivery, memory)
    }
}

/// A stream's share for its live deliveries.
struct LiveShare {
    reservation: Reservation,
    bytes: usize,
    /// Of the deliveries that were queued when it began. It is renewed after them, so it is no
    /// older than the oldest delivery.
    deliveries_left: usize,
    /// The queue's buffer and this share.
    _footprint: FootprintPart,
}

/// The deliveries of one kind in a queue.
#[derive(Clone, Copy, Default)]
struct PendingEvents {
    count: usize,
    bytes: usize,
}

#[derive(Default)]
struct QueueState {
    deliveries: VecDeque<Arc<Queued>>,
    live: PendingEvents,
    history: PendingEvents,
    live_share: Option<LiveShare>,
    /// Memory for the delivery taken last, which is being sent.
    taken_memory: Option<Reservation>,
    /// The size of a delivery from history that was rejected for lack of memory.
    needed_bytes: Option<usize>,
    /// The wait for that memory, and its result, for the next attempt.
    reserving: Option<BoxFuture<'static, Reservation>>,
    credit: Option<Reservation>,
    waker: Option<Waker>,
    /// Whether a copy of the waker waits for its turn.
    awaits_turn: bool,
    /// Whether the stream has sent all that it has taken, and waits for more.
    is_idle: bool,
    /// Whether deliveries were rejected or taken back, so that the hub is waiting for room.
    rejected: bool,
    closed: bool,
}

impl Queue {
    pub(crate) fn new(
        meter: Meter,
        deliveries_max: usize,
        footprint: Footprint,
        evict: Reclaimer,
    ) -> Self {
        Self {
            meter,
            deliveries_max,
            footprint,
            evict,
            id: AtomicU32::new(u32::MAX),
            state: Mutex::default(),
        }
    }

    /// Takes the next delivery, which cannot be evicted then.
    pub(crate) fn take(&self, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut state = self.state.lock();
        (state.taken_memory, state.awaits_turn) = (None, false);
        self.poll_memory(&mut state, cx);
        self.update_share(&mut state);
        // Synced watchers may keep the queue from ever being empty.
        let has_room = state.history.count == 0
            && state.needed_bytes.is_none()
            && state.reserving.is_none()
            && !self.is_full(state.live, 0);
        if has_room && std::mem::take(&mut state.rejected) {
            return Poll::Ready(Taken::Drained);
        }
        state.is_idle = !state.deliveries.front().is_some_and(|it| it.is_complete());
        if !state.is_idle
            && let Some(next) = state.deliveries.pop_front()
        {
            state.subtract(&next);
            self.update_share(&mut state);
            let (delivery, memory) = next.into_delivery();
            (state.taken_memory, state.waker) = (memory, None);
            return Poll::Ready(Taken::Delivery(delivery));
        }
        state.deliveries.shrink_to(IDLE_CAPACITY_MAX);
        if state.closed {
            return Poll::Ready(Taken::End);
        }
        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Keeps the live share within an eighth of the pending events, which takes the budget's lock
    /// only for few deliveries.
    fn update_share(&self, state: &mut QueueState) {
        let PendingEvents { count, bytes } = state.live;
        let own_bytes = SHARE_BYTES + state.deliveries.capacity() * size_of::<Arc<Queued>>();
        match &mut state.live_share {
            share if bytes <= BYTES_UNCOUNTED_MAX => *share = None,
            Some(share) if share.deliveries_left > 0 => {
                if share.bytes.abs_diff(bytes) > BYTES_UNCOUNTED_MAX.max(bytes / 8) {
                    share.reservation.resize_events(bytes);
                    (share.bytes, share._footprint) = (bytes, self.footprint.count(own_bytes));
                }
            }
            share => {
                *share = Some(LiveShare {
                    reservation: self
                        .meter
                        .register_events(bytes, &self.footprint, &self.evict),
                    bytes,
                    deliveries_left: count,
                    _footprint: self.footprint.count(own_bytes),
                })
            }
        }
    }

    /// Waits for the memory of rejected history, once the stream has sent the rest of it.
    fn poll_memory(&self, state: &mut QueueState, cx: &mut Context<'_>) {
        let has_history = state.history.count > 0;
        if let Some(bytes) = state.needed_bytes.take_if(|_| !has_history) {
            let reserve = || self.meter.clone().reserve_events(bytes, self.evict.clone());
            state.reserving.get_or_insert_with(|| Box::pin(reserve()));
        }
        if let Some(Poll::Ready(memory)) = (state.reserving.as_mut()).map(|it| it.as_mut().poll(cx))
        {
            (state.reserving, state.credit) = (None, Some(memory));
        }
    }

    /// Removes the deliveries that can be evicted. Returns them among copies of the others,
    /// unless there were none.
    pub(crate) fn take_back(&self) -> Vec<Delivery> {
        let mut state = self.state.lock();
        // An idle stream waits for the disk, and would never get an event if that read were started
        // again.
        let awaited = usize::from(state.is_idle).min(state.deliveries.len());
        if !(state.deliveries.range(awaited..)).any(|it| it.delivery.is_evictable()) {
            return Vec::new();
        }
        let mut all = Vec::with_capacity(state.deliveries.len());
        for queued in state.deliveries.split_off(awaited) {
            if queued.delivery.is_evictable() {
                state.subtract(&queued);
                all.push(queued.into_delivery().0);
            } else {
                all.push(queued.delivery.clone());
                state.deliveries.push_back(queued);
            }
        }
        state.deliveries.shrink_to(IDLE_CAPACITY_MAX);
        // It stays until the stream reads again, because it shows how long the client has stalled.
        if let Some(share) = &mut state.live_share {
            share.reservation.resize_events(0);
            (share.bytes, share._footprint) = (0, self.footprint.count(SHARE_BYTES));
        }
        state.rejected = true;
        wake(state);
        let events: usize = all.iter().map(Delivery::events).sum();
        metrics::global().pending_events.add(-(events as i64));
        all
    }

    /// The stream has ended. Its own task frees the deliveries, because writes would wait for the
    /// hub to do so.
    pub(crate) fn abandon(&self) {
        let closed = QueueState {
            closed: true,
            ..QueueState::default()
        };
        let state = std::mem::replace(&mut *self.state.lock(), closed);
        let events: usize = state.deliveries.iter().map(|it| it.delivery.events()).sum();
        metrics::global().pending_events.add(-(events as i64));
    }

    pub(crate) fn id(&self) -> u32 {
        self.id.load(Ordering::Relaxed)
    }

    pub(crate) fn set_id(&self, id: u32) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Adds a delivery if there is room. If it has a completion, it and later ones wait for that,
    /// and then for [`Queue::wake`].
    pub(crate) fn try_push(&self, queued: Arc<Queued>) -> Pushed {
        let mut state = self.state.lock();
        if state.closed || self.is_full(state.live, queued.bytes) {
            state.rejected = true;
            return Pushed::Rejected;
        }
        state.append(queued);
        self.update_share(&mut state);
        // A stream must not fall behind while it waits for its turn.
        let PendingEvents { count, bytes } = state.live;
        if self.is_full(
            PendingEvents {
                count: 2 * count,
                bytes,
            },
            bytes,
        ) {
            wake(state);
            return Pushed::Queued(None);
        }
        let awaits_turn = std::mem::replace(&mut state.awaits_turn, true);
        Pushed::Queued(state.waker.as_ref().filter(|_| !awaits_turn).cloned())
    }

    /// Like [`Self::try_push`], but also needs memory, and wakes the stream.
    pub(crate) fn try_push_history(
        &self,
        delivery: Delivery,
        completion: Option<Completion>,
    ) -> bool {
        let (mut queued, mut state) = (Queued::new(delivery, completion, true), self.state.lock());
        let (credit, has_history) = (state.credit.take(), state.history.count > 0);
        let is_reading = has_history && queued.completion.is_some() && state.unread() >= UNREAD_MAX;
        if state.closed || is_reading || self.is_full(state.history, queued.bytes) {
            state.rejected = true;
            return false;
        }
        let is_large = queued.bytes > HISTORY_UNCOUNTED_MAX;
        if is_large || has_history && state.history.bytes + queued.bytes > BYTES_UNCOUNTED_MAX {
            let bytes = queued.bytes + SHARE_BYTES;
            queued.memory = credit.or_else(|| self.meter.try_reserve_events(bytes, &self.evict));
            if queued.memory.is_none() {
                (state.rejected, state.needed_bytes) = (true, is_large.then_some(bytes));
                wake(state);
                return false;
            }
        }
        state.append(Arc::new(queued));
        wake(state);
        true
    }

    fn is_full(&self, PendingEvents { count, bytes }: PendingEvents, more_bytes: usize) -> bool {
        count >= self.deliveries_max
            || count >= DELIVERIES_MIN && bytes + more_bytes > BYTES_QUEUED_MAX
    }

    /// Adds a delivery even if there is no room.
    pub(crate) fn push(&self, delivery: Delivery) {
        let mut state = self.state.lock();
        state.release_if_ended(&delivery);
        state.deliveries.push_back(Arc::new(Queued {
            bytes: 0,
            ..Queued::new(delivery, None, false)
        }));
        wake(state);
    }

    pub(crate) fn wake(&self) {
        wake(self.state.lock());
    }

    /// No more deliveries follow.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        wake(state);
    }
}

impl QueueState {
    fn pending(&mut self, queued: &Queued) -> &mut PendingEvents {
        if queued.is_history {
            &mut self.history
        } else {
            &mut self.live
        }
    }

    /// The memory for rejected history may be meant for a watcher that ends. Any other asks again.
    fn release_if_ended(&mut self, delivery: &Delivery) {
        if let Delivery::Canceled { .. }
        | Delivery::Compacted { .. }
        | Delivery::Damaged { .. }
        | Delivery::Denied { .. } = delivery
        {
            (self.needed_bytes, self.reserving, self.credit) = (None, None, None);
        }
    }

    fn append(&mut self, queued: Arc<Queued>) {
        self.release_if_ended(&queued.delivery);
        let events = queued.delivery.events();
        metrics::global().pending_events.add(events as i64);
        let pending = self.pending(&queued);
        (pending.count, pending.bytes) = (pending.count + 1, pending.bytes + queued.bytes);
        self.deliveries.push_back(queued);
    }

    fn subtract(&mut self, queued: &Queued) {
        let pending = self.pending(queued);
        pending.count -= usize::from(queued.bytes > 0);
        pending.bytes -= queued.bytes;
        if let Some(share) = self
            .live_share
            .as_mut()
            .filter(|_| !queued.is_history && queued.bytes > 0)
        {
            share.deliveries_left = share.deliveries_left.saturating_sub(1);
        }
    }

    /// The number of previous pairs that the latest deliveries wait for.
    fn unread(&self) -> usize {
        let latest = self.deliveries.iter().rev().take(DELIVERIES_MIN);
        let unread = latest.map(|queued| match &queued.delivery {
            Delivery::Events(events) if !queued.is_complete() => events.unread.len(),
            _ => 0,
        });
        unread.sum()
    }
}

fn wake(mut state: MutexGuard<'_, QueueState>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eviction_leaves_the_delivery_that_an_idle_stream_waits_for() {
        for (is_idle, evicted) in [(true, 1), (false, 2)] {
            let stream = Queue::new(Meter::default(), 9, Footprint::default(), Arc::new(|| ()));
            for revision in [1, 2] {
                let completion = Some(Completion::default());
                stream.try_push(Queued::live(
                    Delivery::Progress { revision },
                    completion,
                    &stream.footprint,
                ));
            }
            if is_idle {
                let taken = stream.take(&mut Context::from_waker(Waker::noop()));
                assert!(taken.is_pending());
            }
            assert_eq!(stream.take_back().len(), evicted);
        }
    }
}
