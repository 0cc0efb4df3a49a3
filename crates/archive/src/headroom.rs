//! The free space that backups leave to a member on the same file system.

use etcd_base::disk::DiskCapacity;
use etcd_base::go::HumanBytes;
use etcd_base::mutation::{Mutation, is_mutated};

/// Eight WAL segments. A small file system keeps a quarter of its size.
const HEADROOM_BYTES_MAX: u64 = 512 << 20;

pub fn headroom_bytes(disk: DiskCapacity) -> u64 {
    HEADROOM_BYTES_MAX.min(disk.total_bytes / 4)
}

/// A write would take the space that is left to the member.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the backup would leave less than {} of the disk to the member: delete older backups and shorten the retention, or use another disk",
    HumanBytes(*headroom_bytes)
)]
pub struct NoHeadroom {
    headroom_bytes: u64,
}

/// Fails if writing so many bytes would take the headroom. `None`: no member uses that file system.
pub fn require_headroom(disk: Option<DiskCapacity>, bytes: u64) -> Result<(), NoHeadroom> {
    match disk.filter(|_| !is_mutated(Mutation::FillMembersDisk)) {
        Some(disk) if disk.free_bytes < bytes.saturating_add(headroom_bytes(disk)) => {
            Err(NoHeadroom {
                headroom_bytes: headroom_bytes(disk),
            })
        }
        _ => Ok(()),
    }
}
