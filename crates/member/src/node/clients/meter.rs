//! [`Meter`]: identifies the client of a call, and charges it for time, traffic and memory.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jiff::Timestamp;

use super::accounts::{Account, ClientAddress, Count, Counters};
use super::connection::Connection;
use super::memory::{Purpose, Reservation, holder};
use super::registry::Clients;
use crate::node::error::NodeError;
use etcd_base::pb::inspectpb::ExpensiveRequest;
use etcd_base::types::LeaseId;
use etcd_platform::metrics;
use etcd_platform::net::address_text;

/// Calls that use less time are not considered for the list of expensive requests.
const EXPENSIVE_NANOSECONDS_MIN: u64 = 1_000_000;
const KEY_BYTES_MAX: usize = 256;
/// What a stream may send before it is read: its HTTP/2 flow-control window.
const WINDOW_BYTES: usize = 256 << 10;
/// Requests of a connection that wait for memory. Their windows must not fill that of the connection, which would stall the
/// requests that have memory.
const REQUESTS_WAITING_MAX: usize = 768;
/// How long a request or a response waits for memory.
const MEMORY_PATIENCE: Duration = Duration::from_secs(60);

/// Whose requests share a turn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Tenant {
    /// A user, or the name in a certificate.
    Named(Arc<str>),
    Connection(ClientAddress),
    /// Another member, for the writes that it forwards.
    Member(u64),
}

/// What delayed or rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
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

/// Cheap to clone. The default one is for a member's own work, which is neither counted nor limited.
#[derive(Clone, Default)]
pub struct Meter(Option<Arc<Call>>);

struct Call {
    clients: Arc<Clients>,
    /// The path of the RPC.
    method: &'static str,
    is_endless: bool,
    connection: Connection,
    certificate_name: Option<Arc<str>>,
    user: OnceLock<Arc<str>>,
    account: OnceLock<Arc<Account>>,
    /// Not charged yet, because the user is only known once the first request has been handled.
    pending: Counters,
    used_nanoseconds: AtomicU64,
    keys: OnceLock<Box<(Bytes, Bytes)>>,
}

impl Call {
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

    fn flush(&self) {
        self.pending.move_to(&self.account().counters);
    }

    fn operation(&self) -> &'static str {
        self.method
            .rsplit_once('/')
            .map_or(self.method, |(_, name)| name)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.flush();
        let used = *self.used_nanoseconds.get_mut();
        if used < EXPENSIVE_NANOSECONDS_MIN || self.is_endless {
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
    /// For a call of the RPC with the path `method`. One that `is_endless` is never listed as an expensive request.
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
            keys: OnceLock::new(),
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

    /// See [`Connection::has_input_ended`].
    pub(crate) fn may_be_abandoned(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|call| call.connection.has_input_ended())
    }

    /// The name of the RPC.
    pub fn operation(&self) -> &'static str {
        self.0.as_ref().map_or("", |call| call.operation())
    }

    pub(crate) fn tenant(&self) -> Tenant {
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

    pub(crate) fn add_watchers(&self, watchers: i64) {
        if let Some(call) = &self.0 {
            call.account()
                .watchers
                .fetch_add(watchers, Ordering::Relaxed);
        }
    }

    pub(crate) fn claim_leases(&self, leases: &[LeaseId], exists: impl Fn(LeaseId) -> bool) {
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
    pub(crate) fn rejected(&self, limit: Limit) -> NodeError {
        self.count(Count::Rejected, 1);
        metrics::global()
            .requests_rejected
            .with(&[limit.name()])
            .inc();
        let Some(call) = &self.0 else {
            return NodeError::TooManyRequests;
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
        NodeError::TooManyRequests
    }

    fn try_reserve(&self, purpose: Purpose, bytes: usize) -> Option<Reservation> {
        let Some(call) = &self.0 else {
            return Some(Reservation::default());
        };
        let holder = holder(purpose, call.user().cloned(), call.connection.address());
        Some(call.clients.memory.reserve(holder, bytes as u64, 0)?.0)
    }

    /// `None` if the connection has `waiting_max` waiting.
    async fn reserve(
        &self,
        purpose: Purpose,
        bytes: u64,
        waiting_max: usize,
    ) -> Option<Reservation> {
        let Some(call) = &self.0 else {
            return Some(Reservation::default());
        };
        let holder = holder(purpose, call.user().cloned(), call.connection.address());
        let (reservation, granted) = call.clients.memory.reserve(holder, bytes, waiting_max)?;
        if let Some(granted) = granted {
            self.delayed(Limit::Memory);
            granted.await.ok()?;
        }
        Some(reservation)
    }

    async fn reserve_in_time(
        &self,
        purpose: Purpose,
        bytes: u64,
        waiting_max: usize,
    ) -> Result<Reservation, NodeError> {
        let reserved =
            tokio::time::timeout(MEMORY_PATIENCE, self.reserve(purpose, bytes, waiting_max));
        reserved
            .await
            .ok()
            .flatten()
            .ok_or_else(|| self.rejected(Limit::Memory))
    }

    /// Reserves memory for a request that is already there.
    pub fn hold_request(&self, bytes: usize) -> Result<Reservation, NodeError> {
        self.try_reserve(Purpose::Received, bytes)
            .ok_or_else(|| self.rejected(Limit::Memory))
    }

    /// Waits until a request of this size may be received. Meanwhile flow control holds back its sender.
    pub async fn expect_request(&self, bytes: usize) -> Result<[Reservation; 2], NodeError> {
        let window = self.hold_request(bytes.min(WINDOW_BYTES))?;
        let rest = match bytes.saturating_sub(WINDOW_BYTES) {
            0 => Reservation::default(),
            rest => {
                self.reserve_in_time(Purpose::Expected, rest as u64, REQUESTS_WAITING_MAX)
                    .await?
            }
        };
        Ok([window, rest])
    }

    pub fn try_reserve_response(&self, bytes: usize) -> Option<Reservation> {
        self.try_reserve(Purpose::Response, bytes)
    }

    /// For a long read, whose number per connection is limited.
    pub async fn reserve_response(&self, bytes: u64) -> Result<Reservation, NodeError> {
        self.reserve_in_time(Purpose::Response, bytes, usize::MAX)
            .await
    }

    pub(crate) fn try_reserve_events(&self, bytes: usize) -> Option<Reservation> {
        self.try_reserve(Purpose::Watch, bytes)
    }

    /// Waits as long as it takes: the events stay in the history meanwhile.
    pub(crate) async fn reserve_events(self, bytes: usize) -> Reservation {
        self.reserve(Purpose::Watch, bytes as u64, usize::MAX)
            .await
            .unwrap_or_default()
    }
}
