//! Archives: snapshots and the log after them, for point-in-time recovery (ADR 27, 32, 45, 53,
//! 65).
//!
//! ```text
//!   member ──► archiver ──► storage: a directory or a bucket, with a subdirectory for each timeline
//!                                                               │
//!   Replay ◄── recovery, changes ◄── reader ◄── selection ◄── catalog, agreement
//! ```
//!
//! Files are written once, as a whole, and never changed. Snapshots are in etcd's format, and log
//! files have the entries as they are in the log, so
//! [`machine::Machine`](etcd_core::machine::Machine) itself restores what lies between two
//! snapshots. Several archivers may write to one timeline: their files overlap, and any that
//! provably continues the history will do.
//!
//! Deliberately absent: an index of files, which could be out of date.

#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "test-support"),
    allow(unreachable_pub, reason = "test-support exports more")
)]

mod agreement;
mod archiver;
mod catalog;
mod changes;
mod clock;
mod compression;
mod confirmation;
mod coverage;
mod encryption;
mod expiry;
mod file_error;
mod fork;
mod full_verification;
mod headroom;
mod key_id;
mod known_revision;
mod known_times;
mod local_file;
mod log_file;
mod name;
mod overview;
mod period;
mod policy;
mod position;
mod reader;
mod recovery;
mod recovery_error;
mod recovery_target;
mod replay;
mod retention;
mod retention_record;
mod selection;
mod server_kind;
mod snapshot;
pub mod storage;
#[cfg(test)]
mod tests;
mod timeline;
mod verification;

pub use archiver::{
    Archiver, ArchiverEvent, Downloaded, Entries, Environment, MemberError, Source, Spool,
    UnusableWal, UpstreamMember, check_wal,
};
pub use catalog::{Catalog, MixedEncryption, NewPlaintext};
pub use changes::{
    ChangeCoverage, ChangeQuery, ChangeSink, ChangesError, CoveredPeriod, KeyChange, ListsChanges,
};
pub use clock::{TimeBounds, at_millisecond, local};
pub use compression::{DecompressionError, decompress_file, is_compressed};
pub use coverage::Coverage;
pub use encryption::{
    DecryptionError, Encryption, IdentityFile, InvalidRecoveryKey, KeyError, Keyring, PrivateKey,
    PublicKey, is_encrypted,
};
pub use file_error::{FileError, UnreadableFile};
pub use full_verification::{CheckedFiles, VerificationScope, verify_files};
pub use headroom::{NoHeadroom, headroom_bytes, require_headroom};
pub use key_id::{KeyId, KeySet};
pub use local_file::PathError;
pub use log_file::ArchivedEntry;
#[cfg(any(test, feature = "test-support"))]
pub use log_file::pack;
#[cfg(any(test, feature = "test-support"))]
pub use name::LogName;
pub use name::{MARKER, Name, SnapshotName, TimelineId};
pub use overview::{Overview, WindowGap};
pub use period::{Moment, Period};
pub use policy::{RetentionSettings, describe, loss, policy_of};
pub use recovery::{Archive, Recovered, Replayed};
pub use recovery_error::{RecoveryError, Shortfall};
pub use recovery_target::{InvalidTime, parse as parse_time};
pub use replay::Replay;
pub use retention::Retention;
pub use retention_record::RetentionRecord;
pub use selection::RecoveryOptions;
pub use snapshot::{index_and_revision, last_revision};
pub use timeline::{KeyPeriod, RecoveryWindow, Target, Timeline};
pub use verification::{VerificationError, Verified, verify};
