//! The key-value store: all keys with their history, in memory except for the values.
//!
//! [`Mvcc`] is owned by the single thread that applies the log. Each write creates a new revision
//! with its [`Change`](etcd_storage::store::Change)s, which are also passed to
//! [`Values`](etcd_storage::store::Values), from which records are read. Readers take a [`View`]:
//! an immutable state of the index (a copy-on-write tree, `tree.rs`) that costs a few reference
//! counts, so readers and the writer never wait for each other.
//!
//! Reading order: `range.rs` (key ranges of requests), `keys.rs`, `history.rs`, `leaf.rs`,
//! `tree.rs` (the index), `read.rs` (ranges), `response.rs` (encoded responses), `engine.rs` and
//! `write.rs` (writes), `txn.rs`, `deferred.rs`, `prune.rs` (compaction), `view.rs` and its uses:
//! `stream.rs`, `changes.rs`, `hash.rs`, `compaction_hash.rs`, `work.rs` (cost estimates),
//! `usage.rs` (space usage), `levels.rs` (keys as a tree of paths), `search.rs`, `versions.rs`
//! (history of a key), `tally.rs` and `growth.rs` (for quotas).
//!
//! Invariants: revisions have no gaps; the record of a revision never changes; compacted revisions
//! are removed from the index first, so that only older views can miss a record, which they report
//! as [`MvccError::Stale`].
//!
//! Deliberately absent: leases (the caller checks that a put's lease exists, and updates
//! attachments from the changes), permissions, quotas, watchers.

mod build;
mod changes;
mod check;
mod collected;
mod compaction_hash;
mod compare;
mod deferred;
mod engine;
mod fork;
mod growth;
mod hash;
mod history;
#[cfg(any(test, feature = "test-support"))]
mod invariants;
mod keys;
mod leaf;
mod levels;
mod limits;
mod load;
mod operations;
mod prune;
mod range;
mod read;
mod reclaim;
mod record;
mod response;
mod search;
mod stream;
mod tally;
mod tree;
mod txn;
mod usage;
mod versions;
mod view;
mod work;
mod write;

#[cfg(test)]
mod model;
#[cfg(test)]
mod script;
#[cfg(test)]
mod tests;

pub use changes::PastChange;
pub use check::{
    RequestError, check_delete, check_put, check_range, check_range_stream, check_txn,
};
pub use compaction_hash::{CompactionHasher, PrunedCompaction};
pub use deferred::{Deferred, DeferredRead, Outline};
pub use engine::{ColdReads, Mvcc, Pruned};
pub use fork::Fork;
pub use growth::Growth;
pub use hash::{CompactionHashes, KvHash};
#[cfg(any(test, feature = "test-support"))]
pub use invariants::Shape;
pub use levels::Visible;
pub use limits::StoreLimits;
pub use load::{CompactMarks, Loader};
pub use operations::Operations;
pub use range::{KeyRange, RangeEnd};
pub use response::{PlannedResponse, ResponseSummary};
pub use stream::RangeStream;
pub(crate) use tally::Tallies;
pub use txn::{is_read_only, is_serializable, nested_outcomes, only_reads};
pub use view::View;
pub(crate) use work::EAGER_WORK_MAX;

use etcd_base::types::Revision;
use etcd_storage::store::StoreError;

/// Why a read or write failed.
#[derive(Debug, thiserror::Error)]
pub enum MvccError {
    /// The requested revision is below the compact revision.
    #[error("the revision has been compacted: read at the compact revision or above")]
    Compacted,
    /// The requested revision does not exist yet.
    #[error("the revision is in the future: read at the current revision or below")]
    FutureRevision,
    /// A put with `ignore_value` or `ignore_lease` for a key that does not exist.
    #[error("key not found: put it with a value and a lease first")]
    KeyNotFound,
    /// A put names a lease that does not exist.
    #[error("lease not found: grant it first")]
    LeaseNotFound,
    /// A compaction has removed records that this view needs. Repeat the read with a new view.
    #[error("the view is too old: take a new one")]
    Stale,
    /// The caller no longer waits for the response.
    #[error("the client has disconnected")]
    Unwanted,
    /// The read would hold more memory than its caller has allowed.
    #[error("the read needs too much memory: read in pages")]
    TooLarge,
    /// A write has not kept the state that one of its ranges reads.
    #[error(
        "too many ranges of the transaction each follow a further change: put the ranges together, or split it"
    )]
    TooManyStates,
    /// A transaction with writes was passed to a view.
    #[error("the transaction contains writes: apply it through the log")]
    NotReadOnly,
    /// A stored row contradicts the others.
    #[error("stored revision {}.{} is corrupt: {reason}; {}", revision.main, revision.sub, etcd_base::disk::REBUILD)]
    Broken {
        revision: Revision,
        reason: &'static str,
    },
    /// The database failed. If this happens in a write, the state in memory must not be used any
    /// more.
    #[error(transparent)]
    Store(#[from] StoreError),
}
