//! The stored data of earlier releases.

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

/// The commits of 0.2.0, 0.4.0, 0.6.0 and 0.7.0, whose data was recorded in the same way.
///
/// `data` is a single member with authentication. The password of `root`, and of `reader`, who may
/// read `b`, is `secret`. It put `a`, `b` and `c`, deleted `a` and put `leased` with a lease, all
/// of which is in `archive`. It then put `last`, reported `hashkv.txt`, and was killed.
///
/// `pki` is `/etc/etcd/pki` of another host, which has issued `web`, has revoked `old`, and listed
/// `certificates.json`. From 0.6.0 on, `drill/var` is of its standby, whose root was `/srv/b`: `/k`
/// is `production` in the standby's data, and `drill` in that of the drill.
///
/// 0.7.0 also has `upstream-archive`: the writes of `archive`, at a member of etcd 3.7.1.
pub const RECORDED: [&str; 4] = ["a5df14a", "8296fa32", "87006d54", "e7c3399c"];

pub fn unpack(commit: &str) -> tempfile::TempDir {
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

#[test]
fn the_members_of_recorded_releases_open_whole() {
    for commit in RECORDED {
        let (stored, mut member) = (unpack(commit), Member::start(&[]));
        member.kill();
        member.add_flag(&format!("--data-dir={}/data", stored.path().display()));
        member.restart();
        let run = |user: &str, command: &str| {
            let mut etcdctl = member.etcdctl();
            etcdctl.arg(format!("--user={user}:secret"));
            etcdctl.args(command.split(' ')).capture().into_result()
        };
        let all = run("root", "get a z").unwrap();
        assert_eq!(all, "b\n2\nc\n3\nlast\n5\nleased\n4\n", "{commit}");
        let recorded = std::fs::read_to_string(stored.path().join("hashkv.txt")).unwrap();
        let hash = recorded.replace("127.0.0.1:2379", &member.endpoint);
        assert_eq!(run("root", "endpoint hashkv").unwrap(), hash, "{commit}");
        let leases = run("root", "lease list").unwrap();
        assert!(leases.starts_with("found 1 leases"), "{commit}: {leases}");
        assert_eq!(run("reader", "get b").unwrap(), "b\n2\n", "{commit}");
        let denied = run("reader", "get c").unwrap_err();
        assert!(denied.contains("permission denied"), "{commit}: {denied}");
    }
}
