//! What survives stops, a full database and a leader that hangs; exclusive access to the data
//! directory.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::{Capture, Member, etcdctl_at, free_port, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use crate::failover::leads;

async fn channel(endpoint: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).expect("endpoint");
    endpoint.connect().await.expect("connect")
}

async fn connect(endpoint: &str) -> KvClient<Channel> {
    KvClient::new(channel(endpoint).await)
}

async fn stored(client: &mut KvClient<Channel>, key: &Bytes) -> (u64, i64) {
    let request = pb::RangeRequest {
        key: key.clone(),
        ..pb::RangeRequest::default()
    };
    let response = client.range(request).await.expect("range").into_inner();
    let pair = response.kvs.first().expect("the key is there").fields();
    let value = String::from_utf8(pair.value.to_vec()).expect("a number");
    (value.parse().expect("a number"), pair.mod_revision)
}

#[test]
fn a_graceful_stop_preserves_all_writes() {
    let mut member = Member::start(&[]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let key = Bytes::from_static(b"k");
    let put = pb::PutRequest {
        key: key.clone(),
        value: Bytes::from_static(b"7"),
        ..pb::PutRequest::default()
    };
    runtime.block_on(async {
        connect(&member.endpoint).await.put(put).await.expect("put");
    });
    let status = member.terminate();
    assert_eq!(status.code(), Some(0), "{}", member.log());
    member.restart();
    let found = runtime.block_on(async {
        let mut client = connect(&member.endpoint).await;
        stored(&mut client, &key).await
    });
    assert_eq!(found, (7, 2));
}

#[test]
fn a_second_process_on_the_same_data_is_rejected() {
    let member = Member::start(&[]);
    let (client, peer) = (free_port(), free_port());
    let output = Command::new(env!("CARGO_BIN_EXE_etcd"))
        .arg("--name=default")
        .arg(format!("--data-dir={}", member.data_dir().display()))
        .arg(format!("--listen-client-urls=http://127.0.0.1:{client}"))
        .arg(format!("--advertise-client-urls=http://127.0.0.1:{client}"))
        .arg(format!("--listen-peer-urls=http://127.0.0.1:{peer}"))
        .arg(format!(
            "--initial-advertise-peer-urls=http://127.0.0.1:{peer}"
        ))
        .arg(format!("--initial-cluster=default=http://127.0.0.1:{peer}"))
        .stdin(Stdio::null())
        .output()
        .expect("etcd starts");
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{log}");
    assert!(log.contains("in use by another etcd"), "{log}");
}

/// Runs etcdctl on all members; returns whether it succeeded, and its output.
fn etcdctl(members: &[Member], arguments: &[&str]) -> (bool, String) {
    let endpoints: Vec<_> = members.iter().map(|member| &*member.endpoint).collect();
    etcdctl_at(&endpoints.join(","))
        .args(arguments)
        .capture()
        .combined()
}

/// Puts the same key until the database is full; returns the last revision.
fn fill(members: &[Member], value: &str) -> String {
    for revision in 1.. {
        let (stored, text) = etcdctl(members, &["put", "k", value]);
        if !stored {
            assert!(text.contains("database space exceeded"), "{text}");
            return revision.to_string();
        }
        assert!(revision < 100, "the quota has no effect");
    }
    unreachable!()
}

#[test]
fn a_full_database_accepts_writes_after_compaction_defrag_and_disarm() {
    let flags = [
        "--quota-backend-bytes=1000000",
        // Long enough for the commands to overtake the compaction.
        "--compaction-sleep-interval=60s",
        "--compaction-batch-limit=1",
    ];
    let members = Member::cluster(3, &flags);
    let value = "x".repeat(50_000);
    let revision = fill(&members, &value);
    for arguments in [
        &["compaction", &revision][..],
        &["defrag"],
        &["alarm", "disarm"],
        &["put", "k", &value],
    ] {
        let (succeeded, text) = etcdctl(&members, arguments);
        assert!(succeeded, "{arguments:?}: {text}");
    }
    // No member has raised the alarm again.
    assert_eq!(etcdctl(&members, &["alarm", "list"]), (true, String::new()));
}

#[test]
fn a_physical_compaction_waits_for_all_endpoints() {
    let members = Member::cluster(
        3,
        &[
            "--compaction-sleep-interval=1s",
            "--compaction-batch-limit=10",
        ],
    );
    let value = "x".repeat(50_000);
    for _ in 0..20 {
        let (stored, text) = etcdctl(&members, &["put", "k", &value]);
        assert!(stored, "{text}");
    }
    let compacted = etcdctl(&members, &["compaction", "--physical", "21"]);
    let returned = jiff::Timestamp::now();
    assert_eq!(compacted, (true, "compacted revision 21\n".to_owned()));
    for member in &members {
        // The log is written asynchronously.
        let line = member.wait_for_line("finished scheduled compaction");
        let fields: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        let finished: jiff::Timestamp = fields["ts"].as_str().expect("ts").parse().expect("time");
        assert!(finished <= returned, "returned at {returned}: {line}");
    }
}

/// Sends a signal to members.
fn signal<'a>(members: impl IntoIterator<Item = &'a Member>, signal: Signal) {
    for member in members {
        let pid = Pid::from_raw(member.pid() as i32);
        kill(pid, signal).expect("signal");
    }
}

/// The members with the leader first.
async fn leader_first(mut members: Vec<Member>) -> Vec<Member> {
    let mut client = MaintenanceClient::new(channel(&members[0].endpoint).await);
    let leader = client.status(pb::StatusRequest {}).await.expect("status");
    let leader = leader.into_inner().leader;
    for at in 0..members.len() {
        let mut client = MaintenanceClient::new(channel(&members[at].endpoint).await);
        let status = client.status(pb::StatusRequest {}).await.expect("status");
        if status.into_inner().header.expect("header").member_id == leader {
            members.swap(0, at);
            return members;
        }
    }
    panic!("no member leads");
}

/// Grants a lease at a member; returns the client.
async fn leased_at(member: &Member) -> LeaseClient<Channel> {
    let mut client = LeaseClient::new(channel(&member.endpoint).await);
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    client.lease_grant(grant).await.expect("grant");
    client
}

fn renewal() -> impl Stream<Item = pb::LeaseKeepAliveRequest> {
    let renewal = pb::LeaseKeepAliveRequest { id: 7 };
    tokio_stream::once(renewal).chain(tokio_stream::pending())
}

#[test]
fn a_follower_renews_leases_at_the_next_leader_when_one_hangs() {
    let members = Member::cluster(3, &[]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async {
        let members = leader_first(members).await;
        let mut client = leased_at(&members[1]).await;
        signal(&members[..1], Signal::SIGSTOP);
        let mut renewals = client.lease_keep_alive(renewal()).await.expect("a stream");
        let renewed = renewals.get_mut().message().await.expect("a response");
        assert_eq!(renewed.expect("a response").ttl, 600);
    });
}

#[test]
fn a_partitioned_leader_ends_keep_alives_with_leader_changed() {
    let members = Member::cluster(3, &[]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async {
        let members = leader_first(members).await;
        let mut client = leased_at(&members[0]).await;
        let mut renewals = client
            .lease_keep_alive(requiring_leader())
            .await
            .expect("a stream");
        let renewed = renewals.get_mut().message().await.expect("a response");
        assert_eq!(renewed.expect("a response").ttl, 600);
        signal(&members[1..], Signal::SIGSTOP);
        let ended = renewals.get_mut().message().await.expect_err("an error");
        // On "no leader", etcd's clients would give up leases that require one.
        let expected = (Code::Unavailable, "etcdserver: leader changed");
        assert_eq!((ended.code(), ended.message()), expected);
        let next = client
            .lease_keep_alive(requiring_leader())
            .await
            .expect_err("an error");
        assert_eq!((next.code(), next.message()), expected);
    });
}

fn requiring_leader() -> Request<impl Stream<Item = pb::LeaseKeepAliveRequest>> {
    let mut requests = Request::new(renewal());
    let has_leader = "true".parse().expect("a value");
    requests.metadata_mut().insert("hasleader", has_leader);
    requests
}

#[test]
fn a_keep_alive_that_requires_no_leader_waits_for_the_next_one() {
    let members = Member::cluster(3, &[]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async {
        let members = leader_first(members).await;
        let mut client = leased_at(&members[0]).await;
        signal(&members[1..], Signal::SIGSTOP);
        let renewed = async {
            let mut renewals = client.lease_keep_alive(renewal()).await?;
            renewals.get_mut().message().await
        };
        let resumed = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            signal(&members[1..], Signal::SIGCONT);
        };
        let (renewed, ()) = tokio::join!(renewed, resumed);
        assert_eq!(renewed.expect("a response").expect("a response").ttl, 600);
    });
}

/// Asks for the TTL of a lease at a leader that is paused while its successor renews the lease.
fn check_ttl_at_a_deposed_leader(is_confirmation_in_flight: bool) {
    let members = Member::cluster(3, &[]);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async {
        let members = leader_first(members).await;
        let granted = Instant::now();
        let mut client = leased_at(&members[0]).await;
        let (leader, followers) = members.split_at(1);
        let paused_first = if is_confirmation_in_flight {
            followers
        } else {
            leader
        };
        signal(paused_first, Signal::SIGSTOP);
        tokio::time::sleep(Duration::from_millis(50)).await;
        let left = client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: false });
        let renewed_elsewhere = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            signal(leader, Signal::SIGSTOP);
            tokio::time::sleep(Duration::from_millis(50)).await;
            signal(followers, Signal::SIGCONT);
            let age_at_pause = granted.elapsed();
            // The paused leader's deadline must become stale enough for the TTL to show it.
            tokio::time::sleep(Duration::from_secs(4)).await;
            until("a successor", || followers.iter().any(leads));
            let mut other = LeaseClient::new(channel(&members[1].endpoint).await);
            let renewed = Instant::now();
            let mut renewals = other.lease_keep_alive(renewal()).await.expect("a stream");
            renewals.get_mut().message().await.expect("a response");
            signal(leader, Signal::SIGCONT);
            (age_at_pause, renewed)
        };
        let (left, (age_at_pause, renewed)) = tokio::join!(left, renewed_elsewhere);
        let ttl = left.expect("a response").into_inner().ttl;
        let age = age_at_pause.max(renewed.elapsed());
        assert!(ttl >= 599 - age.as_secs() as i64, "{ttl}");
    });
}

#[test]
fn a_deposed_leader_does_not_report_its_stale_deadlines() {
    check_ttl_at_a_deposed_leader(false);
}

#[test]
fn a_confirmation_from_before_a_pause_does_not_validate_a_later_ttl() {
    check_ttl_at_a_deposed_leader(true);
}
