//! A cluster restored from a snapshot, and members whose data is not the cluster's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use etcd_harness::{Capture, Member};

/// The exit status for a configuration error, which a restart does not fix.
const EXIT_CONFIG: i32 = 78;
/// Maximum time until a member that waits for the others is accepted.
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn run(program: &str, arguments: &[&str]) -> String {
    Command::new(program)
        .args(arguments)
        .capture()
        .expect_success()
}

/// Restores a snapshot to the data directory of member `number`.
pub fn restore(members: &[Member], number: usize, snapshot: &str) {
    let url = |member: &Member| format!("http://{}", member.peer_endpoint);
    let cluster = members.iter().enumerate();
    let cluster: Vec<_> = cluster
        .map(|(number, member)| format!("m{number}={}", url(member)))
        .collect();
    let directory = members[number].data_dir();
    let arguments = [
        "snapshot",
        "restore",
        snapshot,
        &format!("--data-dir={}", directory.display()),
        &format!("--name=m{number}"),
        &format!("--initial-cluster={}", cluster.join(",")),
        &format!("--initial-advertise-peer-urls={}", url(&members[number])),
    ];
    run(env!("CARGO_BIN_EXE_etcdutl"), &arguments);
}

/// Starts a member that has to end by itself, and returns its log.
fn is_rejected(member: &mut Member, code: i32) -> String {
    member.start_again();
    let status = member.wait();
    let log = member.log();
    assert_eq!(status.code(), Some(code), "{log}");
    log
}

#[test]
fn only_members_with_the_restored_data_belong_to_a_restored_cluster() {
    let mut members = Member::cluster(3, &[]);
    let directory = tempfile::tempdir().expect("temporary directory");
    let snapshot = directory.path().join("snapshot");
    let snapshot = snapshot.to_str().expect("path");
    members[0].ctl_ok(&["put", "k", "saved"]);
    members[0].ctl_ok(&["snapshot", "save", snapshot]);
    members[0].ctl_ok(&["put", "k", "later"]);

    // The others keep running while one is restored.
    members[2].terminate();
    let old_data = directory.path().join("old");
    fs::rename(members[2].data_dir(), &old_data).expect("rename");
    restore(&members, 2, snapshot);
    let log = is_rejected(&mut members[2], 1);
    assert!(log.contains("is still running at"), "{log}");
    assert!(log.contains("etcdctl member replace m2 m2"), "{log}");
    assert!(members[0].ctl_ok(&["get", "k"]).contains("later"));

    // Two are restored, and the third one comes back with its old data.
    for member in &mut members[..2] {
        member.terminate();
        fs::remove_dir_all(member.data_dir()).expect("remove");
    }
    restore(&members, 0, snapshot);
    restore(&members, 1, snapshot);
    members[0].start_again();
    members[1].restart();
    let restored_data = directory.path().join("restored");
    fs::rename(members[2].data_dir(), &restored_data).expect("rename");
    fs::rename(&old_data, members[2].data_dir()).expect("rename");
    let log = is_rejected(&mut members[2], EXIT_CONFIG);
    assert!(log.contains("has diverged from that of"), "{log}");

    // Or it has none.
    fs::remove_dir_all(members[2].data_dir()).expect("remove");
    let log = is_rejected(&mut members[2], 1);
    assert!(log.contains("etcdutl snapshot restore"), "{log}");

    // With the same snapshot it belongs to them, however late it comes.
    members[0].ctl_ok(&["put", "k2", "new"]);
    let _ = fs::remove_dir_all(members[2].data_dir());
    fs::rename(&restored_data, members[2].data_dir()).expect("rename");
    members[2].restart();
    let deadline = Instant::now() + TIMEOUT;
    for (key, value) in [("k", "saved"), ("k2", "new")] {
        while !members[2].ctl_ok(&["get", key]).contains(value) {
            assert!(Instant::now() < deadline, "{key} is not {value}");
        }
    }
}

/// Each start gives the same cluster ID, restore ID and first entries. `None`: a bootstrap.
fn repeat_on_two_of_three(snapshot: Option<&str>, is_missed_first: bool) {
    let mut members = Member::cluster(3, &[]);
    let begin_again = |members: &mut [Member], count| {
        members.iter_mut().for_each(Member::kill);
        for number in 0..count {
            fs::remove_dir_all(members[number].data_dir()).expect("remove");
            snapshot.inspect(|snapshot| restore(members, number, snapshot));
        }
    };
    members[0].ctl_ok(&["put", "k", "saved"]);
    if let Some(snapshot) = snapshot {
        members[0].ctl_ok(&["snapshot", "save", snapshot]);
        begin_again(&mut members, 3);
        members.iter_mut().for_each(Member::start_again);
        members.iter_mut().for_each(Member::wait_ready);
    }
    members[2].ctl_ok(&["put", "k", "discarded"]);
    members[2].ctl_ok(&["put", "other", "discarded"]);
    begin_again(&mut members, 2);
    if is_missed_first {
        members[2].start_again();
        members[2].wait_for_line("serving peer traffic");
    }
    members[..2].iter_mut().for_each(Member::start_again);
    members[..2].iter_mut().for_each(Member::wait_ready);
    if !is_missed_first {
        members[2].start_again();
    }
    let (status, log) = (members[2].wait(), members[2].log());
    assert_eq!(status.code(), Some(EXIT_CONFIG), "{log}");
    assert!(log.contains("has diverged from that of"), "{log}");
    assert!(!log.contains("serving client traffic"), "{log}");
    for member in &members[..2] {
        assert!(!member.ctl_ok(&["get", "k"]).contains("discarded"));
    }
}

#[test]
fn a_member_that_has_missed_a_repeated_restore_stops_whichever_starts_first() {
    for is_missed_first in [false, true] {
        let directory = tempfile::tempdir().expect("temporary directory");
        repeat_on_two_of_three(directory.path().join("snapshot").to_str(), is_missed_first);
    }
}

#[test]
fn a_member_that_has_missed_a_repeated_bootstrap_stops() {
    repeat_on_two_of_three(None, false);
}

/// As in the data of an earlier release, or in a copy of only the log and the database.
#[test]
fn a_member_without_its_directory_ids_still_belongs_to_its_cluster() {
    let mut members = Member::cluster(3, &[]);
    for member in &mut members {
        member.terminate();
        fs::remove_file(member.data_dir().join("member/directory-ids")).expect("remove");
        member.restart();
    }
}

/// After a power failure, a member may start first, and without the disk that was to be mounted. It
/// has acknowledged a write that the next one to start does not have, so these two must not
/// continue without the third.
#[test]
fn a_member_that_lost_its_data_cannot_vote_even_if_it_starts_first() {
    let mut members = Member::cluster(3, &[]);
    members[1].ctl_ok(&["put", "k", "old"]);
    members[1].terminate();
    members[0].ctl_ok(&["put", "k", "new"]);
    members[0].kill();
    members[2].kill();
    fs::remove_dir_all(members[2].data_dir()).expect("remove");
    members[2].start_again();
    members[2].wait_for_line("serving peer traffic");
    members[1].start_again();
    members[1].wait_for_line("rejected a member that has lost its data");
    members[0].restart();
    assert!(members[1].ctl_ok(&["get", "k"]).contains("new"));
    let status = members[2].wait();
    let log = members[2].log();
    assert_eq!(status.code(), Some(EXIT_CONFIG), "{log}");
    assert!(log.contains("etcdctl member replace m2 m2"), "{log}");
}

#[test]
fn a_member_can_join_a_cluster_that_was_restored_from_a_newer_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let mut original = Member::start(&[]);
    original.ctl_ok(&["put", "a", "b"]);
    original.ctl_ok(&["snapshot", "save", &path("snapshot")]);
    original.kill();
    let mut content = fs::read(path("snapshot")).unwrap();
    for field in [&b"clusterVersion3."[..], b"storageVersion3."] {
        let at = content.windows(field.len()).position(|it| it == field);
        content[at.unwrap() + field.len()] = b'8';
    }
    fs::write(path("snapshot"), content).unwrap();
    let peer_url = format!("http://{}", original.peer_endpoint);
    fs::remove_dir_all(original.data_dir()).unwrap();
    let arguments = [
        "snapshot",
        "restore",
        &path("snapshot"),
        "--skip-hash-check",
        &format!("--data-dir={}", original.data_dir().display()),
        &format!("--initial-cluster=default={peer_url}"),
        &format!("--initial-advertise-peer-urls={peer_url}"),
    ];
    run(env!("CARGO_BIN_EXE_etcdutl"), &arguments);
    original.restart();
    original.wait_for_line("cluster version is updated");
    assert!(!original.log().contains("--cluster-version-max"));

    let port = etcd_harness::free_port();
    let new_url = format!("http://127.0.0.1:{port}");
    original.ctl_ok(&["member", "add", "joined", "--peer-urls", &new_url]);
    let mut joined = Member::join(port, &format!("default={peer_url},joined={new_url}"));
    joined.wait_for_line("serving client traffic");
    assert_eq!(joined.ctl_ok(&["get", "a"]), "a\nb\n");
    assert!(joined.terminate().success());
}

/// Whether `etcdutl snapshot` succeeds, and what it prints.
fn snapshot_command(line: &str) -> (bool, String) {
    Command::new(env!("CARGO_BIN_EXE_etcdutl"))
        .arg("snapshot")
        .args(line.split_whitespace())
        .capture()
        .combined()
}

#[test]
fn the_snapshot_of_a_stopped_member_names_its_last_entry() {
    let mut member = Member::start(&[]);
    let data = member.data_dir().display().to_string();
    let last_entry = || -> (u64, u64) {
        let (is_saved, text) = snapshot_command(&format!("save {data}/saved --data-dir={data}"));
        assert!(is_saved && text.contains("Revision 2\n"), "{text}");
        let mut lines = text.lines();
        let line = lines.find_map(|it| it.strip_prefix("Last entry: term "));
        let (term, index) = line.and_then(|it| it.split_once(", index ")).expect(&text);
        (term.parse().unwrap(), index.parse().unwrap())
    };
    member.ctl_ok(&["put", "k", "v"]);
    member.terminate();
    let before = last_entry();
    member.restart();
    // It raises no revision, and is only in the WAL.
    member.ctl_ok(&["role", "add", "later"]);
    member.kill();
    let after = last_entry();
    assert!(
        after.0 > before.0 && after.1 > before.1,
        "{before:?} {after:?}"
    );
}

#[test]
fn a_rescue_does_not_take_a_separate_wal_for_a_lost_one() {
    let mut member = Member::start(&[]);
    member.ctl_ok(&["put", "k", "v"]);
    member.kill();
    let data = member.data_dir().display().to_string();
    fs::create_dir(format!("{data}/empty")).unwrap();
    let rescue = format!("save {data}/saved --data-dir={data} --omit-damaged");
    let (is_saved, text) = snapshot_command(&format!("{rescue} --wal-dir={data}/empty"));
    assert!(!is_saved && text.contains("omit --wal-dir"), "{text}");
    fs::rename(format!("{data}/member/wal"), format!("{data}/separate")).unwrap();
    let wrong = ["mistyped", "member"].map(|it| format!("--wal-dir={data}/{it}"));
    for flag in ["", &wrong[0], &wrong[1]] {
        let (is_saved, text) = snapshot_command(&format!("{rescue} {flag}"));
        assert!(!is_saved && text.contains("there is no WAL in"), "{text}");
    }
    for (name, expected) in [("separate", "Revision 2\n"), ("empty", "changes are lost")] {
        let (is_saved, text) = snapshot_command(&format!("{rescue} --wal-dir={data}/{name}"));
        assert!(is_saved && text.contains(expected), "{text}");
    }
}

/// Saves a snapshot of revision 2.
fn save_snapshot(path: &str) {
    let member = Member::start(&[]);
    member.ctl_ok(&["put", "k", "v"]);
    member.ctl_ok(&["snapshot", "save", path]);
}

#[test]
fn an_hourly_snapshot_with_later_ones_is_restored_only_with_a_choice_of_the_revision() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().display();
    let file = format!("{root}/etcd-20261223T100000Z-rev2.db");
    save_snapshot(&file);
    let attempt =
        |rest: &str| snapshot_command(&format!("restore {file} --data-dir={root}/{rest}"));
    // That of a cluster from before a rebuild.
    fs::write(format!("{root}/etcd-20261201T100000Z-rev500-kept.db"), "").unwrap();
    assert!(attempt("latest").0);
    fs::write(format!("{root}/etcd-20261223T110000Z-rev90.db"), "").unwrap();
    let (is_restored, text) = attempt("data");
    assert!(!is_restored && text.contains("reach revision 90"), "{text}");
    assert!(attempt("data --bump-revision=auto").0);
    assert!(attempt("kept --bump-revision=0").0);
}

#[test]
fn a_second_restore_does_not_repeat_the_revisions_of_the_data_that_it_replaces() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().display();
    save_snapshot(&format!("{root}/saved"));
    for format in ["native", "go"] {
        let first = format!("restore {root}/saved --format={format} --data-dir={root}/{format}");
        assert!(snapshot_command(&format!("{first} --bump-revision=auto")).0);
        let member = PathBuf::from(format!("{root}/{format}/member"));
        let stopped = etcd_tools::utl::committed_revision(&member, &member.join("wal"));
        assert_eq!(stopped.unwrap().revision, 2_000_000_000);
        let second = |flags: &str| snapshot_command(&format!("{first}/restored {flags}"));
        let advice = "--bump-revision=3999999998 --mark-compacted";
        let (is_restored, text) = second("--bump-revision=auto");
        assert!(!is_restored && text.contains(advice), "{text}");
        assert!(second(advice).0);
    }
    // A running member locks its database.
    let data = PathBuf::from(format!("{root}/native"));
    let program = Path::new(env!("CARGO_BIN_EXE_etcd"));
    let mut member = Member::on_data(program, "default", &data, &[]);
    member.wait_ready();
    let (is_restored, text) = snapshot_command(&format!(
        "restore {root}/saved --data-dir={root}/native/again --bump-revision=auto"
    ));
    assert!(!is_restored && text.contains("has reached"), "{text}");
}
