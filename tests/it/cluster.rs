//! Three processes as one cluster. Most cases share one start and follow each other.

use std::time::{Duration, Instant};

use bytes::Bytes;
use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::{Member, free_port};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// Detects a hang; no test measures speed with it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The server's request timeout with the default election timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Writers per member during a leadership transfer.
const WRITERS: usize = 8;

struct Cluster {
    members: Vec<Member>,
}

impl Cluster {
    fn start(election_timeout_ms: u32) -> Self {
        let flags = [
            &format!("--election-timeout={election_timeout_ms}"),
            "--feature-gates=CompactHashCheck=true",
            "--compact-hash-check-time=500ms",
            // Otherwise only members that ran for 5 s may be removed.
            "--strict-reconfig-check=false",
        ];
        Self {
            members: Member::cluster(3, &flags),
        }
    }

    async fn channel(&self, member: usize) -> Channel {
        let endpoint = format!("http://{}", self.members[member].endpoint);
        let endpoint = Endpoint::from_shared(endpoint).expect("endpoint");
        endpoint.connect().await.expect("connect")
    }

    async fn put(&self, member: usize, key: &str, value: &str) {
        let mut client = KvClient::new(self.channel(member).await);
        client.put(put(key, value)).await.expect("put");
    }

    async fn get(&self, member: usize, key: &str) -> Option<Bytes> {
        let request = pb::RangeRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..pb::RangeRequest::default()
        };
        let mut client = KvClient::new(self.channel(member).await);
        let response = client.range(request).await.expect("range").into_inner();
        response.kvs.first().map(|kv| kv.fields().value)
    }

    async fn status(&self, member: usize) -> pb::StatusResponse {
        let mut client = MaintenanceClient::new(self.channel(member).await);
        let response = client.status(pb::StatusRequest {}).await;
        response.expect("status").into_inner()
    }

    /// The index of the leader, as a running member sees it.
    async fn leader(&self, running: &[usize]) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            for &member in running {
                let status = self.status(member).await;
                if status.leader != 0 && status.leader == status.header.expect("header").member_id {
                    return member;
                }
            }
            assert!(Instant::now() < deadline, "nobody leads");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// How often these members lost their leader. Only that starts a pre-vote; a leadership
    /// transfer does not.
    fn election_timeouts(&self, members: &[usize]) -> usize {
        let logs = members.iter().map(|member| self.members[*member].log());
        logs.map(|log| log.matches("became pre-candidate").count())
            .sum()
    }

    /// Every member holds the same.
    async fn assert_equal(&self) {
        let mut hashes = Vec::new();
        for member in 0..self.members.len() {
            // Read here, so applied here.
            self.get(member, "k").await;
            let mut client = MaintenanceClient::new(self.channel(member).await);
            let request = pb::HashKvRequest::default();
            let response = client.hash_kv(request).await.expect("hash").into_inner();
            hashes.push((response.hash, response.hash_revision));
        }
        assert!(
            hashes.windows(2).all(|pair| pair[0] == pair[1]),
            "{hashes:?}"
        );
    }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..pb::PutRequest::default()
    }
}

#[test]
fn three_members_are_one_cluster() {
    // So long that a busy machine causes no election.
    let mut cluster = Cluster::start(4000);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(async {
        every_member_takes_writes_and_sees_those_of_the_others(&cluster).await;
        leases_live_by_the_leaders_clock(&cluster).await;
        the_leader_compares_what_is_compacted(&cluster).await;
        stopping_the_leader_fails_no_request(&mut cluster).await;
        a_leader_that_is_killed_is_replaced(&mut cluster).await;
        cluster.assert_equal().await;
        a_learner_becomes_a_voter_by_itself(&cluster).await;
    });
}

async fn every_member_takes_writes_and_sees_those_of_the_others(cluster: &Cluster) {
    for writer in 0..3 {
        let value = format!("from {writer}");
        cluster.put(writer, "k", &value).await;
        for reader in 0..3 {
            let found = cluster.get(reader, "k").await;
            assert_eq!(
                found.as_deref(),
                Some(value.as_bytes()),
                "{writer} {reader}"
            );
        }
    }
    let statuses = [
        cluster.status(0).await,
        cluster.status(1).await,
        cluster.status(2).await,
    ];
    assert!(
        statuses
            .iter()
            .all(|status| status.leader == statuses[0].leader)
    );
    assert!(
        statuses
            .iter()
            .all(|status| status.storage_version == "3.7.0")
    );
}

async fn leases_live_by_the_leaders_clock(cluster: &Cluster) {
    let leader = cluster.leader(&[0, 1, 2]).await;
    let mut followers = (0..3).filter(|member| *member != leader);
    let mut lease = LeaseClient::new(cluster.channel(followers.next().expect("one")).await);
    let other = cluster.channel(followers.next().expect("another")).await;
    let grant = pb::LeaseGrantRequest { ttl: 60, id: 7 };
    lease.lease_grant(grant).await.expect("grant");
    let before_renewal = Instant::now();
    // One alone, and several that arrive together.
    for leases in [&[(7, 60)][..], &[(8, 0)], &[(7, 60), (8, 0), (7, 60)]] {
        let requests = leases
            .iter()
            .map(|&(id, _)| pb::LeaseKeepAliveRequest { id });
        let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
        let responses = lease.lease_keep_alive(requests).await.expect("stream");
        let responses = responses
            .into_inner()
            .map(|response| response.expect("reply"));
        let ttls: Vec<_> = responses
            .map(|response| (response.id, response.ttl))
            .collect()
            .await;
        assert_eq!(ttls, leases);
    }
    let question = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    let left = LeaseClient::new(other).lease_time_to_live(question).await;
    let left = left.expect("time to live").into_inner();
    assert_eq!(left.granted_ttl, 60);
    // The TTL is rounded down, and cannot have lost more time than has passed here.
    let passed = before_renewal.elapsed().as_secs() as i64;
    assert!((59 - passed..=59).contains(&left.ttl), "{left:?}");
    lease
        .lease_revoke(pb::LeaseRevokeRequest { id: 7 })
        .await
        .expect("revoke");
}

async fn the_leader_compares_what_is_compacted(cluster: &Cluster) {
    let leader = cluster.leader(&[0, 1, 2]).await;
    let request = pb::CompactionRequest {
        revision: 2,
        physical: false,
    };
    let mut client = KvClient::new(cluster.channel(leader).await);
    client.compact(request).await.expect("compact");
    let deadline = Instant::now() + TIMEOUT;
    while !(cluster.members[leader].log()).contains("finished compaction hash check") {
        assert!(Instant::now() < deadline, "no comparison");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// No request through the remaining members fails or waits for an election timeout. The simulation
/// limits their latency, in virtual time (`leaders_stop`).
async fn stopping_the_leader_fails_no_request(cluster: &mut Cluster) {
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|member| *member != leader).collect();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let mut client = KvClient::new(cluster.channel(others[writer % 2]).await);
        let request = put(&format!("writer {writer}"), "x");
        client.put(request.clone()).await.expect("first write");
        let stopped = stopped.clone();
        writers.push(tokio::spawn(async move {
            while !*stopped.borrow() {
                client.put(request.clone()).await.expect("no write fails");
            }
            client.put(request).await.expect("write to the new leader");
        }));
    }
    let term = cluster.status(leader).await.raft_term;
    let timeouts = cluster.election_timeouts(&others);
    let status = tokio::task::block_in_place(|| cluster.members[leader].terminate());
    let member = &cluster.members[leader];
    assert_eq!(status.code(), Some(0), "{}", member.log());
    stop.send_replace(true);
    for writer in writers {
        writer.await.expect("writer");
    }
    assert_eq!(cluster.status(others[0]).await.raft_term, term + 1);
    assert_eq!(cluster.election_timeouts(&others), timeouts);
    assert!(member.log().contains("leadership transfer finished"));
    tokio::task::block_in_place(|| cluster.members[leader].restart());
}

async fn a_leader_that_is_killed_is_replaced(cluster: &mut Cluster) {
    let leader = cluster.leader(&[0, 1, 2]).await;
    let others: Vec<_> = (0..3).filter(|member| *member != leader).collect();
    let timeouts = cluster.election_timeouts(&others);
    cluster.members[leader].kill();
    // Writes that a member forwarded to the old leader are lost with it.
    cluster.leader(&others).await;
    for &member in &others {
        cluster.put(member, "k", "without it").await;
    }
    // Also proves that the counter works. The log is written asynchronously.
    let deadline = Instant::now() + TIMEOUT;
    while cluster.election_timeouts(&others) == timeouts {
        assert!(Instant::now() < deadline, "no pre-vote was logged");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::task::block_in_place(|| cluster.members[leader].restart());
    let found = cluster.get(leader, "k").await;
    assert_eq!(found.as_deref(), Some(&b"without it"[..]));
}

/// Only one of the others can become the leader. A member that waits until it leads itself uses up
/// its request timeout in every attempt, whereas a stalled machine only spoils single attempts.
#[test]
fn a_leader_that_hangs_can_be_removed_through_any_member() {
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let mut attempts = (0..5).map(|_| Cluster::start(1000));
    let is_prompt = attempts.any(|cluster| runtime.block_on(remove_frozen_leader(&cluster)));
    assert!(is_prompt, "every removal ran into the request timeout");
}

/// Asks both other members at once. Returns whether both responded before their request timeout.
async fn remove_frozen_leader(cluster: &Cluster) -> bool {
    let leader = cluster.leader(&[0, 1, 2]).await;
    let id = cluster.status(leader).await.leader;
    let mut clients = Vec::new();
    for other in (0..3).filter(|member| *member != leader) {
        clients.push(ClusterClient::new(cluster.channel(other).await));
    }
    let pid = Pid::from_raw(cluster.members[leader].pid() as i32);
    kill(pid, Signal::SIGSTOP).expect("signal");
    let deadline = tokio::time::Instant::now() + REQUEST_TIMEOUT;
    let removals: JoinSet<_> = clients
        .into_iter()
        .map(|mut client| async move {
            let removed = client.member_remove(pb::MemberRemoveRequest { id }).await;
            removed.map(|_| ()).map_err(|status| status.code())
        })
        .collect();
    let Ok(mut responses) = tokio::time::timeout_at(deadline, removals.join_all()).await else {
        return false;
    };
    responses.sort_by_key(Result::is_err);
    assert!(responses[0].is_ok(), "{responses:?}");
    assert!(
        matches!(responses[1], Ok(()) | Err(Code::NotFound)),
        "{responses:?}"
    );
    true
}

/// The client that has added it need not do anything else.
async fn a_learner_becomes_a_voter_by_itself(cluster: &Cluster) {
    let mut client = ClusterClient::new(cluster.channel(0).await);
    let port = free_port();
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{port}")],
        is_learner: true,
        promote: true,
    };
    let added = client.member_add(request).await.expect("add").into_inner();
    let id = added.member.expect("the new member").id;
    let members = added.members.iter().map(|member| {
        let name = if member.id == id {
            "joined"
        } else {
            &member.name
        };
        format!("{name}={}", member.peer_ur_ls[0])
    });
    let members = members.collect::<Vec<_>>().join(",");
    let joined = tokio::task::block_in_place(|| Member::join(port, &members));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = client
            .member_list(request)
            .await
            .expect("list")
            .into_inner();
        let member = listed.members.iter().find(|member| member.id == id);
        let member = member.expect("it is listed");
        assert_eq!(member.is_learner, member.awaits_promotion);
        if !member.is_learner {
            return;
        }
        assert!(Instant::now() < deadline, "a learner: {}", joined.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
