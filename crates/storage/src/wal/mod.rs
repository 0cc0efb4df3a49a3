//! The raft log: write-ahead log files in etcd's format, so that etcd's tools can read them, and a
//! member that changes between the implementations keeps its log. Only its database has to be
//! converted.
//!
//! A log is a directory of *segments*, `<sequence>-<first index>.wal`, which are preallocated and
//! filled one after the other with checksummed records: entries, hard states, snapshot records. The
//! byte format is described in `record`.
//!
//! ```text
//!   Wal::create ─┐                         ┌─ append … sync ── one write, one fdatasync
//!                ├─ Wal (holds the locks) ─┤
//!   Wal::open ───┘   └─ Recovered          └─ append_snapshot, release_to, obsolete
//! ```
//!
//! Invariants:
//! - Everything confirmed by [`Wal::sync`] is found by every later [`Wal::open`], whatever happens
//!   to the machine; otherwise `open` fails and names file and offset. `tail` explains how the two
//!   cases are distinguished.
//! - The first write after a sync starts with a *sync marker*, a checksum record, which proves that
//!   all before it was durable.
//! - Records are never modified in place. Entries are replaced by later entries with the same
//!   index.
//! - A name only appears once its content is complete: segments are written under a temporary name,
//!   synced and renamed. A new log is its first segment, so that its directory may exist, also as a
//!   mount point.
//! - After a failed write or sync the log accepts nothing more, because the state on disk is
//!   unknown.
//!
//! A [`Wal`] is owned by a single thread; a separate [`LogReader`] can read old entries.
//! Deliberately absent: clocks and metrics (the caller measures its calls), threads (`sync` also
//! starts new segments; their space is reserved and only written slightly ahead), and any knowledge
//! of raft.

mod decoder;
mod error;
mod log;
mod reader;
mod record;
mod repair;
mod replay;
mod restore_marker;
mod scrub;
mod segment;
mod segment_reader;
mod tail;
mod tailer;
#[cfg(test)]
mod tests;

pub use error::WalError;
pub use log::Wal;
pub use reader::LogReader;
pub use replay::{
    Decoded, Recovered, Salvaged, decode_segment, exists, last_snapshot, metadata, newest_snapshot,
    read, read_with_end, salvage, valid_snapshots,
};
pub use restore_marker::{require_restore_id, requires_restore_id};
pub use scrub::{CorruptSegment, LogScrub};
pub use segment::{is_in_use, set_aside};
pub use tailer::LogTailer;

use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::{ClusterId, MemberId, Origin, RestoreId};

/// Size at which a new segment is started.
pub const SEGMENT_BYTES: u64 = 64_000_000;

/// The owner of a log; repeated in every segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    pub node_id: MemberId,
    pub cluster_id: ClusterId,
    /// The snapshot from which the log continues. `None`: the log is etcd's, or of a release that
    /// did not record it.
    pub restore_id: Option<RestoreId>,
    /// `None`: this member was not restored from an archive, or by a release that did not record
    /// it.
    pub origin: Option<Origin>,
}

/// Records that a snapshot of the state up to `index` exists outside the log. The default stands
/// for the beginning of the log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WalSnapshot {
    /// Index of the last entry in the snapshot.
    pub index: u64,
    /// Term of the last entry in the snapshot.
    pub term: u64,
    /// The configuration as of the snapshot's last entry; missing at index 0 and in logs written
    /// before etcd 3.5.
    pub conf_state: Option<ConfState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Size at which a new segment is started; also the space reserved for it.
    pub segment_bytes: u64,
    /// Whether [`Wal::sync`] syncs to disk; only disabled by `--unsafe-no-fsync`.
    pub sync: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            sync: true,
        }
    }
}
