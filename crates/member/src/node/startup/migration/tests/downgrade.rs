//! Migrated data is converted back for upstream etcd, and migrated again.

use super::{member_settings, own_directories, start};
use etcd_base::disk::RealDisk;
use etcd_datadir::migration::{NEWEST, OLDEST, write};
use etcd_storage::store::Store;

/// `DOWNGRADE_TO=path` keeps the directories, so that etcd can be started on them.
#[test]
fn data_survives_a_downgrade_and_another_migration() {
    let temporary = tempfile::tempdir().unwrap();
    let kept = std::env::var_os("DOWNGRADE_TO").map(std::path::PathBuf::from);
    let directory = kept.as_deref().unwrap_or(temporary.path());
    for state in own_directories(directory) {
        for name in ["m1", "m2", "m3"] {
            if !state.join(name).exists() {
                continue;
            }
            let settings = member_settings(&state, name);
            let hash = || {
                let mut opened = start(&settings).unwrap();
                let machine = &mut opened.state.machine;
                let checkpoint = machine.take_checkpoint();
                opened.store.write(&checkpoint).unwrap();
                let state = machine.publish();
                let view = &state.mvcc;
                let hash = view.hash_kv(view.revision()).unwrap().finish().unwrap();
                let members: Vec<_> = state.membership.members().cloned().collect();
                (hash, members, opened.identity.member_id)
            };
            let before = hash();
            let target = if state.to_str().unwrap().contains("3.7.1") {
                NEWEST
            } else {
                OLDEST
            };
            write(&settings.member_dir, &settings.wal_dir, &target).unwrap();
            assert!(!Store::exists(&RealDisk, &settings.member_dir));
            if kept.is_none() {
                assert_eq!(hash(), before, "{} {name}", state.display());
            }
        }
    }
}
