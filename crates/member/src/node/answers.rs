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

use crate::node::messages::Answers;

/// Belongs to the apply thread. Dropping it ends the delivery.
pub(crate) struct AnswerSender(Arc<Waiting>);

/// Belongs to the runtime.
pub(crate) struct AnswerReceiver(Arc<Waiting>);

struct Waiting {
    answers: Mutex<Answers>,
    /// Whether the sender is gone.
    ended: AtomicBool,
    event: EventFd,
}

pub(crate) fn answers() -> io::Result<(AnswerSender, AnswerReceiver)> {
    let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
    let waiting = Arc::new(Waiting {
        answers: Mutex::default(),
        ended: AtomicBool::default(),
        event: EventFd::from_flags(flags)?,
    });
    Ok((AnswerSender(waiting.clone()), AnswerReceiver(waiting)))
}

impl AnswerSender {
    pub(crate) fn send(&self, answers: Answers) {
        let was_empty = {
            let mut waiting = self.0.answers.lock();
            let was_empty = waiting.is_empty();
            match was_empty {
                true => *waiting = answers,
                false => waiting.extend(answers),
            }
            was_empty
        };
        if was_empty {
            self.0.wake();
        }
    }
}

impl Drop for AnswerSender {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::Release);
        self.0.wake();
    }
}

impl Waiting {
    fn wake(&self) {
        // It can only fail if the counter is full, and then the task wakes anyway.
        let _ = self.event.write(1);
    }
}

impl AnswerReceiver {
    /// Answers all callers until the sender is gone. A single task that wakes all others from within the runtime is cheaper
    /// than waking each from the apply thread, and all callers become ready before the connections they belong to.
    pub(crate) async fn deliver(self) {
        // SAFETY: the descriptor is that of `event`, which is never replaced and lives as long as `Waiting`.
        let waiting = unsafe { AsyncFd::register_with_interest(self.0, Interest::READABLE) };
        let waiting = waiting.expect("the runtime can wait for descriptors");
        let Waiting { answers, ended, .. } = &**waiting.get_ref();
        while let Ok(mut ready) = waiting.readable().await {
            // The next answers wake the task again. Nobody has to read the counter: tokio is told of each change.
            ready.clear_ready();
            let is_last = ended.load(Ordering::Acquire);
            let batch = std::mem::take(&mut *answers.lock());
            for (reply, answer) in batch {
                // The caller may have gone.
                let _ = reply.send(answer);
            }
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
    async fn every_answer_arrives_and_the_end_is_noticed() {
        const THREAD_ANSWERS: usize = 20_000;
        let (sender, receiver) = answers().unwrap();
        let delivery = tokio::spawn(receiver.deliver());
        let (replies, received): (Vec<_>, Vec<_>) =
            (0..THREAD_ANSWERS).map(|_| oneshot::channel()).unzip();
        let thread = std::thread::spawn(move || {
            for (number, reply) in replies.into_iter().enumerate() {
                sender.send(vec![(reply, Err(NodeError::Stopped))]);
                if number % 1000 == 0 {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        });
        for answer in received {
            assert!(matches!(answer.await, Ok(Err(NodeError::Stopped))));
        }
        thread.join().unwrap();
        delivery.await.unwrap();
    }
}
