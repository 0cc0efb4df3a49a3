//! The memory of waiting requests that has already arrived. Flow control cannot hold it back, so it
//! has a limit of its own.
//!
//! Each share is in three sums until it is dropped: the member's, its connection's and its
//! account's. A connection may hold a multiple of what is still free, so the largest holder is
//! rejected first. Its minimum is granted even if the backlog is full.
//!
//! What calls *keep* for as long as they last, such as watchers, can take half of the backlog. It
//! has sums of its own, so that a burst of requests does not make a watch fail.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::accounts::Account;
use super::connection::Connection;

/// A connection may hold this multiple of the free backlog.
const CONNECTION_FACTOR: u64 = 7;
/// The backlog that each connection may hold regardless of the others.
const CONNECTION_BYTES_MIN: u64 = 1 << 20;
/// See [`Backlog::takes_whole`].
const FIRST_BYTES_MAX: u64 = 2 << 20;
/// The windows of waiting requests must not fill that of their connection, which would stall the
/// requests that have memory.
const WINDOWS_BYTES_MAX: u64 = 192 << 20;

pub(super) struct Backlog {
    bytes: AtomicU64,
    kept_bytes: AtomicU64,
    bytes_max: u64,
}

/// A part of the backlog, released when it is dropped.
pub struct BacklogShare {
    backlog: Arc<Backlog>,
    connection: Connection,
    account: Arc<Account>,
    bytes: u64,
}

impl Backlog {
    pub(super) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicU64::new(0),
            kept_bytes: AtomicU64::new(0),
            bytes_max,
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed) + self.kept_bytes.load(Relaxed)
    }

    /// Adds to the backlog, ignoring the limit.
    pub(super) fn add(
        self: &Arc<Self>,
        connection: &Connection,
        account: &Arc<Account>,
        bytes: u64,
    ) -> BacklogShare {
        let share = BacklogShare {
            backlog: self.clone(),
            connection: connection.clone(),
            account: account.clone(),
            bytes,
        };
        for sum in share.sums() {
            sum.fetch_add(bytes, Relaxed);
        }
        share
    }

    pub(super) fn is_within_limit(&self, connection: &Connection) -> bool {
        let kept_bytes = self.kept_bytes.load(Relaxed).min(self.bytes_max / 2);
        let free = (self.bytes_max - kept_bytes).saturating_sub(self.bytes.load(Relaxed));
        may_hold(connection.backlog_bytes(), free)
    }

    /// The sums of which kept memory is a part. Headers are kept before the account is known.
    pub(super) fn kept_sums<'a>(&'a self, connection: &'a Connection) -> [&'a AtomicU64; 2] {
        [&self.kept_bytes, connection.kept_bytes()]
    }

    pub(super) fn may_keep(&self, connection: &Connection) -> bool {
        let free = (self.bytes_max / 2).saturating_sub(self.kept_bytes.load(Relaxed));
        may_hold(connection.kept_bytes(), free)
    }

    /// Whether a request that does not fit the budget is received at once. A connection's first few
    /// are, while the backlog is small: until a write has been received, all later ones wait for
    /// it.
    pub(super) fn takes_whole(&self, connection: &Connection, bytes: u64) -> bool {
        let by_connection = connection.backlog_bytes().load(Relaxed);
        let is_among_first = by_connection + bytes <= FIRST_BYTES_MAX
            && self.bytes.load(Relaxed) + bytes <= self.bytes_max / 4;
        is_among_first || by_connection > WINDOWS_BYTES_MAX
    }
}

fn may_hold(by_connection: &AtomicU64, free: u64) -> bool {
    by_connection.load(Relaxed)
        <= free
            .saturating_mul(CONNECTION_FACTOR)
            .max(CONNECTION_BYTES_MIN)
}

impl BacklogShare {
    fn sums(&self) -> [&AtomicU64; 3] {
        [
            &self.backlog.bytes,
            self.connection.backlog_bytes(),
            &self.account.backlog_bytes,
        ]
    }
}

impl Drop for BacklogShare {
    fn drop(&mut self) {
        for sum in self.sums() {
            sum.fetch_sub(self.bytes, Relaxed);
        }
    }
}
