//! `check perf`: puts at a fixed rate for one minute.

use super::load::{
    AUTO_COMPACT, AUTO_DEFRAG, Summary, clean_up_deadline, compact_and_defragment, delete_all,
    load, prepare, puts, writers,
};
use crate::print::say;
use crate::progress::Bar;
use etcd_cli::exit::{Failure, reported};
use etcd_cli::{Command, Flag, Invocation};
use etcd_client::Client;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

pub(super) static COMMAND: Command = Command {
    name: "perf",
    usage: "[options]",
    short: "Checks the write performance of a cluster",
    flags: &[
        Flag::text(
            "load",
            "s(mall): 150 puts/s, m(edium): 1000, l(arge): 8000, xl (xLarge): 15000",
        )
        .or("s")
        .offering(&["small", "medium", "large", "xLarge"]),
        Flag::text("prefix", "prefix for the test keys").or("/etcdctl-check-perf/"),
        AUTO_COMPACT,
        AUTO_DEFRAG,
    ],
    run: Some(|invocation| Box::pin(run(invocation))),
    ..Command::NEW
};

const PUTS_PER_SECOND: [u64; 4] = [150, 1000, 8000, 15000];

const DURATION_SECONDS: u64 = 60;
const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;

/// Thresholds for a healthy cluster.
const THROUGHPUT_MIN: f64 = 0.9;
const SLOWEST_SECONDS_MAX: f64 = 0.5;
const DEVIATION_SECONDS_MAX: f64 = 0.1;

async fn run(mut invocation: Invocation) -> Result<(), Failure> {
    let (rate, clients) = load(&invocation, PUTS_PER_SECOND)?;
    let (_, clients, prefix) = prepare(&mut invocation, clients, "'").await?;
    let stop = stop_on_interrupt(&clients[0], &prefix)?;
    let bar = Arc::new(Bar::always(DURATION_SECONDS, "s"));
    let tick = Arc::clone(&bar);
    tokio::spawn(async move {
        for _ in 0..DURATION_SECONDS {
            tokio::time::sleep(Duration::from_secs(1)).await;
            tick.add(1);
        }
    });
    let summary = write(&clients, rate, &prefix, stop).await;
    bar.finish();
    let revision = clean_up(&clients[0], &prefix).await?;
    compact_and_defragment(&invocation, &clients[0], revision).await?;
    verdict(&summary, rate)
}

/// Makes puts until time is up.
async fn write(clients: &[Client], rate: u64, prefix: &[u8], stop: CancellationToken) -> Summary {
    let (requests, mut made) = writers(clients);
    let put = puts(prefix, KEY_BYTES, VALUE_BYTES);
    let start = Instant::now();
    tokio::spawn(async move {
        let (mut sent, all) = (0, rate * DURATION_SECONDS);
        while !stop.is_cancelled() && sent < all {
            let due = (start.elapsed().as_secs_f64() * rate as f64) as u64 + 1;
            let due = due.min(all);
            // A cluster that falls behind only has to catch up with a few overdue requests.
            sent = sent.max(due.saturating_sub(rate / 20 + 1));
            while sent < due {
                if requests.send(put()).await.is_err() {
                    return;
                }
                sent += 1;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let mut summary = Summary::default();
    while let Some(put) = made.recv().await {
        summary.add(put);
    }
    summary.total = start.elapsed();
    summary
}

/// On SIGINT, stops writing and deletes what was written.
fn stop_on_interrupt(client: &Client, prefix: &[u8]) -> Result<CancellationToken, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = CancellationToken::new();
    let (stopped, client, prefix) = (stop.clone(), client.clone(), prefix.to_vec());
    tokio::spawn(async move {
        interrupt.recv().await;
        stopped.cancel();
        // The regular clean-up reports errors; this one only leaves less to do.
        let _ = delete_all(&client, &prefix, clean_up_deadline()).await;
    });
    Ok(stop)
}

async fn clean_up(client: &Client, prefix: &[u8]) -> Result<Option<i64>, Failure> {
    match delete_all(client, prefix, clean_up_deadline()).await {
        Ok(revision) => Ok(Some(revision)),
        Err(error) => {
            say(format_args!(
                "FAIL: Cleanup failed during key deletion: ERROR({error})"
            ))?;
            Ok(None)
        }
    }
}

fn verdict(summary: &Summary, rate: u64) -> Result<(), Failure> {
    let mut passed = !summary.report_errors()?;
    let mut judge = |is_good: bool, pass: String, fail: String| {
        passed &= is_good;
        say(if is_good { pass } else { fail })
    };
    let throughput = summary.per_second() as u64 + 1;
    judge(
        summary.per_second() / rate as f64 > THROUGHPUT_MIN,
        format!("PASS: Throughput is {throughput} writes/s"),
        format!("FAIL: Throughput too low: {throughput} writes/s"),
    )?;
    let slowest = summary.slowest_seconds();
    judge(
        slowest <= SLOWEST_SECONDS_MAX,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    )?;
    let deviation = summary.deviation_seconds();
    judge(
        deviation <= DEVIATION_SECONDS_MAX,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    )?;
    say(if passed { "PASS" } else { "FAIL" })?;
    reported(passed)
}
