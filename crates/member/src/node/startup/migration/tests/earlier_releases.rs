//! Data directories of b865dbd, whose database is `member/state.redb`. `tests/data/datadir` has one
//! that was stopped and one that was killed with changes only in its log, each with the hash that
//! it reported last.

use super::*;
use etcd_storage::store;

/// Settings and expected hash of each member.
fn members(directory: &Path) -> [(Settings, u32); 2] {
    let packed =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/datadir/b865dbd.tar.gz");
    unpack(&packed, directory);
    ["stopped", "killed"].map(|how| {
        let reported = fs::read(directory.join(how).join("hashkv.json")).unwrap();
        let reported: Value = serde_json::from_slice(&reported).unwrap();
        let hash = number(&reported[0]["HashKV"]["hash"]) as u32;
        (member_settings(&directory.join(how), "m1"), hash)
    })
}

fn check(opened: &Opened, hash: u32) {
    let responses = responses(opened, 0);
    assert_eq!(responses["hash"], json!([hash, 10]));
    assert_eq!(responses["leases"].as_object().unwrap().len(), 1);
    assert_eq!(
        (&responses["users"], &responses["roles"]),
        (&json!([[]]), &json!(1))
    );
}

#[test]
fn earlier_databases_open_intact_and_keep_their_name() {
    let directory = tempfile::tempdir().unwrap();
    for (settings, hash) in members(directory.path()) {
        for _ in 0..2 {
            check(&start(&settings).unwrap(), hash);
            let (place, link) = (
                settings.member_dir.join("snap/db"),
                settings.member_dir.join("state.redb"),
            );
            assert!(place.symlink_metadata().unwrap().is_file());
            assert_eq!(link.canonicalize().unwrap(), place.canonicalize().unwrap());
        }
    }
}

#[test]
fn conversion_of_earlier_databases_survives_a_power_failure_at_any_call() {
    let directory = tempfile::tempdir().unwrap();
    let [_, (real, hash)] = members(directory.path());
    let settings = Settings {
        member_dir: "/member".into(),
        wal_dir: "/member/wal".into(),
        wal_segment_bytes: 1 << 16,
        ..real.clone()
    };
    let original = SimulatedDisk::new();
    for name in ["state.redb", "wal/0000000000000000-0000000000000000.wal"] {
        let mut content = fs::read(real.member_dir.join(name)).unwrap();
        if name.starts_with("wal") {
            content.truncate(1 << 16);
        }
        original
            .put(&settings.member_dir.join(name), &content)
            .unwrap();
    }
    for calls in 0.. {
        let disk = original.fork();
        disk.fail_after(calls, Fault::PowerCut);
        let is_started = start_on(Arc::new(disk.clone()), &settings).is_ok();
        disk.crash(calls);
        check(&start_on(Arc::new(disk.clone()), &settings).unwrap(), hash);
        assert!(store::is_native(&disk, Path::new("/member/snap/db")));
        assert_eq!(disk.names(&settings.member_dir).unwrap(), ["snap", "wal"]);
        if is_started {
            break;
        }
    }
}
