//! A channel for responses that their consumer has not taken yet, bounded in bytes.
//!
//! What a client has not received can be compacted, so etcd's client reads on while its consumer is
//! busy, without a limit.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Generous, because a consumer that falls further behind may lose its place.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 1 << 30;

pub struct Sender<T> {
    items: mpsc::UnboundedSender<(T, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
    capacity_bytes: usize,
}

pub struct Receiver<T> {
    items: mpsc::UnboundedReceiver<(T, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    bounded(READ_AHEAD_BYTES_MAX)
}

pub(crate) fn bounded<T>(bytes_max: usize) -> (Sender<T>, Receiver<T>) {
    // A semaphore cannot count that far on 32-bit hosts.
    let capacity_bytes = bytes_max.min(Semaphore::MAX_PERMITS);
    let room = Arc::new(Semaphore::new(capacity_bytes));
    let (items, receiver) = mpsc::unbounded_channel();
    let receiver = Receiver {
        items: receiver,
        room: room.clone(),
    };
    (
        Sender {
            items,
            room,
            capacity_bytes,
        },
        receiver,
    )
}

impl<T> Sender<T> {
    /// Waits for room. An item above the limit passes alone. Discards the item if the channel is
    /// closed.
    pub async fn send(&self, item: T, heap_bytes: usize) {
        let bytes = heap_bytes.saturating_add(size_of::<(T, OwnedSemaphorePermit)>());
        let bytes = bytes.min(self.capacity_bytes) as u32;
        if let Ok(permit) = self.room.clone().acquire_many_owned(bytes).await {
            let _ = self.items.send((item, permit));
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.room.is_closed()
    }
}

impl<T> Receiver<T> {
    /// `None`: the sender is gone, and all items have been taken.
    pub async fn recv(&mut self) -> Option<T> {
        self.items.recv().await.map(|(item, _)| item)
    }

    pub(crate) fn close(&self) {
        self.room.close();
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::VecDeque;

    #[test]
    fn a_sender_waits_exactly_while_its_item_does_not_fit() {
        let (mut waits, mut oversized) = (0, 0);
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let (sender, mut receiver) = channel();
            let mut model = VecDeque::<(u32, usize)>::new();
            for item in 0..500 {
                if random.random_bool(0.4) {
                    let expected = model.pop_front().map(|(item, _)| Some(item));
                    assert_eq!(receiver.recv().now_or_never(), expected, "seed {seed}");
                    continue;
                }
                let heap_bytes = (2 * sender.capacity_bytes) >> random.random_range(0..8);
                let bytes = heap_bytes + size_of::<(u32, OwnedSemaphorePermit)>();
                let held = model.iter().map(|(_, bytes)| *bytes).sum::<usize>();
                let fits = held == 0 || held + bytes <= sender.capacity_bytes;
                let sent = sender.send(item, heap_bytes).now_or_never();
                assert_eq!(sent.is_some(), fits, "seed {seed}");
                model.extend(fits.then_some((item, bytes)));
                waits += u32::from(!fits);
                oversized += u32::from(fits && bytes > sender.capacity_bytes);
            }
        }
        assert!(waits > 0 && oversized > 0, "{waits}, {oversized}");
    }

    #[test]
    fn closing_releases_a_waiting_sender() {
        let (sender, receiver) = channel();
        sender.send(1, usize::MAX).now_or_never().unwrap();
        let mut waiting = Box::pin(sender.send(2, 0));
        assert_eq!((&mut waiting).now_or_never(), None);
        receiver.close();
        assert_eq!(waiting.now_or_never(), Some(()));
    }
}
