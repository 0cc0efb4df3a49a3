//! Verifies a database that is in use, in steps (ADR 43).
//!
//! [`BlockScrub`] compares the disk with the page cache, which hides corruption for as long as it
//! has a block. It does not know which blocks are in use, so it only rewrites what it can.
//! [`TreeScrub`] then reads everything that is in use, and finds what is lost.

use std::path::PathBuf;
use std::sync::Arc;

use super::blocks::{GROUP_BLOCKS, check_group, group_offset};
use super::database::Database;
use super::loaded::bucket_rows;
use super::paths::DatabasePaths;
use super::schema::RevisionKey;
use super::{Frozen, Store, StoreError};
use etcd_base::disk::{Access, BLOCK_BYTES, DiskFile, Overlay};

/// Amount of data that a step of a [`TreeScrub`] reads.
const STEP_BYTES: u64 = if cfg!(test) { 2_000 } else { 512 << 10 };
/// Every page is read once, so only branches are worth caching.
const CACHE_BYTES: usize = 1 << 20;
/// A block of checksums and the blocks that it covers.
const GROUP_BYTES: usize = (1 + GROUP_BLOCKS) * BLOCK_BYTES;

/// See the module documentation.
pub struct BlockScrub {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    next_group: usize,
}

impl BlockScrub {
    pub(super) fn new(paths: &DatabasePaths) -> Result<Self, StoreError> {
        Ok(Self {
            file: paths.open_unlocked(Access::Write)?,
            path: paths.path(),
            next_group: 0,
        })
    }

    /// Reads the next 4 MiB from the disk. Returns whether they need [`BlockScrub::rewrite`], or `None` at the end.
    pub fn step(&mut self) -> Result<Option<bool>, StoreError> {
        let group = self.next_group;
        let stored = self.read(group, GROUP_BYTES, true)?;
        if stored.is_empty() {
            return Ok(None);
        }
        self.next_group += 1;
        // Zeros in place of both checksums and blocks look like unused space.
        let has_same_sums = stored.starts_with(&self.read(group, BLOCK_BYTES, false)?);
        Ok(Some(
            !has_same_sums || check_group(group, &stored).contains(&false),
        ))
    }

    /// Rewrites the blocks of the last step that are intact in the page cache but differ on the disk. Returns their number. The
    /// store is borrowed so that nothing else writes meanwhile.
    pub fn rewrite(&self, _: &mut Store) -> Result<usize, StoreError> {
        let group = self.next_group.saturating_sub(1);
        let stored = self.read(group, GROUP_BYTES, true)?;
        let cached = self.read(group, GROUP_BYTES, false)?;
        let blocks = cached.chunks(BLOCK_BYTES).zip(stored.chunks(BLOCK_BYTES));
        let offsets = (group_offset(group)..).step_by(BLOCK_BYTES);
        let failed = |error| StoreError::io(&self.path, error);
        let mut rewritten = 0;
        for ((offset, is_intact), (cached, stored)) in
            offsets.zip(check_group(group, &cached)).zip(blocks)
        {
            if is_intact && cached != stored {
                self.file.write_at(cached, offset).map_err(failed)?;
                rewritten += 1;
            }
        }
        if rewritten > 0 {
            self.file.sync_data().map_err(failed)?;
        }
        Ok(rewritten)
    }

    fn read(&self, group: usize, bytes: usize, is_uncached: bool) -> Result<Vec<u8>, StoreError> {
        let mut content = vec![0; bytes];
        let read = if is_uncached {
            self.file.read_uncached(&mut content, group_offset(group))
        } else {
            self.file.read_at(&mut content, group_offset(group))
        };
        content.truncate(read.map_err(|error| StoreError::io(&self.path, error))?);
        Ok(content)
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
        let database = Database::open(Box::new(file), paths, CACHE_BYTES)?;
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
        let (mut next, mut bytes) = (None, 0);
        frozen.tables().scan(database, self.next, &mut |stored| {
            if bytes >= STEP_BYTES {
                next = Some(stored.key);
                return Ok(false);
            }
            bytes += (stored.row.len() + stored.stored_record.map_or(0, <[u8]>::len)) as u64;
            Ok(true)
        })?;
        self.bytes += bytes;
        match next {
            Some(next) => self.next = next,
            None => drop(bucket_rows(database, frozen.bucket_table())?),
        }
        Ok(next.is_none())
    }
}
