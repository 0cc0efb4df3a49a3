//! Reasons why the data of upstream etcd cannot be migrated. Every message says what to do.

use std::io;
use std::path::{Path, PathBuf};

use etcd_base::disk::{REBUILD, Unreadable};
use etcd_base::types::MemberId;
use etcd_storage::bbolt::BboltError;
use etcd_storage::store::StoreError;
use etcd_storage::wal::WalError;

/// See the module documentation.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error(
        "{} has the state of a member, but there is no log in {}: if that etcd ran with --wal-dir, set the same \
         --wal-dir (ETCD_WAL_DIR) here; otherwise restore the log files, or {REBUILD}",
        .database.display(), .wal_dir.display()
    )]
    LogMissing { database: PathBuf, wal_dir: PathBuf },
    #[error("another etcd is running on {}: stop it first", .0.display())]
    InUse(PathBuf),
    #[error("{}: permission denied: give {} and its files to the user that this etcd runs as", .path.display(), .directory.display())]
    Forbidden { path: PathBuf, directory: PathBuf },
    #[error("{operation} {}: {error}", .path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("{0}")]
    Log(WalError),
    #[error("{0}: {REBUILD}")]
    Database(BboltError),
    #[error(
        "{}: the row {row} cannot be read: {REBUILD}", .database.display()
    )]
    Row { database: PathBuf, row: String },
    #[error(
        "the log continues from a snapshot at entry {index}, but {} ends at entry {applied} and {} is missing: restore \
         that file, or {REBUILD}",
        .database.display(), .missing.display()
    )]
    SnapshotMissing {
        database: PathBuf,
        applied: u64,
        index: u64,
        missing: PathBuf,
    },
    #[error(
        "{} has keys, but no consistent index: it was not written by etcd, or is damaged. To use its keys in a new \
         cluster: etcdutl snapshot restore --skip-hash-check", .0.display()
    )]
    IndexMissing(PathBuf),
    #[error(
        "the log ends at entry {last}, but this member had already reached entry {reached}: log files are missing. \
         Restore them, or {REBUILD}"
    )]
    LogTooShort { last: u64, reached: u64 },
    #[error(
        "{} has replaced this member's database, but {reason}. Remove it: the next start rebuilds the database from another \
         member or from the log. To take the whole cluster back to this file, use etcdutl snapshot restore", .database.display()
    )]
    Unrelated {
        database: PathBuf,
        reason: &'static str,
    },
    #[error(
        "the snapshot {} has replaced this member's database, but {reason}. If other members are running, remove it: the next \
         start rebuilds the database. To take the whole cluster back to this file, use etcdutl snapshot restore. If this is the \
         only member left, and the snapshot was saved after the cluster's last restore, start once with --force-new-cluster: \
         that keeps the later writes in the log", .database.display()
    )]
    Unverified {
        database: PathBuf,
        reason: &'static str,
    },
    #[error(
        "cannot determine the cluster membership: {0}. Start the previous etcd again and stop it after a snapshot \
         (--snapshot-count=10, then a few writes), or {REBUILD}"
    )]
    Members(String),
    #[error(
        "member {0} has been permanently removed from the cluster: delete its data, add it again with etcdctl member \
         add, and start it with --initial-cluster-state=existing"
    )]
    Removed(MemberId),
    #[error(
        "the data was written by etcd {0}, and this etcd reads versions up to 3.7: use a newer release, or downgrade the \
         cluster first (etcdctl downgrade)"
    )]
    TooNew(String),
    #[error(
        "the migration needs {needed_bytes} bytes in {}, but only {free_bytes} are free: free some space, or mount a \
         larger file system there", .directory.display()
    )]
    Space {
        directory: PathBuf,
        needed_bytes: u64,
        free_bytes: u64,
    },
    #[error(
        "the data has keys of the v2 API ({0}), which this etcd does not serve and a rollback does not restore. With the \
         previous etcd, move their clients to v3 (Patroni: etcd3 instead of etcd) and delete them (curl -X DELETE \
         'URL/v2/keys/service?recursive=true' for \"/service\"). To drop them instead: ETCD_DROP_V2_KEYS=true (--drop-v2-keys)"
    )]
    V2Keys(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Rejection {
    /// Whether the rejection may be transient: a retry may succeed on unchanged data.
    pub fn is_transient(&self) -> bool {
        if let Self::Log(WalError::Corrupt { what, .. }) = self {
            return what == Unreadable::REASON;
        }
        matches!(
            self,
            Self::InUse(_)
                | Self::Io { .. }
                | Self::LogMissing { .. }
                | Self::Forbidden { .. }
                | Self::Log(WalError::Io { .. })
                | Self::Database(BboltError::Io { .. })
                | Self::Space { .. }
                | Self::Store(
                    StoreError::InUse(_)
                        | StoreError::NoSpace(_)
                        | StoreError::Io { .. }
                        | StoreError::Import(BboltError::Io { .. })
                )
        )
    }

    /// An I/O error. Without permission, the data belongs to another user.
    pub(super) fn io(
        operation: &'static str,
        path: &Path,
        directory: &Path,
    ) -> impl FnOnce(io::Error) -> Self {
        move |error| match error.kind() {
            io::ErrorKind::PermissionDenied => Self::Forbidden {
                path: path.to_owned(),
                directory: directory.to_owned(),
            },
            _ => Self::Io {
                operation,
                path: path.to_owned(),
                error,
            },
        }
    }
}
