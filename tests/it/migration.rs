//! Migrates directories of upstream etcd, and rolls them back. `tests/data/upstream-data` has the
//! directories.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Output};

use etcd_harness::{Capture, KEEP_NOSPACE, Member, silent_listener, until};
use tempfile::TempDir;

const ETCD: &str = env!("CARGO_BIN_EXE_etcd");

fn unpack(state: &str) -> TempDir {
    unpack_file(&format!("etcd-{state}"))
}

fn unpack_file(name: &str) -> TempDir {
    let directory = tempfile::tempdir().expect("temporary directory");
    let packed = format!(
        "{}/tests/data/upstream-data/{name}.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    let unpacked = Command::new("tar")
        .args(["-xzf", &packed, "-C"])
        .arg(directory.path())
        .status();
    assert!(unpacked.expect("tar").success());
    directory
}

/// Starts this build on the data of `m1`, without waiting for it.
fn spawn(directory: &Path, flags: &[&str]) -> Member {
    Member::on_data(ETCD.as_ref(), "m1", &directory.join("m1"), flags)
}

fn serve(binary: impl AsRef<Path>, directory: &Path) -> Member {
    let data_dir = directory.join("m1");
    let mut server = Member::on_data(binary.as_ref(), "m1", &data_dir, &[KEEP_NOSPACE]);
    server.wait_ready();
    server
}

fn ask(server: &Member, command: &str) -> String {
    server.ctl(&format!("--user=root:pw {command}")).text()
}

/// Returns the log.
fn stop(mut server: Member) -> String {
    let status = server.terminate();
    // Upstream etcd ends with the signal itself.
    let is_orderly = status.success() || status.signal() == Some(libc::SIGTERM);
    assert!(is_orderly, "{status}: {}", server.log());
    server.log()
}

fn migrate(directory: &Path, flags: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_etcdutl"))
        .arg("migrate")
        .arg(format!("--data-dir={}", directory.join("m1").display()))
        .args(flags)
        .output()
        .expect("etcdutl")
}

fn text(output: &Output) -> String {
    let both = [&*output.stdout, &*output.stderr].concat();
    String::from_utf8_lossy(&both).into_owned()
}

/// Migration and rollback: keys, users and alarms stay, and so does the member. `ETCD=path` starts
/// etcd 3.5 in between.
#[test]
fn upstream_data_is_migrated_served_and_rolled_back() {
    let directory = unpack("3.5.36-plain");
    let member = directory.path().join("m1/member");
    let serves_all = |server: &Member| {
        let members = ask(server, "member list");
        assert!(
            members.starts_with("b5eff649824935d4, started, m1,"),
            "{members}"
        );
        let hash = ask(server, "endpoint hashkv --rev=49");
        assert!(hash.contains("344836743"), "{hash}");
        let alarms = ask(server, "alarm list");
        assert!(alarms.contains("NOSPACE"), "{alarms}");
    };
    let server = serve(ETCD, directory.path());
    serves_all(&server);
    let log = server.log();
    assert_eq!(
        log.matches("migrated the data of upstream etcd").count(),
        1,
        "{log}"
    );
    assert!(member.join("snap.before-take-over/db").exists());
    stop(server);

    let output = migrate(directory.path(), &["--to=3.5"]);
    assert!(output.status.success(), "{}", text(&output));
    assert!(member.join("snap/db").exists() && !member.join("state.redb").exists());
    // etcd must replay no earlier segment, where it would revive replaced entries. Both names end
    // with an index.
    let last_index = |directory: &str, extension: &str| {
        let files = std::fs::read_dir(member.join(directory)).expect("directory");
        let names = files.map(|file| file.expect("file").file_name().into_string().expect("name"));
        let last = names.filter(|name| name.ends_with(extension)).max();
        last.expect("a file")[17..33].to_owned()
    };
    assert_eq!(last_index("wal", ".wal"), last_index("snap", ".snap"));
    if let Some(other) = std::env::var_os("ETCD") {
        let server = serve(&other, directory.path());
        serves_all(&server);
        stop(server);
    }
    let server = serve(ETCD, directory.path());
    serves_all(&server);
    stop(server);
}

#[test]
fn the_database_stays_on_the_volume_of_the_snap_directory() {
    let (directory, volume) = (unpack("3.5.36-plain"), tempfile::tempdir_in("/dev/shm"));
    let volume = volume.expect("temporary directory");
    let (member, snap) = (
        directory.path().join("m1/member"),
        volume.path().join("snap"),
    );
    let moved = Command::new("mv")
        .arg(member.join("snap"))
        .arg(&snap)
        .status();
    assert!(moved.expect("mv").success());
    std::os::unix::fs::symlink(&snap, member.join("snap")).expect("link");
    let foreign = ["wal", "tmp1", "backups", "2026-12-31.snap.db"].map(|name| snap.join(name));
    for path in &foreign {
        std::fs::create_dir(path).expect("directory");
    }
    for _ in 0..2 {
        let server = serve(ETCD, directory.path());
        assert!(ask(&server, "endpoint hashkv --rev=49").contains("344836743"));
        stop(server);
        let database = snap.join("db").symlink_metadata();
        assert!(database.expect("database").is_file() && member.join("snap").is_symlink());
        let output = migrate(directory.path(), &["--to=3.5"]);
        assert!(output.status.success(), "{}", text(&output));
    }
    assert!(foreign.iter().all(|path| path.is_dir()));
    for name in ["snap.before-take-over/db", "state.redb.before-migrate"] {
        assert!(member.join(name).exists() != snap.join(name).exists());
    }
    assert!(member.join("state.redb").symlink_metadata().is_err());
}

/// An operator who downgrades etcd starts the older program on the same data, without any other
/// step.
#[test]
fn during_a_downgrade_a_member_that_stops_leaves_data_for_the_older_version() {
    let directory = unpack("3.7.1-downgrade");
    let member = directory.path().join("m1/member");
    for _ in 0..2 {
        let server = serve(ETCD, directory.path());
        assert!(member.join("state.redb").exists());
        stop(server);
        assert!(member.join("snap/db").exists() && !member.join("state.redb").exists());
    }
    let said = text(&migrate(directory.path(), &["--dry-run"]));
    assert!(said.contains("written by etcd 3.6"), "{said}");
}

#[test]
fn during_a_downgrade_a_stop_during_startup_leaves_data_for_the_older_version() {
    let directory = unpack("3.7.1-downgrade");
    let server = spawn(directory.path(), &[]);
    server.wait_for_line("migrating the data");
    let log = stop(server);
    assert!(
        log.contains("converted the data for the downgrade"),
        "{log}"
    );
    assert!(!directory.path().join("m1/member/state.redb").exists());
}

#[test]
fn during_a_downgrade_a_stop_during_crash_recovery_leaves_data_for_the_older_version() {
    let directory = unpack("3.7.1-downgrade");
    let database = directory.path().join("m1/member/state.redb");
    drop(serve(ETCD, directory.path()));
    assert!(database.exists());
    let server = spawn(directory.path(), &[]);
    server.wait_for_line("starting an etcd server");
    stop(server);
    assert!(!database.exists());
}

#[test]
fn a_member_that_was_ready_to_downgrade_converts_its_data_after_a_crash_without_a_quorum() {
    let mut members = Member::cluster(3, &[]);
    until("the cluster version", || {
        let mut enable = members[0].etcdctl();
        let (is_enabled, _) = enable
            .args(["downgrade", "enable", "3.6"])
            .capture()
            .combined();
        is_enabled
    });
    for member in &members {
        member.wait_for_line("The server is ready to downgrade");
    }
    members.iter_mut().for_each(Member::kill);
    for member in &mut members {
        member.start_again();
        member.wait_for_line("starting an etcd server");
        assert!(member.terminate().success(), "{}", member.log());
        let database = member.data_dir().join("member/state.redb");
        assert!(!database.exists(), "{}", member.log());
    }
}

#[test]
fn during_a_downgrade_a_stop_during_a_repair_is_an_error() {
    let directory = unpack("3.7.1-downgrade");
    drop(serve(ETCD, directory.path()));
    // An interrupted replacement resumes, and waits for this peer, which never responds.
    let (peer, port) = silent_listener();
    peer.set_nonblocking(true).expect("non-blocking");
    let request = serde_json::json!({"replacement": {
        "cluster_id": 1, "old_id": 2, "new_id": 3, "is_voter": true,
        "peer_urls": ["http://localhost:2380"], "others": [format!("http://127.0.0.1:{port}")],
    }});
    let path = directory.path().join("m1/member/repair-request.json");
    std::fs::write(path, request.to_string()).expect("write");
    let mut server = spawn(directory.path(), &[]);
    until("the repair", || {
        server.assert_running();
        peer.accept().is_ok()
    });
    let status = server.terminate();
    let log = server.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("the data was not converted"), "{log}");
}

#[test]
fn the_database_of_an_interrupted_rollback_does_not_replace_a_newer_one() {
    let directory = unpack("3.7.1-compacting");
    let member = directory.path().join("m1/member");
    let roll_back_after = |command| {
        let server = serve(ETCD, directory.path());
        ask(&server, command);
        stop(server);
        assert!(migrate(directory.path(), &["--to=3.7"]).status.success());
        std::fs::read(member.join("state.redb.before-migrate")).expect("file")
    };
    let stale = roll_back_after("put k old");
    roll_back_after("put k new");
    std::fs::write(member.join("state.redb"), stale).expect("file");
    // etcd purges them.
    let mut segments = Vec::from_iter(
        member
            .join("wal")
            .read_dir()
            .expect("directory")
            .flatten()
            .map(|it| it.path()),
    );
    segments.retain(|it| it.extension().is_some_and(|it| it == "wal"));
    segments.sort();
    segments.pop();
    segments
        .iter()
        .for_each(|it| std::fs::remove_file(it).expect("file"));
    let server = serve(ETCD, directory.path());
    let response = ask(&server, "get k");
    assert!(response.contains("k\nnew\n"), "{response}{}", server.log());
}

#[test]
fn without_its_log_a_database_starts_no_new_cluster() {
    let directory = unpack("3.6.17-waldir");
    let mut server = spawn(directory.path(), &[]);
    let status = server.wait();
    let log = server.log();
    // The WAL may not be mounted yet.
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("--wal-dir"), "{log}");
    assert!(!directory.path().join("m1/member/state.redb").exists());
    let output = migrate(directory.path(), &["--dry-run"]);
    assert!(
        !output.status.success() && text(&output).contains("--wal-dir"),
        "{}",
        text(&output)
    );
    let wal_dir = format!("--wal-dir={}", directory.path().join("m1.wal").display());
    let output = migrate(directory.path(), &["--dry-run", &wal_dir]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn a_dry_run_names_members_that_only_the_database_lists() {
    let directory = unpack("3.5.19-zombie");
    let output = migrate(directory.path(), &["--dry-run"]);
    let said = text(&output);
    assert!(output.status.success(), "{said}");
    assert!(
        said.contains("written by etcd 3.5") && said.contains("was removed from the cluster"),
        "{said}"
    );
    assert!(directory.path().join("m1/member/snap/db").exists());
    assert!(!directory.path().join("m1/member/state.redb").exists());
}

/// etcd 3.4.23 with `--enable-v2`, after one write through that API.
#[test]
fn v2_keys_beside_an_unused_database_need_consent() {
    let directory = unpack_file("3.4/only-v2");
    let output = migrate(directory.path(), &["--dry-run"]);
    assert!(
        !output.status.success() && text(&output).contains("/service"),
        "{output:?}"
    );
    let mut server = spawn(directory.path(), &[]);
    server.wait_for_line("--drop-v2-keys");
    assert_eq!(server.wait().code(), Some(78));

    let output = migrate(directory.path(), &["--dry-run", "--drop-v2-keys"]);
    assert!(
        output.status.success() && text(&output).contains("dropping"),
        "{output:?}"
    );
    let server = spawn(directory.path(), &["--drop-v2-keys"]);
    server.wait_for_line("serving client traffic");
    assert!(server.log().contains("dropping the keys"));
}

/// Written by etcd 3.3.15. The cluster version is in the WAL of the first directory, and in the
/// newest `.snap` file of the second.
#[test]
fn a_ca_file_that_would_lock_out_the_clients_of_etcd_3_3_is_refused() {
    const ADVICE: &str = "admits clients without a certificate";
    // The refusal comes before the files are read.
    let tls = [
        "--cert-file=server.crt",
        "--key-file=server.key",
        "--trusted-ca-file=ca.crt",
        "--listen-client-urls=https://127.0.0.1:0",
        "--advertise-client-urls=https://127.0.0.1:0",
    ];
    let is_predicted = |directory: &TempDir| {
        let mut check = Command::new(ETCD);
        check.args(["config", "check", "--name=m1", "--data-dir"]);
        let checked = check.arg(directory.path().join("m1")).args(tls).capture();
        checked.stdout.contains(ADVICE)
    };
    for name in ["3.3/plain", "3.3/snapshot"] {
        let directory = unpack_file(name);
        assert!(is_predicted(&directory), "{name}");
        let mut server = spawn(directory.path(), &tls);
        server.wait_for_line(ADVICE);
        assert_eq!(server.wait().code(), Some(78));
        assert!(!directory.path().join("m1/member/state.redb").exists());

        let server = serve(ETCD, directory.path());
        assert_eq!(server.ctl_ok(&["get", "k8"]), "k8\nv\n");
    }
    for name in ["3.4/only-v2", "3.4/restored", "etcd-3.5.36-plain"] {
        assert!(!is_predicted(&unpack_file(name)), "{name}");
    }
}

/// A snapshot of a single member named `before` in the format of 3.7, restored as `m1` by etcdctl
/// 3.4.23.
#[test]
fn a_restore_by_etcd_3_4_has_the_members_of_the_new_cluster() {
    let directory = unpack_file("3.4/restored");
    for (state, expected) in [
        ("same-id", &["voter unstarted"][..]),
        ("other-id", &["voter unstarted"]),
        ("three", &["voter unstarted"; 3]),
        // etcd 3.4 has run on it, and added a learner.
        ("changed", &["learner unstarted", "voter m1"]),
    ] {
        let directory = directory.path().join(state);
        let said = text(&migrate(&directory, &["--dry-run"]));
        let said = said.replace("(not started yet)", "unstarted");
        let lines = said.lines().filter_map(|it| it.strip_prefix("  "));
        let words = lines.map(|it| Vec::from_iter(it.split(' ')));
        let mut members = Vec::from_iter(words.map(|it| format!("{} {}", it[0], it[2])));
        members.sort();
        assert_eq!(members, expected, "{state}: {said}");
        if members.len() == 1 {
            let server = serve(ETCD, &directory);
            assert!(ask(&server, "get k").contains("k\nv\n"));
        }
    }
}

/// A member of two has run etcd 3.5 once, which has stored that configuration. Under 3.4 again, a
/// third member has joined.
#[test]
fn a_configuration_from_an_aborted_upgrade_is_ignored() {
    let directory = unpack_file("3.4/aborted-upgrade");
    let said = text(&migrate(directory.path(), &["--dry-run"]));
    assert_eq!(said.matches("\n  voter ").count(), 3, "{said}");
}
