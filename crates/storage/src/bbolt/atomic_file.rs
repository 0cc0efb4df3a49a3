//! Replaces a file atomically: the new one is written to the same directory, synced and renamed.

use std::fs::{self, File as OsFile};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::{Layout, RowSource, WriteError};
use etcd_base::disk::{Access, Disk, RealDisk, follow_links, open_file};

/// Size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;

/// A complete and durable file that does not have its final name yet. Deleted on drop unless it is installed.
pub struct AtomicFile {
    temporary: PathBuf,
    path: PathBuf,
}

/// Writes a bbolt file next to `path`.
pub fn write_beside<S: RowSource>(
    source: &S,
    path: &Path,
) -> Result<AtomicFile, WriteError<S::Error>> {
    write(source, path, None)
}

/// Writes a snapshot next to `path`: a bbolt file and its checksum.
pub fn write_snapshot_beside<S: RowSource>(
    source: &S,
    path: &Path,
) -> Result<AtomicFile, WriteError<S::Error>> {
    write(source, path, Some(Sha256::new()))
}

fn write<S: RowSource>(
    source: &S,
    path: &Path,
    digest: Option<Sha256>,
) -> Result<AtomicFile, WriteError<S::Error>> {
    let path = follow_links(path);
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let beside = AtomicFile {
        temporary: temporary.into(),
        path,
    };
    write_new(source, &beside.temporary, digest)?;
    Ok(beside)
}

impl AtomicFile {
    /// Gives the file its final name.
    pub fn install(self) -> io::Result<()> {
        let renamed = RealDisk.rename(&self.temporary, &self.path);
        let renamed = renamed.and_then(|()| sync_parent(&self.path));
        renamed.map_err(|error| {
            let (from, to) = (self.temporary.display(), self.path.display());
            io::Error::new(error.kind(), format!("rename {from} to {to}: {error}"))
        })
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        // Frees the disk space.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// A file, and the checksum of what is written to it if one is wanted.
struct Hashed {
    file: OsFile,
    digest: Option<Sha256>,
}

impl Write for Hashed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if let Some(digest) = &mut self.digest {
            digest.update(&bytes[..written]);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn write_new<S: RowSource>(
    source: &S,
    path: &Path,
    digest: Option<Sha256>,
) -> Result<(), WriteError<S::Error>> {
    let named = |error: io::Error| WriteError::File {
        path: path.to_owned(),
        error,
    };
    let layout = Layout::plan(source)?;
    let file = open_file(path, Access::Replace).map_err(named)?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, Hashed { file, digest });
    match layout.write(source, &mut out) {
        Err(WriteError::Write(error)) => return Err(named(error)),
        written => written?,
    }
    out.flush().map_err(named)?;
    let Hashed { file, digest } = out.get_mut();
    if let Some(digest) = digest.take() {
        file.write_all(&digest.finalize()).map_err(named)?;
    }
    file.sync_all().map_err(named)
}

/// Makes a file's name durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => OsFile::open(parent)?.sync_all(),
        _ => OsFile::open(".")?.sync_all(),
    }
}
