//! [`Connection`]: what the calls of one client connection share.

use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::accounts::ClientAddress;
use super::task::TaskHandle;
use super::write_order::WriteOrders;

/// Equal only to its clones: addresses do not distinguish the clients of a Unix socket.
#[derive(Clone, Debug, Default)]
pub struct Connection(Arc<ConnectionState>);

#[derive(Debug, Default)]
struct ConnectionState {
    address: ClientAddress,
    local_address: Option<SocketAddr>,
    task: Option<TaskHandle>,
    has_input_ended: AtomicBool,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    served: AtomicU32,
    backlog_bytes: AtomicU64,
    kept_bytes: AtomicU64,
    writes: Arc<WriteOrders>,
    arrivals: Mutex<()>,
}

impl Connection {
    /// The connection that the current task serves.
    pub fn new(address: ClientAddress) -> Self {
        Self::accepted(address, None)
    }

    /// Like [`Self::new`], for a client that has connected to `local_address`.
    pub fn accepted(address: ClientAddress, local_address: Option<SocketAddr>) -> Self {
        Self(Arc::new(ConnectionState {
            address,
            local_address,
            task: TaskHandle::current(),
            ..ConnectionState::default()
        }))
    }

    pub fn address(&self) -> ClientAddress {
        self.0.address
    }

    /// `None` on a Unix socket.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.0.local_address
    }

    pub(super) fn close(&self) {
        self.0.task.iter().for_each(TaskHandle::cancel);
    }

    pub fn count_received(&self, bytes: usize) {
        self.0
            .received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn count_sent(&self, bytes: usize) {
        self.0.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The bytes that its socket has received and sent.
    pub(super) fn traffic(&self) -> [u64; 2] {
        [&self.0.received_bytes, &self.0.sent_bytes].map(|bytes| bytes.load(Ordering::Relaxed))
    }

    pub(super) fn count_served(&self) {
        self.0.served.fetch_add(1, Ordering::Relaxed);
    }

    /// Changes whenever one of its calls leaves a queue successfully.
    pub(super) fn served(&self) -> u32 {
        self.0.served.load(Ordering::Relaxed)
    }

    pub(super) fn backlog_bytes(&self) -> &AtomicU64 {
        &self.0.backlog_bytes
    }

    pub(super) fn kept_bytes(&self) -> &AtomicU64 {
        &self.0.kept_bytes
    }

    pub(super) fn writes(&self) -> &Arc<WriteOrders> {
        &self.0.writes
    }

    /// Lets one large request at a time enter the queues.
    pub(super) fn lock_arrivals(&self) -> MutexGuard<'_, ()> {
        self.0.arrivals.lock()
    }

    pub fn end_input(&self) {
        self.0.has_input_ended.store(true, Ordering::Relaxed);
    }

    /// Whether an HTTP/1 client has closed or half-closed. It may still wait for a response, or
    /// have sent its next write elsewhere.
    pub fn has_input_ended(&self) -> bool {
        self.0.has_input_ended.load(Ordering::Relaxed)
    }
}

impl PartialEq for Connection {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Connection {}

impl Hash for Connection {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}
