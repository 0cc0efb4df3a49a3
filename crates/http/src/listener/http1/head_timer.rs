//! A timer for hyper's header timeout that starts with the first byte of a request, as Go's does.
//! hyper's own starts at the end of the previous response. The same timer ends an idle connection.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

use crate::listener::eviction::Eviction;

pub(super) struct HeadTimer {
    pub(super) bytes_read: Arc<AtomicU64>,
    pub(super) idle_max: Option<Duration>,
    pub(super) eviction: Eviction,
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(HeadSleep {
            seen_bytes: self.bytes_read.load(Ordering::Relaxed),
            bytes_read: self.bytes_read.clone(),
            duration,
            running: None,
            idle: self
                .idle_max
                .map(|it| (it, Box::pin(tokio::time::sleep(it)))),
            evicted: Box::pin(self.eviction.clone().requested()),
        })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }
}

struct HeadSleep {
    bytes_read: Arc<AtomicU64>,
    /// The value of `bytes_read` at the previous poll.
    seen_bytes: u64,
    duration: Duration,
    running: Option<Pin<Box<tokio::time::Sleep>>>,
    idle: Option<(Duration, Pin<Box<tokio::time::Sleep>>)>,
    evicted: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
}

impl Sleep for HeadSleep {}

impl Future for HeadSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.evicted.as_mut().poll(context).is_ready() {
            return Poll::Ready(());
        }
        // Needs no waker: hyper polls this after every read that leaves the head incomplete.
        let bytes_read = self.bytes_read.load(Ordering::Relaxed);
        let has_read = std::mem::replace(&mut self.seen_bytes, bytes_read) != bytes_read;
        if let Some((idle_max, idle)) = &mut self.idle {
            if has_read {
                idle.as_mut().reset(tokio::time::Instant::now() + *idle_max);
            }
            if idle.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
        }
        if !has_read && self.running.is_none() {
            return Poll::Pending;
        }
        let duration = self.duration;
        let start = || Box::pin(tokio::time::sleep(duration));
        self.running
            .get_or_insert_with(start)
            .as_mut()
            .poll(context)
    }
}
