//! A file beside the segments that says that the log's database has the restore ID (ADR 43).
//!
//! Earlier releases, which may lose that ID, delete a file of this name when they open the log, as
//! an unused segment. They would reject a new field in its records. etcd's own file of this name is
//! empty or preallocated, and it reuses one that has only zeros.

use std::io;
use std::path::Path;

use etcd_base::disk::{Access, Disk};

pub(super) const NAME: &str = "1.tmp";
const BYTES: u64 = 1;

pub fn requires_restore_id(disk: &dyn Disk, dir: &Path) -> bool {
    let file = disk.open(&dir.join(NAME), Access::Read);
    matches!(file.and_then(|file| file.size()), Ok(BYTES))
}

pub fn require_restore_id(disk: &dyn Disk, dir: &Path, is_required: bool) -> io::Result<()> {
    match (requires_restore_id(disk, dir), is_required) {
        (false, true) => {
            let file = disk.open(&dir.join(NAME), Access::Replace)?;
            file.set_size(BYTES)?;
            file.sync_data()?;
        }
        (true, false) => disk.remove_file(&dir.join(NAME))?,
        _ => return Ok(()),
    }
    disk.sync_dir(dir)
}
