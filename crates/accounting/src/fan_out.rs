//! Wakes the streams of a large fan-out in batches, so that other calls do not queue behind all of them (ADR 60).
//!
//! Between two batches the runtime polls its sockets and runs the tasks that are ready. A stream that waits for its turn collects
//! further events, and sends them together.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// A revision for up to this many streams wakes them at once, ahead of any larger fan-out.
pub const IMMEDIATE_STREAMS_MAX: usize = 32;
/// Minimum number of streams woken at a time, per worker thread.
const BATCH_STREAMS: usize = 16;
/// A batch has a stream for each such period that other tasks have run since the previous batch.
/// A delivery takes about this long, so both get half of a saturated runtime.
const TIME_PER_STREAM: Duration = Duration::from_micros(15);

#[derive(Default)]
pub struct FanOut {
    runtime: OnceLock<Handle>,
    /// `Some` while a task wakes them.
    waiting: Mutex<Option<VecDeque<Waker>>>,
}

impl FanOut {
    /// Records the caller's runtime as that of the streams. Without one, they are woken at once.
    pub fn attach_runtime(&self) {
        if let Ok(runtime) = Handle::try_current() {
            self.runtime.get_or_init(|| runtime);
        }
    }

    /// Wakes these streams after those that already wait.
    pub fn wake_in_turn(self: &Arc<Self>, wakers: impl IntoIterator<Item = Waker>) {
        let Some(runtime) = self.runtime.get() else {
            return wakers.into_iter().for_each(Waker::wake);
        };
        let mut waiting = self.waiting.lock();
        let is_running = waiting.is_some();
        waiting.get_or_insert_default().extend(wakers);
        drop(waiting);
        if !is_running {
            runtime.spawn(self.clone().run());
        }
    }

    async fn run(self: Arc<Self>) {
        let (runtime, mut batch) = (Handle::current().metrics(), Vec::new());
        let mut waited = Duration::ZERO;
        loop {
            let owed = waited.div_duration_f32(TIME_PER_STREAM) as usize;
            let count = owed.max(BATCH_STREAMS) * runtime.num_workers();
            match &mut *self.waiting.lock() {
                Some(waiting) if !waiting.is_empty() => {
                    batch.extend(waiting.drain(..count.min(waiting.len())))
                }
                done => return *done = None,
            }
            batch.drain(..).for_each(Waker::wake);
            // A task that wakes itself goes to the end of the run queue, behind this batch. `yield_now` only waits for the sockets.
            poll_fn(|context| Poll::Ready(context.waker().wake_by_ref())).await;
            futures_util::pending!();
            let began = Instant::now();
            tokio::task::yield_now().await;
            waited = began.elapsed();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_tasks_are_followed_by_large_batches() {
        let fan_out = Arc::new(FanOut::default());
        fan_out.attach_runtime();
        fan_out.wake_in_turn(vec![Waker::noop().clone(); 3000]);
        for _ in 0..10 {
            tokio::time::advance(Duration::from_millis(50)).await;
        }
        assert!(fan_out.waiting.lock().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_task_and_a_fan_out_take_turns() {
        const STREAMS: usize = 2000;
        let (fan_out, served) = (Arc::new(FanOut::default()), Arc::new(AtomicUsize::new(0)));
        fan_out.attach_runtime();
        // The second round needs a new task.
        for round in 1..=2 {
            let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
            for _ in 0..STREAMS {
                let (mut sender, served) = (Some(sender.clone()), served.clone());
                tokio::spawn(poll_fn(move |cx| match sender.take() {
                    Some(sender) => {
                        sender.send(cx.waker().clone()).unwrap();
                        Poll::Pending
                    }
                    None => Poll::Ready(served.fetch_add(1, Relaxed)),
                }));
            }
            let mut wakers = Vec::new();
            while wakers.len() < STREAMS {
                wakers.extend(receiver.recv().await);
            }
            fan_out.wake_in_turn(wakers);
            for _ in 0..2 * STREAMS / BATCH_STREAMS {
                let before = served.load(Relaxed);
                tokio::spawn(tokio::task::yield_now()).await.unwrap();
                assert!(served.load(Relaxed) - before <= 3 * BATCH_STREAMS);
            }
            assert_eq!(served.load(Relaxed), round * STREAMS);
        }
    }
}
