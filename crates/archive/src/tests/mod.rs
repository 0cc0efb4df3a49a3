//! A seeded simulation of the archive's life cycle: the real archiver, retention and recovery
//! against a model of clusters.
//!
//! `ARCHIVE_SEEDS=1000` runs more seeds, and `ARCHIVE_SEED=17` one with a trace. Each seed runs
//! with and without encryption. age pads its headers at random, so with encryption, the sizes of
//! files differ between runs.

mod cluster;
mod invariants;
mod keys;
pub(super) mod memory;
mod upstream;
mod world;

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use etcd_base::mutation::{Mutation, set_mutation};

/// Seeds in `make test`.
const SEEDS: u64 = 6;
const YEARS: u64 = 2;
/// Each deliberate bug must show within so many.
const SEEDS_PER_MUTATION_MAX: u64 = 60;

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap())
}

#[test]
fn the_life_cycle_keeps_its_invariants() {
    life_cycle(false);
}

#[test]
fn the_encrypted_life_cycle_keeps_its_invariants() {
    life_cycle(true);
}

#[test]
fn the_life_cycle_of_a_year_keeps_the_retention_and_one_timeline() {
    reach_paths(world::year::run, YEARS, 10);
}

#[test]
fn the_life_cycle_with_upstream_members_keeps_its_invariants() {
    reach_paths(world::upstream::run, SEEDS, 6);
}

/// Runs seeds, which must take this many rare paths between them.
fn reach_paths(
    run: fn(u64, bool) -> BTreeMap<&'static str, u64>,
    default_seeds: u64,
    paths: usize,
) {
    let is_traced = number("ARCHIVE_SEED").is_some();
    let (mut reached, mut failed) = (BTreeMap::new(), Vec::new());
    for seed in seeds(default_seeds) {
        match catch_unwind(|| run(seed, is_traced)) {
            Ok(paths) => paths
                .into_iter()
                .for_each(|(path, count)| *reached.entry(path).or_insert(0) += count),
            Err(_) => failed.push(seed),
        }
    }
    println!("{reached:?}");
    assert!(failed.is_empty(), "replay with ARCHIVE_SEED: {failed:?}");
    reached.retain(|_, count| *count > 0);
    assert!(reached.len() == paths || is_traced, "{reached:?}");
}

#[test]
fn a_year_catches_a_host_that_acts_as_if_it_owned_the_archive() {
    for (mutation, invariant) in [
        (Mutation::PruneByOwnSettings, "deleted"),
        (Mutation::ForkGrowingTimeline, "one history has"),
        (Mutation::ForgetExpiredRecords, "deleted"),
        (Mutation::FillMembersDisk, "member's space"),
    ] {
        set_mutation(Some(mutation));
        let panic = (1..=SEEDS_PER_MUTATION_MAX)
            .find_map(|seed| catch_unwind(|| world::year::run(seed, false)).err())
            .expect(invariant);
        let text = panic.downcast::<String>().unwrap();
        assert!(text.contains(invariant), "{text}");
    }
}

fn seeds(default: u64) -> std::ops::Range<u64> {
    match number("ARCHIVE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ARCHIVE_SEEDS").unwrap_or(default),
    }
}

fn life_cycle(is_encrypted: bool) {
    let seeds = seeds(SEEDS);
    let is_traced = number("ARCHIVE_SEED").is_some();
    let mut totals = invariants::Counts::default();
    let mut failed = Vec::new();
    for seed in seeds {
        match catch_unwind(|| world::run(seed, is_encrypted, is_traced)) {
            Ok(counts) => totals.add(&counts),
            Err(_) => failed.push(seed),
        }
    }
    println!("{totals:?}");
    assert!(failed.is_empty(), "replay with ARCHIVE_SEED: {failed:?}");
    let has_checked =
        totals.restored > 0 && totals.offered > 0 && totals.listed > 0 && totals.healthy > 0;
    let has_checked =
        has_checked && (totals.missing_keys > 0 && totals.rotations > 0) == is_encrypted;
    assert!(
        totals.foreseen * 10 >= totals.rejected * 9 || is_traced,
        "{totals:?}"
    );
    assert!(has_checked || is_traced, "{totals:?}");
}

#[test]
fn a_step_of_all_clocks_and_back_makes_times_uncertain_and_no_conflict() {
    for (seed, offset) in [(0, 7_200_000), (1, 90_000), (2, -90_000)] {
        let counts = world::run_with_clock_steps(seed, offset);
        assert!(counts.restored > 0 && counts.conflicts == 0, "{counts:?}");
    }
}

#[test]
fn times_can_be_restored_again_once_a_clock_is_corrected() {
    for seed in 0..3 {
        let counts = world::run_with_archiver_ahead(seed);
        assert!(counts.restored > 0 && counts.rejected == 0, "{counts:?}");
    }
}

#[test]
fn a_stop_fails_if_files_are_neither_uploaded_nor_queued() {
    assert!(world::stops_without_loss(memory::StoreFault::None));
    assert!(!world::stops_without_loss(memory::StoreFault::Full));
}

#[test]
fn a_restarted_archiver_is_not_ready_before_its_location_has_a_snapshot() {
    assert_eq!(world::readiness_at_a_new_location(), [false, true]);
}

fn is_caught(mutation: Mutation, invariant: &str) {
    set_mutation(Some(mutation));
    let is_encrypted = mutation == Mutation::MissingKeyIsCorruption;
    let caught = (0..SEEDS_PER_MUTATION_MAX).any(|seed| {
        let panic = catch_unwind(|| world::run(seed, is_encrypted, false)).err();
        let text = panic.and_then(|panic| panic.downcast::<String>().ok());
        text.is_some_and(|text| text.contains(invariant))
    });
    assert!(caught, "no seed violates {invariant:?} with {mutation:?}");
}

#[test]
fn it_catches_a_splice() {
    is_caught(Mutation::AssumeContinuity, "never existed");
}

#[test]
fn it_catches_retention_across_timelines() {
    is_caught(Mutation::RetainAcrossTimelines, "retention deleted");
}

#[test]
fn it_catches_a_restore_that_ignores_an_unavailable_file() {
    is_caught(
        Mutation::UnavailableEndsLog,
        "store errors changed the result",
    );
}

#[test]
fn it_catches_a_missing_key_that_is_taken_for_corruption() {
    is_caught(
        Mutation::MissingKeyIsCorruption,
        "a missing key changed the result",
    );
}
