//! Tells a directory for backups from what is left at its path when its file system is not mounted:
//! nothing, or a mount point on the host's own disk.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::error::VanishedLocation;
use crate::name::{MARKER, is_timeline};
use crate::retention_record::RetentionRecord;
use etcd_base::disk::sync_parent;

/// Durably marks an existing directory.
pub fn mark(directory: &Path) -> io::Result<()> {
    let marker = directory.join(MARKER);
    if marker.try_exists()? {
        return Ok(());
    }
    File::create(&marker)?;
    sync_parent(&marker)
}

/// The inner error says that a directory has neither the marker nor a backup. Other files prove
/// nothing, because operators leave notes in mount points.
pub fn check_marked(directory: &Path) -> io::Result<Result<(), VanishedLocation>> {
    let vanished = || Ok(Err(VanishedLocation(directory.to_owned())));
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => return vanished(),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        let is_snapshot = name.starts_with("etcd-") && name.contains("Z-rev");
        if name == MARKER
            || is_snapshot
            || is_timeline(&name)
            || RetentionRecord::parse(&name).is_some()
        {
            return Ok(Ok(()));
        }
    }
    vanished()
}
