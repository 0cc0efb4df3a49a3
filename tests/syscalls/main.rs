//! Fails each file system call of the real programs in turn.
//!
//! ```text
//! cargo test --test syscalls                              a sample of each operation
//! cargo test --test syscalls -- --all --nocapture         every call, error and mode
//! cargo test --test syscalls -- puts --only 'EIO at fsync' --all      the faults whose names contain this
//! cargo test --test syscalls -- downgrade_stops --stops 100 --older /path/to/etcd-3.6
//! ```
//!
//! A run without faults lists an operation's calls. After each fault, a failed write or sync must
//! have been reported, and a later start must have everything that was acknowledged. Pages whose
//! sync has failed are lost before that start.

mod downgrade;
mod injector;
mod operations;
mod program;
mod seccomp;
mod server;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use libtest_mimic::{Arguments, Trial};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use injector::{Fault, Injector};
use operations::Operation;
use program::Run;
use server::Acknowledged;

/// Regression cases. Each sample has these faults.
const REGRESSIONS: &[&str] = &[
    "defragmentation: EIO at sync_file_range 1 of m/member/snap/db.new",
    "migration: EIO from read 1 of m/member/state.redb.new",
    "first_start: ENOSPC at fsync 1 of m/member/reserve.tmp",
];

#[derive(Parser)]
struct Options {
    /// Inject every fault
    #[arg(long)]
    all: bool,
    /// Otherwise inject this many per operation
    #[arg(long, default_value_t = 3)]
    sample: usize,
    /// The seed of the sample
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Inject only faults whose names contain this
    #[arg(long, default_value = "")]
    only: String,
    /// Runs at a time per operation
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Stops during a downgrade
    #[arg(long, default_value_t = 1)]
    stops: u64,
    /// The etcd that starts after them
    #[arg(long, default_value = program::ETCD)]
    older: PathBuf,
    #[command(flatten)]
    harness: Arguments,
}

fn main() -> ExitCode {
    let options = Arc::new(Options::parse());
    let trial = |name: &'static str, run: Box<dyn FnOnce(&Options) -> Result<()> + Send>| {
        let options = options.clone();
        Trial::test(name, move || {
            Ok(run(&options).map_err(|error| format!("{error:#}"))?)
        })
    };
    let sweeps = operations::ALL
        .iter()
        .map(|it| trial(it.name, Box::new(|options| sweep(it, options))));
    let mut trials = Vec::from_iter(sweeps);
    trials.push(trial(
        "downgrade_stops",
        Box::new(|it| downgrade::stop_at_random_moments(it.stops, &it.older)),
    ));
    libtest_mimic::run(&options.harness, trials).exit_code()
}

fn sweep(operation: &Operation, options: &Options) -> Result<()> {
    let (template, mut keys) = (Run::new(None, None), Acknowledged::new());
    (operation.prepare)(&template, &mut keys).context("preparation")?;
    let baseline = Run::new(Some(&template), None);
    let has_succeeded = (operation.run)(&baseline, &mut keys.clone()).context("without a fault")?;
    ensure!(
        has_succeeded,
        "fails without a fault: {}",
        baseline.output()
    );
    let faults = select(operation, &baseline.injector.lock(), options);
    let (queue, results) = (Mutex::new(faults.iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..options.jobs {
            scope.spawn(|| {
                while let Some(fault) = next() {
                    let run = Run::new(Some(&template), Some(fault.clone()));
                    let result = inject(operation, &run, keys.clone());
                    results
                        .lock()
                        .push(result.map_err(|error| format!("{fault}: {error:#}")));
                }
            });
        }
    });
    let results = results.into_inner();
    let injected = results.iter().filter(|it| **it != Ok(false)).count();
    println!(
        "{}: {injected} of {} faults injected",
        operation.name,
        faults.len()
    );
    let mut failures = Vec::from_iter(results.into_iter().filter_map(Result::err));
    failures.sort();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    ensure!(injected > 0 || faults.is_empty(), "no fault was reached");
    Ok(())
}

/// Returns whether the run has reached its fault. The number of calls varies with the timing.
fn inject(operation: &Operation, run: &Run, mut keys: Acknowledged) -> Result<bool> {
    let has_succeeded = (operation.run)(run, &mut keys)?;
    let has_fired = run.injector.lock().fired_at.is_some();
    let may_fail = has_fired && matches!(run.fault, Some(Fault::Error { .. }));
    let output = run.output();
    let last_line = output.lines().last().unwrap_or_default();
    ensure!(
        !run.has_unreported_error(),
        "not reported: {last_line:.300}"
    );
    ensure!(
        has_succeeded || may_fail,
        "the operation fails: {last_line:.400}"
    );
    Ok(has_fired)
}

fn select(operation: &Operation, baseline: &Injector, options: &Options) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (site, &count) in &baseline.calls {
        // A long run of one call is sampled.
        let is_sampled =
            |number: &u64| *number <= 3 || number.is_power_of_two() || *number == count;
        for number in (1..=count).filter(is_sampled) {
            for (&errno, persists) in site
                .errors()
                .iter()
                .flat_map(|it| [(it, false), (it, true)])
            {
                let site = site.clone();
                faults.push(Fault::Error {
                    site,
                    number,
                    errno,
                    persists,
                });
            }
        }
    }
    let features = &baseline.features;
    faults.extend(features.iter().map(|it| Fault::Unsupported([*it].into())));
    faults.shuffle(&mut SmallRng::seed_from_u64(options.seed));
    if !features.is_empty() {
        faults.insert(0, Fault::Unsupported(features.clone()));
    }
    faults.retain(|fault| fault.to_string().contains(&options.only));
    let is_chosen = |(at, fault): &(usize, Fault)| {
        options.all
            || *at <= options.sample
            || REGRESSIONS.contains(&&*format!("{}: {fault}", operation.name))
    };
    Vec::from_iter(
        faults
            .into_iter()
            .enumerate()
            .filter(is_chosen)
            .map(|it| it.1),
    )
}
