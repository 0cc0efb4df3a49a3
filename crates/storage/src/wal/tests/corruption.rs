//! Interrupted writes are dropped, and flipped bits are rejected with file and offset; the log
//! never returns anything that was not written.

use crate::wal::record::{FRAME_BYTES, Length};
use crate::wal::tests::*;

/// The offsets of all records in a segment, and the end of the last one.
fn record_starts(segment: &[u8]) -> Vec<usize> {
    let mut starts = vec![0];
    loop {
        let at = starts[starts.len() - 1];
        let field = segment
            .get(at..at + 8)
            .map(|field| field.try_into().unwrap());
        match field.and_then(|field| Length::from_field(u64::from_le_bytes(field))) {
            Some(length) => starts.push(at + (FRAME_BYTES + length.body()) as usize),
            None => return starts,
        }
    }
}

/// The start and end of the last record in a segment.
fn last_record(segment: &[u8]) -> (usize, usize) {
    let starts = record_starts(segment);
    (starts[starts.len() - 2], starts[starts.len() - 1])
}

/// A log with one segment whose last record, with this data, may be incomplete.
fn ending_in(data: Vec<u8>) -> (SimulatedDisk, Vec<Entry>) {
    let disk = disk();
    let mut wal = create(&disk);
    let entries = [
        entry(1, 1, vec![5; 300]),
        entry(1, 2, "kept"),
        entry(1, 3, data),
    ];
    wal.append(Some(&state(1, 2)), &entries[..2]).unwrap();
    wal.append(None, &entries[2..]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    (disk, entries.to_vec())
}

#[test]
fn a_file_that_ends_inside_its_last_record_loses_just_that() {
    for size in [0, 13, 1300] {
        let (disk, entries) = ending_in(vec![6; size]);
        let path = last_segment(&disk);
        let whole = disk.content(&path).unwrap();
        let (start, end) = last_record(&whole);
        for cut in start + 1..end {
            let disk = disk.fork();
            disk.put(&path, &whole[..cut]).unwrap();
            let (mut wal, recovered) = open(&disk).unwrap();
            assert_eq!(recovered.entries, entries[..2], "cut at {cut}");
            assert_eq!(recovered.hard_state, state(1, 2));
            let repair = recovered.repair.unwrap();
            assert_eq!((&repair.path, repair.offset), (&path, start as u64));
            assert_eq!(disk.content(&repair.copy.unwrap()).unwrap(), whole[..cut]);
            wal.append(None, &[entry(2, 3, "new")]).unwrap();
            wal.sync().unwrap();
            drop(wal);
            let (_, again) = open(&disk).unwrap();
            assert_eq!(again.repair, None, "repaired once");
            assert_eq!(again.entries.last().unwrap(), &entry(2, 3, "new"));
        }
    }
}

#[test]
fn sectors_missing_from_the_last_record_lose_just_that() {
    let (disk, entries) = ending_in(vec![6; 2500]);
    let path = last_segment(&disk);
    let whole = disk.content(&path).unwrap();
    let (start, end) = last_record(&whole);
    let sectors = (start / 512..end.div_ceil(512)).collect::<Vec<_>>();
    assert!(sectors.len() > 4);
    for missing in 1_u32..1 << sectors.len() {
        let mut torn = whole.clone();
        for (i, sector) in sectors.iter().enumerate() {
            if missing & 1 << i != 0 {
                torn[start.max(sector * 512)..(sector + 1) * 512].fill(0);
            }
        }
        let disk = disk.fork();
        disk.put(&path, &torn).unwrap();
        assert_eq!(
            read(&disk, dir(), &WalSnapshot::default()).unwrap().entries,
            entries[..2]
        );
        assert_eq!(
            open(&disk).unwrap().1.entries,
            entries[..2],
            "without {missing:b}"
        );
        assert_eq!(open(&disk).unwrap().1.repair, None);
    }
}

/// Adds a write, whose marker proves that all before it was synced. In the last write, a flipped
/// bit beside a sector of zeros looks like a tear.
fn seal(mut wal: Wal) {
    wal.append(Some(&state(9, 1)), &[]).unwrap();
    wal.sync().unwrap();
}

/// Opens a log with a flipped bit: it must either be rejected with file and offset, or read
/// correctly.
fn check_flip(disk: &SimulatedDisk, path: &Path, corrupt: &[u8], expected: &Recovered) -> bool {
    let disk = disk.fork();
    disk.put(path, corrupt).unwrap();
    match open(&disk).map(|(_, recovered)| recovered) {
        Ok(recovered) => {
            assert_eq!(
                Recovered {
                    repair: None,
                    ..recovered
                },
                *expected
            );
            let (_, again) = open(&disk).expect("refused after it was accepted");
            assert_eq!(again, *expected);
            true
        }
        Err(WalError::Corrupt {
            path: named,
            offset,
            ..
        }) => {
            assert!(
                named == path || segments(&disk).contains(&named),
                "{named:?}"
            );
            assert!(offset < disk.content(&named).unwrap().len() as u64);
            false
        }
        Err(error) => panic!("neither harmless nor refused with file and offset: {error}"),
    }
}

#[test]
fn every_flipped_bit_is_harmless_or_rejected() {
    let disk = disk();
    seal(rich(&disk));
    let expected = open(&disk).unwrap().1;
    let (mut harmless, mut rejected) = (0, 0);
    // `FLIP_EVERY=1` tests all of them.
    let all = std::env::var_os("FLIP_EVERY").is_some();
    for path in segments(&disk) {
        let whole = disk.content(&path).unwrap();
        let used = last_record(&whole).1;
        for byte in 0..whole.len() {
            // For payloads that repeat one value, it is enough to test some of the bits.
            let repeats = !all
                && byte > 40
                && byte + 40 < whole.len()
                && whole[byte - 40..byte + 40].windows(2).all(|w| w[0] == w[1]);
            for bit in 0..8 {
                if repeats && (byte + bit) % 61 != 0 {
                    continue;
                }
                let mut corrupt = whole.clone();
                corrupt[byte] ^= 1 << bit;
                let accepted = check_flip(&disk, &path, &corrupt, &expected);
                assert!(
                    accepted || byte < used,
                    "{path:?}: the zeros at {byte} belong to no record"
                );
                *(if accepted {
                    &mut harmless
                } else {
                    &mut rejected
                }) += 1;
            }
        }
    }
    println!("log: {rejected} flipped bits refused, {harmless} harmless");
    assert!(
        rejected > 5_000 && harmless > 300,
        "{rejected} refused, {harmless} harmless"
    );
}

#[test]
fn corruption_before_an_intact_record_is_not_mistaken_for_the_end() {
    // Vary the offset of the frame within its sector, so that all rules about sectors apply.
    for lead in (0..512).step_by(8) {
        let disk = disk();
        let mut wal = create(&disk);
        wal.append(None, &[entry(1, 1, vec![8; 600 + lead])])
            .unwrap();
        // Records of 64 bytes, whose length becomes zero with one flipped bit, and of 600 bytes,
        // which span sectors.
        wal.append(None, &[entry(1, 2, vec![8; 43]), entry(1, 3, vec![0; 580])])
            .unwrap();
        wal.sync().unwrap();
        let path = last_segment(&disk);
        let starts = record_starts(&disk.content(&path).unwrap());
        let end = starts[starts.len() - 1];
        seal(wal);
        let expected = open(&disk).unwrap().1;
        let whole = disk.content(&path).unwrap();
        let heads = starts[starts.len() - 3..starts.len() - 1]
            .iter()
            .flat_map(|&start| start..start + 20);
        let payloads = (end - 800..end).step_by(31);
        for byte in heads.chain(payloads) {
            for bit in 0..8 {
                let mut corrupt = whole.clone();
                corrupt[byte] ^= 1 << bit;
                check_flip(&disk, &path, &corrupt, &expected);
            }
        }
    }
}

#[test]
fn errors_include_location_and_advice() {
    let disk = disk();
    drop(rich(&disk));
    let path = segments(&disk)[1].clone();
    let mut corrupt = disk.content(&path).unwrap();
    let (start, _) = last_record(&corrupt);
    corrupt[start + 20] ^= 0x10;
    disk.put(&path, &corrupt).unwrap();
    let error = open(&disk).unwrap_err().to_string();
    let position = format!(
        ": in file {} at position: {start}. The log is damaged",
        path.display()
    );
    assert!(
        error.contains("walpb: crc mismatch: expected: ") && error.contains(&position),
        "{error}"
    );
}

#[test]
fn lengths_from_disk_are_not_trusted() {
    let (disk, _) = ending_in(vec![6; 100]);
    let path = last_segment(&disk);
    let whole = disk.content(&path).unwrap();
    let (start, _) = last_record(&whole);
    for field in [
        u64::MAX,
        1 << 55,
        0x8700_ffff_ffff_fff9,
        0x7fff_ffff_ffff_fff8,
        1,
    ] {
        let mut corrupt = whole.clone();
        corrupt[start..start + 8].copy_from_slice(&field.to_le_bytes());
        let error = decode_segment(&corrupt).unwrap_err();
        assert!(matches!(error, WalError::Corrupt { offset, .. } if offset == start as u64));
    }
}

proptest::proptest! {
    /// A short version of the fuzzer: no input makes the decoder panic.
    #[test]
    fn any_bytes_are_read_or_rejected(
        noise in proptest::collection::vec(proptest::num::u8::ANY, 0..300),
        at in 0_usize..4096,
        size in 0_usize..6000,
    ) {
        let disk = disk();
        drop(rich(&disk));
        let mut bytes = disk.content(&last_segment(&disk)).unwrap();
        bytes.splice(at..(at + noise.len()).min(4096), noise.iter().copied());
        bytes.resize(size, 0);
        let _ = decode_segment(&bytes);
        let _ = decode_segment(&noise);
    }
}

/// A log of 40 entries, each synced by itself.
fn synced_one_by_one(disk: &SimulatedDisk, segment_bytes: u64) -> Wal {
    let options = Options {
        segment_bytes,
        ..SMALL
    };
    let mut wal = Wal::create(shared(disk), dir(), METADATA, options).unwrap();
    for index in 1..=40 {
        let data = vec![6; 13 * index as usize];
        wal.append(Some(&state(1, index - 1)), &[entry(1, index, data)])
            .unwrap();
        wal.sync().unwrap();
    }
    wal
}

#[test]
fn a_hole_before_a_later_write_is_corruption_and_changes_nothing() {
    let disk = disk();
    drop(synced_one_by_one(&disk, 1 << 20));
    let path = last_segment(&disk);
    let whole = disk.content(&path).unwrap();
    let starts = record_starts(&whole);
    let last_write = starts[starts.len() - 4];
    // Whole sectors, and those that have kept an earlier content.
    let sectors = (512..last_write - 511).step_by(512).map(|at| at..at + 512);
    let stale = starts[2..]
        .iter()
        .map(|at| *at..(at + 1).next_multiple_of(512));
    let stale = stale.filter(|hole| hole.end <= last_write);
    for hole in sectors.chain(stale) {
        let (disk, mut corrupt) = (disk.fork(), whole.clone());
        corrupt[hole.clone()].fill(0);
        disk.put(&path, &corrupt).unwrap();
        assert!(
            open(&disk).is_err_and(|error| error.is_corruption()),
            "{hole:?}"
        );
        assert!(disk.content(&path).unwrap() == corrupt, "{hole:?}");
        let mut tailer = LogTailer::new(shared(&disk), dir(), 1);
        assert!(
            (0..3).any(|_| tailer.read((40, 1), usize::MAX).is_err()),
            "{hole:?}"
        );
    }
}

/// The checksum of such a record cannot tell a lost sector from one flipped bit.
#[test]
fn a_sector_with_a_single_bit_is_not_guessed() {
    let mut data = vec![0; 2000];
    data[1000] = 4;
    for is_synced in [false, true] {
        let (disk, entries) = ending_in(data.clone());
        let path = last_segment(&disk);
        let (start, end) = last_record(&disk.content(&path).unwrap());
        if is_synced {
            seal(open(&disk).unwrap().0);
        }
        let mut content = disk.content(&path).unwrap();
        let bit = content[start..end].iter().rposition(|it| *it == 4).unwrap();
        content[start + bit] = 0;
        disk.put(&path, &content).unwrap();
        match open(&disk) {
            Ok((_, log)) => assert!(!is_synced && log.entries == entries[..2]),
            Err(error) => assert!(is_synced && error.is_corruption(), "{error}"),
        }
    }
}

#[test]
fn only_the_hole_of_an_overtaken_copy_can_be_truncated() {
    let disk = disk();
    drop(synced_one_by_one(&disk, 1 << 20));
    let (path, expected) = (last_segment(&disk), open(&disk).unwrap().1.entries);
    let whole = disk.content(&path).unwrap();
    let open_with = |hole: std::ops::Range<usize>| {
        let (disk, mut content) = (disk.fork(), whole.clone());
        content[hole].fill(0);
        disk.put(&path, &content).unwrap();
        let at = WalSnapshot::default();
        let opened = Wal::open_copy(shared(&disk), dir(), &at, SMALL, |_| true);
        let log = opened.ok()?.1;
        assert!(log.repair.is_some_and(|it| it.copy.is_some()));
        assert_eq!(open(&disk).unwrap().1.entries, log.entries);
        Some(log.entries)
    };
    // A marker, an entry and a hard state per write.
    for (count, &end) in record_starts(&whole)[3..]
        .iter()
        .step_by(3)
        .take(20)
        .enumerate()
    {
        let found = open_with(end..8192);
        assert_eq!(
            found.as_deref(),
            (end % 512 != 0).then(|| &expected[..count])
        );
    }
    for sector in (512..8192).step_by(512) {
        assert_eq!(open_with(sector..sector + 512), None, "{sector}");
    }
}

#[test]
fn salvage_skips_only_corruption_that_precedes_the_entries_it_needs() {
    let disk = disk();
    drop(synced_one_by_one(&disk, 4096));
    let all = open(&disk).unwrap().1.entries;
    let mut skipped = 0;
    for path in segments(&disk) {
        let whole = disk.content(&path).unwrap();
        let starts = record_starts(&whole);
        // Not the last write, which may be torn.
        let end = starts[starts.len().saturating_sub(4)];
        for (at, bytes, filler) in (0..end)
            .step_by(37)
            .flat_map(|at| [(at, 4, b'X'), (at - at % 512, 512, 0)])
        {
            let (disk, mut content) = (disk.fork(), whole.clone());
            content[at..end.min(at + bytes)].fill(filler);
            disk.put(&path, &content).unwrap();
            let intact = salvage(&disk, dir(), (0, 0)).unwrap().log.entries.len();
            for applied in 0..40 {
                let found = salvage(&disk, dir(), (applied as u64, 1)).unwrap();
                let (entries, context) = (&found.log.entries, (&path, at, applied));
                assert!(all[applied..].starts_with(entries), "{context:?}");
                assert!(
                    found.loss.is_some() || entries.len() == 40 - applied,
                    "{context:?}"
                );
                assert!(found.loss.is_none() || applied < intact + 8, "{context:?}");
                skipped += usize::from(found.loss.is_none() && applied > intact);
            }
        }
    }
    assert!(skipped > 1000, "{skipped}");
}

#[test]
fn a_torn_value_that_contains_a_log_is_not_corruption() {
    let other = disk();
    drop(synced_one_by_one(&other, 1 << 20));
    let log = other.content(&last_segment(&other)).unwrap();
    for alignment in 0..8 {
        let (disk, entries) = ending_in([&vec![6; 1200 + alignment], &log[..1500]].concat());
        let path = last_segment(&disk);
        let mut torn = disk.content(&path).unwrap();
        torn[1024..1536].fill(0);
        disk.put(&path, &torn).unwrap();
        assert_eq!(open(&disk).unwrap().1.entries, entries[..2]);
    }
}

fn scrub(wal: &Wal) -> Option<CorruptSegment> {
    let mut scrub = wal.scrub().unwrap();
    scrub.step_bytes = 2_000;
    (0..1000).find_map(|_| scrub.step().unwrap())
}

#[test]
fn an_open_log_finds_any_lost_sector_and_retires_its_segment() {
    let count = {
        let disk = disk();
        assert_eq!(scrub(&synced_one_by_one(&disk, 4096)), None);
        segments(&disk).len()
    };
    for (number, sector) in (0..count).flat_map(|number| (0..10).map(move |it| (number, it))) {
        let disk = disk();
        let mut wal = synced_one_by_one(&disk, 4096);
        let path = segments(&disk).remove(number);
        let mut content = disk.content(&path).unwrap();
        let Some(lost) = content
            .chunks_mut(512)
            .nth(sector)
            .filter(|it| it.iter().any(|it| *it != 0))
        else {
            continue;
        };
        lost.fill(0);
        disk.put(&path, &content).unwrap();
        let corrupt = scrub(&wal).unwrap();
        assert!(
            corrupt.reason.contains(path.to_str().unwrap()),
            "{corrupt:?}"
        );
        wal.rotate().unwrap();
        assert!(
            !wal.retire(Some((&corrupt, ".aside"))).unwrap(),
            "it is still needed"
        );
        let entries = [entry(1, 41, ""), entry(1, 42, "kept")];
        wal.append(None, &entries).unwrap();
        wal.append_snapshot(41, 1, &conf_state()).unwrap();
        assert!(wal.retire(Some((&corrupt, ".aside"))).unwrap());
        assert_eq!(scrub(&wal), None);
        drop(wal);
        disk.crash(0);
        let at = newest_snapshot(&disk, dir(), 41).unwrap().unwrap();
        let (_, log) = Wal::open(shared(&disk), dir(), &at, SMALL).unwrap();
        assert_eq!(
            (log.hard_state, &log.entries[..]),
            (state(1, 39), &entries[1..])
        );
        let aside = disk.content(&path.with_extension("wal.aside")).unwrap();
        // The rotation has truncated the last one.
        assert!(aside == content || number + 1 == count);
    }
}
