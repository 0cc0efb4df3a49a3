//! The space that this process can allocate on a file system.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::stat::{major, minor};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, F2FS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, statfs};
use nix::sys::statvfs::statvfs;
use nix::unistd::geteuid;
use parking_lot::Mutex;

/// Of the blocks that ext4 reserves, it keeps up to this many from root too.
const INTERNAL_BLOCKS: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskCapacity {
    pub free_bytes: u64,
    /// 0 on some file systems in user space, which report nothing but zeros.
    pub total_bytes: u64,
    /// `None` if the file system has no fixed number.
    pub free_inodes: Option<u64>,
}

/// Measures the file system of a path.
pub fn capacity(path: &Path) -> io::Result<DiskCapacity> {
    measure(path, may_use_reserved_blocks)
}

/// Like [`capacity`], without the blocks that are reserved for root.
pub fn unreserved_capacity(path: &Path) -> io::Result<DiskCapacity> {
    measure(path, |_| false)
}

#[allow(
    clippy::useless_conversion,
    reason = "the types depend on the architecture"
)]
fn measure(path: &Path, may_use_reserved_blocks: fn(&Path) -> bool) -> io::Result<DiskCapacity> {
    let stat = statvfs(path)?;
    let (available, free) = (
        u64::from(stat.blocks_available()),
        u64::from(stat.blocks_free()),
    );
    let free_blocks = if free > available && may_use_reserved_blocks(path) {
        available.max(free.saturating_sub(INTERNAL_BLOCKS))
    } else {
        available
    };
    let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size().into());
    Ok(DiskCapacity {
        free_bytes: bytes(free_blocks),
        total_bytes: bytes(stat.blocks().into()),
        free_inodes: (stat.files() > 0).then(|| stat.files_available().into()),
    })
}

/// Each file system is examined once.
fn may_use_reserved_blocks(path: &Path) -> bool {
    static VERDICTS: Mutex<BTreeMap<u64, bool>> = Mutex::new(BTreeMap::new());
    let Some(device) = geteuid()
        .is_root()
        .then(|| path.metadata().ok())
        .flatten()
        .map(|it| it.dev())
    else {
        return false;
    };
    let examine = || {
        // On others, such as Btrfs and NFS, nobody can fill the blocks that are free but not
        // available. An overlay reports the numbers of its upper layer, which is usually ext4 if
        // they differ.
        let reserving = [EXT4_SUPER_MAGIC, F2FS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC];
        let read = |name| std::fs::read_to_string(Path::new("/proc/self").join(name));
        let device = format!("{}:{}", major(device), minor(device));
        statfs(path).is_ok_and(|stat| reserving.contains(&stat.filesystem_type()))
            // A kernel without user namespaces lacks the file.
            && read("uid_map").map_or(true, |map| is_host_map(&map))
            && read("mountinfo").is_ok_and(|mounts| reserves_for_root(&mounts, &device))
    };
    *VERDICTS.lock().entry(device).or_insert_with(examine)
}

fn reserves_for_root(mounts: &str, device: &str) -> bool {
    let of_device = mounts
        .lines()
        .filter(|line| line.split(' ').nth(2) == Some(device));
    let mut options = of_device.flat_map(|line| line.split([' ', ',']));
    !options.any(|option| option.strip_prefix("resuid=").is_some_and(|id| id != "0"))
}

/// Root of a user namespace is an ordinary user to the file system.
fn is_host_map(map: &str) -> bool {
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_may_be_reserved_for_another_user() {
        let mounts = "20 1 254:0 / / rw - ext4 /dev/vda rw,resuid=65534,resgid=65534\n21 20 8:1 / /data rw - ext4 /dev/sda1 rw\n";
        assert!(!reserves_for_root(mounts, "254:0") && reserves_for_root(mounts, "8:1"));
    }

    #[test]
    fn only_the_initial_user_namespace_has_the_real_root() {
        assert!(is_host_map("         0          0 4294967295\n"));
        for map in ["0 100000 65536\n", "0 4711 1\n", "0 0 65536\n", ""] {
            assert!(!is_host_map(map), "{map}");
        }
    }
}
