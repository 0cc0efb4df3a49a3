//! Failpoints, at which a test can kill or delay the process. They have etcd's names, so that
//! etcd's own tests can drive this server: see `make robustness`.
//!
//! Only builds with the feature `failpoints` have them; in others [`hit`] does nothing. The
//! replicated state and the engines have no failpoints: they have no clock and leave no partial
//! state.

#[cfg(any(test, feature = "failpoints"))]
mod gofail;

#[cfg(any(test, feature = "failpoints"))]
pub use gofail::hit;
#[cfg(feature = "failpoints")]
pub use gofail::{show_authority, start};

/// Marks the place of a failpoint.
#[cfg(not(any(test, feature = "failpoints")))]
pub const fn hit(_name: &'static str) {}

/// All failpoints.
pub const NAMES: [&str; 30] = [
    "afterCommit",
    "afterStartDBTxn",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCommit",
    "beforeSendWatchResponse",
    "beforeStartDBTxn",
    "beforeWritebackBuf",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
];
