//! Writing a file front to back from sorted rows, with its size known in advance.
//!
//! The trees are built bottom-up. Only the last two pages of each level are in memory; a full page
//! gets the next number and is written out, and its first key and number are added to the level
//! above. The last page left is the root. Planning runs the same code without output and with sizes
//! instead of values, so the plan always matches the file, and the meta pages at the front can name
//! a root that is written last.

use std::io::{self, Write};

use super::WriteError;
use super::offline::{MARKER_AT, Offline};
use super::page::{
    BRANCH, BUCKET_BYTES, BUCKET_ELEMENT, ELEMENT_BYTES, HEADER_BYTES, Header, KEY_BYTES_MAX, LEAF,
    Meta, PAGE_BYTES, VALUE_BYTES_MAX,
};

/// A page grows by overflow pages until at most one part in this many is padding. With headers and
/// branches, that stays within the 90 % fill that the reported database size assumes, whatever the
/// size of the values.
pub(super) const PADDING_DIVISOR: usize = 12;
/// Fewest elements of a page other than a root. A branch needs two: bbolt panics when it rebalances
/// an only child, and each level must be narrower than the one below. bbolt never splits up to
/// four, so fewer could need more padding.
pub(super) const ELEMENTS_MIN: usize = 4;
/// A bucket up to this size is stored inline in its parent, as in bbolt.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;
/// Bytes buffered by [`Layout::write`].
const BUFFER_BYTES: usize = 64 * 1024;
/// Pages before the first tree: the meta pages.
const META_PAGES: u64 = 2;
/// Transaction id of the first meta page; the second has the preceding one.
const TRANSACTION: u64 = 2;

/// The rows of a file. Every pass must yield the same ones.
pub trait RowSource {
    type Error: std::error::Error + 'static;

    /// Bucket names, ascending.
    fn buckets(&self) -> Vec<&str>;

    /// Calls `row` with each key and the size of its value, in ascending key order.
    fn sizes(&self, bucket: &str, row: &mut SizeVisitor<'_>) -> Result<(), Self::Error>;

    /// Calls `row` with each key and value in ascending key order, until it fails; its error is
    /// returned in the inner result.
    fn rows(&self, bucket: &str, row: &mut RowVisitor<'_>) -> Result<io::Result<()>, Self::Error>;
}

/// Receives a key and the size of its value.
pub type SizeVisitor<'a> = dyn FnMut(&[u8], usize) + 'a;
/// Receives a key and its value.
pub type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

/// The planned layout of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Plans a file for the rows of `source`.
    pub fn plan<S: RowSource>(source: &S) -> Result<Self, WriteError<S::Error>> {
        let mut file = Builder::plan();
        for bucket in source.buckets() {
            let mut rejected = Ok(());
            let sizes = source.sizes(bucket, &mut |key, value_bytes| {
                if rejected.is_ok() {
                    rejected = file.size(key, value_bytes);
                }
            });
            sizes.map_err(WriteError::Source)?;
            rejected?;
            file.end_bucket(bucket)?;
        }
        Ok(file.end())
    }

    /// The exact size of the file, in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file. `source` must have the rows the layout was planned with.
    pub fn write<S: RowSource>(
        &self,
        source: &S,
        out: &mut dyn Write,
    ) -> Result<(), WriteError<S::Error>> {
        self.write_marked(source, None, out)
    }

    pub(super) fn write_marked<S: RowSource>(
        &self,
        source: &S,
        offline: Option<Offline>,
        out: &mut dyn Write,
    ) -> Result<(), WriteError<S::Error>> {
        let mut file = Builder::write(self);
        if let Some(marker) = offline.map(Offline::marker) {
            file.written()[MARKER_AT..][..marker.len()].copy_from_slice(marker);
        }
        for bucket in source.buckets() {
            let mut rejected = Ok(());
            let rows = source.rows(bucket, &mut |key, value| {
                rejected = file.row(key, value);
                if rejected.is_err() {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                file.write_to(out, BUFFER_BYTES)
            });
            let rows = rows.map_err(WriteError::Source)?;
            rejected?;
            rows?;
            file.end_bucket(bucket)?;
        }
        let written = file.end();
        if written != *self {
            return Err(WriteError::Changed);
        }
        Ok(file.write_to(out, 0)?)
    }
}

/// A row that exceeds what the format can hold.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "a key of {key_bytes} bytes with a value of {value_bytes} bytes does not fit a bbolt file: if a user or role \
     has a name of more than {KEY_BYTES_MAX} bytes, delete it and retry"
)]
pub struct RowTooLarge {
    key_bytes: usize,
    value_bytes: usize,
}

/// Builds a file incrementally, for callers that supply rows a few at a time: the rows of each
/// bucket in ascending order, followed by the bucket's name. Bucket names must ascend too.
pub struct Builder {
    pages: Pages,
    root: TreeWriter,
    bucket: TreeWriter,
}

impl Builder {
    /// A builder that only takes sizes and writes nothing.
    pub fn plan() -> Self {
        Self::new(true, Vec::new())
    }

    /// A builder that writes the planned file from the same rows.
    pub fn write(layout: &Layout) -> Self {
        let meta = |id| Meta {
            page_bytes: PAGE_BYTES as u32,
            root: layout.root,
            high_water: layout.pages,
            transaction: TRANSACTION - id,
        };
        let metas = (0..META_PAGES).flat_map(|id| meta(id).encode(id));
        Self::new(false, metas.collect())
    }

    fn new(planning: bool, out: Vec<u8>) -> Self {
        Self {
            pages: Pages {
                planning,
                out,
                next: META_PAGES,
            },
            root: TreeWriter::new(BUCKET_ELEMENT),
            bucket: TreeWriter::new(0),
        }
    }

    /// Adds a row while planning.
    pub fn size(&mut self, key: &[u8], value_bytes: usize) -> Result<(), RowTooLarge> {
        let value = PlannedValue::Size(value_bytes);
        self.bucket.push(&mut self.pages, key, value)
    }

    /// Adds a row.
    pub fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), RowTooLarge> {
        let value = PlannedValue::Bytes(value);
        self.bucket.push(&mut self.pages, key, value)
    }

    /// Ends a bucket.
    pub(crate) fn end_bucket(&mut self, name: &str) -> Result<(), RowTooLarge> {
        let tree = std::mem::replace(&mut self.bucket, TreeWriter::new(0));
        tree.finish_into(&mut self.root, name, &mut self.pages)
    }

    /// Ends the file and returns its layout.
    pub fn end(&mut self) -> Layout {
        let mut tree = std::mem::replace(&mut self.root, TreeWriter::new(BUCKET_ELEMENT));
        Layout {
            root: tree.finish(&mut self.pages),
            pages: self.pages.next,
        }
    }

    /// Output written so far and not yet taken.
    pub fn written(&mut self) -> &mut Vec<u8> {
        &mut self.pages.out
    }

    fn write_to(&mut self, out: &mut dyn Write, unless_below: usize) -> io::Result<()> {
        let written = self.written();
        if written.len() >= unless_below {
            out.write_all(written)?;
            written.clear();
        }
        Ok(())
    }
}

/// A value, or just its size while planning.
#[derive(Clone, Copy)]
enum PlannedValue<'a> {
    Bytes(&'a [u8]),
    Size(usize),
}

impl PlannedValue<'_> {
    fn bytes(self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Size(bytes) => bytes,
        }
    }
}

/// Allocates page numbers and, unless planning, writes the pages.
struct Pages {
    planning: bool,
    out: Vec<u8>,
    next: u64,
}

impl Pages {
    /// Writes `page` out, clears it, and returns its number.
    fn emit(&mut self, page: &mut Page) -> u64 {
        let id = self.next;
        let pages = page.bytes().div_ceil(PAGE_BYTES).max(1);
        self.next += pages as u64;
        if !self.planning {
            let end = self.out.len() + pages * PAGE_BYTES;
            self.out.extend_from_slice(&page.header(id, pages).encode());
            page.write_elements(&mut self.out);
            self.out.resize(end, 0);
        }
        page.clear();
        id
    }
}

/// The page being filled.
struct Page {
    flags: u16,
    /// Per element: flags, key size and value size in a leaf; key size and child in a branch.
    elements: Vec<(u32, u32, u64)>,
    /// Keys and values back to back; empty of values while planning.
    data: Vec<u8>,
    /// Size of `data`, including values that planning leaves out.
    data_bytes: usize,
    first_key: Vec<u8>,
}

impl Page {
    fn new(flags: u16) -> Self {
        Self {
            flags,
            elements: Vec::new(),
            data: Vec::new(),
            data_bytes: 0,
            first_key: Vec::new(),
        }
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.data_bytes = 0;
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data_bytes
    }

    /// Whether an element with `data_bytes` of key and value belongs on the next page.
    fn is_full_for(&self, data_bytes: usize) -> bool {
        let allocated = self.bytes().next_multiple_of(PAGE_BYTES);
        let padding = allocated - self.bytes();
        self.elements.len() >= ELEMENTS_MIN
            && ELEMENT_BYTES + data_bytes > padding
            && padding <= allocated / PADDING_DIVISOR
    }

    fn push_leaf(&mut self, flags: u32, key: &[u8], value: PlannedValue<'_>) {
        let value_bytes = value.bytes();
        self.push_key(key);
        self.elements
            .push((flags, key.len() as u32, value_bytes as u64));
        self.data_bytes += value_bytes;
        if let PlannedValue::Bytes(bytes) = value {
            self.data.extend_from_slice(bytes);
        }
    }

    fn push_branch(&mut self, key: &[u8], child: u64) {
        self.push_key(key);
        self.elements.push((0, key.len() as u32, child));
    }

    fn push_key(&mut self, key: &[u8]) {
        if self.elements.is_empty() {
            self.first_key.clear();
            self.first_key.extend_from_slice(key);
        }
        self.data.extend_from_slice(key);
        self.data_bytes += key.len();
    }

    /// Moves the elements of the next page to the end of this one.
    fn append(&mut self, next: &mut Self) {
        if self.elements.is_empty() {
            return std::mem::swap(self, next);
        }
        self.elements.append(&mut next.elements);
        self.data.append(&mut next.data);
        self.data_bytes += std::mem::take(&mut next.data_bytes);
    }

    fn header(&self, id: u64, pages: usize) -> Header {
        Header {
            id,
            flags: self.flags,
            count: self.elements.len() as u16,
            overflow: (pages - 1) as u32,
        }
    }

    /// Writes everything after the header.
    fn write_elements(&self, out: &mut Vec<u8>) {
        let mut data_at = self.elements.len() * ELEMENT_BYTES;
        for (index, (flags, key_bytes, third)) in self.elements.iter().enumerate() {
            let from_here = (data_at - index * ELEMENT_BYTES) as u32;
            if self.flags == LEAF {
                out.extend_from_slice(&flags.to_le_bytes());
                out.extend_from_slice(&from_here.to_le_bytes());
                out.extend_from_slice(&key_bytes.to_le_bytes());
                out.extend_from_slice(&(*third as u32).to_le_bytes());
                data_at += *third as usize;
            } else {
                out.extend_from_slice(&from_here.to_le_bytes());
                out.extend_from_slice(&key_bytes.to_le_bytes());
                out.extend_from_slice(&third.to_le_bytes());
            }
            data_at += *key_bytes as usize;
        }
        out.extend_from_slice(&self.data);
    }
}

/// A tree under construction.
struct TreeWriter {
    /// Flags of leaf elements.
    element_flags: u32,
    /// From the leaves up to the root.
    levels: Vec<Level>,
}

struct Level {
    /// The page being filled.
    open: Page,
    /// Its predecessor, held back until `open` has [`ELEMENTS_MIN`] elements. If the level ends
    /// first, they are merged.
    held: Page,
    /// Pages of this level written so far, not counting overflow pages.
    written: u64,
}

impl Level {
    fn new(flags: u16) -> Self {
        Self {
            open: Page::new(flags),
            held: Page::new(flags),
            written: 0,
        }
    }

    /// The page that takes an element with `data_bytes` of key and value.
    fn page_for(&mut self, data_bytes: usize) -> &mut Page {
        if self.open.is_full_for(data_bytes) {
            std::mem::swap(&mut self.open, &mut self.held);
        }
        &mut self.open
    }
}

impl TreeWriter {
    fn new(element_flags: u32) -> Self {
        Self {
            element_flags,
            levels: vec![Level::new(LEAF)],
        }
    }

    fn push(
        &mut self,
        pages: &mut Pages,
        key: &[u8],
        value: PlannedValue<'_>,
    ) -> Result<(), RowTooLarge> {
        let value_bytes = value.bytes();
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value_bytes > VALUE_BYTES_MAX {
            return Err(RowTooLarge {
                key_bytes: key.len(),
                value_bytes,
            });
        }
        let leaf = self.levels[0].page_for(key.len() + value_bytes);
        leaf.push_leaf(self.element_flags, key, value);
        self.release(0, pages);
        Ok(())
    }

    /// Writes the held page of a level once its successor is large enough.
    fn release(&mut self, height: usize, pages: &mut Pages) {
        let level = &self.levels[height];
        if !level.held.elements.is_empty() && level.open.elements.len() >= ELEMENTS_MIN {
            self.write_held(height, pages);
        }
    }

    /// Writes the held page of a level and adds it to the level above.
    fn write_held(&mut self, height: usize, pages: &mut Pages) {
        if self.levels.len() == height + 1 {
            self.levels.push(Level::new(BRANCH));
        }
        let (below, above) = self.levels.split_at_mut(height + 1);
        let level = &mut below[height];
        let child = pages.emit(&mut level.held);
        level.written += 1;
        let key = &level.held.first_key;
        above[0].page_for(key.len()).push_branch(key, child);
        self.release(height + 1, pages);
    }

    /// Writes the remaining pages and returns the number of the root.
    fn finish(&mut self, pages: &mut Pages) -> u64 {
        let mut height = 0;
        loop {
            let level = &mut self.levels[height];
            level.held.append(&mut level.open);
            if level.written == 0 {
                return pages.emit(&mut level.held);
            }
            self.write_held(height, pages);
            height += 1;
        }
    }

    /// Ends this bucket and adds it to the tree of buckets.
    fn finish_into(
        mut self,
        root: &mut Self,
        name: &str,
        pages: &mut Pages,
    ) -> Result<(), RowTooLarge> {
        let mut value = vec![0; BUCKET_BYTES];
        let Level {
            open,
            held,
            written,
        } = &self.levels[0];
        if *written == 0 && held.elements.is_empty() && open.bytes() <= INLINE_BYTES_MAX {
            let size = PlannedValue::Size(BUCKET_BYTES + open.bytes());
            if pages.planning {
                return root.push(pages, name.as_bytes(), size);
            }
            value.extend_from_slice(&open.header(0, 1).encode());
            open.write_elements(&mut value);
        } else {
            let page = self.finish(pages);
            value[..8].copy_from_slice(&page.to_le_bytes());
        }
        root.push(pages, name.as_bytes(), PlannedValue::Bytes(&value))
    }
}

/// How many pages a bucket with these key and value sizes has at `height` above the leaves, not
/// counting its root.
#[cfg(test)]
pub(super) fn level_width(sizes: &[(usize, usize)], height: usize) -> u64 {
    let (mut file, key) = (Builder::plan(), [0; KEY_BYTES_MAX]);
    for (key_bytes, value_bytes) in sizes {
        file.size(&key[..*key_bytes], *value_bytes).unwrap();
    }
    file.bucket.finish(&mut file.pages);
    file.bucket
        .levels
        .get(height)
        .map_or(0, |level| level.written)
}
