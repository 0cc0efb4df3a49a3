//! The inbox of the watch hub.
//!
//! It holds both changes and requests, so a request made after the response to a write is processed
//! after that write. While there are watchers it drops no change: `apply` waits if it [is
//! congested](Inbox::is_congested).

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::deliveries::Queue;
use etcd_accounting::{FanOut, Meter};
use etcd_base::footprint::Footprint;
use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_core::auth::Auth;
use etcd_core::watch::{HistoryResult, Reader};
use etcd_storage::store::Change;

#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// Main revisions queued for the hub, at which `apply` waits.
    pub revisions: usize,
    /// Deliveries in a stream's queue.
    pub deliveries: usize,
}

/// Writers wait once changes have waited this long for the hub, or would take it this long.
const HUB_LAG_MAX: Duration = Duration::from_millis(20);

/// Input of the hub.
pub(crate) enum Input {
    Changes(Arc<[Change]>),
    /// The users and roles that hold for the inputs after it.
    Auth(Arc<Auth>),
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
    Create(Reader, WatchCreateRequest),
    Cancel(i64),
    Progress,
    /// A progress interval has passed.
    Interval,
    /// The queue has room again.
    Drained,
    /// The memory of the queue has been reclaimed.
    Evict,
    Close,
}

/// The hub's inbox.
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    ready: Condvar,
    limits: WatchLimits,
    /// The memory of the live deliveries of all streams.
    pub(crate) footprint: Footprint,
    pub(crate) fan_out: Arc<FanOut>,
}

struct InboxState {
    inputs: Vec<Input>,
    revisions: usize,
    /// How many the hub processes within [`HUB_LAG_MAX`].
    capacity: usize,
    /// When the first of these revisions was queued.
    oldest: Option<Instant>,
    revision: i64,
    auth: Arc<Auth>,
    /// Whether there are watchers that need changes.
    watched: bool,
    waiting: bool,
    is_closed: bool,
}

impl Inbox {
    /// The inbox for a store at `revision`.
    pub(crate) fn new(revision: i64, auth: Arc<Auth>, limits: WatchLimits) -> Self {
        let state = InboxState {
            inputs: vec![Input::Auth(auth.clone())],
            auth,
            revisions: 0,
            revision,
            watched: false,
            waiting: false,
            capacity: limits.revisions,
            oldest: None,
            is_closed: false,
        };
        Self {
            state: Mutex::new(state),
            ready: Condvar::new(),
            footprint: Footprint::default(),
            fan_out: Arc::default(),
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

    /// Opens a stream.
    pub(crate) fn open(self: &Arc<Self>, meter: Meter) -> Arc<Queue> {
        let queue = Arc::new_cyclic(|queue: &Weak<Queue>| {
            let (inbox, queue) = (Arc::downgrade(self), queue.clone());
            let evict = move || {
                if let Some((inbox, queue)) = inbox.upgrade().zip(queue.upgrade()) {
                    inbox.request(&queue, Request::Evict);
                }
            };
            Queue::new(
                meter,
                self.limits.deliveries,
                self.footprint.clone(),
                Arc::new(evict),
            )
        });
        self.request(&queue, Request::Open);
        queue
    }

    pub(crate) fn request(&self, stream: &Arc<Queue>, request: Request) {
        self.push(|state| {
            state.watched |= matches!(request, Request::Create(..));
            let (stream, revision) = (stream.clone(), state.revision);
            Some(Input::Request {
                stream,
                revision,
                request,
            })
        });
    }

    /// Publishes the state at `revision` and queues the changes that lead to it, as one step: a
    /// watch that starts after a read must not see an earlier revision. After a snapshot there are
    /// none, and watchers read them from history.
    pub(crate) fn advance(
        &self,
        (revision, now): (i64, Instant),
        auth: &Arc<Auth>,
        mut changes: Vec<Arc<[Change]>>,
        publish: impl FnOnce(),
    ) {
        self.push(|state| {
            publish();
            // Before the changes, because any of them may follow a revocation.
            let auth = (!Arc::ptr_eq(&state.auth, auth)).then(|| {
                state.auth = auth.clone();
                Input::Auth(auth.clone())
            });
            if std::mem::replace(&mut state.revision, revision) == revision || !state.watched {
                return auth;
            }
            state.inputs.extend(auth);
            state.revisions += changes.len();
            state.oldest.get_or_insert(now);
            // An empty one wakes the hub, which then sees the revision.
            let last = changes.pop().unwrap_or_default();
            state.inputs.extend(changes.into_iter().map(Input::Changes));
            Some(Input::Changes(last))
        });
    }

    /// Whether the hub is so far behind that no more entries may be applied.
    pub(crate) fn is_congested(&self, now: Instant) -> bool {
        let state = self.state.lock();
        let is_late = state.oldest.is_some_and(|at| now >= at + HUB_LAG_MAX);
        !state.is_closed && (is_late || state.revisions >= state.capacity)
    }

    /// Records how long the hub took for the inputs with some revisions.
    pub(crate) fn processed(&self, revisions: usize, took: Duration) {
        let fitting = HUB_LAG_MAX.as_nanos() * revisions as u128 / took.as_nanos().max(1);
        let mut state = self.state.lock();
        // One cheap revision says little about the next ones.
        let capacity_max = self.limits.revisions.min(2 * state.capacity);
        state.capacity = fitting.clamp(1, capacity_max as u128) as usize;
    }

    /// The hub has ended.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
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
        (state.revisions, state.oldest) = (0, None);
        std::mem::swap(&mut state.inputs, inputs);
        state.revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_after_a_publication_has_its_revision() {
        let limits = WatchLimits {
            revisions: 1,
            deliveries: 1,
        };
        let auth = Arc::<Auth>::default();
        let inbox = Arc::new(Inbox::new(1, auth.clone(), limits));
        let stream = inbox.open(Meter::default());
        std::thread::scope(|scope| {
            inbox.advance((2, Instant::now()), &auth, Vec::new(), || {
                scope.spawn(|| inbox.request(&stream, Request::Progress));
                // Time for the request to overtake, if it could.
                std::thread::sleep(std::time::Duration::from_millis(50));
            });
        });
        let mut inputs = Vec::new();
        inbox.take(&mut inputs);
        assert!(matches!(
            inputs[..],
            [.., Input::Request { revision: 2, .. }]
        ));
    }
}
