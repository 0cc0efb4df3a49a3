//! Wakes the streams of a large fan-out in batches, so that other calls do not queue behind all of
//! them (ADR 60).
//!
//! Between two batches the runtime polls its sockets and runs the tasks that are ready. A stream
//! that waits for its turn collects further events, and sends them together.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use nix::time::ClockId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::coop;

/// A revision for up to this many streams wakes them at once, ahead of any larger fan-out.
pub const IMMEDIATE_STREAMS_MAX: usize = 32;
/// Minimum number of streams woken at a time, per worker thread.
const BATCH_STREAMS: usize = 16;
/// A batch has a stream for each such period that other calls have run since the previous batch.
/// A small delivery takes about this long, so both get half of a saturated runtime.
const NANOS_PER_STREAM: u64 = 10_000;
/// Shorter work earns no credit, or the keep-alives of a large fleet would enlarge every batch.
const LONG_WORK: Duration = Duration::from_micros(100);

/// About what it takes to encode and send a byte of a response. Pieces of responses are too short
/// to be timed.
const NANOS_PER_BYTE: u64 = 2;
/// A task yields after 128 units of the runtime's budget, which are then 64 KiB of a response.
const BYTES_PER_BUDGET_UNIT: usize = 512;

/// The number of fan-outs in progress, and how long other calls have run during any.
static FAN_OUTS: AtomicUsize = AtomicUsize::new(0);
static COMPETING_NANOS: AtomicU64 = AtomicU64::new(0);

/// Does work that is no delivery of events, and credits its time to the fan-outs that wait for it.
fn competing<T>(work: impl FnOnce() -> T) -> T {
    if FAN_OUTS.load(Relaxed) == 0 {
        return work();
    }
    // A thread that the kernel preempts has taken no time from the deliveries.
    let cpu_time = || {
        ClockId::CLOCK_THREAD_CPUTIME_ID
            .now()
            .map_or(Duration::ZERO, Duration::from)
    };
    let (began, cpu_before) = (Instant::now(), cpu_time());
    let result = work();
    if began.elapsed() >= LONG_WORK {
        let credit = (cpu_time().saturating_sub(cpu_before)).saturating_sub(LONG_WORK);
        COMPETING_NANOS.fetch_add(credit.as_nanos() as u64, Relaxed);
    }
    result
}

/// Credits the long polls of a future that delivers no events to the fan-outs that wait for them.
pub fn competing_polls<F: Future>(mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| competing(|| future.as_mut().poll(context)))
}

/// Polls for a piece of a response that delivers no events. During a fan-out, its `length` is
/// credited to the streams, and the task yields after a large piece. The runtime gives each task
/// one poll in turn, so a response that is sent in one poll would delay the streams for that long.
pub fn competing_piece<T>(
    context: &mut Context<'_>,
    poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    length: impl FnOnce(&T) -> usize,
) -> Poll<T> {
    if FAN_OUTS.load(Relaxed) == 0 {
        return poll(context);
    }
    drop(ready!(coop::poll_proceed(context)));
    let piece = ready!(poll(context));
    let bytes = length(&piece);
    COMPETING_NANOS.fetch_add(bytes as u64 * NANOS_PER_BYTE, Relaxed);
    for _ in 0..bytes / BYTES_PER_BUDGET_UNIT {
        match coop::poll_proceed(context) {
            Poll::Ready(unit) => unit.made_progress(),
            Poll::Pending => break,
        }
    }
    Poll::Ready(piece)
}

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
        FAN_OUTS.fetch_add(1, Relaxed);
        let mut credited = COMPETING_NANOS.load(Relaxed);
        loop {
            // Grows with the other ready tasks, so that deliveries keep their share of a saturated
            // runtime.
            let count = BATCH_STREAMS * runtime.num_workers() + runtime.global_queue_depth() / 4;
            let before = std::mem::replace(&mut credited, COMPETING_NANOS.load(Relaxed));
            let count = count.max(((credited - before) / NANOS_PER_STREAM) as usize);
            match &mut *self.waiting.lock() {
                Some(waiting) if !waiting.is_empty() => {
                    batch.extend(waiting.drain(..count.min(waiting.len())))
                }
                done => break *done = None,
            }
            batch.drain(..).for_each(Waker::wake);
            // A task that wakes itself goes to the end of the run queue, behind this batch.
            // `yield_now` only waits for the sockets.
            poll_fn(|context| Poll::Ready(context.waker().wake_by_ref())).await;
            futures_util::pending!();
            tokio::task::yield_now().await;
        }
        FAN_OUTS.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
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

        // Long calls are followed by large batches, unless their thread has only waited.
        let wait = || std::thread::sleep(Duration::from_millis(20));
        let compute = || {
            let now = || Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
            let end = now() + Duration::from_millis(20);
            while now() < end {}
        };
        fan_out.wake_in_turn(vec![Waker::noop().clone(); STREAMS]);
        for (work, is_finished) in [(wait as fn(), false), (compute, true)] {
            for _ in 0..10 {
                competing(work);
                tokio::spawn(tokio::task::yield_now()).await.unwrap();
            }
            assert_eq!(fan_out.waiting.lock().is_none(), is_finished);
        }

        // A response whose pieces are always ready, and take no time, still takes turns.
        const PIECE_BYTES: usize = 64 << 10;
        let streams_per_piece = PIECE_BYTES * NANOS_PER_BYTE as usize / NANOS_PER_STREAM as usize;
        let waiting = || fan_out.waiting.lock().as_ref().map_or(0, VecDeque::len);
        fan_out.wake_in_turn(vec![Waker::noop().clone(); STREAMS]);
        tokio::spawn(tokio::task::yield_now()).await.unwrap();
        let mut pieces = 0;
        while waiting() > 0 {
            poll_fn(|cx| competing_piece(cx, |_| Poll::Ready(()), |()| PIECE_BYTES)).await;
            pieces += 1;
            assert!(pieces <= STREAMS / streams_per_piece, "{} wait", waiting());
        }
    }
}
