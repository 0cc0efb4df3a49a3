//! Death notices and leader priority, with real processes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use etcd_harness::{Capture, Member, input, wait_for};
use nix::sys::signal::Signal;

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
    let line = wait_for("poll", || {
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

/// Only the drain's timeout of 5 s tells right from wrong, and a wrong server fails every attempt.
#[test]
fn a_removed_member_does_not_hold_writes_that_it_cannot_answer() {
    let attempt = |is_terminated_first: bool| {
        let members = Member::cluster(3, &["--strict-reconfig-check=false"]);
        let leader = wait_for("leader", || members.iter().find(|it| leads(it)));
        let removed = members.iter().find(|it| it.pid() != leader.pid()).unwrap();
        let list = leader.ctl_ok(&["member", "list"]);
        let line = list.lines().find(|it| it.contains(&removed.endpoint));
        let id = line.and_then(|it| it.split(',').next()).expect("an ID");
        let mut client = TcpStream::connect(&removed.endpoint).unwrap();
        removed.signal(Signal::SIGSTOP);
        leader.ctl_ok(&["member", "remove", id]);
        let put = "POST /v3/kv/put HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
        client.write_all(put.as_bytes()).unwrap();
        if is_terminated_first {
            removed.signal(Signal::SIGTERM);
        }
        removed.signal(Signal::SIGCONT);
        removed.wait_for_line("closing etcd server");
        let stopping = Instant::now();
        // The connection may also be reset.
        let _ = client.read_to_end(&mut Vec::new());
        stopping.elapsed() < Duration::from_secs(3)
    };
    for is_terminated_first in [false, true] {
        assert!((0..3).any(|_| attempt(is_terminated_first)));
    }
}

/// The response exceeds the socket's buffers. On a busy host, the drain's timeout of 5 s can end an
/// attempt, but a server that takes the pause for silence fails every one.
#[test]
fn a_stopping_member_finishes_the_response_to_a_slow_client() {
    let attempt = || {
        let member = Member::start(&[]);
        for number in 0..8 {
            let (key, value) = (format!("a{number}"), input(&[b'x'; 1 << 20]));
            let mut put = member.etcdctl();
            put.args(["put", &key])
                .stdin(value)
                .capture()
                .expect_success();
        }
        let keys = r#"{"key":"YQ==","range_end":"Yg=="}"#;
        let mut client = TcpStream::connect(&member.endpoint).unwrap();
        let length = keys.len();
        write!(
            client,
            "POST /v3/kv/range HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{keys}"
        )
        .unwrap();
        let mut response = vec![0];
        client.read_exact(&mut response).unwrap();
        member.signal(Signal::SIGTERM);
        std::thread::sleep(Duration::from_secs(2));
        // The connection may also be reset.
        let _ = client.read_to_end(&mut response);
        response.trim_ascii_end().ends_with(br#""count":"8"}"#)
    };
    assert!((0..3).any(|_| attempt()));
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
    http::exchange(&survivor.endpoint, read);
    for text in [
        "waiting for ReadIndex response took too long",
        "local node might have slow network",
        "sending buffer is full",
    ] {
        wait_for(text, || survivor.log().find(text));
    }
}
