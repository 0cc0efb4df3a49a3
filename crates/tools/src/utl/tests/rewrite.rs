//! Runs the commands that `snapshot status` recommends for a file on which upstream etcd panics.

use std::fs;

use super::{call, hash, unpack};
use crate::utl::rewrite_advice::warning;
use etcd_storage::bbolt::SHA256_BYTES;

const AFFECTED: &[u8] = include_bytes!("../../../../storage/src/bbolt/testdata/single-child.db.gz");

#[test]
fn the_recommended_command_rewrites_an_affected_file() {
    let snapshot = unpack(AFFECTED);
    let database = &snapshot[..snapshot.len() - SHA256_BYTES];
    for (name, content, result) in [
        ("snap.db", &snapshot[..], "rewritten.db"),
        ("copy.db", database, "rewritten.db"),
        ("m/member/snap/db", database, "m/member/snap/db"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (path, result) = (directory.path().join(name), directory.path().join(result));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        let before = hash(&path);
        call(&directory, &format!("snapshot status $/{name}")).unwrap();
        let text = warning(&path, &path).unwrap().unwrap();
        for command in text.lines().last().unwrap().trim().split(" && ") {
            let line = command.strip_prefix("etcdutl ").unwrap();
            call(&directory, &line.replace(" rewritten.", " $/rewritten.")).unwrap();
        }
        assert_eq!(warning(&result, &result).unwrap(), None, "{name}");
        assert_eq!(hash(&result), before, "{name}");
    }
}
