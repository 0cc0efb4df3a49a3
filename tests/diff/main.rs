//! Sends the same calls to this server and to etcd. All responses must be equal in every field except IDs, terms and
//! sizes.
//!
//! `cargo test --test diff -- --etcd PATH [--binary PATH] [--seeds N] [--calls N] [--seed S]`. Without `--etcd`, as in
//! a plain `cargo test`, there is nothing to compare with, and the tests are ignored.
//!
//! All calls are generated from a seed: ranges with every option, puts, deletes, nested transactions, compactions,
//! leases and watchers, including ones that cause errors. At the end of a run, the HashKV of both histories must be
//! equal.

#![allow(unreachable_pub)] // Modules of one test binary.

mod calls;
#[path = "../it/member.rs"]
#[allow(dead_code)]
mod member;
mod watchers;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use libtest_mimic::{Arguments, Trial};

use calls::{Call, Generator};
use member::Member;
use watchers::Watchers;

/// Compares the responses of this server with those of etcd.
#[derive(Parser)]
struct Options {
    /// The etcd to compare with
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// This server
    #[arg(long, default_value = env!("CARGO_BIN_EXE_etcd"))]
    binary: PathBuf,
    /// Run seeds 1 to this one
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Calls for each seed
    #[arg(long, default_value_t = 10_000)]
    calls: u64,
    #[command(flatten)]
    harness: Arguments,
}

fn main() -> ExitCode {
    let mut options = Options::parse();
    options.harness.test_threads.get_or_insert(AT_ONCE);
    let seeds = options.seed.map_or(1..=options.seeds, |seed| seed..=seed);
    let trials = seeds.map(|seed| {
        let (binary, etcd, calls) = (options.binary.clone(), options.etcd.clone(), options.calls);
        let trial = Trial::test(format!("same_responses_{seed}"), move || {
            let etcd = etcd.ok_or("nothing to compare with: pass --etcd PATH")?;
            let ours = Member::start_binary(&binary, &["--log-level=info"]);
            let theirs = Member::start_binary(&etcd, &["--log-level=info"]);
            let runtime = tokio::runtime::Runtime::new()?;
            runtime.block_on(compare(&ours, &theirs, seed, calls))?;
            Ok(())
        });
        trial.with_ignored_flag(options.etcd.is_none())
    });
    libtest_mimic::run(&options.harness, trials.collect()).exit_code()
}

/// Seeds compared at the same time. Most of it is spent waiting for watchers.
const AT_ONCE: usize = 10;
/// Number of calls between comparisons of watch events.
const WATCH_ROUND: u64 = 100;

async fn compare(ours: &Member, theirs: &Member, seed: u64, calls: u64) -> Result<(), String> {
    let mut generator = Generator::new(seed);
    let mut left = calls::Server::connect(&ours.endpoint).await;
    let mut right = calls::Server::connect(&theirs.endpoint).await;
    let mut watchers = Watchers::connect(&ours.endpoint, &theirs.endpoint).await;
    for number in 0..calls {
        let call = generator.next();
        if let Call::Watch(request) = &call {
            watchers.send(request.clone()).await;
            continue;
        }
        // etcd looks up the previous pair of an event when it sends it, and may not find it after a compaction.
        if number % WATCH_ROUND == 0 || matches!(call, Call::Compact(_)) {
            let compared = watchers.compare(generator.revision()).await;
            compared.map_err(|error| format!("before call {number}: {error}"))?;
        }
        let (a, b) = tokio::join!(left.call(&call), right.call(&call));
        if a != b {
            return Err(format!("call {number}: {call:?}\n  ours {a}\n  etcd {b}"));
        }
        generator.learn(&a);
    }
    watchers.compare(generator.revision()).await?;
    let (a, b) = tokio::join!(left.call(&Call::HashKv(0)), right.call(&Call::HashKv(0)));
    if a != b {
        return Err(format!(
            "history differs at the end\n  ours {a}\n  etcd {b}"
        ));
    }
    Ok(())
}
