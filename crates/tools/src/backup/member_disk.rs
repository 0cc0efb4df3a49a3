//! Whether backups in a directory take space from this host's member.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::settings::WAL_VARIABLE;
use crate::archive_keys::variable;
use etcd_base::disk::{DiskCapacity, capacity, unreserved_capacity};
use etcd_config::{ServiceConfig, host_root};

/// Subvolumes and datasets of one pool are different devices with about the same free space.
const SAME_POOL_BYTES_MAX: u64 = 16 << 20;

/// The directories of the data and the WAL, or the closest that this user can see. `None`: they are
/// unknown, so every file system keeps the headroom.
static DIRECTORIES: LazyLock<Option<[PathBuf; 2]>> = LazyLock::new(|| {
    // An upstream member's data may be anywhere, whatever etcd.service says.
    if variable(WAL_VARIABLE, &[]).is_some() {
        return None;
    }
    let member = ServiceConfig::read(&host_root(), None).ok()?.config.member;
    let visible = |path: PathBuf| {
        let is_missing = matches!(path.try_exists(), Ok(false));
        path.ancestors()
            .find(|it| !is_missing && it.exists())
            .map(Path::to_owned)
    };
    Some([visible(member.member_dir())?, visible(member.wal_dir())?])
});

/// The file system of a directory as the member sees it, unless the member is known to use others.
/// Blocks.
pub(super) fn shared_disk(directory: &Path) -> Option<DiskCapacity> {
    let is_of_root = |path: &PathBuf| path.metadata().is_ok_and(|found| found.uid() == 0);
    let capacity = match &*DIRECTORIES {
        Some(directories) if directories.iter().all(is_of_root) => capacity,
        _ => unreserved_capacity,
    };
    let disk = capacity(directory).ok().filter(|it| it.total_bytes > 0)?;
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let is_apart = |other: &PathBuf| {
        device(other) != device(directory)
            && capacity(other)
                .is_ok_and(|it| it.free_bytes.abs_diff(disk.free_bytes) > SAME_POOL_BYTES_MAX)
    };
    DIRECTORIES
        .as_ref()
        .is_none_or(|it| !it.iter().all(is_apart))
        .then_some(disk)
}
