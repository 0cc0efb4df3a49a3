//! Messages between watch streams and the hub's thread.
//!
//! The hub has one inbox for changes and requests, so a request made after the response to a write is processed after
//! that write. Neither side blocks: without watchers changes are not queued at all, and if too many are queued, the
//! latest are dropped. In both cases the inbox records the store's revision, and the hub reads the missing changes from
//! history.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use etcd_accounting::{Meter, Reclaimer, Reservation};
use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_core::watch::{Delivery, HistoryResult};
use etcd_platform::metrics;
use etcd_storage::store::Change;

#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// Main revisions queued for the hub; it reads further ones from history.
    pub revisions: usize,
    /// Deliveries in a stream's queue.
    pub deliveries: usize,
}

/// A stream's queue takes this many deliveries of any size that the memory budget permits, as etcd's does: a compaction ends a
/// watcher whose events are not queued.
const DELIVERIES_MIN: usize = 128;
/// It takes more of them up to this size.
const BYTES_QUEUED_MAX: usize = 4 << 20;
/// While this many previous pairs are being read for a stream, it takes no delivery that needs more: they would delay its first one.
const UNREAD_MAX: usize = 1024;

/// What a stream may buffer without the memory budget, so that one that keeps up takes no further lock.
const BYTES_UNCOUNTED_MAX: usize = 64 << 10;

/// Input of the hub.
pub(crate) enum Input {
    Changes(Arc<[Change]>),
    /// A request from a stream, made when the store was at `revision`.
    Request {
        stream: Arc<Queue>,
        revision: i64,
        request: Request,
    },
    /// The result of a cold read for a stream that is catching up.
    History(Box<HistoryResult>),
    Stop,
}

pub(crate) enum Request {
    Open,
    Create(WatchCreateRequest),
    Cancel(i64),
    Progress,
    /// A progress interval has passed.
    Interval,
    /// The queue has room again.
    Drained,
    /// The memory of the queue has been reclaimed.
    Retract,
    Close,
}

/// The hub's inbox.
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    ready: Condvar,
    limits: WatchLimits,
}

struct InboxState {
    inputs: Vec<Input>,
    revisions: usize,
    revision: i64,
    /// Whether there are watchers that need changes.
    watched: bool,
    waiting: bool,
}

impl Inbox {
    /// The inbox for a store at `revision`.
    pub(crate) fn new(revision: i64, limits: WatchLimits) -> Self {
        let state = InboxState {
            inputs: Vec::new(),
            revisions: 0,
            revision,
            watched: false,
            waiting: false,
        };
        Self {
            state: Mutex::new(state),
            ready: Condvar::new(),
            limits,
        }
    }

    fn push(&self, make: impl FnOnce(&mut InboxState) -> Option<Input>) {
        let mut state = self.state.lock();
        if let Some(input) = make(&mut state) {
            state.inputs.push(input);
            if std::mem::take(&mut state.waiting) {
                drop(state);
                self.ready.notify_one();
            }
        }
    }

    pub(crate) fn request(&self, stream: &Arc<Queue>, request: Request) {
        self.push(|state| {
            state.watched |= matches!(request, Request::Create(_));
            let (stream, revision) = (stream.clone(), state.revision);
            Some(Input::Request {
                stream,
                revision,
                request,
            })
        });
    }

    /// Publishes the state at `revision` and queues the changes that lead to it, as one step: a watch that starts after a
    /// read must not see an earlier revision. Watchers read from history whatever is not queued, as after a snapshot.
    pub(crate) fn advance(
        &self,
        revision: i64,
        changes: Vec<Arc<[Change]>>,
        publish: impl FnOnce(),
    ) {
        self.push(|state| {
            publish();
            if std::mem::replace(&mut state.revision, revision) == revision || !state.watched {
                return None;
            }
            let mut queued = changes
                .into_iter()
                .take(self.limits.revisions - state.revisions)
                .map(Input::Changes);
            state.revisions += queued.len();
            let last = queued.next_back();
            state.inputs.extend(queued);
            // An empty one wakes the hub, which then sees the revision.
            last.or_else(|| {
                state
                    .inputs
                    .is_empty()
                    .then(|| Input::Changes(Arc::default()))
            })
        });
    }

    pub(crate) fn history(&self, result: HistoryResult) {
        self.push(|_| Some(Input::History(Box::new(result))));
    }

    /// No more changes follow.
    pub(crate) fn stop(&self) {
        self.push(|_| Some(Input::Stop));
    }

    /// Records that changes are not needed, unless a request for a watcher may be queued.
    pub(crate) fn unwatch(&self) {
        let mut state = self.state.lock();
        state.watched &= !state.inputs.is_empty();
    }

    /// Blocks until there is input.
    pub(crate) fn wait(&self) {
        let mut state = self.state.lock();
        while state.inputs.is_empty() {
            state.waiting = true;
            self.ready.wait(&mut state);
        }
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn is_ready(&self) -> bool {
        !self.state.lock().inputs.is_empty()
    }

    /// Moves all input to `inputs` and returns the store's revision at that time.
    pub(crate) fn take(&self, inputs: &mut Vec<Input>) -> i64 {
        let mut state = self.state.lock();
        state.revisions = 0;
        std::mem::swap(&mut state.inputs, inputs);
        state.revision
    }
}

/// Deliveries waiting for one stream.
pub(crate) struct Queue {
    /// The stream's ID, set by the hub with its first request.
    id: AtomicU32,
    deliveries_max: usize,
    pub(crate) meter: Meter,
    /// Sends [`Request::Retract`].
    pub(crate) retract: Reclaimer,
    state: Mutex<QueueState>,
}

/// The result of [`Queue::take`].
pub(crate) enum Taken {
    /// Whether the hub is waiting for room.
    Deliveries(bool),
    /// The next delivery needs this much memory; pass it to [`Queue::credit`].
    NeedsMemory(usize),
    /// No more deliveries follow.
    End,
}

struct Queued {
    delivery: Delivery,
    bytes: usize,
    memory: Option<Reservation>,
    completion: Option<Completion>,
}

/// The fields of a delivery with their previous pairs, once these have been read.
pub(crate) type Completion = Arc<OnceLock<Arc<[Bytes]>>>;

impl Queued {
    fn is_complete(&self) -> bool {
        self.completion.as_ref().is_none_or(|it| it.get().is_some())
    }

    fn into_delivery(self) -> (Delivery, Option<Reservation>) {
        let mut delivery = self.delivery;
        let fields = self.completion.as_deref().and_then(OnceLock::get);
        if let (Delivery::Events(events), Some(fields)) = (&mut delivery, fields) {
            (events.fields, events.unread) = (fields.clone(), Vec::new());
        }
        (delivery, self.memory)
    }
}

#[derive(Default)]
struct QueueState {
    deliveries: VecDeque<Queued>,
    bytes: usize,
    /// Memory for the deliveries taken last, which are being sent.
    taken_memory: Vec<Reservation>,
    /// The size of a delivery that was rejected for lack of memory.
    needed_bytes: Option<usize>,
    /// Reserved for the next delivery that needs memory.
    credit: Option<Reservation>,
    waker: Option<Waker>,
    /// Whether the stream has sent all that it has taken, and waits for more.
    is_idle: bool,
    /// Whether a delivery was rejected, so that the hub is waiting for room.
    rejected: bool,
    /// Whether the hub is waiting because deliveries were taken back.
    retracted: bool,
    closed: bool,
}

impl Queue {
    pub(crate) fn new(meter: Meter, inbox: &Arc<Inbox>) -> Arc<Self> {
        let (deliveries_max, inbox) = (inbox.limits.deliveries, Arc::downgrade(inbox));
        Arc::new_cyclic(|queue: &Weak<Self>| {
            let queue = queue.clone();
            let retract = move || {
                if let Some((inbox, queue)) = inbox.upgrade().zip(queue.upgrade()) {
                    inbox.request(&queue, Request::Retract);
                }
            };
            Self {
                meter,
                deliveries_max,
                retract: Arc::new(retract),
                id: AtomicU32::new(u32::MAX),
                state: Mutex::default(),
            }
        })
    }

    /// Moves deliveries to `taken`, which is empty, once there are any. They cannot be retracted then, so it gets few.
    pub(crate) fn take(&self, taken: &mut VecDeque<Delivery>, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut state = self.state.lock();
        state.taken_memory.clear();
        state.is_idle = !state.deliveries.front().is_some_and(Queued::is_complete);
        if state.is_idle {
            let is_empty = state.deliveries.is_empty();
            if state.closed {
                return Poll::Ready(Taken::End);
            }
            if is_empty && state.retracted {
                return Poll::Ready(Taken::Deliveries(state.drain()));
            }
            if let Some(bytes) = state.needed_bytes.take_if(|_| is_empty) {
                return Poll::Ready(Taken::NeedsMemory(bytes));
            }
            match &mut state.waker {
                Some(waker) => waker.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let mut bytes = 0;
        while let Some(first) = state.deliveries.front()
            && first.is_complete()
            && (taken.is_empty() || bytes + first.bytes <= BYTES_UNCOUNTED_MAX)
            && let Some(next) = state.deliveries.pop_front()
        {
            bytes += next.bytes;
            let (delivery, memory) = next.into_delivery();
            state.taken_memory.extend(memory);
            taken.push_back(delivery);
        }
        state.bytes -= bytes;
        Poll::Ready(Taken::Deliveries(
            state.deliveries.is_empty() && state.drain(),
        ))
    }

    /// Removes the deliveries that can be retracted. Returns them among copies of the others, unless there were none.
    pub(crate) fn take_back(&self) -> Vec<Delivery> {
        let mut state = self.state.lock();
        // An idle stream waits for the disk, and would never get an event if that read were started again.
        let awaited = usize::from(state.is_idle).min(state.deliveries.len());
        if !(state.deliveries.range(awaited..)).any(|it| it.delivery.is_retractable()) {
            return Vec::new();
        }
        let mut all = Vec::with_capacity(state.deliveries.len());
        for queued in state.deliveries.split_off(awaited) {
            if queued.delivery.is_retractable() {
                state.bytes -= queued.bytes;
                all.push(queued.delivery);
            } else {
                all.push(queued.delivery.clone());
                state.deliveries.push_back(queued);
            }
        }
        state.retracted = true;
        wake(state.waker.take());
        let events: usize = all.iter().map(Delivery::events).sum();
        metrics::global().pending_events.add(-(events as i64));
        all
    }

    /// Returns whether the hub is waiting for room.
    pub(crate) fn credit(&self, memory: Reservation) -> bool {
        let mut state = self.state.lock();
        let is_rejected = std::mem::take(&mut state.rejected);
        state.credit = is_rejected.then_some(memory);
        is_rejected
    }

    /// Number of events in the queue.
    pub(crate) fn events(&self) -> usize {
        let state = self.state.lock();
        state.deliveries.iter().map(|it| it.delivery.events()).sum()
    }

    pub(crate) fn id(&self) -> u32 {
        self.id.load(Ordering::Relaxed)
    }

    pub(crate) fn set_id(&self, id: u32) {
        self.id.store(id, Ordering::Relaxed);
    }

    /// Adds a delivery if there is room. With a `completion`, it and later ones wait for that, and then for [`Queue::wake`].
    pub(crate) fn try_push(&self, delivery: Delivery, completion: Option<Completion>) -> bool {
        let mut state = self.state.lock();
        let bytes = delivery.bytes();
        let full = state.deliveries.len() >= self.deliveries_max
            || state.deliveries.len() >= DELIVERIES_MIN && state.bytes + bytes > BYTES_QUEUED_MAX;
        if full || completion.is_some() && state.unread() >= UNREAD_MAX {
            state.rejected = true;
            return false;
        }
        let credit = state.credit.take();
        let mut memory = None;
        if state.bytes + bytes > BYTES_UNCOUNTED_MAX {
            memory = credit.or_else(|| self.meter.try_reserve_events(bytes, &self.retract));
            if memory.is_none() {
                (state.rejected, state.needed_bytes) = (true, Some(bytes));
                wake(state.waker.take());
                return false;
            }
        }
        metrics::global()
            .pending_events
            .add(delivery.events() as i64);
        state.bytes += bytes;
        state.deliveries.push_back(Queued {
            delivery,
            bytes,
            memory,
            completion,
        });
        let waker = state.waker.take();
        drop(state);
        wake(waker);
        true
    }

    /// Adds a delivery even if there is no room.
    pub(crate) fn push(&self, delivery: Delivery) {
        let mut state = self.state.lock();
        state.deliveries.push_back(Queued {
            delivery,
            bytes: 0,
            memory: None,
            completion: None,
        });
        let waker = state.waker.take();
        drop(state);
        wake(waker);
    }

    pub(crate) fn wake(&self) {
        let waker = self.state.lock().waker.take();
        wake(waker);
    }

    /// No more deliveries follow.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        wake(state.waker.take());
    }
}

impl QueueState {
    /// The number of previous pairs that the latest deliveries wait for.
    fn unread(&self) -> usize {
        let latest = self.deliveries.iter().rev().take(DELIVERIES_MIN);
        let unread = latest.map(|queued| match &queued.delivery {
            Delivery::Events(events) if !queued.is_complete() => events.unread.len(),
            _ => 0,
        });
        unread.sum()
    }

    /// Returns whether the hub is waiting for room, which it now has.
    fn drain(&mut self) -> bool {
        self.needed_bytes = None;
        std::mem::take(&mut self.rejected) | std::mem::take(&mut self.retracted)
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retraction_leaves_the_delivery_that_an_idle_stream_waits_for() {
        let limits = WatchLimits {
            revisions: 1,
            deliveries: 9,
        };
        let inbox = Arc::new(Inbox::new(1, limits));
        for (is_idle, retracted) in [(true, 1), (false, 2)] {
            let stream = Queue::new(Meter::default(), &inbox);
            for revision in [1, 2] {
                let completion = Some(Completion::default());
                assert!(stream.try_push(Delivery::Progress { revision }, completion));
            }
            if is_idle {
                let taken = stream.take(
                    &mut VecDeque::new(),
                    &mut Context::from_waker(Waker::noop()),
                );
                assert!(taken.is_pending());
            }
            assert_eq!(stream.take_back().len(), retracted);
        }
    }

    #[test]
    fn a_request_after_a_publication_has_its_revision() {
        let limits = WatchLimits {
            revisions: 1,
            deliveries: 1,
        };
        let inbox = Arc::new(Inbox::new(1, limits));
        let stream = Queue::new(Meter::default(), &inbox);
        std::thread::scope(|scope| {
            inbox.advance(2, Vec::new(), || {
                scope.spawn(|| inbox.request(&stream, Request::Progress));
                // Time for the request to overtake, if it could.
                std::thread::sleep(std::time::Duration::from_millis(50));
            });
        });
        let mut inputs = Vec::new();
        inbox.take(&mut inputs);
        assert!(matches!(inputs[..], [Input::Request { revision: 2, .. }]));
    }
}
