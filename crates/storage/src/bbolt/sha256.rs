//! The SHA-256 that follows the pages of a snapshot.

use aws_lc_rs::digest::{self, SHA256};

use etcd_base::disk::SECTOR_BYTES;

/// Size of the checksum.
pub const SHA256_BYTES: usize = 32;
/// Bytes read at a time during verification.
const READ_BYTES: usize = 1 << 20;

/// The checksum at the end of a snapshot does not match.
#[derive(Clone, Debug, thiserror::Error)]
#[error("expected sha256 {}, got {}", decimal(expected), decimal(actual))]
pub struct Sha256Mismatch {
    /// The checksum in the file.
    expected: [u8; SHA256_BYTES],
    /// The checksum of its pages.
    actual: [u8; SHA256_BYTES],
}

/// Formats bytes the way etcd's tools print them.
fn decimal(bytes: &[u8]) -> String {
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("[{}]", numbers.join(" "))
}

/// Whether a file of this size ends in a checksum. Without one it is a multiple of the sector size.
pub fn has_sha256(file_bytes: u64) -> bool {
    file_bytes % SECTOR_BYTES == SHA256_BYTES as u64
}

/// Compares the checksum at the end of a file of this size with the rest of its content, which
/// `read` reads from an offset.
pub fn verify_sha256<E: From<Sha256Mismatch>>(
    file_bytes: u64,
    read: impl Fn(&mut [u8], u64) -> Result<usize, E>,
) -> Result<(), E> {
    let pages_bytes = file_bytes - SHA256_BYTES as u64;
    let mut digest = digest::Context::new(&SHA256);
    let mut buffer = vec![0; READ_BYTES];
    let mut offset = 0;
    while offset < pages_bytes {
        let bytes = (pages_bytes - offset).min(READ_BYTES as u64) as usize;
        let bytes = read(&mut buffer[..bytes], offset)?;
        if bytes == 0 {
            break;
        }
        digest.update(&buffer[..bytes]);
        offset += bytes as u64;
    }
    let mut expected = [0; SHA256_BYTES];
    read(&mut expected, pages_bytes)?;
    let mut actual = [0; SHA256_BYTES];
    actual.copy_from_slice(digest.finish().as_ref());
    if actual == expected {
        Ok(())
    } else {
        Err(Sha256Mismatch { expected, actual }.into())
    }
}
