//! Durable state: the replicated state as of the last checkpoint in a redb database, with later
//! changes in memory on top.
//!
//! Between checkpoints, the raft log (`wal`) is authoritative. A [`Checkpoint`] contains the
//! effects of a range of log entries and the index of the last one. It is written in a single
//! transaction, so a restart reapplies exactly the entries after it.
//!
//! All other modules read records through [`Values`] and need not know whether a record is in
//! memory or on disk.
//!
//! # Reading order
//! - [`Store`] writes and is used by one thread at a time; [`Reader`] reads from any thread and
//!   never waits for the writer. `record_tree` finds its records without redb.
//! - `schema`: the tables. `checkpoint`: writes a checkpoint in one transaction. `blocks`: the
//!   checksummed file underneath redb. `readahead`: what it does when the page cache misses.
//! - [`Frozen`]: the complete state as of one checkpoint, for hashes and snapshots.
//! - `location`: where in a member's directory the file is.
//! - `successor`: a database that replaces the current one after defragmentation or `import`.
//!   `read_back` verifies it.
//! - `corruption`, `scrub`, `rescue`: corrupt records are repaired from other members, searched
//!   for, or omitted (ADR 43).
//! - `pages`, `tables`: how a rescue reads the file without redb (ADR 11). `last_commit`: how a
//!   start after a crash does.
//!
//! # Invariants
//! - Applied index and effects are one transaction.
//! - After an error every later call fails with the same error; the process stops. The exception
//!   are corrupt records: only reads of such a record fail.
//! - A row without a record means that the record is corrupt: `rows` and `records` get and lose
//!   theirs together.
//! - The database file is complete at any time: a database is built under another name, then
//!   renamed.
//!
//! Deliberately absent: retries, redb's `compact` and savepoints.

mod batch;
mod blocks;
mod branch;
mod change;
mod checkpoint;
mod corruption;
mod database;
mod error;
mod foreign;
mod frozen;
mod import;
mod last_commit;
mod loaded;
mod location;
mod page_layout;
mod pages;
mod paths;
mod peek;
mod read_back;
mod readahead;
mod reader;
mod record_cache;
mod record_tree;
mod rescue;
mod revisions;
mod salvage;
mod schema;
mod scrub;
mod stale;
mod steps;
#[allow(clippy::module_inception)]
mod store;
mod stream;
mod successor;
mod tables;
#[cfg(test)]
mod tests;
mod unfinished;
mod values;
mod write_buffer;

pub use blocks::DiskUse;
pub use change::{Bucket, BucketWrite, Change, Checkpoint, RevisionRow, RowRef};
pub use corruption::{Corruption, CorruptionHandler, is_record_of, shown_key};
pub use database::PAGE_CACHE_BYTES;
pub use database::Retained;
pub use error::StoreError;
pub use foreign::ForeignRevisions;
pub use frozen::{Frozen, Hashing, Snapshot};
pub use import::{Edit, ImportSource, Imported, Importer, applied_index};
pub use loaded::{BucketRow, Loaded};
pub use location::{
    create_link, database_path, is_native, link_path, locate, move_into_place, move_out_of_place,
    remove_link, rename_into_place, staged_path, staging_dir,
};
pub use paths::received_path;
pub use peek::peek;
pub use reader::Reader;
pub use rescue::{Remains, Rescue};
pub use scrub::{BlockScrub, ScrubView, TreeScrub};
pub use steps::DEFRAGMENT_STEP_BYTES;
pub use store::{Defragmented, Remover, Size, Store, Written};
pub use stream::{STREAM_MAGIC, StreamReader, StreamWriter};
pub use unfinished::{Mark, Unfinished};
pub use values::{Lookup, RevisionSource, Values};
