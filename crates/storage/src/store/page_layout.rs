//! Where the keys and values are in redb's pages (file format 3).

use std::ops::Range;

/// The first byte of a leaf.
pub(super) const LEAF: u8 = 1;

/// The kind of a page, and the number of its keys.
pub(super) fn page_header(page: &[u8]) -> Option<(u8, usize)> {
    let [kind, _, low, high] = *page.first_chunk()?;
    Some((kind, u16::from_le_bytes([low, high]).into()))
}

/// Where consecutive keys or values claim to be. Those without a fixed width have a list of their
/// ends.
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

/// The part of a leaf that its checksum covers. `None` for other pages.
pub(super) fn leaf_content(
    page: &[u8],
    (key_width, value_width): (Option<usize>, Option<usize>),
) -> Option<&[u8]> {
    let (_, count) = page_header(page).filter(|(kind, _)| *kind == LEAF)?;
    let last = count.checked_sub(1)?;
    let ends_bytes = |width: Option<usize>| if width.is_none() { 4 * count } else { 0 };
    let value_ends_at = 4 + ends_bytes(key_width);
    let key = extents(page, key_width, 4, value_ends_at + ends_bytes(value_width)).nth(last)?;
    let value = extents(page, value_width, value_ends_at, key.end).nth(last)?;
    page.get(..value.end)
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}
