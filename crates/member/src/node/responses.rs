//! Passes responses from the apply thread to the runtime, in which their callers wait.
//!
//! Waking a task from a thread outside wakes one of tokio's workers, which then wakes another one to look for more work.
//! Here the task waits for an eventfd as if it were a connection, so only the worker that waits for connections wakes.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::node::messages::Responses;

/// Belongs to the apply thread. Dropping it ends the delivery.
pub(crate) struct ResponseSender(Arc<Waiting>);

/// Belongs to the runtime.
pub(crate) struct ResponseReceiver(Arc<Waiting>);

struct Waiting {
    responses: Mutex<Responses>,
    /// Whether the sender is gone.
    ended: AtomicBool,
    event: EventFd,
}

pub(crate) fn responses() -> io::Result<(ResponseSender, ResponseReceiver)> {
    let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
    let waiting = Arc::new(Waiting {
        responses: Mutex::default(),
        ended: AtomicBool::default(),
        event: EventFd::from_flags(flags)?,
    });
    Ok((ResponseSender(waiting.clone()), ResponseReceiver(waiting)))
}

impl ResponseSender {
    pub(crate) fn send(&self, responses: Responses) {
        let was_empty = {
            let mut waiting = self.0.responses.lock();
            let was_empty = waiting.is_empty();
            if was_empty {
                *waiting = responses
            } else {
                waiting.extend(responses)
            }
            was_empty
        };
        if was_empty {
            self.0.wake();
        }
    }
}

impl Drop for ResponseSender {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::Release);
        self.0.wake();
    }
}

impl Waiting {
    fn respond(&self) {
        let batch = std::mem::take(&mut *self.responses.lock());
        for (responder, response) in batch {
            // The caller may have gone.
            let _ = responder.send(response);
        }
    }

    fn wake(&self) {
        // It can only fail if the counter is full, and then the task wakes anyway.
        let _ = self.event.write(1);
    }
}

impl ResponseReceiver {
    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn deliver_now(&self) {
        self.0.respond();
    }

    /// Delivers responses to their callers until the sender is gone. A single task that wakes all others from within the
    /// runtime is cheaper than waking each from the apply thread, and all callers become ready before the connections they
    /// belong to.
    pub(crate) async fn deliver(self) {
        // SAFETY: the descriptor is that of `event`, which is never replaced and lives as long as `Waiting`.
        let waiting = unsafe { AsyncFd::register_with_interest(self.0, Interest::READABLE) };
        let waiting = waiting.expect("the runtime can wait for descriptors");
        while let Ok(mut ready) = waiting.readable().await {
            // The next responses wake the task again. The counter need not be read: tokio is notified of each change.
            ready.clear_ready();
            let is_last = waiting.get_ref().ended.load(Ordering::Acquire);
            waiting.get_ref().respond();
            if is_last {
                return;
            }
        }
    }
}

impl AsRawFd for Waiting {
    fn as_raw_fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;
    use crate::node::error::NodeError;

    #[tokio::test]
    async fn every_response_arrives_and_the_end_is_detected() {
        const THREAD_RESPONSES: usize = 20_000;
        let (sender, receiver) = responses().unwrap();
        let delivery = tokio::spawn(receiver.deliver());
        let (responses, received): (Vec<_>, Vec<_>) =
            (0..THREAD_RESPONSES).map(|_| oneshot::channel()).unzip();
        let thread = std::thread::spawn(move || {
            for (number, responder) in responses.into_iter().enumerate() {
                sender.send(vec![(responder, Err(NodeError::Stopped))]);
                if number % 1000 == 0 {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        for response in received {
            assert!(matches!(response.await, Ok(Err(NodeError::Stopped))));
        }
        thread.join().unwrap();
        delivery.await.unwrap();
    }
}
