//! Blocks that a disk cannot read: bad sectors, and corruption that a file system with checksums
//! has detected.

use std::io;

use super::BLOCK_BYTES;

/// The error for such a block, wrapped in an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("offset {offset}: {}", Self::REASON)]
pub struct Unreadable {
    pub offset: u64,
}

impl Unreadable {
    pub const REASON: &str = "the disk cannot read this block (input/output error)";
}

/// Reads like `read`, but with zeros in place of unreadable blocks, whose offsets it returns as
/// well. A block is unreadable if it fails with `EIO` again on its own. An error that does not
/// recur says nothing about the data, and is returned.
pub fn read_around(
    buffer: &mut [u8],
    offset: u64,
    read: impl Fn(&mut [u8], u64) -> io::Result<usize>,
) -> io::Result<(usize, Vec<u64>)> {
    let is_eio = |error: &io::Error| error.raw_os_error() == Some(libc::EIO);
    let first = match read(buffer, offset) {
        Err(error) if is_eio(&error) => error,
        result => return Ok((result?, Vec::new())),
    };
    let (mut done, mut unreadable) = (0, Vec::new());
    while done < buffer.len() {
        let at = offset + done as u64;
        let end = buffer
            .len()
            .min(done + BLOCK_BYTES - at as usize % BLOCK_BYTES);
        let part = &mut buffer[done..end];
        done += match read(part, at) {
            Err(error) if is_eio(&error) => {
                part.fill(0);
                unreadable.push(at);
                part.len()
            }
            result => result?,
        };
        if done < end {
            break;
        }
    }
    if unreadable.is_empty() {
        Err(first)
    } else {
        Ok((done, unreadable))
    }
}
