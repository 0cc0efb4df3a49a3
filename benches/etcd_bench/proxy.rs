//! Compares proxies: `gateway` and `grpc-proxy` of two binaries in front of the same server.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::sys::signal::Signal;

use crate::report::Figures;
use crate::server::Server;

/// What to compare, and how.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// This project's binary
    #[arg(long, default_value = "target/release/etcd")]
    ours: PathBuf,
    /// An etcd binary; if omitted, only ours is measured
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The server behind them
    #[arg(long, default_value = "target/release/etcd")]
    server: PathBuf,
    /// Number of interleaved rounds; the median of each row is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = 5.0)]
    duration: f64,
}

const COMMANDS: [&str; 2] = ["gateway", "grpc-proxy"];
const WORKLOADS: [&str; 2] = ["put", "get"];

/// Calls per second, and processor time per call in microseconds.
type Measured = (f64, f64);

/// Runs the comparison and prints the median of each measurement.
pub(crate) fn run(options: &Options) -> Result<()> {
    let directory = tempfile::tempdir_in(".")?;
    let server = Server::start(&options.server, directory.path(), "server", None)?;
    load(&server.endpoint, &["--clients=20", "fill"], 0.0)?;
    let binaries = [Some(&options.ours), options.etcd.as_ref()];
    let binaries: Vec<_> = binaries.into_iter().flatten().collect();
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::ASCII_MARKDOWN);
    table.set_header([
        "row",
        "ours/s",
        "etcd/s",
        "throughput ×",
        "ours CPU µs",
        "etcd CPU µs",
        "CPU ×",
    ]);
    for command in COMMANDS {
        let mut proxies = Vec::new();
        for (at, binary) in binaries.iter().enumerate() {
            let name = format!("{command}{at}");
            let upstream = &server.endpoint;
            proxies.push(Server::start_proxy(
                binary,
                directory.path(),
                &name,
                command,
                upstream,
            )?);
        }
        for workload in WORKLOADS {
            let mut measured = vec![Vec::new(); proxies.len()];
            for round in 0..options.rounds {
                for turn in 0..proxies.len() {
                    // Alternate the order, so that neither always runs after the other.
                    let at = (round + turn) % proxies.len();
                    measured[at].push(measure(&proxies[at], workload, options.duration)?);
                }
            }
            let middle = |of: fn(&Measured) -> f64| -> Vec<f64> {
                let of_all = measured.iter().map(|rounds| {
                    let mut values: Vec<f64> = rounds.iter().map(of).collect();
                    values.sort_by(f64::total_cmp);
                    values[values.len() / 2]
                });
                of_all.collect()
            };
            let mut cells = vec![format!("{command}, {workload}, 100 clients")];
            for values in [middle(|it| it.0), middle(|it| it.1)] {
                let theirs = values.get(1);
                cells.push(format!("{:.1}", values[0]));
                cells.push(theirs.map_or("–".to_owned(), |theirs| format!("{theirs:.1}")));
                let ratio = theirs.map(|theirs| values[0] / theirs);
                cells.push(ratio.map_or("–".to_owned(), |ratio| format!("{ratio:.3}")));
            }
            table.add_row(cells);
        }
        for proxy in proxies {
            proxy.stop(Signal::SIGTERM)?;
        }
    }
    println!("{table}");
    Ok(())
}

fn measure(proxy: &Server, workload: &str, duration: f64) -> Result<Measured> {
    let before = proxy.usage()?.cpu_seconds;
    let figures = load(&proxy.endpoint, &["--clients=100", workload], duration)?;
    let used = proxy.usage()?.cpu_seconds - before;
    // It includes the warm-up of a second.
    let calls = figures.per_second * (figures.seconds + 1.0);
    Ok((figures.per_second, used * 1e6 / calls.max(1.0)))
}

/// Runs the client in a process of its own.
pub(crate) fn load(endpoint: &str, arguments: &[&str], duration: f64) -> Result<Figures> {
    let output = Command::new(std::env::current_exe()?)
        .args(["run", "--json", "--endpoint", endpoint])
        .arg(format!("--duration={duration}"))
        .args(arguments)
        .output()?;
    ensure!(
        output.status.success(),
        "client failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).context("output of the client")
}
