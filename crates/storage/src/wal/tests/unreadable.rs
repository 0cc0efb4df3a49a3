//! A block that fails with `EIO` is corruption, and costs no record before it.

use crate::wal::tests::*;
use etcd_base::disk::{BLOCK_BYTES, Unreadable};

#[test]
fn every_lost_block_of_a_log_is_reported_by_a_scrub_and_a_start() {
    for block in 0..6 {
        let disk = disk();
        let options = Options {
            segment_bytes: 1 << 16,
            ..SMALL
        };
        let mut wal = Wal::create(shared(&disk), dir(), METADATA, options).unwrap();
        let entries: Vec<_> = (1..=25).map(|at| entry(1, at, vec![7; 1_000])).collect();
        wal.append(Some(&state(1, 25)), &entries).unwrap();
        wal.sync().unwrap();
        let offset = (block * BLOCK_BYTES) as u64;
        disk.make_unreadable(&last_segment(&disk), offset, true)
            .unwrap();
        let mut scrub = wal.scrub().unwrap();
        scrub.step_bytes = 2_000;
        let corrupt = (0..100).find_map(|_| scrub.step().unwrap()).unwrap();
        let expected = format!("at offset {offset}: {}", Unreadable::REASON);
        assert!(corrupt.reason.contains(&expected), "{}", corrupt.reason);
        drop(wal);
        disk.crash(0);
        assert!(open(&disk).is_err_and(|error| error.is_corruption()));
        let rescued = salvage(&disk, dir(), (0, 0)).unwrap().log.entries;
        assert!(entries.starts_with(&rescued) && rescued.len() + 1 >= 4 * block);
    }
}
