//! The memory budget for requests, responses and watch buffers.
//!
//! [`Budget`] decides who gets memory and who loses it. This module adds the lock, the wake-ups and
//! the signs of progress.
//! * Every change is followed by a round of grants under the same lock, so no waiter is forgotten.
//! * A [`Reservation`] owns its share, waiting or granted, and releases it when it is dropped.
//! * Reclaimers run and released owners are dropped without the lock, because both can release
//!   further shares.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::accounts::{Account, Source};
use super::backlog::BacklogShare;
use super::connection::Connection;
use etcd_base::footprint::Footprint;
use etcd_core::admission::{Budget, Ceiling, Holder, Progress, Purpose, Reclaim, ShareId};
use etcd_platform::logging::RateLimit;
use etcd_platform::metrics;
use etcd_platform::net::address_text;

/// A connection is closed only after this many ticks without traffic, which are 45 s. It may carry
/// other calls, and socket buffers hide a slow reader for seconds.
const SILENT_TICKS_MIN: u32 = 180;

type UserOrHost = (Option<Arc<str>>, Source);
type MemoryState = Budget<UserOrHost, Connection, Owner>;

/// Cancels a call, or evicts a watch buffer. It is called without a lock.
pub type Reclaimer = Arc<dyn Fn() + Send + Sync>;

/// The memory budget's view of a call.
pub(super) trait Claimant: Send + Sync {
    fn connection(&self) -> &Connection;
    fn user(&self) -> Option<&Arc<str>>;
    fn account(&self) -> &Arc<Account>;
    fn operation(&self) -> &'static str;
    /// A number that changes with every step, and whether the call waits for its client.
    fn progress(&self) -> (u32, bool);
}

struct Owner {
    call: Arc<dyn Claimant>,
    reclaimer: Reclaimer,
    grant: Option<oneshot::Sender<()>>,
    /// The progress of the call and the traffic of its connection at the last tick.
    seen: Option<(u32, [u64; 2])>,
    /// The ticks since that traffic last changed.
    silent_ticks: u32,
    /// Replaces the share of a request that waits for the memory of its response.
    backlog: Option<BacklogShare>,
}

pub(super) struct Memory {
    budget: Mutex<MemoryState>,
    live_events: OnceLock<Footprint>,
    /// When memory last overflowed, was reclaimed or was waited for too long, in seconds since
    /// 1970; 0: never.
    pub(super) exhausted_at: AtomicI64,
    log_limit: RateLimit<String>,
}

/// A share of the budget, released when it is dropped. The default one is empty.
#[derive(Default)]
pub struct Reservation(pub(super) Option<(Arc<Memory>, ShareId)>);

impl Memory {
    pub(super) fn new(ceiling: Ceiling) -> Self {
        Self {
            budget: Mutex::new(Budget::new(ceiling)),
            live_events: OnceLock::new(),
            exhausted_at: AtomicI64::new(0),
            log_limit: RateLimit::default(),
        }
    }

    /// The bytes in the budget, and in its overflow.
    pub(super) fn used(&self) -> (u64, u64) {
        let budget = self.budget.lock();
        (budget.used(), budget.overflow())
    }

    /// The account, size and stall time of each share.
    pub(super) fn shares(&self) -> Vec<(Arc<Account>, u64, Duration)> {
        let budget = self.budget.lock();
        let shares = budget.granted();
        shares
            .map(|(owner, bytes, stalled)| (owner.call.account().clone(), bytes, stalled))
            .collect()
    }

    fn change<T>(&self, change: impl FnOnce(&mut MemoryState) -> T) -> T {
        let mut budget = self.budget.lock();
        let result = change(&mut budget);
        budget.grant(Owner::notify);
        result
    }

    /// Whether the budget would charge less than this.
    pub(super) fn is_large(&self, bytes: u64) -> bool {
        self.budget.lock().charge(bytes) < bytes
    }

    /// See [`Budget::may_fit`].
    pub(super) fn may_fit(&self, call: &dyn Claimant, purpose: Purpose, bytes: u64) -> bool {
        self.budget.lock().may_fit(holder(call), purpose, bytes)
    }

    /// Returns a reservation and, if it is not granted yet, a receiver that completes then.
    pub(super) fn reserve(
        self: &Arc<Self>,
        call: Arc<dyn Claimant>,
        purpose: Purpose,
        bytes: u64,
        reclaimer: Reclaimer,
    ) -> (Reservation, Option<oneshot::Receiver<()>>) {
        let holder = holder(&*call);
        let owner = Owner::new(call, reclaimer);
        let mut budget = self.budget.lock();
        let id = budget.request(holder, purpose, bytes, owner);
        budget.grant(Owner::notify);
        let waiting = budget.owner(id).filter(|(_, is_waiting)| *is_waiting);
        let granted = waiting.map(|(owner, _)| {
            let (grant, granted) = oneshot::channel();
            owner.grant = Some(grant);
            granted
        });
        (Reservation(Some((self.clone(), id))), granted)
    }

    /// See [`Budget::register_events`]. A member has one footprint.
    pub(super) fn register_events(
        self: &Arc<Self>,
        call: Arc<dyn Claimant>,
        (bytes, all): (u64, &Footprint),
        evict: Reclaimer,
    ) -> Reservation {
        self.live_events.get_or_init(|| all.clone());
        let (holder, owner) = (holder(&*call), Owner::new(call, evict));
        let id = self.budget.lock().register_events(holder, bytes, owner);
        Reservation(Some((self.clone(), id)))
    }

    pub(super) fn move_to_backlog(&self, id: ShareId, backlog: BacklogShare) {
        self.change(|budget| {
            budget.shrink(id, 0);
            if let Some((owner, _)) = budget.owner(id) {
                owner.backlog = Some(backlog);
            }
        });
    }

    pub(super) fn record_exhaustion(&self) {
        self.exhausted_at
            .store(Timestamp::now().as_second(), Ordering::Relaxed);
    }

    /// See [`Budget::tick`].
    pub(super) fn tick(&self) {
        let live_bytes = self.live_events.get().map_or(0, Footprint::bytes);
        self.budget.lock().set_live_bytes(live_bytes);
        let mut reclaims = Vec::new();
        let reclaim = |owner: &Owner, reclaim| {
            if reclaim != Reclaim::Disconnect || owner.silent_ticks >= SILENT_TICKS_MIN {
                reclaims.push((owner.call.clone(), owner.reclaimer.clone(), reclaim));
            }
        };
        if self.change(|budget| budget.tick(Owner::progress, Owner::notify, reclaim)) {
            self.record_exhaustion();
        }
        for (call, reclaimer, reclaim) in reclaims {
            match reclaim {
                Reclaim::Evict | Reclaim::Cancel => reclaimer(),
                Reclaim::Disconnect => call.connection().close(),
            }
            self.record_exhaustion();
            log_reclaim(&*call, reclaim, &self.log_limit);
        }
    }
}

fn holder(call: &dyn Claimant) -> Holder<UserOrHost, Connection> {
    let group = match call.user() {
        Some(user) => (Some(user.clone()), Source::Other),
        None => (None, Source::Connection(call.connection().address()).host()),
    };
    Holder {
        group,
        connection: call.connection().clone(),
    }
}

fn log_reclaim(call: &dyn Claimant, reclaim: Reclaim, limit: &RateLimit<String>) {
    let action = match reclaim {
        Reclaim::Evict => "retract",
        Reclaim::Cancel => "cancel",
        Reclaim::Disconnect => "disconnect",
    };
    metrics::global().memory_reclaimed.with(&[action]).inc();
    let address = call.connection().address();
    let client = (call.user(), Source::Connection(address).host());
    if let Some(suppressed) = limit.allow(format!("{action} {client:?}"), Instant::now()) {
        tracing::warn!(
            "user-name" = call.user().map(|name| &**name),
            "remote-addr" = address_text(address),
            operation = call.operation(),
            action,
            "reclaims-not-logged" = suppressed,
            "reclaimed memory from a stalled client because others are waiting; see etcdctl top --clients"
        );
    }
}

impl Owner {
    fn new(call: Arc<dyn Claimant>, reclaimer: Reclaimer) -> Self {
        Self {
            call,
            reclaimer,
            grant: None,
            seen: None,
            silent_ticks: 0,
            backlog: None,
        }
    }

    fn notify(&mut self) {
        if let Some(grant) = self.grant.take() {
            // If the caller has gone, dropping its reservation releases the memory.
            let _ = grant.send(());
        }
    }

    fn progress(&mut self) -> Progress {
        let ((steps, awaits_client), traffic) =
            (self.call.progress(), self.call.connection().traffic());
        let seen = self.seen.replace((steps, traffic));
        let before = seen.map_or(traffic, |(_, before)| before);
        self.silent_ticks = if before == traffic {
            self.silent_ticks.saturating_add(1)
        } else {
            0
        };
        Progress {
            awaits_client,
            has_moved: seen.is_none_or(|(before, _)| steps != before),
            received_bytes: traffic[0] - before[0],
            sent_bytes: traffic[1] - before[1],
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((memory, id)) = &self.0 {
            let mut budget = memory.budget.lock();
            // A round of grants visits every waiting connection, and live events free nothing for
            // them.
            let frees_memory = !budget.is_live(*id);
            let _owner = budget.release(*id);
            if frees_memory {
                budget.grant(Owner::notify);
            }
            drop(budget);
        }
    }
}

impl Reservation {
    /// Releases the excess of an estimate.
    pub fn shrink_to(&mut self, bytes: u64) {
        if let Some((memory, id)) = &self.0 {
            memory.change(|budget| budget.shrink(*id, bytes));
        }
    }

    /// See [`Budget::resize_events`].
    pub fn resize_events(&mut self, bytes: usize) {
        if let Some((memory, id)) = &self.0 {
            memory.budget.lock().resize_events(*id, bytes as u64);
        }
    }

    /// Keeps the reservation until the last reference to these bytes is dropped, which is when they
    /// have been sent.
    pub fn attach_to(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        struct Reserved<B> {
            bytes: B,
            _reservation: Reservation,
        }
        impl<B: AsRef<[u8]>> AsRef<[u8]> for Reserved<B> {
            fn as_ref(&self) -> &[u8] {
                self.bytes.as_ref()
            }
        }
        Bytes::from_owner(Reserved {
            bytes,
            _reservation: self,
        })
    }
}
