//! Stops listeners and connections.
//!
//! First listeners close and connections finish their current work; after a grace period, the rest
//! are dropped. A drain is the first step for connections alone, and can be undone: its token is a
//! child of the one for stopping, and is replaced afterwards.
//!
//! A connection is *busy* unless it only carries keep-alive streams. Those have no end of their
//! own, and the server ends them when no connection is busy, so that a slow client costs nobody a
//! lease.
//!
//! A Go client reconnects as soon as it is asked to leave, and waits longer after each refusal. If
//! it has nowhere else to go, it would still wait when the server is back, and its leases would
//! expire. So the listeners can *stall* instead of closing: they stay bound but accept nothing, and
//! the client's first attempt lasts until its keep-alive stream ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Stops listeners and connections in two steps.
#[derive(Clone)]
pub struct Shutdown {
    /// Stop accepting connections, and requests on open ones.
    stop: CancellationToken,
    /// Drains connections and closes new ones, until the token is replaced.
    leave: Arc<Mutex<CancellationToken>>,
    /// Close all connections immediately.
    pub(super) close: CancellationToken,
    pub(super) tasks: TaskTracker,
    /// Has a token for each busy connection.
    busy: TaskTracker,
    /// Has a token for each keep-alive stream over HTTP/2.
    keep_alives: TaskTracker,
    stalls: Arc<AtomicBool>,
}

/// Whether a request with this path renews leases.
pub(super) fn is_keep_alive(path: &str) -> bool {
    let route = path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/"));
    route == Some("lease/keepalive") || path == "/etcdserverpb.Lease/LeaseKeepAlive"
}

impl Default for Shutdown {
    fn default() -> Self {
        let stop = CancellationToken::new();
        Self {
            leave: Arc::new(Mutex::new(stop.child_token())),
            stop,
            close: CancellationToken::new(),
            tasks: TaskTracker::new(),
            busy: TaskTracker::new(),
            keep_alives: TaskTracker::new(),
            stalls: Arc::default(),
        }
    }
}

impl Shutdown {
    /// Stops accepting connections and asks open ones to finish their current work. Closes
    /// listening sockets.
    pub fn begin(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.busy.close();
        self.keep_alives.close();
    }

    /// Like [`Self::begin`], but the listeners stall until the keep-alive streams have ended.
    pub fn begin_stalling(&self) {
        self.stalls.store(true, Ordering::Release);
        self.begin();
    }

    /// Resolves when the shutdown has begun, and the connections that are left only carry
    /// keep-alive streams.
    pub async fn only_keep_alives_remain(&self) {
        self.busy.wait().await;
    }

    /// A connection is busy while it holds this.
    pub(super) fn busy(&self) -> TaskTrackerToken {
        self.busy.token()
    }

    /// A keep-alive stream holds this.
    pub(super) fn keep_alive(&self) -> TaskTrackerToken {
        self.keep_alives.token()
    }

    /// Waits up to `grace` for connections to end, then closes the rest. Begins the shutdown if
    /// necessary.
    pub async fn finish(&self, grace: Duration) {
        self.begin();
        if tokio::time::timeout(grace, self.tasks.wait())
            .await
            .is_err()
        {
            self.close.cancel();
            self.tasks.wait().await;
        }
    }

    /// Asks open connections to finish their current work, and closes new ones, so that clients
    /// fail over to other members.
    pub fn start_drain(&self) {
        self.leave.lock().cancel();
    }

    /// Serves new connections again.
    pub fn end_drain(&self) {
        *self.leave.lock() = self.stop.child_token();
    }

    /// Resolves when the listener should stop accepting.
    pub(super) async fn closing(&self) {
        self.stop.cancelled().await;
    }

    /// Resolves when a listener that has stopped accepting should close.
    pub(super) async fn stall(&self) {
        if self.stalls.load(Ordering::Acquire) {
            self.close
                .run_until_cancelled(self.keep_alives.wait())
                .await;
        }
    }

    /// Resolves when a connection should finish. To be called when it begins.
    pub(super) async fn stopping(&self) {
        let leave = self.leave.lock().clone();
        leave.cancelled().await;
    }
}
