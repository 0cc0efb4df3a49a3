//! Restores, undoes, undeletes, exports and imports plain keys, beside other writers and with
//! interruptions. The expected result is computed from the model's states alone.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::RngExt;

use super::super::options::WriteOptions;
use super::super::plan::{RestoreAction, RestorePlan, SkipReason, WriteStatus};
use super::super::{import, state, undelete, undo};
use super::cluster::{Keys, Model, for_seeds, keys_at, last_deletion, options, run};
use crate::ctl::{export, key_file};
use crate::past::{Selection, Selector};
use etcd_archive::{Moment, Period, Target};
use etcd_base::pb::KeyValueFields;
use etcd_cli::exit::Failure;

#[derive(Debug)]
enum Goal {
    State(i64),
    Import(i64),
    Undo(i64, i64),
    Undelete(Bytes),
}

fn is_selected(key: &[u8]) -> bool {
    key.starts_with(b"/a/") || key == b"/b1"
}

async fn plan(
    goal: &Goal,
    cluster: &RefCell<Model>,
    options: &WriteOptions,
) -> Result<RestorePlan, Failure> {
    let (source, policy) = (cluster.borrow().source(), &options.policy);
    let mut selectors = Vec::from(["/b1", "/a/1", "/b1"].map(Selector::exact));
    selectors.extend(["/a/x/", "/a/"].map(Selector::prefix));
    let selection = Selection::new(selectors, &policy.registry);
    match goal {
        Goal::State(revision) => {
            let past = source.state(Target::Revision(*revision), &[], "").await?;
            state::plan(&past, past.origin(), cluster, &selection, policy).await
        }
        Goal::Import(revision) => {
            let (past, mut file) = (
                source.state(Target::Revision(*revision), &[], "").await?,
                Vec::new(),
            );
            export::write(&past, &Selector::prefix("/a/"), &mut file).await?;
            import::plan(key_file::parse(&file).unwrap(), cluster, policy).await
        }
        Goal::Undo(first, last) => {
            let [since, until] = [first, last].map(|it| Some(Moment::Revision(*it)));
            undo::plan(
                (&source, None),
                cluster,
                (&selection, None),
                Period { since, until },
                policy,
            )
            .await
        }
        Goal::Undelete(key) => {
            undelete::plan((&source, None), cluster, &last_deletion(key), policy).await
        }
    }
}

fn content(pair: Option<&KeyValueFields>) -> Option<(Bytes, i64)> {
    pair.map(|it| (it.value.clone(), it.lease))
}

/// What each key is to become. `states`: those of all revisions, from 1 on.
fn wanted(goal: &Goal, states: &[Keys], deletes: bool) -> BTreeMap<Bytes, Option<KeyValueFields>> {
    let at = |revision: i64| &states[revision as usize - 1];
    let keys = BTreeSet::from_iter(states.iter().flat_map(|it| it.keys().cloned()));
    let wanted = |key: &Bytes| match goal {
        Goal::State(_) if !is_selected(key) => None,
        Goal::Import(_) if !key.starts_with(b"/a/") => None,
        Goal::State(revision) | Goal::Import(revision) => {
            let pair = at(*revision).get(key);
            (pair.is_some() || deletes).then_some(pair)
        }
        Goal::Undo(first, last) => {
            let (before, left) = (at(first - 1).get(key), at(*last).get(key));
            let is_untouched = states[*last as usize..]
                .iter()
                .all(|it| it.get(key) == left);
            (is_selected(key) && is_untouched && content(before) != content(left)).then_some(before)
        }
        Goal::Undelete(deleted) => {
            let mut steps = states.windows(2).filter(|_| key == deleted);
            let last = steps.rfind(|it| it[0].contains_key(key) && !it[1].contains_key(key));
            last.map(|it| it[0].get(key))
                .filter(|_| !states.last().unwrap().contains_key(key))
        }
    };
    keys.iter()
        .filter_map(|key| Some((key.clone(), wanted(key)?.cloned())))
        .collect()
}

async fn simulate(seed: u64) -> Vec<String> {
    let (mut model, mut options) = (Model::new(seed), options());
    (0..140).for_each(|_| model.change());
    let (revision, random) = (model.mvcc.revision(), &mut model.random);
    let first = random.random_range(revision / 3..revision);
    let goal = match seed % 4 {
        0 => Goal::State(first),
        1 => Goal::Import(first),
        2 => Goal::Undo(first, random.random_range(first..=revision)),
        _ => Goal::Undelete(format!("/a/{}", random.random_range(0..8)).into()),
    };
    options.policy.deletes_newer = matches!(goal, Goal::Undo(..)) || random.random();
    options.policy.detaches = random.random();
    model.operations_max = [1, 3, 128][model.random.random_range(0..3)];
    model.request_bytes_max = [300, 600, 100_000][model.random.random_range(0..3)];
    model.response_bytes_max = 1000;
    model.turbulence = [0.0, 0.1, 0.3][model.random.random_range(0..3)];
    model.transactions_left = model.random.random_range(0..20);
    let (is_alone, cluster) = (model.turbulence == 0.0, RefCell::new(model));
    let kind = format!("{goal:?}").split('(').next().unwrap().to_owned();
    let mut occurred = Vec::new();
    // The first attempt is disturbed, the second finishes the job, and the third has nothing to do.
    for attempt in 0..3 {
        let view = cluster.borrow().mvcc.view();
        let states = Vec::from_iter((1..=view.revision()).map(|it| keys_at(&view, it)));
        let wanted = wanted(&goal, &states, options.policy.deletes_newer);
        let planned = plan(&goal, &cluster, &options).await;
        let (ran, plan) = match planned {
            Ok(mut plan) => (run(&cluster, &mut plan, &options).await, plan),
            Err(failure) => {
                let message = failure.message.unwrap();
                let is_empty = message.contains("nothing to")
                    || message.contains("has no")
                    || message.contains("created again");
                assert!(
                    is_empty || attempt == 0 && message.contains("ends before"),
                    "{message}"
                );
                assert!(
                    !is_empty || !is_alone && attempt == 0 || wanted.values().all(Option::is_none),
                    "{message}"
                );
                break;
            }
        };
        let writes = plan.differences.iter().filter(|it| it.is_write());
        let statuses = Vec::from_iter(writes.map(|it| it.status));
        assert!(!is_alone || !statuses.contains(&WriteStatus::Conflict));
        assert!(ran.result != Some(Ok(())) || statuses.iter().all(|it| *it == WriteStatus::Done));
        assert!(attempt < 2 || ran.written.is_empty(), "{:?}", ran.written);
        occurred.extend(statuses.iter().map(|status| format!("{kind} {status:?}")));
        occurred.extend(
            plan.differences
                .iter()
                .map(|it| format!("{kind} {:?}", it.action)),
        );
        let model = &mut *cluster.borrow_mut();
        let is_exact = attempt > 0 || is_alone && ran.result.is_some();
        (model.turbulence, model.transactions_left) = (0.0, usize::MAX);
        if !is_exact {
            continue;
        }
        let mut expected = states.last().unwrap().clone();
        for (key, pair) in wanted {
            let shown = plan.find(&key);
            let Some(mut pair) = pair else {
                expected.remove(&key);
                continue;
            };
            if pair.lease != 0 && !model.leases.contains(&pair.lease) {
                pair.lease = 0;
                if !options.policy.detaches {
                    assert_eq!(
                        shown.unwrap().action,
                        RestoreAction::Skip(SkipReason::LeaseGone)
                    );
                    assert!(matches!(ran.result, Some(Err(_))));
                    continue;
                }
            }
            if shown.is_some_and(|it| it.status == WriteStatus::TooLarge) {
                assert!(pair.value.len() > model.request_bytes_max);
            } else {
                expected.insert(key, pair);
            }
        }
        let contents = |keys: Keys| {
            Vec::from_iter(keys.into_iter().map(|(key, it)| (key, it.value, it.lease)))
        };
        assert_eq!(
            contents(model.keys()),
            contents(expected),
            "{goal:?}\n{}",
            ran.shown
        );
    }
    occurred
}

#[test]
fn a_command_overwrites_only_what_it_showed_and_converges_when_repeated() {
    let occurred = for_seeds(400, simulate);
    let statuses = [
        "Pending",
        "Done",
        "Conflict",
        "TooLarge",
        "Create",
        "Update",
        "Delete",
        "Skip(LeaseGone)",
    ];
    let common = ["State", "Import", "Undo"].map(|kind| statuses.map(|it| format!("{kind} {it}")));
    let others = [
        "LeaseExpired",
        "State Keep",
        "Undo Skip(ChangedSince)",
        "Undelete Create",
        "Undelete Skip(LeaseGone)",
    ];
    for expected in common
        .as_flattened()
        .iter()
        .map(String::as_str)
        .chain(others)
    {
        assert!(
            occurred.iter().any(|it| it.ends_with(expected)),
            "{expected} never occurred"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_needs_the_whole_period() {
    let mut model = Model::new(0);
    (0..6).for_each(|value| model.put("/a/1", value.to_string(), 0));
    model.mvcc.compact(4).unwrap();
    let (cluster, options) = (RefCell::new(model), options());
    for (first, last, is_covered) in [(4, 7, false), (5, 8, false), (5, 7, true)] {
        let planned = plan(&Goal::Undo(first, last), &cluster, &options).await;
        let message = planned.err().and_then(|failure| failure.message);
        assert_eq!(message.is_none(), is_covered);
        assert!(message.is_none_or(|it| it.contains("it has revisions 5 to 7")));
    }
}
