//! What the configuration and a running member both name, so that neither depends on the other.

use std::time::Duration;

use bytes::Bytes;

use crate::types::{ClusterId, MemberId, Origin, RestoreId};

/// With a smaller memory budget, ordinary requests would have to wait for each other.
pub const MEMORY_BUDGET_BYTES_MIN: u64 = 16 << 20;

/// The identity of this member.
#[derive(Clone, Debug)]
pub struct Identity {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// The snapshot from which the cluster was restored, if the log knows.
    pub restore_id: Option<RestoreId>,
    /// The point in an archive from which this member was restored.
    pub origin: Option<Origin>,
    pub name: String,
    /// Advertised client URLs.
    pub client_urls: Vec<String>,
}

/// Automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Retain the history of this period.
    Periodic(Duration),
    /// Keep this many revisions.
    Revisions(i64),
}

/// Which corruption a member repairs by itself. Each level includes the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AutoRepair {
    Off,
    /// Repairs that keep the member's ID.
    #[default]
    Data,
    /// Also a corrupt WAL: the member rejoins under a new ID.
    Member,
}

/// Which calls the audit log records.
#[derive(Clone, Debug, Default)]
pub struct AuditFilter {
    /// Changes of users, roles, quotas, members and alarms; maintenance; snapshots.
    pub admin: bool,
    /// Any call that fails authentication or authorization.
    pub denied: bool,
    pub logins: bool,
    pub writes: bool,
    pub reads: bool,
    /// Unless empty, reads and writes are only recorded if they may touch one of these prefixes.
    pub prefixes: Vec<Bytes>,
}
