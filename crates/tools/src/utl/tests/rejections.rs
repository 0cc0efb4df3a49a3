//! Files and directories that a command must not accept.

use std::fs;

use super::{SNAPSHOT, call, directory_with, error, open, unpack};
use crate::utl::edited::{Edited, write_file};
use etcd_base::types::Revision;
use etcd_storage::store::{Bucket, BucketWrite};

#[test]
fn a_restore_does_not_take_an_empty_database_for_its_mark() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    let member = directory.path().join("d/member");
    for file in ["snap/db", "wal/0.wal"].map(|it| member.join(it)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    let line = "snapshot restore $/snap.db --data-dir $/d";
    let rejected = "data-dir \"$/d\" not empty or could not be read";
    assert_eq!(error(&directory, line), (1, rejected.to_owned()));
    // By itself, it is a mark whose content a power failure has lost.
    fs::remove_file(member.join("wal/0.wal")).unwrap();
    call(&directory, line).unwrap();
}

#[test]
fn a_database_with_a_corrupt_record_has_no_status() {
    let directory = directory_with("snap.db", &unpack(SNAPSHOT));
    let file = open(&directory.path().join("snap.db"));
    let revision = Revision::new(99, 0).to_key();
    for (key, reason) in [
        (&revision[..], "cannot unmarshal value"),
        (&b"junk"[..], "cannot parse revision"),
    ] {
        let mut edited = Edited::new(&file).unwrap();
        edited.write_revision(key, b"\x0a\x7f");
        write_file(&edited, &directory.path().join("db")).unwrap();
        let (code, message) = error(&directory, "snapshot status $/db");
        assert!(code == 1 && message.contains(reason), "{message}");
    }
}

#[test]
fn a_snapshot_that_is_cut_in_its_checksum_fails_verification() {
    let whole = unpack(SNAPSHOT);
    let directory = directory_with("cut.db", &whole[..whole.len() - 3]);
    let (_, message) = error(&directory, "backup verify --from $/cut.db");
    assert!(message.contains("has no trailing checksum"), "{message}");
}

#[test]
fn a_snapshot_of_a_newer_etcd_is_restored_only_if_all_of_it_is_known() {
    for (version, field, reason) in [
        ("3.7.0", Some("novel"), None),
        ("3.8.0", None, None),
        ("3.8.0", Some("novel"), Some("the field \"novel\"")),
        ("3.9.0", None, Some("its format")),
    ] {
        let directory = directory_with("snap.db", &unpack(SNAPSHOT));
        let file = open(&directory.path().join("snap.db"));
        let mut edited = Edited::new(&file).unwrap();
        edited.write(BucketWrite::put(Bucket::Cluster, "clusterVersion", version));
        if let Some(field) = field {
            edited.write(BucketWrite::put(Bucket::Meta, field, "1"));
        }
        write_file(&edited, &directory.path().join("db")).unwrap();
        let line = "snapshot restore $/db --skip-hash-check --data-dir $/d";
        let Some(reason) = reason else {
            call(&directory, line).unwrap();
            continue;
        };
        let (_, message) = error(&directory, line);
        assert!(message.contains(reason), "{message}");
        assert!(!directory.path().join("d").exists());
    }
}
