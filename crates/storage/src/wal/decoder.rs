//! Decodes the records of a segment in order and verifies the checksum chain.
//!
//! Each record's checksum continues that of its predecessor, also across segments, so a missing or
//! reordered record is noticed like a changed one. Only the last segment may end with an incomplete
//! record. A sync marker shortly after the apparent end proves that the end is a hole in durable
//! records, which is corruption.

use std::path::PathBuf;

use super::error::{WalError, io_error};
use super::record::{FRAME_BYTES, Length, Record, RecordKind};
use super::segment_reader::SegmentReader;
use super::tail::{self, Tail};
use etcd_base::disk::SECTOR_BYTES;
use etcd_base::mutation::{Mutation, is_mutated};

/// How far the zeros after the last complete record are searched for a sync marker. Searching all
/// would slow every start.
const ZEROS_SEARCHED_BYTES: u64 = 4 << 20;

/// Reads a single segment.
pub(super) struct Decoder<'a> {
    source: SegmentReader<'a>,
    path: PathBuf,
    /// Whether it is the last segment of the log; only there may a record be incomplete.
    last: bool,
    at: u64,
    records: u64,
    /// Current value of the chain; `None` until it is known from the first segment read.
    crc: Option<u32>,
    torn: bool,
}

/// The state at the end of a segment.
#[derive(Debug)]
pub(super) struct Ending {
    /// Offset after the last record.
    pub(super) offset: u64,
    /// Value of the chain there.
    pub(super) crc: u32,
    /// Whether an incompletely written record follows.
    pub(super) torn: bool,
}

impl<'a> Decoder<'a> {
    /// Continues with the next segment of a log whose chain has the value `crc`.
    pub(super) fn new(
        source: SegmentReader<'a>,
        path: PathBuf,
        crc: Option<u32>,
        last: bool,
    ) -> Self {
        Self {
            source,
            path,
            last,
            at: 0,
            records: 0,
            crc,
            torn: false,
        }
    }

    /// Continues after a record read earlier by another decoder of this segment; see
    /// [`Decoder::position`].
    pub(super) fn go_to(&mut self, at: u64, crc: u32) {
        (self.at, self.crc) = (at, Some(crc));
        // The head of the segment has already been read.
        self.records = 2;
    }

    /// Offset after the last record read, and the value of the chain there.
    pub(super) fn position(&self) -> (u64, u32) {
        (self.at, self.crc.unwrap_or_default())
    }

    /// The next record and its offset; `None` at the end. Checksum records are handled internally.
    pub(super) fn next(&mut self) -> Result<Option<(u64, Record)>, WalError> {
        loop {
            let at = self.at;
            let Some((record, length)) = self.read()? else {
                return Ok(None);
            };
            let expected = match self.records {
                0 => RecordKind::Crc,
                1 => RecordKind::Metadata,
                _ => record.kind,
            };
            if record.kind != expected {
                return Err(
                    self.corrupt(at, "a segment must start with a checksum and the metadata")
                );
            }
            self.at += FRAME_BYTES + length.body();
            self.records += 1;
            self.crc = Some(record.crc);
            if record.kind != RecordKind::Crc {
                return Ok(Some((at, record)));
            }
        }
    }

    /// Fails if the apparent end of the last segment is a hole in durable records. Call this after
    /// [`Decoder::next`] has returned `None`.
    pub(super) fn check_end(&mut self) -> Result<(), WalError> {
        if !self.last || is_mutated(Mutation::IgnoreSyncMarker) {
            return Ok(());
        }
        let zeros_max = if self.torn {
            u64::MAX
        } else {
            ZEROS_SEARCHED_BYTES
        };
        let found = tail::has_sync_marker(&mut self.source, self.at, zeros_max);
        if !found.map_err(io_error("read", &self.path))? {
            return Ok(());
        }
        // Read the frame again: a running member may have written the record and the sync marker
        // since the first read.
        self.source.forget();
        match self.frame(self.at).map_err(io_error("read", &self.path))? {
            Frame::Record(..) => Ok(()),
            _ => self
                .corruption(
                    self.at,
                    "a record is missing, although later ones were written after it was synced",
                )
                .map(drop),
        }
    }

    /// Whether the records end in the middle of a sector whose rest is zeros, as in a segment that
    /// was copied while it was being written.
    pub(super) fn ends_like_copy(&self) -> bool {
        !self.torn && !self.at.is_multiple_of(SECTOR_BYTES)
    }

    /// Skips to the end of the next frame with an intact header, and takes the chain from there.
    /// Returns whether there is one.
    pub(super) fn skip(&mut self) -> Result<bool, WalError> {
        let found = self
            .source
            .leniently(|source| tail::next_header(source, self.at, u64::MAX));
        let Some((frame, header)) = found.map_err(io_error("read", &self.path))? else {
            return Ok(false);
        };
        self.go_to(frame.end, header.crc);
        self.torn = false;
        Ok(true)
    }

    fn corruption(
        &self,
        at: u64,
        what: impl Into<String>,
    ) -> Result<Option<(Record, Length)>, WalError> {
        if is_mutated(Mutation::KeepIdAfterLogCorruption) {
            Ok(None)
        } else {
            Err(self.corrupt(at, what))
        }
    }

    /// The state at the end. Call this after [`Decoder::next`] has returned `None`.
    pub(super) fn ending(self) -> Result<Ending, WalError> {
        match self.crc {
            Some(crc) if self.records > 1 => Ok(Ending {
                offset: self.at,
                crc,
                torn: self.torn,
            }),
            _ => Err(self.corrupt(self.at, "the segment ends before its metadata")),
        }
    }

    /// An error about the record at `offset`.
    pub(super) fn corrupt(&self, offset: u64, what: impl Into<String>) -> WalError {
        WalError::Corrupt {
            path: self.path.clone(),
            offset,
            what: what.into(),
        }
    }

    fn read(&mut self) -> Result<Option<(Record, Length)>, WalError> {
        let at = self.at;
        if at >= self.source.size() {
            return Ok(None);
        }
        let what = match self.frame(at).map_err(io_error("read", &self.path))? {
            Frame::Record(record, length) => return Ok(Some((record, length))),
            Frame::Zero if !self.last => return Ok(None),
            Frame::Zero => "a record without a length".to_owned(),
            Frame::Broken(what) if !self.last => return Err(self.corrupt(at, what)),
            Frame::Broken(what) => what,
        };
        match tail::classify_frame(&mut self.source, at).map_err(io_error("read", &self.path))? {
            Tail::End => Ok(None),
            Tail::Torn => {
                self.torn = true;
                Ok(None)
            }
            Tail::Damaged => self.corruption(at, what),
        }
    }

    fn frame(&mut self, at: u64) -> std::io::Result<Frame> {
        let Some(field) = self.source.length_field(at)? else {
            return Ok(Frame::Broken("the segment ends inside a length".into()));
        };
        if field == 0 {
            return Ok(Frame::Zero);
        }
        let head = at + FRAME_BYTES;
        let Some(length) = Length::from_field(field) else {
            return Ok(Frame::Broken(format!(
                "{field:#018x} is not a valid record length"
            )));
        };
        if length.body() > self.source.size() - head {
            let what = format!(
                "a record of {} bytes extends beyond the segment",
                length.record
            );
            return Ok(Frame::Broken(what));
        }
        let bytes = self.source.bytes(head, head + length.record)?;
        let Some(record) = Record::decode(&bytes) else {
            return Ok(Frame::Broken("this is not a record".into()));
        };
        let computed = match (record.kind, self.crc) {
            (RecordKind::Crc, None) => record.crc,
            (_, previous) => crc32c::crc32c_append(previous.unwrap_or_default(), &record.data),
        };
        Ok(if computed == record.crc {
            Frame::Record(record, length)
        } else {
            // etcd's text, which operators may search for.
            Frame::Broken(format!(
                "walpb: crc mismatch: expected: {:x} computed: {computed:x}",
                record.crc
            ))
        })
    }
}

enum Frame {
    Record(Record, Length),
    Zero,
    Broken(String),
}
