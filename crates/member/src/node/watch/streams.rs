//! Watch streams, as services use them: they send requests to the hub, and receive deliveries from
//! a bounded queue.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tonic::Status;

use super::deliveries::{Queue, Taken};
use super::inbox::{Inbox, Request};
use etcd_accounting::Meter;
use etcd_base::failpoint;
use etcd_base::pb::etcdserverpb::WatchCreateRequest;
use etcd_core::watch::{Delivery, Reader};
use etcd_platform::metrics;

/// The memory of a watcher besides its keys.
const WATCHER_BYTES: usize = 192;

/// Opens watch streams.
pub struct Watches(pub(crate) Arc<Inbox>);

impl Watches {
    pub fn open(&self, client: &Meter) -> WatchStream {
        self.0.fan_out.attach_runtime();
        WatchStream {
            inbox: self.0.clone(),
            queue: self.0.open(client.clone()),
            requested: VecDeque::new(),
            watchers: BTreeMap::new(),
        }
    }
}

/// A watch stream. Dropping it ends its watchers.
pub struct WatchStream {
    inbox: Arc<Inbox>,
    queue: Arc<Queue>,
    /// The counted memory of each watcher that awaits its response, and of each that exists.
    requested: VecDeque<usize>,
    watchers: BTreeMap<i64, usize>,
}

impl WatchStream {
    /// Requests a watcher. The response is queued even if the queue is full, so limit the number of
    /// open requests.
    pub fn create(&self, reader: Reader, request: WatchCreateRequest) {
        self.inbox
            .request(&self.queue, Request::Create(reader, request));
    }

    /// [`Self::create`] for a client's request, if its connection may keep the memory. A stream
    /// uses only one of the two.
    pub fn try_create(
        &mut self,
        reader: Reader,
        request: WatchCreateRequest,
    ) -> Result<(), Status> {
        let keys_bytes = request.key.len() + request.range_end.len();
        let bytes = WATCHER_BYTES + keys_bytes + size_of_val(&request.filters[..]);
        self.queue.meter.keep(bytes)?;
        self.requested.push_back(bytes);
        self.create(reader, request);
        Ok(())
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
        let meter = &self.queue.meter;
        match next {
            Some(Delivery::Created { watch_id, .. }) => {
                let bytes = self.requested.pop_front().unwrap_or(0);
                match self.watchers.insert(watch_id, bytes) {
                    Some(former) => meter.release(former),
                    None => meter.add_watchers(1),
                }
            }
            Some(Delivery::Refused { .. }) => {
                meter.release(self.requested.pop_front().unwrap_or(0))
            }
            // A watcher can be canceled after a compaction has ended it.
            Some(
                Delivery::Canceled { watch_id, .. }
                | Delivery::Compacted { watch_id, .. }
                | Delivery::Damaged { watch_id, .. }
                | Delivery::Denied { watch_id },
            ) => {
                if let Some(bytes) = self.watchers.remove(&watch_id) {
                    meter.release(bytes);
                    meter.add_watchers(-1);
                }
            }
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
