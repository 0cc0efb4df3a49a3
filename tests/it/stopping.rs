//! What becomes of unfinished calls when a member stops.

mod sessions;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use etcd_harness::{Capture, Member, free_port, input, wait_for};
use nix::sys::signal::Signal;

use crate::failover::leads;
use crate::http;

/// Gives clients 15 s to finish, which is enough on a busy host.
const LONG_DRAIN: &str = "--election-timeout=5000";
/// All keys that begin with `a`.
const RANGE: &str = r#"{"key":"YQ==","range_end":"Yg=="}"#;

/// The values exceed the buffers of a socket.
fn start_with_large_values(flags: &[&str]) -> Member {
    let member = Member::start(&[&[LONG_DRAIN], flags].concat());
    put_large_values(&member);
    member
}

fn put_large_values(member: &Member) {
    for number in 0..8 {
        let (key, value) = (format!("a{number}"), input(&[b'x'; 1 << 20]));
        let mut put = member.etcdctl();
        put.args(["put", &key])
            .stdin(value)
            .capture()
            .expect_success();
    }
}

fn send(member: &Member, path: &str, body: &str) -> TcpStream {
    let mut client = TcpStream::connect(&member.endpoint).unwrap();
    write_request(&mut client, path, body);
    client
}

fn write_request(client: &mut TcpStream, path: &str, body: &str) {
    let length = body.len();
    let request = format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
    client.write_all(request.as_bytes()).unwrap();
}

/// Like [`send`], but returns only when the response has begun.
fn begin(member: &Member, path: &str, body: &str) -> TcpStream {
    let client = send(member, path, body);
    assert_eq!(client.peek(&mut [0]).unwrap(), 1);
    client
}

fn response(mut client: TcpStream) -> String {
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    response
}

/// Starts the stop, and lets clients appear silent for a while.
fn terminate(member: &Member) {
    member.signal(Signal::SIGTERM);
    member.wait_for_line("closing etcd server");
    std::thread::sleep(Duration::from_secs(2));
}

/// The leader, and another member.
fn roles(members: &[Member]) -> (&Member, &Member) {
    let leader = wait_for("leader", || members.iter().find(|it| leads(it)));
    let follower = members.iter().find(|it| it.pid() != leader.pid());
    (leader, follower.unwrap())
}

fn id(leader: &Member, member: &Member) -> String {
    let list = leader.ctl_ok(&["member", "list"]);
    let line = list.lines().find(|it| it.contains(&member.endpoint));
    let id = line.and_then(|it| it.split(',').next()).expect("an ID");
    id.to_owned()
}

#[test]
fn a_slow_client_gets_its_range() {
    let member = start_with_large_values(&[]);
    let client = begin(&member, "kv/range", RANGE);
    terminate(&member);
    assert!(response(client).trim_end().ends_with(r#""count":"8"}"#));
}

#[test]
fn a_slow_client_gets_its_snapshot() {
    let member = start_with_large_values(&[]);
    let whole = response(send(&member, "maintenance/snapshot", "{}"));
    let client = begin(&member, "maintenance/snapshot", "{}");
    terminate(&member);
    let slow = response(client);
    let blobs = |response: &str| response.matches(r#""blob""#).count();
    assert!(blobs(&whole) > 1);
    assert_eq!(blobs(&slow), blobs(&whole));
}

#[test]
fn a_read_that_waits_for_its_quorum_is_answered() {
    let members = Member::cluster(2, &[LONG_DRAIN]);
    let (leader, follower) = roles(&members);
    leader.ctl_ok(&["put", "a", "b"]);
    leader.signal(Signal::SIGSTOP);
    let client = send(follower, "kv/range", RANGE);
    wait_for("the read", || {
        let metrics = http::get(&follower.endpoint, "/metrics");
        let mut lines = metrics.lines();
        let is_begun = |line: &str| {
            line.starts_with(r#"grpc_server_started_total{grpc_method="Range""#)
                && !line.ends_with(" 0")
        };
        lines.any(is_begun).then_some(())
    });
    terminate(follower);
    leader.signal(Signal::SIGCONT);
    let response = response(client);
    assert!(response.contains(r#""count":"1""#), "{response}");
}

#[test]
fn the_metrics_port_answers_during_the_drain() {
    let address = format!("127.0.0.1:{}", free_port());
    let member = start_with_large_values(&[&format!("--listen-metrics-urls=http://{address}")]);
    let _client = begin(&member, "kv/range", RANGE);
    terminate(&member);
    assert!(http::get(&address, "/metrics").contains("etcd_server_has_leader 1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_peers_refuses_new_connections_while_it_renews_leases() {
    use etcd_base::pb::etcdserverpb::{LeaseKeepAliveRequest, lease_client::LeaseClient};

    let members = Member::cluster(2, &[LONG_DRAIN]);
    let (leader, follower) = roles(&members);
    put_large_values(leader);
    let client = LeaseClient::connect(format!("http://{}", follower.endpoint)).await;
    let requests = tokio_stream::pending::<LeaseKeepAliveRequest>();
    let _renewals = client.unwrap().lease_keep_alive(requests).await.unwrap();
    let slow = begin(follower, "kv/range", RANGE);
    terminate(follower);
    wait_for("a refusal", || TcpStream::connect(&follower.endpoint).err());
    assert!(response(slow).trim_end().ends_with(r#""count":"8"}"#));
}

#[test]
fn a_member_that_is_elected_during_its_drain_transfers_leadership() {
    let members = Member::cluster(2, &[LONG_DRAIN]);
    let (leader, follower) = roles(&members);
    // The request stays incomplete, so the drain lasts until the client closes.
    let mut client = TcpStream::connect(&follower.endpoint).unwrap();
    let head = "POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n";
    client.write_all(head.as_bytes()).unwrap();
    assert_eq!(client.peek(&mut [0]).unwrap(), 1);
    let id = id(leader, follower);
    terminate(follower);
    leader.ctl_ok(&["move-leader", &id]);
    drop(client);
    follower.wait_for_line("leadership transfer finished");
}

#[test]
fn a_slow_client_gets_its_range_from_a_member_that_is_removed_during_its_drain() {
    let members = Member::cluster(3, &[LONG_DRAIN, "--strict-reconfig-check=false"]);
    let (leader, removed) = roles(&members);
    put_large_values(leader);
    let (client, id) = (begin(removed, "kv/range", RANGE), id(leader, removed));
    removed.signal(Signal::SIGTERM);
    removed.wait_for_line("closing etcd server");
    leader.ctl_ok(&["member", "remove", &id]);
    // Longer than a removed member takes to give up its writes.
    std::thread::sleep(Duration::from_secs(2));
    assert!(response(client).trim_end().ends_with(r#""count":"8"}"#));
}

/// Only the timeouts of 15 s tell right from wrong.
#[test]
fn a_removed_member_does_not_hold_writes_that_it_cannot_answer() {
    for is_terminated_first in [false, true] {
        let members = Member::cluster(3, &[LONG_DRAIN, "--strict-reconfig-check=false"]);
        let (leader, removed) = roles(&members);
        let mut client = TcpStream::connect(&removed.endpoint).unwrap();
        removed.signal(Signal::SIGSTOP);
        leader.ctl_ok(&["member", "remove", &id(leader, removed)]);
        write_request(&mut client, "kv/put", r#"{"key":"YQ=="}"#);
        if is_terminated_first {
            removed.signal(Signal::SIGTERM);
        }
        removed.signal(Signal::SIGCONT);
        removed.wait_for_line("closing etcd server");
        let timeout = Some(Duration::from_secs(10));
        client.set_read_timeout(timeout).unwrap();
        // The connection may also be reset.
        if let Err(error) = client.read_to_end(&mut Vec::new()) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
}
