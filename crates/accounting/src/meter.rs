//! [`Meter`]: identifies the client of a call, and charges it for time, traffic and memory.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;

use super::accounts::{Account, ClientAddress, Count, Counters, Tenant};
use super::connection::Connection;
use super::memory::Claimant;
use super::registry::Clients;
use super::stages::{CallStage, CallTimes};
use super::write_order::OrderedWrite;
use crate::Overloaded;
use etcd_base::pb::inspectpb::ExpensiveRequest;
use etcd_base::types::LeaseId;
use etcd_core::admission::{KeySet, ShareId};
use etcd_platform::metrics;
use etcd_platform::net::address_text;

/// Calls that use less time are not considered for the list of expensive requests.
const EXPENSIVE_NANOSECONDS_MIN: u64 = 1_000_000;
const KEY_BYTES_MAX: usize = 256;
/// Reading this much of a response counts as progress.
const PROGRESS_BYTES: usize = 64 << 10;
/// The lowest bit of [`Call::progress`].
const AWAITS_CLIENT: u32 = 1;

/// What delayed or rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Writes,
    Reads,
    Memory,
    PrefixQuota,
}

impl Limit {
    fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::Reads => "reads",
            Self::Memory => "memory",
            Self::PrefixQuota => "prefix_quota",
        }
    }
}

/// Cheap to clone. The default one is for a member's own work, which is neither counted nor
/// limited.
#[derive(Clone, Default)]
pub struct Meter(pub(super) Option<Arc<Call>>);

pub(super) struct Call {
    pub(super) clients: Arc<Clients>,
    /// The path of the RPC.
    method: &'static str,
    is_endless: bool,
    pub(super) connection: Connection,
    certificate_name: Option<Arc<str>>,
    user: OnceLock<Arc<str>>,
    account: OnceLock<Arc<Account>>,
    /// Usage that is not charged yet, because the user is only known once the first request has
    /// been handled.
    pending: Counters,
    used_nanoseconds: AtomicU64,
    times: Mutex<CallTimes>,
    keys: OnceLock<Box<(Bytes, Bytes)>>,
    /// A count of steps, and [`AWAITS_CLIENT`]. Only the call's task writes it.
    progress: AtomicU32,
    has_response_memory: AtomicBool,
    is_abandoned: AtomicBool,
    /// The share and the size of a large request.
    pub(super) request: OnceLock<(ShareId, u64)>,
    /// See [`Meter::keep`].
    pub(super) kept_bytes: AtomicU64,
    /// The position of a write that has not been received yet.
    pub(super) early_write: Mutex<Option<OrderedWrite>>,
}

impl Call {
    /// Whether the console repeats it while a page is open. It would crowd out other requests.
    fn is_polling(&self) -> bool {
        self.method.contains("Inspection/")
            && [
                "Clients", "Hosts", "Overview", "Quotas", "Samples", "Session",
            ]
            .contains(&self.operation())
    }

    /// Changes what it keeps.
    pub(super) fn add_kept(&self, bytes: i64) {
        let sums = self.clients.backlog.kept_sums(&self.connection);
        for sum in sums.into_iter().chain([&self.kept_bytes]) {
            // The addition wraps, so a negative number subtracts.
            sum.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        self.pending.move_to(&self.account().counters);
    }
}

impl Claimant for Call {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn user(&self) -> Option<&Arc<str>> {
        self.user
            .get()
            .or(self.certificate_name.as_ref())
            .filter(|name| !name.is_empty())
    }

    fn account(&self) -> &Arc<Account> {
        self.account.get_or_init(|| {
            self.clients
                .accounts
                .get(self.user(), self.connection.address())
        })
    }

    fn operation(&self) -> &'static str {
        self.method
            .rsplit_once('/')
            .map_or(self.method, |(_, name)| name)
    }

    fn progress(&self) -> (u32, bool) {
        let progress = self.progress.load(Ordering::Relaxed);
        (progress, progress & AWAITS_CLIENT != 0)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.flush();
        if let kept @ 1.. = *self.kept_bytes.get_mut() {
            self.add_kept(-(kept as i64));
        }
        let used = *self.used_nanoseconds.get_mut();
        if used < EXPENSIVE_NANOSECONDS_MIN || self.is_endless || self.is_polling() {
            return;
        }
        let (key, range_end) = *self.keys.take().unwrap_or_default();
        let used_microseconds = used / 1000;
        self.clients.offer(used_microseconds, || ExpensiveRequest {
            time: Timestamp::now().as_millisecond(),
            user: self.user().map(ToString::to_string).unwrap_or_default(),
            address: address_text(self.connection.address()),
            operation: self.operation().to_owned(),
            key,
            range_end,
            used_microseconds,
        });
    }
}

impl Meter {
    /// Creates the meter for a call of the RPC with the path `method`. One that `is_endless` is
    /// never listed as an expensive request.
    pub fn new(
        clients: &Arc<Clients>,
        method: &'static str,
        is_endless: bool,
        connection: Connection,
        certificate_name: Option<Arc<str>>,
    ) -> Self {
        Self(Some(Arc::new(Call {
            clients: clients.clone(),
            method,
            is_endless,
            connection,
            certificate_name,
            user: OnceLock::new(),
            account: OnceLock::new(),
            pending: Counters::default(),
            used_nanoseconds: AtomicU64::new(0),
            times: Mutex::new(CallTimes::begin(Instant::now())),
            keys: OnceLock::new(),
            progress: AtomicU32::new(0),
            has_response_memory: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            request: OnceLock::new(),
            kept_bytes: AtomicU64::new(0),
            early_write: Mutex::new(None),
        })))
    }

    /// Names the user. Only the first name counts.
    pub fn identify(&self, user: &str) {
        if let Some(call) = &self.0 {
            call.user.get_or_init(|| user.into());
        }
    }

    pub fn is_identified(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|call| call.user.get().is_some())
    }

    /// The user, or else the name in the client's certificate.
    pub fn user(&self) -> Option<&Arc<str>> {
        self.0.as_ref()?.user()
    }

    pub fn address(&self) -> ClientAddress {
        self.0.as_ref()?.connection.address()
    }

    /// Notes that the client has gone, for writes of this call that another task still awaits.
    pub fn abandon(&self) {
        if let Some(call) = &self.0 {
            call.is_abandoned.store(true, Ordering::Relaxed);
        }
    }

    /// See [`Self::abandon`] and [`Connection::has_input_ended`].
    pub fn may_be_abandoned(&self) -> bool {
        self.0.as_ref().is_some_and(|call| {
            call.is_abandoned.load(Ordering::Relaxed) || call.connection.has_input_ended()
        })
    }

    pub fn connection(&self) -> Option<&Connection> {
        self.0.as_ref().map(|call| &call.connection)
    }

    /// The name of the RPC.
    pub fn operation(&self) -> &'static str {
        self.0.as_ref().map_or("", |call| call.operation())
    }

    pub fn tenant(&self) -> Tenant {
        self.user()
            .cloned()
            .map_or(Tenant::Connection(self.address()), Tenant::Named)
    }

    /// Sets the keys with which the call is listed if it turns out to be expensive.
    pub fn describe(&self, key: &[u8], range_end: &[u8]) {
        let copy = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
        if let Some(call) = &self.0 {
            call.keys
                .get_or_init(|| Box::new((copy(key), copy(range_end))));
        }
    }

    fn count(&self, count: Count, amount: u64) {
        if let Some(call) = &self.0 {
            call.pending.add(count, amount);
        }
    }

    /// Counts a request message.
    pub fn received(&self, bytes: usize) {
        self.count(Count::Requests, 1);
        self.count(Count::ReceivedBytes, bytes as u64);
    }

    /// Counts a part of a response, and charges everything so far.
    pub fn sent(&self, bytes: usize) {
        self.count(Count::SentBytes, bytes as u64);
        self.0.iter().for_each(|call| call.flush());
    }

    pub fn used(&self, time: Duration) {
        if let Some(call) = &self.0 {
            let nanoseconds = time.as_nanos() as u64;
            call.pending.add(Count::UsedNanoseconds, nanoseconds);
            call.used_nanoseconds
                .fetch_add(nanoseconds, Ordering::Relaxed);
        }
    }

    /// Does work for the call, and counts its time.
    pub fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        if self.0.is_none() {
            return work();
        }
        let began = Instant::now();
        let result = work();
        self.used(began.elapsed());
        result
    }

    /// Starts a stage, and returns the one that ends.
    pub fn enter(&self, stage: CallStage) -> CallStage {
        let enter = |call: &Arc<Call>| call.times.lock().enter(stage, Instant::now());
        self.0.as_ref().map_or(stage, enter)
    }

    /// The time per stage until now; `None` for a call that is not counted.
    pub fn times(&self) -> Option<CallTimes> {
        let mut times = *self.0.as_ref()?.times.lock();
        times.enter(CallStage::Response, Instant::now());
        Some(times)
    }

    pub fn add_watchers(&self, watchers: i64) {
        if let Some(call) = &self.0 {
            call.account()
                .watchers
                .fetch_add(watchers, Ordering::Relaxed);
        }
    }

    pub fn claim_leases(&self, leases: &[LeaseId], exists: impl Fn(LeaseId) -> bool) {
        if let Some(call) = &self.0 {
            call.clients.claim_leases(call.account(), leases, exists);
        }
    }

    pub(crate) fn delayed(&self, limit: Limit) {
        self.count(Count::Delayed, 1);
        self.0.iter().for_each(|call| call.flush());
        metrics::global()
            .requests_delayed
            .with(&[limit.name()])
            .inc();
    }

    /// Counts and logs a rejection. Returns the error for an overload.
    pub fn rejected(&self, limit: Limit) -> Overloaded {
        self.count(Count::Rejected, 1);
        metrics::global()
            .requests_rejected
            .with(&[limit.name()])
            .inc();
        let Some(call) = &self.0 else {
            return Overloaded;
        };
        let client = call.user().map_or_else(
            || address_text(call.connection.address()),
            ToString::to_string,
        );
        if let Some(suppressed) = call.clients.rejections.allow(client, Instant::now()) {
            tracing::warn!(
                "user-name" = call.user().map(|name| &**name),
                "remote-addr" = address_text(call.connection.address()),
                operation = call.operation(),
                limit = limit.name(),
                "rejections-not-logged" = suppressed,
                "rejected a request because its client has reached a limit; see etcdctl top --clients"
            );
        }
        Overloaded
    }

    /// Counts a wait, which fails once the call's connection has not been served for `timeout`. A
    /// burst is only slowed down.
    pub async fn wait<T>(
        &self,
        limit: Limit,
        timeout: Duration,
        waiting: impl Future<Output = T>,
    ) -> Option<T> {
        self.delayed(limit);
        let served = || self.0.as_ref().map(|call| call.connection.served());
        let mut waiting = std::pin::pin!(waiting);
        loop {
            let before = served();
            match tokio::time::timeout(timeout, &mut waiting).await {
                Ok(result) => return Some(result),
                Err(_) if served() == before => return None,
                Err(_) => {}
            }
        }
    }

    /// Notes that the call has left a queue successfully; see [`Meter::wait`].
    pub fn served(&self) {
        self.0
            .iter()
            .for_each(|call| call.connection.count_served());
    }

    /// Notes progress, after which the call waits for its client to send or to read.
    pub fn await_client(&self) {
        if let Some(call) = &self.0 {
            let progress = call.progress.load(Ordering::Relaxed);
            call.progress.store(
                (progress | AWAITS_CLIENT).wrapping_add(2),
                Ordering::Relaxed,
            );
        }
    }

    /// Notes that the call waits for this member, so that it does not count as stalled.
    pub fn await_member(&self) {
        if let Some(call) = &self.0 {
            let progress = call.progress.load(Ordering::Relaxed);
            call.progress
                .store(progress & !AWAITS_CLIENT, Ordering::Relaxed);
        }
    }

    pub(super) fn note_response_memory(&self) {
        if let Some(call) = &self.0 {
            call.has_response_memory.store(true, Ordering::Relaxed);
        }
    }

    /// How much of a response may be passed to the transport at once. Small frames show that a slow
    /// client still reads.
    pub fn frame_bytes_max(&self) -> Option<usize> {
        let call = self.0.as_ref()?;
        call.has_response_memory
            .load(Ordering::Relaxed)
            .then_some(PROGRESS_BYTES)
    }

    /// Whether a write of this connection is waiting, so that others have to check their keys.
    pub fn has_waiting_writes(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|call| !call.connection.writes().is_empty())
    }

    /// A large write keeps the position that it took before it was received.
    pub fn enter_order(&self, keys: KeySet) -> Option<OrderedWrite> {
        let call = self.0.as_ref()?;
        let early = call.early_write.lock().take();
        Some(match early {
            Some(write) => {
                write.set_keys(keys);
                write
            }
            None => call.connection.writes().enter(self.tenant(), keys),
        })
    }

    /// Leaves the write order, for a large request that turns out not to write.
    pub fn leave_order(&self) {
        if let Some(call) = &self.0 {
            call.early_write.lock().take();
        }
    }
}
