//! Seeded workloads on the store, its database and the watch hub, compared with a model.

mod generator;
mod member;
mod model;
mod read_cost;
mod run;
mod watchers;

use std::collections::BTreeSet;

use etcd_base::types::Revision;
use etcd_core::mvcc::StoreLimits;
use generator::Generator;
use member::Member;
use model::{Model, Op, Span};
use run::{RARE_PATHS, Run, verify_stored};

/// Runs `count` seeds. Every `large_every`th seed has `keys_max` keys; the others draw up to a
/// tenth of that.
fn run_seeds(
    first: u64,
    count: u64,
    large_every: u64,
    keys_max: usize,
    rounds: usize,
    rows_max: usize,
    limits: &'static StoreLimits,
) {
    let mut missed = BTreeSet::from(RARE_PATHS);
    for seed in first..first + count {
        let (mut generator, mut rounds) = (Generator::new(seed, keys_max / 10), rounds);
        if seed.is_multiple_of(large_every) {
            (generator.keys, rounds) = (keys_max, 4);
        }
        println!("seed {seed}: {} keys", generator.keys);
        missed = &missed - &Run::execute(generator, rounds, rows_max, limits);
    }
    // A single seed is the replay of a failure.
    assert!(
        missed.is_empty() || count == 1,
        "never reached {missed:?}: run more seeds"
    );
}

#[test]
fn workloads_match_the_model() {
    run_workloads(StoreLimits::PRODUCTION);
}

#[test]
fn workloads_match_the_model_with_small_limits() {
    run_workloads(StoreLimits::SMALL);
}

/// The quick set, unless `make workloads` asks for long ones.
fn run_workloads(limits: &'static StoreLimits) {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse().expect(name))
    };
    match number("WORKLOAD_SEEDS") {
        Some(count) => run_seeds(
            number("WORKLOAD_FIRST_SEED").unwrap_or(0),
            count,
            101,
            1_000_000,
            12,
            4096,
            limits,
        ),
        None => run_seeds(0, 12, 101, 1500, 6, 256, limits),
    }
}

/// A database of an earlier release may have any older revision of a key, or none, instead of the
/// one at the compact revision.
#[test]
fn a_wrongly_pruned_database_opens_and_a_compaction_repairs_it() {
    let op = |is_put| {
        if is_put {
            Op::Put("k".into(), "v".into())
        } else {
            Op::Delete(Span::all())
        }
    };
    for (compacted, next) in [(true, true), (true, false), (false, true)] {
        for kept in [Some(2), None] {
            let (mut member, mut model) = (Member::new(0, StoreLimits::SMALL), Model::new());
            for is_put in [true, false, true, compacted, next, true] {
                member.write(&[op(is_put)]);
                model.write(&[op(is_put)]);
            }
            let removed = (2..=5).filter(|main| Some(*main) != kept);
            member.pending.removed = removed.map(|main| Revision::new(main, 0)).collect();
            member.compact(5);
            member.mark("finishedCompactRev", 5);
            let mut member = member.restarted();
            member.mvcc.check_invariants();
            let current = member.mvcc.view().get(b"k", 0).unwrap().unwrap();
            assert_eq!(current.encoded(), model.get(b"k", 7).unwrap().record);
            member.compact(6);
            model.compact(6);
            while !member.prune(1) {}
            member.checkpoint();
            verify_stored(&member, &model);
        }
    }
}
