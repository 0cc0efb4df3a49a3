//! Reads old entries for slow followers while the log is being written.
//!
//! A reader takes no locks and changes nothing. It remembers where its last reads ended, so that continuing there does
//! not require reading a segment from the start.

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

    /// Returns the entries `first..=last`, or fewer if they exceed `bytes_max`, or none if they have been deleted. They
    /// must be committed and all have the given term; entries with the same indices but other terms were replaced by
    /// them and are skipped.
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
        let mut entries = Vec::new();
        let mut bytes = 0;
        for name in names
            .get(start.unwrap_or(names.len())..)
            .unwrap_or_default()
        {
            let path = name.path(&self.dir);
            let file = match self.disk.open(&path, Access::Read) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                opened => opened.map_err(io_error("open", &path))?,
            };
            let source = SegmentReader::of_file(&*file).map_err(io_error("read", &path))?;
            let is_last = names.last() == Some(name);
            let mut decoder = Decoder::new(source, path, None, is_last);
            if let Some(position) = position.take() {
                decoder.go_to(position.offset, position.crc);
            }
            while let Some((at, record)) = decoder.next()? {
                if record.kind != RecordKind::Entry {
                    continue;
                }
                let entry = record::decode_entry(record.data);
                let entry = entry.ok_or_else(|| decoder.corrupt(at, "this is not an entry"))?;
                if (entry.index, entry.term) != (first + entries.len() as u64, term) {
                    continue;
                }
                bytes += entry.data.len();
                let is_enough = entry.index == last || bytes >= bytes_max;
                entries.push(entry);
                if is_enough {
                    let (offset, crc) = decoder.position();
                    self.remember(Position {
                        index: first + entries.len() as u64,
                        segment: *name,
                        offset,
                        crc,
                    });
                    return Ok(entries);
                }
            }
        }
        Ok(entries)
    }

    fn remember(&mut self, position: Position) {
        if self.places.len() == PLACES_MAX {
            self.places.remove(0);
        }
        self.places.push(position);
    }
}
