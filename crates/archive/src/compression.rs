//! Compresses snapshots with Zstandard, as streams (ADR 53).
//!
//! Only its first bytes mark a snapshot as compressed; its name is that of any snapshot.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use super::local_file::{PathError, begins_with, create};

/// An uncompressed snapshot begins with the number of its first page, 0.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const LEVEL: i32 = 1;
/// Bounds the memory that a file can demand from its reader. It suffices for `zstd -19`.
const COMPRESSION_WINDOW_BYTES_MAX: u32 = 8 << 20;
/// The size of Zstandard's blocks.
const BLOCK_BYTES: usize = 128 << 10;

/// Whether a regular file begins like a Zstandard frame.
pub fn is_compressed(path: &Path) -> bool {
    begins_with(path, &MAGIC)
}

/// Why a file was not decompressed. The texts continue its name.
#[derive(Debug, thiserror::Error)]
pub enum DecompressionError {
    #[error(
        "is truncated or damaged (zstd: {0}); if `zstd -t` accepts it, unpack it with `zstd -d`"
    )]
    Corrupt(io::Error),
    /// This machine failed, which says nothing about the file.
    #[error("could not be decompressed: {0}")]
    Failed(PathError),
}

/// Replaces a file with one frame that records the size and checksum of its content.
pub(crate) fn compress_file(path: &Path) -> Result<(), PathError> {
    let compress = || {
        let mut input = File::open(path)?;
        let mut encoder = zstd::Encoder::new(create(path)?, LEVEL)?;
        encoder.include_checksum(true)?;
        encoder.set_pledged_src_size(Some(input.metadata()?.len()))?;
        io::copy(
            &mut io::BufReader::with_capacity(BLOCK_BYTES, &mut input),
            &mut encoder,
        )?;
        encoder.finish().map(drop)
    };
    compress().map_err(|error| PathError::new("compress", path, error))
}

/// The paths may be the same. The file `to` only remains if it is complete.
pub fn decompress_file(from: &Path, to: &Path) -> Result<(), DecompressionError> {
    let failed = |action, path, error: io::Error| {
        DecompressionError::Failed(PathError::new(action, path, error))
    };
    let decoder = File::open(from).and_then(|input| {
        let mut decoder = zstd::Decoder::new(input)?;
        decoder.window_log_max(COMPRESSION_WINDOW_BYTES_MAX.ilog2())?;
        Ok(decoder)
    });
    let mut decoder = decoder.map_err(|error| failed("open", from, error))?;
    let mut output = create(to).map_err(|error| failed("open", to, error))?;
    let mut block = vec![0; BLOCK_BYTES];
    let error = loop {
        match decoder.read(&mut block) {
            Ok(0) => return Ok(()),
            Ok(length) => {
                if let Err(error) = output.write_all(&block[..length]) {
                    break failed("write", to, error);
                }
            }
            Err(error) if error.raw_os_error().is_some() => break failed("read", from, error),
            Err(error) => break DecompressionError::Corrupt(error),
        }
    };
    let _ = std::fs::remove_file(to);
    Err(error)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    fn random(length: usize) -> Vec<u8> {
        let mut content = vec![0; length];
        StdRng::seed_from_u64(0).fill_bytes(&mut content);
        content
    }

    fn compressed(content: &[u8]) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, content).unwrap();
        assert!(!is_compressed(&path));
        compress_file(&path).unwrap();
        assert!(is_compressed(&path));
        std::fs::read(path).unwrap()
    }

    /// `None`: it is corrupt.
    fn decompressed(content: &[u8]) -> Option<Vec<u8>> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, content).unwrap();
        match decompress_file(&path, &path) {
            Ok(()) => Some(std::fs::read(path).unwrap()),
            Err(error) => {
                assert!(matches!(error, DecompressionError::Corrupt(_)), "{error}");
                assert!(!path.exists());
                None
            }
        }
    }

    #[test]
    fn repeated_content_shrinks_and_random_content_barely_grows() {
        let length = 3 * BLOCK_BYTES + 1000;
        for (content, bytes_max) in [
            (random(1000).repeat(length / 1000), 2000),
            (random(length), length + 100),
        ] {
            let file = compressed(&content);
            assert!(file.len() <= bytes_max, "{}", file.len());
            assert!(decompressed(&file) == Some(content));
        }
    }

    #[test]
    fn no_truncation_or_flipped_bit_yields_other_content() {
        let content = random(60).repeat(3);
        let file = compressed(&content);
        for length in MAGIC.len()..file.len() {
            assert_eq!(decompressed(&file[..length]), None, "{length}");
        }
        assert_eq!(decompressed(&[&file[..], b"rest"].concat()), None);
        for bit in 0..8 * file.len() {
            let mut file = file.clone();
            file[bit / 8] ^= 1 << (bit % 8);
            assert!(decompressed(&file).is_none_or(|it| it == content), "{bit}");
        }
    }

    #[test]
    fn a_file_that_demands_a_larger_window_is_rejected() {
        let with_window = |log| {
            let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL).unwrap();
            encoder.window_log(log).unwrap();
            encoder.write_all(b"content").unwrap();
            decompressed(&encoder.finish().unwrap())
        };
        let log = COMPRESSION_WINDOW_BYTES_MAX.ilog2();
        assert_eq!(with_window(log).unwrap(), b"content");
        assert_eq!(with_window(log + 1), None);
    }
}
