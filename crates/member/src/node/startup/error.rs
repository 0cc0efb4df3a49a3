//! What can be wrong with a member's directories at its start.

use std::io;
use std::path::{Path, PathBuf};

use etcd_base::disk::{REBUILD, parent_of};
use etcd_base::types::MemberId;
use etcd_datadir::migration::Rejection;
use etcd_datadir::pairing::Mismatch;
use etcd_platform::diagnostic::shell_path;
use etcd_storage::store::{StoreError, database_path};

/// Data that cannot be used as it is, so that a restart does not help.
#[derive(Debug, thiserror::Error)]
pub enum UnusableData {
    #[error(
        "the log in {} was created for a different --initial-cluster and never used: remove it",
        wal_dir.display()
    )]
    UnusedLog { wal_dir: PathBuf },
    #[error(
        "{} and the log in {} do not belong together: {mismatch}. Check --data-dir and --wal-dir (without --wal-dir, the log is in \
         the data directory). If the database was replaced, put the original back, or move it away to rebuild it from another member",
        database_path(member_dir).display(), wal_dir.display()
    )]
    Unpaired {
        member_dir: PathBuf,
        wal_dir: PathBuf,
        mismatch: Mismatch,
    },
    #[error(
        "{} is empty: remove only that file and start with --data-dir={}, to rebuild it from the WAL or the other members",
        database_path(member_dir).display(), shell_path(parent_of(member_dir))
    )]
    EmptyDatabase { member_dir: PathBuf },
    #[error(
        "restoring a snapshot into {data_dir} was interrupted: repeat etcdutl snapshot restore with --data-dir \
         {data_dir}, or remove {member_dir} to start with an empty cluster",
        data_dir = shell_path(parent_of(member_dir))
    )]
    InterruptedRestore { member_dir: PathBuf },
    #[error(
        "{member_dir} belongs to another etcd package: stop that etcd, then run mv {from} {to} to migrate the data \
         at the next start (or start with --data-dir={data_dir}); remove it to start with an empty cluster",
        from = shell_path(member_dir), to = shell_path(own_member_dir), data_dir = shell_path(parent_of(member_dir))
    )]
    OtherPackage {
        member_dir: PathBuf,
        own_member_dir: PathBuf,
    },
    #[error(
        "member {0} is a voter, but is missing from the member list in the database: \
         replace the member that this database belongs to with etcdctl member replace"
    )]
    UnlistedVoter(MemberId),
    /// The data of upstream etcd cannot be migrated.
    #[error("{0}")]
    Migration(#[source] Rejection),
    /// A newer release has written the database.
    #[error("{0}")]
    Format(#[source] StoreError),
    /// The account of a repair that has failed for good.
    #[error("{0}")]
    Unrepairable(String),
}

impl UnusableData {
    /// The directory that is at fault, unless the source of the error names it.
    pub(crate) fn directory(&self) -> Option<&Path> {
        match self {
            Self::UnusedLog { wal_dir } | Self::Unpaired { wal_dir, .. } => Some(wal_dir),
            Self::EmptyDatabase { member_dir }
            | Self::InterruptedRestore { member_dir }
            | Self::OtherPackage { member_dir, .. } => Some(member_dir),
            Self::UnlistedVoter(_)
            | Self::Migration(_)
            | Self::Format(_)
            | Self::Unrepairable(_) => None,
        }
    }
}

/// Data that is out of reach, for example until its disk is mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnavailableData {
    #[error("{operation} {path}: {error}")]
    Io {
        /// The attempted operation, as a verb.
        operation: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("move the files in {from} to {to}: {error}")]
    Move {
        from: PathBuf,
        to: PathBuf,
        error: io::Error,
    },
    #[error(
        "the log directory {wal_dir} is missing or empty, but {} exists: if --wal-dir has changed, move the log files there; \
         if this member was removed and added again, move the directory {member_dir} away; otherwise restore the log files, or \
         {REBUILD}",
        database_path(member_dir).display()
    )]
    LogMissing {
        member_dir: PathBuf,
        wal_dir: PathBuf,
    },
    #[error("there is no log in {wal_dir}")]
    NoLog { wal_dir: PathBuf },
    #[error("a snapshot is being restored into {data_dir}")]
    RestoreInProgress { data_dir: PathBuf },
}

impl UnavailableData {
    pub(crate) fn io(operation: &'static str, path: &Path, error: io::Error) -> Self {
        Self::Io {
            operation,
            path: path.to_owned(),
            error,
        }
    }
}
