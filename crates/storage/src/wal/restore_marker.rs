//! A file beside the segments that says that the log's database has the restore ID (ADR 43).
//!
//! It has the name of an unused segment, so a program that does not know it, and may lose that ID,
//! discards it. Such a program would reject a new field in the log's records. etcd's own file of
//! this name is empty or preallocated, and it reuses one that has only zeros.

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
