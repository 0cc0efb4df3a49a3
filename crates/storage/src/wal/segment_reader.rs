//! Reads a segment through a sliding window. The log may be larger than memory, and keeping an
//! entry only keeps its window in memory, not the whole segment.

use std::io;

use bytes::{Bytes, BytesMut};

use etcd_base::disk::{DiskFile, Unreadable, read_around};

/// Size of a window.
const WINDOW_BYTES: u64 = 256 << 10;

/// Random access to a segment.
pub(super) struct SegmentReader<'a> {
    file: Option<&'a dyn DiskFile>,
    /// Whether reads bypass the page cache.
    is_uncached: bool,
    /// Whether unreadable blocks read as zeros.
    is_lenient: bool,
    size: u64,
    window: Bytes,
    window_at: u64,
}

impl<'a> SegmentReader<'a> {
    pub(super) fn of_file(file: &'a dyn DiskFile) -> io::Result<Self> {
        let size = file.size()?;
        Ok(Self {
            file: Some(file),
            is_uncached: false,
            is_lenient: false,
            size,
            window: Bytes::new(),
            window_at: 0,
        })
    }

    /// Reads a segment in memory.
    pub(super) fn of_bytes(bytes: Bytes) -> Self {
        Self {
            file: None,
            is_uncached: false,
            is_lenient: false,
            size: bytes.len() as u64,
            window: bytes,
            window_at: 0,
        }
    }

    /// Reads what is on the disk itself, up to `end`.
    pub(super) fn uncached(self, end: u64) -> Self {
        Self {
            is_uncached: true,
            size: self.size.min(end),
            ..self
        }
    }

    /// Runs `search` with unreadable blocks treated as zeros.
    pub(super) fn leniently<R>(&mut self, search: impl FnOnce(&mut Self) -> R) -> R {
        self.is_lenient = true;
        let found = search(self);
        self.is_lenient = false;
        self.forget();
        found
    }

    /// Drops the window, so that the next read goes to the file.
    pub(super) fn forget(&mut self) {
        if self.file.is_some() {
            self.window = Bytes::new();
        }
    }

    /// Size of the segment including its unused end.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// The bytes from `at` to `end`, or to the end of the segment if that is earlier.
    pub(super) fn bytes(&mut self, at: u64, end: u64) -> io::Result<Bytes> {
        let end = end.min(self.size);
        if at >= end {
            return Ok(Bytes::new());
        }
        let window_end = self.window_at + self.window.len() as u64;
        if at < self.window_at || end > window_end {
            self.read(at, end)?;
        }
        let from = (at - self.window_at) as usize;
        let to = ((end - self.window_at) as usize).min(self.window.len());
        Ok(self.window.slice(from.min(to)..to))
    }

    fn read(&mut self, at: u64, end: u64) -> io::Result<()> {
        let Some(file) = self.file else { return Ok(()) };
        let window_end = end.max(at + WINDOW_BYTES).min(self.size);
        let mut window = BytesMut::zeroed((window_end - at) as usize);
        let (read, unreadable) = read_around(&mut window, at, |part, at| {
            if self.is_uncached {
                file.read_uncached(part, at)
            } else {
                file.read_at(part, at)
            }
        })?;
        // The records before an unreadable block are still needed.
        let read = match unreadable.first().filter(|_| !self.is_lenient) {
            Some(&offset) if offset < end => return Err(io::Error::other(Unreadable { offset })),
            Some(&offset) => (offset - at) as usize,
            None => read,
        };
        window.truncate(read);
        self.window = window.freeze();
        self.window_at = at;
        Ok(())
    }

    /// The length field at `at`; `None` beyond the end.
    pub(super) fn length_field(&mut self, at: u64) -> io::Result<Option<u64>> {
        let bytes = self.bytes(at, at + 8)?;
        Ok(bytes.as_ref().try_into().ok().map(u64::from_le_bytes))
    }
}
