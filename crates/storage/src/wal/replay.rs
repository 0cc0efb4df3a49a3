//! Reads a log and combines its records.
//!
//! A log is a history of writes, not a list of entries. Replaying it keeps the last hard state, and
//! lets each entry replace all from its index on, as a new leader did. That also holds for an entry
//! before the snapshot from which the log is read.
//!
//! Invariants:
//! - The recovered entries follow the snapshot without gaps. A gap is an error.
//! - Only [`salvage`] skips corruption among the records that it needs, and no member starts from
//!   its result: a vote may be missing.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::decoder::{Decoder, Ending};
use super::error::{WalError, io_error};
use super::record::{self, Record, RecordKind};
use super::repair::Repair;
use super::segment::{self, Name, Segment, open_all};
use super::segment_reader::SegmentReader;
use super::{Metadata, WalSnapshot};
use etcd_base::disk::{Access, Disk};
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_base::pb::raftpb::{Entry, HardState};

/// The contents of a log after a snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Recovered {
    pub metadata: Metadata,
    /// The last hard state written; all zeros if there was none.
    pub hard_state: HardState,
    /// The entries after the snapshot, without gaps. The last ones may not be committed.
    pub entries: Vec<Entry>,
    /// All snapshot records in the segments read, in order.
    pub snapshots: Vec<WalSnapshot>,
    /// The repair that was necessary, if any.
    pub repair: Option<Repair>,
}

impl Recovered {
    /// Whether the log ends with a deposed leader's entries that conflict with a newer database.
    /// `applied` and `term` identify the database's last entry, and `found` is the log's term at
    /// that index.
    pub fn is_superseded(&self, (applied, term): (u64, u64), found: Option<u64>) -> bool {
        let is_older = |entry: &Entry| entry.index > applied && entry.term < term;
        applied > self.hard_state.commit
            && (found.is_some_and(|found| found != term) || self.entries.iter().any(is_older))
    }
}

/// The contents of a single segment; see [`decode_segment`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    pub recovered: Recovered,
    /// Offset after the last record.
    pub end: u64,
    /// Whether an incompletely written record follows.
    pub torn: bool,
}

/// Whether a directory contains a log.
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    Ok(!segment::list(disk, dir)?.is_empty())
}

/// Reads the metadata that identifies the log's owner.
pub fn metadata(disk: &dyn Disk, dir: &Path) -> Result<Metadata, WalError> {
    let mut found = Err(WalError::NotFound {
        dir: dir.to_owned(),
    });
    // Every segment repeats it.
    for name in segment::list(disk, dir)?.iter().rev() {
        found = segment_metadata(disk, name.path(dir));
        if !found.as_ref().is_err_and(WalError::is_corruption) {
            break;
        }
    }
    found
}

fn segment_metadata(disk: &dyn Disk, path: PathBuf) -> Result<Metadata, WalError> {
    let file = disk
        .open(&path, Access::Read)
        .map_err(io_error("open", &path))?;
    let source = SegmentReader::of_file(&*file).map_err(io_error("read", &path))?;
    let mut decoder = Decoder::new(source, path, None, true);
    let first = decoder.next()?;
    let metadata = first.and_then(|(_, record)| record::decode_metadata(record.data));
    metadata.ok_or_else(|| decoder.corrupt(0, "the segment ends before its metadata"))
}

/// Reads a log without locking or changing it, up to the point where it is currently being written.
pub fn read(disk: &dyn Disk, dir: &Path, at: &WalSnapshot) -> Result<Recovered, WalError> {
    read_with_end(disk, dir, at).map(|(recovered, _)| recovered)
}

/// Like [`read`], and also returns whether the log ends with an incomplete write.
pub fn read_with_end(
    disk: &dyn Disk,
    dir: &Path,
    at: &WalSnapshot,
) -> Result<(Recovered, bool), WalError> {
    let names = segment::needed(dir, &segment::list(disk, dir)?, at.index)?;
    let segments = open_all(disk, dir, &names, Access::Read)?;
    let (replay, ending) = Replay::run(dir, &segments, Keep::Behind(at.index))?;
    Ok((replay.finish(dir, at)?, ending.torn))
}

/// The snapshot records from which a member can start: those up to the last commit index written.
pub fn valid_snapshots(disk: &dyn Disk, dir: &Path) -> Result<Vec<WalSnapshot>, WalError> {
    let names = segment::list(disk, dir)?;
    if names.is_empty() {
        return Err(WalError::NotFound {
            dir: dir.to_owned(),
        });
    }
    let segments = open_all(disk, dir, segment::contiguous(&names), Access::Read)?;
    let (mut replay, _) = Replay::run(dir, &segments, Keep::Nothing)?;
    replay
        .snapshots
        .retain(|snapshot| snapshot.index <= replay.hard_state.commit);
    Ok(replay.snapshots)
}

/// The latest snapshot record up to `applied`, the last entry in the database. It is valid even if
/// the log does not yet say that this entry is committed. Reads segments backwards and only as many
/// as necessary.
pub fn newest_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    applied: u64,
) -> Result<Option<WalSnapshot>, WalError> {
    let names = segment::list(disk, dir)?;
    if names.is_empty() {
        return Err(WalError::NotFound {
            dir: dir.to_owned(),
        });
    }
    let (mut newest, mut index_max) = (None, applied);
    for name in segment::contiguous(&names).iter().rev() {
        let marks = marks_of(disk, dir, *name, names.last() == Some(name))?.snapshots;
        let marks = marks.into_iter().filter(|mark| mark.index <= index_max);
        newest = marks.chain(newest).max_by_key(|mark| mark.index);
        // In the logs of earlier releases, an old checkpoint may follow a newer snapshot, so an
        // earlier segment may have a later record. The log can only be read from one that precedes
        // this segment.
        index_max = index_max.min(name.first_index.saturating_sub(1));
        let is_final = |mark: &WalSnapshot| {
            mark.index >= index_max || is_mutated(Mutation::OutdatedCheckpointRecord)
        };
        if newest.as_ref().is_some_and(is_final) {
            break;
        }
    }
    Ok(newest)
}

/// The latest of [`valid_snapshots`]. Corruption of older segments does not affect it.
pub fn last_snapshot(disk: &dyn Disk, dir: &Path) -> Result<Option<WalSnapshot>, WalError> {
    let commit = match segment::list(disk, dir)?.last() {
        Some(name) => marks_of(disk, dir, *name, true)?.hard_state.commit,
        None => 0,
    };
    newest_snapshot(disk, dir, commit)
}

/// Reads a single segment, except for its entries.
fn marks_of(disk: &dyn Disk, dir: &Path, name: Name, is_last: bool) -> Result<Replay, WalError> {
    let mut replay = Replay::new(Keep::Nothing);
    replay.segments(dir, &open_all(disk, dir, &[name], Access::Read)?, is_last)?;
    Ok(replay)
}

/// What [`salvage`] has read.
#[derive(Debug)]
pub struct Salvaged {
    /// With the entries after the applied one, up to the first that may be lost.
    pub log: Recovered,
    /// Index of the last entry or snapshot read.
    pub last_index: u64,
    /// The corruption that may have cost later entries.
    pub loss: Option<WalError>,
}

/// Reads the entries after the one that a database has applied, and skips corruption before them.
/// For rescuing data, never for starting a member: what is skipped may be a vote.
pub fn salvage(
    disk: &dyn Disk,
    dir: &Path,
    (applied, applied_term): (u64, u64),
) -> Result<Salvaged, WalError> {
    let names = segment::list(disk, dir)?;
    if names.is_empty() {
        return Err(WalError::NotFound {
            dir: dir.to_owned(),
        });
    }
    let start = names.iter().rposition(|name| name.first_index <= applied);
    let segments = open_all(disk, dir, &names[start.unwrap_or(0)..], Access::Read)?;
    let (mut replay, mut loss, mut crc) = (Replay::new(Keep::Behind(applied)), None, None);
    for segment in &segments {
        let path = segment.name.path(dir);
        let source = SegmentReader::of_file(&*segment.file).map_err(io_error("read", &path))?;
        let mut decoder = Decoder::new(source, path, crc, names.last() == Some(&segment.name));
        loop {
            let (at, record) = match decoder.next() {
                Ok(Some(found)) => found,
                ended => {
                    let end = decoder.position().0;
                    match ended.and_then(|_| decoder.check_end()) {
                        Err(error) if !error.is_corruption() => return Err(error),
                        Err(error) => loss = loss.or(Some(error)),
                        Ok(()) if names.last() == Some(&segment.name) => break,
                        Ok(()) => {}
                    }
                    if !decoder.skip()? {
                        break;
                    }
                    loss = loss.or(Some(decoder.corrupt(end, "a record is missing")));
                    continue;
                }
            };
            let kind = record.kind;
            if loss.is_some() && kind == RecordKind::Entry {
                // An entry replaces all entries from its index on. So an entry at or before
                // `applied + 1` makes the skipped entries irrelevant.
                let entry = record::decode_entry(record.data.clone());
                if entry.is_none_or(|entry| entry.index.saturating_sub(1) > applied) {
                    continue;
                }
                (loss, replay.start_term) = (None, Some(applied_term));
            }
            if let Err(what) = replay.record(record) {
                loss = loss.or(Some(decoder.corrupt(at, what)));
                // The metadata differs, so the remaining records belong to another member.
                if kind == RecordKind::Metadata {
                    return Ok(replay.salvaged((applied, applied_term), loss));
                }
            }
        }
        crc = Some(decoder.position().1);
    }
    Ok(replay.salvaged((applied, applied_term), loss))
}

/// Decodes a segment as if it were the only one of a log. Never panics, whatever the bytes.
pub fn decode_segment(bytes: &[u8]) -> Result<Decoded, WalError> {
    let source = SegmentReader::of_bytes(Bytes::copy_from_slice(bytes));
    let decoder = Decoder::new(source, PathBuf::from("segment"), None, true);
    let mut replay = Replay::new(Keep::All);
    let ending = replay.segment(decoder)?;
    replay.hole.take().map_or(Ok(()), Err)?;
    Ok(Decoded {
        recovered: replay.recovered(),
        end: ending.offset,
        torn: ending.torn,
    })
}

/// Selects the entries to return.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Keep {
    /// All entries after this index.
    Behind(u64),
    All,
    Nothing,
}

/// The combined contents of the records read so far.
#[derive(Debug)]
pub(super) struct Replay {
    keep: Keep,
    entries: Vec<Entry>,
    hard_state: HardState,
    /// In encoded form.
    pub(super) metadata: Bytes,
    snapshots: Vec<WalSnapshot>,
    /// Index of the last entry or snapshot written.
    pub(super) last_index: u64,
    /// The term of the entry before the first one kept, if known.
    start_term: Option<u64>,
    /// The error for a gap that may come from copying the log while it was written.
    /// [`Replay::finish`] returns it unless the caller has taken it.
    pub(super) hole: Option<WalError>,
}

impl Replay {
    fn new(keep: Keep) -> Self {
        Self {
            keep,
            start_term: None,
            hole: None,
            entries: Vec::new(),
            hard_state: HardState::default(),
            metadata: Bytes::new(),
            snapshots: Vec::new(),
            last_index: 0,
        }
    }

    /// Reads consecutive segments; also returns the state at the end of the last one.
    pub(super) fn run(
        dir: &Path,
        segments: &[Segment],
        keep: Keep,
    ) -> Result<(Self, Ending), WalError> {
        let mut replay = Self::new(keep);
        let ending = replay.segments(dir, segments, true)?;
        Ok((replay, ending))
    }

    /// Replays consecutive segments. `has_last` says whether they include the last segment of the
    /// log.
    fn segments(
        &mut self,
        dir: &Path,
        segments: &[Segment],
        has_last: bool,
    ) -> Result<Ending, WalError> {
        let mut ending = None::<Ending>;
        for (i, segment) in segments.iter().enumerate() {
            let path = segment.name.path(dir);
            let source = SegmentReader::of_file(&*segment.file).map_err(io_error("read", &path))?;
            let crc = ending.map(|ending| ending.crc);
            let last = has_last && i + 1 == segments.len();
            ending = Some(self.segment(Decoder::new(source, path, crc, last))?);
        }
        ending.ok_or_else(|| WalError::NotFound {
            dir: dir.to_owned(),
        })
    }

    fn segment(&mut self, mut decoder: Decoder<'_>) -> Result<Ending, WalError> {
        while let Some((at, record)) = decoder.next()? {
            self.record(record)
                .map_err(|what| decoder.corrupt(at, what))?;
        }
        // Only a replay that keeps entries needs to check for lost records at the end.
        if self.keep != Keep::Nothing {
            match decoder.check_end() {
                Err(error @ WalError::Corrupt { .. }) if decoder.ends_like_copy() => {
                    self.hole = Some(error);
                }
                checked => checked?,
            }
        }
        decoder.ending()
    }

    fn record(&mut self, record: Record) -> Result<(), String> {
        match record.kind {
            // Only relevant to the decoder.
            RecordKind::Crc => {}
            RecordKind::Metadata if self.metadata.is_empty() => {
                self.metadata = Bytes::copy_from_slice(&record.data);
            }
            RecordKind::Metadata if self.metadata == record.data => {}
            RecordKind::Metadata => return Err(self.other_metadata(record.data)),
            RecordKind::State => {
                self.hard_state =
                    record::decode_state(record.data).ok_or("this is not a hard state")?;
            }
            RecordKind::Snapshot => {
                let snapshot =
                    record::decode_snapshot(record.data).ok_or("this is not a snapshot record")?;
                self.last_index = self.last_index.max(snapshot.index);
                if self.keep == Keep::Behind(snapshot.index) {
                    let term = self.start_term.replace(snapshot.term);
                    // The leader had other entries up to this index, so the following ones are
                    // invalid.
                    if term != Some(snapshot.term) {
                        self.entries.clear();
                        self.last_index = snapshot.index;
                    }
                }
                self.snapshots.push(snapshot);
            }
            RecordKind::Entry if self.keep == Keep::Nothing => {}
            RecordKind::Entry => {
                self.entry(record::decode_entry(record.data).ok_or("this is not an entry")?)?;
            }
        }
        Ok(())
    }

    fn entry(&mut self, entry: Entry) -> Result<(), String> {
        let start = match self.keep {
            Keep::Behind(index) => index,
            Keep::All | Keep::Nothing => {
                self.entries
                    .first()
                    .map_or(entry.index, |first| first.index)
                    - 1
            }
        };
        let index = entry.index;
        self.last_index = index;
        if index <= start {
            // This entry replaced all later ones, including those after the snapshot. Any that the
            // new leader sent again follow in the log.
            self.entries.clear();
            self.start_term = (index == start).then_some(entry.term);
            return Ok(());
        }
        let position = usize::try_from(index - start - 1).unwrap_or(usize::MAX);
        if position > self.entries.len() {
            let last = start.saturating_add(self.entries.len() as u64);
            return Err(format!(
                "entry {index} follows entry {last}: the entries in between are missing"
            ));
        }
        // Entries of a new leader replace uncommitted ones.
        self.entries.truncate(position);
        self.entries.push(entry);
        Ok(())
    }

    fn other_metadata(&self, data: Bytes) -> String {
        let text = |data| match record::decode_metadata(data) {
            Some(Metadata {
                node_id,
                cluster_id,
                ..
            }) => format!("member {node_id} of cluster {cluster_id}"),
            None => "nobody".to_owned(),
        };
        format!(
            "this segment belongs to {}, the log to {}",
            text(data),
            text(self.metadata.clone())
        )
    }

    /// Returns the contents if the snapshot they should start from is among them.
    pub(super) fn finish(self, dir: &Path, at: &WalSnapshot) -> Result<Recovered, WalError> {
        if let Some(hole) = self.hole {
            return Err(hole);
        }
        let found = self.snapshots.iter().filter(|mark| mark.index == at.index);
        let terms = found.map(|mark| mark.term).collect::<Vec<_>>();
        match terms.first() {
            _ if terms.contains(&at.term) => Ok(self.recovered()),
            Some(found) => Err(WalError::SnapshotMismatch {
                dir: dir.to_owned(),
                index: at.index,
                term: at.term,
                found: *found,
            }),
            None => Err(WalError::SnapshotNotFound {
                dir: dir.to_owned(),
                index: at.index,
                term: at.term,
            }),
        }
    }

    fn salvaged(self, applied: (u64, u64), loss: Option<WalError>) -> Salvaged {
        let (mut last_index, found) = (self.last_index, self.start_term);
        let mut log = self.recovered();
        if log.is_superseded(applied, found) {
            log.entries.clear();
            last_index = log.hard_state.commit;
        }
        Salvaged {
            log,
            last_index,
            loss,
        }
    }

    fn recovered(self) -> Recovered {
        Recovered {
            metadata: record::decode_metadata(self.metadata).unwrap_or_default(),
            hard_state: self.hard_state,
            entries: self.entries,
            snapshots: self.snapshots,
            repair: None,
        }
    }
}
