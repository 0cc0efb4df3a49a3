//! Data that earlier releases have stored.

use std::process::Command;

/// What a cluster of two members of d6e76ab has left: the data directories `m0` and `m1`, the objects in `witness`, an encrypted
/// `archive` and its `recovery.key`. After the archiver and `m1` had stopped, `m0` wrote the key `alone`, reported
/// `hashkv.json`, and was killed.
pub fn d6e76ab() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/datadir/d6e76ab.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["-xzf", packed, "-C"]).arg(directory.path());
    assert!(tar.status().unwrap().success());
    directory
}
