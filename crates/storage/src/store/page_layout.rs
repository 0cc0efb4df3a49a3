//! Where the keys and values are in redb's pages (file format 3).

use std::ops::Range;

/// The first byte of a leaf.
pub(super) const LEAF: u8 = 1;

/// The kind of a page, and the number of its keys.
pub(super) fn page_header(page: &[u8]) -> Option<(u8, usize)> {
    let [kind, _, low, high] = *page.first_chunk()?;
    Some((kind, u16::from_le_bytes([low, high]).into()))
}

/// Where consecutive keys or values claim to be. Those without a fixed width have a list of their ends.
pub(super) fn extents(
    page: &[u8],
    width: Option<usize>,
    ends_at: usize,
    mut start: usize,
) -> impl Iterator<Item = Range<usize>> {
    (0..).map_while(move |at| {
        let end = width.map_or_else(|| u32_at(page, ends_at + 4 * at), |it| Some(start + it))?;
        Some(std::mem::replace(&mut start, end)..end)
    })
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}
