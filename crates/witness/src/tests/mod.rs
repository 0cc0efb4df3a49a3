//! The model check.
//!
//! `make witness-model` uses the larger bounds in `docs/internals/protocol.md`.

mod cluster;
mod fencing_tokens;
mod model;

use stateright::{Checker, HasDiscoveries, Model};

use self::cluster::{A, B, C, COPY, W};
use self::model::{Bounds, Check, Step};
use etcd_base::mutation::Mutation;

const REPLACEMENT: &[u8] = &[A | B | W, A | W, A | C | W];

fn model(configurations: &'static [u8]) -> Check {
    Check {
        configurations,
        plain_voters: 0,
        has_recovery: false,
        has_copy: false,
        bounds: bounds(3, 1, 3),
        mutation: None,
    }
}

fn check(model: Check, quick: Bounds, full: Bounds) {
    let is_full = std::env::var_os("WITNESS_MODEL_FULL").is_some();
    let bounds = if is_full { full } else { quick };
    let model = Check { bounds, ..model };
    let name = format!("{model:?}");
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_dfs().join();
    println!("{name}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

const fn bounds(terms: u8, writes: u8, swaps: u8) -> Bounds {
    Bounds {
        terms,
        writes,
        swaps,
    }
}

#[test]
fn the_rules_hold_for_two_members() {
    check(model(&[A | B | W]), bounds(2, 0, 3), bounds(3, 1, 3));
}

#[test]
fn the_rules_hold_beside_a_member_that_votes_without_holding() {
    let model = Check {
        plain_voters: B,
        ..model(&[A | B | W])
    };
    check(model, bounds(2, 0, 2), bounds(2, 1, 4));
}

#[test]
fn the_rules_hold_during_a_recovery() {
    let model = Check {
        has_recovery: true,
        ..model(&[A | B | W])
    };
    check(model, bounds(2, 0, 2), bounds(2, 1, 3));
}

fn with_copy() -> Check {
    Check {
        has_copy: true,
        ..model(&[A | B | W])
    }
}

#[test]
fn the_rules_hold_beside_an_outdated_copy() {
    check(with_copy(), bounds(2, 0, 1), bounds(2, 1, 1));
}

#[test]
fn the_search_finds_two_leaders_if_a_fenced_copy_counts() {
    let model = Check {
        bounds: bounds(1, 0, 1),
        mutation: Some(Mutation::CountFencedCopy),
        ..with_copy()
    };
    let checker = model.checker().spawn_bfs().join();
    let steps = checker
        .assert_any_discovery("one leader per term")
        .into_actions();
    assert!(steps.contains(&Step::RequestVote(1, COPY)) || steps.contains(&Step::Campaign(COPY)));
}

#[test]
fn the_rules_hold_while_the_witness_is_added() {
    check(model(&[A | B, A | B | W]), bounds(2, 0, 3), bounds(3, 1, 2));
}

#[test]
fn the_rules_hold_while_the_witness_is_removed_for_a_third_member() {
    check(
        model(&[A | B | W, A | B, A | B | C]),
        bounds(2, 0, 1),
        bounds(2, 1, 3),
    );
}

#[test]
fn the_rules_hold_while_a_member_is_replaced() {
    check(model(REPLACEMENT), bounds(2, 0, 1), bounds(2, 1, 4));
}

/// Whether a property holds after these steps, of which those that are not enabled have no effect.
fn holds_after(steps: &[Step], property: &'static str, mutation: Option<Mutation>) -> bool {
    let model = Check {
        plain_voters: A | B,
        has_recovery: true,
        mutation,
        ..model(REPLACEMENT)
    };
    let mut cluster = model.init_states().remove(0);
    for step in steps {
        let mut enabled = Vec::new();
        model.actions(&cluster, &mut enabled);
        if enabled.contains(step) {
            cluster = model.next_state(&cluster, *step).unwrap_or(cluster);
        }
    }
    (model.property(property).condition)(&model, &cluster)
}

/// Each counterexample is within the bounds of the full check, and is replayed because a search
/// takes minutes.
#[test]
fn each_mutation_violates_a_property() {
    use Step::*;
    let elected = [Campaign(0), RequestVote(0, 1)];
    let healthy = &[&elected[..], &[Sync(0), Replicate(0, 1)]].concat()[..];
    let send = |at| vec![AskStore(at, true); 2];
    let swap = |at| [send(at), vec![ContinueSwap(at); 2]].concat();
    let win = |at| [vec![Campaign(at)], swap(at)].concat();
    let commit = |at| vec![Write(at), Sync(at), AcknowledgeForWitness(at)];
    let lost = "no committed entry is lost";
    let cases: [(_, _, &[&[Step]]); 9] = [
        (
            Mutation::EngageBeforeRemoval,
            "a member continues after the other is removed",
            &[
                healthy,
                &[Reconfigure(0, A | W), Replicate(0, 1), Restart(0)],
                &win(1),
                &[Sync(1)],
                &swap(1),
                &[AcknowledgeForWitness(1)],
            ],
        ),
        (
            Mutation::AcknowledgeBeforeSwap,
            "no lease is cut short",
            &[healthy, &send(0), &win(1)],
        ),
        (
            Mutation::AcknowledgeBeforeSwap,
            "no stale read",
            &[healthy, &send(0), &win(1), &[Sync(1)], &swap(1), &commit(1)],
        ),
        (
            Mutation::AcknowledgeUnsynced,
            lost,
            &[
                healthy,
                &[Write(0), Replicate(0, 1)],
                &swap(0),
                &[AcknowledgeForWitness(0), Restart(0)],
                &win(0),
            ],
        ),
        (
            Mutation::AcknowledgeDuringRelease,
            lost,
            &[
                healthy,
                &swap(0),
                &[AskStore(0, false), ContinueSwap(0)],
                &commit(0),
                &win(1),
            ],
        ),
        (
            Mutation::VoteClearsHolder,
            lost,
            &[
                healthy,
                &swap(0),
                &commit(0),
                &win(0),
                &[Campaign(1)],
                &win(1),
            ],
        ),
        (
            Mutation::EngageInEarlierTerm,
            lost,
            &[&elected, &[Replicate(0, 1)], &swap(0), &commit(0), &win(1)],
        ),
        (
            Mutation::ForgetUnknownSwap,
            "writes resume after any single failure",
            &[healthy, &send(0), &[ContinueSwap(0), TimeOut(0, false)]],
        ),
        (
            Mutation::IgnoreRevocation,
            "after a recovery, only the holder continues, until it reads the revocation",
            &[healthy, &swap(0), &[Revoke, ProbeRevoked(0, true)]],
        ),
    ];
    for (mutation, property, steps) in cases {
        assert!(holds_after(&steps.concat(), property, None), "{mutation:?}");
        assert!(
            !holds_after(&steps.concat(), property, Some(mutation)),
            "{mutation:?} does not violate {property:?}"
        );
    }
}
