//! Failure hints and leader priority, with real processes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use etcd_harness::{Member, wait_for};

use crate::http;

pub fn leads(member: &Member) -> bool {
    let metrics = http::get(&member.endpoint, "/metrics");
    metrics.contains("\netcd_server_is_leader 1\n")
}

#[test]
fn a_killed_leader_is_noticed_by_its_connections() {
    let mut members = Member::cluster(3, &["--election-timeout=2000"]);
    let leader = wait_for("leader", || members.iter().position(leads));
    // Members refused connections while they started, and that is remembered for an election
    // timeout.
    std::thread::sleep(Duration::from_secs(3));
    members.swap_remove(leader).kill();
    let next = wait_for("next leader", || {
        members.iter().find(|member| leads(member))
    });
    let line = wait_for("pre-vote round", || {
        let log = next.log();
        log.lines()
            .find(|line| line.contains("is polling the other voters"))
            .map(str::to_owned)
    });
    assert!(line.contains("refuses connections"), "{line}");
}

#[test]
fn the_member_with_the_highest_priority_becomes_the_leader() {
    let mut members = Member::cluster(
        3,
        &[
            "--heartbeat-interval=50",
            "--election-timeout=500",
            "--leader-priority=-1",
        ],
    );
    let follower = wait_for("follower", || {
        members.iter().position(|member| !leads(member))
    });
    members[follower].kill();
    members[follower].add_flag("--leader-priority=7");
    members[follower].restart();
    wait_for("transfer", || leads(&members[follower]).then_some(()));
}

/// The usual alert fires at four changes.
#[test]
fn losing_the_leader_is_not_counted_as_a_leader_change() {
    // So long that a busy machine causes no election.
    let mut members = Member::cluster(3, &["--election-timeout=4000"]);
    let leader = wait_for("leader", || members.iter().position(leads));
    let survivor = members.remove((leader + 1) % 3);
    let metric = |name: &str| {
        let metrics = http::get(&survivor.endpoint, "/metrics");
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.expect("a metric").trim().to_owned()
    };
    let before = metric("etcd_server_leader_changes_seen_total ");
    // The other follower first, so that there is no election.
    members.sort_by_key(leads);
    members.iter_mut().for_each(Member::kill);
    wait_for("loss", || {
        (metric("etcd_server_has_leader ") == "0").then_some(())
    });
    assert_eq!(metric("etcd_server_leader_changes_seen_total "), before);
}

#[test]
fn etcdctl_renews_a_lease_while_its_output_is_blocked() {
    let member = Member::start(&[]);
    let etcdctl = |arguments: &[&str]| {
        let mut command = member.etcdctl();
        command.args(arguments);
        command
    };
    let granted = etcdctl(&["lease", "grant", "5"]).output().expect("etcdctl");
    let granted = String::from_utf8_lossy(&granted.stdout);
    let lease = granted.split(' ').nth(1).expect("an ID");
    let renewals = || -> u64 {
        let metrics = http::get(&member.endpoint, "/metrics");
        let name = "etcd_debugging_lease_renewed_total ";
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.and_then(|it| it.parse().ok()).expect("a metric")
    };
    for arguments in [
        &["lease", "keep-alive", lease][..],
        &["lock", "--ttl=5", "name"],
    ] {
        let (mut full, _unread) = UnixStream::pair().expect("sockets");
        full.set_nonblocking(true).expect("mode");
        while full.write(&[0; 4096]).is_ok() {}
        full.set_nonblocking(false).expect("mode");
        let before = renewals();
        let mut holder = etcdctl(arguments);
        let mut holder = holder.stdout(OwnedFd::from(full)).spawn().expect("etcdctl");
        wait_for("renewals", || (renewals() >= before + 3).then_some(()));
        holder.kill().expect("kill");
        holder.wait().expect("wait");
    }
}

#[test]
fn a_killed_etcdctl_lock_leaves_no_process_of_its_command() {
    let member = Member::start(&[]);
    let work = "sleep 1; echo ready; sleep 30; echo outlived";
    for (name, script, expected) in [
        ("child", r#"sh -c "$WORK"; echo outlived"#, ""),
        (
            "asked",
            r#"sh -c 'trap "echo asked; exit" TERM; sh -c "$WORK" & wait'; echo outlived"#,
            "asked\n",
        ),
        (
            "deaf-orphan",
            r#"(trap '' TERM; setsid sh -c "$WORK" &); sleep 30"#,
            "",
        ),
        ("unmarked", r#"env -i sh -c "$WORK"; echo outlived"#, ""),
        (
            "deferred-handler",
            r#"trap 'echo cleaned; exit' TERM; sh -c "$WORK""#,
            "cleaned\n",
        ),
        (
            "handler",
            r#"trap 'sleep 1 && echo cleaned; exit' TERM; sh -c "$WORK" & wait"#,
            "cleaned\n",
        ),
    ] {
        let mut holder = member.etcdctl();
        holder.args(["lock", name, "--", "sh", "-c", script]);
        holder.env("WORK", work).stdout(Stdio::piped());
        let mut holder = holder.spawn().expect("etcdctl");
        let mut output = holder.stdout.take().expect("a pipe");
        output.read_exact(&mut [0; "ready\n".len()]).expect("start");
        // An attempt to end both with SIGTERM comes first. The guard is the first child.
        let children = format!("/proc/{0}/task/{0}/children", holder.id());
        let children = std::fs::read_to_string(children).unwrap_or_default();
        if let Some(guard) = children.split_whitespace().next() {
            let guard = nix::unistd::Pid::from_raw(guard.parse().expect("an ID"));
            nix::sys::signal::kill(guard, nix::sys::signal::Signal::SIGTERM).expect("kill");
        }
        holder.kill().expect("kill");
        holder.wait().expect("wait");
        // The output ends with the last process.
        let mut rest = String::new();
        output.read_to_string(&mut rest).expect("output");
        assert_eq!(rest, expected, "{name}");
    }
    // A command that ends by itself may leave processes behind.
    let mut holder = member.etcdctl();
    holder.args(["lock", "ends", "--", "sh", "-c", "(sleep 1; echo kept) &"]);
    assert_eq!(holder.output().expect("etcdctl").stdout, b"kept\n");
}

/// Support tools count these lines of etcd.
#[test]
fn unresponsive_peers_are_logged_with_upstream_messages() {
    let mut members = Member::cluster(3, &["--heartbeat-interval=10", "--election-timeout=200"]);
    let survivor = members.remove(0);
    // Ports that accept connections, and never respond.
    let silence = |mut member: Member| {
        member.kill();
        std::net::TcpListener::bind(&member.peer_endpoint).expect("bind")
    };
    let _silent: Vec<_> = members.into_iter().map(silence).collect();
    let read = "POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    // A read whose timeout falls into a pause of the process fails without a line in the log.
    let _readers = [(); 5].map(|()| {
        let mut reader = TcpStream::connect(&survivor.endpoint).expect("connect");
        reader.write_all(read.as_bytes()).expect("request");
        std::thread::sleep(Duration::from_millis(500));
        reader
    });
    for text in [
        "waiting for ReadIndex response took too long",
        "local node might have slow network",
        "sending buffer is full",
    ] {
        wait_for(text, || survivor.log().find(text));
    }
}
