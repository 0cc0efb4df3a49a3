//! Databases beside the logs of other members, all with the same indexes and terms.

use super::*;
use crate::node::Bootstrap;
use crate::test_support::settings;
use etcd_base::disk::SimulatedDisk;
use etcd_base::pb::raftpb::HardState;
use etcd_base::types::{MemberId, RestoreId};
use etcd_core::membership::Member;
use etcd_datadir::pairing::Mismatch;

struct Files(Arc<dyn Disk>);

impl Files {
    /// Creates a member that has joined. As in the data of earlier releases, its database has no
    /// IDs.
    fn create(&self, directory: &str, (own, founder): (u64, u64), restore_id: u64) {
        let founder = Member {
            id: founder,
            peer_urls: vec!["http://founder:2380".to_owned()],
            ..Member::default()
        };
        let bootstrap = Bootstrap {
            restore_id: Some(RestoreId(restore_id)),
            ..Bootstrap::new_cluster(MemberId(own), vec![founder])
        };
        let settings = Settings {
            bootstrap: Some(bootstrap),
            ..settings(Path::new(directory))
        };
        let mut opened = open(&self.0, &settings).unwrap();
        let machine = &mut opened.state.machine;
        machine.apply(&opened.restored.entries[0], None).unwrap();
        let checkpoint = machine.take_checkpoint();
        drop(opened);
        let (disk, at) = (|| self.0.clone(), WalSnapshot::default());
        let (mut wal, log) =
            Wal::open(disk(), &settings.wal_dir, &at, settings.wal_options()).unwrap();
        wal.append(
            Some(&HardState {
                term: 2,
                ..log.hard_state
            }),
            &[],
        )
        .unwrap();
        wal.sync().unwrap();
        wal::require_restore_id(&*self.0, &settings.wal_dir, false).unwrap();
        Store::set_aside(disk(), &settings.member_dir, ".old").unwrap();
        let mut store = Store::create(disk(), &settings.member_dir, 1 << 20).unwrap();
        store.write(&checkpoint).unwrap();
    }

    fn start(&self, database: &str, log: &str) -> Result<Opened, StartError> {
        let settings = Settings {
            wal_dir: Path::new(log).join("member/wal"),
            ..settings(Path::new(database))
        };
        open(&self.0, &settings)
    }

    #[track_caller]
    fn assert_rejected(&self, database: &str, log: &str, why: Mismatch) {
        match self.start(database, log).map(drop) {
            Err(StartError::Rejected(UnusableData::Unpaired { mismatch, .. })) => {
                assert_eq!(mismatch, why)
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_database_from_before_a_restore_is_rejected_once_either_file_has_been_used() {
    for used in ["/before", "/restored"] {
        let files = Files(Arc::new(SimulatedDisk::new()));
        files.create("/before", (1, 1), 0);
        files.create("/restored", (1, 1), 7);
        files.start(used, used).unwrap().store.defragment().unwrap();
        files.assert_rejected("/before", "/restored", Mismatch::Restore);
        for directory in ["/before", "/restored"] {
            files.start(directory, directory).unwrap();
        }
        files.assert_rejected("/restored", "/before", Mismatch::Restore);
    }
}

#[test]
fn the_log_of_another_cluster_is_rejected_but_not_that_of_a_member_that_catches_up() {
    let files = Files(Arc::new(SimulatedDisk::new()));
    files.create("/joining", (3, 1), 0);
    files.create("/other", (2, 2), 0);
    // By its members, then by its cluster ID.
    for _ in 0..2 {
        files.assert_rejected("/joining", "/other", Mismatch::Cluster);
        files.start("/joining", "/joining").unwrap();
    }
}

#[test]
fn the_marker_outlasts_a_failed_start_and_rejects_no_new_database() {
    let files = Files(Arc::new(SimulatedDisk::new()));
    files.create("/before", (1, 1), 0);
    files.create("/restored", (1, 1), 7);
    let (disk, restored) = (|| files.0.clone(), settings(Path::new("/restored")));
    // As etcd leaves it when it cannot preallocate a segment.
    files
        .0
        .open(
            &restored.wal_dir.join("1.tmp"),
            etcd_base::disk::Access::Replace,
        )
        .unwrap();
    files.start("/restored", "/restored").unwrap();
    Wal::open(
        disk(),
        &restored.wal_dir,
        &WalSnapshot::default(),
        restored.wal_options(),
    )
    .unwrap();
    files.assert_rejected("/before", "/restored", Mismatch::Restore);
    let mismatch = pairing::mismatch(&*files.0, &restored.wal_dir, &Loaded::default());
    assert_eq!(mismatch.unwrap(), None);
}
