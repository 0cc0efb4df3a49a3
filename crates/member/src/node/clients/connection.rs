//! [`Connection`]: what the calls of one client connection share.

use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::accounts::ClientAddress;

/// Equal only to its clones: addresses do not distinguish the clients of a Unix socket.
#[derive(Clone, Debug, Default)]
pub struct Connection(Arc<State>);

#[derive(Debug, Default)]
struct State {
    address: ClientAddress,
    has_input_ended: AtomicBool,
}

impl Connection {
    pub fn new(address: ClientAddress) -> Self {
        Self(Arc::new(State {
            address,
            ..State::default()
        }))
    }

    pub fn address(&self) -> ClientAddress {
        self.0.address
    }

    pub(crate) fn end_input(&self) {
        self.0.has_input_ended.store(true, Ordering::Relaxed);
    }

    /// Whether an HTTP/1 client has closed or half-closed. It may still wait for a response, or have sent its next write elsewhere.
    pub(crate) fn has_input_ended(&self) -> bool {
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
