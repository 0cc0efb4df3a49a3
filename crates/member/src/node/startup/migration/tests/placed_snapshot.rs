//! An operator has put a snapshot file in place of a member's database.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};

use super::{member_settings, unpack};
use etcd_base::disk::RealDisk;
use etcd_base::pb::raftpb::{Entry, HardState};
use etcd_base::types::RestoreId;
use etcd_datadir::migration::{self, Found};
use etcd_storage::wal::{Metadata, Wal};

#[test]
fn a_snapshot_that_may_be_uncommitted_or_predate_a_restore_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/upstream-data");
    unpack(
        &packed.join("etcd-3.6.17-upgraded.tar.gz"),
        directory.path(),
    );
    let settings = member_settings(directory.path(), "m1");
    let read = |wal_dir: &Path| match migration::read(&RealDisk, &settings.member_dir, wal_dir) {
        Ok(Found::Member(member)) => member,
        other => panic!("{other:?}"),
    };
    let member = read(&settings.wal_dir);
    let (index, term) = member.applied;
    let log = |name: &str, commit, restore_id| {
        let dir = directory.path().join(name);
        let metadata = Metadata {
            restore_id,
            ..member.metadata
        };
        let mut wal =
            Wal::create(Arc::new(RealDisk), &dir, metadata, settings.wal_options()).unwrap();
        wal.append_snapshot(index - 1, term, &member.conf_state)
            .unwrap();
        let state = HardState {
            term,
            commit,
            ..HardState::default()
        };
        let entry = Entry {
            index,
            term,
            ..Entry::default()
        };
        wal.append(Some(&state), &[entry]).unwrap();
        wal.sync().unwrap();
        dir
    };
    let committed = log("committed", index, None);
    let doubtful = [
        log("uncommitted", index - 1, None),
        log("restored", index, Some(RestoreId(7))),
    ];
    for wal_dir in &doubtful {
        read(wal_dir).check_snapshot(false).unwrap();
    }

    let mut content = fs::read(&member.database).unwrap();
    let checksum = digest(&SHA256, &content).as_ref().to_vec();
    content.extend_from_slice(&checksum);
    fs::write(&member.database, content).unwrap();
    read(&committed).check_snapshot(false).unwrap();
    for wal_dir in &doubtful {
        assert!(read(wal_dir).check_snapshot(false).is_err());
        read(wal_dir).check_snapshot(true).unwrap();
    }
}
