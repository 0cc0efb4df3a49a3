//! Round-robin over the connections to all endpoints.
//!
//! The first call starts one task per endpoint, which connects, waits for the connection to end,
//! and reconnects. Calls use the established connections in turn and wait while there is none.
//! Dropping the balancer stops the tasks.

use super::connection::{CONNECT_TIMEOUT, Connection, ConnectionOptions, Peer};
use super::endpoint::Endpoint;
use super::error::Error;
use backon::{BackoffBuilder, ExponentialBuilder};
use etcd_platform::net::ConnectError;
use parking_lot::Mutex;
use rand::RngExt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// Shortest and longest delay before reconnecting.
const RECONNECT_MIN: Duration = Duration::from_millis(20);
const RECONNECT_MAX: Duration = Duration::from_secs(2);
/// The factor and the jitter are gRPC's. backon's own jitter would add up to 100%.
const RECONNECT_BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(RECONNECT_MIN)
    .with_factor(1.6)
    .with_max_delay(RECONNECT_MAX)
    .without_max_times();
const RECONNECT_JITTER: Range<f64> = 0.8..1.2;
/// An outage divided by the longest delay within it, so that a lock's holder is back in time.
const RECONNECTS_PER_OUTAGE: u32 = 20;

/// Connections to all endpoints of a client.
pub(super) struct Balancer {
    shared: Arc<BalancerState>,
    options: ConnectionOptions,
    turn: AtomicUsize,
    tasks: Mutex<JoinSet<()>>,
}

struct BalancerState {
    slots: Mutex<Vec<Slot>>,
    last_error: Mutex<Option<ConnectError>>,
    was_connected: AtomicBool,
    changes: watch::Sender<()>,
}

struct Slot {
    endpoint: Arc<Endpoint>,
    connection: Option<Connection>,
    /// Whether an attempt to connect has ended.
    is_settled: bool,
    /// Connects, once there has been a call.
    task: Option<AbortHandle>,
}

impl Balancer {
    /// Creates a balancer. It connects on the first call.
    pub(super) fn new(endpoints: Vec<Endpoint>, options: ConnectionOptions) -> Self {
        let turn = match endpoints.len() {
            0 | 1 => 0,
            several => rand::rng().random_range(0..several),
        };
        let slots = endpoints.into_iter().map(Slot::new).collect();
        let shared = BalancerState {
            slots: Mutex::new(slots),
            last_error: Mutex::default(),
            was_connected: AtomicBool::new(false),
            changes: watch::Sender::new(()),
        };
        Self {
            shared: Arc::new(shared),
            options,
            turn: AtomicUsize::new(turn),
            tasks: Mutex::default(),
        }
    }

    pub(super) fn unconnected_copy(&self) -> Self {
        let endpoints = self.endpoints().into_iter().map(Arc::unwrap_or_clone);
        Self::new(endpoints.collect(), self.options.clone())
    }

    pub(super) fn endpoints(&self) -> Vec<Arc<Endpoint>> {
        let slots = self.shared.slots.lock();
        slots.iter().map(|slot| slot.endpoint.clone()).collect()
    }

    /// Replaces the endpoints, and closes the connections to those that were removed.
    pub(super) fn set_endpoints(&self, endpoints: Vec<Endpoint>) {
        let mut slots = self.shared.slots.lock();
        slots.retain(|slot| {
            let stays = endpoints.contains(&slot.endpoint);
            if !stays && let Some(task) = &slot.task {
                task.abort();
            }
            stays
        });
        for endpoint in endpoints {
            if !slots.iter().any(|slot| *slot.endpoint == endpoint) {
                slots.push(Slot::new(endpoint));
            }
        }
        drop(slots);
        self.start();
    }

    /// The next established connection; waits until there is one.
    pub(super) async fn next(&self) -> Connection {
        self.next_except(&[]).await
    }

    /// [`Balancer::next`] without the connections in `busy`.
    pub(super) async fn next_except(&self, busy: &[Arc<Peer>]) -> Connection {
        if let Some(connection) = self.take_turn(busy) {
            return connection;
        }
        self.start();
        let mut changes = self.shared.changes.subscribe();
        loop {
            changes.mark_unchanged();
            if let Some(connection) = self.take_turn(busy) {
                return connection;
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// The next connection that is not in `tried`. Waits only for endpoints whose first attempt is
    /// in progress.
    pub(super) async fn next_untried(&self, tried: &[Arc<Peer>]) -> Option<Connection> {
        let mut changes = self.shared.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let is_settled = self.shared.slots.lock().iter().all(|slot| slot.is_settled);
            let connection = self.take_turn(tried);
            if connection.is_some() || is_settled {
                return connection;
            }
            changes.changed().await.ok()?;
        }
    }

    /// Completes once there is a connection, without taking a turn.
    pub(super) async fn connected_now(&self) {
        self.start();
        let mut changes = self.shared.changes.subscribe();
        let is_open = |slot: &Slot| slot.connection.as_ref().is_some_and(Connection::is_open);
        while !self.shared.slots.lock().iter().any(is_open) {
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// Completes once there has been a connection, even if it is lost by now.
    pub(super) async fn connected(&self) {
        self.start();
        let mut changes = self.shared.changes.subscribe();
        while !self.shared.was_connected.load(Ordering::Relaxed) {
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// Opens one connection to the first endpoint in place of the task that would keep it
    /// connected.
    pub(super) async fn connect_once(&self) -> Result<(), Error> {
        let endpoint = self.endpoints().into_iter().next();
        let endpoint = endpoint.ok_or(Error::NoEndpoints)?;
        let opened = Connection::open(&endpoint, &self.options).await;
        let (connection, driver) = opened.map_err(Error::Connect)?;
        self.shared.set_connection(&endpoint, Some(connection));
        self.shared.was_connected.store(true, Ordering::Relaxed);
        let shared = Arc::clone(&self.shared);
        let task = self.tasks.lock().spawn(async move {
            driver.await;
            shared.set_connection(&endpoint, None);
            shared.changes.send_replace(());
        });
        for slot in self.shared.slots.lock().iter_mut() {
            slot.task = Some(task.clone());
        }
        Ok(())
    }

    /// Completes once the connection of [`Balancer::connect_once`] has ended.
    pub(super) async fn closed(&self) {
        let mut changes = self.shared.changes.subscribe();
        let is_open = |slot: &Slot| slot.connection.is_some();
        while self.shared.slots.lock().iter().any(is_open) {
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// The error of the last failed connection attempt.
    pub(super) fn last_error(&self) -> Option<ConnectError> {
        self.shared.last_error.lock().clone()
    }

    fn take_turn(&self, busy: &[Arc<Peer>]) -> Option<Connection> {
        let slots = self.shared.slots.lock();
        let first = self.turn.fetch_add(1, Ordering::Relaxed);
        (0..slots.len())
            .filter_map(|i| {
                let slot = &slots[first.wrapping_add(i) % slots.len()];
                slot.connection.as_ref()
            })
            .filter(|connection| !busy.iter().any(|peer| Arc::ptr_eq(peer, &connection.peer)))
            .find(|connection| connection.is_open())
            .cloned()
    }

    fn start(&self) {
        let mut slots = self.shared.slots.lock();
        for slot in slots.iter_mut().filter(|slot| slot.task.is_none()) {
            let connecting = keep_connected(
                Arc::clone(&self.shared),
                slot.endpoint.clone(),
                self.options.clone(),
            );
            slot.task = Some(self.tasks.lock().spawn(connecting));
        }
    }
}

impl Slot {
    fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint: Arc::new(endpoint),
            connection: None,
            is_settled: false,
            task: None,
        }
    }
}

impl BalancerState {
    fn set_connection(&self, endpoint: &Arc<Endpoint>, connection: Option<Connection>) {
        let mut slots = self.slots.lock();
        let mut slots = slots.iter_mut();
        if let Some(slot) = slots.find(|slot| Arc::ptr_eq(&slot.endpoint, endpoint)) {
            (slot.connection, slot.is_settled) = (connection, true);
        }
    }
}

async fn keep_connected(
    shared: Arc<BalancerState>,
    endpoint: Arc<Endpoint>,
    options: ConnectionOptions,
) {
    let mut pauses = reconnect_pauses(None);
    loop {
        let opening = Connection::open(&endpoint, &options);
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, opening).await;
        match opened.unwrap_or_else(|_| Err(ConnectError::other("context deadline exceeded"))) {
            Ok((connection, driver)) => {
                shared.set_connection(&endpoint, Some(connection));
                shared.was_connected.store(true, Ordering::Relaxed);
                shared.changes.send_replace(());
                driver.await;
                shared.set_connection(&endpoint, None);
                pauses = reconnect_pauses(Some(Instant::now()));
            }
            Err(error) => {
                *shared.last_error.lock() = Some(error);
                shared.set_connection(&endpoint, None);
                shared.changes.send_replace(());
                let jitter = rand::rng().random_range(RECONNECT_JITTER);
                let pause = pauses.next().unwrap_or(RECONNECT_MAX);
                tokio::time::sleep(pause.mul_f64(jitter)).await;
            }
        }
    }
}

/// `lost_at`: when the connection was lost, if there has been one.
fn reconnect_pauses(lost_at: Option<Instant>) -> impl Iterator<Item = Duration> {
    RECONNECT_BACKOFF.build().map(move |pause| {
        let longest = lost_at.map_or(pause, |it| it.elapsed() / RECONNECTS_PER_OUTAGE);
        longest.min(pause).max(RECONNECT_MIN)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_reconnection_adds_little_to_an_outage() {
        let lost_at = Instant::now();
        let mut pauses = reconnect_pauses(Some(lost_at));
        while lost_at.elapsed() < Duration::from_secs(100) {
            let pause = pauses.next().unwrap();
            assert!(
                pause <= RECONNECT_MIN.max(lost_at.elapsed() / 10),
                "{pause:?}"
            );
            tokio::time::advance(pause).await;
        }
        assert_eq!(pauses.next(), Some(RECONNECT_MAX));
    }
}
