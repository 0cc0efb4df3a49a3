//! Finds the end of the last segment, and distinguishes writes interrupted by a power failure from corruption.
//!
//! The last segment contains zeros after its last record. An interrupted write leaves either the old or the new content
//! in each sector that it touched, and the old content after the last synced record is zeros. This determines how to
//! treat a record that cannot be read:
//!
//! - Anything that an interrupted write cannot cause is corruption and is rejected: a corrupted record without a missing
//!   sector, a length that contradicts its record, or a missing length in front of an existing record.
//! - Some states can be caused by either an interrupted write or a single flipped bit: a zero length at the very end of
//!   a sector that is followed by its record, and a missing sector in which only one bit was set. If the checksum
//!   proves what the record was, it is kept, and the bytes are repaired.
//! - Any other record that lacks a whole sector or extends beyond the file was never synced: the log ends before it.
//! - The log also ends before a stray bit among the zeros.
//! - Neither applies if a sync marker follows: then the record was durable, and its loss is corruption
//!   ([`has_sync_marker`]).
//!
//! This is stricter than etcd, which treats every unreadable record with a run of zeros as an interrupted write and
//! every zero length as the end, and may therefore drop acknowledged entries because of a single flipped bit.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::record::{FRAME_BYTES, Length, Record, RecordHeader, RecordKind};
use super::segment_reader::SegmentReader;
use etcd_base::disk::SECTOR_BYTES;

/// The Castagnoli polynomial with its bits reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Bytes that must be written to a segment so that others can read what was read here.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct TailRepair {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

/// The meaning of a position without a readable record.
#[derive(Debug, PartialEq)]
pub(super) enum Tail {
    /// The log ends here.
    End,
    /// An incompletely written record: the log ends here.
    Torn,
    /// This record, with a frame of this length, after the repair.
    Kept(Record, Length, TailRepair),
    Damaged,
}

/// Examines the unreadable frame at `at` in the last segment; `crc` is the value of the chain before it.
pub(super) fn classify_frame(
    source: &mut SegmentReader<'_>,
    at: u64,
    crc: u32,
) -> io::Result<Tail> {
    let head = at + FRAME_BYTES;
    let Some(field) = source.length_field(at)? else {
        let rest = source.bytes(at, head)?;
        return Ok(if is_zero(&rest) {
            Tail::End
        } else {
            Tail::Torn
        });
    };
    // The rest of the length's own sector, which was written either together with the length or not at all.
    let beside = source.bytes(head, sector_after(at))?;
    match field {
        0 if beside.is_empty() => lost_length(source, at, crc),
        0 if bits(&beside) <= 1 => Ok(Tail::End),
        0 => Ok(Tail::Damaged),
        _ if !beside.is_empty() && is_zero(&beside) => Ok(Tail::End),
        _ => broken_record(source, at, field, crc),
    }
}

/// Whether a sync marker follows the unreadable frame at `at`. The search ends after `zeros_max` consecutive zeros.
///
/// Frames with an intact header are skipped as a whole, so a value that contains a marker is only mistaken for one if the start
/// of its frame is lost.
pub(super) fn has_sync_marker(
    source: &mut SegmentReader<'_>,
    mut at: u64,
    zeros_max: u64,
) -> io::Result<bool> {
    let (first, mut last_data) = (at, at);
    while at < source.size() && at - last_data < zeros_max {
        let chunk = source.bytes(at, at + 8 * SECTOR_BYTES)?;
        let mut fields = chunk.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it));
        let Some((skipped, field)) = (0..).zip(&mut fields).find(|(_, field)| *field != 0) else {
            at += 8 * SECTOR_BYTES;
            continue;
        };
        let head = at + (skipped + 1) * FRAME_BYTES;
        let header = RecordHeader::parse(&source.bytes(head, head + RecordHeader::BYTES_MAX)?);
        let frame = Length::from_field(field).zip(header.ok());
        at = match frame.filter(|(length, header)| length.record == header.record()) {
            Some((_, header)) if header.kind == RecordKind::Crc && head > first + FRAME_BYTES => {
                return Ok(true);
            }
            Some((length, _)) => head.saturating_add(length.body()),
            None => head,
        };
        last_data = at;
    }
    Ok(false)
}

/// Handles a zero length at the end of a sector: the record is kept if the next sector starts with a record that must
/// have had a length there.
fn lost_length(source: &mut SegmentReader<'_>, at: u64, crc: u32) -> io::Result<Tail> {
    let head = at + FRAME_BYTES;
    let Ok(header) = RecordHeader::parse(&source.bytes(head, head + RecordHeader::BYTES_MAX)?)
    else {
        return Ok(Tail::End);
    };
    let length = Length::of(header.record());
    if header.record() > source.size() - head {
        return Ok(Tail::End);
    }
    let bytes = source.bytes(head, head + length.record)?;
    Ok(
        match Record::decode(&bytes).filter(|record| record.continues(crc)) {
            Some(record) => {
                let mend = TailRepair {
                    offset: at,
                    bytes: length.field().to_le_bytes().to_vec(),
                };
                Tail::Kept(record, length, mend)
            }
            None => Tail::End,
        },
    )
}

/// Handles a corrupted record with an existing length.
fn broken_record(
    source: &mut SegmentReader<'_>,
    at: u64,
    field: u64,
    crc: u32,
) -> io::Result<Tail> {
    let head = at + FRAME_BYTES;
    let parsed = RecordHeader::parse(&source.bytes(head, head + RecordHeader::BYTES_MAX)?);
    // The first byte that shows that the header is corrupted, or the first byte after the header.
    let header_end = head + parsed.map_or_else(|wrong| wrong + 1, |header| header.bytes);
    let header_is_torn = !missing(source, head, header_end)?.is_empty();
    let header = match parsed {
        _ if header_is_torn => return Ok(Tail::Torn),
        Err(_) => return Ok(Tail::Damaged),
        Ok(header) => header,
    };
    let length = Length::of(header.record());
    if length.field() != field {
        return Ok(Tail::Damaged);
    }
    let missing = missing(source, head, head + length.body())?;
    if missing.is_empty() {
        return Ok(Tail::Damaged);
    }
    if head + length.body() > source.size() {
        return Ok(Tail::Torn);
    }
    let bytes = source.bytes(head, head + length.record)?;
    Ok(match correct_flipped_bit(&bytes, header, crc) {
        None => Tail::Torn,
        Some((position, byte)) => {
            let offset = head + position as u64;
            let mut with_tail_repair = bytes.to_vec();
            with_tail_repair[position] = byte;
            match Record::decode(&with_tail_repair.into()) {
                Some(record) if missing.iter().any(|sector| sector.contains(&offset)) => {
                    Tail::Kept(
                        record,
                        length,
                        TailRepair {
                            offset,
                            bytes: vec![byte],
                        },
                    )
                }
                _ => Tail::Damaged,
            }
        }
    })
}

/// The sectors in `head..end` after the frame's first one that are all zeros, and the part beyond the end of the file.
fn missing(source: &mut SegmentReader<'_>, head: u64, end: u64) -> io::Result<Vec<Range<u64>>> {
    let mut missing = Vec::new();
    let mut at = sector_after(head - 1);
    while at < end.min(source.size()) {
        if is_zero(&source.bytes(at, at + SECTOR_BYTES)?) {
            missing.push(at..at + SECTOR_BYTES);
        }
        at += SECTOR_BYTES;
    }
    if end > source.size() {
        missing.push(source.size()..end);
    }
    Ok(missing)
}

/// The end of the sector that contains this byte.
fn sector_after(at: u64) -> u64 {
    at - at % SECTOR_BYTES + SECTOR_BYTES
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|&byte| byte == 0)
}

fn bits(bytes: &[u8]) -> u32 {
    bytes.iter().map(|byte| byte.count_ones()).sum()
}

/// The position and correct value of the only byte in a payload in which flipping one bit corrects the checksum. A
/// flipped bit in the checksum itself is reported as the unchanged last byte.
fn correct_flipped_bit(record: &Bytes, header: RecordHeader, crc: u32) -> Option<(usize, u8)> {
    let payload = record.get(header.bytes as usize..)?;
    let difference = crc32c::crc32c_append(crc, payload) ^ header.crc;
    if difference.count_ones() == 1 {
        let position = header.bytes as usize - 1;
        return Some((position, *record.get(position)?));
    }
    let from_end = flipped_bit(difference, payload.len())?;
    let position = record.len() - 1 - from_end / 8;
    Some((position, record.get(position)? ^ 0x80 >> (from_end % 8)))
}

/// The bit, counted from the last one, that changes the checksum of `bytes` bytes by `difference`.
fn flipped_bit(difference: u32, bytes: usize) -> Option<usize> {
    let mut change = POLYNOMIAL;
    (0..bytes * 8).find(|_| {
        let found = change == difference;
        change = change >> 1 ^ if change & 1 == 1 { POLYNOMIAL } else { 0 };
        found
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::record::Encoder;
    use etcd_base::pb::raftpb::Entry;

    const PREVIOUS: u32 = 77;

    /// A segment with zeros up to `at`, a record of `data`, and zeros up to `size`.
    fn segment(at: usize, data: &[u8], size: usize) -> Vec<u8> {
        let mut encoder = Encoder::new(PREVIOUS);
        let data = Bytes::copy_from_slice(data);
        encoder.entry(&Entry {
            term: 1,
            index: 1,
            data,
            ..Entry::default()
        });
        let mut segment = vec![0; at];
        segment.extend_from_slice(encoder.bytes());
        segment.resize(segment.len().max(size), 0);
        segment
    }

    fn verdict(segment: &[u8], at: usize) -> Tail {
        classify_frame(
            &mut SegmentReader::of_bytes(Bytes::copy_from_slice(segment)),
            at as u64,
            PREVIOUS,
        )
        .unwrap()
    }

    #[test]
    fn a_missing_sector_is_a_torn_write() {
        let mut torn = segment(400, &[7; 1500], 4096);
        torn[1024..1536].fill(0);
        assert_eq!(verdict(&torn, 400), Tail::Torn);
        torn[512..1024].fill(0);
        assert_eq!(
            verdict(&torn, 400),
            Tail::Torn,
            "with the end of the header"
        );
        let whole = segment(504, &[7; 1500], 4096);
        assert_eq!(
            verdict(&[&whole[..512], &[0; 3584]].concat(), 504),
            Tail::Torn
        );
        for cut in [513, 600, 1000, 1999] {
            assert_eq!(
                verdict(&whole[..cut], 504),
                Tail::Torn,
                "the file ends at {cut}"
            );
        }
    }

    #[test]
    fn zeros_that_are_not_a_whole_sector_are_corruption() {
        let mut corrupt = segment(400, &[7; 1500], 4096);
        corrupt[1030..1500].fill(0);
        assert_eq!(verdict(&corrupt, 400), Tail::Damaged);
        let mut corrupt = segment(400, &[7; 50], 4096);
        corrupt[430..512].fill(0);
        assert_eq!(
            verdict(&corrupt, 400),
            Tail::Damaged,
            "the frame's own sector"
        );
    }

    #[test]
    fn zeros_in_the_payload_do_not_hide_corruption() {
        let whole = segment(400, &[0; 1500], 4096);
        for (byte, bit) in [
            (400, 4),
            (407, 2),
            (408, 1),
            (410, 0),
            (412, 6),
            (418, 3),
            (430, 0),
            (1700, 7),
        ] {
            let mut corrupt = whole.clone();
            corrupt[byte] ^= 1 << bit;
            assert_eq!(
                verdict(&corrupt, 400),
                Tail::Damaged,
                "bit {bit} of byte {byte}"
            );
        }
    }

    #[test]
    fn a_stray_bit_in_the_zeros_is_the_end() {
        for at in [400, 496, 504] {
            for (byte, bit) in [
                (at, 0),
                (at + 1, 3),
                (at + 7, 7),
                (at + 9, 2),
                (at + 700, 1),
            ] {
                let mut zeros = vec![0; 4096];
                zeros[byte] = 1 << bit;
                let verdict = verdict(&zeros, at);
                assert!(
                    matches!(verdict, Tail::End | Tail::Torn),
                    "bit {bit} of byte {byte}: {verdict:?}"
                );
            }
        }
    }

    #[test]
    fn a_lost_length_is_corruption_or_repaired() {
        let mut corrupt = segment(400, &[7; 300], 4096);
        corrupt[400..408].fill(0);
        assert_eq!(verdict(&corrupt, 400), Tail::Damaged);

        let whole = segment(504, &[7; 300], 4096);
        let mut lost = whole.clone();
        lost[504..512].fill(0);
        let Tail::Kept(record, length, mend) = verdict(&lost, 504) else {
            panic!("not kept")
        };
        lost[mend.offset as usize..][..mend.bytes.len()].copy_from_slice(&mend.bytes);
        assert_eq!(lost, whole);
        assert!(record.continues(PREVIOUS));
        assert_eq!(length.field().to_le_bytes(), whole[504..512]);
        lost[504..512].fill(0);
        lost[600] ^= 1;
        assert_eq!(verdict(&lost, 504), Tail::End);
    }

    #[test]
    fn a_sector_that_had_one_bit_is_repaired() {
        // The record ends 32 bytes into a sector.
        let overhead = segment(400, &[7; 800], 0).len() - 400 - 800;
        let mut data = vec![7; 512 * 3 + 32 - 400 - overhead];
        let unpadded = data.len() - 32..;
        data[unpadded].fill(0);
        data[512 * 3 + 5 - 400 - overhead] = 4;
        let mut torn = segment(400, &data, 4096);
        let byte = torn.iter().rposition(|&byte| byte != 0).unwrap();
        assert_eq!(torn[byte], 4);
        torn[byte] = 0;
        let Tail::Kept(record, _, mend) = verdict(&torn, 400) else {
            panic!("not kept")
        };
        assert_eq!(
            mend,
            TailRepair {
                offset: byte as u64,
                bytes: vec![4]
            }
        );
        assert!(record.continues(PREVIOUS));
    }

    #[test]
    fn the_checksum_locates_a_flipped_bit() {
        let bytes = (0..200).map(|i| (i * 37) as u8).collect::<Vec<_>>();
        let right = crc32c::crc32c_append(9, &bytes);
        for bit in (0..bytes.len() * 8).step_by(7) {
            let mut turned = bytes.clone();
            turned[bit / 8] ^= 1 << (bit % 8);
            let difference = crc32c::crc32c_append(9, &turned) ^ right;
            let found = flipped_bit(difference, bytes.len()).unwrap();
            assert_eq!(bytes.len() * 8 - 1 - found, bit);
        }
    }
}
