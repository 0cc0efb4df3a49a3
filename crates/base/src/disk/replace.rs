//! Atomic replacement of files: the new one is written to the same directory, synced and renamed.

use std::io;
use std::path::{Path, PathBuf};

use super::{Access, Disk, RealDisk, parent_of, with_suffix};

/// Durably and atomically replaces the content of a small file.
pub fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = with_suffix(path, ".tmp");
    let file = disk.open(&temporary, Access::Replace)?;
    file.write_at(content, 0)?;
    file.sync_data()?;
    disk.rename(&temporary, path)?;
    disk.sync_dir(parent_of(path))
}

/// A replacement that its owner writes and syncs. It is deleted on drop unless it is installed.
pub struct StagedFile {
    temporary: PathBuf,
    path: PathBuf,
}

impl StagedFile {
    pub fn new(path: &Path, suffix: &str) -> Self {
        Self {
            temporary: with_suffix(path, suffix),
            path: path.to_owned(),
        }
    }

    /// Where the content is to be written.
    pub fn temporary(&self) -> &Path {
        &self.temporary
    }

    /// Durably gives the file its final name, and the owner and mode of the file that it replaces.
    pub fn install(self) -> io::Result<()> {
        let renamed = RealDisk.rename(&self.temporary, &self.path);
        renamed
            .and_then(|()| sync_parent(&self.path))
            .map_err(|error| {
                let (from, to) = (self.temporary.display(), self.path.display());
                io::Error::new(error.kind(), format!("rename {from} to {to}: {error}"))
            })
    }

    /// Gives the file its final name, with its own owner and mode. [`sync_parent`] makes that
    /// durable.
    pub fn rename(self) -> io::Result<()> {
        std::fs::rename(&self.temporary, &self.path)
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.temporary);
    }
}

/// Makes a file's name durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    std::fs::File::open(parent_of(path))?.sync_all()
}
