//! Limits the calls in progress of each client.
//!
//! `--max-concurrent-streams` limits the streams of a connection, but over HTTP/1 each call has one
//! of its own. etcd passes all of them through a single connection to itself, so that one client
//! can use up the streams of all others. Here only the clients with the same address share them.

use std::net::IpAddr;
use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// `None`: all Unix sockets.
type ClientAddress = Option<IpAddr>;

pub(super) struct CallLimits {
    /// 0 and `u32::MAX`: no limit.
    calls_max: usize,
    clients: Mutex<HashMap<ClientAddress, Arc<Semaphore>>>,
}

/// Permission for a call until it is dropped.
pub(super) struct CallPermit {
    taken: Option<(Arc<CallLimits>, ClientAddress, OwnedSemaphorePermit)>,
}

impl CallLimits {
    pub(super) fn new(calls_max: u32) -> Arc<Self> {
        Arc::new(Self {
            calls_max: calls_max as usize,
            clients: Mutex::default(),
        })
    }

    /// Waits until the client has a permit.
    pub(super) async fn take(self: &Arc<Self>, client: ClientAddress) -> CallPermit {
        if [0, u32::MAX as usize].contains(&self.calls_max) {
            return CallPermit { taken: None };
        }
        let limits = {
            let mut clients = self.clients.lock();
            let new = || Arc::new(Semaphore::new(self.calls_max));
            clients.entry(client).or_insert_with(new).clone()
        };
        // It is never closed.
        let permit = limits.acquire_owned().await.ok();
        CallPermit {
            taken: permit.map(|permit| (self.clone(), client, permit)),
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let Some((limits, client, permit)) = self.taken.take() else {
            return;
        };
        drop(permit);
        let mut clients = limits.clients.lock();
        // Permits, and whoever waits for one, hold a reference.
        if clients
            .get(&client)
            .is_some_and(|own| Arc::strong_count(own) == 1)
        {
            clients.remove(&client);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn zero_is_no_limit() {
        assert!(CallLimits::new(0).take(None).now_or_never().is_some());
    }

    #[test]
    fn call_permits_are_shared_per_client_address() {
        let limits = CallLimits::new(2);
        let take = |last| limits.take(Some([10, 0, 0, last].into())).now_or_never();
        let (first, second) = (take(1).unwrap(), take(1).unwrap());
        assert!(take(1).is_none());
        let other = take(2);
        assert!(other.is_some());
        drop(first);
        let third = take(1);
        assert!(third.is_some());
        drop((second, third, other));
        assert!(limits.clients.lock().is_empty());
    }
}
