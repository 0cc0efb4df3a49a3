//! Death notices and leader priority, with real processes.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::http;
use crate::member::Member;

/// Detects a hang; no test measures speed with it.
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn start(flags: &[&str]) -> Vec<Member> {
    Member::start_cluster(&[Path::new(env!("CARGO_BIN_EXE_etcd")); 3], flags)
}

pub fn leads(member: &Member) -> bool {
    let metrics = http::get(&member.endpoint, "/metrics");
    metrics.contains("\netcd_server_is_leader 1\n")
}

pub fn wait_for<T>(what: &str, find: impl Fn() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match find() {
            Some(found) => return found,
            None => assert!(Instant::now() < deadline, "no {what}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_killed_leader_is_noticed_by_its_connections() {
    let mut members = start(&["--election-timeout=2000"]);
    let leader = wait_for("leader", || members.iter().position(leads));
    // Members refused connections while they started, and that is remembered for an election timeout.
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
    let mut members = start(&[
        "--heartbeat-interval=50",
        "--election-timeout=500",
        "--leader-priority=-1",
    ]);
    let follower = wait_for("follower", || {
        members.iter().position(|member| !leads(member))
    });
    members[follower].kill();
    members[follower].add_flag("--leader-priority=7");
    members[follower].restart();
    wait_for("transfer", || leads(&members[follower]).then_some(()));
}

/// Support tools count these lines of etcd.
#[test]
fn unresponsive_peers_are_logged_with_upstream_messages() {
    let mut members = start(&["--heartbeat-interval=10", "--election-timeout=200"]);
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
