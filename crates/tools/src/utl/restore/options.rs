//! What a restore is given, and what it returns.

use std::path::PathBuf;

use jiff::Timestamp;

use crate::archive_keys::ReaderKeys;
use crate::latest_state::MemberRevision;
use crate::utl::bump::Bump;
use etcd_archive::RecoveryOptions;
use etcd_core::membership::Member;

/// The state to restore.
#[derive(Clone, Debug)]
pub enum RestorePoint {
    File(PathBuf),
    Archive {
        location: String,
        wanted: RecoveryOptions,
    },
}

impl RestorePoint {
    pub(crate) fn is_archive(&self) -> bool {
        matches!(self, Self::Archive { .. })
    }
}

/// The server that a data directory is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataFormat {
    Native,
    Upstream,
}

/// The fields that have a flag of `etcdutl snapshot restore` are as described there.
pub struct RestoreOptions {
    pub point: RestorePoint,
    /// Variables for the object store, which apply unless the process has its own.
    pub variables: Vec<(String, String)>,
    pub keys: ReaderKeys,
    /// Members that are not reachable through the variables, for comparison with the latest state.
    pub members: Vec<MemberRevision>,
    pub name: String,
    pub peer_urls: String,
    pub initial_cluster: String,
    pub initial_cluster_token: String,
    /// Empty: `NAME.etcd`.
    pub data_dir: String,
    /// Empty: inside the data directory.
    pub wal_dir: String,
    pub bump: Bump,
    /// `None`: that of the archived member, or this server's for a snapshot file.
    pub format: Option<DataFormat>,
    pub skip_hash_check: bool,
    pub omit_damaged: bool,
    pub disable_auth: bool,
    /// Only logged, as in etcd.
    pub initial_memory_map_size: u64,
}

/// What the other members need to restore exactly the same state.
#[derive(Debug)]
pub struct RestoreResult {
    /// Names that state whatever the time is, and whatever is added to the archive. It contains no
    /// secrets.
    pub point: RestorePoint,
    /// What was added to the revision.
    pub revision_bump: u64,
    pub format: DataFormat,
    pub member_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub others: Vec<Member>,
    /// The revision in the archive, and when the cluster had it.
    pub recovered: Option<(i64, Timestamp)>,
    /// Why that is earlier than the target, if that was accepted.
    pub shortfall: Option<String>,
}
