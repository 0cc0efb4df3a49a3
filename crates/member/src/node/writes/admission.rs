//! Admission control for writes (ADR 35).
//!
//! Entries are applied in log order, so every request waits for all that were proposed before it.
//! Writes therefore wait here, with fair queuing among clients, and only a bounded amount of them
//! is in the log at a time. Cheap ones pass without a lock until there are many.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use etcd_accounting::{Limit, Meter, OrderedWrite, Tenant};
use etcd_core::admission::{Scheduler, Ticket};
use etcd_core::quota::{Charges, Ledger};

/// The work of a cheap write: 64 keys, or 32 KiB.
pub const CHEAP_WORK_MAX: u64 = 64;
/// The work above which an entry takes several milliseconds to apply.
pub(crate) const SLOW_WORK_MIN: u64 = 10_000;
/// What any entry costs in addition to its work.
const ENTRY_COST: u64 = 15;
/// Limits on the total cost of cheap writes in flight: 1,024 small puts that bypassed the queue,
/// and 512 that went through it.
const UNQUEUED_BUDGET: u64 = 1024 * (ENTRY_COST + 1);
const CHEAP_BUDGET: u64 = 512 * (ENTRY_COST + 1);
/// The cost in flight of expensive writes: 8,192 keys or 4 MiB, which take tens of milliseconds.
const EXPENSIVE_BUDGET: u64 = 8192;

/// Above this cost in flight, writes are congested. Long-running work then pauses after each step,
/// for `CONGESTION_RESTS` times the step's duration.
const CONGESTION_COST: u64 = UNQUEUED_BUDGET / 4;
const CONGESTION_RESTS: u32 = 2;

/// The position of the queue for expensive writes.
const EXPENSIVE: usize = 1;

struct Queue(Mutex<Scheduler<Tenant, oneshot::Sender<()>>>);

impl Queue {
    fn new(budget: u64) -> Self {
        Self(Mutex::new(Scheduler::new(budget)))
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

pub(crate) struct Admission {
    unqueued_cost: AtomicU64,
    /// Cheap and expensive writes. They are separate so that a cheap one never waits for room for
    /// an expensive one.
    queues: [Queue; 2],
    pub(crate) ledger: Mutex<Ledger>,
}

/// A request's share of the budget, or its place in a queue. It travels with the proposal, so that
/// a client cannot release it by cancelling a request that will still be applied.
pub struct Permit {
    admission: Arc<Admission>,
    share: Share,
    pub(crate) meter: Meter,
    /// What the write has reserved against prefix quotas.
    pub(crate) charges: Option<Box<Charges>>,
    /// A forwarded write's place in its connection's order. Later writes wait until this one is
    /// applied, because they could overtake it on the way to the leader.
    pub(crate) ordered: Option<Box<OrderedWrite>>,
}

enum Share {
    Unqueued(u64),
    Queued(usize, Tenant, Ticket),
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            unqueued_cost: AtomicU64::new(0),
            queues: [CHEAP_BUDGET, EXPENSIVE_BUDGET].map(Queue::new),
            ledger: Mutex::default(),
        }
    }
}

impl Admission {
    /// How long work such as a snapshot should rest after a step. A lower thread priority could
    /// starve it instead.
    pub(crate) fn rest_after(&self, step: Duration) -> Duration {
        let is_congested = self.unqueued_cost.load(Ordering::Relaxed) > CONGESTION_COST;
        step * CONGESTION_RESTS * u32::from(is_congested)
    }

    /// Admits a cheap write unless many are in flight.
    pub(crate) fn try_acquire(self: &Arc<Self>, meter: &Meter, work: u64) -> Option<Box<Permit>> {
        let add = |in_flight| {
            Some(in_flight + ENTRY_COST + work)
                .filter(|sum| work <= CHEAP_WORK_MAX && *sum <= UNQUEUED_BUDGET)
        };
        self.unqueued_cost
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        Some(self.permit(meter, Share::Unqueued(ENTRY_COST + work)))
    }

    /// Waits for the client's turn. Returns `None` if the client has not been served for `timeout`,
    /// or may have given up meanwhile.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        meter: &Meter,
        tenant: Tenant,
        work: u64,
        timeout: Duration,
    ) -> Option<Box<Permit>> {
        let queue = if work > CHEAP_WORK_MAX { EXPENSIVE } else { 0 };
        let (admit, mut admitted) = oneshot::channel();
        let ticket = self.queues[queue]
            .change(|scheduler| scheduler.submit(&tenant, ENTRY_COST + work, admit));
        let permit = self.permit(meter, Share::Queued(queue, tenant, ticket));
        if admitted.try_recv().is_err() {
            meter.wait(Limit::Writes, timeout, admitted).await?.ok()?;
            if meter.may_be_abandoned() {
                return None;
            }
        }
        Some(permit)
    }

    fn permit(self: &Arc<Self>, meter: &Meter, share: Share) -> Box<Permit> {
        Box::new(Permit {
            admission: self.clone(),
            share,
            meter: meter.clone(),
            charges: None,
            ordered: None,
        })
    }
}

impl Permit {
    pub(crate) fn is_expensive(&self) -> bool {
        matches!(self.share, Share::Queued(EXPENSIVE, ..))
    }

    /// Releases its charges against quotas, once the write is visible.
    pub(crate) fn settle(&mut self) {
        if let Some(charges) = self.charges.take() {
            self.admission.ledger.lock().release(&charges);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.settle();
        match &self.share {
            Share::Unqueued(cost) => drop(
                self.admission
                    .unqueued_cost
                    .fetch_sub(*cost, Ordering::Relaxed),
            ),
            Share::Queued(queue, tenant, ticket) => {
                self.admission.queues[*queue].change(|scheduler| scheduler.end(tenant, *ticket))
            }
        }
    }
}
