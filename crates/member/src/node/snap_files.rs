//! The `.snap` files, which only etcd's tools and `migration::summarize` need to read the log.

use std::path::Path;

use etcd_base::disk::Disk;
use etcd_base::pb::raftpb::ConfState;
use etcd_core::membership::Membership;
use etcd_datadir::migration::snap_file;

/// Must precede the WAL's snapshot record. A member does not read the file, so a failure is no
/// reason to stop.
pub(crate) fn write(
    disk: &dyn Disk,
    snap_dir: &Path,
    at: (u64, u64),
    conf_state: ConfState,
    members: &Membership,
) {
    if let Err(error) = snap_file::write(disk, snap_dir, at, conf_state, members.to_tree()) {
        let path = snap_dir.display();
        tracing::warn!(%path, %error, "cannot write the .snap file that etcd's tools read");
    }
}
