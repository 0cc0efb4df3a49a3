//! Creates the data directory of a new member from a snapshot.
//!
//! Keys, leases, users and alarms come from the snapshot; the cluster is new. The directory is for
//! this server or, with `--format=go`, for upstream etcd.
//!
//! Until the last step, which gives the database its name, no etcd can start from the directory,
//! because it is marked as [`Unfinished`](etcd_storage::store::Unfinished). A failed or interrupted
//! restore therefore never results in an empty cluster that looks healthy. Unlike etcd's restore,
//! it can be repeated and leaves nothing else behind if it fails.

mod check;
mod command;
mod create;
mod exchange;
mod options;
mod other_members;
mod source;
mod version;

pub(crate) use command::{COMMAND, FROM};
pub use options::{DataFormat, RestoreOptions, RestorePoint, RestoreResult};

pub use check::{cluster_id, snapshot_revision};
pub use create::restore;
pub(crate) use create::{NewMember, as_snapshot};
#[cfg(test)]
pub(crate) use create::{check_sha256, remove_remains};
pub(crate) use source::RestoreSource;
