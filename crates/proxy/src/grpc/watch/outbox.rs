//! The queue of a client's stream.
//!
//! Sending never blocks or fails, since it happens under the lock that all clients share. The
//! sender keeps the limit instead: it pauses the watchers of a full queue, and adds
//! [`Delivery::Resume`] behind what the client has yet to read.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tonic::Status;

use super::batch::{Batch, EventFilter};
use etcd_accounting::{FanOut, IMMEDIATE_STREAMS_MAX};
use etcd_base::pb::etcdserverpb::WatchResponse;

/// What may wait for a client before its watchers are paused.
pub(super) const WAITING_BYTES_MAX: usize = 8 << 20;
/// Counted for each delivery in addition to its events.
const DELIVERY_BYTES: usize = 256;
/// A queue has an entry for each batch, so the streams divide this many, down to a minimum for
/// each.
const ALL_BATCHES_MAX: usize = 4_000_000;
const BATCHES_MIN: usize = 1024;

pub(super) enum Delivery {
    Events(Arc<Batch>, EventFilter),
    Response(Box<WatchResponse>),
    /// The client has read everything from before the pause of its watchers.
    Resume,
    End(Status),
}

#[derive(Default)]
struct Queue {
    deliveries: VecDeque<(Delivery, usize)>,
    bytes: usize,
    waker: Option<Waker>,
    /// Whether a copy of the waker waits for its turn.
    awaits_turn: bool,
}

/// The sending end.
pub(super) struct Outbox {
    queue: Arc<Mutex<Queue>>,
    waiting_bytes_max: usize,
    /// A batch for several watchers of the stream takes its memory once.
    last_batch: Weak<Batch>,
}

/// The receiving end.
pub(super) struct Inbox(Arc<Mutex<Queue>>);

pub(super) fn queue(waiting_bytes_max: usize) -> (Outbox, Inbox) {
    let inbox = Inbox(Arc::default());
    let outbox = Outbox {
        queue: inbox.0.clone(),
        waiting_bytes_max,
        last_batch: Weak::new(),
    };
    (outbox, inbox)
}

impl Queue {
    fn push(&mut self, delivery: Delivery, bytes: usize) {
        self.bytes += bytes;
        self.deliveries.push_back((delivery, bytes));
    }
}

impl Outbox {
    pub(super) fn is_full(&self) -> bool {
        self.queue.lock().bytes > self.waiting_bytes_max
    }

    /// Adds a delivery, also if the queue is full.
    pub(super) fn send(&self, delivery: Delivery) {
        let mut queue = self.queue.lock();
        queue.push(delivery, DELIVERY_BYTES);
        queue.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Adds a batch of a feed with this many watchers, in a proxy with this many streams; false if
    /// the queue is full.
    pub(super) fn try_send(
        &mut self,
        batch: &Arc<Batch>,
        filter: EventFilter,
        (watchers, streams): (usize, usize),
        fan_out: &Arc<FanOut>,
    ) -> bool {
        let (mut queue, mut bytes) = (self.queue.lock(), DELIVERY_BYTES);
        if queue.bytes > self.waiting_bytes_max {
            return false;
        }
        if self.last_batch.as_ptr() != Arc::as_ptr(batch) {
            self.last_batch = Arc::downgrade(batch);
            let batches_max = (ALL_BATCHES_MAX / streams.max(1)).max(BATCHES_MIN);
            bytes = (bytes + batch.bytes).max(self.waiting_bytes_max.div_ceil(batches_max - 1));
        }
        queue.push(Delivery::Events(batch.clone(), filter), bytes);
        // A stream must not be paused while it waits for its turn.
        if watchers <= IMMEDIATE_STREAMS_MAX || queue.bytes > self.waiting_bytes_max / 4 {
            queue.waker.take().into_iter().for_each(Waker::wake);
        } else if !std::mem::replace(&mut queue.awaits_turn, true) {
            fan_out.wake_in_turn(queue.waker.clone());
        }
        true
    }
}

impl Inbox {
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Delivery> {
        let mut queue = self.0.lock();
        let Some((delivery, bytes)) = queue.deliveries.pop_front() else {
            queue.deliveries.shrink_to(4);
            (queue.waker, queue.awaits_turn) = (Some(cx.waker().clone()), false);
            return Poll::Pending;
        };
        queue.bytes -= bytes;
        Poll::Ready(delivery)
    }
}

#[cfg(test)]
mod tests {
    use super::super::batch::tests::puts;
    use super::*;

    #[tokio::test]
    async fn a_queue_is_short_only_among_many_watchers_and_wakes_its_stream_before_it_is_full() {
        let fan_out = Arc::new(FanOut::default());
        fan_out.attach_runtime();
        for (watchers, expected) in [(300, 10_000..20_000), (5000, 1000..1025)] {
            let (mut outbox, mut inbox) = queue(WAITING_BYTES_MAX);
            assert!(
                inbox
                    .poll_next(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
            let mut send = || {
                let batch = Arc::new(Batch::new(puts(&[2], 10), 0).unwrap());
                outbox.try_send(
                    &batch,
                    EventFilter::default(),
                    (watchers, watchers),
                    &fan_out,
                )
            };
            assert!(send() && inbox.0.lock().waker.is_some());
            while send() {}
            let queue = inbox.0.lock();
            assert!(expected.contains(&queue.deliveries.len()) && queue.waker.is_none());
        }
    }
}
