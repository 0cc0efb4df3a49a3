//! Data that earlier releases have stored.

use std::process::Command;

use etcd_harness::{Capture, Member};

/// What a cluster of two members of d6e76ab has left: the data directories `m0` and `m1`, the
/// objects in `witness`, an encrypted `archive` and its `recovery.key`. After the archiver and `m1`
/// had stopped, `m0` wrote the key `alone`, reported `hashkv.json`, and was killed.
pub fn d6e76ab() -> tempfile::TempDir {
    unpack("d6e76ab")
}

/// What a single member of 7f3e35d0 has left: its `data`, and a compressed `archive`. After the
/// archiver had stopped, it wrote the key `last`, reported `hashkv.txt`, and was killed.
pub fn v0_3_0() -> tempfile::TempDir {
    unpack("7f3e35d0")
}

/// The directory `var` of a host of e03da7d1, as a `standby` of the voter `a`, and later in a
/// `drill`, in which it wrote the key `/k`. The password of the user `reader` is `secret`.
pub fn v0_5_0() -> tempfile::TempDir {
    unpack("e03da7d1")
}

fn unpack(commit: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let packed = format!(
        "{}/tests/data/datadir/{commit}.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    let mut tar = Command::new("tar");
    tar.args(["-xzf", &packed, "-C"]).arg(directory.path());
    assert!(tar.status().unwrap().success());
    directory
}

#[test]
fn the_data_of_0_3_0_opens_whole() {
    let (stored, mut member) = (v0_3_0(), Member::start(&[]));
    member.kill();
    member.add_flag(&format!("--data-dir={}/data", stored.path().display()));
    member.restart();
    let run = |arguments: [&str; 2]| member.etcdctl().args(arguments).capture().expect_success();
    assert_eq!(run(["get", "last"]), "last\n4\n");
    let recorded = std::fs::read_to_string(stored.path().join("hashkv.txt")).unwrap();
    assert_eq!(
        run(["endpoint", "hashkv"]),
        recorded.replace("127.0.0.1:2379", &member.endpoint)
    );
}
