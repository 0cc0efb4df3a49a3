//! The order of waiting writes, by client (ADR 42).
//!
//! A write waits for its tenant's earlier writes to the same keys, so a delayed write is not
//! overtaken. It only ever waits for an earlier position, so there is no cycle. Dropping an
//! [`OrderedWrite`] wakes those behind it; a tenant without writes has no entry.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::accounts::Tenant;
use etcd_core::admission::{KeySet, Order, Position};

/// A waiting write is woken by dropping its sender.
type Orders = HashMap<Tenant, Order<oneshot::Sender<()>>>;

#[derive(Debug, Default)]
pub struct WriteOrders {
    /// Spares the writes of a client that has none waiting the lock.
    writes: AtomicUsize,
    orders: Mutex<Orders>,
}

/// A write's position among the waiting ones, which it leaves when this is dropped.
pub struct OrderedWrite {
    orders: Arc<WriteOrders>,
    tenant: Tenant,
    position: Position,
}

impl WriteOrders {
    pub fn is_empty(&self) -> bool {
        self.writes.load(Ordering::Acquire) == 0
    }

    pub fn enter(self: &Arc<Self>, tenant: Tenant, keys: KeySet) -> OrderedWrite {
        self.writes.fetch_add(1, Ordering::AcqRel);
        let position = self
            .orders
            .lock()
            .entry(tenant.clone())
            .or_default()
            .enter(keys);
        OrderedWrite {
            orders: self.clone(),
            tenant,
            position,
        }
    }
}

impl OrderedWrite {
    fn with<T>(&self, action: impl FnOnce(&mut Order<oneshot::Sender<()>>) -> T) -> Option<T> {
        self.orders.orders.lock().get_mut(&self.tenant).map(action)
    }

    /// See [`Order::set_keys`].
    pub(super) fn set_keys(&self, keys: KeySet) {
        self.with(|order| order.set_keys(self.position, keys));
    }

    pub fn is_blocked(&self) -> bool {
        self.with(|order| order.blocker(self.position))
            .flatten()
            .is_some()
    }

    /// Waits until the earlier writes with the same keys have left.
    pub async fn unblocked(&self) {
        let wait = |order: &mut Order<_>| {
            let (blocker, (waiter, left)) = (order.blocker(self.position)?, oneshot::channel());
            order.wait_for(blocker, waiter);
            Some(left)
        };
        while let Some(left) = self.with(wait).flatten() {
            let _ = left.await;
        }
    }
}

impl Drop for OrderedWrite {
    fn drop(&mut self) {
        let mut orders = self.orders.orders.lock();
        if let Some(order) = orders.get_mut(&self.tenant) {
            order.leave(self.position);
            if order.is_empty() {
                orders.remove(&self.tenant);
            }
        }
        self.orders.writes.fetch_sub(1, Ordering::AcqRel);
    }
}
