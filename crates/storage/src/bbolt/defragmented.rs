//! The size of a database after upstream etcd has defragmented it.
//!
//! bbolt splits a page after its second element even if that leaves an overflow page almost empty,
//! so it needs up to twice as much as a file written here. Compactions split the pages that they
//! change in the same way.

use super::RowSource;
use super::page::{ELEMENT_BYTES, HEADER_BYTES, PAGE_BYTES};

/// etcd's fill factor.
const FILL_BYTES: usize = PAGE_BYTES * 9 / 10;
/// The meta pages, the root, and the two pages that the first transaction frees.
const FIXED_PAGES: u64 = 5;

/// The last page of a level.
#[derive(Default)]
struct Page {
    elements: usize,
    element_bytes: usize,
    first_key_bytes: usize,
}

impl Page {
    fn pages(&self) -> u64 {
        (HEADER_BYTES + self.element_bytes).div_ceil(PAGE_BYTES) as u64
    }
}

/// Estimates the size of the rows of `source` after a defragmentation by upstream etcd.
pub fn defragmented_bytes<S: RowSource>(source: &S) -> Result<u64, S::Error> {
    let mut pages = FIXED_PAGES;
    for bucket in source.buckets() {
        let mut levels = Vec::new();
        source.sizes(bucket, &mut |key, value_bytes| {
            pages += push(&mut levels, 0, key.len(), value_bytes);
        })?;
        pages += levels.iter().map(Page::pages).sum::<u64>();
    }
    Ok(pages * PAGE_BYTES as u64)
}

/// Adds an element to a level, and returns the number of pages that this completes.
fn push(levels: &mut Vec<Page>, height: usize, key_bytes: usize, value_bytes: usize) -> u64 {
    if levels.len() == height {
        levels.push(Page {
            first_key_bytes: key_bytes,
            ..Page::default()
        });
    }
    let (page, bytes) = (&mut levels[height], ELEMENT_BYTES + key_bytes + value_bytes);
    if page.elements < 2 || HEADER_BYTES + page.element_bytes + bytes <= FILL_BYTES {
        page.elements += 1;
        page.element_bytes += bytes;
        return 0;
    }
    let next = Page {
        elements: 1,
        element_bytes: bytes,
        first_key_bytes: key_bytes,
    };
    let full = std::mem::replace(page, next);
    full.pages() + push(levels, height + 1, full.first_key_bytes, 0)
}
