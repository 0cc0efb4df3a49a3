//! Why this member cannot use a witness, or a store cannot hold one.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etcd_witness::TokenLost;

const REPLACE: &str = "with both members up, run etcd cluster witness remove, then add it again";
/// Part of every verdict on a store. Members send verdicts to each other as text.
pub(super) const UNFIT: &str = "so it cannot be a witness";
/// Part of the verdict, and the content of the test object, once two writes have replaced one
/// version.
pub(super) const NOT_ATOMIC: &str = "its conditional writes are not atomic";

/// `url` is the location in the store, and `name` that of an object there.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WitnessError {
    #[error("this member has no object store client")]
    NoClient,
    #[error("{url}: no response within {limit:?}; check the network and the store")]
    NoResponse { url: String, limit: Duration },
    /// The error of a [`WitnessStore`](crate::node::WitnessStore).
    #[error(transparent)]
    Request(Arc<dyn Error + Send + Sync>),
    #[error("{url}: the store rejects the condition of a write to {name}")]
    ConditionRejected { url: String, name: String },

    #[error("{url}: the store {flaw}, {UNFIT}: use one that supports conditional writes")]
    Unfit { url: String, flaw: StoreFlaw },
    #[error(
        "{url}: the store has accepted several writes that replace the same version, {UNFIT}: {NOT_ATOMIC}. \
         Use another store. To test this one again after an upgrade, use another prefix"
    )]
    NotAtomic { url: String },
    /// The verdict of a failed test, as a member has sent or saved it.
    #[error("{0}")]
    Verdict(String),
    #[error("read {}: {source}", path.display())]
    VerdictFile {
        path: PathBuf,
        source: Arc<io::Error>,
    },

    #[error("{url}: {name} {flaw}: restore access to the original, or {REPLACE}")]
    UnusableRecord {
        url: String,
        name: String,
        flaw: RecordFlaw,
    },
    #[error(
        "etcd cluster recover has revoked the witness. If the cluster was recovered without this member, run \
         etcd cluster leave --force; if that recovery failed, run etcd cluster witness remove with both members up, then add it again"
    )]
    Revoked,
    #[error("the other member is still using the witness")]
    StillInUse,

    #[error("{url}: {name} is missing; {REPLACE}")]
    TokenMissing { url: String, name: String },
    #[error(
        "{url}: another copy of this member has used the witness, or this member's data or the bucket has been rolled back; {REPLACE}"
    )]
    TokenSuperseded { url: String },
    #[error(
        "{url}: the store rejects the condition of a write to {name}: check what else writes there"
    )]
    TokenContended { url: String, name: String },
    #[error(
        "{url}: the response for {name} is no claim: check the store and its proxies, or {REPLACE}"
    )]
    NotAToken { url: String, name: String },
    #[error("{}: {source}", path.display())]
    TokenFile {
        path: PathBuf,
        source: Arc<io::Error>,
    },
    #[error("{} is corrupt; {REPLACE}", path.display())]
    CorruptTokenFile { path: PathBuf },
}

/// What a test has found in a store.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum StoreFlaw {
    #[error("ignores the condition that an object does not exist")]
    IgnoresAbsence,
    #[error("does not return an object that was just written")]
    HidesNewObjects,
    #[error("loses objects")]
    LosesObjects,
    #[error("accepts 0 writes that replace the same version")]
    AcceptsNoReplacement,
    #[error("returns outdated content")]
    ReturnsOutdated,
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum RecordFlaw {
    #[error("is missing")]
    Missing,
    #[error("is corrupt, or has a newer format")]
    Unreadable,
    #[error("belongs to another cluster")]
    OtherCluster,
    #[error("has been rolled back")]
    RolledBack,
}

impl WitnessError {
    /// Whether a test has found the store unfit. A request that has failed says nothing about that.
    pub(super) fn is_verdict(&self) -> bool {
        matches!(
            self,
            Self::Unfit { .. } | Self::NotAtomic { .. } | Self::Verdict(_)
        )
    }

    /// For the verification of a fencing token: whether this member must not use the witness at
    /// all.
    pub(super) fn lost_token(&self) -> Option<TokenLost> {
        match self {
            Self::TokenMissing { .. } => Some(TokenLost::Missing),
            Self::TokenSuperseded { .. } => Some(TokenLost::Superseded),
            Self::Revoked => Some(TokenLost::Revoked),
            _ => None,
        }
    }
}
