//! Whether a member is reachable, since when, and in which directions. Strict reconfiguration
//! checks depend on it.
//!
//! Any new stream or delivered message makes it active. A failure makes it inactive only while this
//! member has no stream of its own to it. Each direction is judged by the streams opened in it,
//! because a firewall may block only one.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use etcd_base::types::MemberId;
use etcd_platform::metrics::{self, Counter, Gauge};
use etcd_platform::net::ConnectError;

/// How long one direction may lack a stream while the other has one. Members redial ten times per
/// second.
const ONE_WAY_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(super) enum Direction {
    /// Opened by this member.
    Outbound,
    Inbound,
}

/// The open streams.
struct Streams {
    /// The number of open streams, by [`Direction`].
    counts: [usize; 2],
    /// When one last opened or closed.
    changed: Instant,
    /// A firewall may let open connections continue.
    rejects_new: bool,
}

/// Counts a stream as open.
pub(super) struct OpenStream(Arc<Mutex<Streams>>, Direction);

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut streams = self.0.lock();
        streams.counts[self.1 as usize] -= 1;
        streams.changed = Instant::now();
    }
}

pub(super) struct PeerStatus {
    id: MemberId,
    since: Mutex<Option<Instant>>,
    streams: Arc<Mutex<Streams>>,
    /// Why the last attempt to open a stream failed, if it did.
    dial_error: Mutex<Option<ConnectError>>,
    activated: Notify,
    /// Shared by the statuses of all members.
    any_activated: Arc<Notify>,
    active: Arc<Gauge>,
    disconnected: Arc<Counter>,
}

impl PeerStatus {
    pub(super) fn new(local: MemberId, id: MemberId, any_activated: Arc<Notify>) -> Self {
        let (local, remote) = (local.to_string(), id.to_string());
        let labels = [local.as_str(), &remote];
        Self {
            id,
            since: Mutex::new(None),
            streams: Arc::new(Mutex::new(Streams {
                counts: [0; 2],
                changed: Instant::now(),
                rejects_new: false,
            })),
            dial_error: Mutex::new(None),
            activated: Notify::new(),
            any_activated,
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
            self.any_activated.notify_one();
            tracing::info!("peer-id" = %self.id, "peer became active");
        }
    }

    pub(super) fn open(&self, direction: Direction) -> OpenStream {
        let mut streams = self.streams.lock();
        streams.counts[direction as usize] += 1;
        streams.changed = Instant::now();
        streams.rejects_new &= matches!(direction, Direction::Inbound);
        self.activate();
        OpenStream(self.streams.clone(), direction)
    }

    /// Records whether a new connection to it could be opened. A failure from before the last
    /// reconnect is ignored.
    pub(super) fn probed(&self, began: Instant, is_dialable: bool) {
        let mut streams = self.streams.lock();
        if is_dialable || streams.changed <= began {
            streams.rejects_new = !is_dialable;
        }
    }

    /// Whether this member can open connections to it.
    pub(super) fn is_dialable(&self) -> bool {
        let streams = self.streams.lock();
        streams.counts[Direction::Outbound as usize] > 0 && !streams.rejects_new
    }

    /// Whether it runs, but opens no stream to this member.
    pub(super) fn fails_to_dial(&self, now: Instant) -> bool {
        let streams = self.streams.lock();
        matches!(streams.counts, [(1..), 0]) && now - streams.changed >= ONE_WAY_MAX
    }

    /// `action` (dial, read, write or post) failed on a connection.
    pub(super) fn deactivate(&self, action: &str, on: &dyn Display, reason: &dyn Display) {
        // An outbound stream times out without heartbeats, so it proves more than the failure of
        // another connection, which may have led to a former address.
        let streams = self.streams.lock();
        let is_connected = streams.counts[Direction::Outbound as usize] > 0;
        // Held until the gauge is set, so that an activation cannot come in between.
        let mut since = self.since.lock();
        let was_active = since.take_if(|_| !is_connected).is_some();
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

    pub(super) fn dialed(&self, error: Option<ConnectError>) {
        *self.dial_error.lock() = error;
    }

    pub(super) fn dial_error(&self) -> Option<ConnectError> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_failure_does_not_deactivate_a_connected_member() {
        let status = PeerStatus::new(MemberId(0xa1), MemberId(0xa2), Arc::default());
        let stream = status.open(Direction::Outbound);
        status.deactivate("write", &"pipeline", &"i/o timeout");
        assert!(status.active_since().is_some());
        drop(stream);
        status.deactivate("read", &"stream", &"EOF");
        assert_eq!(status.active_since(), None);
    }

    #[test]
    fn the_gauge_agrees_with_the_status_during_concurrent_changes() {
        let status = PeerStatus::new(MemberId(0xa1), MemberId(0xa4), Arc::default());
        std::thread::scope(|scope| {
            let failures = scope.spawn(|| {
                for _ in 0..100_000 {
                    status.deactivate("write", &"pipeline", &"EOF");
                }
            });
            while !failures.is_finished() {
                status.activate();
                let since = status.since.lock();
                assert_eq!(status.active.get() == 1, since.is_some());
            }
        });
    }

    #[test]
    fn each_direction_is_judged_separately() {
        let status = PeerStatus::new(MemberId(0xa1), MemberId(0xa3), Arc::default());
        let later = || Instant::now() + ONE_WAY_MAX;
        assert!(!status.is_dialable() && !status.fails_to_dial(later()));
        let _outbound = status.open(Direction::Outbound);
        assert!(status.is_dialable() && status.fails_to_dial(later()));
        let _inbound = status.open(Direction::Inbound);
        status.probed(Instant::now() - Duration::from_secs(5), false);
        assert!(status.is_dialable(), "the stream is newer than the probe");
        status.probed(Instant::now(), false);
        assert!(!status.is_dialable() && !status.fails_to_dial(later()));
    }
}
