//! Restarts of a member beside random slow clients and holders of short leases.
//!
//! The model: until the slow clients have their responses, every renewal succeeds. Then each
//! response is complete, the keep-alive streams end with a status instead of a timeout, and the
//! leases survive the restart. A Go client that reconnects meanwhile is not made to back off.
//! `STOP_SEEDS=first..end` selects the seeds.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use etcd_base::pb::etcdserverpb as pb;
use etcd_harness::Member;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use nix::sys::signal::Signal;
use pb::lease_client::LeaseClient;
use rand::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::{RANGE, begin, put_large_values, response};

/// It allows leases of 3 s, and gives clients 9 s to finish.
const ELECTION_TIMEOUT: &str = "--election-timeout=2000";
const TTL: Duration = Duration::from_secs(3);
/// Longer than a lease, and than any wait of the member for a silent client.
const HOLD: Duration = Duration::from_millis(3500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Slow {
    /// Does not read a response of the JSON API.
    Json,
    /// Does not read a snapshot, whose call therefore stays open.
    Stream,
    /// Pauses with the end of a response behind its flow control window.
    Window,
    /// Pauses with the end of a response in the member's socket.
    Socket,
}

/// A connection that can pause, like a frozen client.
struct Link {
    channel: Channel,
    /// It pauses when this many further bytes have arrived.
    budget: watch::Sender<usize>,
}

impl Link {
    async fn open(member: &Member, window: u32) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(16 << 10).unwrap();
        let far = socket.connect(member.endpoint.parse().unwrap()).await;
        let (mut from_member, mut to_member) = far.unwrap().into_split();
        let budget = watch::Sender::new(usize::MAX);
        let left = budget.clone();
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_member).await });
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from_member.read(&mut buffer).await {
                drop(left.subscribe().wait_for(|left| *left > 0).await);
                left.send_modify(|left| *left = left.saturating_sub(length));
                if to_client.write_all(&buffer[..length]).await.is_err() {
                    return;
                }
            }
        });
        let endpoint = Endpoint::from_shared(url).unwrap();
        let endpoint = endpoint.initial_stream_window_size(window);
        let endpoint = endpoint.initial_connection_window_size(16 << 20);
        let channel = endpoint.connect().await.unwrap();
        Self { channel, budget }
    }
}

struct Holder {
    id: i64,
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
    /// When the last successful renewal was sent.
    renewed: Instant,
    /// Whether this host has stalled for so long that the lease may have expired.
    is_late: bool,
}

impl Holder {
    async fn new(link: &Link) -> Self {
        let (mut client, renewed) = (LeaseClient::new(link.channel.clone()), Instant::now());
        let ttl = TTL.as_secs() as i64;
        let granted = client.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 });
        let id = granted.await.unwrap().into_inner().id;
        let (requests, sent) = mpsc::channel(1);
        let responses = client.lease_keep_alive(ReceiverStream::new(sent)).await;
        Self {
            id,
            requests,
            responses: responses.unwrap().into_inner(),
            renewed,
            is_late: false,
        }
    }

    /// Renews the lease until the stream ends. Returns when and why it did.
    async fn run(mut self) -> (Self, Instant, Status) {
        loop {
            let (request, sent) = (pb::LeaseKeepAliveRequest { id: self.id }, Instant::now());
            let _ = self.requests.send(request).await;
            let response = self.responses.message().await;
            self.is_late |= self.renewed.elapsed() >= TTL;
            match response {
                Ok(response) => assert!(response.unwrap().ttl > 0 || self.is_late),
                Err(status) => return (self, Instant::now(), status),
            }
            self.renewed = sent;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Reconnects like grpc-go after GOAWAY, until the hold is over. Returns how many attempts have
/// failed. Each one lengthens the wait after the next, which can then outlast a lease.
async fn failed_reconnections(address: &str) -> usize {
    let mut failures = 0;
    let attempts = async {
        let mut backoff = Duration::from_secs(1);
        loop {
            // An attempt lasts until the server's first frame, or for 20 s.
            if let Ok(mut stream) = TcpStream::connect(address).await {
                let _ = stream.read(&mut [0]).await;
            }
            failures += 1;
            tokio::time::sleep(backoff).await;
            backoff = backoff.mul_f64(1.6);
        }
    };
    let _ = tokio::time::timeout(HOLD, attempts).await;
    failures
}

/// Returns once the response has begun. The result reads the rest, and checks it.
async fn begin_slow(kind: Slow, member: &Member, link: &Link) -> BoxFuture<'static, ()> {
    let channel = link.channel.clone();
    match kind {
        Slow::Json => {
            let client = begin(member, "kv/range", RANGE);
            let read = || tokio::task::spawn_blocking(|| response(client));
            async { assert!(read().await.unwrap().ends_with(r#""count":"8"}"#)) }.boxed()
        }
        Slow::Stream => {
            let mut client = pb::maintenance_client::MaintenanceClient::new(channel);
            let snapshot = client.snapshot(pb::SnapshotRequest {}).await;
            let mut snapshot = snapshot.unwrap().into_inner();
            async move { while snapshot.message().await.unwrap().is_some() {} }.boxed()
        }
        Slow::Window | Slow::Socket => {
            link.budget.send_replace(2000);
            let request = pb::RangeRequest {
                key: "medium".into(),
                ..Default::default()
            };
            let mut client = pb::kv_client::KvClient::new(channel);
            let range = tokio::spawn(async move { client.range(request).await });
            drop(link.budget.subscribe().wait_for(|left| *left == 0).await);
            async { assert_eq!(range.await.unwrap().unwrap().into_inner().count, 1) }.boxed()
        }
    }
}

/// Returns the slow clients, each with whether its connection also renews a lease.
async fn restart(seed: u64) -> Vec<(Slow, bool)> {
    const KINDS: [Slow; 4] = [Slow::Json, Slow::Stream, Slow::Window, Slow::Socket];
    let random = &mut StdRng::seed_from_u64(seed);
    // One slow client would hide another, so most seeds have only the one that is their turn.
    let mut plan = vec![(KINDS[seed as usize % 4], seed / 4 % 2 == 1)];
    while seed >= 8 && random.random_bool(0.3) {
        plan.push((*KINDS.choose(random).unwrap(), random.random()));
    }
    let mut member = Member::start(&[ELECTION_TIMEOUT]);
    put_large_values(&member);
    member.ctl_ok(&[
        "put",
        "medium",
        &"x".repeat(random.random_range(90_000..120_000)),
    ]);

    let (mut holders, mut links, mut slow, mut others) = (vec![], vec![], vec![], vec![]);
    for _ in 0..random.random_range(1..4) {
        let link = Link::open(&member, 65_535).await;
        holders.push(tokio::spawn(Holder::new(&link).await.run()));
        if random.random() {
            let mut client = pb::watch_client::WatchClient::new(link.channel.clone());
            let watch = client.watch(tokio_stream::pending::<pb::WatchRequest>());
            others.push(watch.await.unwrap());
        }
    }
    // A frozen holder has nothing to receive, and must not hold up the stop.
    let frozen = Link::open(&member, 65_535).await;
    let mut silent = vec![Holder::new(&frozen).await];
    if random.random() {
        frozen.budget.send_replace(0);
    }
    for (kind, has_lease) in &plan {
        let window = match kind {
            Slow::Json | Slow::Stream => 1 << 20,
            Slow::Window => 65_535,
            Slow::Socket => 8 << 20,
        };
        let link = Link::open(&member, window).await;
        if *has_lease {
            silent.push(Holder::new(&link).await);
        }
        slow.push(begin_slow(*kind, &member, &link).await);
        links.push(link);
    }

    member.signal(Signal::SIGTERM);
    let failures = failed_reconnections(&member.endpoint).await;
    // The first attempt may precede the stop.
    assert!(failures <= 1, "seed {seed}, {plan:?}: {failures} refusals");
    let released = Instant::now();
    for link in &links {
        link.budget.send_replace(usize::MAX);
    }
    join_all(slow).await;
    let mut ended = Vec::new();
    for holder in holders {
        let (holder, at, status) = holder.await.unwrap();
        assert!(
            at >= released,
            "seed {seed}, {plan:?}: ended early: {status}"
        );
        assert_eq!(
            status.message(),
            "etcdserver: server stopped",
            "seed {seed}, {plan:?}"
        );
        ended.push(holder);
    }
    assert!(member.wait().success());
    ended.retain(|holder| !holder.is_late && holder.renewed.elapsed() < TTL);
    let restarted = Instant::now();
    member.restart();
    let leases = member.ctl_ok(&["lease", "list"]);
    for holder in ended.iter().filter(|_| restarted.elapsed() < TTL) {
        assert!(
            leases.contains(&format!("{:016x}", holder.id)),
            "seed {seed}"
        );
    }
    plan
}

#[test]
fn leases_survive_a_restart_beside_slow_clients() {
    let seeds = std::env::var("STOP_SEEDS").unwrap_or_else(|_| "0..8".to_owned());
    let (first, end) = seeds.split_once("..").expect("first..end");
    let seeds: Vec<u64> = (first.parse().unwrap()..end.parse().unwrap()).collect();
    let mut reached = BTreeSet::new();
    // The seeds mostly wait.
    for some in seeds.chunks(4) {
        let run = |seed| {
            tokio::runtime::Runtime::new()
                .unwrap()
                .block_on(restart(seed))
        };
        let threads = Vec::from_iter(some.iter().map(|&it| std::thread::spawn(move || run(it))));
        reached.extend(threads.into_iter().flat_map(|it| it.join().unwrap()));
    }
    assert!(reached.len() >= seeds.len().min(8), "{reached:?}");
}
