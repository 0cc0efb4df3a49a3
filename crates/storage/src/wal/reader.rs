//! Reads old entries for slow followers while the log is being written.
//!
//! A reader takes no locks and changes nothing. It remembers where its last reads ended, so that
//! continuing there does not require reading a segment from the start.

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

/// Number of remembered positions: this many followers can be served without affecting each other.
const PLACES_MAX: usize = 8;

/// See the module documentation.
#[derive(Debug)]
pub struct LogReader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    places: Vec<Position>,
}

/// A position from which to continue.
#[derive(Clone, Copy, Debug)]
struct Position {
    /// Index of the entry at this position.
    index: u64,
    segment: Name,
    offset: u64,
    /// Value of the checksum chain there.
    crc: u32,
}

impl LogReader {
    /// A reader of the log in a directory.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            places: Vec::new(),
        }
    }

    /// Returns the entries `first..=last`, or fewer if they exceed `bytes_max`, or none if they
    /// have been deleted. They must be committed and all have the given term.
    ///
    /// As in a replay, an entry replaces all from its index on. Index and term do not identify it:
    /// etcd's `--force-new-cluster` replaces uncommitted entries within their term. So this reads
    /// on until a hard state commits them, or the log ends.
    pub fn read(
        &mut self,
        first: u64,
        last: u64,
        term: u64,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, WalError> {
        let names = segment::list(&*self.disk, &self.dir)?;
        let names = segment::contiguous(&names);
        let known = self
            .places
            .iter()
            .position(|position| position.index == first);
        let mut position = known
            .map(|at| self.places.swap_remove(at))
            .filter(|position| names.contains(&position.segment));
        let start = match &position {
            Some(position) => names.iter().position(|name| *name == position.segment),
            None => names.iter().rposition(|name| name.first_index <= first),
        };
        // Each entry is stored with the cumulative size of the data and the position after the
        // entry.
        let mut found: Vec<(Entry, usize, Position)> = Vec::new();
        let is_enough = |found: &[(Entry, usize, Position)]| {
            found
                .last()
                .is_some_and(|(entry, bytes, _)| entry.index == last || *bytes >= bytes_max)
        };
        'log: for name in names
            .get(start.unwrap_or(names.len())..)
            .unwrap_or_default()
        {
            let path = name.path(&self.dir);
            let file = match self.disk.open(&path, Access::Read) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                opened => opened.map_err(io_error("open", &path))?,
            };
            let source = SegmentReader::of_file(&*file).map_err(io_error("read", &path))?;
            let is_last = names.last() == Some(name);
            let mut decoder = Decoder::new(source, path, None, is_last);
            if let Some(position) = position.take() {
                decoder.go_to(position.offset, position.crc);
            }
            while let Some((at, record)) = decoder.next()? {
                if record.kind == RecordKind::State && is_enough(&found) {
                    let state = record::decode_state(record.data);
                    let state =
                        state.ok_or_else(|| decoder.corrupt(at, "this is not a hard state"))?;
                    if state.commit >= first + found.len() as u64 - 1 {
                        break 'log;
                    }
                } else if record.kind == RecordKind::Entry {
                    let entry = record::decode_entry(record.data);
                    let entry = entry.ok_or_else(|| decoder.corrupt(at, "this is not an entry"))?;
                    found.truncate(
                        usize::try_from(entry.index.saturating_sub(first)).unwrap_or(usize::MAX),
                    );
                    if (entry.index, entry.term) == (first + found.len() as u64, term)
                        && !is_enough(&found)
                    {
                        let bytes = found.last().map_or(0, |it| it.1) + entry.data.len();
                        let (offset, crc) = decoder.position();
                        let next = Position {
                            index: entry.index + 1,
                            segment: *name,
                            offset,
                            crc,
                        };
                        found.push((entry, bytes, next));
                    }
                }
            }
        }
        if let Some((_, _, next)) = found.last() {
            self.remember(*next);
        }
        Ok(found.into_iter().map(|(entry, ..)| entry).collect())
    }

    fn remember(&mut self, position: Position) {
        if self.places.len() == PLACES_MAX {
            self.places.remove(0);
        }
        self.places.push(position);
    }
}
