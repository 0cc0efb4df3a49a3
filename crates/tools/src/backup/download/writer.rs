//! Hashes and writes a snapshot while the rest of it is being received.

use std::fs::File;
use std::io::{self, Write};

use aws_lc_rs::digest;
use bytes::Bytes;
use etcd_storage::bbolt::{SHA256_BYTES, has_sha256};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use tokio::sync::mpsc;

/// Servers send chunks of 32 KiB.
pub(super) const QUEUED_CHUNKS: usize = 32;
/// Writeback starts after each step of this size, so that the final sync has little to wait for.
const WRITEBACK_BYTES: u64 = 8 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ChecksumError {
    #[error("sha256 checksum not found [bytes: {bytes}]")]
    Missing { bytes: u64 },
    #[error(
        "expected sha256 {}, got {}: save it again",
        hex::encode(expected),
        hex::encode(received)
    )]
    Wrong {
        expected: Vec<u8>,
        received: Vec<u8>,
    },
}

pub(super) struct DownloadWriter {
    file: File,
    /// Of everything before `tail`.
    digest: digest::Context,
    /// The last bytes so far. At the end, they are the server's digest.
    tail: Vec<u8>,
    size: u64,
}

impl DownloadWriter {
    /// Writes chunks until the queue is closed. Blocks.
    pub(super) fn drain(mut queue: mpsc::Receiver<Bytes>, file: File) -> io::Result<Self> {
        let mut writer = Self {
            file,
            digest: digest::Context::new(&digest::SHA256),
            tail: Vec::new(),
            size: 0,
        };
        let mut chunks = Vec::new();
        while queue.blocking_recv_many(&mut chunks, QUEUED_CHUNKS) > 0 {
            chunks
                .drain(..)
                .try_for_each(|chunk| writer.write(&chunk))?;
        }
        Ok(writer)
    }

    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all(chunk)?;
        let step = self.size - self.size % WRITEBACK_BYTES;
        self.size += chunk.len() as u64;
        if self.size >= step + WRITEBACK_BYTES {
            // Starts the writeback of dirty pages, and leaves its errors to the final sync. Pipes
            // refuse the advice.
            let _ = posix_fadvise(
                &self.file,
                step as _,
                0,
                PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            );
        }
        let (body, end) = chunk.split_at(chunk.len().saturating_sub(SHA256_BYTES));
        let displaced = (self.tail.len() + end.len()).saturating_sub(SHA256_BYTES);
        self.digest.update(self.tail.drain(..displaced).as_slice());
        self.digest.update(body);
        self.tail.extend_from_slice(end);
        Ok(())
    }

    /// Returns the file and its size, if it ends with its digest.
    pub(super) fn verified(self) -> Result<(File, u64), ChecksumError> {
        if !has_sha256(self.size) {
            return Err(ChecksumError::Missing { bytes: self.size });
        }
        let received = self.digest.finish();
        if received.as_ref() != self.tail {
            return Err(ChecksumError::Wrong {
                expected: self.tail,
                received: received.as_ref().to_vec(),
            });
        }
        Ok((self.file, self.size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_is_verified_wherever_the_chunks_end() {
        let mut content = Vec::from_iter((0..=255).cycle().take(4096));
        content.extend(digest::digest(&digest::SHA256, &content).as_ref());
        let download = |content: &[u8], size| {
            let (chunks, queue) = mpsc::channel(content.len());
            for chunk in content.chunks(size) {
                chunks.try_send(Bytes::copy_from_slice(chunk)).unwrap();
            }
            drop(chunks);
            let writer = DownloadWriter::drain(queue, tempfile::tempfile().unwrap()).unwrap();
            writer
                .verified()
                .map(|(file, _)| file.metadata().unwrap().len())
        };
        for size in [1, 31, 32, 33, 4096, 4100, 5000] {
            assert_eq!(download(&content, size).unwrap(), 4128);
            let mut corrupt = content.clone();
            corrupt[4095] ^= 1;
            let error = download(&corrupt, size).unwrap_err();
            assert!(matches!(error, ChecksumError::Wrong { .. }));
        }
    }
}
