//! Verifies the last commit of a database before redb trusts it.

use std::path::Path;
use std::sync::Arc;

use twox_hash::XxHash3_128;

use super::StoreError;
use super::blocks::{read_header, read_raw};
use super::page_layout::leaf_content;
use super::pages::{Page, PageContent, Pages, Tree, catalog};
use etcd_base::disk::{BLOCK_BYTES, DiskFile};

/// The offset of the flags in redb's header, and the flag that is set while redb has the file open.
const FLAGS_AT: usize = 9;
const RECOVERY_REQUIRED: u8 = 2;
/// Leaves are read in runs of about 256 KiB, which stay in the CPU cache until they are hashed.
const RUN_BLOCKS: u64 = 64;

/// Fails if a file that was not closed has pages of several commits, as a copy of a running
/// member's may. Each of its blocks matches its checksum, but redb would return wrong rows or
/// panic. Corrupt blocks are left to the reads that meet them.
pub(super) fn require_one_commit(file: Arc<dyn DiskFile>, path: &Path) -> Result<(), StoreError> {
    let pages = Pages::new(file.clone(), path)?;
    let Some(commit) = pages.last_commit()? else {
        return Ok(());
    };
    let header = read_header(&*file).map_err(|error| StoreError::io(&pages.path, error))?;
    if header[FLAGS_AT] & RECOVERY_REQUIRED == 0 {
        return Ok(());
    }
    let catalogs = [commit.data, commit.system];
    verify(&*file, &pages, &catalogs)?;
    let mut trees = Vec::new();
    for tree in catalogs {
        let tables = pages.pairs(tree, &mut Vec::new())?.and_then(catalog);
        trees.extend(tables.unwrap_or_default().into_values());
    }
    verify(&*file, &pages, &trees)
}

/// Reads the branches of all trees, and then their leaves in one pass over the file.
fn verify(file: &dyn DiskFile, pages: &Pages, trees: &[Tree]) -> Result<(), StoreError> {
    let mut leaves = Vec::new();
    for tree in trees {
        leaves.extend(
            verify_branches(pages, tree)?
                .into_iter()
                .map(|page| (page, tree)),
        );
    }
    // Pages beyond the end count as corrupt blocks.
    leaves.retain(|(page, _)| page.first + page.blocks <= pages.blocks);
    leaves.sort_unstable_by_key(|(page, _)| page.first);
    let mut buffer = Vec::new();
    for run in leaves.chunk_by(|(a, _), (b, _)| a.first / RUN_BLOCKS == b.first / RUN_BLOCKS) {
        let (first, last) = (run[0].0.first, run[run.len() - 1].0);
        let offset = |block: u64| (block - first) as usize * BLOCK_BYTES;
        buffer.resize(offset(last.first + last.blocks), 0);
        let is_read = read_raw(file, first, &mut buffer).unwrap_or(false);
        for (page, tree) in run {
            let content = buffer.get(offset(page.first)..offset(page.first + page.blocks));
            let content = content
                .filter(|_| is_read)
                .and_then(|it| leaf_content(it, tree.widths));
            // After a mismatch or a read error, the block checksums tell corruption from a stale
            // page.
            if content.is_none_or(|it| Some(XxHash3_128::oneshot(it)) != page.checksum) {
                verify_page(pages, *page, tree)?;
            }
        }
    }
    Ok(())
}

/// Returns the leaves that remain to be verified.
fn verify_branches(pages: &Pages, tree: &Tree) -> Result<Vec<Page>, StoreError> {
    let mut level = Vec::from_iter(tree.root);
    while !level.is_empty() {
        level.sort_unstable_by_key(|page| page.first);
        let mut rest = std::mem::take(&mut level).into_iter();
        while let Some(page) = rest.next() {
            match verify_page(pages, page, tree)? {
                PageContent::Branch(children, _) => level.extend(children),
                // All leaves have the same depth.
                PageContent::Leaf(_) => return Ok(rest.collect()),
                PageContent::Lost { .. } => {}
            }
        }
    }
    Ok(level)
}

fn verify_page(pages: &Pages, page: Page, tree: &Tree) -> Result<PageContent, StoreError> {
    match pages.node(page, tree.widths)? {
        PageContent::Lost {
            is_corrupt: false, ..
        } => Err(pages.corrupt(
            "it has pages of several checkpoints, like a copy of a running member's database",
        )),
        node => Ok(node),
    }
}
