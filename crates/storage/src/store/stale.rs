//! Tells a corrupt leaf of records from a stale one (ADR 17).
//!
//! A dropped write leaves what the block had before, often a leaf of records. redb panics if it
//! gets that in place of another page.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::StoreError;
use super::pages::{PageContent, Pages, catalog, parse};
use super::schema::REVISION_KEY_BYTES;
use etcd_base::disk::DiskFile;

/// True unless the last commit shows that a salvaged leaf may belong at `block`. Without the
/// header, nothing does.
pub(super) fn is_stale(file: Arc<dyn DiskFile>, block: u64, leaf: &[u8]) -> bool {
    let pages = Pages::new(file, Path::new(""));
    !matches!(
        pages.and_then(|pages| may_belong(&pages, block, leaf)),
        Ok(true)
    )
}

fn may_belong(pages: &Pages, block: u64, leaf: &[u8]) -> Result<bool, StoreError> {
    let leaf = parse(
        &Bytes::copy_from_slice(leaf),
        (Some(REVISION_KEY_BYTES), None),
    );
    let (Some(commit), Some((PageContent::Leaf(pairs), _))) = (pages.last_commit()?, leaf) else {
        return Ok(false);
    };
    let tables = pages.pairs(commit.data, &mut Vec::new())?.and_then(catalog);
    if let Some(records) = tables.and_then(|mut it| it.remove(&b"records"[..]))
        && let Some((first, last)) = pairs.first().zip(pairs.last())
        && pages.leads_to(records, &first.0, block)?
        && pages.leads_to(records, &last.0, block)?
    {
        return Ok(true);
    }
    // A snapshot may still read a leaf that a repair has replaced.
    pages.may_be_retained(commit, block)
}
