//! Reading a file: meta pages, and pages by number.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::offline::{MARKER_AT, Offline};
use super::page::{Header, META, Meta, PAGE_BYTES};
use super::read_ahead::{AHEAD_BYTES_MAX, ReadAhead};
use super::{BboltError, has_sha256, verify_sha256};
use etcd_base::disk::{Access, Disk, DiskFile};

/// The page sizes bbolt accepts.
const PAGE_BYTES_MIN: u64 = 1 << 10;
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// A bbolt file, open for reading.
#[derive(Debug)]
pub struct File {
    name: String,
    content: Content,
    file_bytes: u64,
    pub(super) meta: Meta,
}

#[derive(Debug)]
enum Content {
    File(Box<dyn DiskFile>),
    Bytes(Bytes),
}

impl File {
    /// Opens a file. A running etcd locks its database; this does not take the lock.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, BboltError> {
        let name = path.display().to_string();
        match disk.open(path, Access::Read) {
            Ok(file) => Self::new(name, Content::File(file)),
            Err(error) => Err(io_error(&name, error)),
        }
    }

    /// Reads a file from memory. `name` appears in error messages.
    pub fn from_bytes(name: &str, content: Bytes) -> Result<Self, BboltError> {
        Self::new(name.to_owned(), Content::Bytes(content))
    }

    fn new(name: String, content: Content) -> Result<Self, BboltError> {
        let file_bytes = match &content {
            Content::File(file) => file.size().map_err(|error| io_error(&name, error))?,
            Content::Bytes(bytes) => bytes.len() as u64,
        };
        let mut this = Self {
            name,
            content,
            file_bytes,
            meta: Meta {
                page_bytes: PAGE_BYTES as u32,
                root: 0,
                high_water: 0,
                transaction: 0,
            },
        };
        this.meta = this.newest_meta()?;
        this.check_meta()?;
        Ok(this)
    }

    /// Returns the valid meta page with the higher transaction id. The second meta page is located
    /// by the page size in the first; if the first is corrupt, every page size is tried.
    fn newest_meta(&self) -> Result<Meta, BboltError> {
        let first = self.meta_at(0)?;
        let sizes = (0..15).map(|shift| PAGE_BYTES_MIN << shift);
        let mut newest = first;
        for size in sizes {
            if first.is_some_and(|meta| u64::from(meta.page_bytes) != size) {
                continue;
            }
            let meta = self.meta_at(size)?;
            let meta = meta.filter(|meta| u64::from(meta.page_bytes) == size);
            if meta.map(|meta| meta.transaction) > newest.map(|meta| meta.transaction) {
                newest = meta;
            }
        }
        newest.ok_or_else(|| self.not_a_database("neither of its two meta pages is valid"))
    }

    fn meta_at(&self, offset: u64) -> Result<Option<Meta>, BboltError> {
        let mut page = [0; 256];
        let read = self.read(&mut page, offset)?;
        let is_meta = Header::decode(&page).is_some_and(|header| header.flags == META);
        Ok(Meta::decode(&page[..read]).filter(|_| is_meta))
    }

    fn check_meta(&self) -> Result<(), BboltError> {
        let Meta {
            page_bytes,
            root,
            high_water,
            ..
        } = self.meta;
        let page_bytes = u64::from(page_bytes);
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes)
        {
            return Err(self.not_a_database(format!("its page size is {page_bytes}")));
        }
        let used = high_water.checked_mul(page_bytes);
        if used.is_none_or(|used| used > self.file_bytes) {
            return Err(self.not_a_database(format!(
                "it has {} bytes, but its meta page lists {high_water} pages of {page_bytes} bytes: it is truncated",
                self.file_bytes
            )));
        }
        if !(2..high_water).contains(&root) {
            return Err(self.not_a_database(format!("its root is page {root} of {high_water}")));
        }
        Ok(())
    }

    /// Size of the file in bytes, including checksum and unused tail.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub fn page_bytes(&self) -> u64 {
        u64::from(self.meta.page_bytes)
    }

    /// The high-water mark: the number of pages ever allocated.
    pub fn high_water_pages(&self) -> u64 {
        self.meta.high_water
    }

    /// How it was made, if it is an offline snapshot. Those of earlier releases do not say.
    pub fn offline(&self) -> Result<Option<Offline>, BboltError> {
        let mut found = [0; 16];
        self.read(&mut found, MARKER_AT as u64)?;
        let mut kinds = [Offline::Replayed, Offline::Rescued].into_iter();
        Ok(kinds.find(|it| *it.marker() == found))
    }

    /// Verifies the checksum of the whole file, if it has one.
    pub fn verify_sha256(&self) -> Result<(), BboltError> {
        if has_sha256(self.file_bytes) {
            verify_sha256(self.file_bytes, |buffer, offset| self.read(buffer, offset))
        } else {
            Ok(())
        }
    }

    /// Reads page `id`, including its overflow pages, into `buffer`.
    pub(super) fn read_page(
        &self,
        id: u64,
        buffer: &mut Vec<u8>,
        ahead: &mut ReadAhead,
    ) -> Result<Header, BboltError> {
        let pages_left = match self.meta.high_water.checked_sub(id) {
            Some(left) if left > 0 && id >= 2 => left,
            _ => return Err(self.corrupt(id, "it is beyond the end of the file")),
        };
        let (offset, page_bytes) = (self.page_offset(id), self.meta.page_bytes as usize);
        let read = |buffer: &mut [u8], offset| self.read(buffer, offset);
        let ends_early = || self.corrupt(id, "the file ends within it");
        let first = ahead.read(offset, page_bytes, read)?;
        let first = first.get(..page_bytes).ok_or_else(ends_early)?;
        let header = Header::decode(first).ok_or_else(|| self.corrupt(id, "it is truncated"))?;
        if header.id != id {
            return Err(self.corrupt(id, "its header has another page's number"));
        }
        let pages = 1 + u64::from(header.overflow);
        if pages > pages_left {
            return Err(self.corrupt(id, "it is longer than the file"));
        }
        let bytes = pages as usize * page_bytes;
        if bytes < AHEAD_BYTES_MAX {
            ahead.read(offset, bytes, read)?.clone_into(buffer);
        } else {
            buffer.resize(bytes, 0);
            let count = read(buffer, offset)?;
            buffer.truncate(count);
        }
        (buffer.len() == bytes)
            .then_some(header)
            .ok_or_else(ends_early)
    }

    /// Fills `buffer` up to the end of the file.
    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize, BboltError> {
        match &self.content {
            Content::File(file) => {
                let read = file.read_at(buffer, offset);
                read.map_err(|error| io_error(&self.name, error))
            }
            Content::Bytes(bytes) => {
                let rest = usize::try_from(offset).ok().and_then(|at| bytes.get(at..));
                let rest = rest.unwrap_or_default();
                let read = rest.len().min(buffer.len());
                buffer[..read].copy_from_slice(&rest[..read]);
                Ok(read)
            }
        }
    }

    fn page_offset(&self, id: u64) -> u64 {
        id.saturating_mul(u64::from(self.meta.page_bytes))
    }

    pub(super) fn corrupt(&self, page: u64, reason: &'static str) -> BboltError {
        BboltError::Page {
            name: self.name.clone(),
            page,
            offset: self.page_offset(page),
            reason,
        }
    }

    fn not_a_database(&self, reason: impl Into<String>) -> BboltError {
        BboltError::NotADatabase {
            name: self.name.clone(),
            reason: reason.into(),
        }
    }
}

fn io_error(name: &str, error: io::Error) -> BboltError {
    BboltError::Io {
        name: name.to_owned(),
        error: Arc::new(error),
    }
}
