//! Console latency with very many keys, and its effect on writers.

use std::future::Future;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use etcd_base::pb::inspectpb as pb;
use nix::sys::signal::Signal;
use pb::inspection_client::InspectionClient;
use pb::level_request::Order;
use tonic::transport::Channel;

use crate::load::connect;
use crate::proxy::load;
use crate::server::Server;

/// What to measure.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// The server
    #[arg(long, default_value = "target/release/etcd")]
    server: PathBuf,
    /// Number of keys, all of which are on one level of the tree
    #[arg(long, default_value_t = 10_000_000)]
    keys: u64,
    /// Number of interleaved rounds; the median of each row is reported
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each measurement of writes in seconds
    #[arg(long, default_value_t = 5.0)]
    duration: f64,
}

type Visitor = InspectionClient<Channel>;

/// The prefix of all keys.
const LEVEL: &[u8] = b"bench/";
/// Think time between a response and the next request.
const PAUSE: Duration = Duration::from_millis(500);
/// The page's polling interval.
const REFRESH: Duration = Duration::from_secs(2);

pub(crate) fn run(options: &Options) -> Result<()> {
    let directory = tempfile::tempdir_in(".")?;
    let server = Server::start(&options.server, directory.path(), "server", None)?;
    let keys = format!("--keys={}", options.keys);
    let fill = ["--clients=20", "fill", &keys, "--value-size=100"];
    load(&server.endpoint, &fill, 0.0)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let channel = runtime.block_on(connect(&server.endpoint, 1))?;
    let channel = channel.into_iter().next().context("no connection")?;
    let visitor = InspectionClient::new(channel).max_decoding_message_size(usize::MAX);

    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::ASCII_MARKDOWN);
    table.set_header(["row", "median", "most"]);
    let mut row = |name: &str, mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        let [middle, most] = [values.len() / 2, values.len() - 1].map(|at| values[at]);
        table.add_row([name, &format!("{middle:.1}"), &format!("{most:.1}")]);
    };
    macro_rules! time {
        ($name:literal, $ask:expr) => {
            let mut took = Vec::new();
            for _ in 0..options.rounds {
                let began = Instant::now();
                runtime.block_on($ask(visitor.clone()))?;
                took.push(began.elapsed().as_secs_f64() * 1000.0);
            }
            row($name, took);
        };
    }
    time!("first page, ms", first_page);
    time!("level by name, ms", |visitor| level(visitor, Order::Name));
    time!("level by size, ms", |visitor| level(visitor, Order::Size));
    time!("search through all names, ms", search);
    time!("usage of all keys, ms", usage);

    let put = ["--clients=20", "put"];
    let mut latencies = [const { Vec::new() }; 3];
    for round in 0..options.rounds {
        for turn in 0..latencies.len() {
            // Alternate the order, so that none always runs after the same one.
            let at = (round + turn) % latencies.len();
            let visit = match at {
                0 => None,
                1 => Some(runtime.spawn(repeat(visitor.clone(), REFRESH, first_page))),
                _ => Some(runtime.spawn(repeat(visitor.clone(), PAUSE, look_around))),
            };
            let figures = load(&server.endpoint, &put, options.duration)?;
            if let Some(visit) = visit {
                visit.abort();
            }
            latencies[at].push(figures.p99_microseconds as f64 / 1000.0);
        }
    }
    let [alone, refreshing, looking] = latencies;
    row("put p99 without visitors, ms", alone);
    row("put p99 beside a page that refreshes, ms", refreshing);
    row("put p99 beside tree, search and usage, ms", looking);
    println!("{table}");
    server.stop(Signal::SIGKILL)
}

async fn repeat<F: Future<Output = Result<()>>>(
    visitor: Visitor,
    pause: Duration,
    visit: fn(Visitor) -> F,
) -> Result<()> {
    loop {
        visit(visitor.clone()).await?;
        tokio::time::sleep(pause).await;
    }
}

async fn first_page(mut visitor: Visitor) -> Result<()> {
    visitor.session(pb::SessionRequest {}).await?;
    visitor.overview(pb::OverviewRequest {}).await?;
    visitor.samples(pb::SamplesRequest { after: 0 }).await?;
    Ok(())
}

async fn level(mut visitor: Visitor, order: Order) -> Result<()> {
    let request = pb::LevelRequest {
        prefix: LEVEL.into(),
        order: order as i32,
        ..Default::default()
    };
    visitor.level(request).await?;
    Ok(())
}

async fn search(mut visitor: Visitor) -> Result<()> {
    let mut request = pb::SearchRequest {
        text: b"nowhere".as_slice().into(),
        ..Default::default()
    };
    loop {
        request.next = visitor.search(request.clone()).await?.into_inner().next;
        if request.next.is_empty() {
            return Ok(());
        }
    }
}

async fn usage(mut visitor: Visitor) -> Result<()> {
    let request = pb::UsageRequest {
        key: b"\0".as_slice().into(),
        range_end: b"\0".as_slice().into(),
        depth: 2,
        ..Default::default()
    };
    visitor.usage(request).await?;
    Ok(())
}

async fn look_around(visitor: Visitor) -> Result<()> {
    for order in [Order::Name, Order::Size] {
        level(visitor.clone(), order).await?;
        tokio::time::sleep(PAUSE).await;
    }
    search(visitor.clone()).await?;
    tokio::time::sleep(PAUSE).await;
    usage(visitor).await
}
