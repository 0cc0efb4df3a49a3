//! Flipped bits never cause a wrong result or a panic. A corrupt record only affects reads of that
//! record.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::sample::{Model, put, state};
use super::small_steps;
use crate::bbolt::RowSource;
use crate::store::paths::DatabasePaths;
use crate::store::*;
use etcd_base::disk::SimulatedDisk;
use etcd_base::pb::KeyValueFields;
use etcd_base::types::Revision;

const FILE: &str = "/member/state.redb";

/// A small file and its contents.
fn sample() -> (Vec<u8>, Model) {
    let disk = SimulatedDisk::new();
    disk.create_dir_all(Path::new("/member")).unwrap();
    let mut model = Model::with_small_values(3);
    let member = Path::new("/member");
    let mut store = small_steps::create(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES).unwrap();
    for _ in 0..4 {
        store.write(&model.next_checkpoint()).unwrap();
    }
    // As after a crash: redb has not closed the file properly.
    (disk.content(Path::new(FILE)).unwrap(), model)
}

#[derive(Debug, Default)]
struct Outcomes {
    harmless: usize,
    rejected_at_open: usize,
    rejected_at_read: usize,
    with_offset: usize,
    /// Records were lost, and nothing else.
    records_only: usize,
}

impl Outcomes {
    /// Opens `content` and reads everything in it: it must be correct, or rejected with a message
    /// that names the file.
    fn count(&mut self, content: &[u8], model: &Model, what: &str) {
        let disk = SimulatedDisk::new();
        disk.put(Path::new(FILE), content).unwrap();
        let opened = small_steps::open(Arc::new(disk), Path::new("/member"), PAGE_CACHE_BYTES);
        let error = match opened {
            Err(error) => {
                self.rejected_at_open += 1;
                error
            }
            Ok((store, loaded)) => match state(&store, &loaded) {
                Ok(found) => {
                    assert!(found == model.state, "{what}: a wrong result");
                    self.harmless += 1;
                    return;
                }
                Err(StoreError::DamagedRecord { .. }) => {
                    check_others(store, model, what);
                    self.records_only += 1;
                    return;
                }
                Err(error) => {
                    self.rejected_at_read += 1;
                    error
                }
            },
        };
        let text = error.to_string();
        assert!(text.contains(FILE), "{what}: {text}");
        self.with_offset += usize::from(text.contains("damaged at offset"));
    }

    fn rejected(&self) -> usize {
        self.rejected_at_open + self.rejected_at_read
    }
}

/// Every record is correct or known to be corrupt, and the store works until compaction has removed
/// all of them.
fn check_others(mut store: Store, model: &Model, what: &str) {
    let reader = store.reader();
    let mut corrupt = Vec::new();
    for (revision, (row, record)) in &model.state.revisions {
        match reader.record(*revision) {
            Ok(found) => assert_eq!(found.as_ref(), Some(record), "{what}"),
            Err(StoreError::DamagedRecord { revision, key }) => {
                assert_eq!(key, row.key);
                corrupt.push((revision, key));
            }
            Err(error) => panic!("{what}: {error}"),
        }
    }
    assert_eq!(store.corruption().records(), corrupt, "{what}");
    store.defragment().unwrap();
    // One at a time, so that leaves are merged with their neighbours, including the corrupt one.
    for &revision in model.state.revisions.keys() {
        let checkpoint = Checkpoint {
            applied_index: u64::MAX,
            removed: vec![revision],
            ..Checkpoint::default()
        };
        store.write(&checkpoint).unwrap();
        assert_eq!(reader.record(revision).unwrap(), None, "{what}");
    }
    assert_eq!(store.corruption().count(), 0, "{what}");
}

#[test]
fn every_flipped_bit_is_harmless_or_rejected_with_file_and_offset() {
    let (mut content, model) = sample();
    let mut outcomes = Outcomes::default();
    // `FLIP_EVERY=1` tests all of them.
    let every = std::env::var("FLIP_EVERY").ok();
    let every: usize = every.map_or(499, |every| every.parse().unwrap());
    let mut bit = 0;
    while bit < content.len() * 8 {
        content[bit / 8] ^= 1 << (bit % 8);
        outcomes.count(&content, &model, &format!("bit {bit}"));
        content[bit / 8] ^= 1 << (bit % 8);
        bit += every;
    }
    println!(
        "database: {} bytes, every {every}th bit: {outcomes:?}",
        content.len()
    );
    assert!(outcomes.harmless > 0 && outcomes.rejected() > 0 && outcomes.records_only > 0);
    assert_eq!(outcomes.with_offset, outcomes.rejected());
}

#[test]
fn lost_blocks_and_truncated_files_are_rejected() {
    let (content, model) = sample();
    let mut rng = SmallRng::seed_from_u64(1);
    let mut outcomes = Outcomes::default();
    for block in 0..content.len() / 4096 {
        let mut lost = content.clone();
        lost[block * 4096..(block + 1) * 4096].fill(0);
        outcomes.count(&lost, &model, &format!("block {block} lost"));
    }
    for _ in 0..20 {
        let bytes = rng.random_range(0..content.len());
        outcomes.count(&content[..bytes], &model, &format!("cut to {bytes}"));
    }
    outcomes.count(b"not a database, but a text", &model, "text");
    assert!(outcomes.rejected() > 10);
}

fn pair(main: i64, value_bytes: usize) -> KeyValueFields {
    KeyValueFields {
        key: format!("key {main}").into(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        value: vec![main as u8; value_bytes].into(),
        lease: 0,
    }
}

/// A store with a flipped bit in the values of some revisions between 2 and 60; `value_bytes` gives
/// the size of each value.
fn with_corrupt_values(value_bytes: fn(i64) -> usize, corrupt: &[i64]) -> (SimulatedDisk, Store) {
    let disk = SimulatedDisk::new();
    let member = Path::new("/member");
    disk.create_dir_all(member).unwrap();
    let open = || small_steps::open(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES);
    let mut store = small_steps::create(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES).unwrap();
    let change = |main: i64| -> Arc<[Change]> {
        let pair = pair(main, value_bytes(main));
        [put(
            Revision::new(main, 0),
            &pair.key,
            &pair.encode_to_vec(),
        )]
        .into()
    };
    let checkpoint = Checkpoint {
        applied_index: 1,
        changes: (2..=60).map(change).collect(),
        ..Checkpoint::default()
    };
    store.write(&checkpoint).unwrap();
    drop(store);
    let mut content = disk.content(Path::new(FILE)).unwrap();
    for &main in corrupt {
        let value = vec![main as u8; value_bytes(main).min(40)];
        let found = content
            .windows(value.len())
            .rposition(|bytes| bytes == value);
        content[found.unwrap()] ^= 4;
    }
    disk.put(Path::new(FILE), &content).unwrap();
    let (store, _) = open().unwrap();
    (disk, store)
}

#[test]
fn a_corrupt_value_affects_neither_its_neighbours_nor_the_store() {
    // Many values per page, a few, and values larger than a page.
    let sizes: [fn(i64) -> usize; 3] = [
        |_| 50,
        |_| 1_500,
        |main| if main == 20 { 100_000 } else { 300 },
    ];
    for value_bytes in sizes {
        let corrupt = [20, 33];
        let (disk, mut store) = with_corrupt_values(value_bytes, &corrupt);
        let reader = store.reader();
        let check = |reader: &Reader| {
            for main in 2..=60 {
                let record = reader.record(Revision::new(main, 0));
                if corrupt.contains(&main) {
                    let text = record.unwrap_err().to_string();
                    let named = format!("key \"key {main}\" at revision {main} is damaged");
                    assert!(text.contains(&named), "{text}");
                } else {
                    let expected = pair(main, value_bytes(main)).encode_to_vec();
                    assert_eq!(record.unwrap().unwrap(), expected);
                }
            }
        };
        check(&reader);
        let all: Vec<_> = (2..=60).map(|main| Revision::new(main, 0)).collect();
        let first = reader.records(&all).unwrap_err();
        assert!(
            matches!(first, StoreError::DamagedRecord { revision, .. } if revision.main == 20),
            "{first}"
        );
        // It remains marked through a defragmentation and a restart.
        store.defragment().unwrap();
        check(&reader);
        drop((reader, store));
        let opened = small_steps::open(Arc::new(disk), Path::new("/member"), PAGE_CACHE_BYTES);
        let (mut store, _) = opened.unwrap();
        check(&store.reader());
        assert_eq!(store.corruption().count(), 2);
        assert!(store.frozen().unwrap().hash().is_err());
        // Compaction removes it.
        let checkpoint = Checkpoint {
            applied_index: 2,
            removed: corrupt.map(|main| Revision::new(main, 0)).into(),
            ..Checkpoint::default()
        };
        store.write(&checkpoint).unwrap();
        store.frozen().unwrap().hash().unwrap();
        assert_eq!(store.corruption().count(), 0);
    }
}

/// Serves the records of `with_corrupt_values`, changed by a function.
struct Peer(fn(&mut KeyValueFields));

impl CorruptionHandler for Peer {
    fn fetch(&self, row: &RevisionRow) -> Option<Bytes> {
        let mut pair = pair(row.revision.main, 300);
        self.0(&mut pair);
        Some(pair.encode_to_vec().into())
    }
}

fn records(state: &Frozen) -> Result<Vec<KeyValueFields>, StoreError> {
    let mut records = Vec::new();
    let read = state.rows("key", &mut |_, record| {
        Ok(records.push(KeyValueFields::decode(record).unwrap()))
    });
    read.map(|_| records)
}

#[test]
fn a_snapshot_fails_at_a_corrupt_value_and_names_its_key() {
    let (_, store) = with_corrupt_values(|_| 300, &[20]);
    let frozen = store.frozen().unwrap();
    let (mut bbolt, mut native) = (Snapshot::default(), StreamWriter::default());
    while bbolt.plan(&frozen).unwrap().is_none() {}
    let bbolt = (0..100).find_map(|_| Some(bbolt.write(&frozen).err()?.to_string()));
    let native = (0..100).find_map(|_| Some(native.write(&frozen).err()?.to_string()));
    for error in [bbolt, native] {
        assert!(error.unwrap().contains("key \"key 20\" at revision 20"));
    }
}

#[test]
fn a_fetched_value_is_served_at_once_and_written_by_the_next_checkpoint() {
    let (disk, mut store) = with_corrupt_values(|_| 300, &[20, 33]);
    store.corruption().set_handler(Arc::new(Peer(|_| {})));
    let expected: Vec<_> = (2..=60).map(|main| pair(main, 300)).collect();
    assert_eq!(records(&store.frozen().unwrap()).unwrap(), expected);
    assert_eq!(store.corruption().count(), 2);
    let checkpoint = Checkpoint {
        applied_index: 2,
        ..Checkpoint::default()
    };
    store.write(&checkpoint).unwrap();
    assert_eq!(
        (
            store.corruption().count(),
            store.corruption().take_repaired().len()
        ),
        (0, 2)
    );
    drop(store);
    let (store, _) = Store::open_copy(&disk, Path::new(FILE)).unwrap();
    assert_eq!(records(&store.frozen().unwrap()).unwrap(), expected);
}

#[test]
fn a_view_from_before_a_repair_does_not_report_the_value_again() {
    let (_, mut store) = with_corrupt_values(|_| 300, &[20]);
    let corruption = store.corruption();
    corruption.set_handler(Arc::new(Peer(|_| {})));
    let older = store.frozen().unwrap();
    let expected = records(&older).unwrap();
    let checkpoint = Checkpoint {
        applied_index: 1,
        ..Checkpoint::default()
    };
    store.write(&checkpoint).unwrap();
    assert_eq!(corruption.take_repaired().len(), 1);
    assert_eq!(records(&older).unwrap(), expected);
    assert_eq!(corruption.records(), []);

    // A later view that finds it corrupt has found new corruption.
    let row = store.reader().rows(20, 21, 1).unwrap().remove(0);
    corruption.recover(&(&row).into(), corruption.epoch());
    assert_eq!(corruption.count(), 1);
}

#[test]
fn a_fetched_value_must_match_its_row() {
    let changes: [fn(&mut KeyValueFields); 5] = [
        |pair| pair.key = "key 21".into(),
        |pair| pair.mod_revision += 1,
        |pair| pair.version += 1,
        |pair| pair.create_revision += 1,
        |pair| pair.value.truncate(299),
    ];
    for change in changes {
        let (_, store) = with_corrupt_values(|_| 300, &[20]);
        store.corruption().set_handler(Arc::new(Peer(change)));
        let read = store.reader().record(Revision::new(20, 0));
        assert!(
            matches!(read, Err(StoreError::DamagedRecord { .. })),
            "{read:?}"
        );
    }
}

/// Zeros the page that has the value of revision 20, under the open store.
fn with_lost_page() -> (SimulatedDisk, Store) {
    let (disk, store) = with_corrupt_values(|_| 300, &[]);
    let mut content = disk.content(Path::new(FILE)).unwrap();
    let at = content.windows(40).rposition(|it| it == [20; 40]).unwrap();
    content[at - at % 4096..][..4096].fill(0);
    disk.put(Path::new(FILE), &content).unwrap();
    (disk, store)
}

#[test]
fn a_scrub_verifies_the_padding_that_reads_skip() {
    let (disk, store) = with_corrupt_values(|main| if main == 20 { 70_000 } else { 300 }, &[]);
    let mut content = disk.content(Path::new(FILE)).unwrap();
    let at = content.windows(40).rposition(|it| it == [20; 40]).unwrap();
    content[at + 20_000] ^= 1;
    disk.put(Path::new(FILE), &content).unwrap();
    let flag = store.corruption().has_corrupt_blocks.clone();
    let is_found = || flag.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(records(&store.frozen().unwrap()).unwrap().len(), 59);
    assert!(!is_found());
    let (view, mut scrub) = (store.scrub_view().unwrap(), TreeScrub::default());
    while !scrub.step(&view).unwrap() {}
    assert!(is_found());
}

#[test]
fn a_scrub_finds_a_lost_page_and_leaves_the_store_usable() {
    let (_, mut store) = with_lost_page();
    let (view, mut scrub) = (store.scrub_view().unwrap(), TreeScrub::default());
    let error = (0..100).find_map(|_| scrub.step(&view).err());
    assert!(
        matches!(error, Some(StoreError::Damaged { .. })),
        "{error:?}"
    );
    drop(view);
    assert!(
        store
            .reader()
            .record(Revision::new(60, 0))
            .unwrap()
            .is_some()
    );
    let checkpoint = Checkpoint {
        applied_index: 2,
        ..Checkpoint::default()
    };
    store.write(&checkpoint).unwrap();
}

#[test]
fn a_rescue_omits_the_values_of_a_lost_page_and_nothing_else() {
    let (disk, _) = with_lost_page();
    let rescue = Rescue::open(Arc::new(disk.clone()), Path::new(FILE)).unwrap();
    let lost: BTreeSet<_> = rescue
        .corrupt()
        .unwrap()
        .iter()
        .map(|row| row.revision)
        .collect();
    assert!(
        lost.contains(&Revision::new(20, 0)) && lost.len() < 14,
        "{lost:?}"
    );
    let copy = rescue.copy_to(Arc::new(disk), Path::new("/")).unwrap();
    assert!(records(&copy.frozen().unwrap()).is_err());
    let found = records(&copy.frozen().unwrap().omitting(lost.clone())).unwrap();
    let expected = (2..=60).map(|main| {
        if lost.contains(&Revision::new(main, 0)) {
            KeyValueFields {
                key: pair(main, 0).key,
                ..KeyValueFields::default()
            }
        } else {
            pair(main, 300)
        }
    });
    assert_eq!(found, expected.collect::<Vec<_>>());
}

#[test]
fn a_stream_is_imported_exactly_or_not_at_all() {
    let (disk, store) = with_corrupt_values(|_| 300, &[]);
    let (frozen, mut writer) = (store.frozen().unwrap(), StreamWriter::default());
    let pieces = std::iter::repeat_with(|| writer.write(&frozen).unwrap());
    let stream: Vec<u8> = pieces
        .take_while(|piece| !piece.is_empty())
        .flatten()
        .collect();
    let import = |stream: Vec<u8>| {
        let importer = Importer::vacant(Arc::new(disk.fork()), Path::new("/"), 1 << 20)?;
        let stream = StreamReader::open(std::io::Cursor::new(stream))?;
        importer
            .import(stream, &Edit::default())?
            .install()?
            .frozen()?
            .hash()
    };
    assert_eq!(import(stream.clone()).unwrap(), frozen.hash().unwrap());
    for at in (0..stream.len()).rev().step_by(499).chain(0..60) {
        let mut flipped = stream.clone();
        flipped[at] ^= 0x40;
        for corrupt in [flipped, stream[..at].to_vec()] {
            assert!(
                matches!(import(corrupt), Err(StoreError::Stream(_))),
                "byte {at}"
            );
        }
    }
}

#[test]
fn a_file_of_a_newer_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    super::sample::create(&directory).close().unwrap();
    let path = directory.path().join("state.redb");
    let open = || {
        let file = etcd_base::disk::Disk::open(
            &etcd_base::disk::RealDisk,
            &path,
            etcd_base::disk::Access::Write,
        );
        let paths = DatabasePaths::new(Arc::new(etcd_base::disk::RealDisk), directory.path());
        super::super::database::Database::open(file.unwrap(), &paths, 1 << 20)
    };
    let database = open().unwrap();
    let txn = database.begin_write().unwrap();
    txn.open_table(super::super::schema::ABOUT)
        .unwrap()
        .insert(super::super::schema::ABOUT_FORMAT, 2)
        .unwrap();
    database.commit(txn).unwrap();
    drop(database);
    let error = open().err().unwrap().to_string();
    assert!(
        error.contains("has format 2, this etcd reads format 1"),
        "{error}"
    );
}

#[test]
fn a_rescue_derives_lost_rows_from_their_records() {
    let (disk, store) = with_corrupt_values(|_| 300, &[]);
    let expected = store.frozen().unwrap().hash().unwrap();
    drop(store);
    let mut content = disk.content(Path::new(FILE)).unwrap();
    let has = |page: &[u8], part: &[u8]| page.windows(part.len()).any(|it| it == part);
    let rows = content
        .chunks_mut(4096)
        .filter(|page| has(page, b"key 20") && !has(page, &[20; 40]));
    assert!(rows.map(|page| page.fill(0)).count() > 0);
    disk.put(Path::new(FILE), &content).unwrap();
    let rescue = Rescue::open(Arc::new(disk.clone()), Path::new(FILE)).unwrap();
    assert!(matches!(rescue.corrupt(), Err(StoreError::Damaged { .. })));
    let copy = rescue.copy_to(Arc::new(disk), Path::new("/")).unwrap();
    assert_eq!(copy.frozen().unwrap().hash().unwrap(), expected);
}
