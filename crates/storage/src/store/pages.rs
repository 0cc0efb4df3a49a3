//! Reads redb's trees (file format 3) without redb, which cannot skip a page.
//!
//! Each pointer has the checksum of its page, from the header down. A page that matches is
//! therefore exactly what that commit has written, whatever the block checksums say, and a stale
//! page never matches.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::StoreError;
use super::blocks::{Header, logical_blocks, read_header, read_unverified};
use super::branch::{BRANCH, REGION_BITS, blocks_of};
use super::page_layout::{LEAF, extents, leaf_content, page_header, u32_at};
use etcd_base::disk::{BLOCK_BYTES, DiskFile};

/// The sizes of a tree's keys and values, if they are fixed.
pub(super) type Widths = (Option<usize>, Option<usize>);
pub(super) type LeafEntry = (Bytes, Bytes);
/// The tables of a commit, by name.
pub(super) type Catalog = BTreeMap<Bytes, Tree>;

/// A pointer to a page.
#[derive(Clone, Copy)]
pub(super) struct Page {
    /// The number of its first block.
    pub(super) first: u64,
    pub(super) blocks: u64,
    /// `None` if its parent is lost.
    pub(super) checksum: Option<u128>,
}

#[derive(Clone, Copy)]
pub(super) struct Tree {
    pub(super) root: Option<Page>,
    /// Number of pairs.
    pub(super) length: u64,
    pub(super) widths: Widths,
}

pub(super) enum PageContent {
    Leaf(Vec<LeafEntry>),
    /// The children, and the keys that separate them.
    Branch(Vec<Page>, Vec<Bytes>),
    /// The content does not match the checksum.
    Lost {
        content: Bytes,
        is_corrupt: bool,
    },
}

/// The keys above the first one, up to and including the second. `None`: no bound.
pub(super) type KeyRange = (Option<Bytes>, Option<Bytes>);

/// The last commit, according to the header.
#[derive(Clone, Copy)]
pub(super) struct Commit {
    /// The trees that hold the catalog of our tables, and that of redb's.
    pub(super) data: Tree,
    pub(super) system: Tree,
    id: u64,
}

impl Commit {
    pub(super) fn of(header: &Header) -> Option<Self> {
        // Commits have two phases, so the primary slot is always complete.
        let slot = &header[64 + 128 * usize::from(header[9] & 1)..];
        let tree = |has_root: u8, at: usize| {
            Some(Tree {
                root: root(slot, at).filter(|_| has_root != 0),
                length: u64_at(slot, at + 24)?,
                widths: (None, None),
            })
        };
        Some(Self {
            data: tree(slot[1], 8)?,
            system: tree(slot[2], 40)?,
            id: u64_at(slot, 104)?,
        })
    }
}

/// A database file. The pages that are read must not change meanwhile.
pub(super) struct Pages {
    file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) blocks: u64,
    /// The first corruption that a read has met.
    pub(super) corruption: OnceLock<StoreError>,
}

impl Pages {
    pub(super) fn new(file: Arc<dyn DiskFile>, path: &Path) -> Result<Self, StoreError> {
        let bytes = file.size().map_err(|error| StoreError::io(path, error))?;
        Ok(Self {
            file,
            path: path.to_owned(),
            blocks: logical_blocks(bytes),
            corruption: OnceLock::new(),
        })
    }

    pub(super) fn corrupt(&self, reason: &str) -> StoreError {
        StoreError::corrupt(&self.path, None, reason)
    }

    /// `None` if the header is lost.
    pub(super) fn last_commit(&self) -> Result<Option<Commit>, StoreError> {
        let header = match read_header(&*self.file).map_err(|it| StoreError::io(&self.path, it)) {
            Err(StoreError::Damaged { .. }) => return Ok(None),
            header => header?,
        };
        Ok(Commit::of(&header))
    }

    /// The content of blocks that are in use, and whether they match their block checksums.
    pub(super) fn read(&self, first: u64, blocks: u64) -> Result<(Bytes, bool), StoreError> {
        self.read_blocks(first, blocks, true)
    }

    /// Like [`Pages::read`], for a block that may never have been written.
    pub(super) fn read_any(&self, block: u64) -> Result<(Bytes, bool), StoreError> {
        self.read_blocks(block, 1, false)
    }

    fn read_blocks(
        &self,
        first: u64,
        blocks: u64,
        is_used: bool,
    ) -> Result<(Bytes, bool), StoreError> {
        if first + blocks > self.blocks {
            let _ = self
                .corruption
                .set(self.corrupt("the rest of the file is missing"));
            return Ok((Bytes::new(), false));
        }
        let mut content = vec![0; blocks as usize * BLOCK_BYTES];
        let corrupt = read_unverified(&*self.file, first, is_used, &mut content);
        let corrupt = corrupt.map_err(|error| StoreError::io(&self.path, error))?;
        let is_intact = corrupt.is_none();
        if let Some(error) = corrupt {
            let _ = self.corruption.set(StoreError::io(&self.path, error));
        }
        Ok((content.into(), is_intact))
    }

    pub(super) fn node(&self, page: Page, widths: Widths) -> Result<PageContent, StoreError> {
        let (content, is_intact) = self.read(page.first, page.blocks)?;
        let matches = |(_, end): &(PageContent, usize)| {
            page.checksum.map_or(is_intact, |checksum| {
                checksum == XxHash3_128::oneshot(&content[..*end])
            })
        };
        Ok(match parse(&content, widths).filter(matches) {
            Some((node, _)) => node,
            None => PageContent::Lost {
                content,
                is_corrupt: !is_intact,
            },
        })
    }

    /// Calls `visit` with each page of a tree, the leaves in the order of their keys.
    pub(super) fn walk(
        &self,
        tree: Tree,
        mut visit: impl FnMut(Page, PageContent, KeyRange),
    ) -> Result<(), StoreError> {
        let mut stack = Vec::from_iter(tree.root.map(|root| (root, KeyRange::default())));
        while let Some((page, range)) = stack.pop() {
            let node = self.node(page, tree.widths)?;
            if let PageContent::Branch(children, keys) = &node {
                for (at, child) in children.iter().enumerate().rev() {
                    let after = at.checked_sub(1).map(|at| &keys[at]).or(range.0.as_ref());
                    let up_to = keys.get(at).or(range.1.as_ref());
                    stack.push((*child, (after.cloned(), up_to.cloned())));
                }
            }
            visit(page, node, range);
        }
        Ok(())
    }

    /// The content of a small tree; `None` if a page is lost. Adds its pages to `reached`.
    pub(super) fn pairs(
        &self,
        tree: Tree,
        reached: &mut Vec<Page>,
    ) -> Result<Option<Vec<LeafEntry>>, StoreError> {
        let (mut all, mut is_complete) = (Vec::new(), true);
        self.walk(tree, |page, node, _| {
            reached.push(page);
            match node {
                PageContent::Leaf(pairs) => all.extend(pairs),
                PageContent::Branch(..) => {}
                PageContent::Lost { .. } => is_complete = false,
            }
        })?;
        Ok(is_complete.then_some(all))
    }

    /// The highest key of a tree, unless a page on the way is lost.
    pub(super) fn last_key(&self, tree: Tree) -> Result<Option<Bytes>, StoreError> {
        let mut next = tree.root;
        while let Some(page) = next {
            next = match self.node(page, tree.widths)? {
                PageContent::Leaf(mut pairs) => return Ok(pairs.pop().map(|(key, _)| key)),
                PageContent::Branch(mut children, _) => children.pop(),
                PageContent::Lost { .. } => None,
            };
        }
        Ok(None)
    }

    /// Whether a search for `key` ends in a leaf that begins at `block`, whose own content need not
    /// be intact.
    pub(super) fn leads_to(&self, tree: Tree, key: &[u8], block: u64) -> Result<bool, StoreError> {
        let (mut next, mut sibling) = (tree.root, None);
        while let Some(page) = next.filter(|it| it.first != block) {
            let PageContent::Branch(children, keys) = self.node(page, tree.widths)? else {
                return Ok(false);
            };
            let at = keys.partition_point(|it| it[..] < *key);
            (next, sibling) = (Some(children[at]), Some(children[usize::from(at == 0)]));
        }
        // All leaves have the same depth, and a root is a leaf only if it has all pairs.
        if let Some(sibling) = sibling {
            return Ok(!matches!(
                self.node(sibling, tree.widths)?,
                PageContent::Branch(..)
            ));
        }
        let (content, _) = self.read(block, 1)?;
        let count = u32_at(&content, 0).map(|it| (it >> 16) as u64);
        Ok(next.is_some() && count == Some(tree.length))
    }

    /// Whether a page of an earlier commit begins at `block`, and stays allocated for its readers.
    /// Also true if the list of these is lost in another block, which a running member may have
    /// reused meanwhile.
    pub(super) fn may_be_retained(&self, commit: Commit, block: u64) -> Result<bool, StoreError> {
        let mut reached = Vec::new();
        let tables = self.pairs(commit.system, &mut reached)?.and_then(catalog);
        let lists = match tables.map(|mut it| it.remove(&b"data_pages_unreachable"[..])) {
            Some(Some(tree)) => self.pairs(tree, &mut reached)?,
            Some(None) => Some(Vec::new()),
            None => None,
        };
        let Some(lists) = lists else {
            return Ok(reached.iter().all(|it| it.first != block));
        };
        let lists = lists.iter().filter_map(|(_, list)| page_list(list));
        Ok(lists.flatten().any(|it| it.first == block))
    }

    /// Which blocks belong to a commit's data, but not to the `reached` pages: those below lost
    /// ones. Each commit stores the state of the allocator, which tells them from stale pages.
    /// `None` if that is lost as well.
    pub(super) fn orphans(
        &self,
        commit: Commit,
        mut reached: Vec<Page>,
    ) -> Result<Option<Vec<bool>>, StoreError> {
        const REGION: u8 = 3;
        const COMMIT_ID: u8 = 5;
        let Some(tables) = self.pairs(commit.system, &mut reached)?.and_then(catalog) else {
            return Ok(None);
        };
        let (mut used, mut id) = (vec![false; self.blocks as usize], None);
        for (name, tree) in tables {
            let Some(pairs) = self.pairs(tree, &mut reached)? else {
                return Ok(None);
            };
            for (key, value) in pairs {
                let read = match (&*name, key.first()) {
                    (b"allocator_state", Some(&REGION)) => mark_allocated(&key, &value, &mut used),
                    (b"allocator_state", Some(&COMMIT_ID)) => {
                        id = u64_at(&value, 0);
                        Some(())
                    }
                    // Pages of earlier commits, which stay allocated for their readers.
                    (b"data_pages_unreachable" | b"system_pages_unreachable", _) => {
                        page_list(&value).map(|pages| reached.extend(pages))
                    }
                    _ => Some(()),
                };
                if read.is_none() {
                    return Ok(None);
                }
            }
        }
        for page in reached {
            mark(&mut used, page.first, page.blocks, false);
        }
        Ok((id == Some(commit.id)).then_some(used))
    }
}

fn mark(used: &mut [bool], first: u64, blocks: u64, is_used: bool) {
    let clamp = |block: u64| used.len().min(block as usize);
    let range = clamp(first)..clamp(first + blocks);
    used[range].fill(is_used);
}

/// Reads the buddy allocator of a region. It has a tree of bitmaps for each order of pages, whose
/// last level has 0 for a free page.
fn mark_allocated(key: &[u8], state: &[u8], used: &mut [bool]) -> Option<()> {
    let first = (u32_at(key, 1)? as u64) << REGION_BITS;
    let orders = usize::from(*state.first()?) + 1;
    mark(used, first, u32_at(state, 4)? as u64, true);
    let mut start = 8 + 4 * orders;
    for order in 0..orders {
        let end = u32_at(state, 8 + 4 * order)?;
        let levels = state.get(start..end)?;
        let bitmap = levels.get(
            match u32_at(levels, 0)? {
                0 | 1 => 8,
                height => u32_at(levels, 4 * (height - 1))?,
            }..,
        )?;
        let blocks = 1_u64.checked_shl(order as u32)?;
        for page in 0..u32_at(bitmap, 0)? {
            if *bitmap.get(4 + page / 8)? & (1 << (page % 8)) == 0 {
                mark(used, first + page as u64 * blocks, blocks, false);
            }
        }
        start = end;
    }
    Some(())
}

fn page_list(list: &[u8]) -> Option<Vec<Page>> {
    let count = usize::from(u16::from_le_bytes(*list.first_chunk()?));
    (0..count)
        .map(|at| page_at(list, 2 + 8 * at, None))
        .collect()
}

/// Decodes the definitions of tables.
pub(super) fn catalog(pairs: Vec<LeafEntry>) -> Option<Catalog> {
    let tree = |it: &[u8]| {
        let width = |at: usize| Some(u32_at(it, at + 1).filter(|_| it[at] != 0));
        it.get(51)?;
        Some(Tree {
            root: root(it, 10).filter(|_| it[9] != 0),
            length: u64_at(it, 1)?,
            widths: (width(42)?, width(47)?),
        })
    };
    let tables = pairs.into_iter();
    tables.map(|(name, it)| Some((name, tree(&it)?))).collect()
}

/// Decodes a page, and returns the length that its checksum covers.
pub(super) fn parse(
    page: &Bytes,
    (key_width, value_width): Widths,
) -> Option<(PageContent, usize)> {
    let (kind, count) = page_header(page)?;
    let ends_bytes = |width: Option<usize>| if width.is_none() { 4 * count } else { 0 };
    let parts = |width, ends_at, mut end| {
        let mut parts = Vec::new();
        for extent in extents(page, width, ends_at, end).take(count) {
            end = extent.end;
            parts.push(page.slice_ref(page.get(extent)?));
        }
        (parts.len() == count).then_some((parts, end))
    };
    match kind {
        LEAF if count > 0 => {
            let value_ends_at = 4 + ends_bytes(key_width);
            let (keys, end) = parts(key_width, 4, value_ends_at + ends_bytes(value_width))?;
            let (values, _) = parts(value_width, value_ends_at, end)?;
            let end = leaf_content(page, (key_width, value_width))?.len();
            Some((
                PageContent::Leaf(keys.into_iter().zip(values).collect()),
                end,
            ))
        }
        BRANCH if count > 0 => {
            let ends_at = 8 + 24 * (count + 1);
            let (keys, end) = parts(key_width, ends_at, ends_at + ends_bytes(key_width))?;
            let children = (0..=count)
                .map(|at| child(page, at))
                .collect::<Option<_>>()?;
            Some((PageContent::Branch(children, keys), end))
        }
        _ => None,
    }
}

/// A child of a branch. The header is followed by the checksums of all children, then by their page
/// numbers.
pub(super) fn child(branch: &[u8], at: usize) -> Option<Page> {
    let (_, keys) = page_header(branch)?;
    let checksum = u128_at(branch, 8 + 16 * at)?;
    page_at(branch, 8 + 16 * (keys + 1) + 8 * at, Some(checksum))
}

fn root(bytes: &[u8], at: usize) -> Option<Page> {
    page_at(bytes, at, Some(u128_at(bytes, at + 8)?))
}

fn page_at(bytes: &[u8], at: usize, checksum: Option<u128>) -> Option<Page> {
    let blocks = blocks_of(u64_at(bytes, at)?);
    Some(Page {
        first: blocks.start,
        blocks: blocks.end - blocks.start,
        checksum,
    })
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u128_at(bytes: &[u8], at: usize) -> Option<u128> {
    Some(u128::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
