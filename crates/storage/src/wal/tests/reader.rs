//! Old entries can be read while the log is being written: complete, in order, and without replaced
//! ones.

use super::*;

/// Entries of three terms, some replaced by later leaders, in several segments.
fn written(disk: &SimulatedDisk) -> (Wal, Vec<Entry>) {
    let mut wal = create(disk);
    let mut kept: Vec<Entry> = Vec::new();
    for (term, from, to) in [(1, 1, 90), (2, 70, 150), (4, 149, 260)] {
        kept.truncate(from - 1);
        for index in from..=to {
            let entry = entry(term, index as u64, vec![term as u8; 50 + index % 7]);
            wal.append(Some(&state(term, 1)), std::slice::from_ref(&entry))
                .unwrap();
            wal.sync().unwrap();
            kept.push(entry);
        }
    }
    assert!(segments(disk).len() > 4);
    (wal, kept)
}

#[test]
fn old_entries_are_read_in_batches_for_several_followers() {
    let disk = disk();
    let (_wal, kept) = written(&disk);
    let mut reader = LogReader::new(shared(&disk), dir());
    let mut followers = [Vec::new(), kept[..100].to_vec()];
    while followers.iter().any(|tailer| tailer.len() < kept.len()) {
        for tailer in &mut followers {
            let Some(next) = kept.get(tailer.len()) else {
                continue;
            };
            let last = kept.iter().rfind(|entry| entry.term == next.term).unwrap();
            let read = reader.read(next.index, last.index, next.term, 500).unwrap();
            assert!((1..=10).contains(&read.len()), "{} entries", read.len());
            tailer.extend(read);
        }
    }
    assert!(followers.iter().all(|tailer| *tailer == kept));
}

#[test]
fn a_sequential_read_does_not_rescan_the_segment() {
    let disk = disk();
    let mut wal = create(&disk);
    let entries: Vec<_> = (1..=20).map(|index| entry(1, index, [7; 60])).collect();
    wal.append(Some(&state(1, 1)), &entries).unwrap();
    wal.sync().unwrap();
    let mut reader = LogReader::new(shared(&disk), dir());
    assert_eq!(reader.read(1, 10, 1, 9_999).unwrap(), entries[..10]);

    let [segment] = &segments(&disk)[..] else {
        panic!("one segment")
    };
    let mut content = disk.content(segment).unwrap();
    content[250] ^= 1;
    disk.put(segment, &content).unwrap();
    let mut other = LogReader::new(shared(&disk), dir());
    assert!(
        other.read(11, 20, 1, 9_999).is_err(),
        "the damage is before it"
    );
    assert_eq!(reader.read(11, 20, 1, 9_999).unwrap(), entries[10..]);
}

#[test]
fn entries_that_were_removed_are_not_there() {
    let disk = disk();
    let (mut wal, _) = written(&disk);
    wal.append_snapshot(255, 4, &conf_state()).unwrap();
    wal.release_to(250);
    wal.obsolete(1).unwrap().delete().unwrap();
    let mut reader = LogReader::new(shared(&disk), dir());
    assert_eq!(reader.read(20, 60, 1, 500).unwrap(), []);
    assert_eq!(reader.read(251, 260, 4, 100_000).unwrap().len(), 10);
}
