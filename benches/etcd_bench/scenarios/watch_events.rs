//! The time per watch event, and a watcher's delay beside stalled ones.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_base::pb::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::kv_client::KvClient;
use pb::request_op::Request;
use pb::watch_client::WatchClient;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use super::{Figure, OpenWatch, Site, WATCH_CONNECTIONS, WATCHERS, figure, open_watchers, runtime};
use crate::load::{self, histogram, key};
use crate::server::Server;

/// The watchers of one key.
const STREAMS: u64 = 100;
const STREAM_WATCHERS: u64 = 100;
const FAN_OUT_PUTS: u64 = 200;
/// Puts per transaction, for the watchers of one key each.
const BATCH: u64 = 50;
const DELAY_SAMPLES: usize = 2000;
/// The pause between the puts that stalled watchers would get.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(2);
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(site: &Site<'_>) -> Result<Vec<Figure>> {
    let server = site.start()?;
    let figures = runtime()?.block_on(async {
        let channels = load::connect(&server.endpoint, WATCH_CONNECTIONS + 1).await?;
        let (own, others) = channels.split_first().context("no connection")?;

        let puts = (0..FAN_OUT_PUTS).map(|_| vec![0]);
        let events = STREAM_WATCHERS * FAN_OUT_PUTS;
        let fan_out = event_nanoseconds(own, of_one_key(others).await?, puts, events).await?;

        let (mut opening, share) = (JoinSet::new(), WATCHERS / others.len() as u64);
        for (first, channel) in (1..).zip(others) {
            let numbers = (first..=WATCHERS).step_by(others.len());
            opening.spawn(open_watchers(WatchClient::new(channel.clone()), numbers));
        }
        let streams = opening
            .join_all()
            .await
            .into_iter()
            .collect::<Result<_>>()?;
        let puts = (1..=WATCHERS)
            .step_by(BATCH as usize)
            .map(|first| Vec::from_iter(first..first + BATCH));
        let single = event_nanoseconds(own, streams, puts, share).await?;

        let alone = delay_milliseconds(&server, own, 0).await?;
        let unread = load::connect_with(&server.endpoint, WATCH_CONNECTIONS, for_stalling).await?;
        let _stalled = of_one_key(&unread).await?;
        let beside = delay_milliseconds(&server, own, STREAMS * STREAM_WATCHERS).await?;
        Ok::<_, anyhow::Error>(vec![
            figure("ns per event, 10,000 watchers of one key", fan_out),
            figure("ns per event, 100,000 watchers of one key each", single),
            figure("p99 from put to event, ms", alone),
            figure("the same beside 10,000 stalled watchers", beside),
        ])
    })?;
    server.stop(Signal::SIGKILL)?;
    Ok(figures)
}

/// etcd sends each event in its own frame, and h2 closes a connection when the overhead of unread
/// frames exceeds half of the connection window. The stream windows must fill first.
fn for_stalling(endpoint: Endpoint) -> Endpoint {
    endpoint
        .initial_stream_window_size(64 << 10)
        .initial_connection_window_size(i32::MAX as u32)
}

async fn of_one_key(channels: &[Channel]) -> Result<Vec<OpenWatch>> {
    let mut streams = Vec::new();
    for channel in channels.iter().cycle().take(STREAMS as usize) {
        let numbers = (0..STREAM_WATCHERS).map(|_| 0);
        streams.push(open_watchers(WatchClient::new(channel.clone()), numbers).await?);
    }
    Ok(streams)
}

async fn put(kv: &mut KvClient<Channel>, numbers: Vec<u64>) -> Result<()> {
    let put = |number| pb::RequestOp {
        request: Some(Request::RequestPut(pb::PutRequest {
            key: key(number),
            value: b"event".as_slice().into(),
            ..Default::default()
        })),
    };
    let txn = pb::TxnRequest {
        success: numbers.into_iter().map(put).collect(),
        ..Default::default()
    };
    kv.txn(txn).await?;
    Ok(())
}

/// Writes until each stream has received `count` events.
async fn event_nanoseconds(
    channel: &Channel,
    streams: Vec<OpenWatch>,
    puts: impl Iterator<Item = Vec<u64>>,
    count: u64,
) -> Result<f64> {
    let (total, began, mut readers) =
        (count * streams.len() as u64, Instant::now(), JoinSet::new());
    for mut stream in streams {
        readers.spawn(async move { receive(&mut stream, count).await });
    }
    let mut kv = KvClient::new(channel.clone());
    for numbers in puts {
        put(&mut kv, numbers).await?;
    }
    readers
        .join_all()
        .await
        .into_iter()
        .collect::<Result<()>>()?;
    Ok(began.elapsed().as_nanos() as f64 / total as f64)
}

async fn receive((_, responses): &mut OpenWatch, count: u64) -> Result<()> {
    let mut received = 0;
    while received < count {
        let response = responses.message().await?.context("watch stream ended")?;
        ensure!(!response.canceled, "a watcher was cancelled");
        received += response.events.len() as u64;
    }
    Ok(())
}

/// The p99 delay of a key's only watcher, while key 0 is busy and its `stalled` watchers have
/// filled their buffers.
async fn delay_milliseconds(server: &Server, channel: &Channel, stalled: u64) -> Result<f64> {
    let mut kv = KvClient::new(channel.clone());
    let busy = tokio::spawn(async move {
        while put(&mut kv, vec![0]).await.is_ok() {
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    });
    let deadline = Instant::now() + STALL_TIMEOUT;
    loop {
        tokio::time::sleep(STALL_POLL_INTERVAL).await;
        if server.slow_watchers() >= stalled {
            break;
        }
        ensure!(Instant::now() < deadline, "the watchers have not stalled");
    }
    let mut stream = open_watchers(WatchClient::new(channel.clone()), [1].into_iter()).await?;
    let (mut kv, mut delays) = (KvClient::new(channel.clone()), histogram()?);
    for _ in 0..DELAY_SAMPLES {
        let began = Instant::now();
        put(&mut kv, vec![1]).await?;
        receive(&mut stream, 1).await?;
        delays.saturating_record(began.elapsed().as_micros() as u64);
    }
    ensure!(!busy.is_finished(), "a put of the busy key failed");
    busy.abort();
    Ok(delays.value_at_quantile(0.99) as f64 / 1000.0)
}
