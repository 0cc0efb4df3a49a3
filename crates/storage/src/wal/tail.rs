//! Finds the end of the last segment, and distinguishes writes interrupted by a power failure from
//! corruption.
//!
//! The last segment contains zeros after its last record. An interrupted write leaves either the
//! old or the new content in each sector that it touched, and the old content after the last synced
//! record is zeros. This determines how to treat a record that cannot be read:
//!
//! - Anything that an interrupted write cannot cause is corruption: a wrong record without a
//!   missing sector, a length that contradicts its record, or a missing length in front of a record
//!   in the same sector.
//! - A record that lacks a whole sector or extends beyond the file was never synced: the log ends
//!   before it.
//! - The log also ends before a stray bit among the zeros.
//! - Neither applies if a sync marker follows: then the record was durable, and its loss is
//!   corruption ([`has_sync_marker`]).
//!
//! Deliberately absent: correcting a record. Among the millions of bits of a large one, some single
//! bit often explains the checksum of a torn write, too.

use std::io;
use std::ops::Range;

use super::record::{FRAME_BYTES, Length, RecordHeader, RecordKind};
use super::segment_reader::SegmentReader;
use etcd_base::disk::SECTOR_BYTES;

/// The meaning of a position without a readable record.
#[derive(Debug, PartialEq)]
pub(super) enum Tail {
    /// The log ends here.
    End,
    /// An incompletely written record: the log ends here.
    Torn,
    Damaged,
}

/// Examines the unreadable frame at `at` in the last segment.
pub(super) fn classify_frame(source: &mut SegmentReader<'_>, at: u64) -> io::Result<Tail> {
    let head = at + FRAME_BYTES;
    let Some(field) = source.length_field(at)? else {
        let rest = source.bytes(at, head)?;
        return Ok(if is_zero(&rest) {
            Tail::End
        } else {
            Tail::Torn
        });
    };
    // The rest of the length's own sector, which was written either together with the length or not
    // at all.
    let beside = source.bytes(head, sector_after(at))?;
    match field {
        0 if beside.is_empty() && bits(&source.bytes(head, sector_after(head))?) > 1 => {
            Ok(Tail::Torn)
        }
        0 if bits(&beside) <= 1 => Ok(Tail::End),
        0 => Ok(Tail::Damaged),
        _ if !beside.is_empty() && is_zero(&beside) => Ok(Tail::End),
        _ => broken_record(source, at, field),
    }
}

/// Whether a sync marker follows the unreadable frame at `at`. The search ends after `zeros_max`
/// consecutive zeros.
///
/// Frames with an intact header are skipped as a whole, so a value that contains a marker is only
/// mistaken for one if the start of its frame is lost.
pub(super) fn has_sync_marker(
    source: &mut SegmentReader<'_>,
    first: u64,
    zeros_max: u64,
) -> io::Result<bool> {
    let mut at = first;
    while let Some((frame, header)) = next_header(source, at, zeros_max)? {
        if header.kind == RecordKind::Crc && frame.start > first {
            return Ok(true);
        }
        at = frame.end;
    }
    Ok(false)
}

/// The first frame from `at` on whose length agrees with its header. The search ends after
/// `zeros_max` consecutive zeros.
pub(super) fn next_header(
    source: &mut SegmentReader<'_>,
    mut at: u64,
    zeros_max: u64,
) -> io::Result<Option<(Range<u64>, RecordHeader)>> {
    let mut last_data = at;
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
        if let Some((length, header)) = frame.filter(|(length, it)| length.record == it.record()) {
            let end = head.saturating_add(length.body());
            return Ok(Some((head - FRAME_BYTES..end, header)));
        }
        (at, last_data) = (head, head);
    }
    Ok(None)
}

/// Handles an unreadable record with an existing length.
fn broken_record(source: &mut SegmentReader<'_>, at: u64, field: u64) -> io::Result<Tail> {
    let head = at + FRAME_BYTES;
    let parsed = RecordHeader::parse(&source.bytes(head, head + RecordHeader::BYTES_MAX)?);
    // The first byte that shows that the header is corrupted, or the first byte after the header.
    let header_end = head + parsed.map_or_else(|wrong| wrong + 1, |header| header.bytes);
    let length = parsed.ok().map(|header| Length::of(header.record()));
    let end = length
        .filter(|length| length.field() == field)
        .map_or(header_end, |length| head + length.body());
    Ok(if lacks_sector(source, head, end)? {
        Tail::Torn
    } else {
        Tail::Damaged
    })
}

/// Whether `head..end` extends beyond the file, or a sector of it after the frame's first one is
/// all zeros.
fn lacks_sector(source: &mut SegmentReader<'_>, head: u64, end: u64) -> io::Result<bool> {
    if end > source.size() {
        return Ok(true);
    }
    for at in (sector_after(head - 1)..end).step_by(SECTOR_BYTES as usize) {
        if is_zero(&source.bytes(at, at + SECTOR_BYTES)?) {
            return Ok(true);
        }
    }
    Ok(false)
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::wal::record::Encoder;
    use etcd_base::pb::raftpb::Entry;

    /// A segment with zeros up to `at`, a record of `data`, and zeros up to `size`.
    fn segment(at: usize, data: &[u8], size: usize) -> Vec<u8> {
        let mut encoder = Encoder::new(77);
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
    fn zeros_in_the_payload_do_not_hide_a_corrupt_header() {
        let whole = segment(400, &[0; 1500], 4096);
        for (byte, bit) in [(400, 4), (407, 2), (408, 1), (410, 0)] {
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
    fn a_lost_length_is_corruption_unless_it_ends_a_sector() {
        for (at, expected) in [(400, Tail::Damaged), (504, Tail::Torn)] {
            let mut lost = segment(at, &[7; 300], 4096);
            lost[at..at + 8].fill(0);
            assert_eq!(verdict(&lost, at), expected);
        }
    }
}
