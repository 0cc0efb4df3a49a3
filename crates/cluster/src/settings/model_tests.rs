//! Seeded commands that run at once, fail, and are interrupted, on hosts that learn of them late.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::journal::Written;
use etcd_pki::{ChangeStage, SettingChanges, Variables};

const NAMES: [&str; 3] = ["A", "B", "C"];
const HOSTS: usize = 4;

#[derive(Clone, Default)]
struct Host {
    changes: SettingChanges,
    written: Written,
    file: Variables,
}

impl Host {
    /// Stops after `steps` of the three writes, as in a crash.
    fn apply(&mut self, trial: Option<&str>, steps: usize) {
        let lines = self.written.lacks(&self.changes, trial, &self.file);
        if steps >= 1 {
            self.written.record(&lines, true);
        }
        if steps >= 2 {
            let values = lines
                .iter()
                .map(|(name, it)| (name.clone(), it.value.clone()));
            self.file.extend(values);
        }
        if steps >= 3 {
            self.written.record(&lines, false);
        }
    }
}

struct Command {
    id: String,
    origin: usize,
    values: Variables,
    /// The hosts that it has yet to ask.
    pending: Vec<usize>,
}

fn exchange(hosts: &mut [Host], one: usize, other: usize) {
    for (from, to) in [(one, other), (other, one)] {
        let changes = hosts[from].changes.clone();
        hosts[to].changes.merge(changes);
    }
}

/// Runs up to three commands to their ends, and returns those that were committed.
fn round(
    hosts: &mut [Host],
    random: &mut StdRng,
    serial: &mut usize,
    reached: &mut BTreeSet<&'static str>,
) -> BTreeMap<String, Variables> {
    let (mut unstarted, mut running) = (random.random_range(1..4), Vec::new());
    let (mut committed, mut allowed) = (BTreeMap::new(), vec![BTreeSet::new(); HOSTS]);
    for (host, allowed) in hosts.iter().zip(&mut allowed) {
        allowed.extend(host.file.values().cloned());
    }
    while unstarted > 0 || !running.is_empty() {
        let (host, other) = (random.random_range(0..HOSTS), random.random_range(0..HOSTS));
        match random.random_range(0..6) {
            0 if unstarted > 0 => {
                (unstarted, *serial) = (unstarted - 1, *serial + 1);
                let names = NAMES.sample(random, 2);
                let values =
                    Variables::from_iter(names.map(|it| ((*it).into(), format!("set {serial}"))));
                running.push(Command {
                    id: hosts[host].changes.add(values.clone(), ChangeStage::Trial),
                    origin: host,
                    values,
                    pending: (0..HOSTS).filter(|_| random.random_bool(0.8)).collect(),
                });
                reached.extend((running.len() > 1).then_some("concurrent commands"));
            }
            1 => exchange(hosts, host, other),
            2 => hosts[host].apply(None, random.random_range(0..5)),
            _ if !running.is_empty() => {
                let at = random.random_range(0..running.len());
                let command: &mut Command = &mut running[at];
                let mut stage = ChangeStage::Committed;
                if let Some(host) = command.pending.pop() {
                    exchange(hosts, command.origin, host);
                    allowed[host].extend(command.values.values().cloned());
                    let steps = random.random_range(0..20);
                    hosts[host].apply(Some(&command.id), steps);
                    if steps >= 3 {
                        continue;
                    }
                    reached.extend((steps == 2).then_some("a crash after the file was written"));
                    stage = ChangeStage::RolledBack(String::new());
                }
                let command = running.remove(at);
                hosts[command.origin]
                    .changes
                    .advance(&command.id, stage.clone());
                if stage == ChangeStage::Committed {
                    allowed
                        .iter_mut()
                        .for_each(|it| it.extend(command.values.values().cloned()));
                    committed.insert(command.id, command.values);
                }
            }
            _ => {}
        }
        for (host, allowed) in hosts.iter().zip(&allowed) {
            let is_allowed = host.file.values().all(|it| allowed.contains(it));
            assert!(
                is_allowed,
                "a host takes part in a trial unasked: {:?}",
                host.file
            );
        }
    }
    committed
}

#[test]
fn hosts_end_with_the_newest_committed_value_or_else_their_own() {
    let mut reached = BTreeSet::new();
    for seed in 0..300 {
        let (random, mut serial) = (&mut StdRng::seed_from_u64(seed), 0);
        let file = Variables::from(NAMES.map(|it| (it.into(), String::new())));
        let mut hosts = vec![
            Host {
                file,
                ..Host::default()
            };
            HOSTS
        ];
        for number in 0..8 {
            let name = (*NAMES.choose(random).unwrap()).to_owned();
            hosts[random.random_range(0..HOSTS)]
                .file
                .insert(name, format!("edit {number}"));
            let mut expected = Vec::from_iter(hosts.iter().map(|it| it.file.clone()));
            let committed = round(&mut hosts, random, &mut serial, &mut reached);
            reached.extend(committed.is_empty().then_some("only rollbacks"));
            for file in &mut expected {
                file.extend(
                    committed
                        .values()
                        .flatten()
                        .map(|(a, b)| (a.clone(), b.clone())),
                );
            }
            (0..2 * HOSTS).for_each(|host| exchange(&mut hosts, 0, host % HOSTS));
            for (host, expected) in hosts.iter_mut().zip(expected) {
                host.apply(None, 3);
                assert_eq!(host.file, expected, "seed {seed}, round {number}");
                assert!(
                    host.written
                        .lacks(&host.changes, None, &host.file)
                        .is_empty()
                );
            }
        }
    }
    assert_eq!(reached.len(), 3, "{reached:?}");
}

#[test]
fn a_host_whose_etc_was_restored_waits_for_the_changes_that_it_has_written() {
    let values = |value: &str| Variables::from([("A".into(), value.into())]);
    let mut host = Host {
        file: values(""),
        ..Host::default()
    };
    host.changes.add(values("old"), ChangeStage::Committed);
    let restored = host.changes.clone();
    host.changes.add(values("new"), ChangeStage::Committed);
    host.apply(None, 3);
    host.changes = restored;
    host.apply(None, 3);
    assert_eq!(host.file, values("new"));
    let id = host.changes.add(values("newest"), ChangeStage::Trial);
    host.apply(Some(&id), 3);
    assert_eq!(host.file, values("newest"));
}

#[test]
fn a_forged_id_cannot_pin_a_value() {
    let forged = r#"{"z": {"values": {"A": "forged"}, "stage": "committed"}}"#;
    let mut changes = SettingChanges::default();
    changes.merge(serde_json::from_str(forged).unwrap());
    changes.add([("A".into(), "set".into())].into(), ChangeStage::Committed);
    assert_eq!(changes.committed()["A"], "set");
}
