//! Tests of the whole store: everything written can be read, also after a restart.

mod copies;
mod corruption;
mod crash;
mod lost_blocks;
mod sample;
mod small_steps;
mod snapshots;

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use sample::{Model, create, open};

use super::*;
use etcd_base::disk::{Access, Disk, RealDisk};
use etcd_base::types::Revision;

#[test]
fn what_was_written_is_read_again_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut model = Model::new(1);
    let mut store = create(&directory);
    for _ in 0..20 {
        store.write(&model.next_checkpoint()).unwrap();
    }
    model.check(&store.reader());
    let reader = store.reader();
    drop(store);
    model.check(&reader);
    drop(reader);
    let (store, loaded) = open(&directory);
    model.check_loaded(&loaded);
    model.check(&store.reader());
    assert_eq!(store.applied_index(), loaded.applied_index);
}

#[test]
fn a_checkpoint_that_exceeds_the_cache_is_written_once() {
    // Within the write buffer, and beyond it.
    for records in [1000, 4000] {
        let directory = tempfile::tempdir().unwrap();
        let mut store = Store::create(Arc::new(RealDisk), directory.path(), 1 << 20).unwrap();
        let change = |main: i64| sample::put(Revision::new(main, 0), b"key", &[main as u8; 4000]);
        let checkpoint = Checkpoint {
            changes: (2..2 + records).map(|main| [change(main)].into()).collect(),
            ..Checkpoint::default()
        };
        let written = store.write(&checkpoint).unwrap().bytes;
        assert!(
            written < records as u64 * 5000,
            "{written} bytes for {records} pages"
        );
        drop(store);
        let reader = open(&directory).0.reader();
        for main in 2..2 + records {
            let found = reader.intact_record(Revision::new(main, 0)).unwrap();
            assert!(found == Some(change(main).record), "revision {main}");
        }
    }
}

#[test]
fn a_large_value_is_written_once_and_without_its_padding() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Store::create(Arc::new(RealDisk), directory.path(), 1 << 20).unwrap();
    let revision = |main| Revision::new(main, 0);
    let change = |main| sample::put(revision(main), b"key", &vec![main as u8; 550_000]);
    let probe = RealDisk.open(&directory.path().join("probe"), Access::Create);
    let can_zero = probe.unwrap().zero_range(0, 4096).unwrap();
    let bytes_max = if can_zero { 700_000 } else { 1_200_000 };
    // Later checkpoints reuse the space of the earlier ones.
    for main in 2..20 {
        let checkpoint = Checkpoint {
            changes: vec![[change(main)].into()],
            removed: vec![revision(main - 3)],
            ..Checkpoint::default()
        };
        let written = store.write(&checkpoint).unwrap().bytes;
        assert!(written < bytes_max, "{written} bytes for revision {main}");
    }
    // Padding keeps its space, so that a later page can use it on a full disk.
    assert!(store.size().unwrap().allocated_bytes > 4 << 20);
    drop(store);
    let (store, _) = open(&directory);
    for main in 17..20 {
        let found = store.reader().intact_record(revision(main)).unwrap();
        assert!(found == Some(change(main).record), "revision {main}");
    }
    let has_corrupt_blocks = &store.corruption().has_corrupt_blocks;
    assert!(!has_corrupt_blocks.load(std::sync::atomic::Ordering::Relaxed));
}

#[test]
fn a_read_after_the_close_finds_no_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let reader = create(&directory).reader();
    reader.close_database().unwrap();
    let read = reader.intact_record(Revision::new(2, 0));
    assert!(matches!(read, Err(StoreError::Io { .. })), "{read:?}");
}

#[test]
fn a_database_stays_where_its_link_leads() {
    let directory = tempfile::tempdir().unwrap();
    let mut model = Model::new(1);
    let mut store = create(&directory);
    store.write(&model.next_checkpoint()).unwrap();
    store.close().unwrap();
    let disk = tempfile::tempdir().unwrap();
    let (link, moved) = (
        directory.path().join("state.redb"),
        disk.path().join("n1.redb"),
    );
    std::fs::rename(&link, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &link).unwrap();

    let (mut store, _) = open(&directory);
    let before = std::fs::metadata(&moved).unwrap().ino();
    store.defragment().unwrap();
    assert!(link.is_symlink());
    assert_ne!(std::fs::metadata(&moved).unwrap().ino(), before);
    store.write(&model.next_checkpoint()).unwrap();
    store.close().unwrap();
    let (store, loaded) = open(&directory);
    model.check_loaded(&loaded);
    model.check(&store.reader());
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn rows_end_with_a_whole_main_revision() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = create(&directory);
    let change = |main, sub| sample::put(Revision::new(main, sub), b"k", b"v");
    let checkpoint = Checkpoint {
        changes: vec![
            [change(2, 0)].into(),
            (0..3).map(|sub| change(3, sub)).collect(),
            [change(4, 0)].into(),
        ],
        ..Checkpoint::default()
    };
    store.write(&checkpoint).unwrap();
    let reader = store.reader();
    let mains = |from, to, limit| -> Vec<i64> {
        let rows = reader.rows(from, to, limit).unwrap();
        rows.iter().map(|row| row.revision.main).collect()
    };
    assert_eq!(mains(2, 5, 100), [2, 3, 3, 3, 4]);
    assert_eq!(mains(2, 4, 100), [2, 3, 3, 3]);
    assert_eq!(mains(2, 5, 2), [2]);
    assert_eq!(mains(2, 5, 4), [2, 3, 3, 3]);
    assert_eq!(mains(3, 5, 1), [3, 3, 3], "the first revision is never cut");
    assert!(mains(4, 2, 1).is_empty());
}

#[test]
fn records_are_found_whether_they_lie_together_or_apart() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = create(&directory);
    // Some main revisions have more records than are skipped between two wanted ones.
    let subs = |main: i64| if main % 50 == 0 { 900 } else { 1 };
    let batch = |main: i64| -> Arc<[Change]> {
        (0..subs(main))
            .map(|sub| {
                let text = format!("{main}/{sub}");
                sample::put(Revision::new(main, sub), b"k", text.as_bytes())
            })
            .collect()
    };
    let checkpoint = Checkpoint {
        changes: (2..500).map(batch).collect(),
        removed: (2..500)
            .filter(|main| main % 7 == 0)
            .map(|main| Revision::new(main, 0))
            .collect(),
        ..Checkpoint::default()
    };
    store.write(&checkpoint).unwrap();
    let reader = store.reader();
    let wanted: [Vec<i64>; 6] = [
        (0..600).collect(),
        (0..600).rev().collect(),
        (0..600).step_by(3).collect(),
        (0..600).step_by(40).collect(),
        (0..600).map(|at| at * 7919 % 600).collect(),
        vec![300, 300, 299, 2, 300, 301, 302, 303, 304, 305],
    ];
    for mains in wanted {
        let wanted: Vec<_> = mains.iter().map(|&main| Revision::new(main, 0)).collect();
        let records = reader.records(&wanted).unwrap();
        for (revision, record) in wanted.iter().zip(records) {
            let main = revision.main;
            let exists = (2..500).contains(&main) && main % 7 != 0;
            let expected = exists.then(|| format!("{main}/0"));
            assert_eq!(record.as_deref(), expected.as_deref().map(str::as_bytes));
        }
    }
}

#[test]
fn a_change_that_its_own_checkpoint_removes_is_never_written() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = create(&directory);
    let checkpoint = Checkpoint {
        changes: vec![
            [sample::put(Revision::new(2, 0), b"k", &[1; 300_000])].into(),
            [sample::put(Revision::new(3, 0), b"k", b"small")].into(),
        ],
        removed: vec![Revision::new(2, 0)],
        ..Checkpoint::default()
    };
    let written = store.write(&checkpoint).unwrap();
    assert!(written.bytes < 300_000, "{written:?}");
    assert_eq!(store.reader().record(Revision::new(2, 0)).unwrap(), None);
    assert!(
        store
            .reader()
            .record(Revision::new(3, 0))
            .unwrap()
            .is_some()
    );
}

#[test]
fn a_checkpoint_that_goes_back_is_rejected_and_stops_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = create(&directory);
    let checkpoint = |applied_index| Checkpoint {
        applied_index,
        ..Checkpoint::default()
    };
    store.write(&checkpoint(7)).unwrap();
    let error = store.write(&checkpoint(6)).unwrap_err();
    assert!(error.to_string().contains("applied index 6 is behind 7"));
    let again = store.write(&checkpoint(8)).unwrap_err();
    assert_eq!(again.to_string(), error.to_string());
}

#[test]
fn a_second_process_gets_an_in_use_error() {
    let directory = tempfile::tempdir().unwrap();
    let store = create(&directory);
    let second = Store::open(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES);
    let error = second.err().unwrap().to_string();
    assert!(
        error.contains("state.redb is in use by another etcd"),
        "{error}"
    );
    drop(store);
    open(&directory);
}

#[test]
fn a_database_is_neither_made_twice_nor_opened_before_it_is_made() {
    let directory = tempfile::tempdir().unwrap();
    let missing = Store::open(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES);
    assert!(matches!(missing.err(), Some(StoreError::Missing(_))));
    drop(create(&directory));
    let exists = Store::create(Arc::new(RealDisk), directory.path(), PAGE_CACHE_BYTES);
    assert!(matches!(exists.err(), Some(StoreError::Exists(_))));
}
