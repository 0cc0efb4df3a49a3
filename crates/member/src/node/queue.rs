//! Bounded queues between threads.
//!
//! An ordinary channel keeps its messages when the receiver is gone, and a caller that waits for a
//! response to one of them hangs. Here, dropping the receiver drops all remaining and later
//! messages, so no caller waits for a thread that has ended.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use etcd_base::mutation::{Mutation, is_mutated};

/// A queue with room for `limit` messages.
pub(crate) fn queue<T>(limit: usize) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = flume::bounded(limit);
    let end = Arc::new(End {
        reached: AtomicBool::new(false),
        left: receiver.clone(),
    });
    let sender = Sender {
        queue: sender,
        end: end.clone(),
    };
    let receiver = Receiver {
        queue: receiver,
        first: None,
        end,
    };
    (sender, receiver)
}

/// State shared by both sides about the receiver.
struct End<T> {
    reached: AtomicBool,
    /// Keeps the queue open after the receiver is gone, so that any sender can empty it.
    left: flume::Receiver<T>,
}

impl<T> End<T> {
    /// Also unblocks senders waiting for room.
    fn empty(&self) {
        while self.left.try_recv().is_ok() {}
    }
}

/// The receiver is gone; the message was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ended;

/// Why a message was rejected.
#[derive(Debug)]
pub(crate) enum SendError<T> {
    /// There is no room; returns the message.
    Full(T),
    /// The receiver is gone.
    Ended,
}

pub(crate) struct Sender<T> {
    queue: flume::Sender<T>,
    end: Arc<End<T>>,
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            end: self.end.clone(),
        }
    }
}

impl<T> Sender<T> {
    /// Waits for room.
    pub(crate) fn send(&self, message: T) -> Result<(), Ended> {
        let _ = self.queue.send(message); // Never fails: `End` holds a receiver.
        self.not_ended()
    }

    /// Does not wait.
    pub(crate) fn try_send(&self, message: T) -> Result<(), SendError<T>> {
        let sent = self.queue.try_send(message);
        if self.not_ended().is_err() {
            return Err(SendError::Ended);
        }
        sent.map_err(|rejected| SendError::Full(rejected.into_inner()))
    }

    /// Whether sending would block.
    pub(crate) fn is_full(&self) -> bool {
        self.queue.is_full()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.end.reached.load(Ordering::Acquire)
    }

    /// Must be checked after queueing a message: either the receiver ends later and drops it, or
    /// its end is visible here. The queue's lock orders the two.
    fn not_ended(&self) -> Result<(), Ended> {
        if self.has_ended() {
            self.end.empty();
            return Err(Ended);
        }
        Ok(())
    }
}

/// A sender that neither blocks nor drops: it keeps what the queue has no room for, in order. Its
/// owner bounds that.
pub(crate) struct OrderedOutbox<T> {
    sender: Sender<T>,
    unsent: VecDeque<T>,
}

impl<T> OrderedOutbox<T> {
    pub(crate) fn new(sender: Sender<T>) -> Self {
        let unsent = VecDeque::new();
        Self { sender, unsent }
    }

    pub(crate) fn send(&mut self, message: T) {
        self.unsent.push_back(message);
        self.flush();
    }

    /// Returns whether nothing is left.
    pub(crate) fn flush(&mut self) -> bool {
        while let Some(message) = self.unsent.pop_front() {
            if let Err(SendError::Full(message)) = self.sender.try_send(message) {
                self.unsent.push_front(message);
                return false;
            }
        }
        true
    }

    /// Drops the unsent messages, and sends a final message instead.
    pub(crate) fn finish(&mut self, last: T) {
        self.unsent.clear();
        self.send(last);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.sender.is_full()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.sender.has_ended()
    }

    /// [`Mutation::OvertakeUnsent`]; otherwise nothing.
    pub(crate) fn reorder_if_mutated(&mut self) {
        if is_mutated(Mutation::OvertakeUnsent) && !self.unsent.is_empty() {
            self.unsent.rotate_right(1);
        }
    }
}

/// The receiving side; dropping it ends the queue.
pub(crate) struct Receiver<T> {
    queue: flume::Receiver<T>,
    /// The message that ended a wait.
    first: Option<T>,
    end: Arc<End<T>>,
}

impl<T> Receiver<T> {
    /// The next message, without waiting.
    pub(crate) fn take(&mut self) -> Option<T> {
        self.first.take().or_else(|| self.queue.try_recv().ok())
    }

    /// Blocks until there is a message, all senders are gone, or the deadline has passed.
    pub(crate) fn wait(&mut self, deadline: Option<Instant>) {
        self.first = self.first.take().or_else(|| match deadline {
            Some(deadline) => self.queue.recv_deadline(deadline).ok(),
            None => self.queue.recv().ok(),
        });
    }

    /// Whether [`Receiver::wait`] would return at once.
    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn is_ready(&self) -> bool {
        self.first.is_some() || !self.queue.is_empty() || self.queue.is_disconnected()
    }

    /// Whether all senders are gone, and all messages taken.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.queue.is_disconnected() && self.queue.is_empty() && self.first.is_none()
    }

    /// Drops all remaining and later messages.
    pub(crate) fn close(&self) {
        self.end.reached.store(true, Ordering::Release);
        self.end.empty();
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn queued_messages_are_dropped_with_the_receiver() {
        let (sender, receiver) = queue(2);
        let (responder, response) = flume::bounded::<()>(1);
        sender.send(Some(responder)).unwrap();
        drop(receiver);
        assert_eq!(response.recv(), Err(flume::RecvError::Disconnected));
        assert_eq!(sender.send(None), Err(Ended));
        assert!(matches!(sender.try_send(None), Err(SendError::Ended)));
    }

    #[test]
    fn a_full_queue_returns_the_message() {
        let (sender, mut receiver) = queue(1);
        sender.try_send(1).unwrap();
        assert!(sender.is_full());
        assert!(matches!(sender.try_send(2), Err(SendError::Full(2))));
        assert_eq!(receiver.take(), Some(1));
        assert_eq!(receiver.take(), None);
    }

    #[test]
    fn an_outbox_keeps_the_order() {
        let (sender, mut receiver) = queue(1);
        let mut outbox = OrderedOutbox::new(sender);
        outbox.send(1);
        outbox.send(2);
        assert_eq!(receiver.take(), Some(1));
        outbox.send(3);
        assert_eq!((outbox.flush(), receiver.take()), (false, Some(2)));
        assert_eq!((outbox.flush(), receiver.take()), (true, Some(3)));
    }

    #[test]
    fn a_receiver_sees_the_end_of_the_last_sender() {
        let (sender, mut receiver) = queue(1);
        sender.send(1).unwrap();
        drop(sender.clone());
        drop(sender);
        assert_eq!(receiver.take(), Some(1));
        assert!(receiver.is_exhausted());
    }

    #[test]
    fn sending_while_the_receiver_is_dropped_never_hangs() {
        for _ in 0..200 {
            let (sender, mut receiver) = queue(2);
            let senders: Vec<_> = (0..4)
                .map(|_| {
                    let sender = sender.clone();
                    thread::spawn(move || {
                        // The sender remains alive, as it does in a handle, so the queue itself
                        // never disconnects.
                        let (responder, response) = flume::bounded::<()>(1);
                        while sender.send(responder.clone()).is_ok() {}
                        drop(responder);
                        response.recv_timeout(Duration::from_secs(20))
                    })
                })
                .collect();
            receiver.wait(None);
            drop(receiver);
            for sender in senders {
                let outcome = sender.join().unwrap();
                assert_eq!(outcome, Err(flume::RecvTimeoutError::Disconnected));
            }
        }
    }
}
