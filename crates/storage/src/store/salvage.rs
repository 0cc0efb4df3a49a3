//! Limits corruption in the table of records to the affected records.
//!
//! redb cannot skip a corrupt page: after a failed read it no longer responds, and the process must
//! stop. For a leaf of `records` this can be avoided, since each record has its own checksum. A
//! corrupt page that is certainly such a leaf is therefore passed to redb with everything that is
//! still intact. Missing records are noticed when they are read, because `rows` lists all records
//! that must exist.
//!
//! Corruption of any other page stops the process: a wrong row, or a branch that leads to the wrong
//! page, would give wrong results.

use std::ops::Range;

use prost::encoding::{decode_key, decode_varint};

use super::page_layout::{LEAF, extents, page_header};
use super::schema::{
    RECORD_SUM_BYTES, REVISION_KEY_BYTES, RevisionKey, decode_record, revision_of,
};

/// With fixed-size keys, the end offsets of a leaf's values start here.
const ENDS_AT: usize = 4;
const END_BYTES: usize = 4;

/// Reduces a corrupt page to the records that are intact, or at least in the right place. Returns
/// false and leaves the page unchanged if there are none, or if it might not be a leaf of the table
/// of records.
pub(super) fn keep_records(page: &mut [u8]) -> bool {
    let mut kept = intact_records(page);
    if kept.is_empty() {
        kept = pairs(page, is_in_its_place);
    }
    if kept.is_empty() {
        return false;
    }
    let rebuilt = leaf(&kept, page.len());
    page.copy_from_slice(&rebuilt);
    true
}

/// Whether a page has records, and all that end within it are intact.
pub(super) fn looks_intact(page: &[u8]) -> bool {
    let within = layout(page).filter(|(_, value)| value.end <= page.len());
    let intact = intact_records(page).len();
    intact > 0 && intact == within.count()
}

/// The records in a page that match their checksums.
pub(super) fn intact_records(page: &[u8]) -> Vec<(RevisionKey, Vec<u8>)> {
    pairs(page, |key, stored| decode_record(key, stored).is_some())
}

/// The extents of each key and its value; none unless the page is a leaf.
fn layout(page: &[u8]) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
    let leaf = page_header(page).filter(|(kind, _)| *kind == LEAF);
    let count = leaf.map_or(0, |(_, count)| count);
    let keys_at = ENDS_AT + count * END_BYTES;
    let keys = extents(page, Some(REVISION_KEY_BYTES), 0, keys_at);
    let values = extents(page, None, ENDS_AT, keys_at + count * REVISION_KEY_BYTES);
    keys.zip(values).take(count)
}

/// The pairs of a leaf accepted by `belongs`, as far as the page has the layout of a leaf.
fn pairs(
    page: &[u8],
    belongs: impl Fn(&RevisionKey, &[u8]) -> bool,
) -> Vec<(RevisionKey, Vec<u8>)> {
    let mut kept: Vec<(RevisionKey, Vec<u8>)> = Vec::new();
    let mut free_from = layout(page).next().map_or(0, |(_, value)| value.start);
    for (key, Range { start, end }) in layout(page) {
        let Some(key) = page.get(key).and_then(<[u8]>::first_chunk) else {
            break;
        };
        let stored = page.get(start..end).filter(|_| start >= free_from);
        let ascends = kept.last().is_none_or(|(last, _)| last < key);
        if let Some(stored) = stored.filter(|stored| ascends && belongs(key, stored)) {
            kept.push((*key, stored.to_vec()));
            free_from = end;
        }
    }
    kept
}

/// Whether a record with a wrong checksum still contains its revision, which proves that it is a
/// record and belongs there.
fn is_in_its_place(key: &RevisionKey, stored: &[u8]) -> bool {
    const KEY: u32 = 1;
    const MOD_REVISION: u32 = 3;
    let mut rest = stored.get(RECORD_SUM_BYTES..).unwrap_or_default();
    while let Ok((field, _)) = decode_key(&mut rest) {
        let Ok(number) = decode_varint(&mut rest) else {
            break;
        };
        match field {
            KEY => rest = rest.get(number as usize..).unwrap_or_default(),
            MOD_REVISION => return number as i64 == revision_of(key).main,
            _ => {}
        }
    }
    false
}

/// Builds a redb leaf with these pairs, which must fit.
fn leaf(pairs: &[(RevisionKey, Vec<u8>)], page_bytes: usize) -> Vec<u8> {
    let mut page = vec![LEAF, 0];
    page.extend_from_slice(&(pairs.len() as u16).to_le_bytes());
    let mut end = ENDS_AT + pairs.len() * (END_BYTES + REVISION_KEY_BYTES);
    for (_, stored) in pairs {
        end += stored.len();
        page.extend_from_slice(&(end as u32).to_le_bytes());
    }
    pairs
        .iter()
        .for_each(|(key, _)| page.extend_from_slice(key));
    pairs
        .iter()
        .for_each(|(_, stored)| page.extend_from_slice(stored));
    page.resize(page_bytes, 0);
    page
}
