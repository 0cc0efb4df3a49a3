//! The check, the status line and the log name the same cause, and their advice works.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use etcd_harness::{Bootstrap, Process, TIMEOUT, free_port, isolated_command, until};
use nix::sys::signal::Signal;
use serde_json::Value;

fn etcd(directory: &Path) -> Command {
    isolated_command(Path::new(env!("CARGO_BIN_EXE_etcd")), directory)
}

fn etcdctl(directory: &Path, member: &Bootstrap, arguments: &[&str]) -> bool {
    let mut command = isolated_command(Path::new(env!("CARGO_BIN_EXE_etcdctl")), directory);
    command.arg(format!("--endpoints=127.0.0.1:{}", member.client_port));
    command.args(arguments).output().unwrap().status.success()
}

fn put(directory: &Path, member: &Bootstrap, value: &str) {
    assert!(etcdctl(directory, member, &["put", "key", value]));
}

/// With a data directory that is named after the member.
fn own_flags(member: &Bootstrap) -> Vec<String> {
    member.flags(Path::new(&member.name))
}

fn start_all(directory: &Path, members: &[Bootstrap]) -> Vec<Process> {
    let start = |member| Process::spawn(etcd(directory).args(own_flags(member)));
    let mut processes = Vec::from_iter(members.iter().map(start));
    for process in &mut processes {
        process.wait_until_ready(TIMEOUT).unwrap();
    }
    processes
}

fn first_problem(directory: &Path, flags: &[String]) -> Value {
    let output = etcd(directory)
        .args(["config", "check", "--write-out=json"])
        .args(flags)
        .output()
        .unwrap();
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["problems"][0].clone()
}

#[test]
fn a_corrected_peer_url_is_explained_everywhere_and_its_advice_works() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, members) = (directory.path(), Bootstrap::cluster(2));
    let start = |flags: &[String]| Process::spawn(etcd(directory).args(flags));
    let mut flags = members[0].flags(Path::new("the data"));
    flags.push("--wal-dir=the log".to_owned());
    let (right, wrong) = (members[1].peer_port.to_string(), free_port().to_string());
    let mistyped = Vec::from_iter(flags.iter().map(|flag| flag.replace(&right, &wrong)));
    let awaited =
        format!("waiting for a leader; m1 refuses connections at http://127.0.0.1:{wrong}");
    start(&mistyped).notification(&awaited, TIMEOUT).unwrap();

    let problem = first_problem(directory, &flags);
    let [text, fix] = ["text", "fix"].map(|field| problem[field].as_str().unwrap());
    assert!(
        text.starts_with("--initial-cluster has changed"),
        "{problem}"
    );
    let mut member = start(&flags);
    let status = member.notification(text, TIMEOUT).unwrap();
    assert!(status.ends_with("the journal has the details"), "{status}");
    until("the log has the advice", || member.stderr().contains(fix));
    drop(member);

    let command = fix.split('`').nth(1).unwrap();
    assert!(
        Command::new("sh")
            .args(["-c", command])
            .status()
            .unwrap()
            .success()
    );
    let _other = start(&members[1].flags(Path::new("other")));
    start(&flags).wait_until_ready(TIMEOUT).unwrap();
}

#[test]
fn an_error_of_the_system_names_its_line_and_a_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, port) = (directory.path(), free_port());
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    for (setting, fix) in [
        (
            format!(
                "ETCD_LISTEN_METRICS_URLS=http://{}",
                taken.local_addr().unwrap()
            ),
            "another program".to_owned(),
        ),
        (
            "ETCD_LISTEN_METRICS_URLS=http://192.0.2.1:2381".to_owned(),
            "not an address of this host".to_owned(),
        ),
        (
            format!("ETCD_LISTEN_METRICS_URLS=http://0.0.0.0:{port},http://localhost:{port}"),
            format!("set `ETCD_LISTEN_METRICS_URLS=http://0.0.0.0:{port}` in etcd.conf"),
        ),
        (
            format!("ETCD_PEER_TRUSTED_CA_FILE={}/ca.crt", directory.display()),
            "has etcd.conf".to_owned(),
        ),
    ] {
        fs::write(directory.join("etcd.conf"), format!("\n{setting}\n")).unwrap();
        let mut flags = Bootstrap::cluster(1)[0].flags(Path::new("data"));
        flags.insert(0, "--env-file=etcd.conf".to_owned());
        let problem = first_problem(directory, &flags);
        let (variable, _) = setting.split_once('=').unwrap();
        assert_eq!(
            problem["set-by"],
            format!("{variable} (etcd.conf:2)"),
            "{problem}"
        );
        assert!(problem["fix"].as_str().unwrap().contains(&fix), "{problem}");
    }
}

#[test]
fn a_reload_lists_the_settings_that_need_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let flags = Bootstrap::cluster(1)[0].flags(Path::new("data"));
    let yaml = String::from_iter(
        flags
            .iter()
            .map(|flag| flag[2..].replacen('=', ": ", 1) + "\n"),
    );
    let write = |more: &str| fs::write(directory.join("etcd.yml"), yaml.clone() + more).unwrap();
    write("");
    let mut member = Process::spawn(etcd(directory).arg("--config-file=etcd.yml"));
    member.wait_until_ready(TIMEOUT).unwrap();
    for (edit, status) in [
        (
            "max-wals: 9",
            "changed settings need a restart: max-wals; set by etcd.yml:8; run etcd config check",
        ),
        ("max-wals: many", "a restart would fail"),
    ] {
        write(edit);
        member.signal(Signal::SIGHUP);
        member.notification(status, TIMEOUT).unwrap();
    }
    write("");
    member.signal(Signal::SIGHUP);
    until("the warning ends", || {
        !member
            .notification("STATUS=", TIMEOUT)
            .unwrap()
            .contains("restart")
    });
}

#[test]
fn all_servers_feed_the_watchdog_behind_a_shell() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = |name: &str| {
        let [listen, member] =
            ["listen-addr", "endpoints"].map(|flag| format!("--{flag}=127.0.0.1:{}", free_port()));
        vec![name.to_owned(), "start".to_owned(), listen, member]
    };
    for flags in [
        Bootstrap::cluster(1)[0].flags(Path::new("data")),
        proxy("gateway"),
        proxy("grpc-proxy"),
    ] {
        let mut command = etcd(directory.path());
        command
            .args(flags)
            .env("WATCHDOG_USEC", "60000000")
            .env("WATCHDOG_PID", "1");
        Process::spawn(&mut command)
            .notification("WATCHDOG=1", TIMEOUT)
            .unwrap();
    }
}

#[test]
fn a_data_directory_that_is_one_level_too_deep_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, member) = (directory.path(), &Bootstrap::cluster(1)[0]);
    let start = |data| Process::spawn(etcd(directory).args(member.flags(Path::new(data))));
    let mut first = start("data");
    first.wait_until_ready(TIMEOUT).unwrap();
    put(directory, member, "value");
    drop(first);
    start("data/member")
        .notification("two data directories", TIMEOUT)
        .unwrap();
}

#[test]
fn a_wal_that_was_left_behind_and_a_member_that_never_started_are_named() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, members) = (directory.path(), Bootstrap::cluster(2));
    let mut processes = start_all(directory, &members);
    let url = format!("--peer-urls=http://127.0.0.1:{}", free_port());
    until("the addition", || {
        etcdctl(
            directory,
            &members[0],
            &["member", "add", "x", "--learner", &url],
        )
    });
    processes[0]
        .notification("has never joined", TIMEOUT)
        .unwrap();
    processes.pop();
    let moved = [own_flags(&members[1]), vec!["--wal-dir=empty".to_owned()]].concat();
    // With a peer that responds, and without.
    for _ in 0..2 {
        let problem = first_problem(directory, &moved);
        assert!(
            problem["fix"].to_string().contains("is still in"),
            "{problem}"
        );
        processes.clear();
    }
}

#[test]
fn a_member_that_was_removed_while_it_was_stopped_fails_the_check() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, members) = (directory.path(), Bootstrap::cluster(3));
    let mut processes = start_all(directory, &members);
    put(directory, &members[2], "value");
    processes.pop();
    assert_eq!(
        first_problem(directory, &own_flags(&members[2])),
        Value::Null
    );
    until("the removal", || {
        etcdctl(directory, &members[0], &["member", "remove", "m2"])
    });
    until("the error", || {
        let problem = first_problem(directory, &own_flags(&members[2]));
        problem["level"] == "error" && problem["text"].to_string().contains("removed")
    });
}

#[test]
fn a_quota_below_the_size_of_the_data_is_an_error_with_a_value_that_works() {
    let directory = tempfile::tempdir().unwrap();
    let (directory, member) = (directory.path(), &Bootstrap::cluster(1)[0]);
    let flags = member.flags(Path::new("data"));
    let mut process = Process::spawn(etcd(directory).args(&flags));
    process.wait_until_ready(TIMEOUT).unwrap();
    put(directory, member, &"x".repeat(100_000));
    let with = |quota: &str| first_problem(directory, &[&flags[..], &[quota.to_owned()]].concat());
    until("a checkpoint", || {
        with("--quota-backend-bytes=60000")["level"] == "error"
    });
    let problem = with("--quota-backend-bytes=60000");
    assert_eq!(with("--quota-backend-bytes=110000")["level"], "warning");
    let advised = problem["fix"].as_str().unwrap().split('`').nth(1).unwrap();
    assert!(!with(advised).to_string().contains("quota"), "{problem}");
}
