//! Bounded queues between threads.
//!
//! An ordinary channel keeps its messages when the receiver is gone, and a caller that waits for a response to one of them
//! hangs. Here, dropping the receiver drops all remaining and later messages, so no caller waits for a thread that has ended.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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

    /// Must be checked after queueing a message: either the receiver ends later and drops it, or its end is visible
    /// here. The queue's lock orders the two.
    fn not_ended(&self) -> Result<(), Ended> {
        if self.end.reached.load(Ordering::Acquire) {
            self.end.empty();
            return Err(Ended);
        }
        Ok(())
    }
}

/// The receiving side; dropping it ends the queue.
pub(crate) struct Receiver<T> {
    queue: flume::Receiver<T>,
    end: Arc<End<T>>,
}

impl<T> Deref for Receiver<T> {
    type Target = flume::Receiver<T>;

    fn deref(&self) -> &Self::Target {
        &self.queue
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.end.reached.store(true, Ordering::Release);
        self.end.empty();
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
        let (sender, receiver) = queue(1);
        sender.try_send(1).unwrap();
        assert!(sender.is_full());
        assert!(matches!(sender.try_send(2), Err(SendError::Full(2))));
        assert_eq!(receiver.recv(), Ok(1));
        assert_eq!(receiver.try_recv(), Err(flume::TryRecvError::Empty));
    }

    #[test]
    fn a_receiver_sees_the_end_of_the_last_sender() {
        let (sender, receiver) = queue(1);
        sender.send(1).unwrap();
        drop(sender.clone());
        drop(sender);
        assert_eq!(receiver.recv(), Ok(1));
        assert_eq!(receiver.recv(), Err(flume::RecvError::Disconnected));
    }

    #[test]
    fn sending_while_the_receiver_is_dropped_never_hangs() {
        for _ in 0..200 {
            let (sender, receiver) = queue(2);
            let senders: Vec<_> = (0..4)
                .map(|_| {
                    let sender = sender.clone();
                    thread::spawn(move || {
                        // The sender remains alive, as it does in a handle, so the queue itself never disconnects.
                        let (responder, response) = flume::bounded::<()>(1);
                        while sender.send(responder.clone()).is_ok() {}
                        drop(responder);
                        response.recv_timeout(Duration::from_secs(20))
                    })
                })
                .collect();
            receiver.recv().unwrap();
            drop(receiver);
            for sender in senders {
                let outcome = sender.join().unwrap();
                assert_eq!(outcome, Err(flume::RecvTimeoutError::Disconnected));
            }
        }
    }
}
