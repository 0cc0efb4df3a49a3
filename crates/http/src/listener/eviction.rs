//! Idle connections give way when a listener has reached its limit. That of a client does so only
//! until its first request: it could not connect again, and would lose its leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// A connection that was used more recently is probably about to be used again.
const IDLE_MIN: Duration = Duration::from_secs(1);

/// Shared by the listeners and connections of one limit.
#[derive(Clone, Debug, Default)]
pub struct Eviction {
    shared: Arc<(Notify, AtomicUsize)>,
    /// For a client's connection: whether it has had a request.
    is_exempt: Option<Arc<AtomicBool>>,
}

/// A connection that waits for a slot. Requests count only while there is one.
pub(super) struct Shortage(Eviction);

impl Drop for Shortage {
    fn drop(&mut self) {
        self.0.waiting().fetch_sub(1, Ordering::Relaxed);
    }
}

impl Eviction {
    fn requests(&self) -> &Notify {
        &self.shared.0
    }

    fn waiting(&self) -> &AtomicUsize {
        &self.shared.1
    }

    pub(super) fn of_connection(&self, is_client: bool) -> Self {
        Self {
            shared: self.shared.clone(),
            is_exempt: is_client.then(Arc::default),
        }
    }

    pub(super) fn note_request(&self) {
        self.is_exempt
            .iter()
            .for_each(|it| it.store(true, Ordering::Relaxed));
    }

    fn is_exempt(&self) -> bool {
        self.is_exempt
            .as_ref()
            .is_some_and(|it| it.load(Ordering::Relaxed))
    }

    pub(super) fn shortage(&self) -> Shortage {
        self.waiting().fetch_add(1, Ordering::Relaxed);
        Shortage(self.clone())
    }

    /// Asks the connection that has been idle longest to close, or else the next one that becomes
    /// idle.
    pub(super) fn request(&self) {
        self.requests().notify_one();
    }

    /// Resolves when a connection that is idle from now on should close.
    pub(super) async fn requested(self) {
        tokio::time::sleep(IDLE_MIN).await;
        while !self.is_exempt() {
            self.requests().notified().await;
            if self.is_exempt() {
                self.request();
            } else if self.waiting().load(Ordering::Relaxed) > 0 {
                return;
            }
        }
        std::future::pending().await
    }
}
