//! The queue of a client's stream.
//!
//! Sending never blocks or fails, since it happens under the lock that all clients share. The sender keeps the limit instead: it
//! pauses the watchers of a full queue, and adds [`Delivery::Resume`] behind what the client has yet to read.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use tokio::sync::mpsc;
use tonic::Status;

use super::batch::{Batch, EventFilter};
use etcd_base::pb::etcdserverpb::WatchResponse;

/// What may wait for a client before its watchers are paused.
pub(super) const WAITING_BYTES_MAX: usize = 8 << 20;
/// Counted for each delivery in addition to its events.
const DELIVERY_BYTES: usize = 256;
/// A batch counts as at least this part of the limit, so that a stalled stream queues few of them.
const BATCHES_MAX: usize = 1024;

pub(super) enum Delivery {
    Events(Arc<Batch>, EventFilter),
    Response(Box<WatchResponse>),
    /// The client has read everything from before the pause of its watchers.
    Resume,
    End(Status),
}

/// The sending end.
pub(super) struct Outbox {
    deliveries: mpsc::UnboundedSender<(Delivery, usize)>,
    waiting_bytes: Arc<AtomicUsize>,
    waiting_bytes_max: usize,
    /// A batch for several watchers of the stream takes its memory once.
    last_batch: Weak<Batch>,
}

/// The receiving end.
pub(super) struct Inbox {
    deliveries: mpsc::UnboundedReceiver<(Delivery, usize)>,
    waiting_bytes: Arc<AtomicUsize>,
}

pub(super) fn queue(waiting_bytes_max: usize) -> (Outbox, Inbox) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let waiting_bytes = Arc::new(AtomicUsize::new(0));
    let outbox = Outbox {
        deliveries: sender,
        waiting_bytes: waiting_bytes.clone(),
        waiting_bytes_max,
        last_batch: Weak::new(),
    };
    let inbox = Inbox {
        deliveries: receiver,
        waiting_bytes,
    };
    (outbox, inbox)
}

impl Outbox {
    pub(super) fn is_full(&self) -> bool {
        self.waiting_bytes.load(Ordering::Relaxed) > self.waiting_bytes_max
    }

    /// Adds a delivery, also if the queue is full.
    pub(super) fn send(&mut self, delivery: Delivery) {
        let mut bytes = DELIVERY_BYTES;
        if let Delivery::Events(batch, _) = &delivery
            && self.last_batch.as_ptr() != Arc::as_ptr(batch)
        {
            self.last_batch = Arc::downgrade(batch);
            bytes += batch.bytes.max(self.waiting_bytes_max / BATCHES_MAX);
        }
        self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed);
        // A stream that is dropped removes its watchers itself.
        let _ = self.deliveries.send((delivery, bytes));
    }
}

impl Inbox {
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Delivery>> {
        let next = ready!(self.deliveries.poll_recv(cx));
        Poll::Ready(next.map(|(delivery, bytes)| {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            delivery
        }))
    }
}
