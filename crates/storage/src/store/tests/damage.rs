//! Flipped bits never cause a wrong result or a panic. A damaged record only affects those who read it.

use std::path::Path;
use std::sync::Arc;

use prost::Message;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::sample::{Model, put, state};
use super::snapshots::write_snapshot;
use crate::bbolt;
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
    let mut store = Store::create(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES).unwrap();
    for _ in 0..4 {
        store.write(&model.next_checkpoint()).unwrap();
    }
    // As after a crash: redb has not closed the file properly.
    (disk.content(Path::new(FILE)).unwrap(), model)
}

#[derive(Debug, Default)]
struct Outcomes {
    harmless: usize,
    refused_at_open: usize,
    refused_at_read: usize,
    with_offset: usize,
    /// Records were lost, and nothing else.
    records_only: usize,
}

impl Outcomes {
    /// Opens `content` and reads everything in it: it must be correct, or rejected with a message that names the file.
    fn count(&mut self, content: &[u8], model: &Model, what: &str) {
        let disk = SimulatedDisk::new();
        disk.put(Path::new(FILE), content).unwrap();
        let opened = Store::open(Arc::new(disk), Path::new("/member"), PAGE_CACHE_BYTES);
        let error = match opened {
            Err(error) => {
                self.refused_at_open += 1;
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
                    self.refused_at_read += 1;
                    error
                }
            },
        };
        let text = error.to_string();
        assert!(text.contains(FILE), "{what}: {text}");
        self.with_offset += usize::from(text.contains("damaged at offset"));
    }

    fn refused(&self) -> usize {
        self.refused_at_open + self.refused_at_read
    }
}

/// Every record is correct or known to be damaged, and the store works until compaction has removed all of them.
fn check_others(mut store: Store, model: &Model, what: &str) {
    let reader = store.reader();
    let mut damaged = Vec::new();
    for (revision, (row, record)) in &model.state.revisions {
        match reader.record(*revision) {
            Ok(found) => assert_eq!(found.as_ref(), Some(record), "{what}"),
            Err(StoreError::DamagedRecord { revision, key }) => {
                assert_eq!(key, row.key);
                damaged.push((revision, key));
            }
            Err(error) => panic!("{what}: {error}"),
        }
    }
    assert_eq!(store.damage().records(), damaged, "{what}");
    store.defragment().unwrap();
    // One at a time, so that leaves are merged with their neighbours, including the damaged one.
    for &revision in model.state.revisions.keys() {
        let checkpoint = Checkpoint {
            applied_index: u64::MAX,
            removed: vec![revision],
            ..Checkpoint::default()
        };
        store.write(&checkpoint).unwrap();
        assert_eq!(reader.record(revision).unwrap(), None, "{what}");
    }
    assert_eq!(store.damage().count(), 0, "{what}");
}

#[test]
fn every_flipped_bit_is_harmless_or_refused_with_file_and_offset() {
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
    assert!(outcomes.harmless > 0 && outcomes.refused() > 0 && outcomes.records_only > 0);
    assert_eq!(outcomes.with_offset, outcomes.refused());
}

#[test]
fn lost_blocks_and_cut_off_files_are_refused() {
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
    assert!(outcomes.refused() > 10);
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

/// A store with a flipped bit in the values of some revisions between 2 and 60; `value_bytes` gives the size of each
/// value.
fn with_damaged_values(value_bytes: fn(i64) -> usize, damaged: &[i64]) -> (SimulatedDisk, Store) {
    let disk = SimulatedDisk::new();
    let member = Path::new("/member");
    disk.create_dir_all(member).unwrap();
    let open = || Store::open(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES);
    let mut store = Store::create(Arc::new(disk.clone()), member, PAGE_CACHE_BYTES).unwrap();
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
    for &main in damaged {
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
fn a_damaged_value_costs_neither_its_neighbours_nor_the_store() {
    // Many values per page, a few, and values larger than a page.
    let sizes: [fn(i64) -> usize; 3] = [
        |_| 50,
        |_| 1_500,
        |main| if main == 20 { 100_000 } else { 300 },
    ];
    for value_bytes in sizes {
        let damaged = [20, 33];
        let (disk, mut store) = with_damaged_values(value_bytes, &damaged);
        let reader = store.reader();
        let check = |reader: &Reader| {
            for main in 2..=60 {
                let record = reader.record(Revision::new(main, 0));
                match damaged.contains(&main) {
                    true => {
                        let text = record.unwrap_err().to_string();
                        let named = format!("key \"key {main}\" at revision {main} is damaged");
                        assert!(text.contains(&named), "{text}");
                    }
                    false => {
                        let expected = pair(main, value_bytes(main)).encode_to_vec();
                        assert_eq!(record.unwrap().unwrap(), expected);
                    }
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
        let opened = Store::open(Arc::new(disk), Path::new("/member"), PAGE_CACHE_BYTES);
        let (mut store, _) = opened.unwrap();
        check(&store.reader());
        assert_eq!(store.damage().count(), 2);
        assert!(store.frozen().unwrap().hash().is_err());
        // Compaction removes it.
        let checkpoint = Checkpoint {
            applied_index: 2,
            removed: damaged.map(|main| Revision::new(main, 0)).into(),
            ..Checkpoint::default()
        };
        store.write(&checkpoint).unwrap();
        store.frozen().unwrap().hash().unwrap();
        assert_eq!(store.damage().count(), 0);
    }
}

#[test]
fn a_snapshot_has_zeros_for_a_damaged_value_and_all_else() {
    let sizes: [fn(i64) -> usize; 4] = [|_| 40, |_| 127, |_| 128, |_| 20_000];
    for value_bytes in sizes {
        let (_, store) = with_damaged_values(value_bytes, &[20]);
        let file = bbolt::File::from_bytes("snapshot", write_snapshot(&store)).unwrap();
        let keys = file.find_bucket("key").unwrap().unwrap();
        let mut rows = file.rows(&keys);
        for main in 2..=60 {
            let (_, record) = rows.next().unwrap().unwrap();
            let mut expected = pair(main, value_bytes(main));
            if main == 20 {
                expected.value = vec![0; value_bytes(main)].into();
            }
            assert_eq!(KeyValueFields::decode(record).unwrap(), expected);
        }
        assert_eq!(store.damage().count(), 1);
    }
}

#[test]
fn a_file_of_a_newer_format_is_refused() {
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
