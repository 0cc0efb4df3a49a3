//! The pointers in redb's branch pages (file format 3).

use std::ops::Range;

/// The first byte of a branch.
pub(super) const BRANCH: u8 = 2;
/// A region has two to the power of this many blocks.
pub(super) const REGION_BITS: u32 = 20;

/// The data blocks of a page. Its number has the index within the region, the region, and in its
/// highest bits the order.
pub(super) fn blocks_of(number: u64) -> Range<u64> {
    let (mask, order) = ((1_u64 << REGION_BITS) - 1, number >> 59);
    let first = (number & (mask << REGION_BITS)) + ((number & (mask >> order)) << order);
    first..first + (1 << order)
}

/// The data blocks of each child, in the order of their keys; `None` if the page is no branch.
pub(super) fn children(page: &[u8]) -> Option<Vec<Range<u64>>> {
    let [BRANCH, _, low, high] = *page.first_chunk::<4>()? else {
        return None;
    };
    let count = usize::from(u16::from_le_bytes([low, high])) + 1;
    // After the header and the children's checksums.
    let numbers = page.get(8 + 16 * count..8 + 24 * count)?.as_chunks().0;
    let numbers = numbers.iter().map(|number| u64::from_le_bytes(*number));
    Some(numbers.map(blocks_of).collect())
}
