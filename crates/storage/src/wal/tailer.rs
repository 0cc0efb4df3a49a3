//! Tails the log for continuous archiving: reads committed entries in order while the log is being
//! written.
//!
//! The files also contain entries that were never committed, and the entries that replaced them. An
//! entry is known to be committed once a later hard state or snapshot record covers it, or once it
//! is followed by an entry that the caller knows to be applied.
//!
//! Like [`LogReader`](super::LogReader), it takes no locks, changes nothing and keeps its position
//! between reads.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::decoder::Decoder;
use super::error::{WalError, io_error};
use super::record::{self, RecordKind};
use super::segment::{self, Name};
use super::segment_reader::SegmentReader;
use etcd_base::disk::{Access, Disk};
use etcd_base::pb::raftpb::Entry;

/// See the module documentation.
#[derive(Debug)]
pub struct LogTailer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Index of the next entry to return.
    next_index: u64,
    /// Entries from `next_index` on that may still be replaced.
    pending: VecDeque<Entry>,
    position: Option<Position>,
}

/// The position at which reading resumes.
#[derive(Clone, Copy, Debug)]
struct Position {
    segment: Name,
    offset: u64,
    /// Value of the checksum chain at this position.
    crc: u32,
}

impl LogTailer {
    /// Tails the log in `dir`, starting at entry `next_index`.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, next_index: u64) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            next_index,
            pending: VecDeque::new(),
            position: None,
        }
    }

    /// Index of the next entry to return.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    /// Returns the next committed entries, up to about `bytes_max`, and not beyond `applied`: index
    /// and term of an entry that has been applied. Returns `None` if the log no longer has the next
    /// entry.
    pub fn read(
        &mut self,
        applied: (u64, u64),
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, WalError> {
        let mut batch = Vec::new();
        self.confirm_applied(applied, &mut batch);
        if !batch.is_empty() || self.next_index > applied.0 {
            return Ok(Some(batch));
        }
        let read = self.read_files(applied, bytes_max, &mut batch);
        if !matches!(read, Ok(true)) {
            self.position = None;
            // Return the entries read so far. The next call meets the same error or gap and reports
            // it.
            if !batch.is_empty() {
                return Ok(Some(batch));
            }
        }
        read.map(|is_there| is_there.then_some(batch))
    }

    /// Returns whether the log has the next entry.
    fn read_files(
        &mut self,
        applied: (u64, u64),
        bytes_max: usize,
        batch: &mut Vec<Entry>,
    ) -> Result<bool, WalError> {
        let names = segment::list(&*self.disk, &self.dir)?;
        let names = segment::contiguous(&names);
        let mut position = self
            .position
            .filter(|position| names.contains(&position.segment));
        let start = match &position {
            Some(position) => names.iter().position(|name| *name == position.segment),
            None => {
                self.pending.clear();
                let next_index = self.next_index;
                names
                    .iter()
                    .rposition(|name| name.first_index <= next_index)
            }
        };
        let Some(start) = start else {
            return Ok(false);
        };
        for name in &names[start..] {
            let path = name.path(&self.dir);
            let file = match self.disk.open(&path, Access::Read) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                opened => opened.map_err(io_error("open", &path))?,
            };
            let source = SegmentReader::of_file(&*file).map_err(io_error("read", &path))?;
            let is_last = names.last() == Some(name);
            let mut decoder = Decoder::new(source, path, None, is_last);
            if let Some(position) = position.take() {
                decoder.go_to(position.offset, position.crc);
            }
            let mut bytes = 0;
            let mut is_enough = false;
            while !is_enough && let Some((at, record)) = decoder.next()? {
                let invalid = |what| decoder.corrupt(at, what);
                let before = batch.len();
                match record.kind {
                    RecordKind::Entry => {
                        let entry = record::decode_entry(record.data);
                        let entry = entry.ok_or_else(|| invalid("this is not an entry"))?;
                        if !self.take(entry) {
                            return Ok(false);
                        }
                        self.confirm_applied(applied, batch);
                    }
                    RecordKind::State => {
                        let state = record::decode_state(record.data);
                        let state = state.ok_or_else(|| invalid("this is not a hard state"))?;
                        self.confirm(state.commit.min(applied.0), batch);
                    }
                    RecordKind::Snapshot => {
                        let snapshot = record::decode_snapshot(record.data);
                        let snapshot =
                            snapshot.ok_or_else(|| invalid("this is not a snapshot record"))?;
                        // The leader's snapshot replaced what this log had up to there.
                        if self.next_index <= snapshot.index
                            && self.term_at(snapshot.index) != Some(snapshot.term)
                        {
                            return Ok(false);
                        }
                        self.confirm(snapshot.index.min(applied.0), batch);
                    }
                    RecordKind::Metadata | RecordKind::Crc => {}
                }
                bytes += batch[before..]
                    .iter()
                    .map(|entry| entry.data.len())
                    .sum::<usize>();
                is_enough = bytes >= bytes_max || self.next_index > applied.0;
            }
            if !is_enough && batch.is_empty() {
                decoder.check_end()?;
            }
            let (offset, crc) = decoder.position();
            self.position = Some(Position {
                segment: *name,
                offset,
                crc,
            });
            if is_enough {
                break;
            }
        }
        Ok(true)
    }

    /// Appends an entry after its predecessor; returns whether there is no gap.
    fn take(&mut self, entry: Entry) -> bool {
        let Some(at) = entry.index.checked_sub(self.next_index) else {
            // An entry before `next_index` replaces all pending entries.
            self.pending.clear();
            return true;
        };
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        if at > self.pending.len() {
            return false;
        }
        self.pending.truncate(at);
        self.pending.push_back(entry);
        true
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let at = usize::try_from(index.checked_sub(self.next_index)?).ok()?;
        self.pending.get(at).map(|entry| entry.term)
    }

    fn confirm_applied(&mut self, (index, term): (u64, u64), batch: &mut Vec<Entry>) {
        if self.term_at(index) == Some(term) {
            self.confirm(index, batch);
        }
    }

    /// Moves entries up to this index to the batch.
    fn confirm(&mut self, index: u64, batch: &mut Vec<Entry>) {
        while self.next_index <= index
            && let Some(entry) = self.pending.pop_front()
        {
            self.next_index += 1;
            batch.push(entry);
        }
    }
}
