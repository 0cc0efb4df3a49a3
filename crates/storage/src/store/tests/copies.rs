//! Copies of a database that were made while it was written to, or whose writes the disk has
//! dropped.

use std::fs;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::sample::{Model, create, state};
use crate::store::{Defragmented, PAGE_CACHE_BYTES, Store, StoreError, staged_path};
use etcd_base::disk::{BLOCK_BYTES, RealDisk};

#[test]
fn a_copy_is_the_state_of_one_checkpoint_or_is_rejected() {
    let (mut whole, mut torn) = (0, 0);
    let directory = tempfile::tempdir().unwrap();
    let (mut store, mut model) = (create(&directory), Model::new(1));
    let source = fs::File::open(store.path()).unwrap();
    let path = directory.path().join("copy");
    for seed in 0..40 {
        let mut random = SmallRng::seed_from_u64(seed);
        store.write(&model.next_checkpoint()).unwrap();
        let expected = model.state.clone();
        // After the first block, the copy has the checksums of blocks from the same moment as the
        // blocks.
        let pause = [1, random.random_range(1..40)][seed as usize % 2] * BLOCK_BYTES;
        let mut copy = vec![0; pause];
        let read = source.read_at(&mut copy, 0).unwrap();
        copy.truncate(read);
        for _ in 0..random.random_range(0..5) {
            store.write(&model.next_checkpoint()).unwrap();
        }
        copy.extend(
            fs::read(store.path())
                .unwrap()
                .get(read..)
                .unwrap_or_default(),
        );
        fs::write(&path, &copy).unwrap();
        match Store::open_copy(&RealDisk, &path) {
            Ok((opened, loaded)) => {
                assert!(state(&opened, &loaded).unwrap() == expected, "seed {seed}");
                whole += 1;
            }
            Err(StoreError::Torn { .. }) => torn += 1,
            Err(other) => panic!("seed {seed}: {other}"),
        }
        assert!(fs::read(&path).unwrap() == copy, "the copy has changed");
        // A rebuild opens what a start has rejected.
        match crate::store::Rescue::open(Arc::new(RealDisk), &path) {
            Ok(rescue) => assert!(rescue.loaded.applied_index <= store.applied_index()),
            Err(error) => assert!(matches!(error, StoreError::Damaged { .. }), "{error}"),
        }
        // A start tolerates corrupt blocks until it reads them.
        let member = tempfile::tempdir().unwrap();
        fs::rename(&path, staged_path(member.path())).unwrap();
        let opened = Store::open(Arc::new(RealDisk), member.path(), PAGE_CACHE_BYTES);
        match opened.and_then(|(opened, loaded)| state(&opened, &loaded)) {
            Ok(found) => assert!(found == expected, "seed {seed}"),
            Err(StoreError::Damaged { .. } | StoreError::DamagedRecord { .. }) => {}
            Err(other) => panic!("seed {seed}: {other}"),
        }
    }
    assert!(whole > 5 && torn > 5, "{whole} whole, {torn} torn");
}

#[test]
fn a_defragmented_copy_that_the_disk_has_lost_replaces_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, mut model) = (create(&directory), Model::new(1));
    for _ in 0..10 {
        store.write(&model.next_checkpoint()).unwrap();
    }
    assert!(matches!(store.defragment_step(), Ok(Defragmented::Partly)));
    // redb has these pages in its cache.
    let copy = store.path().with_extension("redb.new");
    let zeros = vec![0; copy.metadata().unwrap().len() as usize];
    fs::write(&copy, zeros).unwrap();
    let error = store.defragment().unwrap_err().to_string();
    assert!(error.contains("has not stored what was written"), "{error}");
    assert!(!copy.exists());
    store.write(&model.next_checkpoint()).unwrap();
    model.check(&store.reader());
}
