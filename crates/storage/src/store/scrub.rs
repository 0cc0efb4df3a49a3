//! Verifies a database that is in use, in steps (ADR 43).
//!
//! [`BlockScrub`] compares the disk with the page cache, which hides corruption for as long as it
//! has a block. It does not know which blocks are in use, so it only rewrites what it can,
//! and reports blocks that the disk cannot read.
//! [`TreeScrub`] then reads everything that is in use, and finds what is lost.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::blocks::{GROUP_BLOCKS, check_group, group_offset, is_intact_head};
use super::database::Database;
use super::loaded::bucket_rows;
use super::paths::DatabasePaths;
use super::schema::RevisionKey;
use super::{Frozen, StoreError};
use etcd_base::disk::{Access, BLOCK_BYTES, DiskFile, Overlay, Unreadable, read_around};

/// Every page is read once, so only branches are worth caching.
const CACHE_BYTES: usize = 1 << 20;
/// A block of checksums and the blocks that it covers.
const GROUP_BYTES: usize = (1 + GROUP_BLOCKS) * BLOCK_BYTES;

/// See the module documentation.
pub struct BlockScrub {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    /// The head is the first part, and each group is another.
    next_part: usize,
    /// Offsets of corrupt blocks that a [`TreeScrub`] may not meet, and why they are.
    corrupt: Mutex<BTreeMap<u64, &'static str>>,
}

impl BlockScrub {
    pub(super) fn new(paths: &DatabasePaths) -> Result<Self, StoreError> {
        Ok(Self {
            file: paths.open_unlocked(Access::Write)?,
            path: paths.path(),
            next_part: 0,
            corrupt: Mutex::default(),
        })
    }

    /// Reads the next 4 MiB from the disk. Returns whether they need [`BlockScrub::rewrite`], or
    /// `None` at the end.
    pub fn step(&mut self) -> Result<Option<bool>, StoreError> {
        let part = self.next_part;
        let (stored, unreadable) = self.read(part, GROUP_BYTES, true)?;
        if stored.is_empty() {
            return Ok(None);
        }
        self.next_part += 1;
        let reasons = unreadable.iter().map(|at| (*at, Unreadable::REASON));
        self.corrupt.get_mut().extend(reasons);
        // Zeros in place of both checksums and blocks look like unused space.
        let has_same_sums = stored.starts_with(&self.read(part, BLOCK_BYTES, false)?.0);
        Ok(Some(
            !has_same_sums || !unreadable.is_empty() || check(part, &stored).contains(&false),
        ))
    }

    /// Nothing else may write meanwhile.
    pub(super) fn rewrite_step(&self) -> Result<usize, StoreError> {
        let part = self.next_part.saturating_sub(1);
        let (stored, unreadable) = self.read(part, GROUP_BYTES, true)?;
        let (cached, missing) = self.read(part, GROUP_BYTES, false)?;
        let (start, intact) = (offset_of(part), check(part, &cached));
        // Without its checksums, nothing is known about a group.
        if missing.contains(&start) {
            return Ok(0);
        }
        let mut corrupt = self.corrupt.lock();
        corrupt.retain(|at, _| *at < start || unreadable.contains(at));
        if part > 0 && intact.first() == Some(&false) {
            corrupt.insert(start, "a sector of checksums is corrupted");
        }
        let blocks = cached.chunks(BLOCK_BYTES).zip(stored.chunks(BLOCK_BYTES));
        let offsets = (start..).step_by(BLOCK_BYTES);
        let failed = |error| StoreError::io(&self.path, error);
        let mut rewritten = 0;
        for ((offset, is_intact), (cached, stored)) in offsets.zip(intact).zip(blocks) {
            let is_needed = cached != stored || unreadable.contains(&offset);
            if is_needed && is_intact && !missing.contains(&offset) {
                self.file.write_at(cached, offset).map_err(failed)?;
                corrupt.remove(&offset);
                rewritten += 1;
            }
        }
        if rewritten > 0 {
            self.file.sync_data().map_err(failed)?;
        }
        Ok(rewritten)
    }

    /// The first block so far that is unreadable or has corrupt checksums, and was not rewritten.
    /// It need not be in use.
    pub fn corruption(&self) -> Option<StoreError> {
        let corrupt = self.corrupt.lock();
        let (offset, reason) = corrupt.first_key_value()?;
        Some(StoreError::corrupt(&self.path, Some(*offset), *reason))
    }

    /// Whether the disk has failed to read a block that was not rewritten.
    pub fn has_unreadable_blocks(&self) -> bool {
        let corrupt = self.corrupt.lock();
        corrupt.values().any(|reason| *reason == Unreadable::REASON)
    }

    /// The start of a part, and the offsets of its unreadable blocks.
    fn read(
        &self,
        part: usize,
        bytes: usize,
        is_uncached: bool,
    ) -> Result<(Vec<u8>, Vec<u64>), StoreError> {
        let mut content = vec![0; if part == 0 { BLOCK_BYTES } else { bytes }];
        let read = read_around(&mut content, offset_of(part), |buffer, at| {
            if is_uncached {
                self.file.read_uncached(buffer, at)
            } else {
                self.file.read_at(buffer, at)
            }
        });
        let (read, unreadable) = read.map_err(|error| StoreError::io(&self.path, error))?;
        content.truncate(read);
        Ok((content, unreadable))
    }
}

fn offset_of(part: usize) -> u64 {
    part.checked_sub(1).map_or(0, group_offset)
}

/// Whether each block of a part is intact.
fn check(part: usize, content: &[u8]) -> Vec<bool> {
    match part.checked_sub(1) {
        None => vec![is_intact_head(content)],
        Some(group) => check_group(group, content),
    }
}

/// A checkpoint, read through a database engine of its own: redb is unusable after it has read a
/// corrupt page.
///
/// Like [`Frozen`], it should not be kept for long.
pub struct ScrubView {
    frozen: Frozen,
    /// Keeps the store from reusing the pages.
    _pinned: Frozen,
}

impl ScrubView {
    /// `pinned` must be the last commit.
    pub(super) fn new(paths: &DatabasePaths, pinned: Frozen) -> Result<Self, StoreError> {
        let file = Overlay::new(paths.open_unlocked(Access::Read)?);
        let file = file.map_err(|error| StoreError::io(&paths.path(), error))?;
        let mut database = Database::open(Box::new(file), paths, CACHE_BYTES)?;
        database.records.reads_padding = true;
        Ok(Self {
            frozen: Frozen::new(Arc::new(database))?,
            _pinned: pinned,
        })
    }
}

impl Drop for ScrubView {
    fn drop(&mut self) {
        self.frozen.database().detach();
    }
}

/// See the module documentation. Corrupt records are reported to [`Corruption`](super::Corruption),
/// as by any read.
#[derive(Clone, Copy, Default)]
pub struct TreeScrub {
    next: RevisionKey,
    /// How much has been verified.
    pub bytes: u64,
}

impl TreeScrub {
    /// Verifies the next part, in any view of the same store. Returns whether that was the last.
    pub fn step(&mut self, view: &ScrubView) -> Result<bool, StoreError> {
        let (frozen, database) = (&view.frozen, view.frozen.database());
        let (tables, bytes_max) = (frozen.tables(), database.steps.read_bytes);
        let next = tables.scan(database, self.next, bytes_max, &mut |stored| {
            self.bytes += (stored.row.len() + stored.stored_record.map_or(0, <[u8]>::len)) as u64;
            Ok(())
        })?;
        match next {
            Some(next) => self.next = next,
            None => drop(bucket_rows(database, frozen.bucket_table())?),
        }
        Ok(next.is_none())
    }
}
