//! Admission control for expensive writes (ADR 35).
//!
//! Entries are applied in log order, so every request waits for all that were proposed before it. Expensive ones therefore wait
//! here, where clients take turns, and only a bounded amount of them is in the log at a time. Cheap ones pass without a lock.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::node::reads::read_pool::ClientAddress;
use etcd_core::admission::{Scheduler, Ticket};
use etcd_platform::net::address_text;

/// The highest cost that needs no admission, 256 keys, or 128 KiB.
pub(crate) const CHEAP_COST_MAX: u64 = 256;
/// The cost in flight: 20,000 keys or 10 MiB, which take tens of milliseconds.
const BUDGET: u64 = 20_000;
/// As many as may be pending in raft.
const WAITING_PER_CLIENT_MAX: usize = 5_000;

/// Whose requests share a turn.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tenant {
    /// A user, or the name in a certificate.
    Named(Arc<str>),
    Connection(ClientAddress),
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(name) => f.write_str(name),
            Self::Connection(address) => f.write_str(&address_text(*address)),
        }
    }
}

pub(crate) struct Admission(Mutex<Scheduler<Tenant, oneshot::Sender<()>>>);

/// A request's share of the budget, or its place in the queue. It travels with the proposal, so that a client cannot release it
/// by cancelling a request that will still be applied.
pub struct Permit {
    admission: Arc<Admission>,
    tenant: Tenant,
    ticket: Ticket,
}

impl Default for Admission {
    fn default() -> Self {
        Self(Mutex::new(Scheduler::new(BUDGET, WAITING_PER_CLIENT_MAX)))
    }
}

impl Admission {
    /// Waits for the tenant's turn. `None`: it has too many requests waiting, or this one has waited for `patience`.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        tenant: Tenant,
        cost: u64,
        patience: Duration,
    ) -> Option<Permit> {
        let (admit, admitted) = oneshot::channel();
        let permit = Permit {
            ticket: self.change(|scheduler| scheduler.submit(&tenant, cost, admit))?,
            admission: self.clone(),
            tenant,
        };
        tokio::time::timeout(patience, admitted).await.ok()?.ok()?;
        Some(permit)
    }

    fn change<T>(
        &self,
        change: impl FnOnce(&mut Scheduler<Tenant, oneshot::Sender<()>>) -> T,
    ) -> T {
        let mut scheduler = self.0.lock();
        let result = change(&mut scheduler);
        while let Some(admit) = scheduler.admit() {
            // If the caller has gone, dropping its permit ends the request.
            let _ = admit.send(());
        }
        result
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission
            .change(|scheduler| scheduler.end(&self.tenant, self.ticket));
    }
}
