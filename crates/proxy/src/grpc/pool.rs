//! A connection pool for streams, whose clients may stop reading.
//!
//! Stalled streams exhaust per-connection resources: the flow-control window, and a connection's
//! shares of the member's memory budget and concurrent snapshots. Limiting the streams per
//! connection contains that.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use etcd_client::Client;

/// Half of a member's limit on concurrent snapshots.
const STREAMS_PER_CONNECTION_MAX: usize = 64;

pub(super) struct Pool {
    /// Also used for unary calls, and never closed.
    first: Arc<Client>,
    /// Each stream holds a reference; the last one closes the connections.
    clients: Mutex<Vec<Weak<Client>>>,
}

impl Pool {
    pub(super) fn new(client: Client) -> Self {
        let first = Arc::new(client);
        Self {
            clients: Mutex::new(vec![Arc::downgrade(&first)]),
            first,
        }
    }

    /// A client for one more stream.
    pub(super) fn get(&self) -> Arc<Client> {
        let mut clients = self.clients.lock();
        clients.retain(|client| client.strong_count() > 0);
        let mut with_room =
            (clients.iter()).filter(|it| it.strong_count() < STREAMS_PER_CONNECTION_MAX);
        with_room.find_map(Weak::upgrade).unwrap_or_else(|| {
            let client = Arc::new(self.first.with_own_connections());
            clients.push(Arc::downgrade(&client));
            client
        })
    }

    pub(super) fn set_endpoints(&self, endpoints: &[String]) {
        for client in self.clients.lock().iter().filter_map(Weak::upgrade) {
            client.set_endpoints(endpoints);
        }
    }
}
