//! Whether a member is reachable, and since when. Strict reconfiguration checks depend on it.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::Notify;

use etcd_base::types::MemberId;
use etcd_platform::metrics::{self, Counter, Gauge};

pub(super) struct PeerStatus {
    id: MemberId,
    since: Mutex<Option<Instant>>,
    /// Why the last attempt to open a stream failed, if it did.
    dial_error: Mutex<Option<String>>,
    activated: Notify,
    active: Arc<Gauge>,
    disconnected: Arc<Counter>,
}

impl PeerStatus {
    pub(super) fn new(local: MemberId, id: MemberId) -> Self {
        let (local, remote) = (local.to_string(), id.to_string());
        let labels = [local.as_str(), &remote];
        Self {
            id,
            since: Mutex::new(None),
            dial_error: Mutex::new(None),
            activated: Notify::new(),
            active: metrics::global().active_peers.with(&labels),
            disconnected: metrics::global().disconnected_peers.with(&labels),
        }
    }

    /// A stream was opened or a request succeeded.
    pub(super) fn activate(&self) {
        let mut since = self.since.lock();
        if since.is_none() {
            *since = Some(Instant::now());
            self.active.set(1);
            self.activated.notify_one();
            tracing::info!("peer-id" = %self.id, "peer became active");
        }
    }

    /// `action` (dial, read, write or post) failed on a connection.
    pub(super) fn deactivate(&self, action: &str, on: &dyn Display, reason: &dyn Display) {
        let was_active = self.since.lock().take().is_some();
        let error = format!("failed to {action} {} on {on} ({reason})", self.id);
        if was_active {
            self.active.set(0);
            self.disconnected.inc();
            tracing::warn!(
                "peer-id" = %self.id,
                error,
                "peer became inactive (message send to peer failed)"
            );
        } else {
            tracing::debug!("peer-id" = %self.id, error, "peer deactivated again");
        }
    }

    /// Resolves once for each time it became active, for a single waiter.
    pub(super) async fn activation(&self) {
        self.activated.notified().await;
    }

    pub(super) fn dialed(&self, error: Option<String>) {
        *self.dial_error.lock() = error;
    }

    pub(super) fn dial_error(&self) -> Option<String> {
        self.dial_error.lock().clone()
    }

    pub(super) fn active_since(&self) -> Option<Instant> {
        *self.since.lock()
    }
}

impl Drop for PeerStatus {
    fn drop(&mut self) {
        self.active.set(0);
    }
}
