//! A file of checksummed blocks underneath the database engine.
//!
//! redb trusts the pages it reads: it only verifies its own checksums during repair. A flipped bit
//! would cause a wrong result or a panic, or a corrupt free list might later cause used pages to be
//! overwritten. Here each block has a CRC32C of its content and number, which is verified on every
//! read from the file. redb therefore either reads what it has written, or gets an error that names
//! the offset.
//!
//! ```text
//! head (4 KiB: two copies of redb's header)  | group 0 | group 1 | …
//! group: one block of checksums, then 1016 blocks of data (about 4 MiB)
//! ```
//!
//! This is as crash-safe as redb alone:
//! - All commits here use redb's two-phase mode, so unsynced blocks after a crash are never part of
//!   the state named by the durable header, whether or not they match their checksums.
//! - Checksums are rewritten in place, in sectors of 512 bytes with a checksum each. A disk writes
//!   a sector either completely or not at all, and in both cases the checksums of unchanged blocks
//!   are intact.
//! - The header is also written in place, as redb does. It has two copies with sequence numbers,
//!   one of which survives an interrupted write or corruption.
//!
//! Corrupt pages in the table of records are repaired as far as possible (`salvage`); corruption
//! anywhere else is an error, and so is a block that the disk cannot read.
//!
//! While building a database that need not survive a crash, syncs only start writeback, so that the
//! next rows are prepared while the disk writes. A large transaction starts writeback as well, so
//! that its commit takes no longer than a small one's.
//!
//! Blocks that were never written cannot be read, so zeroed parts of the file are detected as well.
//! The head contains the minimum length of the file: it is updated before the file shrinks and
//! after it has grown, with a sync in between.
//!
//! Deliberately absent: locks. The caller has already locked it.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};

use super::read_back::ReadBack;
use super::readahead::Readahead;
use super::salvage::{keep_records, looks_intact};
use super::write_buffer::{BLOCK_BYTES, BUFFERED_BYTES_MAX, WriteBuffer};
use etcd_base::disk::{CachedRead, DiskFile, Unreadable, read_around, wait_for_disk};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// Number of checksums in a sector; the last slot is for the checksum of the sector itself.
const SECTOR_SUMS: usize = SECTOR_BYTES / 4 - 1;
/// Number of data blocks in a group, which is the number of checksums in a block.
pub(super) const GROUP_BLOCKS: usize = SECTOR_SUMS * (BLOCK_BYTES / SECTOR_BYTES);

/// Magic number of each copy of the head.
const HEAD_MAGIC: [u8; 8] = *b"etcdst\x00\x01";
/// Offsets of the copies, far enough apart that local corruption does not affect both.
const HEAD_COPIES: [usize; 2] = [0, BLOCK_BYTES / 2];
/// Offsets of the sequence number and of redb's bytes in a copy.
const HEAD_SEQUENCE_AT: usize = 8;
const HEAD_BLOCKS_AT: usize = 16;
const HEAD_CONTENT_AT: usize = 24;
/// Maximum number of redb's bytes in a copy. redb uses 320.
const HEAD_CONTENT_BYTES: usize = 480;

/// redb's header.
pub(super) type Header = [u8; HEAD_CONTENT_BYTES];

/// Whether the first block of a file has the magic number in either copy of the head.
pub(super) fn has_head(block: &[u8; BLOCK_BYTES]) -> bool {
    HEAD_COPIES
        .iter()
        .any(|at| block[*at..].starts_with(&HEAD_MAGIC))
}

/// Whether the second block of a file has checksums, which identify a file whose head is lost.
pub(super) fn has_sums(block: &[u8; BLOCK_BYTES]) -> bool {
    decode_sums(block).is_ok_and(|sums| sums.iter().any(|sum| *sum != 0))
}

/// Whether both copies of the head are intact.
pub(super) fn is_intact_head(block: &[u8]) -> bool {
    let copy = |at: &usize| {
        block
            .get(*at..at + SECTOR_BYTES)
            .and_then(Head::decode_copy)
    };
    HEAD_COPIES.iter().all(|at| copy(at).is_some())
}

/// The error for a corrupt block, wrapped in an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("damaged at offset {offset}: {reason}")]
pub(super) struct CorruptBlock {
    /// Offset of the corruption in the file.
    pub(super) offset: u64,
    pub(super) reason: &'static str,
}

fn corrupt(offset: u64, reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, CorruptBlock { offset, reason })
}

/// Disk I/O statistics of a database.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUse {
    pub bytes_written: u64,
    /// Time spent in the writes that a sync had to wait for.
    pub write: Duration,
    /// Time spent in syncs.
    pub sync: Duration,
}

impl DiskUse {
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            bytes_written: self.bytes_written - earlier.bytes_written,
            write: self.write - earlier.write,
            sync: self.sync - earlier.sync,
        }
    }
}

/// Disk I/O counters of the file.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    bytes_written: AtomicU64,
    write_nanoseconds: AtomicU64,
    sync_nanoseconds: AtomicU64,
}

impl Traffic {
    pub(super) fn so_far(&self) -> DiskUse {
        let duration = |sum: &AtomicU64| Duration::from_nanos(sum.load(Ordering::Relaxed));
        DiskUse {
            bytes_written: self.bytes_written.load(Ordering::Relaxed),
            write: duration(&self.write_nanoseconds),
            sync: duration(&self.sync_nanoseconds),
        }
    }
}

/// Adds the duration of `with` to a sum.
fn timed<R>(nanoseconds: &AtomicU64, with: impl FnOnce() -> R) -> R {
    let began = Instant::now();
    let result = with();
    nanoseconds.fetch_add(began.elapsed().as_nanos() as u64, Ordering::Relaxed);
    result
}

/// The file as seen by redb, without checksums.
pub(super) struct BlockFile {
    pub(super) file: Arc<dyn DiskFile>,
    head: RwLock<Head>,
    groups: RwLock<Vec<Arc<Mutex<Group>>>>,
    /// The groups whose checksums have changed since they were last written.
    dirty_groups: Mutex<BTreeSet<usize>>,
    /// Blocks that redb has written but the file does not have yet. They are written before the
    /// head is, and before a sync.
    buffered: RwLock<WriteBuffer>,
    /// What redb has written since the last sync.
    unsynced_bytes: AtomicU64,
    /// Whether that includes its header.
    is_committing: AtomicBool,
    pub(super) readahead: Arc<Readahead>,
    pub(super) read_back: Arc<ReadBack>,
    is_draft: Arc<AtomicBool>,
    is_detached: Arc<AtomicBool>,
    /// Set when a block does not match its checksum.
    pub(super) has_corruption: Arc<AtomicBool>,
    /// Whether a salvaged leaf does not belong at this data block of the file.
    pub(super) is_stale: fn(Arc<dyn DiskFile>, u64, &[u8]) -> bool,
    traffic: Arc<Traffic>,
}

/// redb's header with additional fields.
struct Head {
    /// Incremented with each write. It starts at the time of creation in microseconds, so that a
    /// stale sector with the header of an earlier file is never the newest copy.
    sequence: u64,
    /// Minimum number of data blocks in the file.
    blocks: u64,
    content: Header,
}

/// Checksums of the blocks in a group, once they are needed; 0 for blocks never written.
type Group = Option<Box<[u32; GROUP_BLOCKS]>>;

/// Blocks that are contiguous in the file.
struct Run {
    group: usize,
    /// Index of the first block within its group.
    first: usize,
    blocks: usize,
    /// Offset in the file.
    file_offset: u64,
    /// Offset in the caller's buffer.
    buffer_offset: usize,
}

impl BlockFile {
    /// Opens a file, which may be empty.
    pub(super) fn open(file: Box<dyn DiskFile>) -> io::Result<Self> {
        let file_bytes = file.size()?;
        let head = match file_bytes {
            0 => Head::empty(),
            bytes if bytes < BLOCK_BYTES as u64 => {
                return Err(corrupt(0, "truncated within the header"));
            }
            _ => {
                let mut block = [0; BLOCK_BYTES];
                read_whole(&*file, &mut block, 0)?;
                Head::decode(&block)?
            }
        };
        let blocks = logical_blocks(file_bytes);
        if blocks < head.blocks {
            return Err(corrupt(file_bytes, "the rest of the file is missing"));
        }
        let this = Self {
            file: file.into(),
            head: RwLock::new(head),
            groups: RwLock::default(),
            dirty_groups: Mutex::default(),
            buffered: RwLock::default(),
            unsynced_bytes: AtomicU64::new(0),
            is_committing: AtomicBool::new(false),
            readahead: Arc::default(),
            read_back: Arc::default(),
            is_draft: Arc::default(),
            is_detached: Arc::default(),
            has_corruption: Arc::default(),
            is_stale: |_, _, _| false,
            traffic: Arc::default(),
        };
        this.resize_groups(blocks);
        Ok(this)
    }

    /// Reads all checksums, including those that only a write would need.
    pub(super) fn check_sums(&self) -> io::Result<()> {
        let groups = self.groups.read().len();
        (0..groups).try_for_each(|group| self.with_group(group, |_| ()))
    }

    /// Counters of data written from now on.
    pub(super) fn traffic(&self) -> Arc<Traffic> {
        self.traffic.clone()
    }

    /// Whether what is written now is worthless after a crash.
    pub(super) fn is_draft(&self) -> Arc<AtomicBool> {
        self.is_draft.clone()
    }

    /// Whether all further reads fail.
    pub(super) fn is_detached(&self) -> Arc<AtomicBool> {
        self.is_detached.clone()
    }

    /// redb's header; `None` while it is being written, which may take long on a busy disk.
    pub(super) fn header(&self) -> Option<Header> {
        Some(self.head.try_read()?.content)
    }

    /// Reads committed data blocks from number `first` on; `None` unless all match their checksums.
    pub(super) fn read_intact(&self, first: u64, out: &mut [u8]) -> Option<()> {
        for run in runs((1 + first) * BLOCK_BYTES as u64, out.len()).ok()? {
            let part = &mut out[run.buffer_offset..][..run.blocks * BLOCK_BYTES];
            self.read_run(first, &run, part).ok()?;
            self.check_run(&run, part).ok()?;
        }
        Some(())
    }

    /// Starts reading data blocks into the page cache.
    pub(super) fn prefetch(&self, blocks: &Range<u64>) {
        let start = block_offset(blocks.start);
        let bytes = block_offset(blocks.end - 1) - start;
        self.file.prefetch(start, bytes as usize + BLOCK_BYTES);
    }

    fn resize_groups(&self, blocks: u64) {
        let groups = (blocks as usize).div_ceil(GROUP_BLOCKS);
        self.groups.write().resize_with(groups, Arc::default);
    }

    fn write_file(&self, offset: u64, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        (self.traffic.bytes_written).fetch_add(bytes as u64, Ordering::Relaxed);
        self.read_back.written(offset, parts);
        self.file.write_parts_at(parts, offset)
    }

    fn sync_file(&self) -> io::Result<()> {
        let is_draft = self.is_draft.load(Ordering::Relaxed);
        timed(&self.traffic.sync_nanoseconds, || {
            if is_draft {
                self.file.begin_sync()
            } else {
                self.file.sync_data()
            }
        })?;
        self.read_back.synced(&*self.file, !is_draft)
    }

    /// Readers can continue in the meantime, since writes may take long on a busy disk.
    fn write_buffered(&self) -> io::Result<()> {
        let buffered = self.buffered.upgradable_read();
        buffered.write_all(|offset, blocks, are_zeros| {
            if are_zeros && self.file.zero_range(offset, blocks.len() * BLOCK_BYTES)? {
                self.read_back.written(offset, blocks);
                return Ok(());
            }
            self.write_file(offset, blocks)
        })?;
        RwLockUpgradableReadGuard::upgrade(buffered).clear();
        Ok(())
    }

    /// Writes the buffered blocks before a sync, once the writeback of earlier ones has ended.
    fn write_rest(&self) -> io::Result<()> {
        if self.unsynced_bytes.swap(0, Ordering::Relaxed) >= BUFFERED_BYTES_MAX {
            self.file.begin_sync()?;
        }
        timed(&self.traffic.write_nanoseconds, || self.write_buffered())
    }

    /// Reads a part of the page that begins at a data block.
    fn read_run(&self, page: u64, run: &Run, part: &mut [u8]) -> io::Result<()> {
        match self.file.read_cached(part, run.file_offset) {
            CachedRead::Hit => Ok(()),
            CachedRead::Unknown => read_whole(&*self.file, part, run.file_offset),
            CachedRead::Miss => {
                let ahead = self.readahead.missed(page);
                wait_for_disk(|| {
                    ahead.iter().for_each(|blocks| self.prefetch(blocks));
                    // The checksums may be cold too. An error is reported when they are compared.
                    let _ = self.with_group(run.group, |_| ());
                    read_whole(&*self.file, part, run.file_offset)
                })
            }
        }
    }

    fn write_head(&self, content: &[u8]) -> io::Result<()> {
        self.is_committing.store(true, Ordering::Relaxed);
        self.write_rest()?;
        let mut head = self.head.write();
        let position = head.content.get_mut(..content.len());
        position
            .ok_or_else(|| unaligned(0, content.len()))?
            .copy_from_slice(content);
        head.blocks = logical_blocks(self.file.size()?);
        self.write_next(&mut head)
    }

    fn write_next(&self, head: &mut Head) -> io::Result<()> {
        head.sequence += 1;
        self.write_file(0, &[IoSlice::new(&head.encode())])
    }

    /// Updates the head before the file shrinks to this many blocks.
    fn shrink_head(&self, blocks: u64) -> io::Result<()> {
        let mut head = self.head.write();
        if blocks >= head.blocks {
            return Ok(());
        }
        head.blocks = blocks;
        self.write_next(&mut head)?;
        self.sync_file()
    }

    /// Calls `with` with the checksums of a group, reading them first if necessary.
    fn with_group<R>(
        &self,
        index: usize,
        with: impl FnOnce(&mut [u32; GROUP_BLOCKS]) -> R,
    ) -> io::Result<R> {
        let group = self.groups.read().get(index).cloned();
        let group = group.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        let mut group = group.lock();
        let sums = match &mut *group {
            Some(sums) => sums,
            none => none.insert(self.read_sums(index)?),
        };
        Ok(with(sums))
    }

    fn read_sums(&self, group: usize) -> io::Result<Box<[u32; GROUP_BLOCKS]>> {
        let mut block = [0; BLOCK_BYTES];
        let offset = group_offset(group);
        read_whole(&*self.file, &mut block, offset)?;
        decode_sums(&block).map_err(|sector| {
            let at = offset + (sector * SECTOR_BYTES) as u64;
            corrupt(at, "a sector of checksums is corrupted")
        })
    }

    fn check_run(&self, run: &Run, data: &[u8]) -> io::Result<()> {
        let expected =
            self.with_group(run.group, |sums| sums[run.first..][..run.blocks].to_vec())?;
        for (index, block) in data.chunks(BLOCK_BYTES).enumerate() {
            let reason = match expected[index] {
                0 => "this block was never written",
                sum if sum != block_sum(run.number(index), block) => "this block is corrupted",
                _ => continue,
            };
            let offset = run.file_offset + (index * BLOCK_BYTES) as u64;
            return Err(corrupt(offset, reason));
        }
        Ok(())
    }

    /// Whether a block of a page differs from its checksum, unless that is lost.
    fn contradicts_sums(&self, offset: u64, page: &[u8]) -> io::Result<bool> {
        for run in runs(offset, page.len())? {
            let blocks = page[run.buffer_offset..].chunks(BLOCK_BYTES);
            for (index, block) in blocks.take(run.blocks).enumerate() {
                let sum = match self.with_group(run.group, |sums| sums[run.first + index]) {
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => 0,
                    sum => sum?,
                };
                if sum != 0 && sum != block_sum(run.number(index), block) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Writes changed checksums.
    fn write_sums(&self) -> io::Result<()> {
        let mut dirty = self.dirty_groups.lock();
        for index in dirty.iter().copied() {
            // The file may have shrunk since.
            let group = self.groups.read().get(index).cloned();
            if let Some(block) = group.and_then(|it| it.lock().as_deref().map(encode_sums)) {
                self.write_file(group_offset(index), &[IoSlice::new(&block)])?;
            }
        }
        dirty.clear();
        Ok(())
    }
}

/// The operations of redb's storage backend.
impl BlockFile {
    pub(super) fn len(&self) -> io::Result<u64> {
        let bytes = self.file.size()?;
        Ok(match bytes {
            0 => 0,
            bytes => (1 + logical_blocks(bytes)) * BLOCK_BYTES as u64,
        })
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset < BLOCK_BYTES as u64 {
            let head = self.head.read();
            let content = head
                .content
                .get(offset as usize..offset as usize + out.len());
            out.copy_from_slice(content.ok_or_else(|| unaligned(offset, out.len()))?);
            return Ok(());
        }
        if self.is_detached.load(Ordering::Relaxed) {
            return Err(io::Error::other("the file is detached"));
        }
        let (block, mut corruption) = (offset / BLOCK_BYTES as u64 - 1, None);
        for run in runs(offset, out.len())? {
            let part = &mut out[run.buffer_offset..run.buffer_offset + run.blocks * BLOCK_BYTES];
            let buffered = self.buffered.read();
            if buffered.read(run.file_offset, part) {
                continue;
            }
            let is_partly_buffered = buffered.overlaps(run.file_offset, part.len());
            drop(buffered);
            if is_partly_buffered {
                self.write_buffered()?;
            }
            // Disk errors may be temporary, so nothing is salvaged after one: that would discard
            // the rest of the page.
            self.read_run(block, &run, part).inspect_err(|error| {
                let is_corrupt = error.kind() == io::ErrorKind::InvalidData;
                self.has_corruption.fetch_or(is_corrupt, Ordering::Relaxed);
            })?;
            match self.check_run(&run, part) {
                Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
                checked => corruption = corruption.or(checked.err()),
            }
        }
        let Some(corruption) = corruption else {
            self.readahead.read(out);
            return Ok(());
        };
        self.has_corruption.store(true, Ordering::Relaxed);
        // redb reads whole pages. A dropped write leaves an intact leaf where redb expects a page
        // of any table, so such a leaf must match its checksums once its unused space is cleared.
        let may_be_stale = looks_intact(out);
        if !keep_records(out)
            || (may_be_stale && self.contradicts_sums(offset, out)?)
            || (self.is_stale)(self.file.clone(), block, out)
        {
            return Err(corruption);
        }
        Ok(())
    }

    pub(super) fn set_len(&self, len: u64) -> io::Result<()> {
        // Checksums beyond the end can remain: those blocks are written before they are read again.
        let blocks = (len / BLOCK_BYTES as u64).saturating_sub(1);
        self.write_buffered()?;
        if file_bytes(blocks) < self.file.size()? {
            self.buffered.write().forget_written();
        }
        self.shrink_head(blocks)?;
        self.file.set_size(file_bytes(blocks))?;
        self.read_back.truncated(file_bytes(blocks));
        self.resize_groups(blocks);
        Ok(())
    }

    pub(super) fn sync_data(&self) -> io::Result<()> {
        // redb also syncs within a transaction, when the file grows.
        if self.is_committing.swap(false, Ordering::Relaxed) {
            self.buffered.write().forget_written();
        }
        self.write_rest()?;
        timed(&self.traffic.write_nanoseconds, || self.write_sums())?;
        self.sync_file()
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset == 0 {
            return self.write_head(data);
        }
        for run in runs(offset, data.len())? {
            let part = &data[run.buffer_offset..run.buffer_offset + run.blocks * BLOCK_BYTES];
            let Some(bytes) = self.buffered.write().put(run.file_offset, part) else {
                continue;
            };
            self.with_group(run.group, |sums| {
                let sums = sums[run.first..].iter_mut();
                for (index, (block, sum)) in part.chunks(BLOCK_BYTES).zip(sums).enumerate() {
                    *sum = block_sum(run.number(index), block);
                }
            })?;
            self.dirty_groups.lock().insert(run.group);
            let before = self.unsynced_bytes.fetch_add(bytes, Ordering::Relaxed);
            if (before + bytes) / BUFFERED_BYTES_MAX > before / BUFFERED_BYTES_MAX {
                self.write_buffered()?;
                self.file.begin_sync()?;
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for BlockFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("BlockFile").field(&self.file).finish()
    }
}

impl Head {
    fn empty() -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            sequence: now.map_or(0, |now| now.as_micros() as u64),
            blocks: 0,
            content: [0; HEAD_CONTENT_BYTES],
        }
    }

    /// Decodes the latest intact copy.
    fn decode(block: &[u8; BLOCK_BYTES]) -> io::Result<Self> {
        let copies = HEAD_COPIES.map(|at| Self::decode_copy(&block[at..at + SECTOR_BYTES]));
        let newest = copies
            .into_iter()
            .flatten()
            .max_by_key(|copy| copy.sequence);
        newest.ok_or_else(|| {
            corrupt(
                0,
                "this is not a state file, or both copies of its header are lost",
            )
        })
    }

    fn decode_copy(sector: &[u8]) -> Option<Self> {
        let (body, sum) = sector.split_last_chunk()?;
        let number = |at: usize| Some(u64::from_le_bytes(*body.get(at..)?.first_chunk()?));
        let content = body.get(HEAD_CONTENT_AT..HEAD_CONTENT_AT + HEAD_CONTENT_BYTES)?;
        let intact =
            body.starts_with(&HEAD_MAGIC) && crc32c::crc32c(body) == u32::from_le_bytes(*sum);
        intact.then_some(Self {
            sequence: number(HEAD_SEQUENCE_AT)?,
            blocks: number(HEAD_BLOCKS_AT)?,
            content: content.try_into().ok()?,
        })
    }

    fn encode(&self) -> [u8; BLOCK_BYTES] {
        let mut sector = [0; SECTOR_BYTES];
        sector[..HEAD_SEQUENCE_AT].copy_from_slice(&HEAD_MAGIC);
        sector[HEAD_SEQUENCE_AT..HEAD_BLOCKS_AT].copy_from_slice(&self.sequence.to_le_bytes());
        sector[HEAD_BLOCKS_AT..HEAD_CONTENT_AT].copy_from_slice(&self.blocks.to_le_bytes());
        sector[HEAD_CONTENT_AT..HEAD_CONTENT_AT + HEAD_CONTENT_BYTES]
            .copy_from_slice(&self.content);
        let sum = crc32c::crc32c(&sector[..SECTOR_BYTES - 4]);
        sector[SECTOR_BYTES - 4..].copy_from_slice(&sum.to_le_bytes());
        let mut block = [0; BLOCK_BYTES];
        for at in HEAD_COPIES {
            block[at..at + SECTOR_BYTES].copy_from_slice(&sector);
        }
        block
    }
}

impl Run {
    /// Number of this run's block `index` in the whole file.
    fn number(&self, index: usize) -> u64 {
        (self.group * GROUP_BLOCKS + self.first + index) as u64
    }
}

fn read_whole(file: &dyn DiskFile, out: &mut [u8], offset: u64) -> io::Result<()> {
    let (read, unreadable) = read_around(out, offset, |part, at| file.read_at(part, at))?;
    if let Some(offset) = unreadable.first() {
        return Err(corrupt(*offset, Unreadable::REASON));
    }
    if read < out.len() {
        return Err(corrupt(offset, "the file ends within this block"));
    }
    Ok(())
}

/// redb's header.
pub(super) fn read_header(file: &dyn DiskFile) -> io::Result<Header> {
    let mut block = [0; BLOCK_BYTES];
    read_whole(file, &mut block, 0)?;
    Ok(Head::decode(&block)?.content)
}

/// Reads data blocks from number `first` on, without their checksums. Returns whether the file has
/// all of them.
pub(super) fn read_raw(file: &dyn DiskFile, first: u64, out: &mut [u8]) -> io::Result<bool> {
    for run in runs((1 + first) * BLOCK_BYTES as u64, out.len())? {
        let part = &mut out[run.buffer_offset..run.buffer_offset + run.blocks * BLOCK_BYTES];
        if file.read_at(part, run.file_offset)? < part.len() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads data blocks from number `first` on, with zeros for unreadable ones. Returns the first
/// corruption. `is_used`: a block that was never written is corrupt too, since zeros in place of
/// both a block and its checksum look like that.
pub(super) fn read_unverified(
    file: &dyn DiskFile,
    first: u64,
    is_used: bool,
    out: &mut [u8],
) -> io::Result<Option<io::Error>> {
    let read = |part: &mut [u8], at| read_around(part, at, |part, at| file.read_at(part, at));
    let mut corruption = None;
    for run in runs((1 + first) * BLOCK_BYTES as u64, out.len())? {
        let part = &mut out[run.buffer_offset..run.buffer_offset + run.blocks * BLOCK_BYTES];
        let (mut sums, sums_at) = ([0; BLOCK_BYTES], group_offset(run.group));
        let unreadable = [read(&mut sums, sums_at)?.1, read(part, run.file_offset)?.1].concat();
        let sums = decode_sums(&sums);
        let mut blocks = part.chunks(BLOCK_BYTES).enumerate();
        let wrong = blocks.position(|(index, block)| {
            let is_intact =
                |sum: u32| (sum != 0 || !is_used) && matches_sum(sum, run.number(index), block);
            !sums
                .as_ref()
                .is_ok_and(|sums| is_intact(sums[run.first + index]))
        });
        let wrong = wrong.map(|index| run.file_offset + (index * BLOCK_BYTES) as u64);
        let unreadable = unreadable
            .first()
            .map(|at| corrupt(*at, Unreadable::REASON));
        let wrong = wrong.map(|at| corrupt(at, "this block does not match its checksum"));
        corruption = corruption.or(unreadable).or(wrong);
    }
    Ok(corruption)
}

/// Whether a block is intact or was never written.
fn matches_sum(sum: u32, number: u64, block: &[u8]) -> bool {
    match sum {
        0 => *block == [0; BLOCK_BYTES],
        sum => sum == block_sum(number, block),
    }
}

/// The checksum of a block, never 0.
fn block_sum(number: u64, block: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), block).max(1)
}

fn encode_sums(sums: &[u32; GROUP_BLOCKS]) -> [u8; BLOCK_BYTES] {
    let mut block = [0; BLOCK_BYTES];
    let sectors = block.as_chunks_mut::<SECTOR_BYTES>().0.iter_mut();
    for (sector, sums) in sectors.zip(sums.as_chunks::<SECTOR_SUMS>().0) {
        let (body, own) = sector.split_at_mut(SECTOR_BYTES - 4);
        for (position, sum) in body.as_chunks_mut().0.iter_mut().zip(sums) {
            *position = sum.to_le_bytes();
        }
        own.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    }
    block
}

/// Decodes a block of checksums, or returns which sector is corrupt. A sector of zeros was never
/// written.
fn decode_sums(block: &[u8; BLOCK_BYTES]) -> Result<Box<[u32; GROUP_BLOCKS]>, usize> {
    let mut sums = Box::new([0; GROUP_BLOCKS]);
    let places = sums.as_chunks_mut::<SECTOR_SUMS>().0;
    let sectors = block.as_chunks::<SECTOR_BYTES>().0.iter();
    for (index, (sector, places)) in sectors.zip(places).enumerate() {
        if sector.iter().all(|byte| *byte == 0) {
            continue;
        }
        let (body, own) = sector.split_at(SECTOR_BYTES - 4);
        if crc32c::crc32c(body).to_le_bytes() != own {
            return Err(index);
        }
        for (position, sum) in places.iter_mut().zip(body.as_chunks().0) {
            *position = u32::from_le_bytes(*sum);
        }
    }
    Ok(sums)
}

/// Whether each block of a group, as read from the file and starting with its checksums, is intact
/// or was never written.
pub(super) fn check_group(group: usize, content: &[u8]) -> Vec<bool> {
    let blocks = content.as_chunks::<BLOCK_BYTES>().0;
    let Some(sums) = blocks.first().and_then(|block| decode_sums(block).ok()) else {
        return vec![false; blocks.len()];
    };
    let numbers = (group * GROUP_BLOCKS) as u64..;
    let data = numbers.zip(&blocks[1..]).zip(sums.iter());
    let data = data.map(|((number, block), sum)| matches_sum(*sum, number, block));
    std::iter::once(true).chain(data).collect()
}

/// Offset of a group's checksums in the file.
pub(super) fn group_offset(group: usize) -> u64 {
    ((1 + group * (1 + GROUP_BLOCKS)) * BLOCK_BYTES) as u64
}

/// Offset of a data block in the file.
fn block_offset(block: u64) -> u64 {
    file_bytes(block + 1) - BLOCK_BYTES as u64
}

/// Size of a file with this many data blocks.
fn file_bytes(blocks: u64) -> u64 {
    (1 + blocks + blocks.div_ceil(GROUP_BLOCKS as u64)) * BLOCK_BYTES as u64
}

/// Number of complete data blocks in a file of this size.
pub(super) fn logical_blocks(file_bytes: u64) -> u64 {
    let group_blocks = 1 + GROUP_BLOCKS as u64;
    let blocks = (file_bytes / BLOCK_BYTES as u64).saturating_sub(1);
    blocks / group_blocks * GROUP_BLOCKS as u64 + (blocks % group_blocks).saturating_sub(1)
}

/// Splits whole blocks at group boundaries. Offsets are those of redb: after the head, without
/// checksums.
fn runs(offset: u64, bytes: usize) -> io::Result<Vec<Run>> {
    if offset < BLOCK_BYTES as u64
        || !offset.is_multiple_of(BLOCK_BYTES as u64)
        || !bytes.is_multiple_of(BLOCK_BYTES)
    {
        return Err(unaligned(offset, bytes));
    }
    let mut runs = Vec::with_capacity(1);
    let mut block = (offset / BLOCK_BYTES as u64 - 1) as usize;
    let mut done = 0;
    while done < bytes {
        let (group, first) = (block / GROUP_BLOCKS, block % GROUP_BLOCKS);
        let blocks = (GROUP_BLOCKS - first).min((bytes - done) / BLOCK_BYTES);
        runs.push(Run {
            group,
            first,
            blocks,
            file_offset: group_offset(group) + ((1 + first) * BLOCK_BYTES) as u64,
            buffer_offset: done,
        });
        block += blocks;
        done += blocks * BLOCK_BYTES;
    }
    Ok(runs)
}

/// redb only accesses its header and whole pages.
fn unaligned(offset: u64, bytes: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("{bytes} bytes at {offset} are not whole blocks"),
    )
}
