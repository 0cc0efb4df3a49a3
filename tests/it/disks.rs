//! Corrupt and full disks, with real processes and files.

mod copies;
mod lost_blocks;

use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_base::disk::RealDisk;
use etcd_datadir::migration::summarize;
use etcd_harness::{Capture, Member, input, wait_for};
use etcd_member::node::RepairRequest;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::failover::leads;
use crate::restore::run;
use crate::skip::skip;

const ETCDUTL: &str = env!("CARGO_BIN_EXE_etcdutl");

/// Long enough for a page of its own.
pub fn precious() -> String {
    "precious".repeat(1_000)
}

/// Overwrites four bytes of every copy of [`precious`] in a file.
pub fn corrupt_value(path: &Path) {
    let (content, value) = (fs::read(path).unwrap(), precious());
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    let copies = content.windows(value.len()).enumerate();
    let copies = copies.filter(|(_, it)| it[0] == b'p' && *it == value.as_bytes());
    let corrupt = copies.map(|(at, _)| file.write_all_at(b"????", at as u64 + 5_000).unwrap());
    assert!(corrupt.count() > 0, "{} lacks the value", path.display());
}

/// Zeroes a sector of [`precious`] in the first segment of a log.
pub fn punch_hole(member_dir: &Path) {
    let path = member_dir.join("wal/0000000000000000-0000000000000000.wal");
    let file = fs::OpenOptions::new().read(true).write(true).open(path);
    let (file, mut content) = (file.unwrap(), vec![0; 1 << 20]);
    let length = file.read_at(&mut content, 0).unwrap();
    let at = content[..length]
        .windows(8)
        .position(|it| it == b"precious");
    let sector = (at.expect("the value") as u64).next_multiple_of(512);
    file.write_all_at(&[0; 512], sector).unwrap();
}

fn member_dir(member: &Member) -> PathBuf {
    member.data_dir().join("member")
}

fn database(member: &Member) -> PathBuf {
    member_dir(member).join("snap/db")
}

/// Standard output, or all output if the program fails.
fn outcome(command: &mut Command, arguments: &str, content: &[u8]) -> Result<String, String> {
    let output = command
        .args(arguments.split(' '))
        .stdin(input(content))
        .capture();
    if output.is_success {
        Ok(output.stdout)
    } else {
        Err(output.text())
    }
}

pub fn attempt(program: &str, arguments: &str, input: &[u8]) -> Result<String, String> {
    outcome(&mut Command::new(program), arguments, input)
}

fn ctl_with(member: &Member, arguments: &str, input: &[u8]) -> Result<String, String> {
    outcome(&mut member.etcdctl(), arguments, input)
}

fn ctl(member: &Member, arguments: &str) -> Result<String, String> {
    ctl_with(member, arguments, b"")
}

fn post(member: &Member, path: &str, body: &str) -> String {
    let mut stream = std::net::TcpStream::connect(&member.endpoint).unwrap();
    let length = body.len();
    write!(
        stream,
        "POST {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    std::io::read_to_string(stream).unwrap()
}

fn utl(arguments: &str) -> Result<String, String> {
    attempt(ETCDUTL, arguments, b"")
}

/// Writes `before`, `k` and `after`.
fn fill(member: &Member) {
    ctl(member, "put before 1").unwrap();
    ctl(member, &format!("put k {}", precious())).unwrap();
    ctl(member, "put after 1").unwrap();
}

fn assert_intact(member: &Member) {
    let values = ctl(member, "get a z --print-value-only").unwrap();
    assert!(values == format!("1\n1\n{}\n", precious()), "{values}");
}

fn status(member: &Member) -> Value {
    let listed = ctl(member, "endpoint status -w json").unwrap();
    serde_json::from_str::<Value>(&listed).unwrap()[0]["Status"].take()
}

fn id(member: &Member) -> Value {
    status(member)["header"]["member_id"].take()
}

/// Starts a member that has to end by itself, and returns its exit status and log.
fn fails_to_start(member: &mut Member) -> (Option<i32>, String) {
    member.start_again();
    (member.wait().code(), member.log())
}

/// Three members with the keys of [`fill`]. The first is a follower.
fn filled_cluster(flags: &[&str]) -> Vec<Member> {
    let mut members = Member::cluster(3, flags);
    members.sort_by_key(leads);
    fill(&members[0]);
    members
}

#[test]
fn a_corrupt_value_is_refetched_on_any_access() {
    let mut members = filled_cluster(&[]);
    let snapshot = members[0].data_dir().join("snapshot");
    let comparison = format!("value(\"k\") = \"{}\"\n\nget after\n\n\n", precious());
    let uses = [
        ("get k".to_owned(), "", precious()),
        ("txn".to_owned(), &comparison, "SUCCESS".to_owned()),
        (
            format!("snapshot save {}", snapshot.display()),
            "",
            "saved".to_owned(),
        ),
        ("scrub".to_owned(), "", "1 repaired, 0 damaged".to_owned()),
    ];
    let member = &mut members[0];
    for (command, input, expected) in uses {
        member.terminate();
        corrupt_value(&database(member));
        member.restart();
        let output = ctl_with(member, &command, input.as_bytes()).unwrap();
        assert!(output.contains(&expected), "{command}: {output}");
        wait_for("repair", || member.log().find("repaired disk damage"));
    }
    assert!(String::from_utf8_lossy(&fs::read(snapshot).unwrap()).contains(&precious()));
    let findings = ctl(member, "doctor -w json").unwrap_or_else(|text| text);
    assert!(findings.contains("disk-repaired"), "{findings}");

    member.terminate();
    member.add_flag("--auto-repair=off");
    member.restart();
    assert_intact(member);
    member.terminate();
    corrupt_value(&database(member));
    member.restart();
    assert!(ctl(member, "scrub").unwrap_err().contains("1 damaged"));
    assert!(ctl(member, "get k").unwrap_err().contains("damaged"));
    let findings = ctl(member, "doctor -w json").unwrap_err();
    assert!(findings.contains("disk-damaged"), "{findings}");
}

#[test]
fn a_corrupt_value_is_not_called_lost_while_other_members_are_silent() {
    let mut members = filled_cluster(&[]);
    members[0].terminate();
    corrupt_value(&database(&members[0]));
    members[0].restart();
    let signal_others = |signal| members[1..].iter().for_each(|other| other.signal(signal));
    signal_others(Signal::SIGSTOP);
    let request = r#"{"key": "aw==", "serializable": true}"#;
    let response = post(&members[0], "/v3/kv/range", request);
    assert!(response.contains(" 503 "), "{response}");
    assert!(response.contains("may have a copy"), "{response}");
    signal_others(Signal::SIGCONT);
    assert!(ctl(&members[0], "get k").unwrap().contains(&precious()));
}

#[test]
fn a_database_is_rebuilt_without_a_quorum_but_only_once_a_day() {
    let mut members = filled_cluster(&["--snapshot-count=2"]);
    let own = id(&members[0]);
    members[0].terminate();
    ctl(&members[1], "put missed 1").unwrap();
    ctl(&members[1], "del missed").unwrap();
    members[1].kill();
    let member = &mut members[0];
    let destroy = |member: &Member| fs::write(database(member), [7; 100_000]).unwrap();
    destroy(member);
    member.restart();
    assert_intact(member);
    assert_eq!(id(member), own);
    assert!(member.log().contains("rebuilt the database from http"));
    let kept = fs::read_dir(member_dir(member).join("snap")).unwrap();
    let mut kept = kept.map(|it| it.unwrap().file_name().into_string().unwrap());
    assert!(kept.any(|name| name.starts_with("db.damaged-")));

    member.terminate();
    let (directory, wal) = (member_dir(member), member_dir(member).join("wal"));
    let stored = summarize(&RealDisk, &directory, &wal, 1).unwrap().unwrap();
    assert_eq!(stored.membership.members().count(), 3);
    destroy(member);
    let (code, log) = fails_to_start(member);
    assert!(code == Some(1) && log.contains("replace the disk"), "{log}");
}

#[test]
fn a_member_with_a_corrupt_log_only_returns_under_a_new_id() {
    let mut members = filled_cluster(&[]);
    let member = &mut members[0];
    let own = id(member);
    member.kill();
    punch_hole(&member_dir(member));
    let (code, log) = fails_to_start(member);
    assert!(
        code == Some(1) && log.contains("must not vote again"),
        "{log}"
    );
    member.add_flag("--auto-repair=member");
    member.restart();
    wait_for("promotion", || {
        (status(member)["isLearner"] != true).then_some(())
    });
    assert_ne!(id(member), own);
    assert_intact(member);
    assert_eq!(ctl(member, "member list").unwrap().lines().count(), 3);
}

/// The other members must have each request confirmed at the peer URL, also before the corrupt
/// member has started.
#[test]
fn repairs_work_with_authentication_and_a_plain_peer_port() {
    let mut members = filled_cluster(&[
        "--snapshot-count=2",
        "--bcrypt-cost=4",
        "--auto-repair=member",
    ]);
    let member = &mut members[0];
    for command in [
        "user add root:p",
        "user grant-role root root",
        "auth enable",
    ] {
        ctl(member, command).unwrap();
    }
    let root = |member: &Member, command: &str| ctl(member, &format!("--user=root:p {command}"));
    let has_value = |member: &Member| {
        root(member, "get k")
            .ok()
            .filter(|it| it.contains(&precious()))
    };
    wait_for("finding", || {
        let findings = root(member, "doctor -w json").unwrap_or_else(|text| text);
        findings.find("peer-port-unauthenticated")
    });

    member.terminate();
    corrupt_value(&database(member));
    member.restart();
    wait_for("value", || has_value(member));
    wait_for("repair", || member.log().find("repaired disk damage"));

    member.terminate();
    fs::write(database(member), [7; 100_000]).unwrap();
    member.restart();
    assert!(member.log().contains("rebuilt the database from http"));
    wait_for("value", || has_value(member));

    member.kill();
    let request = RepairRequest::Manual { replace: true };
    request.save(&RealDisk, &member_dir(member)).unwrap();
    member.restart();
    assert!(member.log().contains("replaced member"));
    // Only a voter serves this read.
    wait_for("promotion", || has_value(member));
}

#[test]
fn a_running_member_retires_a_corrupt_log() {
    let mut member = Member::start(&[]);
    fill(&member);
    punch_hole(&member_dir(&member));
    let output = ctl(&member, "scrub").unwrap();
    assert!(output.contains("1 repaired, 0 damaged"), "{output}");
    member.kill();
    member.restart();
    assert_intact(&member);
}

#[test]
fn a_single_member_yields_no_inexact_snapshot_unless_asked() {
    let mut member = Member::start(&[]);
    fill(&member);
    member.terminate();
    corrupt_value(&database(&member));
    let (directory, file) = (member.data_dir(), member.data_dir().join("snapshot"));
    let (directory, file) = (directory.display(), file.display());
    member.restart();
    let index = status(&member)["raftIndex"].take();
    // The first request that meets the corruption.
    let compare = r#"{"compare":[{"key":"aw==","range_end":"bA==","target":"VALUE","value":"eA=="}],
        "failure":[{"request_put":{"key":"eA=="}}]}"#;
    let rejected = post(&member, "/v3/kv/txn", compare);
    assert!(rejected.contains("damaged"), "{rejected}");
    let rejected = ctl(&member, &format!("snapshot save {file}")).unwrap_err();
    assert!(rejected.contains("key \"k\""), "{rejected}");
    let rejected = ctl(&member, "put k --ignore-value").unwrap_err();
    assert!(rejected.contains("damaged"), "{rejected}");
    assert_eq!(status(&member)["raftIndex"], index, "it is not in the log");
    member.terminate();
    let save = format!("snapshot save {file} --data-dir={directory}");
    let rejected = utl(&save).unwrap_err();
    assert!(
        rejected.contains("\"k\"") && rejected.contains("--omit-damaged"),
        "{rejected}"
    );
    utl(&format!("{save} --omit-damaged")).unwrap();
    let rescued = start_restored(&mut member, &file.to_string(), &[]);
    assert_eq!(rescued, "after\n\nbefore\n\n");
}

#[test]
fn a_replay_does_not_drop_a_transaction_whose_compared_value_is_corrupt() {
    let mut member = Member::start(&[]);
    fill(&member);
    member.terminate();
    let checkpoint = fs::read(database(&member)).unwrap();
    member.restart();
    let txn = format!("value(\"k\") = \"{}\"\n\nput paid 1\n\n\n", precious());
    let result = ctl_with(&member, "txn", txn.as_bytes()).unwrap();
    assert!(result.contains("SUCCESS"), "{result}");
    member.kill();
    fs::write(database(&member), checkpoint).unwrap();
    corrupt_value(&database(&member));
    let (code, log) = fails_to_start(&mut member);
    assert!(
        code == Some(1) && log.contains("a write depends on"),
        "{log}"
    );
    // It rebuilds the database from its log.
    member.restart();
    assert_eq!(ctl(&member, "get paid").unwrap(), "paid\n1\n");
}

#[test]
fn a_restore_of_a_database_replays_the_log_beside_it() {
    let mut member = Member::start(&[]);
    fill(&member);
    member.kill();
    let path = database(&member).display().to_string();
    let keys = start_restored(&mut member, &path, &["--skip-hash-check"]);
    assert_eq!(keys, "after\n\nbefore\n\nk\n\n");
}

/// Restarts a stopped member with the restored content of a file, and returns its keys.
fn start_restored(member: &mut Member, file: &str, flags: &[&str]) -> String {
    let directory = format!("--data-dir={}/restored", member.data_dir().display());
    run(
        ETCDUTL,
        &[&["snapshot", "restore", file, &directory], flags].concat(),
    );
    member.add_flag(&directory);
    member.restart();
    ctl(member, "get a z --keys-only").unwrap()
}

#[test]
fn a_full_disk_stops_only_growth() {
    let directory = tempfile::tempdir().unwrap();
    let (script, volume) = (directory.path().join("etcd"), directory.path().display());
    let in_volume = format!(
        "unshare --map-root-user --mount sh -c 'mount -t tmpfs -o size=200m,mode=700 tmpfs {volume} && exec \"$@\"' sh"
    );
    let probe = Command::new("sh")
        .args(["-c", &format!("{in_volume} true")])
        .output();
    if !probe.is_ok_and(|it| it.status.success()) {
        return skip("a full disk", "enable user namespaces");
    }
    let etcd = env!("CARGO_BIN_EXE_etcd");
    let content = format!("#!/bin/sh\nexec {in_volume} {etcd} \"$@\"\n");
    // A file that this process has open for writing cannot be executed, and other tests fork.
    attempt("tee", &script.display().to_string(), content.as_bytes()).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let flags = [&*format!("--data-dir={volume}"), "--quota-backend-bytes=-1"];
    let member = Member::start_binary(&script, &flags);

    let put = |key: usize| ctl_with(&member, &format!("put large/{key}"), &[b'v'; 1_400_000]);
    // The first rejections end when the log has shrunk.
    let is_full = (0..400).any(|key| {
        put(key).is_err_and(|rejected| {
            assert!(rejected.contains("database space exceeded"), "{rejected}");
            ctl(&member, "doctor -w json").is_err_and(|it| it.contains("disk-full"))
        })
    });
    assert!(is_full);
    assert!(ctl(&member, "get large/0").unwrap().len() > 1_400_000);
    ctl(&member, "del --prefix large/").unwrap();
    let revision = status(&member)["header"]["revision"].take();
    ctl(&member, &format!("compaction {revision} --physical")).unwrap();
    wait_for("room", || put(0).ok());
}

#[test]
fn a_restored_member_without_a_quota_keeps_the_alarm_of_an_unknown_id() {
    let mut members = [Member::start(&["--quota-backend-bytes=-1"])];
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("snapshot");
    let snapshot = snapshot.to_str().unwrap();
    let endpoints = format!("--endpoints={}", members[0].endpoint);
    let ctl = |arguments: &[&str]| {
        let arguments = [&[endpoints.as_str()], arguments].concat();
        run(env!("CARGO_BIN_EXE_etcdctl"), &arguments)
    };
    ctl(&["snapshot", "save", snapshot]);
    members[0].terminate();
    fs::remove_dir_all(members[0].data_dir()).unwrap();
    crate::restore::restore(&members, 0, snapshot);
    members[0].restart();

    // The alarm of a learner that never starts is disarmed, which shows that both have been judged.
    let learner = r#"{"peerURLs":["http://127.0.0.1:1"],"isLearner":true}"#;
    let added = post(&members[0], "/v3/cluster/member/add", learner);
    let added: Value = serde_json::from_str(added.split_once("\r\n\r\n").unwrap().1).unwrap();
    let learner = added["member"]["ID"].as_str().unwrap();
    for id in ["1", learner] {
        let alarm = format!(r#"{{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"{id}"}}"#);
        post(&members[0], "/v3/maintenance/alarm", &alarm);
    }
    let alarms = wait_for("the learner's alarm to end", || {
        Some(ctl(&["alarm", "list"])).filter(|alarms| !alarms.contains(learner))
    });
    assert_eq!(alarms.trim(), "memberID:1 alarm:NOSPACE");
}
