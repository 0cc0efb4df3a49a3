//! The checks of a restore that `etcd cluster restore` makes before it stops the member.

use std::path::Path;

use super::create::check_sha256;
use super::version::check_version;
use crate::progress::Shown;
use crate::utl::{bootstrap, diagnosis};
use etcd_archive::last_revision;
use etcd_base::disk::RealDisk;
use etcd_base::types::{BoxError, ClusterId};
use etcd_storage::bbolt::File;

/// The revision of an unencrypted snapshot file, if it is complete and intact.
pub fn snapshot_revision(path: &Path) -> Result<i64, BoxError> {
    diagnosis::check(path, true)?;
    check_sha256(path, false, &Shown::nothing())?;
    check_version(path)?;
    Ok(last_revision(&File::open(&RealDisk, path)?)?.unwrap_or(0))
}

/// The ID of the cluster that a restore with these flags creates, if they are valid.
pub fn cluster_id(
    name: &str,
    peer_urls: &str,
    initial_cluster: &str,
    token: &str,
) -> Result<ClusterId, BoxError> {
    Ok(bootstrap::new_cluster(name, initial_cluster, token, peer_urls)?.cluster_id)
}
