//! Log files: one protobuf message, compressed with gzip, whose checksum and length show that the
//! file is complete.

use std::io::{Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::clock::{Observed, TOLERANCE_MILLISECONDS, TimeBounds};
use super::encryption::Encryption;
use super::file_error::{Defect, FileError};
use super::name::LogName;
use super::position::{Digest, DigestKey, LogPosition, is_anchor};
use super::storage::Storage;
use etcd_base::pb::archivepb::{Batch, KnownHash, KnownRevision, LogFile, Redaction};
use etcd_base::pb::raftpb::Entry;
use etcd_core::machine::{Command, Request};

/// Size of a file's content, which is in memory as a whole. Writers exceed 16 MiB only by their
/// last entries, whose size the members' settings limit.
const LOG_CONTENT_BYTES_MAX: u64 = 1 << 30;
/// The content is checked each time that this much of it has been decompressed.
const STEP_BYTES: u64 = 1 << 20;

/// An entry, decoded, with its time.
#[derive(Clone, Debug, PartialEq)]
pub struct ArchivedEntry {
    pub entry: Entry,
    pub request: Option<Request>,
    pub time: TimeBounds,
}

impl ArchivedEntry {
    /// `floor`: the earliest time of the entry before it. `None`: this is no entry.
    pub(super) fn decode(data: Bytes, observed: Observed, floor: i64) -> Option<Self> {
        let entry = Entry::decode(data).ok()?;
        let request = Request::of_entry(&entry);
        let time = observed.narrow(stamp(request.as_ref()), floor);
        Some(Self {
            entry,
            request,
            time,
        })
    }

    /// The proposer's time in milliseconds since 1970; 0: it has none.
    pub fn stamp(&self) -> i64 {
        stamp(self.request.as_ref())
    }

    /// When it was made, as it is shown: at its proposer's time where that is plausible.
    pub fn shown_time(&self) -> TimeBounds {
        let (stamp, TimeBounds { earliest, latest }) = (self.stamp(), self.time);
        let is_near = stamp > earliest.saturating_sub(TOLERANCE_MILLISECONDS)
            && stamp < latest.saturating_add(TOLERANCE_MILLISECONDS);
        if latest == 0 || stamp > 0 && is_near {
            TimeBounds {
                earliest: stamp,
                latest: stamp,
            }
        } else {
            self.time
        }
    }

    /// Whether this release cannot replay it.
    pub(super) fn is_unknown(&self) -> bool {
        self.request.is_none() && Request::is_unknown(&self.entry)
    }

    /// Whether it may change what a restore keeps. The time of other entries does not matter.
    pub fn is_change(&self) -> bool {
        match self.request.as_ref().map(|request| &request.command) {
            Some(
                Command::ClusterMemberAttrSet(_) | Command::Authenticate(_) | Command::Range(_),
            ) => false,
            Some(_) => true,
            None => self.is_unknown(),
        }
    }
}

fn stamp(request: Option<&Request>) -> i64 {
    let stamp = request.map_or(0, |request| request.header.time_milliseconds);
    i64::try_from(stamp).unwrap_or(i64::MAX)
}

impl From<&Batch> for Observed {
    fn from(batch: &Batch) -> Self {
        Self {
            bounds: TimeBounds {
                earliest: batch.earliest_milliseconds.max(0),
                latest: i64::try_from(batch.received_milliseconds).unwrap_or(i64::MAX),
            },
            skew: batch.skew_milliseconds.max(0),
        }
    }
}

/// The content of an unencrypted file.
pub fn pack(file: &LogFile) -> std::io::Result<Bytes> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(&file.encode_to_vec())?;
    Ok(packed.finish()?.into())
}

/// Compresses and encrypts a file, and adds its size and keys to its name.
pub(super) fn seal(
    name: LogName,
    file: &LogFile,
    encryption: Option<&Encryption>,
) -> std::io::Result<(LogName, Bytes)> {
    let mut content = pack(file)?;
    if let Some(encryption) = encryption {
        content = encryption.encrypt(&content[..], Vec::new())?.into();
    }
    let keys = encryption.map(Encryption::keys);
    let name = name.with_size(content.len() as u64);
    Ok((LogName { keys, ..name }, content))
}

/// A log file that is complete and is what its name says.
#[derive(Debug)]
pub(super) struct DecodedLog {
    pub name: LogName,
    pub entries: Vec<ArchivedEntry>,
    /// What the cluster's members computed around that time.
    pub hashes: Vec<KnownHash>,
    /// No change before then comes after its last entry; milliseconds since 1970.
    pub covered: i64,
    /// Empty unless the file was read from an upstream member's WAL.
    pub(super) revisions: Vec<KnownRevision>,
    pub(super) digest_key: DigestKey,
    /// The digest of the entry before it, not keyed.
    previous: Digest,
    redactions: Vec<Redaction>,
}

impl DecodedLog {
    pub(super) async fn fetch(storage: &dyn Storage, name: LogName) -> Result<Self, FileError> {
        let content = storage.get(&name.to_string()).await;
        let content = content.map_err(|error| FileError::of(&name, error))?;
        Self::decode(name, &content, 0)
    }

    /// `floor`: the earliest time of the entry before the file, which format 1 does not record.
    pub(super) fn decode(name: LogName, content: &[u8], floor: i64) -> Result<Self, FileError> {
        let decoded = unpack(&name, content).and_then(|file| Self::of(name, file, floor));
        decoded.map_err(|defect| FileError::lost(&name, defect))
    }

    fn of(name: LogName, file: LogFile, floor: i64) -> Result<Self, Defect> {
        let previous = Digest(file.previous_digest);
        let named = name.proof.map_or(Digest(0), |proof| proof.previous);
        let digest_key = DigestKey::from_bytes(&file.digest_key, name.keys.is_some());
        let digest_key = digest_key.filter(|key| key.apply(previous) == named);
        let digest_key = digest_key.ok_or(Defect::MisnamedLog)?;
        let mut floor = name.proof.map_or(floor, |_| file.floor_milliseconds);
        let mut entries = Vec::new();
        for batch in &file.batches {
            for data in &batch.entries {
                let index = name.first_index + entries.len() as u64;
                let archived = ArchivedEntry::decode(data.clone(), batch.into(), floor);
                let archived = archived.filter(|archived| archived.entry.index == index);
                let archived = archived.ok_or(Defect::LacksEntry(index))?;
                floor = archived.time.earliest;
                entries.push(archived);
            }
        }
        let covered = match (name.proof, entries.last()) {
            (Some(_), _) | (_, None) => file.covered_milliseconds,
            // Format 1 has no barriers, so only the last entry shows how far it goes.
            (None, Some(last)) => last.time.latest,
        };
        let log = Self {
            name,
            entries,
            hashes: file.hashes,
            revisions: file.revisions,
            covered,
            digest_key,
            previous,
            redactions: file.redactions,
        };
        let digest = name.proof.map(|proof| proof.digest);
        if digest.is_none() || digest == log.digest_at(name.last_index, None) {
            Ok(log)
        } else {
            Err(Defect::MisnamedLog)
        }
    }

    /// The entries up to one, and those after it.
    pub(super) fn split_after(&self, index: u64) -> (&[ArchivedEntry], &[ArchivedEntry]) {
        let at = self.entries.partition_point(|it| it.entry.index <= index);
        self.entries.split_at(at)
    }

    /// The digest of one of its entries, or of the one before them, as in its timeline's names.
    /// Format 1 needs an anchor for that, or the digest `before` the file.
    pub(super) fn digest_at(&self, index: u64, before: Option<Digest>) -> Option<Digest> {
        Some(
            self.digest_key
                .apply(self.unkeyed_digest_at(index, before)?),
        )
    }

    pub(super) fn unkeyed_digest_at(&self, index: u64, before: Option<Digest>) -> Option<Digest> {
        if !(self.name.first_index - 1..=self.name.last_index).contains(&index) {
            return None;
        }
        let (entries, _) = self.split_after(index);
        let (start, entries) = match last_anchor(entries) {
            Some(at) => (Digest::default(), &entries[at..]),
            None => (self.name.proof.map(|_| self.previous).or(before)?, entries),
        };
        let then = |digest: Digest, it: &ArchivedEntry| {
            digest.then(&it.entry, it.request.as_ref(), &self.redactions)
        };
        Some(entries.iter().fold(start, then))
    }

    /// Where it ends; `None`: it is of format 1 and has no anchor.
    pub(super) fn end(&self) -> Option<LogPosition> {
        self.name.end().or_else(|| {
            Some(LogPosition {
                index: self.name.last_index,
                anchor: self.entries[last_anchor(&self.entries)?].entry.index,
                digest: self.digest_at(self.name.last_index, None)?,
            })
        })
    }
}

fn last_anchor(entries: &[ArchivedEntry]) -> Option<usize> {
    let mut entries = entries.iter();
    entries.rposition(|archived| is_anchor(archived.request.as_ref()))
}

/// Stops as soon as the content is no message, or announces more than the limit.
fn decompress(content: &[u8]) -> Result<Vec<u8>, Defect> {
    let (mut input, mut unpacked, mut next_field) = (GzDecoder::new(content), Vec::new(), 0);
    loop {
        let read = input.by_ref().take(STEP_BYTES).read_to_end(&mut unpacked);
        if (read.map_err(Defect::Gzip)? as u64) < STEP_BYTES {
            return Ok(unpacked);
        }
        // A key and a number take at most 15 bytes.
        while let Some(mut rest) = unpacked.get(next_field..).filter(|rest| rest.len() >= 15) {
            let length = decode_key(&mut rest).and_then(|(number, kind)| match kind {
                WireType::LengthDelimited => decode_varint(&mut rest),
                _ => skip_field(kind, number, &mut rest, DecodeContext::default()).map(|()| 0),
            });
            let length = length.map_err(|_| Defect::NotALog)?;
            let end = length.saturating_add((unpacked.len() - rest.len()) as u64);
            if end > LOG_CONTENT_BYTES_MAX {
                return Err(Defect::TooLarge(LOG_CONTENT_BYTES_MAX));
            }
            next_field = end as usize;
        }
    }
}

fn unpack(name: &LogName, content: &[u8]) -> Result<LogFile, Defect> {
    if content.is_empty() {
        return Err(Defect::Empty);
    }
    let unpacked = decompress(content)?;
    let file = LogFile::decode(Bytes::from(unpacked)).map_err(|_| Defect::NotALog)?;
    let entries: usize = file.batches.iter().map(|batch| batch.entries.len()).sum();
    let timeline = name.timeline;
    let is_named = (file.cluster_id, file.restore_id)
        == (timeline.cluster_id.0, timeline.restore_id.0)
        && file.first_index == name.first_index
        && name.first_index + entries as u64 == name.last_index + 1;
    if is_named {
        Ok(file)
    } else {
        Err(Defect::MisnamedLog)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::{LogProof, TimelineId};
    use etcd_base::pb::etcdserverpb::{PutRequest, RequestHeader};

    fn put(index: u64, time_milliseconds: u64) -> Bytes {
        let request = Request {
            header: RequestHeader {
                id: index,
                time_milliseconds,
                ..RequestHeader::default()
            },
            command: Command::Put(PutRequest::default()),
        };
        let entry = Entry {
            term: 2,
            index,
            data: request.to_data(),
            ..Entry::default()
        };
        entry.encode_to_vec().into()
    }

    /// A file of format 1.
    fn sample() -> (LogName, Bytes) {
        let batch = |received_milliseconds, entries: &[(u64, u64)]| Batch {
            received_milliseconds,
            entries: entries.iter().map(|it| put(it.0, it.1)).collect(),
            ..Batch::default()
        };
        let file = LogFile {
            cluster_id: 7,
            first_index: 5,
            batches: vec![
                batch(1_000, &[(5, 0), (6, 0)]),
                batch(2_000, &[(7, 1_500), (8, 0), (9, 9_000)]),
            ],
            ..LogFile::default()
        };
        let name = LogName {
            timeline: TimelineId::parse("7-0").unwrap(),
            time: jiff::Timestamp::UNIX_EPOCH,
            first_index: 5,
            last_index: 9,
            proof: None,
            keys: None,
        };
        (name, pack(&file).unwrap())
    }

    #[test]
    fn entries_without_a_plausible_time_get_an_interval() {
        let (name, packed) = sample();
        let entries = DecodedLog::decode(name, &packed, 400).unwrap().entries;
        let times = entries.iter().map(|it| (it.time.earliest, it.time.latest));
        assert_eq!(
            times.collect::<Vec<_>>(),
            [
                (400, 1_000),
                (400, 1_000),
                (1_500, 1_500),
                (1_500, 2_000),
                (0, 2_000)
            ]
        );
    }

    #[test]
    fn known_revisions_are_stored_in_field_11() {
        let known = KnownRevision {
            index: 9,
            min: 3,
            max: 4,
        };
        let file = LogFile {
            cluster_id: 7,
            revisions: vec![known],
            ..LogFile::default()
        };
        let stored = [0x08, 7, 11 << 3 | 2, 6, 0x08, 9, 0x10, 3, 0x18, 4];
        assert_eq!(file.encode_to_vec(), stored);
    }

    #[test]
    fn a_large_file_is_read_whole() {
        let batch = |bytes| Batch {
            entries: vec![vec![0; bytes].into()],
            ..Batch::default()
        };
        // The key and the length of the second batch meet the end of a step at each of their bytes.
        for first in (STEP_BYTES as usize - 30..).take(30) {
            let file = LogFile {
                batches: vec![batch(first), batch(STEP_BYTES as usize + 100)],
                covered_milliseconds: -1,
                ..LogFile::default()
            };
            assert!(decompress(&pack(&file).unwrap()).unwrap() == file.encode_to_vec());
        }
    }

    #[test]
    fn a_file_is_read_whole_or_not_at_all() {
        let (name, packed) = sample();
        let read = |name, content: &[u8]| DecodedLog::decode(name, content, 0).map(|it| it.entries);
        let entries = read(name, &packed).unwrap();
        for length in 0..packed.len() {
            assert!(read(name, &packed[..length]).is_err(), "{length} bytes");
        }
        for at in 0..packed.len() {
            let mut corrupt = packed.to_vec();
            corrupt[at] ^= 0x10;
            // The gzip header has bytes that mean nothing.
            let read = read(name, &corrupt);
            assert!(read.is_err() || read.unwrap() == entries, "byte {at}");
        }
        let longer = LogName {
            last_index: 10,
            ..name
        };
        let of_another_history = LogName {
            proof: Some(LogProof::default()),
            ..name
        };
        for other in [longer, of_another_history] {
            let rejected = read(other, &packed).unwrap_err().to_string();
            assert!(rejected.contains("do not match its name"), "{rejected}");
        }
    }
}
