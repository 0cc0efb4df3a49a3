//! Queues from the raft thread to the connections, limited in messages and bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::mpsc;

use etcd_core::raft::eraftpb::Message;

/// Maximum payload queued per connection. Otherwise a member that hangs could occupy 512 MiB, the
/// amount a leader sends without waiting for responses.
const WAITING_BYTES_MAX: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Sender {
    messages: mpsc::Sender<Message>,
    bytes: Arc<AtomicUsize>,
}

#[derive(Debug)]
pub(super) struct Receiver {
    messages: mpsc::Receiver<Message>,
    bytes: Arc<AtomicUsize>,
}

pub(super) fn queue(messages_max: usize) -> (Sender, Receiver) {
    let (sender, receiver) = mpsc::channel(messages_max);
    let bytes = Arc::new(AtomicUsize::new(0));
    let sender = Sender {
        messages: sender,
        bytes: bytes.clone(),
    };
    let receiver = Receiver {
        messages: receiver,
        bytes,
    };
    (sender, receiver)
}

impl Sender {
    pub(super) fn is_open(&self) -> bool {
        !self.messages.is_closed()
    }

    /// Returns false if the queue is full or closed. A message of any size fits if the queue is
    /// below its limits.
    pub(super) fn send(&self, message: Message) -> bool {
        if self.bytes.load(Ordering::Relaxed) >= WAITING_BYTES_MAX {
            return false;
        }
        let bytes = payload_bytes(&message);
        // Before sending, so that the receiver never subtracts too much.
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_sent = self.messages.try_send(message).is_ok();
        if !is_sent {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        is_sent
    }
}

impl Receiver {
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Message>> {
        let next = self.messages.poll_recv(context);
        if let Poll::Ready(Some(message)) = &next {
            let bytes = payload_bytes(message);
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        next
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.messages.is_closed()
    }
}

/// The queue of a stream, if the other member has opened one.
#[derive(Debug, Default)]
pub(super) struct Outlet(Mutex<Option<Sender>>);

impl Outlet {
    /// Replaces the queue, so that the previous stream ends.
    pub(super) fn renew(&self, messages_max: usize) -> Receiver {
        let (sender, receiver) = queue(messages_max);
        *self.0.lock() = Some(sender);
        receiver
    }

    pub(super) fn open(&self) -> Option<MappedMutexGuard<'_, Sender>> {
        let sender = self.0.lock();
        MutexGuard::try_map(sender, |one| one.as_mut().filter(|one| one.is_open())).ok()
    }

    pub(super) fn close(&self) {
        *self.0.lock() = None;
    }
}

fn payload_bytes(message: &Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Bytes;

    use super::*;
    use etcd_core::raft::eraftpb::Entry;

    #[test]
    fn a_queue_is_bounded_in_messages_and_bytes() {
        let (sender, mut receiver) = queue(3);
        let mut context = Context::from_waker(Waker::noop());
        let large = Message {
            entries: vec![Entry {
                data: Bytes::from(vec![0; WAITING_BYTES_MAX]),
                ..Entry::default()
            }],
            ..Message::default()
        };
        assert!(sender.send(Message::default()) && sender.send(large));
        assert!(!sender.send(Message::default()), "too many bytes");
        assert!(receiver.poll_next(&mut context).is_ready());
        assert!(!sender.send(Message::default()), "still too many");
        assert!(receiver.poll_next(&mut context).is_ready());
        assert!(receiver.is_empty());
        assert!((0..3).all(|_| sender.send(Message::default())));
        assert!(!sender.send(Message::default()), "too many messages");
        drop(receiver);
        assert!(!sender.is_open() && !sender.send(Message::default()));
    }
}
