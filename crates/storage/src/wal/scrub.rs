//! Verifies the segments of a log that is being written, in steps and without the page cache.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::decoder::Decoder;
use super::error::{WalError, io_error};
use super::segment::{self, Name};
use super::segment_reader::SegmentReader;
use etcd_base::disk::{Access, Disk};

/// Amount of data verified per step.
const STEP_BYTES: u64 = 1 << 20;

/// A segment that has lost some of what was written to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptSegment {
    pub(super) name: Name,
    /// The file and a description of the corruption.
    pub reason: String,
}

/// See the module documentation.
#[derive(Debug)]
pub struct LogScrub {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The segments not verified yet.
    names: VecDeque<Name>,
    /// The segments that must exist.
    held: Vec<Name>,
    /// The end of the durable records in the last segment.
    synced_offset: u64,
    pub(super) step_bytes: u64,
    offset: u64,
    /// The value of the chain there, if known.
    crc: Option<u32>,
    /// How much has been verified.
    pub bytes: u64,
}

impl LogScrub {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        held: Vec<Name>,
        synced_offset: u64,
    ) -> Result<Self, WalError> {
        let listed = segment::list(&*disk, dir)?;
        let listed = segment::contiguous(&listed).iter();
        let names: BTreeSet<_> = listed.chain(&held).copied().collect();
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            names: names.into_iter().collect(),
            held,
            synced_offset,
            step_bytes: STEP_BYTES,
            offset: 0,
            crc: None,
            bytes: 0,
        })
    }

    /// Whether everything has been verified, or corruption was found.
    pub fn is_finished(&self) -> bool {
        self.names.is_empty()
    }

    /// Verifies the next part. A segment that was deleted after the scrub began counts as corrupt
    /// if the log needed it then.
    pub fn step(&mut self) -> Result<Option<CorruptSegment>, WalError> {
        let Some(name) = self.names.front().copied() else {
            return Ok(None);
        };
        let path = name.path(&self.dir);
        let reason = match self.verify(&path) {
            Ok(()) => return Ok(None),
            Err(WalError::Corrupt { offset, what, .. }) => {
                format!("{} is damaged at offset {offset}: {what}", path.display())
            }
            Err(WalError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                if !self.held.contains(&name) {
                    self.next_segment(None);
                    return Ok(None);
                }
                format!("{} is missing", path.display())
            }
            Err(error) => return Err(error),
        };
        self.names.clear();
        Ok(Some(CorruptSegment { name, reason }))
    }

    fn verify(&mut self, path: &Path) -> Result<(), WalError> {
        let file = self.disk.open(path, Access::Read);
        let file = file.map_err(io_error("open", path))?;
        let source = SegmentReader::of_file(&*file).map_err(io_error("read", path))?;
        let synced = match self.names.len() {
            1 => self.synced_offset,
            _ => source.size(),
        };
        let source = source.uncached(synced);
        // No record that was synced may be incomplete.
        let mut decoder = Decoder::new(source, path.to_owned(), self.crc, false);
        if let Some(crc) = self.crc.filter(|_| self.offset > 0) {
            decoder.go_to(self.offset, crc);
        }
        let began = self.offset;
        while decoder.next()?.is_some() {
            let (offset, crc) = decoder.position();
            self.bytes += offset - self.offset;
            (self.offset, self.crc) = (offset, Some(crc));
            if offset - began >= self.step_bytes {
                return Ok(());
            }
        }
        let (end, _) = decoder.position();
        if end < synced {
            return Err(decoder.corrupt(end, "records that were synced are missing"));
        }
        self.next_segment(Some(decoder.ending()?.crc));
        Ok(())
    }

    fn next_segment(&mut self, crc: Option<u32>) {
        self.names.pop_front();
        (self.offset, self.crc) = (0, crc);
    }
}
