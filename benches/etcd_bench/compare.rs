//! Compares two servers, alternating between them row by row.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use nix::sys::signal::Signal;
use serde::Serialize;

use crate::report::Figures;
use crate::scenarios::{Figure, SCENARIOS, Scenario, Site};
use crate::server::{Server, Usage, pin};

/// Number of keys in the store while rows run.
const KEYS: u64 = 100_000;

/// What to compare, and how.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// This server's binary
    #[arg(long, default_value = "target/release/etcd")]
    ours: PathBuf,
    /// An etcd binary; if omitted, only ours is measured
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Number of interleaved rounds; the median of each row is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of members of each cluster; more than one share all cores with the client
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = 5.0)]
    duration: f64,
    /// Run only rows whose name contains this
    #[arg(long, default_value = "")]
    only: String,
    /// Data directory; must be on the disk to be measured
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A workload with its parameters, as arguments of `run`.
struct Row {
    name: &'static str,
    arguments: &'static [&'static str],
}

const ROWS: &[Row] = &[
    Row {
        name: "put, 1 client",
        arguments: &["--connections=1", "--clients=1", "put"],
    },
    Row {
        name: "put, 100 clients",
        arguments: &["--connections=10", "--clients=100", "put"],
    },
    Row {
        name: "put, 300 clients",
        arguments: &["--connections=30", "--clients=300", "put"],
    },
    Row {
        name: "put, 1000 clients",
        arguments: &["--connections=100", "--clients=1000", "put"],
    },
    Row {
        name: "get, 1 client",
        arguments: &["--connections=1", "--clients=1", "get"],
    },
    Row {
        name: "get, linearizable",
        arguments: &["--clients=100", "get"],
    },
    Row {
        name: "get, serializable",
        arguments: &["--clients=100", "get", "--serializable"],
    },
    Row {
        name: "range, limit 1000",
        arguments: &["--clients=10", "range", "--limit=1000"],
    },
    Row {
        name: "range of 10,000",
        arguments: &["--clients=4", "range", "--limit=0", "--until=10000"],
    },
    Row {
        name: "count",
        arguments: &["--clients=10", "range", "--limit=0", "--count-only"],
    },
    Row {
        name: "txn mix",
        arguments: &["--clients=100", "txn-mixed"],
    },
    Row {
        name: "json put",
        arguments: &["--clients=100", "json-put"],
    },
    Row {
        name: "json get",
        arguments: &["--clients=100", "json-get"],
    },
    Row {
        name: "lease keep-alive",
        arguments: &["--clients=100", "lease-keep-alive"],
    },
    Row {
        name: "watch, 1000 on 50",
        arguments: &["--connections=10", "watch"],
    },
];

/// The results of a row for one server.
#[derive(Clone, Debug, Serialize)]
struct Measured {
    figures: Figures,
    cpu_microseconds_per_request: f64,
    /// Peak memory of the server during the row.
    peak_rss_bytes: u64,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Comparison {
    rows: Vec<ComparedRow>,
    figures: Vec<ComparedFigure>,
}

#[derive(Serialize)]
struct ComparedRow {
    row: &'static str,
    ours: Measured,
    etcd: Option<Measured>,
}

/// A measurement of a scenario; the median of all rounds.
#[derive(Serialize)]
struct ComparedFigure {
    figure: &'static str,
    ours: f64,
    etcd: Option<f64>,
}

struct Contestant {
    name: &'static str,
    binary: PathBuf,
    rows: Vec<Vec<Measured>>,
    /// The measurements of each scenario, one list per round.
    scenarios: Vec<Vec<Vec<Figure>>>,
    last: Usage,
    fsyncs: u64,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let rows: Vec<&Row> = ROWS
        .iter()
        .filter(|row| row.name.contains(&options.only))
        .collect();
    // The scenarios are about a single member.
    let scenarios: Vec<&Scenario> = SCENARIOS
        .iter()
        .filter(|scenario| options.members == 1 && scenario.name.contains(&options.only))
        .filter(|scenario| !scenario.on_request || !options.only.is_empty())
        .collect();
    let temporary = match &options.directory {
        Some(directory) => tempfile::tempdir_in(directory)?,
        None => tempfile::tempdir_in(".")?,
    };
    let cores = std::thread::available_parallelism()?.get();
    let pinned = cores > 1 && options.members == 1;
    let server_core = pinned.then_some(0);
    let binaries = [
        ("ours", Some(options.ours.clone())),
        ("etcd", options.etcd.clone()),
    ];
    let mut contestants: Vec<Contestant> = binaries
        .into_iter()
        .filter_map(|(name, binary)| {
            Some(Contestant {
                name,
                binary: binary?,
                rows: vec![Vec::new(); rows.len()],
                scenarios: scenarios.iter().map(|_| Vec::new()).collect(),
                last: Usage::default(),
                fsyncs: 0,
            })
        })
        .collect();
    if pinned {
        pin(1)?;
    }
    let steps = options.rounds * (rows.len() + scenarios.len()) * contestants.len();
    let progress = indicatif::ProgressBar::new(steps as u64);
    for _ in 0..options.rounds {
        // The first server also competes with the other's startup work.
        contestants.reverse();
        if !rows.is_empty() {
            measure_rows(
                &rows,
                &mut contestants,
                temporary.path(),
                server_core,
                options,
                &progress,
            )?;
        }
        for (at, scenario) in scenarios.iter().enumerate() {
            for contestant in &mut contestants {
                let site = Site {
                    binary: &contestant.binary,
                    parent: temporary.path(),
                    name: contestant.name,
                    core: server_core,
                };
                contestant.scenarios[at].push((scenario.run)(&site)?);
                std::fs::remove_dir_all(temporary.path().join(contestant.name))?;
                progress.inc(1);
            }
        }
    }
    progress.finish_and_clear();
    contestants.sort_by_key(|contestant| contestant.name != "ours");
    show(options, &rows, &contestants)
}

/// Runs every row once. All servers run at the same time and take turns row by row, so that a
/// temporarily slower machine affects both.
fn measure_rows(
    rows: &[&Row],
    contestants: &mut [Contestant],
    directory: &Path,
    server_core: Option<usize>,
    options: &Options,
    progress: &indicatif::ProgressBar,
) -> Result<()> {
    let mut servers = Vec::new();
    for contestant in &*contestants {
        let server = Server::start_cluster(
            &contestant.binary,
            directory,
            contestant.name,
            server_core,
            options.members,
        )?;
        load(&server, &["--clients=20", "fill"], 0.0)?;
        servers.push(server);
    }
    for (at, row) in rows.iter().enumerate() {
        for (server, contestant) in servers.iter().zip(&mut *contestants) {
            contestant.rows[at].push(measure(server, row, options.duration)?);
            progress.inc(1);
        }
    }
    for (server, contestant) in servers.into_iter().zip(contestants) {
        contestant.last = server.usage()?;
        contestant.fsyncs = server.fsyncs();
        server.stop(Signal::SIGTERM)?;
        std::fs::remove_dir_all(directory.join(contestant.name))?;
    }
    Ok(())
}

fn measure(server: &Server, row: &Row, duration: f64) -> Result<Measured> {
    server.forget_peak()?;
    let before = server.usage()?;
    let figures = load(server, row.arguments, duration)?;
    let after = server.usage()?;
    let used = after.cpu_seconds - before.cpu_seconds;
    // Server CPU time includes the warm-up, so the number of requests is scaled to the same period.
    let requests = figures.per_second * (figures.seconds + 1.0);
    let cpu_microseconds_per_request = used * 1e6 / requests.max(1.0);
    Ok(Measured {
        figures,
        cpu_microseconds_per_request,
        peak_rss_bytes: after.peak_rss_bytes,
    })
}

/// Runs the client in a process of its own, so that it starts with fresh memory and threads.
fn load(server: &Server, arguments: &[&str], duration: f64) -> Result<Figures> {
    let output = Command::new(std::env::current_exe()?)
        .args(["run", "--json", "--endpoint", &server.endpoint])
        .arg(format!("--duration={duration}"))
        .args(arguments)
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text)
        .with_context(|| format!("client failed: {}", String::from_utf8_lossy(&output.stderr)))
}

fn median(measured: &[Measured]) -> Option<Measured> {
    let mut sorted = measured.to_vec();
    let cpu = |m: &Measured| m.cpu_microseconds_per_request;
    sorted.sort_by(|a, b| cpu(a).total_cmp(&cpu(b)));
    sorted.get(sorted.len() / 2).cloned()
}

fn show(options: &Options, rows: &[&Row], contestants: &[Contestant]) -> Result<()> {
    let result = |name: &str, row: usize| {
        let contestant = contestants
            .iter()
            .find(|contestant| contestant.name == name)?;
        median(&contestant.rows[row])
    };
    let compared = rows.iter().enumerate().filter_map(|(at, row)| {
        Some(ComparedRow {
            row: row.name,
            ours: result("ours", at)?,
            etcd: result("etcd", at),
        })
    });
    let comparison = Comparison {
        rows: compared.collect(),
        figures: compare_figures(contestants),
    };
    if options.json {
        println!("{}", serde_json::to_string_pretty(&comparison)?);
        return Ok(());
    }
    if !comparison.rows.is_empty() {
        println!("{}", row_table(&comparison.rows));
    }
    if !comparison.figures.is_empty() {
        println!("{}", figure_table(&comparison.figures));
    }
    for contestant in contestants.iter().filter(|_| !rows.is_empty()) {
        println!(
            "{}: written {} MiB, fsyncs {} (last round, {KEYS} keys)",
            contestant.name,
            contestant.last.written_bytes >> 20,
            contestant.fsyncs,
        );
    }
    Ok(())
}

fn row_table(rows: &[ComparedRow]) -> comfy_table::Table {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::ASCII_MARKDOWN);
    table.set_header([
        "row",
        "ours/s",
        "etcd/s",
        "throughput ×",
        "ours p99",
        "etcd p99",
        "p99 ×",
        "ours CPU",
        "etcd CPU",
        "CPU ×",
        "ours RSS",
        "etcd RSS",
        "RSS ×",
    ]);
    for row in rows {
        let ours = &row.ours;
        let mut cells = vec![row.row.to_owned()];
        let etcd = row.etcd.as_ref();
        let mut triple = |of: &dyn Fn(&Measured) -> f64, unit: &str| {
            let theirs = etcd.map(of);
            cells.push(format!("{:.1}{unit}", of(ours)));
            cells.push(theirs.map_or("–".to_owned(), |value| format!("{value:.1}{unit}")));
            cells.push(theirs.map_or("–".to_owned(), |value| format!("{:.3}", of(ours) / value)));
        };
        triple(&|m| m.figures.per_second, "");
        triple(&|m| m.figures.p99_microseconds as f64 / 1000.0, " ms");
        triple(&|m| m.cpu_microseconds_per_request, " µs");
        triple(&|m| m.peak_rss_bytes as f64 / f64::from(1 << 20), " MiB");
        table.add_row(cells);
    }
    table
}

fn compare_figures(contestants: &[Contestant]) -> Vec<ComparedFigure> {
    let Some(ours) = contestants.first() else {
        return Vec::new();
    };
    let mut compared = Vec::new();
    for (at, rounds) in ours.scenarios.iter().enumerate() {
        for (line, figure) in rounds.iter().take(1).flatten().enumerate() {
            let middle = |contestant: &Contestant| {
                let rounds = contestant.scenarios[at].iter();
                let mut values: Vec<f64> = rounds.map(|figures| figures[line].value).collect();
                values.sort_by(f64::total_cmp);
                values[values.len() / 2]
            };
            compared.push(ComparedFigure {
                figure: figure.name,
                ours: middle(ours),
                etcd: contestants.get(1).map(middle),
            });
        }
    }
    compared
}

fn figure_table(figures: &[ComparedFigure]) -> comfy_table::Table {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::ASCII_MARKDOWN);
    table.set_header(["figure", "ours", "etcd", "×"]);
    for ComparedFigure { figure, ours, etcd } in figures {
        table.add_row([
            (*figure).to_owned(),
            format!("{ours:.2}"),
            etcd.map_or("–".to_owned(), |value| format!("{value:.2}")),
            etcd.map_or("–".to_owned(), |value| format!("{:.3}", ours / value)),
        ]);
    }
    table
}
