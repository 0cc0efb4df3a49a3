//! Counters per user and connection, over a sliding window and in bounded memory.
//!
//! Counters only grow: the window is their difference to the totals saved when its oldest interval
//! began. When a table is full, a new client is counted by its host, and then with all others, so
//! no count is lost. An account stays while a call or a lease refers to it.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use hashbrown::HashMap;
use parking_lot::Mutex;

use etcd_platform::net::address_text;

const SHARDS: usize = 16;
/// Further connections are counted by host, and further hosts together.
const CONNECTIONS_PER_SHARD_MAX: usize = 512;
const HOSTS_MAX: usize = 4096;
/// The window covers this many intervals, the last of which is in progress.
pub(super) const INTERVALS: usize = 3;

/// A connection by its remote address, or all Unix sockets.
pub type ClientAddress = Option<SocketAddr>;

/// The unit of fair queuing: requests of one tenant share a turn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// A user, or the name in a certificate.
    Named(Arc<str>),
    Connection(ClientAddress),
    /// Another member, for the writes that it forwards.
    Member(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Source {
    Connection(ClientAddress),
    Host(Option<IpAddr>),
    Other,
}

impl Source {
    pub(super) fn host(self) -> Self {
        match self {
            Self::Connection(address) => Self::Host(address.map(|address| address.ip())),
            other => other,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connection(address) => f.write_str(&address_text(*address)),
            Self::Host(Some(host)) => host.fmt(f),
            Self::Host(None) => f.write_str(&address_text(None)),
            Self::Other => f.write_str("other"),
        }
    }
}

/// The user, if there is one, and where it connects from.
pub(super) type AccountKey = (Option<Arc<str>>, Source);

#[derive(Clone, Copy)]
pub(super) enum Count {
    Requests,
    ReceivedBytes,
    SentBytes,
    UsedNanoseconds,
    Delayed,
    Rejected,
}

/// Counters indexed by [`Count`].
pub(super) type Totals = [u64; 6];

#[derive(Default)]
pub(super) struct Counters([AtomicU64; 6]);

impl Counters {
    pub(super) fn add(&self, count: Count, amount: u64) {
        self.0[count as usize].fetch_add(amount, Ordering::Relaxed);
    }

    pub(super) fn move_to(&self, other: &Self) {
        for (from, to) in self.0.iter().zip(&other.0) {
            if from.load(Ordering::Relaxed) != 0 {
                to.fetch_add(from.swap(0, Ordering::Relaxed), Ordering::Relaxed);
            }
        }
    }

    fn totals(&self) -> Totals {
        self.0.each_ref().map(|count| count.load(Ordering::Relaxed))
    }
}

#[derive(Default)]
pub(super) struct Account {
    pub(super) counters: Counters,
    pub(super) watchers: AtomicI64,
    pub(super) leases: AtomicI64,
    pub(super) backlog_bytes: AtomicU64,
    /// The totals at the start of each interval, oldest first.
    past: Mutex<[Totals; INTERVALS]>,
}

impl Account {
    /// The counts within the window.
    pub(super) fn recent(&self) -> Totals {
        let before = self.past.lock()[0];
        let now = self.counters.totals();
        std::array::from_fn(|at| now[at].wrapping_sub(before[at]))
    }
}

type Table = Mutex<HashMap<AccountKey, Arc<Account>>>;

#[derive(Default)]
pub(super) struct Accounts {
    connections: [Table; SHARDS],
    hosts: Table,
}

impl Accounts {
    pub(super) fn get(&self, user: Option<&Arc<str>>, address: ClientAddress) -> Arc<Account> {
        let get = |table: &Table, source, entries_max| {
            let (mut table, name) = (table.lock(), (user.cloned(), source));
            let known = table.get(&name).cloned();
            known.or_else(|| {
                (table.len() < entries_max).then(|| table.entry(name).or_default().clone())
            })
        };
        // Linux assigns the even ports first.
        let shard = address.map_or(0, |address| usize::from(address.port() / 2) % SHARDS);
        let source = Source::Connection(address);
        get(&self.connections[shard], source, CONNECTIONS_PER_SHARD_MAX)
            .or_else(|| get(&self.hosts, source.host(), HOSTS_MAX))
            .or_else(|| get(&self.hosts, Source::Other, usize::MAX))
            .unwrap_or_default()
    }

    /// Starts the next interval, and forgets clients that have nothing in the window and nothing
    /// open.
    pub(super) fn advance(&self) {
        for table in self.tables() {
            table.lock().retain(|_, account| {
                let is_open = Arc::strong_count(account) > 1;
                let mut past = account.past.lock();
                past.rotate_left(1);
                past[INTERVALS - 1] = account.counters.totals();
                is_open || past[0] != past[INTERVALS - 1]
            });
        }
    }

    pub(super) fn all(&self) -> Vec<(AccountKey, Arc<Account>)> {
        self.tables()
            .flat_map(|table| table.lock().clone())
            .collect()
    }

    fn tables(&self) -> impl Iterator<Item = &Table> {
        self.connections.iter().chain([&self.hosts])
    }
}
