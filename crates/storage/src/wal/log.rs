//! The log, as used by its single writer.
//!
//! Appends are encoded into a buffer, and [`Wal::sync`] makes them durable together. Space is
//! zeroed slightly ahead of the end, so that a small sync need not commit the file system's journal
//! (ADR 13).
//!
//! Invariants, besides those of the parent module:
//! - Only the last segment is written, and it always exists.
//! - Every segment begins with the metadata and the last hard state, so that earlier ones can be
//!   deleted.
//! - Entries that would leave a gap are rejected before anything is written.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::error::{WalError, io_error};
use super::reader::LogReader;
use super::record::{self, Encoder};
use super::repair;
use super::replay::{Keep, Recovered, Replay};
use super::restore_marker::{self, requires_restore_id};
use super::scrub::{CorruptSegment, LogScrub};
use super::segment::{self, Name, Segment, open_all};
use super::{Metadata, Options, WalSnapshot};
use etcd_base::disk::{Access, BLOCK_BYTES, Disk, with_suffix};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::{ConfState, Entry, HardState};

/// Names of incomplete segments; etcd also uses the second.
const TEMPORARY: [&str; 2] = ["0.tmp", restore_marker::NAME];

/// Distance between the last record and the end of the prepared space.
const PREPARED_AHEAD_BYTES: u64 = 64 * 1024;
/// Space is not prepared for larger syncs: they are dominated by the data itself, and writing zeros
/// would double it.
const PREPARED_WRITE_BYTES_MAX: u64 = 16 * 1024;
/// Buffered records are written to the file, without waiting for a sync, once they exceed this
/// size.
const APPENDED_BYTES_MAX: usize = 1 << 20;

/// A log opened for appending. It locks its segments until it is dropped.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    /// The encoded metadata, which every segment repeats byte for byte.
    metadata: Bytes,
    /// The last hard state written; repeated at the start of every segment.
    hard_state: HardState,
    /// Index of the last entry or snapshot written; determines the name of the next segment.
    last_index: u64,
    snapshot_index: u64,
    /// Segments still needed, in sequence. The last one always exists and is the one written to.
    segments: Vec<Segment>,
    /// Offset of the next record in the last segment. Records that are not written yet are in
    /// `encoder`.
    offset: u64,
    /// Offset of the next record at the time of the last sync.
    synced_offset: u64,
    /// The end of the part of the last segment that has been written before, with records or zeros.
    prepared_offset: u64,
    encoder: Encoder,
    /// Whether anything was written since the last sync.
    dirty: bool,
    poisoned: bool,
}

impl Wal {
    /// Creates a log in a directory without one; its parent must exist. The result is either
    /// complete and durable, or nothing. Other files stay: the directory may be a file system of
    /// its own, with its `lost+found`.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: Metadata,
        options: Options,
    ) -> Result<Self, WalError> {
        require_vacant(&*disk, dir)?;
        let parent = etcd_base::disk::parent_of(dir);
        match disk.create_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.map_err(io_error("create", dir))?,
        }
        disk.sync_dir(parent).map_err(io_error("sync", parent))?;
        let mut wal = Self {
            disk: disk.clone(),
            dir: dir.to_owned(),
            options,
            metadata: record::encode_metadata(metadata),
            hard_state: HardState::default(),
            last_index: 0,
            snapshot_index: 0,
            segments: Vec::new(),
            offset: 0,
            synced_offset: 0,
            prepared_offset: 0,
            encoder: Encoder::new(0),
            dirty: false,
            poisoned: false,
        };
        let first = Name {
            sequence: 0,
            first_index: 0,
        };
        match wal.begin_segment(first, |encoder| encoder.snapshot(0, 0, None)) {
            Ok(_) => Ok(wal),
            Err(error) => {
                if !matches!(error, WalError::Locked { .. }) {
                    // Frees the disk space. If this fails, the next attempt does it.
                    let _ = remove_temporary(&*disk, dir);
                }
                Err(error)
            }
        }
    }

    /// Opens a log for appending and reads everything after the snapshot `at`, of which the log
    /// must have a record. An incomplete write at the end is repaired. If another process has the
    /// log open, nothing is changed.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        at: &WalSnapshot,
        options: Options,
    ) -> Result<(Self, Recovered), WalError> {
        Self::open_copy(disk, dir, at, options, |_| false)
    }

    /// Like [`Wal::open`], for a log that may have been copied while it was written. Such a copy
    /// has zeros where the log ended when that part was read, and later records behind them. The
    /// log ends at the zeros if `may_truncate` accepts what precedes them.
    pub fn open_copy(
        disk: Arc<dyn Disk>,
        dir: &Path,
        at: &WalSnapshot,
        options: Options,
        may_truncate: impl FnOnce(&Recovered) -> bool,
    ) -> Result<(Self, Recovered), WalError> {
        let names = segment::needed(dir, &segment::list(&*disk, dir)?, at.index)?;
        let segments = open_all(&*disk, dir, &names, Access::Write)?;
        for segment in &segments {
            let path = segment.name.path(dir);
            if !segment.file.try_lock().map_err(io_error("lock", &path))? {
                return Err(WalError::Locked { path });
            }
        }
        let (mut replay, mut ending) = Replay::run(dir, &segments, Keep::Behind(at.index))?;
        let (metadata, last_index) = (replay.metadata.clone(), replay.last_index);
        let hole = replay.hole.take();
        ending.torn |= hole.is_some();
        let mut recovered = match (replay.finish(dir, at), hole) {
            (Ok(recovered), Some(_)) if may_truncate(&recovered) => recovered,
            (_, Some(hole)) => return Err(hole),
            (recovered, None) => recovered?,
        };
        remove_temporary(&*disk, dir)?;
        if let Some(tail) = segments.last() {
            recovered.repair = repair::prepare(&*disk, dir, tail, &ending, options.segment_bytes)?;
        }
        let wal = Self {
            disk,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: recovered.hard_state.clone(),
            last_index,
            snapshot_index: 0,
            segments,
            offset: ending.offset,
            synced_offset: ending.offset,
            prepared_offset: ending.offset,
            encoder: Encoder::new(ending.crc),
            dirty: false,
            poisoned: false,
        };
        Ok((wal, recovered))
    }

    /// Index of the last entry or snapshot written.
    pub fn last_index(&self) -> u64 {
        self.last_index
    }

    /// Appends entries and a hard state together. They are durable after [`Wal::sync`]. Returns
    /// their size in the log.
    ///
    /// Entries must be consecutive. They may replace earlier ones, but must not leave a gap.
    pub fn append(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
    ) -> Result<usize, WalError> {
        let hard_state = hard_state.filter(|state| **state != HardState::default());
        if let Some(state) = hard_state.filter(|state| !record::is_state(state)) {
            let what = format!("a hard state without a term, {state:?},");
            return Err(WalError::Refused { what });
        }
        let last = self.check_entries(entries)?;
        if entries.is_empty() && hard_state.is_none() {
            return self.unless_poisoned(|_| Ok(0));
        }
        let appended = self.encode(|encoder| {
            entries.iter().for_each(|entry| encoder.entry(entry));
            hard_state
                .into_iter()
                .for_each(|state| encoder.state(state));
        })?;
        self.last_index = last;
        if let Some(state) = hard_state {
            self.hard_state.clone_from(state);
        }
        Ok(appended)
    }

    /// Durably records that there is a snapshot of the state up to `index`.
    pub fn append_snapshot(
        &mut self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<(), WalError> {
        self.encode(|encoder| encoder.snapshot(index, term, Some(conf_state)))?;
        self.last_index = self.last_index.max(index);
        self.snapshot_index = self.snapshot_index.max(index);
        self.sync().map(drop)
    }

    /// Index of the last snapshot record written since the log was opened.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshot_index
    }

    /// Changes [`Options::segment_bytes`].
    pub fn set_segment_bytes(&mut self, bytes: u64) {
        self.options.segment_bytes = bytes;
    }

    /// Starts a new segment, so that all earlier ones can be retired after the next entry is in a
    /// snapshot.
    pub fn rotate(&mut self) -> Result<(), WalError> {
        match self.sync()? {
            Some(_) => Ok(()),
            None => self.unless_poisoned(Self::cut).map(drop),
        }
    }

    /// Durably starts a segment with everything needed to restart from the snapshot `at`: the
    /// snapshot record, the `entries` after it and the hard state. etcd needs this because its
    /// replay skips entries up to the snapshot without dropping the later entries that they
    /// replaced.
    pub fn rebase(
        &mut self,
        at: &WalSnapshot,
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<(), WalError> {
        let indices = entries
            .iter()
            .map(|entry| entry.index.checked_sub(at.index));
        if !indices.eq((1..=entries.len() as u64).map(Some))
            || !entries.iter().all(record::is_entry)
            || !record::is_state(hard_state)
        {
            let what = format!(
                "these entries after snapshot {}, with {hard_state:?},",
                at.index
            );
            return Err(WalError::Refused { what });
        }
        self.sync()?;
        // The segment is named after `at.index`, so readers expect to find that entry in it.
        let mut reader = LogReader::new(self.disk.clone(), &self.dir);
        let last_applied = reader.read(at.index, at.index, at.term, usize::MAX)?;
        self.unless_poisoned(|wal| {
            wal.cut_at(at.index, |encoder| {
                last_applied.iter().for_each(|entry| encoder.entry(entry));
                encoder.snapshot(at.index, at.term, at.conf_state.as_ref());
                entries.iter().for_each(|entry| encoder.entry(entry));
                encoder.state(hard_state);
            })
        })?;
        self.hard_state.clone_from(hard_state);
        self.last_index = entries.last().map_or(at.index, |entry| entry.index);
        self.snapshot_index = self.snapshot_index.max(at.index);
        Ok(())
    }

    /// Removes the segments before the `corrupt` one, and renames that one with the given suffix.
    /// If `corrupt` is `None`, removes all segments that the last snapshot record makes
    /// unnecessary. Returns false, having done nothing, if the segments are still needed.
    pub fn retire(&mut self, corrupt: Option<(&CorruptSegment, &str)>) -> Result<bool, WalError> {
        let mut names = self.segments.iter().map(|segment| segment.name);
        let Some(kept) = names.rfind(|name| name.first_index <= self.snapshot_index) else {
            return Ok(false);
        };
        let last = corrupt.map(|(corrupt, _)| corrupt.name);
        if last.is_some_and(|last| last >= kept) {
            return Ok(false);
        }
        // Sync before removing segments, for the reason given in `shorten`.
        self.sync()?;
        let is_retired = |name: &Name| last.map_or(*name < kept, |last| *name <= last);
        self.segments.retain(|segment| !is_retired(&segment.name));
        for name in segment::list(&*self.disk, &self.dir)?
            .into_iter()
            .filter(is_retired)
        {
            let path = name.path(&self.dir);
            let retired = match corrupt.filter(|_| Some(name) == last) {
                Some((_, suffix)) => self.disk.rename(&path, &with_suffix(&path, suffix)),
                None => self.disk.remove_file(&path),
            };
            match retired {
                // A background purge may already have deleted the segment.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                retired => retired.map_err(io_error("remove", &path))?,
            }
        }
        sync_dir(&*self.disk, &self.dir)?;
        Ok(true)
    }

    /// Removes the oldest segments that the last snapshot record makes unnecessary, until `bytes`
    /// are freed. Returns the bytes freed and, if a segment that is still needed stopped the
    /// removal, the snapshot index that would release it.
    pub fn shorten(&mut self, bytes: u64) -> Result<(u64, Option<u64>), WalError> {
        // Sync before removing segments: a restart ignores a snapshot from the leader unless the
        // hard state after its record is durable.
        self.sync()?;
        let mut freed_bytes = 0;
        for pair in segment::list(&*self.disk, &self.dir)?.windows(2) {
            let (oldest, next) = (pair[0], pair[1]);
            if freed_bytes >= bytes {
                break;
            }
            if next.first_index > self.snapshot_index {
                return Ok((freed_bytes, Some(next.first_index)));
            }
            self.segments.retain(|segment| segment.name > oldest);
            let path = oldest.path(&self.dir);
            let size = self.disk.open(&path, Access::Read).and_then(|it| it.size());
            match size.and_then(|size| self.disk.remove_file(&path).map(|()| size)) {
                // A background purge may already have deleted the segment.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => freed_bytes += removed.map_err(io_error("remove", &path))?,
            }
            sync_dir(&*self.disk, &self.dir)?;
        }
        Ok((freed_bytes, None))
    }

    /// Whether a segment that a restart needs has been deleted. Writes do not notice that.
    pub fn has_lost_segments(&self) -> bool {
        let listed = segment::list(&*self.disk, &self.dir);
        listed.is_ok_and(|names| self.segments.iter().any(|it| !names.contains(&it.name)))
    }

    /// Begins to verify everything that is durable now.
    pub fn scrub(&self) -> Result<LogScrub, WalError> {
        let held = self.segments.iter().map(|segment| segment.name).collect();
        LogScrub::new(self.disk.clone(), &self.dir, held, self.synced_offset)
    }

    /// Writes what was appended. [`Wal::sync`] does so, too; this is for callers that measure both.
    /// Returns whether anything was written.
    pub fn write(&mut self) -> Result<bool, WalError> {
        let has_records = !self.encoder.bytes().is_empty();
        self.unless_poisoned(Self::write_appended)?;
        Ok(has_records)
    }

    /// Makes everything appended so far durable. Starts a new segment if the last one is full, and
    /// returns it.
    pub fn sync(&mut self) -> Result<Option<PathBuf>, WalError> {
        self.unless_poisoned(|wal| {
            wal.write_appended()?;
            if wal.offset >= wal.options.segment_bytes {
                return wal.cut().map(Some);
            }
            if wal.dirty {
                wal.prepare()?;
                wal.sync_tail()?;
            }
            Ok(None)
        })
    }

    /// Releases segments that are not needed to continue from the snapshot at `index`, so that they
    /// become obsolete ([`Wal::obsolete`]). Their contents must be durable elsewhere.
    pub fn release_to(&mut self, index: u64) {
        let at = self
            .segments
            .iter()
            .position(|segment| segment.name.first_index >= index);
        let keep_from = at.unwrap_or(self.segments.len()).saturating_sub(1);
        self.segments.drain(..keep_from);
    }

    /// Returns the released segments to delete, oldest first, to get as close to `segments_max`
    /// segments as possible. A limit of 0 keeps all.
    pub fn obsolete(&self, segments_max: usize) -> Result<ObsoleteSegments, WalError> {
        let mut files = Vec::new();
        if segments_max > 0 {
            let names = segment::list(&*self.disk, &self.dir)?;
            let held = self.segments.first().map(|segment| segment.name);
            let count = names.len().saturating_sub(segments_max);
            let released = names.into_iter().take_while(|name| Some(*name) < held);
            files.extend(released.take(count).map(|name| name.path(&self.dir)));
        }
        Ok(ObsoleteSegments {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            files,
        })
    }

    /// Rejects entries that could not be read back; returns the last index after they are written.
    fn check_entries(&self, entries: &[Entry]) -> Result<u64, WalError> {
        let mut last = self.last_index;
        for (i, entry) in entries.iter().enumerate() {
            let index = entry.index;
            let replaces = i == 0 && (1..=last).contains(&index);
            if !replaces && last.checked_add(1) != Some(index) {
                let what = format!("entry {index} after entry {last}");
                return Err(WalError::Refused { what });
            }
            if !record::is_entry(entry) {
                let (kind, term) = (entry.entry_type, entry.term);
                let what = format!("entry {index} of type {kind} and term {term}");
                return Err(WalError::Refused { what });
            }
            last = index;
        }
        Ok(last)
    }

    /// Appends records. They are written together, unless there are very many.
    fn encode(&mut self, encode: impl FnOnce(&mut Encoder)) -> Result<usize, WalError> {
        self.unless_poisoned(|wal| {
            let before = wal.encoder.bytes().len();
            if wal.offset == wal.synced_offset && wal.options.sync {
                // The first record after a sync is a sync marker, which proves that everything
                // before it was durable.
                wal.encoder.crc();
            }
            encode(&mut wal.encoder);
            let appended = wal.encoder.bytes().len() - before;
            wal.offset += appended as u64;
            if wal.encoder.bytes().len() > APPENDED_BYTES_MAX {
                wal.write_appended()?;
            }
            Ok(appended)
        })
    }

    fn write_appended(&mut self) -> Result<(), WalError> {
        let records = self.encoder.bytes();
        if records.is_empty() {
            return Ok(());
        }
        let offset = self.offset - records.len() as u64;
        let tail = self.tail()?;
        let written = tail.file.write_at(records, offset);
        written.map_err(tail_error("write to", tail, &self.dir))?;
        self.dirty = true;
        self.encoder.clear();
        Ok(())
    }

    /// Runs an operation that leaves the disk in an unknown state if it fails.
    fn unless_poisoned<T>(
        &mut self,
        operation: impl FnOnce(&mut Self) -> Result<T, WalError>,
    ) -> Result<T, WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        let result = operation(self);
        self.poisoned = result.is_err();
        result
    }

    /// Finishes a full segment and starts the next one.
    fn cut(&mut self) -> Result<PathBuf, WalError> {
        let state = self.hard_state.clone();
        self.cut_at(self.last_index.saturating_add(1), |encoder| {
            if state != HardState::default() {
                encoder.state(&state);
            }
        })
    }

    fn cut_at(
        &mut self,
        first_index: u64,
        head: impl FnOnce(&mut Encoder),
    ) -> Result<PathBuf, WalError> {
        let tail = self.tail()?;
        let name = Name {
            sequence: tail.name.sequence.saturating_add(1),
            first_index,
        };
        // Removes the reserved space after the last record, where readers expect the end.
        let truncated = tail.file.set_size(self.offset);
        truncated.map_err(tail_error("truncate", tail, &self.dir))?;
        self.sync_tail()?;
        self.begin_segment(name, head)
    }

    /// Durably creates a segment with this head, and continues after it.
    fn begin_segment(
        &mut self,
        name: Name,
        head: impl FnOnce(&mut Encoder),
    ) -> Result<PathBuf, WalError> {
        let temporary = &self.dir.join(TEMPORARY[0]);
        // Truncated only after locking, because it may belong to another process that creates a log
        // here.
        let file = self
            .disk
            .open(temporary, Access::Create)
            .map_err(io_error("create", temporary))?;
        if !file.try_lock().map_err(io_error("lock", temporary))? {
            return Err(WalError::Locked {
                path: temporary.to_owned(),
            });
        }
        if self.segments.is_empty() {
            // Check again under the lock, because another process may have created a log meanwhile.
            require_vacant(&*self.disk, &self.dir)?;
        }
        let bytes = self.options.segment_bytes;
        file.set_size(0)
            .and_then(|()| file.allocate(bytes))
            .map_err(io_error("reserve space for", temporary))?;
        self.encoder.crc();
        self.encoder.metadata(&self.metadata);
        head(&mut self.encoder);
        file.write_at(self.encoder.bytes(), 0)
            .map_err(io_error("write to", temporary))?;
        self.offset = self.encoder.bytes().len() as u64;
        self.synced_offset = 0;
        self.prepared_offset = 0;
        self.encoder.clear();
        self.segments.push(Segment { name, file });
        self.sync_tail()?;
        let path = name.path(&self.dir);
        self.disk
            .rename(temporary, &path)
            .map_err(io_error("rename the new segment to", &path))?;
        sync_dir(&*self.disk, &self.dir)?;
        Ok(path)
    }

    /// If a small sync has exceeded the prepared space, prepares more: the first write to reserved
    /// space makes fdatasync commit the file system's journal, which more than doubles its
    /// duration.
    fn prepare(&mut self) -> Result<(), WalError> {
        let synced_bytes = self.offset - self.synced_offset;
        if self.offset <= self.prepared_offset || !self.options.sync {
            return Ok(());
        }
        self.prepared_offset = self.offset;
        let from = self.offset.next_multiple_of(BLOCK_BYTES as u64);
        let to = (from + PREPARED_AHEAD_BYTES).min(self.options.segment_bytes);
        if synced_bytes > PREPARED_WRITE_BYTES_MAX || from >= to {
            return Ok(());
        }
        let tail = self.tail()?;
        let prepared = tail.file.prepare(from, (to - from) as usize);
        if prepared.map_err(tail_error("write to", tail, &self.dir))? {
            self.prepared_offset = to;
        }
        Ok(())
    }

    fn tail(&self) -> Result<&Segment, WalError> {
        self.segments.last().ok_or_else(|| WalError::NotFound {
            dir: self.dir.clone(),
        })
    }

    fn sync_tail(&mut self) -> Result<(), WalError> {
        if self.options.sync && !is_mutated(Mutation::SkipFsync) {
            let tail = self.tail()?;
            tail.file
                .sync_data()
                .map_err(tail_error("sync", tail, &self.dir))?;
        }
        self.dirty = false;
        self.synced_offset = self.offset;
        Ok(())
    }
}

/// Like [`io_error`], but builds the path only on failure, which saves an allocation per write.
fn tail_error<'a>(
    operation: &'static str,
    tail: &'a Segment,
    dir: &'a Path,
) -> impl FnOnce(io::Error) -> WalError + 'a {
    move |source| io_error(operation, &tail.name.path(dir))(source)
}

/// Segments that are no longer needed.
pub struct ObsoleteSegments {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    files: Vec<PathBuf>,
}

impl ObsoleteSegments {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Deletes the files and returns their paths. The file system may take tens of milliseconds for
    /// each.
    pub fn delete(self) -> Result<Vec<PathBuf>, WalError> {
        for path in &self.files {
            let removed = self.disk.remove_file(path);
            removed.map_err(io_error("remove", path))?;
        }
        if !self.files.is_empty() {
            sync_dir(&*self.disk, &self.dir)?;
        }
        Ok(self.files)
    }
}

fn sync_dir(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    disk.sync_dir(dir).map_err(io_error("sync", dir))
}

fn require_vacant(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    if segment::list(disk, dir)?.is_empty() {
        Ok(())
    } else {
        Err(WalError::Exists {
            dir: dir.to_owned(),
        })
    }
}

/// Deletes segments that were prepared but never used.
fn remove_temporary(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    for path in TEMPORARY.map(|name| dir.join(name)) {
        if path.ends_with(restore_marker::NAME) && requires_restore_id(disk, dir) {
            continue;
        }
        match disk.remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.map_err(io_error("remove", &path))?,
        }
    }
    Ok(())
}
