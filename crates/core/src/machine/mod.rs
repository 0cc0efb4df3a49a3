//! The replicated state machine: applies log entries and returns their outcomes.
//!
//! [`Machine::apply`] is synchronous and uses no clock, randomness or I/O of its own (values that
//! are no longer in memory are read through `store::Values`). Members that have applied the same
//! entries have identical state, byte for byte. A rejected request is a normal outcome:
//! [`ApplyError`]s are the same on every member, and storage errors are never converted into one.
//! Storage errors are [`Fatal`]: the process stops, because its state can no longer follow from its
//! log.
//!
//! A value corrupt on disk does not have to stop a single-member cluster: a request whose effect
//! depends on the value (because it compares or keeps it) is rejected, as it will be after every
//! restart. If there are other members, this one must stop so that it does not diverge from them.
//! If only the response depends on the value, the request is applied everywhere, and the response
//! is the error.
//!
//! Changes since the last [`Machine::take_checkpoint`] are collected here until the next one.

mod admit;
mod apply;
mod apply_level;
#[cfg(test)]
mod entry_tests;
mod flat_txn;
mod proposable;
mod redaction;
mod request;
mod rights;
#[cfg(test)]
mod tests;
mod users;

use std::sync::Arc;

use prost::Message;

use crate::alarm::Alarms;
use crate::auth::{Auth, AuthError};
use crate::lease::{Deadline, Expiry, LeaseError, Table};
use crate::membership::{Membership, MembershipError};
use crate::mvcc::{ColdReads, Deferred, EAGER_WORK_MAX, Mvcc, MvccError, Operations, Pruned, View};
use crate::quota::{Quota, Quotas};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::etcdserverpb::{
    AlarmResponse, AuthenticateResponse, CompactionResponse, DeleteRangeResponse,
    LeaseCheckpointResponse, LeaseGrantResponse, LeaseRevokeResponse, Member, PutResponse,
    RangeResponse, ResponseHeader, TxnResponse,
};
use etcd_base::pb::raftpb::ConfChange;
use etcd_base::types::{LeaseId, Revision};
use etcd_storage::store::{Bucket, BucketWrite, Change, Checkpoint};

pub use admit::cost_bytes;
pub use apply_level::APPLY_LEVEL;
pub use redaction::{entry_digest, redact};
pub use request::{Command, Request, V2Change};

/// Pages of an empty database in the size model: etcd's meta pages and bucket roots.
const EMPTY_PAGES: i64 = 6;
/// etcd's page size, the unit of the size model.
const PAGE_BYTES: i64 = 4096;
/// etcd's fill factor in percent.
const PAGE_FILL_PERCENT: i64 = 90;

/// Configuration of the state machine.
#[derive(Clone, Debug)]
pub struct Config {
    /// Maximum number of learners in the cluster.
    pub learners_max: usize,
    /// Database size at which writes are rejected; `None`: no limit.
    pub quota_bytes: Option<i64>,
}

/// Why a request had no effect.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ApplyError {
    /// A CORRUPT alarm is raised.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// A NOSPACE alarm is raised.
    #[error("etcdserver: no space")]
    NoSpace,
    /// Rejected by the key space.
    #[error(transparent)]
    Mvcc(#[from] KeySpaceError),
    /// Rejected by the lease table.
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// A rejected membership change.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The caller lacks the permission, or a change of users or roles is invalid.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// An alarm request with an unknown action.
    #[error("unknown alarm action {0}")]
    UnknownAlarmAction(i32),
    /// A value needed by the request is corrupt on disk. If only the response needed it, the
    /// request was applied.
    #[error("{0}")]
    Damaged(String),
    /// A request to etcd's v2 store, which has no effect on this state.
    #[error("etcdserver: request is not supported by this release")]
    NotServed,
}

/// The deterministic variants of [`MvccError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySpaceError {
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    #[error("mvcc: required revision is a future revision")]
    FutureRevision,
    /// `ignore_value` or `ignore_lease` for a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put names a lease that does not exist.
    #[error("lease not found")]
    LeaseNotFound,
}

/// The state can no longer follow from the log; the process must stop.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    #[error("stored state cannot be read: {0}")]
    Storage(MvccError),
    #[error(
        "committed entry {index} cannot be applied: {reason}. If another member runs a newer version, upgrade this one; \
         otherwise restore the cluster from a backup that ends before this entry"
    )]
    UnknownEntry { index: u64, reason: String },
    #[error(
        "invariant violated: {0}. The member stops so that it does not diverge: restart it, and report this as a bug"
    )]
    Invariant(String),
}

macro_rules! responses {
    ($($name:ident($message:ident))+) => {
        /// A response; only `header.revision` is set in its header.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Response {
            $($name($message),)+
            /// A transaction or deletion whose large ranges are still to be read.
            Deferred(Arc<Deferred>),
            /// The members after a configuration change.
            Members(Vec<Member>),
            /// The request was applied; there is no other information.
            Done,
        }

        impl Response {
            /// The header of a response that is a message.
            pub fn header_mut(&mut self) -> Option<&mut Option<ResponseHeader>> {
                match self {
                    $(Self::$name(message) => Some(&mut message.header),)+
                    Self::Deferred(_) | Self::Members(_) | Self::Done => None,
                }
            }

            /// The encoded size of a response that is a message.
            pub fn encoded_len(&self) -> Option<usize> {
                match self {
                    $(Self::$name(message) => Some(message.encoded_len()),)+
                    Self::Deferred(_) | Self::Members(_) | Self::Done => None,
                }
            }
        }

        $(impl TryFrom<Response> for $message {
            type Error = Response;

            fn try_from(response: Response) -> Result<Self, Response> {
                match response {
                    Response::$name(message) => Ok(message),
                    other => Err(other),
                }
            }
        })+
    };
}

responses! {
    Put(PutResponse)
    DeleteRange(DeleteRangeResponse)
    Range(RangeResponse)
    Txn(TxnResponse)
    Compaction(CompactionResponse)
    LeaseGrant(LeaseGrantResponse)
    LeaseRevoke(LeaseRevokeResponse)
    LeaseCheckpoint(LeaseCheckpointResponse)
    Alarm(AlarmResponse)
    Authenticate(AuthenticateResponse)
}

/// Follow-up work for the caller after an entry was applied.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// The first entry of this leader's term.
    TermStarted(u64),
    LeaseGranted {
        id: LeaseId,
        /// The effective TTL.
        ttl_seconds: i64,
    },
    LeaseRevoked(LeaseId),
    /// The remaining time of leases was recorded.
    LeasesCheckpointed(Vec<(LeaseId, i64)>),
    /// The write exceeded the quota: this member should raise a NOSPACE alarm.
    QuotaExceeded,
    /// A compaction was accepted; history below `revision` is to be pruned.
    CompactionScheduled {
        revision: i64,
        /// The previous compact revision; -1 if there was none.
        previous: i64,
    },
    /// A configuration change was accepted or rejected. It is empty if it was rejected.
    ConfigurationDecided(ConfChange),
    ClusterVersionChanged {
        /// The previous version; `None` if this is the first.
        former: Option<String>,
    },
    /// A login created a simple token.
    LoggedIn {
        user: String,
        token: String,
    },
    /// The simple tokens of a user, or of all users, are no longer valid.
    TokensEnded(Option<String>),
}

impl Effect {
    /// Updates the lease clock. `led_term` is the term that this member leads, or 0. When that term
    /// starts, every lease's timer restarts, extended by `extension_milliseconds`.
    pub fn set_clock(
        &self,
        clock: &mut Expiry,
        now: Deadline,
        led_term: u64,
        extension_milliseconds: u64,
    ) {
        match self {
            Self::LeaseGranted { id, ttl_seconds } => clock.granted(*id, *ttl_seconds, 0, now),
            Self::LeaseRevoked(id) => clock.revoked(*id),
            Self::LeasesCheckpointed(leases) => {
                for (id, remaining_seconds) in leases {
                    clock.checkpointed(*id, *remaining_seconds);
                }
            }
            // This is the term's first entry, so no lease has been granted in the term yet.
            Self::TermStarted(term) if led_term == *term => {
                clock.lead(now, extension_milliseconds);
            }
            _ => {}
        }
    }
}

/// The result of applying one entry.
#[derive(Clone, Debug)]
pub struct Applied {
    pub result: Result<Response, ApplyError>,
    /// Changed keys, for watchers.
    pub changes: Option<Arc<[Change]>>,
    pub effect: Option<Effect>,
}

/// The replicated state, and what has changed since the last checkpoint.
pub struct Machine {
    config: Config,
    mvcc: Mvcc,
    leases: Table,
    alarms: Arc<Alarms>,
    membership: Arc<Membership>,
    auth: Arc<Auth>,
    /// Derived from the roles.
    quotas: Arc<[Quota]>,
    size_bytes: i64,
    has_exceeded_quota: bool,
    /// When the last request was proposed.
    time_milliseconds: u64,
    pending: Checkpoint,
}

/// An immutable view of the state as of one applied entry. Cheap to clone.
#[derive(Clone)]
pub struct Published {
    pub mvcc: View,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Term of the last applied entry.
    pub applied_term: u64,
    pub alarms: Arc<Alarms>,
    pub membership: Arc<Membership>,
    /// Users and roles, which decide who may read the keys.
    pub auth: Arc<Auth>,
    /// `None` if no prefix has a quota.
    pub quotas: Option<Quotas>,
    /// Size of the data at the last refresh, history that is not compacted yet included.
    pub size_bytes: i64,
    /// The size that counts against the quota: `size_bytes`, or only the live data while compacted
    /// history is being pruned.
    pub counted_bytes: i64,
    /// Whether a write has exceeded this member's quota since the last compaction.
    pub has_exceeded_quota: bool,
    /// See [`Mvcc::tombstone_bytes`].
    pub tombstone_bytes: u64,
    /// When the last applied request was proposed, since 1970; 0 if an upstream member proposed it,
    /// or if nothing was applied since startup.
    pub time_milliseconds: u64,
}

impl Published {
    /// The estimated work of applying a command, in keys visited.
    pub fn work(&self, command: &Command) -> u64 {
        match command {
            Command::Put(put) => self.mvcc.put_work(put),
            Command::DeleteRange(delete) => self.mvcc.delete_work(delete),
            Command::Txn(txn) => self.mvcc.write_txn_work(txn),
            _ => 1,
        }
    }
}

impl Machine {
    /// Creates the machine from its restored parts.
    pub fn new(
        config: Config,
        mvcc: Mvcc,
        leases: Table,
        alarms: Alarms,
        membership: Membership,
        auth: Auth,
        applied: (u64, u64),
    ) -> Self {
        let pending = Checkpoint {
            applied_index: applied.0,
            applied_term: applied.1,
            ..Checkpoint::default()
        };
        let mut machine = Self {
            config,
            mvcc,
            leases,
            alarms: Arc::new(alarms),
            membership: Arc::new(membership),
            auth: Arc::new(auth),
            quotas: Arc::default(),
            size_bytes: 0,
            has_exceeded_quota: false,
            time_milliseconds: 0,
            pending,
        };
        machine.mvcc.defer_reads_beyond(EAGER_WORK_MAX);
        machine.refresh_quotas();
        machine.refresh_size();
        machine
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.pending.applied_index
    }

    /// The current revision of the keys.
    pub fn revision(&self) -> i64 {
        self.mvcc.revision()
    }

    /// The current state for readers.
    pub fn publish(&self) -> Published {
        Published {
            mvcc: self.mvcc.view(),
            applied_index: self.pending.applied_index,
            applied_term: self.pending.applied_term,
            alarms: self.alarms.clone(),
            membership: self.membership.clone(),
            auth: self.auth.clone(),
            quotas: self
                .mvcc
                .tallies()
                .map(|tallies| Quotas::new(self.quotas.clone(), tallies)),
            size_bytes: self.size_bytes,
            counted_bytes: self.counted_bytes(),
            has_exceeded_quota: self.has_exceeded_quota,
            tombstone_bytes: self.mvcc.tombstone_bytes(),
            time_milliseconds: self.time_milliseconds,
        }
    }

    pub fn leases(&self) -> &Table {
        &self.leases
    }

    /// Counts of key operations since startup.
    pub fn operations(&self) -> Operations {
        self.mvcc.operations()
    }

    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// Number of key changes not yet in a checkpoint.
    pub fn pending_changes(&self) -> usize {
        self.pending.changes.len() + self.pending.removed.len() + self.pending.buckets.len()
    }

    /// Returns all changes since the last call, with the index of the last applied entry.
    pub fn take_checkpoint(&mut self) -> Checkpoint {
        let next = Checkpoint {
            applied_index: self.pending.applied_index,
            applied_term: self.pending.applied_term,
            ..Checkpoint::default()
        };
        let mut taken = std::mem::replace(&mut self.pending, next);
        taken.conf_state = self.membership.conf_state();
        if is_mutated(Mutation::StaleCheckpoint) {
            self.pending.changes.extend(taken.changes.pop());
        }
        taken
    }

    /// Removes the compacted history of up to `entries_max` keys. Returns the compact revision if
    /// this completes it, and the number of removed revisions.
    pub fn prune(&mut self, entries_max: usize) -> (Option<i64>, usize) {
        let pruned = self.mvcc.prune(entries_max);
        let count = pruned.removed.len();
        self.pending.removed.extend(pruned.removed);
        (pruned.finished, count)
    }

    /// Like [`Machine::prune`], but the caller removes the revisions from the database.
    pub fn prune_index(&mut self, entries_max: usize) -> Pruned {
        self.mvcc.prune_index(entries_max)
    }

    /// See [`Mvcc::merge_compactions`].
    pub fn merge_compactions(&mut self) {
        self.mvcc.merge_compactions();
    }

    /// Sets how later entries read records that are not in memory. This changes their responses,
    /// never their effects.
    pub fn set_cold_reads(&mut self, cold_reads: ColdReads) {
        self.mvcc.set_cold_reads(cold_reads);
    }

    /// Stores the auth revision, as etcd does at startup. An upstream member would take a snapshot
    /// without it for revision 0, and stay one behind the others.
    pub fn store_auth_revision(&mut self) {
        self.write([self.auth.revision_row()]);
    }

    /// Promotes the learners that a stored raft configuration lists as voters, and returns their
    /// number. A voter is never demoted, so their promotion was committed; etcd 3.5 could leave it
    /// out of the database.
    pub fn complete_promotions(&mut self, voters: &[u64]) -> usize {
        let rows = Arc::make_mut(&mut self.membership).promote_all(voters);
        let count = rows.len();
        self.write(rows);
        count
    }

    /// Records that all history below this compact revision has been removed.
    pub fn finish_compaction(&mut self, revision: i64) {
        self.write([compaction_mark("finishedCompactRev", revision)]);
    }

    /// Updates the size, in the whole pages that etcd would need. etcd updates its size at each
    /// periodic backend commit, so call this on a timer.
    pub fn refresh_size(&mut self) {
        let stored = self.mvcc.stored_bytes() as i64;
        let pages = stored * 100 / PAGE_FILL_PERCENT / PAGE_BYTES;
        self.size_bytes = (EMPTY_PAGES + pages) * PAGE_BYTES;
    }

    fn counted_bytes(&self) -> i64 {
        if self.mvcc.is_pruning() {
            self.size_bytes
                .min(self.mvcc.view().everything().total().live_bytes as i64)
        } else {
            self.size_bytes
        }
    }

    fn refresh_quotas(&mut self) {
        let quotas = Quota::of_roles(self.auth.roles());
        if *quotas != *self.quotas {
            self.mvcc
                .tally(quotas.iter().map(|quota| quota.prefix.clone()));
            self.quotas = quotas.into();
        }
    }

    fn write(&mut self, row: impl IntoIterator<Item = BucketWrite>) {
        self.pending.buckets.extend(row);
    }
}

fn compaction_mark(name: &'static str, revision: i64) -> BucketWrite {
    let key = Revision::new(revision, 0).to_key();
    BucketWrite::put(Bucket::Meta, name, key.to_vec())
}

/// Separates deterministic errors, which are the same on every member, from those that stop the
/// process.
fn deterministic<T>(result: Result<T, MvccError>) -> Result<Result<T, ApplyError>, Fatal> {
    let error = match result {
        Ok(value) => return Ok(Ok(value)),
        Err(MvccError::Compacted) => KeySpaceError::Compacted,
        Err(MvccError::FutureRevision) => KeySpaceError::FutureRevision,
        Err(MvccError::KeyNotFound) => KeySpaceError::KeyNotFound,
        Err(MvccError::LeaseNotFound) => KeySpaceError::LeaseNotFound,
        Err(
            error @ (MvccError::Stale
            | MvccError::NotReadOnly
            | MvccError::Unwanted
            | MvccError::TooLarge
            | MvccError::TooManyStates
            | MvccError::Broken { .. }
            | MvccError::Store(_)),
        ) => return Err(Fatal::Storage(error)),
    };
    Ok(Err(error.into()))
}
