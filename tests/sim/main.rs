//! Simulation: a whole cluster on virtual time, network and disks, driven by one seed.
//!
//! ```text
//! cargo test --test sim                          the smoke set: seeds, one twice, and mutations
//! cargo test --test sim -- --list                the names in the smoke set, for use as filters
//! cargo test --test sim -- 4711                  one seed, with its trace
//! cargo test --test sim -- --seeds 1000          seeds 1 to 1000
//! cargo test --test sim -- --seeds 201-400       these seeds
//! cargo test --test sim -- --mutation            every mutation must be found
//! cargo test --test sim -- --mutation SkipFsync 3    one mutation with one seed, with its trace
//! cargo test --test sim -- --away                a follower that was away is served from the log files
//! cargo test --test sim -- --stops 3             leaders that stop under load, with the trace of this seed
//! cargo test --test sim -- --failovers 100       leaders that stop, crash or go silent under load, with seeds 1 to 100
//! cargo test --test sim -- --witness --seeds 1000    a witness; also with a seed or --mutation
//! ```
//!
//! A member is the server's own pipeline on a simulated disk (`member.rs`). The world schedules the
//! steps of its threads.
//!
//! A run has three phases. First everything may fail: messages are lost, repeated, delayed and
//! reordered, links break in one direction, disks stall and tear what was not synced, members
//! crash, freeze, join, leave and lag. Then one quorum heals, and must serve although the faults of
//! the others are permanent (`world/liveness.rs`). At last the whole world heals, and the cluster
//! must agree and serve within a time limit. The checks in `checks/` watch throughout.
//!
//! In every fourth run, a minority of the disks also lose data and fill up (`world/corruption.rs`).
//! In every sixteenth, all disks are small (`world/space.rs`).
//!
//! Which kinds of failure a run has, and how often, is drawn from its seed too: a run with all of
//! them at once rarely gets far enough to break anything interesting.

mod checks;
mod client;
mod member;
mod mutations;
mod net;
mod random;
mod request;
mod swarm;
mod trace;
mod volume;
mod world;

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::{LazyLock, Mutex};

use clap::Parser;
use etcd_base::mutation::{Mutation, set_mutation};
use libtest_mimic::{Arguments, Failed, Trial};
use mutations::{expectation, mutations};
use world::{Summary, World};

/// Seeds of the smoke set.
const SMOKE_SEEDS: u64 = 40;
/// Rare paths that the smoke set must reach, each with the seed at which its search starts.
const PATHS: &[(&str, u64)] = &[
    ("torn_large_record", 206),
    ("retired_segment", 1151),
    ("compaction_on_full_disk", 154),
    ("deletion_on_full_disk", 42),
    ("revocation_on_full_disk", 506),
    ("shortened_wal", 58),
    ("stop_for_space", 154),
    ("wait_after_no_space", 186),
    ("writes_on_full_disk", 26),
    ("backpressure", 1),
    ("compaction_with_lost_records", 747),
    ("header_of_earlier_file", 795),
    ("unreadable_at_start", 119),
    ("unreadable_block_rewritten", 87),
    ("unreadable_segment_found", 239),
    ("member_change_during_stop", 5),
    ("member_change_after_snapshot", 1437),
    ("blocked_apply", 1),
    ("defragmentation", 7),
    ("orderly_stop", 1),
    ("service_beside_outsiders", 3),
    ("disputed_by_stranger", 179),
    ("stranger_stops", 28),
];
/// Seeds of leaders that crash or go silent.
const FAILOVER_SEEDS: u64 = 2;
/// Leaders that stop, and that fail, in a run of `--failovers`. The smoke set has one of each kind.
const HAND_OVERS: u64 = 6;
const FAILOVERS: u64 = 8;
/// Seeds of two members and a witness, with random faults and with single failures.
const WITNESS_SEEDS: u64 = 12;
const PAIR_SEEDS: u64 = 2;
/// Number of seeds that a search for a mutation or a path may take.
const SEARCH_SEEDS_MAX: u64 = 500;

/// The sum over all seeds that passed: shows what the runs covered.
static TOTAL: LazyLock<Mutex<Summary>> = LazyLock::new(Mutex::default);

thread_local! {
    /// Set during the search for a mutation, whose panics are not worth printing.
    static EXPECTS_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// Simulates clusters. A filter that is a number replays that seed with its trace.
#[derive(Parser)]
struct Options {
    /// Run seeds 1 to N, or FIRST-LAST
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<RangeInclusive<u64>>,
    /// Run the scenarios of leaders that stop, crash or go silent, with seeds 1 to N, or FIRST-LAST
    #[arg(long, value_parser = parse_seeds, value_name = "SEEDS")]
    failovers: Option<RangeInclusive<u64>>,
    /// Search for every mutation, or for this one
    #[arg(long, value_name = "MUTATION", value_parser = parse_mutation)]
    mutation: Option<Option<Mutation>>,
    /// Simulate two members and a witness
    #[arg(long)]
    witness: bool,
    /// Run the scenario of a partitioned follower
    #[arg(long)]
    away: bool,
    /// Run the scenario of leaders that stop, with its trace
    #[arg(long, value_name = "SEED")]
    stops: Option<u64>,
    #[command(flatten)]
    harness: Arguments,
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, std::num::ParseIntError> {
    let (first, last) = text.split_once('-').unwrap_or(("1", text));
    Ok(first.parse()?..=last.parse()?)
}

fn parse_mutation(name: &str) -> Result<Mutation, String> {
    let mutation = mutations().find(|mutation| format!("{mutation:?}") == name);
    mutation.ok_or_else(|| format!("expected one of {:?}", Vec::from_iter(mutations())))
}

fn main() -> ExitCode {
    let mut options = Options::parse();
    let filter = options.harness.filter.as_deref();
    let replayed = filter.and_then(|filter| filter.parse::<u64>().ok());
    let trials: Vec<Trial> = if let Some(seed) = replayed {
        options.harness.filter = None;
        vec![replay(seed, options.mutation.flatten(), options.witness)]
    } else if let Some(seeds) = options.failovers.clone().filter(|_| options.witness) {
        seeds.flat_map(pair_scenarios).collect()
    } else if let Some(seeds) = options.failovers {
        seeds
            .flat_map(|seed| [failovers(seed, FAILOVERS), stops(seed, HAND_OVERS, false)])
            .collect()
    } else if let Some(seeds) = options.seeds {
        seeds
            .map(|seed| random_failures(seed, options.witness))
            .collect()
    } else if let Some(mutation) = options.mutation {
        let selected = match mutation {
            Some(mutation) => vec![mutation],
            None if options.witness => Mutation::OF_WITNESS.to_vec(),
            None => mutations().collect(),
        };
        selected.into_iter().map(mutation_trial).collect()
    } else if let Some(seed) = options.stops {
        vec![stops(seed, HAND_OVERS, true)]
    } else if options.away {
        vec![away()]
    } else {
        // The longest first, so that all threads finish at about the same time.
        mutations()
            .map(mutation_trial)
            .chain([away(), twice(7), every_copy_corrupt()])
            .chain([stops(1, 1, false)])
            .chain((1..=FAILOVER_SEEDS).map(|seed| failovers(seed, 2)))
            .chain((1..=SMOKE_SEEDS).map(|seed| random_failures(seed, false)))
            .chain((1..=WITNESS_SEEDS).map(|seed| random_failures(seed, true)))
            .chain((1..=PAIR_SEEDS).flat_map(pair_scenarios))
            .chain(PATHS.iter().copied().map(reaches))
            .collect()
    };
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !EXPECTS_PANIC.get() {
            print_panic(panic);
        }
    }));
    let conclusion = libtest_mimic::run(&options.harness, trials);
    let total = TOTAL.lock().expect("total");
    if total.events > 0 {
        eprintln!("sim: {total:?}");
    }
    conclusion.exit_code()
}

/// One run of the scenario for a mutation, with or without that mutation. A panic counts as a
/// violation.
fn run(
    seed: u64,
    (scenario, mutation): (Option<Mutation>, Option<Mutation>),
    has_witness: bool,
    is_verbose: bool,
) -> Result<Summary, String> {
    set_mutation(mutation);
    EXPECTS_PANIC.set(mutation.is_some() && !is_verbose);
    let run = AssertUnwindSafe(|| {
        if scenario == Some(Mutation::VoteClearsHolder) {
            // Random faults produce its sequence in fewer than one run in 500.
            World::pair_holder_restarts(seed).map(|()| Summary::default())
        } else if has_witness {
            World::with_witness(seed, scenario, is_verbose)
        } else {
            World::new(seed, scenario, is_verbose).run()
        }
    });
    let outcome = catch_unwind(run);
    // The next trial reuses this thread.
    set_mutation(None);
    EXPECTS_PANIC.set(false);
    outcome.unwrap_or_else(|panic| Err(format!("panic: {:?}", panic.downcast_ref::<String>())))
}

fn random_failures(seed: u64, has_witness: bool) -> Trial {
    let (name, flag) = if has_witness {
        ("witness", "--witness ")
    } else {
        ("seed", "")
    };
    Trial::test(format!("{name}_{seed}"), move || {
        let summary = run(seed, (None, None), has_witness, false).map_err(|violation| {
            format!("{violation}\n    replay: cargo test --test sim -- {flag}{seed}")
        })?;
        TOTAL.lock().expect("total").add(&summary);
        Ok(())
    })
}

fn replay(seed: u64, mutation: Option<Mutation>, has_witness: bool) -> Trial {
    Trial::test(format!("seed_{seed}"), move || {
        println!(
            "seed {seed}: {:?}",
            run(seed, (mutation, mutation), has_witness, true)?
        );
        Ok(())
    })
}

fn twice(seed: u64) -> Trial {
    Trial::test("same_seed_same_trace", move || {
        let trace = || run(seed, (None, None), false, false).map(|summary| summary.trace);
        assert_eq!(trace()?, trace()?, "seed {seed}");
        Ok(())
    })
}

fn away() -> Trial {
    Trial::test("follower_was_away", || {
        World::follower_was_away().map_err(Failed::from)
    })
}

fn every_copy_corrupt() -> Trial {
    Trial::test("every_copy_corrupt", || {
        World::every_copy_corrupt().map_err(Failed::from)
    })
}

fn stops(seed: u64, rounds: u64, is_verbose: bool) -> Trial {
    Trial::test(format!("leaders_stop_{seed}"), move || {
        World::leaders_stop(seed, rounds, is_verbose).map_err(Failed::from)
    })
}

fn failovers(seed: u64, rounds: u64) -> Trial {
    Trial::test(format!("leaders_fail_{seed}"), move || {
        World::leaders_fail(seed, rounds, [5, 3][seed as usize % 2]).map_err(Failed::from)
    })
}

fn pair_scenarios(seed: u64) -> [Trial; 6] {
    let trial = |name, scenario: fn(u64) -> Result<(), String>| {
        Trial::test(format!("pair_{name}_{seed}"), move || {
            scenario(seed).map_err(Failed::from)
        })
    };
    [
        trial("fails", World::pair_fails),
        trial("has_slow_store", World::pair_has_slow_store),
        trial("has_slow_link", World::pair_has_slow_link),
        trial("stops", World::pair_stops),
        trial("holder_restarts", World::pair_holder_restarts),
        trial("is_revoked", World::pair_is_revoked),
    ]
}

/// A seed reaches this path, and it passes like those before it.
fn reaches((path, first): (&'static str, u64)) -> Trial {
    Trial::test(format!("reaches_{path}"), move || {
        // Every sixteenth seed has the same kind of disks.
        for seed in (0..SEARCH_SEEDS_MAX).map(|step| first + 16 * step) {
            let summary =
                run(seed, (None, None), false, false).map_err(|it| format!("seed {seed}: {it}"))?;
            if summary.paths.contains_key(path) {
                println!("sim: {path}: seed {seed}");
                return Ok(());
            }
        }
        Err("not reached".into())
    })
}

/// The expected checker finds a mutation, and the same run passes without it. A release build
/// has no mutations.
fn mutation_trial(mutation: Mutation) -> Trial {
    let trial = Trial::test(format!("mutation_{mutation:?}"), move || {
        let (checker, first) = expectation(mutation);
        let run = |seed, active| {
            run(
                seed,
                (Some(mutation), active),
                Mutation::OF_WITNESS.contains(&mutation),
                false,
            )
        };
        for seed in first..first + SEARCH_SEEDS_MAX {
            let Err(violation) = run(seed, Some(mutation)) else {
                continue;
            };
            println!("sim: mutation {mutation:?}: seed {seed}: {violation:.200}");
            if violation.contains(checker) {
                run(seed, None)
                    .map_err(|it| format!("seed {seed} also fails without the mutation: {it}"))?;
                return Ok(());
            }
        }
        Err(format!("no seed reports {checker:?}").into())
    });
    trial.with_ignored_flag(!cfg!(debug_assertions))
}
