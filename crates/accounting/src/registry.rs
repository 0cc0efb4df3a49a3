//! [`Clients`]: the state that all meters share.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use parking_lot::Mutex;

use super::accounts::{Account, Accounts, INTERVALS};
use super::backlog::Backlog;
use super::memory::Memory;
use super::report;
use etcd_base::pb::inspectpb::{ClientsResponse, ExpensiveRequest};
use etcd_base::types::LeaseId;
use etcd_core::admission::{Ceiling, TICK};
use etcd_platform::logging::RateLimit;

const INTERVAL: Duration = Duration::from_secs(5);
/// How many expensive requests are remembered, and for how long.
const EXPENSIVE_MAX: usize = 20;
const EXPENSIVE_AGE_MAX: Duration = Duration::from_secs(300);

/// The range of a stream's HTTP/2 flow-control window. The largest request fits into the upper end
/// by default. Even the lower end holds 17,000 keep-alives, which take 5 MB, so the window depends
/// on the budget.
pub const STREAM_WINDOW_BYTES_MIN: u32 = 256 << 10;
const STREAM_WINDOW_BYTES_MAX: u32 = 1600 << 10;
/// The window is this fraction of the memory budget, so that the backlog has room for as many
/// waiting requests on any machine.
const STREAM_WINDOW_PART: u64 = 1024;

pub struct Clients {
    pub(super) accounts: Accounts,
    pub(super) memory: Arc<Memory>,
    memory_budget_bytes: u64,
    pub(super) backlog: Arc<Backlog>,
    /// Limits the log lines about rejected requests.
    pub(super) rejections: RateLimit<String>,
    /// When each interval of the window began, oldest first.
    starts: Mutex<[Instant; INTERVALS]>,
    /// The most expensive requests, longest first.
    expensive: Mutex<Vec<(Instant, ExpensiveRequest)>>,
    leases: Mutex<HashMap<LeaseId, LeaseOwner>>,
}

pub struct MemoryUsage {
    pub budget_bytes: u64,
    pub used_bytes: u64,
    pub overflow_bytes: u64,
    pub backlog_bytes: u64,
    /// When the budget was last exhausted, in seconds since 1970; 0: never.
    pub exhausted_at: i64,
}

struct LeaseOwner(Arc<Account>);

impl Drop for LeaseOwner {
    fn drop(&mut self) {
        self.0.leases.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Clients {
    pub fn new(memory_budget_bytes: u64) -> Arc<Self> {
        let ceiling = Ceiling::of_budget(memory_budget_bytes);
        Arc::new(Self {
            accounts: Accounts::default(),
            memory: Arc::new(Memory::new(ceiling)),
            memory_budget_bytes,
            backlog: Backlog::new(ceiling.backlog_bytes()),
            rejections: RateLimit::default(),
            starts: Mutex::new([Instant::now(); INTERVALS]),
            expensive: Mutex::default(),
            leases: Mutex::default(),
        })
    }

    pub fn memory_budget_bytes(&self) -> u64 {
        self.memory_budget_bytes
    }

    /// What a stream may send before it is read.
    pub fn stream_window_bytes(&self) -> u32 {
        let bytes =
            u32::try_from(self.memory_budget_bytes / STREAM_WINDOW_PART).unwrap_or(u32::MAX);
        bytes.clamp(STREAM_WINDOW_BYTES_MIN, STREAM_WINDOW_BYTES_MAX)
    }

    /// Reclaims memory, and moves the window. Never ends.
    pub async fn run(self: Arc<Self>) {
        loop {
            // Measured by sleeping, so that a pause of this process does not count as a stall of
            // its clients.
            for _ in 0..INTERVAL.as_millis() / TICK.as_millis() {
                tokio::time::sleep(TICK).await;
                self.memory.tick();
            }
            self.advance(Instant::now());
        }
    }

    pub(super) fn advance(&self, now: Instant) {
        self.accounts.advance();
        let mut starts = self.starts.lock();
        starts.rotate_left(1);
        starts[INTERVALS - 1] = now;
        self.expensive
            .lock()
            .retain(|(ended, _)| now.duration_since(*ended) < EXPENSIVE_AGE_MAX);
    }

    pub fn memory_usage(&self) -> MemoryUsage {
        let (used_bytes, overflow_bytes) = self.memory.used();
        MemoryUsage {
            budget_bytes: self.memory_budget_bytes,
            used_bytes,
            overflow_bytes,
            backlog_bytes: self.backlog.bytes(),
            exhausted_at: self.memory.exhausted_at.load(Ordering::Relaxed),
        }
    }

    pub fn report(&self) -> ClientsResponse {
        // First, because it may create accounts.
        let shares = self.memory.shares();
        let (clients, clients_left_out) = report::rows(self.accounts.all(), &shares);
        ClientsResponse {
            window_milliseconds: (self.starts.lock()[0].elapsed().as_millis() as u64).max(1),
            clients,
            clients_left_out,
            requests: self
                .expensive
                .lock()
                .iter()
                .map(|(_, request)| request.clone())
                .collect(),
            memory_budget_bytes: self.memory_budget_bytes,
            memory_used_bytes: self.memory.used().0,
        }
    }

    /// Remembers a request if it is among the most expensive.
    pub(super) fn offer(&self, used_microseconds: u64, request: impl FnOnce() -> ExpensiveRequest) {
        let mut expensive = self.expensive.lock();
        let rank =
            expensive.partition_point(|(_, known)| known.used_microseconds > used_microseconds);
        if rank < EXPENSIVE_MAX {
            expensive.insert(rank, (Instant::now(), request()));
            expensive.truncate(EXPENSIVE_MAX);
        }
    }

    /// Assigns leases to a client. `exists` is called with the lock held, so that a lease cannot be
    /// claimed after [`Clients::lease_revoked`].
    pub(super) fn claim_leases(
        &self,
        account: &Arc<Account>,
        leases: &[LeaseId],
        exists: impl Fn(LeaseId) -> bool,
    ) {
        let mut owners = self.leases.lock();
        for &lease in leases {
            let is_own = owners
                .get(&lease)
                .is_some_and(|owner| Arc::ptr_eq(&owner.0, account));
            if !is_own && exists(lease) {
                account.leases.fetch_add(1, Ordering::Relaxed);
                owners.insert(lease, LeaseOwner(account.clone()));
            }
        }
    }

    pub fn lease_revoked(&self, lease: LeaseId) {
        self.leases.lock().remove(&lease);
    }

    /// Forgets the owners of leases after a snapshot, which does not report which leases have
    /// ended.
    pub fn forget_leases(&self) {
        self.leases.lock().clear();
    }
}
