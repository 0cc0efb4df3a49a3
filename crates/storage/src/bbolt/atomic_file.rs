//! Writes a bbolt file that atomically replaces another.

use std::fs::File as OsFile;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use aws_lc_rs::digest::{self, SHA256};

use super::{Layout, Offline, RowSource, WriteError};
use etcd_base::disk::{Access, Disk, RealDisk, StagedFile, follow_links, open_file};

/// Size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;

/// Writes a bbolt file next to `path`.
pub fn write_beside<S: RowSource>(
    source: &S,
    path: &Path,
) -> Result<StagedFile, WriteError<S::Error>> {
    write(source, &follow_links(path), None, None)
}

/// Writes an offline snapshot next to `path`: a bbolt file with the marker, and its checksum. It
/// replaces a symbolic link, whose target may be an older backup.
pub fn write_offline_snapshot_beside<S: RowSource>(
    source: &S,
    path: &Path,
    offline: Offline,
) -> Result<StagedFile, WriteError<S::Error>> {
    write(
        source,
        path,
        Some(digest::Context::new(&SHA256)),
        Some(offline),
    )
}

/// Writes a snapshot without the [`Offline`] mark: it has only committed changes.
pub fn write_snapshot_beside<S: RowSource>(
    source: &S,
    path: &Path,
) -> Result<StagedFile, WriteError<S::Error>> {
    write(source, path, Some(digest::Context::new(&SHA256)), None)
}

fn write<S: RowSource>(
    source: &S,
    path: &Path,
    digest: Option<digest::Context>,
    offline: Option<Offline>,
) -> Result<StagedFile, WriteError<S::Error>> {
    let beside = StagedFile::new(path, ".tmp");
    write_new(source, beside.temporary(), digest, offline)?;
    Ok(beside)
}

/// A file, and checksums of what is written to it.
struct Hashed {
    file: OsFile,
    crc: u32,
    digest: Option<digest::Context>,
}

impl Write for Hashed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.crc = crc32c::crc32c_append(self.crc, &bytes[..written]);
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
    digest: Option<digest::Context>,
    offline: Option<Offline>,
) -> Result<(), WriteError<S::Error>> {
    let named = |error: io::Error| WriteError::File {
        path: path.to_owned(),
        error,
    };
    let layout = Layout::plan(source)?;
    let file = open_file(path, Access::Replace).map_err(named)?;
    let mut out = BufWriter::with_capacity(
        BUFFER_BYTES,
        Hashed {
            file,
            crc: 0,
            digest,
        },
    );
    match layout.write_marked(source, offline, &mut out) {
        Err(WriteError::Write(error)) => return Err(named(error)),
        written => written?,
    }
    out.flush().map_err(named)?;
    let hashed = out.get_mut();
    if let Some(digest) = hashed.digest.take() {
        hashed.write_all(digest.finish().as_ref()).map_err(named)?;
    }
    hashed.file.sync_all().map_err(named)?;
    read_back(path, hashed.crc).map_err(named)
}

/// Fails unless the disk has what was written, because the file may replace the only copy.
fn read_back(path: &Path, expected: u32) -> io::Result<()> {
    let file = RealDisk.open(path, Access::Read)?;
    let (mut buffer, mut crc) = (vec![0; BUFFER_BYTES], 0);
    for offset in (0..file.size()?).step_by(BUFFER_BYTES) {
        let read = file.read_uncached(&mut buffer, offset)?;
        crc = crc32c::crc32c_append(crc, &buffer[..read]);
    }
    if crc != expected {
        let text = "the disk has not stored what was written: check the disk";
        return Err(io::Error::other(text));
    }
    Ok(())
}
