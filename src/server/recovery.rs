//! The one-shot form of `--force-new-cluster`: a file in the member's directory, which `etcd cluster recover` creates.
//!
//! The member removes it before it serves clients. Unlike a setting, it therefore cannot remove members that are added later.

use std::path::Path;

use super::Stop;
use etcd_pki::files;

pub(crate) const RECOVERY_MARKER: &str = "force-new-cluster";

pub(super) fn is_requested(member_dir: &Path) -> bool {
    member_dir.join(RECOVERY_MARKER).exists()
}

/// Called once the member is ready, when the removal of the others is committed.
pub(super) fn finish(member_dir: &Path) -> Result<(), Stop> {
    let removed = files::remove(&member_dir.join(RECOVERY_MARKER));
    removed.map_err(|error| Stop::Failure(error.to_string()))
}
