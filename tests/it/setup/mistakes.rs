//! An operator changes one setting, file, mode or address of a working cluster at random, runs
//! `etcd config check`, and takes the steps of its first fix without thinking.
//!
//! If the check reports no error, the member must start, have its keys, be reachable by its peers,
//! and stop nobody's writes. If it reports nothing at all, clients must reach the member too. A
//! member that works must pass the check. Two rounds of advice must be enough, and must not add a
//! listener without TLS. A fix that needs a person is counted, and the mistake undone.
//!
//! `MISTAKE_SEEDS=0..200` selects the mistakes.

mod changes;
mod cluster;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::network::{Namespace, SUBNET};
use crate::skip::skip;
use changes::{Kind, Mistake};
use cluster::Cluster;

const ROUNDS_MAX: usize = 2;
const KINDS: [Kind; 6] = [
    Kind::Setting,
    Kind::Mode,
    Kind::Setting,
    Kind::File,
    Kind::Setting,
    Kind::Address,
];
/// The beginnings of the conditions that the operator of these clusters knows to be true.
const TRUE_CONDITIONS: [&str; 7] = [
    "if this host has changed from",
    "if other hosts are to connect there",
    "unless the interface of",
    "unless the change is intended",
    "if it is this member's own directory",
    "if its disk is mounted and it holds only this member's data",
    "to serve the second",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Harmless,
    Repaired {
        rounds: usize,
    },
    /// The cluster is healthy, but a warning remains that needs a person.
    Warning,
    /// The fix of an error needs a person.
    Sentence,
}

fn applicable_steps(problem: &Value) -> Option<&Vec<Value>> {
    let is_true = |condition: &str| TRUE_CONDITIONS.iter().any(|it| condition.starts_with(it));
    let steps = problem["steps"].as_array().unwrap();
    let is_applicable = problem["condition"].as_str().is_none_or(is_true)
        && !steps.is_empty()
        && steps.iter().all(|step| step["sentence"].is_null());
    is_applicable.then_some(steps)
}

fn follow_advice(cluster: &Cluster, host: usize, mut skips_check: bool) -> Result<Outcome, String> {
    for rounds in 0..=ROUNDS_MAX {
        let problems = cluster.check(host);
        let is_error = |problem: &Value| problem["level"] == "error";
        let has_error = problems.iter().any(is_error);
        if !has_error {
            cluster.restart(host);
            cluster.await_member(host)?;
            if let Some(error) = cluster.check(host).into_iter().find(is_error) {
                return Err(format!("a member that works fails the check: {error}"));
            }
        } else if std::mem::take(&mut skips_check) {
            // For the status line of a failed start.
            cluster.restart(host);
        }
        let Some(first) = problems.first() else {
            cluster.await_clients(host)?;
            return Ok(match rounds {
                0 => Outcome::Harmless,
                _ => Outcome::Repaired { rounds },
            });
        };
        println!("  {}: {}; {}", first["level"], first["text"], first["fix"]);
        let Some(steps) = applicable_steps(first) else {
            return Ok(if has_error {
                Outcome::Sentence
            } else {
                Outcome::Warning
            });
        };
        if rounds < ROUNDS_MAX {
            steps.iter().try_for_each(|step| cluster.take(host, step))?;
        }
    }
    Err(format!("{ROUNDS_MAX} rounds were not enough"))
}

fn switch() -> Option<Namespace> {
    let switch = Namespace::switch();
    if switch.is_none() {
        skip(
            "the search for mistakes",
            "install iproute2, and allow unprivileged user namespaces",
        );
    }
    switch
}

fn search(set_up: fn(&Namespace) -> Cluster) {
    let Some(switch) = switch() else {
        return;
    };
    let seeds = std::env::var("MISTAKE_SEEDS").unwrap_or("0..12".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let seeds = first.parse::<usize>().unwrap()..end.parse().unwrap();
    let cluster = set_up(&switch);
    let (mut outcomes, mut failures) = (BTreeMap::<_, usize>::new(), Vec::new());
    for seed in seeds.clone() {
        let mut random = StdRng::seed_from_u64(seed as u64);
        let (kind, host) = (KINDS[seed % KINDS.len()], random.random_range(0..3));
        let is_stopped = kind == Kind::Address || kind == Kind::Mode || random.random_ratio(1, 3);
        if is_stopped {
            cluster.hosts[host].systemctl("stop etcd");
        }
        let mistake = Mistake::make(kind, &cluster, host, &mut random);
        println!("seed {seed}, stopped: {is_stopped}: {}", mistake.text);
        let skips_check = !mistake.endangers_data && random.random_ratio(1, 3);
        let result = follow_advice(&cluster, host, skips_check);
        println!("  {result:?}");
        match result {
            Ok(outcome) => *outcomes.entry((kind, outcome)).or_default() += 1,
            Err(reason) => failures.push(format!("seed {seed}, {}: {reason}", mistake.text)),
        }
        if kind == Kind::File && cluster.is_managed {
            cluster.restart_agent(host);
        } else {
            mistake.undo();
        }
        cluster.restart(host);
        cluster.await_member(host).unwrap();
        assert_eq!(cluster.check(host), [Value::Null; 0], "after seed {seed}");
    }
    println!("{outcomes:?}");
    assert!(failures.is_empty(), "{failures:#?}");
    cluster.assert_short_statuses();
    if seeds.len() >= 2 * KINDS.len() {
        let is_repaired = |(_, outcome): &&(_, _)| matches!(outcome, Outcome::Repaired { .. });
        let repaired = Vec::from_iter(outcomes.keys().filter(is_repaired).map(|it| it.0));
        assert!(
            repaired.contains(&Kind::Mode) && repaired.contains(&Kind::Address),
            "{outcomes:?}"
        );
        assert!(outcomes.keys().any(|it| it.1 == Outcome::Sentence));
    }
}

#[test]
fn the_advice_repairs_a_manual_cluster() {
    search(Cluster::manual);
}

#[test]
fn a_stored_client_url_in_plaintext_is_no_reason_to_drop_tls() {
    let Some(switch) = switch() else {
        return;
    };
    let cluster = Cluster::manual(&switch);
    let url = format!("http://{SUBNET}1:2379");
    cluster.hosts[0].assign("ETCD_ADVERTISE_CLIENT_URLS", Some(&url));
    assert_eq!(follow_advice(&cluster, 0, false), Ok(Outcome::Warning));
}

#[test]
fn the_advice_repairs_a_managed_cluster() {
    search(Cluster::managed);
}
