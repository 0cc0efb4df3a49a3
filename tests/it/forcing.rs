//! `--force-new-cluster` acts once, however long it stays in the settings.

use std::fs;
use std::process::Command;

use etcd_harness::{Capture, Member, free_port, wait_for};

const ETCD: &str = env!("CARGO_BIN_EXE_etcd");
const FLAG: &str = "--force-new-cluster";

fn put(member: &Member, value: &str) {
    let put = || member.ctl(&format!("--command-timeout=5s put k {value}"));
    wait_for("a write", || put().is_success.then_some(()));
}

fn member_count(member: &Member) -> usize {
    member.ctl_ok(&["member", "list"]).lines().count()
}

/// What `etcd config check` says about a stopped member that has the flag.
fn check(member: &Member) -> String {
    let mut command = Command::new(ETCD);
    command.args(["config", "check", FLAG]).args([
        format!("--data-dir={}", member.data_dir().display()),
        format!("--listen-peer-urls=http://{}", member.peer_endpoint),
        format!(
            "--initial-advertise-peer-urls=http://{}",
            member.peer_endpoint
        ),
        format!("--listen-client-urls=http://{}", member.endpoint),
        format!("--advertise-client-urls=http://{}", member.endpoint),
    ]);
    command.capture().text()
}

/// A member that was forced out of a pair and still has the flag, and one that has joined it since.
fn regrown() -> (Member, Member) {
    let mut members = Member::cluster(2, &[]);
    members.iter_mut().for_each(Member::kill);
    let mut forced = members.swap_remove(0);
    let text = check(&forced);
    assert!(text.contains("removes all other members"), "{text}");
    forced.add_flag(FLAG);
    forced.restart();
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}");
    forced.ctl_ok(&["member", "add", "joined", "--peer-urls", &url]);
    let cluster = format!("m0=http://{},joined={url}", forced.peer_endpoint);
    let mut joined = Member::join(port, &cluster);
    joined.wait_ready();
    put(&joined, "regrown");
    (forced, joined)
}

#[test]
fn a_forgotten_flag_is_ignored_after_a_power_failure_until_its_record_is_deleted() {
    let (mut forced, mut joined) = regrown();
    forced.kill();
    joined.kill();
    let text = check(&forced);
    assert!(text.contains("acts only once"), "{text}");
    assert!(!text.contains("removes all other members"), "{text}");
    forced.start_again();
    forced.wait_for_line("serving peer traffic");
    let record = forced.data_dir().join("member/forced");
    let log = forced.log();
    assert!(
        log.contains(&format!("delete {}", record.display())),
        "{log}"
    );
    joined.restart();
    forced.wait_ready();
    assert_eq!(member_count(&forced), 2);

    forced.kill();
    joined.kill();
    fs::remove_file(record).unwrap();
    forced.restart();
    assert_eq!(member_count(&forced), 1);
}

#[test]
fn a_copy_is_forced_and_a_start_without_the_flag_lets_it_act_again() {
    let (mut forced, _joined) = regrown();
    forced.kill();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("copy");
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(forced.data_dir()).arg(&data);
    copy.capture().expect_success();
    let mut copy = Member::on_data(ETCD.as_ref(), "m0", &data, &[FLAG]);
    copy.wait_ready();
    assert_eq!(member_count(&copy), 1);

    forced.add_flag("--force-new-cluster=false");
    forced.restart();
    forced.kill();
    forced.add_flag(FLAG);
    forced.restart();
    assert_eq!(member_count(&forced), 1);
}

/// The flag is left over from upstream etcd or an earlier release, or the data is a copy.
#[test]
fn the_flag_is_refused_beside_a_running_quorum() {
    let mut members = Member::cluster(3, &[]);
    members[0].terminate();
    put(&members[1], "new");
    let text = check(&members[0]);
    assert!(text.contains("a quorum of the other members"), "{text}");
    members[0].add_flag(FLAG);
    members[0].start_again();
    assert_eq!(members[0].wait().code(), Some(78));
    // A supervisor repeats the start, also while another member is down.
    members[2].kill();
    members[0].start_again();
    assert_eq!(members[0].wait().code(), Some(78));
    members[0].add_flag("--force-new-cluster=false");
    members[0].restart();
    assert_eq!(members[0].ctl_ok(&["get", "k"]), "k\nnew\n");
    assert_eq!(member_count(&members[0]), 3);
}
