//! A tailer gets every committed entry once and in order, whenever it reads.

use proptest::prelude::*;

use super::*;

/// One step in the life of a log.
#[derive(Clone, Debug)]
enum Step {
    /// A new leader, of whose log this many entries beyond the committed ones are new here.
    Elect(usize),
    /// Sizes of new entries.
    Append(Vec<usize>),
    /// This many more entries are committed; whether the log records it.
    Commit(usize, bool),
    /// Reads up to this size.
    Read(usize),
    /// A checkpoint is recorded.
    Mark,
    /// etcd's `--force-new-cluster`: replaces the uncommitted entries with this many of the same
    /// term.
    Force(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0_usize..4).prop_map(Step::Elect),
        4 => prop::collection::vec(0_usize..900, 1..5).prop_map(Step::Append),
        4 => (0_usize..6, any::<bool>()).prop_map(|(count, told)| Step::Commit(count, told)),
        3 => (0_usize..2000).prop_map(Step::Read),
        1 => Just(Step::Mark),
        1 => (1_usize..4).prop_map(Step::Force),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..Default::default() })]

    #[test]
    fn committed_entries_arrive_once_and_in_order(steps in prop::collection::vec(step(), 1..150)) {
        let disk = disk();
        let mut wal = create(&disk);
        let mut tailer = LogTailer::new(shared(&disk), dir(), 1);
        let (mut log, mut committed, mut term) = (Vec::<Entry>::new(), 0, 1);
        let mut seen = Vec::new();
        let (mut reader, mut fetched) = (LogReader::new(shared(&disk), dir()), 0);
        for step in steps.into_iter().chain([Step::Read(usize::MAX)]) {
            match step {
                Step::Elect(kept) => {
                    term += 1;
                    log.truncate(committed + kept);
                }
                Step::Append(sizes) => {
                    let from = log.len();
                    let next = (from as u64 + 1..).zip(sizes);
                    log.extend(next.map(|(index, size)| entry(term, index, vec![term as u8; size])));
                    wal.append(Some(&state(term, committed as u64)), &log[from..]).unwrap();
                    wal.sync().unwrap();
                }
                // Leaders only commit entries of their own term, and with them all before.
                Step::Commit(count, is_told) => {
                    let next = (committed + count).min(log.len());
                    if next > committed && log[next - 1].term == term {
                        committed = next;
                        if is_told {
                            wal.append(Some(&state(term, committed as u64)), &[]).unwrap();
                        }
                    }
                }
                Step::Mark if committed > 0 => {
                    let last = &log[committed - 1];
                    wal.append_snapshot(last.index, last.term, &conf_state()).unwrap();
                }
                Step::Mark => {}
                Step::Force(count) => {
                    log.truncate(committed);
                    log.extend((committed as u64 + 1..).take(count).map(|index| entry(term, index, *b"forced")));
                    wal.append(None, &log[committed..]).unwrap();
                    // The member elects itself before it serves an archiver.
                    term += 1;
                    log.push(entry(term, log.len() as u64 + 1, []));
                    wal.append(None, &log[log.len() - 1..]).unwrap();
                    wal.sync().unwrap();
                    committed = log.len();
                }
                Step::Read(bytes_max) => {
                    while let Some(next) = log[..committed].get(fetched) {
                        let last = log[..committed].iter().rfind(|it| it.term == next.term).unwrap();
                        let read = reader.read(next.index, last.index, next.term, bytes_max).unwrap();
                        prop_assert_eq!(&read[..], &log[fetched..][..read.len().max(1)]);
                        fetched += read.len();
                    }
                    let applied = match log[..committed].last() {
                        Some(last) => (last.index, last.term),
                        None => (0, 0),
                    };
                    loop {
                        let read = tailer.read(applied, bytes_max).unwrap().unwrap();
                        if read.is_empty() || bytes_max < usize::MAX {
                            seen.extend(read);
                            break;
                        }
                        seen.extend(read);
                    }
                }
            }
            prop_assert!(seen.len() <= committed);
            prop_assert_eq!(&seen[..], &log[..seen.len()]);
        }
        prop_assert_eq!(seen.len(), committed);
        let replayed = crate::wal::read(&disk, dir(), &WalSnapshot::default()).unwrap();
        prop_assert_eq!(&replayed.entries[..committed], &seen[..]);
    }
}

#[test]
fn a_tailer_reports_that_its_next_entry_is_gone() {
    let disk = disk();
    let mut wal = create(&disk);
    let entries: Vec<_> = (1..=40).map(|index| entry(1, index, [7; 500])).collect();
    for some in entries.chunks(4) {
        wal.append(Some(&state(1, some[3].index)), some).unwrap();
        wal.sync().unwrap();
    }
    let mut tailer = LogTailer::new(shared(&disk), dir(), 3);
    let first = tailer.read((40, 1), 1).unwrap().unwrap();
    assert_eq!(first, entries[2..4]);

    // A snapshot from the leader takes the place of what this member lacks.
    wal.append_snapshot(60, 2, &conf_state()).unwrap();
    wal.append(Some(&state(2, 61)), &[entry(2, 61, "new")])
        .unwrap();
    wal.sync().unwrap();
    let mut rest = Vec::new();
    while let Some(some) = tailer.read((61, 2), 5_000).unwrap() {
        assert!(!some.is_empty());
        rest.extend(some);
    }
    assert_eq!(rest, entries[4..]);
    assert_eq!(tailer.next_index(), 41);

    wal.release_to(61);
    wal.obsolete(1).unwrap().delete().unwrap();
    let mut late = LogTailer::new(shared(&disk), dir(), 10);
    assert_eq!(late.read((61, 2), 5_000).unwrap(), None);
    let mut next = LogTailer::new(shared(&disk), dir(), 61);
    assert_eq!(next.read((61, 2), 5_000).unwrap().unwrap().len(), 1);
}
