//! Blocks that are destroyed or fail with `EIO`, and the commands that the messages name for them.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use etcd_harness::Member;
use tempfile::TempDir;

use super::{
    ETCDUTL, assert_intact, attempt, ctl, database, fails_to_start, fill, member_dir,
    start_restored,
};
use crate::failover::leads;

const BLOCK: usize = 4096;
/// See `unreadable.c`.
const UNREADABLE: &[u8] = b"UNREADABLE BLOCK";

/// `etcd` and `etcdutl`, for which blocks that start with [`UNREADABLE`] are.
struct Programs(TempDir);

impl Programs {
    fn new() -> Self {
        let programs = Self(tempfile::tempdir().unwrap());
        let library = programs.path("unreadable.so").display().to_string();
        let compile = format!("-std=gnu2x -shared -fPIC -x c -o {library} -");
        attempt("cc", &compile, include_bytes!("unreadable.c")).unwrap();
        for (name, program) in [("etcd", env!("CARGO_BIN_EXE_etcd")), ("etcdutl", ETCDUTL)] {
            let script = format!("#!/bin/sh\nLD_PRELOAD={library} exec {program} \"$@\"\n");
            // A file that this process has open for writing cannot be executed, and other tests
            // fork.
            let path = programs.path(name);
            attempt("tee", &path.display().to_string(), script.as_bytes()).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        programs
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

/// The blocks among the first 256 that have this text.
fn blocks_with(path: &Path, text: &[u8]) -> Vec<usize> {
    let mut content = vec![0; 256 * BLOCK];
    fs::File::open(path)
        .unwrap()
        .read_at(&mut content, 0)
        .unwrap();
    let blocks = content.chunks(BLOCK).enumerate();
    let found = blocks.filter(|(_, block)| block.windows(text.len()).any(|it| it == text));
    found.map(|(at, _)| at).collect()
}

fn destroy(path: &Path, blocks: &[usize], start: &[u8]) {
    assert!(!blocks.is_empty());
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    let content = [start, &[0; BLOCK][start.len()..]].concat();
    for block in blocks {
        file.write_all_at(&content, (block * BLOCK) as u64).unwrap();
    }
}

#[test]
fn a_single_member_names_the_rescue_that_saves_its_keys() {
    let programs = Programs::new();
    // The header, the checksums, the catalog of tables, the IDs, and every copy of the other
    // buckets.
    let cases: [(fn(&Path) -> Vec<usize>, &[u8]); 6] = [
        (|_| vec![0], b""),
        (|_| vec![0], UNREADABLE),
        (|_| vec![1], UNREADABLE),
        (|path| blocks_with(path, b"aboutbuckets"), b"garbage"),
        (|path| blocks_with(path, b"content_bytes"), b"garbage"),
        (|path| blocks_with(path, b"consistent_index"), UNREADABLE),
    ];
    for (blocks, start) in cases {
        let mut member = Member::start_binary(&programs.path("etcd"), &["--snapshot-count=2"]);
        // Without a restore, the log would have every entry, and the member would replay it.
        let empty = programs.path("empty").display().to_string();
        ctl(&member, &format!("snapshot save {empty}")).unwrap();
        member.terminate();
        fs::remove_dir_all(member_dir(&member)).unwrap();
        let restore = format!(
            "snapshot restore {empty} --data-dir={}",
            member.data_dir().display()
        );
        attempt(ETCDUTL, &restore, b"").unwrap();
        member.restart();
        fill(&member);
        member.terminate();
        destroy(&database(&member), &blocks(&database(&member)), start);
        let (_, log) = fails_to_start(&mut member);
        let named = log.split_once("with etcdutl ").expect(&log).1;
        let named = named.split_once(" and restore that").expect(&log).0;
        let file = member.data_dir().join("rescued").display().to_string();
        let save = named.replace("FILE", &file);
        let etcdutl = programs.path("etcdutl").display().to_string();
        let rejected = attempt(&etcdutl, &save.replace(" --omit-damaged", ""), b"").unwrap_err();
        assert!(rejected.contains("add --omit-damaged"), "{rejected}");
        attempt(&etcdutl, &save, b"").unwrap();
        // In the last case, nothing shows any longer that authentication was disabled.
        start_restored(&mut member, &file, &["--disable-auth"]);
        assert_intact(&member);
    }
}

#[test]
fn a_rescue_that_has_lost_the_state_of_authentication_enables_it() {
    let mut member = Member::start(&["--bcrypt-cost=4"]);
    fill(&member);
    for line in ["user add root:old", "auth enable"] {
        ctl(&member, line).unwrap();
    }
    member.terminate();
    let path = database(&member);
    destroy(&path, &blocks_with(&path, b"authEnabled"), b"garbage");
    // Otherwise an earlier checkpoint and the log would rebuild it.
    fs::remove_dir_all(member_dir(&member).join("wal")).unwrap();
    let directory = member.data_dir().display().to_string();
    fs::create_dir(format!("{directory}/empty")).unwrap();
    let file = format!("{directory}/rescued");
    let save = format!(
        "snapshot save {file} --data-dir={directory} --wal-dir={directory}/empty --omit-damaged"
    );
    attempt(ETCDUTL, &save, b"").unwrap();

    let closed = format!("--data-dir={directory}/closed");
    attempt(ETCDUTL, &format!("snapshot restore {file} {closed}"), b"").unwrap();
    member.add_flag(&closed);
    member.restart();
    let refused = ctl(&member, "get k").unwrap_err();
    assert!(refused.contains("user name is empty"), "{refused}");
    for login in ["--user=root:old", "--user=root:"] {
        ctl(&member, &format!("{login} get k")).unwrap_err();
    }

    member.terminate();
    start_restored(&mut member, &file, &["--disable-auth"]);
    assert_intact(&member);
    attempt(
        env!("CARGO_BIN_EXE_etcdctl"),
        &format!(
            "--endpoints={} user passwd root --interactive=false",
            member.endpoint
        ),
        b"new\n",
    )
    .unwrap();
    for line in ["auth enable", "--user=root:new user list"] {
        ctl(&member, line).unwrap();
    }
}

#[test]
fn a_scrub_repairs_an_unreadable_log_and_names_the_repair_of_an_unused_block() {
    let programs = Programs::new();
    let mut member = Member::start_binary(&programs.path("etcd"), &[]);
    fill(&member);
    let segment = member_dir(&member).join("wal/0000000000000000-0000000000000000.wal");
    destroy(&segment, &[1], UNREADABLE);
    let output = ctl(&member, "scrub").unwrap();
    assert!(output.contains("1 repaired, 0 damaged"), "{output}");

    // A block that only the file has is never in use.
    member.terminate();
    member.restart();
    let path = database(&member);
    let end = fs::metadata(&path).unwrap().len() as usize / BLOCK;
    destroy(&path, &[end], UNREADABLE);
    let output = ctl(&member, "scrub").unwrap_err();
    assert!(output.contains("run etcdctl defrag"), "{output}");
    ctl(&member, "defrag").unwrap();
    ctl(&member, "scrub").unwrap();
    assert_intact(&member);
}

#[test]
fn an_unreadable_value_is_repaired_after_a_read_or_a_scrub() {
    let programs = Programs::new();
    let etcd = programs.path("etcd");
    let mut members = Member::start_cluster(&[&etcd, &etcd, &etcd], &["--snapshot-count=2"]);
    members.sort_by_key(leads);
    fill(&members[0]);
    // Each takes the minute in which a member confirms the error, and the scrub ends with a read.
    let commands: &[&str] = if crate::is_long_run() {
        &["get k", "scrub"]
    } else {
        &["scrub"]
    };
    for (member, &command) in members.iter_mut().zip(commands) {
        assert_intact(member);
        member.terminate();
        let path = database(member);
        destroy(&path, &blocks_with(&path, b"preciousprecious"), UNREADABLE);
        member.restart();
        ctl(member, command).unwrap_err();
        if command == "scrub" {
            // The error may be temporary, so the member serves until a later scrub or a request
            // meets it.
            assert!(member.log().contains("the database is damaged"));
            ctl(member, "endpoint status").unwrap();
            ctl(member, "get k").unwrap_err();
        }
        member.wait();
        assert!(member.log().contains("cannot read this block"));
        member.restart();
        assert!(member.log().contains("rebuilt the database"));
        assert_intact(member);
    }
}
