//! Prepares a log for appending after it was read: removes an incomplete write, zeros the space
//! after the last record, and makes all of that durable before anything is appended.
//!
//! The last point matters: if a new record were written over the remains of an old one and then
//! also interrupted, the combination would look like corruption.

use std::path::{Path, PathBuf};

use super::decoder::Ending;
use super::error::{WalError, io_error};
use super::segment::Segment;
use etcd_base::disk::{Access, Disk};

/// Number of bytes copied at a time.
const CHUNK_BYTES: usize = 256 << 10;

/// An incomplete write at the end of the log was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    pub path: PathBuf,
    /// Offset at which the segment was truncated.
    pub offset: u64,
    /// Copy of the original segment, if there was room for one.
    pub copy: Option<PathBuf>,
}

/// Prepares the last segment for appending after `ending`.
pub(super) fn prepare(
    disk: &dyn Disk,
    dir: &Path,
    tail: &Segment,
    ending: &Ending,
    segment_bytes: u64,
) -> Result<Option<Repair>, WalError> {
    let path = tail.name.path(dir);
    let repair = if ending.torn {
        Some(keep_copy(disk, dir, tail, ending.offset)?)
    } else {
        None
    };
    let size = segment_bytes.max(ending.offset);
    tail.file
        .clear_from(ending.offset, size)
        .map_err(io_error("clear the end of", &path))?;
    tail.file.sync_data().map_err(io_error("sync", &path))?;
    Ok(repair)
}

/// Like etcd, copies a segment to `<name>.broken` before it is truncated at `offset`.
fn keep_copy(disk: &dyn Disk, dir: &Path, torn: &Segment, offset: u64) -> Result<Repair, WalError> {
    let path = torn.name.path(dir);
    let copy = dir.join(format!("{}.broken", torn.name));
    // Skip the copy on a nearly full disk: the member needs the remaining space to recover.
    if disk
        .free_bytes(dir)
        .is_some_and(|free| free < 2 * offset + CHUNK_BYTES as u64)
    {
        return Ok(Repair {
            path,
            offset,
            copy: None,
        });
    }
    let failed = || io_error("copy the torn segment to", &copy);
    let target = disk.open(&copy, Access::Replace).map_err(failed())?;
    let size = torn.file.size().map_err(io_error("read", &path))?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = 0;
    while at < size {
        let read = torn
            .file
            .read_at(&mut chunk, at)
            .map_err(io_error("read", &path))?;
        let bytes = chunk.get(..read).unwrap_or_default();
        if bytes.is_empty() {
            break;
        }
        // The preallocated rest need not use disk space again.
        if bytes.iter().any(|&byte| byte != 0) {
            target.write_at(bytes, at).map_err(failed())?;
        }
        at += read as u64;
    }
    target.set_size(size).map_err(failed())?;
    target.sync_data().map_err(failed())?;
    disk.sync_dir(dir).map_err(io_error("sync", dir))?;
    Ok(Repair {
        path,
        offset,
        copy: Some(copy),
    })
}
