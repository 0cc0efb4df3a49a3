//! The calls that an HTTP/2 connection has open, which decide when it may end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::eviction::Eviction;
use etcd_accounting::cancellable;

/// How long a connection must be without calls before it gives way. gRPC clients reconnect at once,
/// even if they are idle.
const EVICTION_IDLE_MIN: Duration = Duration::from_secs(10);

/// Runs each call in a task that the memory budget can cancel, and knows how long there has been
/// none.
#[derive(Clone)]
pub(super) struct CallExecutor(Arc<Activity>);

struct Activity {
    opened_at: Instant,
    open_calls: AtomicUsize,
    /// When the latest call ended, in milliseconds after `opened_at`.
    last_end: AtomicU64,
    changed: Notify,
}

struct OpenCall(CallExecutor);

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.0.note_use();
        let activity = &self.0.0;
        activity.open_calls.fetch_sub(1, Ordering::Release);
        activity.changed.notify_one();
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        self.0.open_calls.fetch_add(1, Ordering::Relaxed);
        self.0.changed.notify_one();
        let open = OpenCall(self.clone());
        tokio::spawn(cancellable(call.map(move |_| drop(open))));
    }
}

impl CallExecutor {
    pub(super) fn new() -> Self {
        Self(Arc::new(Activity {
            opened_at: Instant::now(),
            open_calls: AtomicUsize::new(0),
            last_end: AtomicU64::new(0),
            changed: Notify::new(),
        }))
    }

    pub(super) fn note_use(&self) {
        let now = self.0.opened_at.elapsed().as_millis() as u64;
        self.0.last_end.store(now, Ordering::Relaxed);
    }

    pub(super) fn open_calls(&self) -> usize {
        self.0.open_calls.load(Ordering::Acquire)
    }

    /// Resolves when a call has begun or ended since it last did.
    pub(super) async fn changed(&self) {
        self.0.changed.notified().await;
    }

    pub(super) fn is_idle_for(&self, time: Duration) -> bool {
        let last_end = || Duration::from_millis(self.0.last_end.load(Ordering::Relaxed));
        self.open_calls() == 0 && self.0.opened_at.elapsed() >= last_end() + time
    }

    /// Resolves when the connection has to give way, after a time without calls.
    pub(super) async fn evicted(&self, eviction: &Eviction) {
        loop {
            eviction.clone().requested().await;
            if self.is_idle_for(EVICTION_IDLE_MIN) {
                return;
            }
            eviction.request();
        }
    }
}
