//! Watch streams, as services use them: they send requests to the hub, and receive deliveries from
//! a bounded queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::deliveries::{Queue, Taken};
use super::inbox::{Inbox, Request};
use etcd_accounting::Meter;
use etcd_base::failpoint;
use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_core::watch::{Delivery, Reader};
use etcd_platform::metrics;

/// Opens watch streams.
pub struct Watches(pub(crate) Arc<Inbox>);

impl Watches {
    pub fn open(&self, client: &Meter) -> WatchStream {
        self.0.fan_out.attach_runtime();
        WatchStream {
            inbox: self.0.clone(),
            queue: self.0.open(client.clone()),
            watchers: BTreeSet::new(),
        }
    }
}

/// A watch stream. Dropping it ends its watchers.
pub struct WatchStream {
    inbox: Arc<Inbox>,
    queue: Arc<Queue>,
    watchers: BTreeSet<i64>,
}

impl WatchStream {
    /// Requests a watcher. The response is queued even if the queue is full, so limit the number of
    /// open requests.
    pub fn create(&self, reader: Reader, request: WatchCreateRequest) {
        self.inbox
            .request(&self.queue, Request::Create(reader, request));
    }

    /// Cancels a watcher. There is no response for an unknown ID.
    pub fn cancel(&self, watch_id: i64) {
        self.inbox.request(&self.queue, Request::Cancel(watch_id));
    }

    /// Requests the progress of all watchers. There is no response while one of them is behind.
    pub fn progress(&self) {
        self.inbox.request(&self.queue, Request::Progress);
    }

    /// Signals that a progress interval has passed.
    pub fn progress_interval(&self) {
        self.inbox.request(&self.queue, Request::Interval);
    }

    /// The next delivery; `None` when the member stops.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Delivery>> {
        let next = loop {
            match ready!(self.queue.take(cx)) {
                Taken::Delivery(next) => break Some(next),
                Taken::Drained => self.inbox.request(&self.queue, Request::Drained),
                Taken::End => return Poll::Ready(None),
            }
        };
        failpoint::hit("beforeSendWatchResponse");
        let events = next.as_ref().map_or(0, Delivery::events);
        if events > 0 {
            metrics::global().pending_events.add(-(events as i64));
            metrics::global().watch_events.add(events as u64);
        }
        match next {
            Some(Delivery::Created { watch_id, .. }) if self.watchers.insert(watch_id) => {
                self.queue.meter.add_watchers(1)
            }
            // A watcher can be canceled after a compaction has ended it.
            Some(
                Delivery::Canceled { watch_id, .. }
                | Delivery::Compacted { watch_id, .. }
                | Delivery::Damaged { watch_id, .. }
                | Delivery::Denied { watch_id },
            ) if self.watchers.remove(&watch_id) => self.queue.meter.add_watchers(-1),
            _ => {}
        }
        Poll::Ready(next)
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.queue.meter.add_watchers(-(self.watchers.len() as i64));
        self.inbox.request(&self.queue, Request::Close);
        self.queue.abandon();
    }
}
