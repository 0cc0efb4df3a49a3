//! Workloads: closed loops of clients with one request in flight each.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use clap::Subcommand;
use etcd_base::pb::etcdserverpb as pb;
use etcd_client::RequestBody;
use etcd_platform::net::CoalescingWriter;
use hdrhistogram::Histogram;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request as Op;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::util::MapRequest;

use crate::Shape;
use crate::report::Figures;

/// Histogram range: up to a minute.
const LATENCY_MICROSECONDS_MAX: u64 = 60_000_000;
/// Larger than any response of a workload.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// Number of keys put per transaction while filling.
const FILL_BATCH: usize = 100;

/// What the clients do.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum Workload {
    /// Put random keys from the key space
    Put {
        /// Number of distinct keys
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
        /// Value size in bytes
        #[arg(long, default_value_t = 256)]
        value_size: usize,
    },
    /// Put every key of the key space once, in transactions; not limited by duration
    Fill {
        /// Number of keys
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
        /// Value size in bytes
        #[arg(long, default_value_t = 256)]
        value_size: usize,
        /// Number of puts per transaction
        #[arg(long, default_value_t = FILL_BATCH)]
        batch: usize,
    },
    /// Read one random key at a time
    Get {
        /// Number of distinct keys
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
        /// Use serializable reads
        #[arg(long)]
        serializable: bool,
    },
    /// Read a range that starts at the first key
    Range {
        /// Maximum number of keys; 0 for all
        #[arg(long, default_value_t = 1000)]
        limit: i64,
        /// Number of the key at which the range ends; 0 for the end of the key space
        #[arg(long, default_value_t = 0)]
        until: u64,
        /// Only count keys
        #[arg(long)]
        count_only: bool,
    },
    /// Half puts, half limited ranges over all keys, in transactions
    TxnMixed {
        /// Number of distinct keys
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
        /// Limit of the ranges
        #[arg(long, default_value_t = 10)]
        limit: i64,
        /// Value size in bytes
        #[arg(long, default_value_t = 256)]
        value_size: usize,
    },
    /// Put random keys with JSON over HTTP; each client has a connection
    JsonPut {
        /// Number of distinct keys
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
        /// Value size in bytes
        #[arg(long, default_value_t = 256)]
        value_size: usize,
    },
    /// Read one random key at a time with JSON over HTTP
    JsonGet {
        /// Number of distinct keys
        #[arg(long, default_value_t = 100_000)]
        keys: u64,
    },
    /// Renew leases, with a new stream each time
    LeaseKeepAlive,
    /// One key with many watchers; measures received events
    Watch {
        /// Number of watchers
        #[arg(long, default_value_t = 1000)]
        watchers: usize,
        /// Number of streams for these watchers
        #[arg(long, default_value_t = 50)]
        streams: usize,
        /// Number of puts per second to the watched key
        #[arg(long, default_value_t = 100)]
        puts_per_second: u64,
    },
}

pub(crate) fn key(number: u64) -> Bytes {
    Bytes::from(format!("bench/{number:016}"))
}

/// The first key after the key space.
fn end_of_keys() -> Bytes {
    Bytes::from_static(b"bench0")
}

/// Counters of a run, shared by all clients.
struct Meter {
    measuring: AtomicBool,
    stop: AtomicBool,
    done: AtomicU64,
}

/// A simple random number generator: the choice of keys must be cheap, not unpredictable.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound.max(1)
    }
}

/// Runs a workload until it ends.
pub(crate) async fn run(endpoint: &str, shape: &Shape, workload: &Workload) -> Result<Figures> {
    let channels = connect(endpoint, shape.connections).await?;
    match workload {
        Workload::Fill {
            keys,
            value_size,
            batch,
        } => fill(&channels, shape.clients, *keys, *value_size, *batch).await,
        Workload::Watch {
            watchers,
            streams,
            puts_per_second,
        } => watch(&channels, shape, *watchers, *streams, *puts_per_second).await,
        _ => closed_loop(endpoint, &channels, shape, workload).await,
    }
}

/// Opens this number of connections, in turn to each of the endpoints, which are separated by
/// commas. Like those of etcd's own client, they send a request's head and message together.
pub(crate) async fn connect(endpoints: &str, count: usize) -> Result<Vec<Channel>> {
    connect_with(endpoints, count, |endpoint| endpoint).await
}

pub(crate) async fn connect_with(
    endpoints: &str,
    count: usize,
    configure: fn(Endpoint) -> Endpoint,
) -> Result<Vec<Channel>> {
    ensure!(count > 0, "at least one connection");
    let mut channels = Vec::with_capacity(count);
    for address in endpoints.split(',').cycle().take(count) {
        let endpoint = configure(Endpoint::from_shared(format!("http://{address}"))?);
        let address = address.to_owned();
        let dial = tower::service_fn(move |_| {
            let address = address.clone();
            async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok::<_, std::io::Error>(TokioIo::new(CoalescingWriter::new(stream)))
            }
        });
        let channel = endpoint.connect_with_connector(dial).await;
        channels.push(channel.context("connect")?);
    }
    Ok(channels)
}

/// A client whose requests have the same frames as those of etcd's own client.
type GoKvClient = KvClient<MapRequest<Channel, fn(http::Request<Body>) -> http::Request<Body>>>;

fn kv_client(channel: Channel) -> GoKvClient {
    let framed = |request: http::Request<Body>| request.map(|it| Body::new(RequestBody::new(it)));
    KvClient::new(MapRequest::new(channel, framed))
}

async fn closed_loop(
    endpoints: &str,
    channels: &[Channel],
    shape: &Shape,
    workload: &Workload,
) -> Result<Figures> {
    let meter = Arc::new(Meter {
        measuring: AtomicBool::new(false),
        stop: AtomicBool::new(false),
        done: AtomicU64::new(0),
    });
    let mut clients = JoinSet::new();
    for (client, endpoint) in (0..shape.clients).zip(endpoints.split(',').cycle()) {
        let channel = channels[client % channels.len()].clone();
        let caller = Caller::new(channel, endpoint, workload).await?;
        let (workload, meter) = (workload.clone(), meter.clone());
        clients.spawn(async move { client_loop(caller, client as u64, &workload, &meter).await });
    }
    tokio::time::sleep(shape.warm_up()).await;
    meter.measuring.store(true, Ordering::Release);
    let began = Instant::now();
    tokio::time::sleep(shape.duration()).await;
    meter.stop.store(true, Ordering::Release);
    let took = began.elapsed();
    let done = meter.done.load(Ordering::Acquire);
    let mut latencies = histogram()?;
    while let Some(client) = clients.join_next().await {
        latencies.add(client??)?;
    }
    Ok(Figures::new(done, took, &latencies))
}

/// An empty histogram of microseconds.
pub(crate) fn histogram() -> Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, LATENCY_MICROSECONDS_MAX, 3)?)
}

async fn client_loop(
    mut caller: Caller,
    seed: u64,
    workload: &Workload,
    meter: &Meter,
) -> Result<Histogram<u64>> {
    let mut latencies = histogram()?;
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    while !meter.stop.load(Ordering::Acquire) {
        let began = Instant::now();
        caller.call(workload, &mut random).await?;
        if meter.measuring.load(Ordering::Acquire) && !meter.stop.load(Ordering::Acquire) {
            meter.done.fetch_add(1, Ordering::Relaxed);
            latencies.saturating_record(began.elapsed().as_micros() as u64);
        }
    }
    Ok(latencies)
}

struct Caller {
    kv: GoKvClient,
    json: JsonClient,
    lease: LeaseClient<Channel>,
    lease_id: i64,
    value: Bytes,
}

impl Caller {
    async fn new(channel: Channel, endpoint: &str, workload: &Workload) -> Result<Self> {
        let value_size = match workload {
            Workload::Put { value_size, .. }
            | Workload::JsonPut { value_size, .. }
            | Workload::TxnMixed { value_size, .. } => *value_size,
            _ => 0,
        };
        let mut lease = LeaseClient::new(channel.clone());
        let lease_id = match workload {
            Workload::LeaseKeepAlive => {
                lease
                    .lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 })
                    .await?
                    .into_inner()
                    .id
            }
            _ => 0,
        };
        let kv = kv_client(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Self {
            kv,
            json: JsonClient::new(endpoint),
            lease,
            lease_id,
            value: Bytes::from(vec![b'v'; value_size]),
        })
    }

    async fn call(&mut self, workload: &Workload, random: &mut Random) -> Result<()> {
        match workload {
            Workload::Put { keys, .. } => {
                let request = self.put(key(random.below(*keys)));
                self.kv.put(request).await?;
            }
            Workload::Get { keys, serializable } => {
                let request = pb::RangeRequest {
                    key: key(random.below(*keys)),
                    serializable: *serializable,
                    ..Default::default()
                };
                self.kv.range(request).await?;
            }
            Workload::Range {
                limit,
                until,
                count_only,
            } => {
                let request = pb::RangeRequest {
                    key: key(0),
                    range_end: if *until == 0 {
                        end_of_keys()
                    } else {
                        key(*until)
                    },
                    limit: *limit,
                    count_only: *count_only,
                    ..Default::default()
                };
                self.kv.range(request).await?;
            }
            Workload::TxnMixed { keys, limit, .. } => {
                let op = match random.below(2) {
                    0 => Op::RequestPut(self.put(key(random.below(*keys)))),
                    _ => Op::RequestRange(pb::RangeRequest {
                        key: key(0),
                        range_end: end_of_keys(),
                        limit: *limit,
                        ..Default::default()
                    }),
                };
                let success = vec![pb::RequestOp { request: Some(op) }];
                self.kv
                    .txn(pb::TxnRequest {
                        success,
                        ..Default::default()
                    })
                    .await?;
            }
            Workload::JsonPut { keys, .. } => {
                let (key, value) = (key(random.below(*keys)), &self.value);
                let (key, value) = (BASE64.encode(key), BASE64.encode(value));
                let put = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
                self.json.call("kv/put", put).await?;
            }
            Workload::JsonGet { keys } => {
                let key = BASE64.encode(key(random.below(*keys)));
                let range = format!(r#"{{"key":"{key}"}}"#);
                self.json.call("kv/range", range).await?;
            }
            Workload::LeaseKeepAlive => {
                let request = pb::LeaseKeepAliveRequest { id: self.lease_id };
                let stream = tokio_stream::once(request);
                let mut responses = self.lease.lease_keep_alive(stream).await?.into_inner();
                let response = responses
                    .message()
                    .await?
                    .context("keep-alive stream ended")?;
                ensure!(response.ttl > 0, "lease {} is gone", self.lease_id);
            }
            Workload::Fill { .. } | Workload::Watch { .. } => unreachable!("not a closed loop"),
        }
        Ok(())
    }

    fn put(&self, key: Bytes) -> pb::PutRequest {
        pb::PutRequest {
            key,
            value: self.value.clone(),
            ..Default::default()
        }
    }
}

/// Sends JSON over HTTP/1.1. It connects with the first call.
struct JsonClient {
    client: Client<HttpConnector, Full<Bytes>>,
    url: String,
}

impl JsonClient {
    fn new(endpoint: &str) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        Self {
            client: Client::builder(TokioExecutor::new()).build(connector),
            url: format!("http://{endpoint}/v3/"),
        }
    }

    async fn call(&self, path: &str, json: String) -> Result<()> {
        let request = http::Request::post(format!("{}{path}", self.url)).body(json.into())?;
        let response = self.client.request(request).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        ensure!(status.is_success(), "{status}: {body:?}");
        Ok(())
    }
}

async fn fill(
    channels: &[Channel],
    clients: usize,
    keys: u64,
    value_size: usize,
    batch: usize,
) -> Result<Figures> {
    let next = Arc::new(AtomicU64::new(0));
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let mut kv = kv_client(channels[client % channels.len()].clone());
        let next = next.clone();
        let value = Bytes::from(vec![b'v'; value_size]);
        tasks.spawn(async move {
            let mut latencies = histogram()?;
            loop {
                let first = next.fetch_add(batch as u64, Ordering::Relaxed);
                if first >= keys {
                    return Ok::<_, anyhow::Error>(latencies);
                }
                let success = (first..keys.min(first + batch as u64))
                    .map(|number| {
                        let put = pb::PutRequest {
                            key: key(number),
                            value: value.clone(),
                            ..Default::default()
                        };
                        pb::RequestOp {
                            request: Some(Op::RequestPut(put)),
                        }
                    })
                    .collect();
                let sent = Instant::now();
                kv.txn(pb::TxnRequest {
                    success,
                    ..Default::default()
                })
                .await?;
                latencies.saturating_record(sent.elapsed().as_micros() as u64);
            }
        });
    }
    let mut latencies = histogram()?;
    while let Some(task) = tasks.join_next().await {
        latencies.add(task??)?;
    }
    Ok(Figures::new(keys, began.elapsed(), &latencies))
}

async fn watch(
    channels: &[Channel],
    shape: &Shape,
    watchers: usize,
    streams: usize,
    puts_per_second: u64,
) -> Result<Figures> {
    let meter = Arc::new(Meter {
        measuring: AtomicBool::new(false),
        stop: AtomicBool::new(false),
        done: AtomicU64::new(0),
    });
    let mut tasks = JoinSet::new();
    for stream in 0..streams {
        let count = watchers / streams + usize::from(stream < watchers % streams);
        let client = WatchClient::new(channels[stream % channels.len()].clone());
        tasks.spawn(watch_stream(client, count, meter.clone()));
    }
    let mut kv = kv_client(channels[0].clone());
    let pause = Duration::from_secs_f64(1.0 / puts_per_second.max(1) as f64);
    let mut timer = tokio::time::interval(pause);
    let began = Instant::now();
    let (mut measured_from, warm_up) = (None, shape.warm_up());
    let mut latencies = histogram()?;
    while began.elapsed() < warm_up + shape.duration() {
        timer.tick().await;
        if measured_from.is_none() && began.elapsed() >= warm_up {
            measured_from = Some(Instant::now());
            meter.measuring.store(true, Ordering::Release);
        }
        let sent = Instant::now();
        let put = pb::PutRequest {
            key: key(0),
            value: Bytes::from_static(b"event"),
            ..Default::default()
        };
        kv.put(put).await?;
        latencies.saturating_record(sent.elapsed().as_micros() as u64);
    }
    meter.stop.store(true, Ordering::Release);
    let took = measured_from.map_or(shape.duration(), |from| from.elapsed());
    let done = meter.done.load(Ordering::Acquire);
    tasks.abort_all();
    Ok(Figures::new(done, took, &latencies))
}

async fn watch_stream(
    mut client: WatchClient<Channel>,
    watchers: usize,
    meter: Arc<Meter>,
) -> Result<()> {
    let (sender, requests) = tokio::sync::mpsc::channel(64);
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    tokio::spawn(async move {
        for _ in 0..watchers {
            let create = pb::WatchCreateRequest {
                key: key(0),
                ..Default::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            let _ = sender.send(pb::WatchRequest { request_union }).await;
        }
        // Keeps the stream open until the task is dropped.
        std::future::pending::<()>().await;
    });
    let mut responses = client.watch(requests).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if meter.measuring.load(Ordering::Acquire) && !meter.stop.load(Ordering::Acquire) {
            meter
                .done
                .fetch_add(response.events.len() as u64, Ordering::Relaxed);
        }
    }
    Ok(())
}
