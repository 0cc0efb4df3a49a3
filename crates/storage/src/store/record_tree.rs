//! Reads records from the file without redb (ADR 63).
//!
//! For each page that it has not cached, redb allocates, zeroes and evicts a buffer, and takes over
//! a hundred locks. Here, only branches and leaves with many records are cached. Other leaves pass
//! through one buffer, and adjacent ones are read together.
//!
//! This module only finds intact records: their blocks and they themselves match their checksums.
//! It draws no conclusion from anything else. The caller then asks redb, whose read reports and
//! salvages corruption.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use hashbrown::HashMap;
use parking_lot::Mutex;
use redb::{ReadTransaction, TableHandle};

use super::blocks::BlockFile;
use super::branch::BRANCH;
use super::page_layout::{LEAF, page_header, u32_at};
use super::pages::{Commit, Page, PageContent, catalog, child, parse};
use super::schema::{RECORDS, REVISION_KEY_BYTES, RevisionKey, decode_record, revision_key};
use etcd_base::disk::BLOCK_BYTES;
use etcd_base::types::Revision;

/// Adjacent leaves are read together up to this size, which stays in the CPU's cache.
const RUN_BLOCKS_MAX: u64 = 32;
/// Up to half of a page is padding. In a larger page, skipping that is worth a second read.
const WHOLE_PAGE_BLOCKS_MAX: u64 = 4;
/// A leaf with this many records is cached, because a read of one would mostly be for the others.
const CACHED_LEAF_RECORDS_MIN: usize = 4;
/// A cache that has been full takes one of this many leaves.
const OFFERS_PER_INSERTION: usize = 7;
/// A tree of this height would be larger than any disk.
const HEIGHT_MAX: usize = 16;

pub(super) struct RecordTree {
    /// redb owns the file, so that closing the database releases its lock.
    file: Weak<BlockFile>,
    /// The last root that was looked up, with the checksum of the catalog that names it.
    root: Mutex<Option<(u128, Root)>>,
    branches: PageCache,
    leaves: PageCache,
    /// Whether the padding of large leaves is verified too, as a scrub must do.
    pub(super) reads_padding: bool,
}

/// Pages by their checksums, so a commit invalidates none.
struct PageCache {
    pages: Mutex<HashMap<u128, Bytes>>,
    pages_max: usize,
    offers: AtomicUsize,
}

impl PageCache {
    fn new(bytes_max: usize) -> Self {
        Self {
            pages: Mutex::default(),
            pages_max: bytes_max / BLOCK_BYTES,
            offers: AtomicUsize::new(0),
        }
    }

    fn get(&self, page: Page) -> Option<Bytes> {
        self.pages.lock().get(&page.checksum?).cloned()
    }

    /// Inserts a copy, but only sometimes once the cache has been full. If the pages in use do not
    /// fit, most copies would be evicted unread.
    fn offer(&self, page: Page, content: &[u8]) {
        let offers = self.offers.fetch_add(1, Ordering::Relaxed);
        if offers < self.pages_max || offers.is_multiple_of(OFFERS_PER_INSERTION) {
            self.insert(page, Bytes::copy_from_slice(content));
        }
    }

    fn insert(&self, page: Page, content: Bytes) {
        let Some(checksum) = page.checksum else {
            return;
        };
        let mut pages = self.pages.lock();
        if pages.len() >= self.pages_max {
            // Checksums are random, so this evicts a random quarter.
            pages.retain(|other, _| (other ^ checksum).rotate_right(checksum as u32) & 3 != 0);
        }
        pages.insert(checksum, content);
    }
}

#[derive(Clone, Copy)]
struct Root {
    page: Page,
    /// The number of branches above each leaf.
    height: usize,
}

impl RecordTree {
    pub(super) fn new(file: &Arc<BlockFile>, cache_bytes: usize) -> Self {
        Self {
            file: Arc::downgrade(file),
            root: Mutex::default(),
            branches: PageCache::new(cache_bytes),
            leaves: PageCache::new(cache_bytes),
            reads_padding: false,
        }
    }

    /// Calls `visit` with each revision in the given order, and with its encoded record if that
    /// was found.
    ///
    /// The records are those of the transaction's commit or a later one. redb reuses no page of
    /// these commits while the transaction exists.
    pub(super) fn read<E>(
        &self,
        _pin: &ReadTransaction,
        revisions: &[Revision],
        mut visit: impl FnMut(Revision, Option<&[u8]>) -> Result<(), E>,
    ) -> Result<(), E> {
        let file = self.file.upgrade();
        let leaves = file.as_ref().and_then(|file| self.locate(file, revisions));
        let Some((file, leaves)) = file.zip(leaves) else {
            return revisions.iter().try_for_each(|it| visit(*it, None));
        };
        // In any other order, leaves come up repeatedly, and should be found in the cache.
        let is_scan = revisions.is_sorted();
        let (mut revisions, mut buffer) = (revisions.iter(), Vec::new());
        let mut misses = Some(file.readahead.misses());
        let mut unread = &leaves[..];
        for (blocks, leaves) in runs(&leaves, is_scan) {
            // A prefetch costs a system call for each run, so it waits for the first miss.
            if misses
                .take_if(|it| *it != file.readahead.misses())
                .is_some()
            {
                runs(unread, is_scan).for_each(|(blocks, _)| file.prefetch(&blocks));
            }
            unread = &unread[leaves.len()..];
            let single = (bytes_of(&blocks) == BLOCK_BYTES).then_some(leaves[0]);
            let cached = single.and_then(|leaf| self.leaves.get(leaf));
            let content = cached.as_deref().or_else(|| {
                let skips_padding = is_large(&leaves[0]) && !self.reads_padding;
                let content = read_leaves(&file, &blocks, skips_padding, &mut buffer)?;
                let (_, records) = page_header(content)?;
                if let Some(leaf) = single.filter(|_| records >= CACHED_LEAF_RECORDS_MIN) {
                    self.leaves.offer(leaf, content);
                }
                Some(content)
            });
            for (leaf, &revision) in leaves.iter().zip(&mut revisions) {
                let start = bytes_of(&(blocks.start..leaf.first));
                let record = content.and_then(|it| record_in(it.get(start..)?, revision));
                visit(revision, record)?;
            }
        }
        Ok(())
    }

    /// The leaf in which each revision belongs.
    fn locate(&self, file: &BlockFile, revisions: &[Revision]) -> Option<Vec<Page>> {
        let root = self.root(file)?;
        // The branches above the previous leaf, with their first blocks.
        let mut path = vec![(u64::MAX, Bytes::new()); root.height];
        let leaf = |revision: &Revision| {
            let (key, mut page) = (revision_key(*revision), root.page);
            for (first, branch) in &mut path {
                if *first != page.first {
                    (*first, *branch) = (page.first, self.branch(file, page)?);
                }
                page = child_for(branch, &key)?;
            }
            Some(page)
        };
        revisions.iter().map(leaf).collect()
    }

    fn root(&self, file: &BlockFile) -> Option<Root> {
        let tables = Commit::of(&file.header()?)?.data;
        let checksum = tables.root?.checksum?;
        if let Some((_, root)) = self.root.lock().filter(|(of, _)| *of == checksum) {
            return Some(root);
        }
        // The four tables fit in one leaf.
        let (PageContent::Leaf(pairs), _) = parse(&read_page(file, tables.root?)?, tables.widths)?
        else {
            return None;
        };
        let page = catalog(pairs)?.get(RECORDS.name().as_bytes())?.root?;
        let mut leftmost = page;
        for height in 0..HEIGHT_MAX {
            let mut start = [0; BLOCK_BYTES];
            file.read_intact(leftmost.first, &mut start)?;
            if start[0] == LEAF {
                let root = Root { page, height };
                *self.root.lock() = Some((checksum, root));
                return Some(root);
            }
            leftmost = child(&start, 0)?;
        }
        None
    }

    fn branch(&self, file: &BlockFile, page: Page) -> Option<Bytes> {
        self.branches
            .get(page)
            .or_else(|| read_page(file, page).inspect(|it| self.branches.insert(page, it.clone())))
    }
}

fn bytes_of(blocks: &Range<u64>) -> usize {
    (blocks.end - blocks.start) as usize * BLOCK_BYTES
}

fn is_large(page: &Page) -> bool {
    page.blocks > WHOLE_PAGE_BLOCKS_MAX
}

/// Splits a list of leaves into the parts that one read covers, and returns the blocks of each.
fn runs(leaves: &[Page], is_scan: bool) -> impl Iterator<Item = (Range<u64>, &[Page])> {
    let end = |page: &Page| page.first + page.blocks;
    let continues = move |leaf: &Page, next: &Page| {
        let is_adjacent = end(leaf) == next.first && !next.first.is_multiple_of(RUN_BLOCKS_MAX);
        leaf.first == next.first || is_scan && is_adjacent && !is_large(leaf) && !is_large(next)
    };
    let runs = leaves.chunk_by(continues);
    runs.map(move |run| (run[0].first..end(&run[run.len() - 1]), run))
}

/// Reads a branch or the catalog, which are never large.
fn read_page(file: &BlockFile, page: Page) -> Option<Bytes> {
    let blocks = (!is_large(&page)).then_some(page.first..page.first + page.blocks)?;
    let mut content = vec![0; bytes_of(&blocks)];
    file.read_intact(page.first, &mut content)?;
    Some(content.into())
}

/// Reads adjacent small leaves, or one large leaf.
fn read_leaves<'a>(
    file: &BlockFile,
    blocks: &Range<u64>,
    skips_padding: bool,
    buffer: &'a mut Vec<u8>,
) -> Option<&'a [u8]> {
    let mut bytes = bytes_of(blocks);
    if skips_padding {
        let mut start = [0; BLOCK_BYTES];
        file.read_intact(blocks.start, &mut start)?;
        let (_, count) = page_header(&start)?;
        bytes = bytes.min(u32_at(&start, 4 * count)?.next_multiple_of(BLOCK_BYTES));
    }
    buffer.resize(buffer.len().max(bytes), 0);
    file.read_intact(blocks.start, &mut buffer[..bytes])?;
    Some(&buffer[..bytes])
}

/// The position of the first key that is not below `key`, among the `count` keys from `start` on.
fn search(page: &[u8], start: usize, count: usize, key: &RevisionKey) -> Option<usize> {
    let keys = page.get(start..)?.as_chunks().0.get(..count)?;
    Some(keys.partition_point(|it| u128::from_be_bytes(*it) < u128::from_be_bytes(*key)))
}

fn child_for(branch: &[u8], key: &RevisionKey) -> Option<Page> {
    let (_, count) = page_header(branch).filter(|(kind, _)| *kind == BRANCH)?;
    // The keys follow the header, and a checksum and a page number for each child.
    child(branch, search(branch, 8 + 24 * (count + 1), count, key)?)
}

fn record_in(leaf: &[u8], revision: Revision) -> Option<&[u8]> {
    let (_, count) = page_header(leaf).filter(|(kind, _)| *kind == LEAF)?;
    // The header is followed by the end of each value, the keys, and the values.
    let key_start = |at: usize| 4 + 4 * count + at * REVISION_KEY_BYTES;
    let value_end = |at: usize| u32_at(leaf, 4 + 4 * at);
    let key = revision_key(revision);
    let at = search(leaf, key_start(0), count, &key)?;
    if at == count || leaf[key_start(at)..key_start(at + 1)] != key {
        return None;
    }
    let start = at
        .checked_sub(1)
        .map_or(Some(key_start(count)), value_end)?;
    let stored = leaf.get(start..value_end(at)?);
    stored.filter(|stored| decode_record(&key, stored).is_some())
}
