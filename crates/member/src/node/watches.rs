//! Watch streams, as services use them: they send requests to the hub, and receive deliveries from a bounded queue.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use crate::node::watch_inbox::{Inbox, Queue, Request};
use etcd_base::failpoint;
use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_core::watch::Delivery;
use etcd_platform::metrics;

/// Opens watch streams.
pub struct Watches(pub(crate) Arc<Inbox>);

impl Watches {
    pub fn open(&self) -> WatchStream {
        let (inbox, queue) = (self.0.clone(), Arc::new(Queue::new()));
        inbox.request(&queue, Request::Open);
        WatchStream {
            inbox,
            queue,
            taken: VecDeque::new(),
        }
    }
}

/// A watch stream. Dropping it ends its watchers.
pub struct WatchStream {
    inbox: Arc<Inbox>,
    queue: Arc<Queue>,
    /// Deliveries taken from the queue but not yet returned.
    taken: VecDeque<Delivery>,
}

impl WatchStream {
    /// Requests a watcher. The reply is queued even if the queue is full, so limit the number of open requests.
    pub fn create(&self, request: WatchCreateRequest) {
        self.inbox.request(&self.queue, Request::Create(request));
    }

    /// Cancels a watcher. There is no reply for an unknown ID.
    pub fn cancel(&self, watch_id: i64) {
        self.inbox.request(&self.queue, Request::Cancel(watch_id));
    }

    /// Requests the progress of all watchers. There is no reply while one of them is behind.
    pub fn progress(&self) {
        self.inbox.request(&self.queue, Request::Progress);
    }

    /// Signals that a progress interval has passed.
    pub fn progress_interval(&self) {
        self.inbox.request(&self.queue, Request::Interval);
    }

    /// The next delivery; `None` when the member stops.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Delivery>> {
        if self.taken.is_empty() {
            let Some(refused) = ready!(self.queue.take(&mut self.taken, cx)) else {
                return Poll::Ready(None);
            };
            if refused {
                self.inbox.request(&self.queue, Request::Drained);
            }
        }
        failpoint::hit("beforeSendWatchResponse");
        let next = self.taken.pop_front();
        let events = next.as_ref().map_or(0, Delivery::events);
        if events > 0 {
            metrics::global().pending_events.add(-(events as i64));
            metrics::global().watch_events.add(events as u64);
        }
        Poll::Ready(next)
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.inbox.request(&self.queue, Request::Close);
        let taken = self.taken.iter().map(Delivery::events).sum::<usize>();
        metrics::global()
            .pending_events
            .add(-((self.queue.events() + taken) as i64));
    }
}
