//! Extreme requests of every RPC, whose responses nobody reads. With the smallest budget, none may
//! make the member grow by more than its pools.
//!
//! `EXTREME_SEEDS=0..100` selects the seeds of the generated requests.

mod generator;

use std::io::Write;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use etcd_harness::Member;
use futures_util::future::{join_all, select_all};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use crate::rpc;
use etcd_base::keys::prefix_end;
use etcd_base::pb::etcdserverpb::kv_client::KvClient;
use etcd_base::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::response_op::Response;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use generator::Generator;

const BUDGET_BYTES: u64 = 16 << 20;
const POOLS_BYTES: u64 = 4 * BUDGET_BYTES;
/// Detects a hang.
const HANG: Duration = Duration::from_secs(60);
/// How long the calls stay open after the first response.
const LINGER: Duration = Duration::from_millis(20);

/// The prefixes of the stored keys.
const LONG_KEYS: &str = "a/";
const SMALL_KEYS: &str = "b/";
const LARGE_VALUES: &str = "c/";
const WRITTEN: &str = "d/";
const LEASE: i64 = 1000;

const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";
const STREAM: &str = "/etcdserverpb.KV/RangeStream";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Equal calls on one connection.
#[derive(Clone)]
struct Volley {
    path: &'static str,
    body: Vec<u8>,
    calls: usize,
    headers: Vec<(&'static str, String)>,
}

fn framed(message: &[u8]) -> Vec<u8> {
    let mut framed = vec![0];
    framed.put_u32(message.len() as u32);
    framed.extend(message);
    framed
}

impl Volley {
    fn new(path: &'static str, calls: usize, request: impl Message) -> Self {
        Self::of(path, calls, framed(&request.encode_to_vec()))
    }

    fn of(path: &'static str, calls: usize, body: Vec<u8>) -> Self {
        Self {
            path,
            body,
            calls,
            headers: Vec::new(),
        }
    }

    fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    fn compressed(mut self) -> Self {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&self.body[5..]).unwrap();
        self.body = framed(&encoder.finish().unwrap());
        self.body[0] = 1;
        self.with("grpc-encoding", "gzip")
    }

    async fn send(&self, client: &SendRequest<Bytes>) -> (ResponseFuture, SendStream<Bytes>) {
        let mut request = http::Request::post(format!("http://localhost{}", self.path));
        request = request.header("content-type", "application/grpc");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut body) = (client.send_request(request.body(()).unwrap(), false)).unwrap();
        body.send_data(self.body.clone().into(), false).unwrap();
        (response, body)
    }
}

struct Subject {
    member: Member,
    faults: Vec<String>,
}

async fn connect(member: &Member) -> SendRequest<Bytes> {
    let socket = tokio::net::TcpStream::connect(&member.endpoint)
        .await
        .unwrap();
    socket.set_nodelay(true).unwrap();
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(1 << 30);
    let (client, connection) = builder.handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client
}

fn channel(member: &Member) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", member.endpoint));
    endpoint.unwrap().connect_lazy()
}

fn kv(member: &Member) -> KvClient<Channel> {
    KvClient::new(channel(member)).max_decoding_message_size(usize::MAX)
}

fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"));
    let kilobytes = line
        .expect("the member runs")
        .trim()
        .trim_end_matches(" kB");
    kilobytes.parse::<u64>().unwrap() << 10
}

fn key(prefix: &str, number: usize) -> Bytes {
    format!("{prefix}{number:05}").into()
}

fn list(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()).into(),
        ..Default::default()
    }
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest {
        key,
        value,
        ..Default::default()
    }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..Default::default()
    }
}

/// Up to 64 transactions of 64 operations, which `--max-txn-ops` allows.
fn nested(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let requests = Vec::from_iter(requests);
    txn(requests
        .chunks(64)
        .map(|it| Request::RequestTxn(txn(it.to_vec()))))
}

fn times(count: usize, range: RangeRequest) -> Vec<Request> {
    vec![Request::RequestRange(range); count]
}

fn watches(count: usize, key: Bytes, range_end: Bytes) -> Vec<u8> {
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            range_end,
            ..Default::default()
        })),
    };
    framed(&request.encode_to_vec()).repeat(count)
}

/// Empty unless the call was rejected before its first message.
fn error_of(response: &http::Response<RecvStream>) -> String {
    let status = tonic::Status::from_header_map(response.headers());
    status.map(|it| it.message().to_owned()).unwrap_or_default()
}

/// Reads a stream until it has had this many messages, and returns the last one.
async fn nth_message(stream: &mut RecvStream, mut count: usize) -> Bytes {
    let mut received = Vec::new();
    loop {
        while let Some(head) = received.first_chunk::<5>()
            && let end = 5 + u32::from_be_bytes(head[1..].try_into().unwrap()) as usize
            && end <= received.len()
        {
            let message = Bytes::from_iter(received.drain(..end).skip(5));
            count -= 1;
            if count == 0 {
                return message;
            }
        }
        let data = stream.data().await.expect("more messages").unwrap();
        stream.flow_control().release_capacity(data.len()).unwrap();
        received.extend(data);
    }
}

impl Subject {
    /// Each kind of keys is larger than the pools once it is repeated or copied.
    async fn start() -> Self {
        let budget = format!("--memory-budget-bytes={BUDGET_BYTES}");
        let mut member = Member::start(&[&budget, "--unsafe-no-fsync", "--bcrypt-cost=4"]);
        let grant = LeaseGrantRequest {
            id: LEASE,
            ttl: 100_000,
        };
        let mut leases = lease_client::LeaseClient::new(channel(&member));
        leases.lease_grant(grant).await.unwrap();
        let mut kv = kv(&member);
        for start in (0..8192).step_by(4096) {
            let small =
                |at: usize| Request::RequestPut(put(key(SMALL_KEYS, start + at), "v".into()));
            kv.txn(nested((0..4096).map(small))).await.unwrap();
        }
        for at in 0..64 {
            let long = PutRequest {
                lease: LEASE,
                ..put(
                    [&key(LONG_KEYS, at)[..], &[b'k'; 100_000]].concat().into(),
                    "v".into(),
                )
            };
            kv.put(long).await.unwrap();
            let value = vec![at as u8; 1_000_000].into();
            kv.put(put(key(LARGE_VALUES, at), value)).await.unwrap();
        }
        // Memory that the allocator has kept would hide growth.
        member.terminate();
        member.restart();
        Self {
            member,
            faults: Vec::new(),
        }
    }

    /// Notes a fault, and gives up, if some work hangs or makes the member grow beyond its pools.
    async fn measure<T>(&mut self, what: &str, work: impl AsyncFnOnce(&Member) -> T) -> Option<T> {
        let (pid, began) = (self.member.pid(), Instant::now());
        let (before, mut grown) = (resident_bytes(pid), 0);
        let watching = async {
            while grown <= POOLS_BYTES {
                tokio::time::sleep(Duration::from_millis(2)).await;
                grown = grown.max(resident_bytes(pid).saturating_sub(before));
            }
        };
        let result = tokio::select! {
            result = timeout(HANG, work(&self.member)) => result.ok(),
            () = watching => None,
        };
        println!("{what}: {} MiB in {:?}", grown >> 20, began.elapsed());
        if grown > POOLS_BYTES || result.is_none() {
            self.faults.push(what.to_owned());
            // What it has freed would hide the next fault.
            self.member.kill();
            self.member.restart();
        }
        result
    }

    /// Returns the error of the first response, if it has one.
    async fn fire(&mut self, what: &str, volley: Volley) -> Option<String> {
        let work = async |member: &Member| {
            let client = connect(member).await;
            let calls = join_all((0..volley.calls).map(|_| volley.send(&client))).await;
            let (responses, _requests): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
            let (first, _, _others) = select_all(responses).await;
            tokio::time::sleep(LINGER).await;
            error_of(&first.unwrap())
        };
        self.measure(what, work).await
    }

    async fn expect(&mut self, what: &str, error: &str, volley: Volley) {
        if let Some(found) = self.fire(what, volley).await
            && (!found.contains(error) || error.is_empty() != found.is_empty())
        {
            self.faults
                .push(format!("{what}: {found:?} instead of {error:?}"));
        }
    }

    /// Keeps calls open until the member has received what it will take of them.
    async fn hold(&mut self, what: &str, volley: Volley) {
        let work = async |member: &Member| {
            let client = connect(member).await;
            let mut calls = join_all((0..volley.calls).map(|_| volley.send(&client))).await;
            for (_, request) in &mut calls {
                // There is capacity once everything before has been sent.
                request.reserve_capacity(1);
                std::future::poll_fn(|cx| request.poll_capacity(cx)).await;
            }
            tokio::time::sleep(LINGER).await;
        };
        self.measure(what, work).await;
    }
}

fn run(test: impl AsyncFnOnce(&mut Subject)) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut subject = Subject::start().await;
        test(&mut subject).await;
        subject.member.assert_running();
        assert!(subject.faults.is_empty(), "{:#?}", subject.faults);
    });
}

#[test]
fn generated_requests_of_every_rpc_stay_within_the_pools() {
    let seeds = std::env::var("EXTREME_SEEDS").unwrap_or("0..2".to_owned());
    let (first, end) = seeds.split_once("..").expect("EXTREME_SEEDS=FIRST..END");
    let seeds = first.parse().unwrap()..end.parse::<u64>().unwrap();
    run(async |subject| {
        for seed in seeds.clone() {
            let mut generator = Generator(StdRng::seed_from_u64(seed));
            for path in etcd_api::rpc::Router::paths() {
                // Fails for a route without a descriptor.
                let method = rpc::method(&path[1..]);
                let (rounds, calls) = match method.name() {
                    "Range" | "RangeStream" | "Txn" => (4, 4),
                    _ if method.input().fields().len() > 0 => (1, 4),
                    _ => (usize::from(seed == seeds.start), 1),
                };
                for round in 0..rounds {
                    let body = framed(&generator.request(&method.input()));
                    let mut volley = Volley::of(path, calls, body);
                    if matches!(method.name(), "Lock" | "Campaign") {
                        volley = volley.with("grpc-timeout", "500m");
                    }
                    subject
                        .fire(&format!("seed {seed}, {path}, round {round}"), volley)
                        .await;
                }
            }
        }
    });
}

/// The combinations that a generator rarely finds.
#[test]
fn requests_that_multiply_their_size_stay_within_the_pools() {
    const TOO_LARGE: &str = "the response needs more than";
    run(async |it| {
        let keys_only = |prefix| RangeRequest {
            keys_only: true,
            ..list(prefix)
        };
        let sorted = |prefix, target: SortTarget| RangeRequest {
            sort_order: SortOrder::Descend.into(),
            sort_target: target.into(),
            ..list(prefix)
        };
        let lists = nested(times(4096, list(SMALL_KEYS)));
        it.expect("nested lists", TOO_LARGE, Volley::new(TXN, 4, lists))
            .await;
        let long = txn(times(128, keys_only(LONG_KEYS)));
        it.expect("lists of long keys", TOO_LARGE, Volley::new(TXN, 16, long))
            .await;
        let write = Request::RequestPut(put(key(WRITTEN, 0), "v".into()));
        let long = txn([write].into_iter().chain(times(100, keys_only(LONG_KEYS))));
        it.expect(
            "a write with such lists",
            "was applied",
            Volley::new(TXN, 1, long),
        )
        .await;
        let in_turns = |at: usize| match at % 2 {
            0 => Request::RequestPut(put(key(WRITTEN, at), Bytes::new())),
            _ => Request::RequestRange(RangeRequest {
                key: key(WRITTEN, 0),
                ..Default::default()
            }),
        };
        let states = Vec::from_iter((0..24_000).map(in_turns));
        let states = states
            .chunks(64 * 16)
            .map(|it| Request::RequestTxn(nested(it.to_vec())));
        it.expect(
            "a range after every put",
            "put the ranges together",
            Volley::new(TXN, 1, txn(states)),
        )
        .await;
        let by_value = sorted(LARGE_VALUES, SortTarget::Value);
        it.expect(
            "a sort by value",
            TOO_LARGE,
            Volley::new(RANGE, 8, by_value),
        )
        .await;
        let by_age = sorted(LARGE_VALUES, SortTarget::Mod);
        it.expect("another sort", "", Volley::new(RANGE, 8, by_age))
            .await;
        it.expect(
            "a list of long keys",
            "",
            Volley::new(RANGE, 16, keys_only(LONG_KEYS)),
        )
        .await;
        let huge = Volley::new(TXN, 1, txn(times(128, list(LARGE_VALUES)))).compressed();
        it.expect("8 GB to compress", "larger than max", huge).await;
        let too_much = Volley::new(RANGE, 1, list(LARGE_VALUES)).compressed();
        it.measure("64 MB to compress", async |member| {
            let (response, _request) = too_much.send(&connect(member).await).await;
            let head = response.await.unwrap().body_mut().data().await;
            assert_eq!(head.unwrap().unwrap()[0], 0, "compressed");
        })
        .await;
        let delete = |at: usize| {
            Request::RequestDeleteRange(DeleteRangeRequest {
                key: key(WRITTEN, 2 * at),
                prev_kv: true,
                ..Default::default()
            })
        };
        let deletions = Volley::new(TXN, 1, nested((0..4096).map(delete)));
        it.expect("many deletions with their values", "", deletions)
            .await;

        let empty = Volley::of(TXN, 4, framed(&b"\x12\0".repeat(1_000_000)));
        it.expect("empty operations", "split it", empty.clone())
            .await;
        it.expect("the same, compressed", "split it", empty.compressed())
            .await;
        let lease = LeaseTimeToLiveRequest {
            id: LEASE,
            keys: true,
        };
        let lease = Volley::new("/etcdserverpb.Lease/LeaseTimeToLive", 64, lease);
        it.expect("the keys of a lease", "", lease).await;

        let large = |change: fn(&mut PutRequest)| {
            txn((0..64).map(|at| {
                let mut put = put(key(LARGE_VALUES, at), Bytes::new());
                change(&mut put);
                Request::RequestPut(put)
            }))
        };
        let copies = Volley::new(TXN, 1, large(|put| put.ignore_value = true));
        it.expect("copies of values", "ignore_value", copies).await;
        let stream = RangeRequest {
            range_end: vec![0].into(),
            ..list(SMALL_KEYS)
        };
        it.measure("a stream that meets large values", async |member| {
            let client = connect(member).await;
            let (response, _request) = Volley::new(STREAM, 1, stream).send(&client).await;
            nth_message(response.await.unwrap().body_mut(), 11).await
        })
        .await;
        let replacing = async |member: &Member| {
            kv(member)
                .txn(large(|put| put.prev_kv = true))
                .await
                .unwrap()
        };
        if let Some(response) = it.measure("previous values", replacing).await {
            assert_eq!(response.get_ref().responses.len(), 64);
            for (at, op) in response.into_inner().responses.into_iter().enumerate() {
                let Some(Response::ResponsePut(PutResponse { prev_kv, .. })) = op.response else {
                    panic!("not a put");
                };
                assert!(prev_kv.unwrap().fields().value == vec![at as u8; 1_000_000]);
            }
        }

        let key_bytes = Bytes::from(vec![b'k'; 1_000_000]);
        it.measure("watchers of long keys", async |member| {
            const FULL: &str = "take too much memory";
            let client = connect(member).await;
            let volley = Volley::of(
                WATCH,
                1,
                watches(1000, key_bytes.slice(..100_000), Bytes::new()),
            );
            let (response, mut request) = volley.send(&client).await;
            let mut responses = response.await.unwrap().into_body();
            let last = WatchResponse::decode(nth_message(&mut responses, 1000).await).unwrap();
            assert!(last.cancel_reason.contains(FULL), "{last:?}");
            let long_head = Volley::new(RANGE, 1, list(WRITTEN)).with("note", &"0".repeat(150_000));
            let error = async || error_of(&long_head.send(&client).await.0.await.unwrap());
            assert!(error().await.contains(FULL));
            request.send_reset(h2::Reason::CANCEL);
            while !error().await.is_empty() {}
        })
        .await;
        let mut unfinished = watches(1, key_bytes.clone(), Bytes::new());
        unfinished.pop();
        it.hold("unfinished messages", Volley::of(WATCH, 100, unfinished))
            .await;
        it.measure("long versions", async |member| {
            for number in 0..10 {
                let request = format!(
                    "POST /v3/kv/range HTTP/1.0\r\nGrpc-Metadata-Client-Api-Version: {number}{}\r\n\r\n",
                    "0".repeat(1_000_000)
                );
                crate::http::exchange(&member.endpoint, &request);
                tokio::task::yield_now().await;
            }
            assert!(crate::http::get(&member.endpoint, "/metrics").len() < 1_000_000);
        })
        .await;

        it.measure("many watchers of a large deletion", async |member| {
            let RangeRequest { key, range_end, .. } = list(SMALL_KEYS);
            let volley = Volley::of(WATCH, 1, watches(2000, key.clone(), range_end.clone()));
            let (response, _request) = volley.send(&connect(member).await).await;
            let mut responses = response.await.unwrap().into_body();
            nth_message(&mut responses, 2000).await;
            let delete = DeleteRangeRequest {
                key,
                range_end,
                prev_kv: true,
            };
            kv(member).delete_range(delete).await.unwrap();
            let events = WatchResponse::decode(nth_message(&mut responses, 20).await);
            assert_eq!(events.unwrap().events.len(), 8192);
        })
        .await;
    });
}

#[test]
fn the_text_of_an_unfinished_json_request_is_in_the_backlog() {
    let member = Member::start(&[]);
    let await_backlog = |bytes: u32| {
        let line = format!("\netcd_server_admission_memory_backlog_bytes {bytes}\n");
        etcd_harness::until(&line, || {
            crate::http::get(&member.endpoint, "/metrics").contains(&line)
        });
    };
    let mut socket = std::net::TcpStream::connect(&member.endpoint).unwrap();
    let head = "POST /v3/kv/put HTTP/1.0\r\nContent-Length: 200000\r\n\r\n";
    write!(socket, "{head}{{{}", " ".repeat(99_999)).unwrap();
    await_backlog(100_000);
    drop(socket);
    await_backlog(0);
}

#[test]
fn the_first_url_of_a_connection_has_the_same_limit_as_later_ones() {
    let member = Member::start(&[]);
    for (bytes, status) in [(60_000, " 200 "), (70_000, " 414 ")] {
        let request = format!("GET /version?{} HTTP/1.0\r\n\r\n", "a".repeat(bytes));
        let (head, _) = crate::http::exchange(&member.endpoint, &request);
        assert!(head[0].contains(status), "{head:?}");
    }
}
