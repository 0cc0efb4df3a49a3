//! Deletes and restores generated objects under a model of Kubernetes: controller managers that
//! elect a leader, a garbage collector that remembers deleted owners, and an operator that creates
//! what it misses.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::super::options::WriteOptions;
use super::super::plan::RestorePlan;
use super::super::{import, state, undelete, undo};
use super::cluster::{Model, for_seeds, last_deletion, options, run};
use super::objects::{DEFINITION, message, protobuf};
use crate::ctl::{export, key_file};
use crate::past::{Selection, Selector};
use etcd_archive::{Moment, Period, Target};
use etcd_base::pb::EncodedField;
use etcd_cli::exit::Failure;

const LEASE: &str = "/registry/leases/kube-system/kube-controller-manager";
const TICK: Duration = Duration::from_millis(100);
/// The numbers of the namespace and the definition.
const NAMESPACE: usize = 0;
const WIDGETS: usize = 1;

struct Object {
    key: Bytes,
    owner: Option<usize>,
    has_finalizer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Original,
    Terminating,
    Replacement,
}

struct World {
    objects: Vec<Object>,
    /// When the leader last renewed the Lease; `None`: there is none.
    renewed: Option<Instant>,
    /// The Lease's revision, and since when the candidates have seen it.
    observed: (i64, Instant),
    /// The owners that the garbage collector has found missing.
    absent: BTreeSet<usize>,
    /// The probability that the controllers act on an object in a tick.
    speed: f64,
    has_operator: bool,
    ticks: u64,
}

fn field(mut message: &[u8], number: u32) -> &[u8] {
    let mut fields = std::iter::from_fn(|| EncodedField::take(&mut message));
    fields
        .find(|it| it.number == number)
        .map_or(&[], |it| it.bytes)
}

impl World {
    fn new(model: &mut Model) -> Self {
        let mut paths = vec![
            ("namespaces/a".to_owned(), None),
            (DEFINITION.to_owned(), None),
        ];
        paths.push(("clusterrolebindings/b".to_owned(), Some(NAMESPACE)));
        paths.push(("configmaps/other/b".to_owned(), Some(2)));
        paths.push(("configmaps/other/unrelated".to_owned(), None));
        for number in paths.len()..model.random.random_range(8..24) {
            let resource = [
                "example.org/widgets",
                "statefulsets",
                "persistentvolumeclaims",
            ][number % 3];
            let owner = model.random.random_range(3..number);
            paths.push((
                format!("{resource}/a/{number}"),
                (owner > 4).then_some(owner),
            ));
        }
        let objects = paths
            .into_iter()
            .enumerate()
            .map(|(number, (path, owner))| Object {
                key: format!("/registry/{path}").into(),
                owner,
                has_finalizer: number <= WIDGETS || model.random.random_bool(0.3),
            });
        let world = Self {
            objects: objects.collect(),
            renewed: Some(Instant::now()),
            observed: (0, Instant::now()),
            absent: BTreeSet::new(),
            speed: 1.0,
            has_operator: false,
            ticks: 0,
        };
        world.lead(model);
        (0..world.objects.len()).for_each(|number| world.put(model, number, State::Original));
        world
    }

    fn value(&self, number: usize, state: State) -> Vec<u8> {
        let uid = format!(
            "{number}{}",
            if state == State::Replacement { "'" } else { "" }
        );
        let owner = self.objects[number].owner.map(|it| it.to_string());
        let is_terminating = state == State::Terminating;
        if self.is_widget(number) {
            let owners = Vec::from_iter(owner.map(|uid| json!({"apiVersion": "v1", "uid": uid})));
            let deleted = is_terminating.then_some("now");
            let metadata =
                json!({"uid": uid, "ownerReferences": owners, "deletionTimestamp": deleted});
            return json!({"metadata": metadata}).to_string().into();
        }
        let mut metadata = message(&[(5, uid.as_bytes())]);
        metadata.extend(
            owner
                .iter()
                .flat_map(|uid| message(&[(13, &message(&[(4, uid.as_bytes())]))])),
        );
        if is_terminating {
            metadata.extend(message(&[(9, b"")]));
        }
        protobuf(&metadata, b"")
    }

    fn is_widget(&self, number: usize) -> bool {
        self.objects[number]
            .key
            .starts_with(b"/registry/example.org/")
    }

    fn is_in(&self, number: usize, container: usize) -> bool {
        match container {
            NAMESPACE => number > 4,
            WIDGETS => self.is_widget(number),
            _ => false,
        }
    }

    fn put(&self, model: &mut Model, number: usize, state: State) {
        model.put(
            self.objects[number].key.clone(),
            self.value(number, state),
            0,
        );
    }

    fn states(&self, model: &Model) -> Vec<Option<State>> {
        let keys = model.keys();
        let state = |(number, object): (usize, &Object)| {
            let (value, mut states) = (
                &keys.get(&object.key)?.value,
                [State::Original, State::Terminating].into_iter(),
            );
            Some(
                states
                    .find(|it| self.value(number, *it) == *value)
                    .unwrap_or(State::Replacement),
            )
        };
        self.objects.iter().enumerate().map(state).collect()
    }

    fn delete(&self, model: &mut Model, number: usize) {
        if self.objects[number].has_finalizer {
            self.put(model, number, State::Terminating);
        } else {
            model.delete([self.objects[number].key.clone()]);
        }
    }

    fn lead(&self, model: &mut Model) {
        model.put(LEASE, protobuf(b"", &message(&[(1, b"manager")])), 0);
    }

    /// As client-go does it, with the default durations.
    fn elect(&mut self, model: &mut Model) {
        let lease = model
            .mvcc
            .view()
            .get(LEASE.as_bytes(), 0)
            .unwrap()
            .unwrap()
            .into_fields();
        if lease.mod_revision != self.observed.0 {
            self.observed = (lease.mod_revision, Instant::now());
        }
        let holder = field(field(field(&lease.value[4..], 2), 2), 1);
        let is_free = holder.is_empty() || self.observed.1.elapsed() > Duration::from_secs(15);
        if is_free || holder == b"manager" {
            self.lead(model);
            self.renewed = Some(Instant::now());
        } else if self
            .renewed
            .is_some_and(|it| it.elapsed() >= Duration::from_secs(12))
        {
            (self.renewed, self.speed) = (None, 1.0);
            self.absent.clear();
        }
    }

    fn tick(&mut self, model: &mut Model) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(20) {
            self.elect(model);
        }
        let states = self.states(model);
        for (number, state) in states.iter().enumerate() {
            let owner = self.objects[number].owner;
            let ends = |container: usize| {
                self.is_in(number, container) && states[container] == Some(State::Terminating)
            };
            let is_ending = ends(NAMESPACE) || ends(WIDGETS);
            let is_admitted = !is_ending && states[NAMESPACE].is_some();
            let is_watched =
                |owner: usize| self.is_widget(owner) && states[owner] == Some(State::Original);
            if self.has_operator
                && state.is_none()
                && is_admitted
                && states[WIDGETS].is_some()
                && owner.is_some_and(is_watched)
            {
                self.put(model, number, State::Replacement);
            }
            if self.renewed.is_none() || state.is_none() || !model.random.random_bool(self.speed) {
                continue;
            }
            self.absent.extend(owner.filter(|it| states[*it].is_none()));
            if *state == Some(State::Terminating) {
                if !(0..states.len()).any(|it| states[it].is_some() && self.is_in(it, number)) {
                    model.delete([self.objects[number].key.clone()]);
                }
            } else if is_ending || owner.is_some_and(|it| self.absent.contains(&it)) {
                self.delete(model, number);
            }
        }
    }
}

/// `period`: the revisions before and after the deletion.
async fn plan(
    way: &str,
    cluster: &RefCell<Model>,
    (key, (before, after)): (&Bytes, (i64, i64)),
    options: &WriteOptions,
) -> Result<RestorePlan, Failure> {
    let (source, policy) = (cluster.borrow().source(), &options.policy);
    let selection = Selection::new(vec![Selector::prefix("/registry/")], &policy.registry);
    let past = source.state(Target::Revision(before), &[], "").await?;
    let [since, until] = [before + 1, after].map(|it| Some(Moment::Revision(it)));
    let period = Period { since, until };
    match way {
        "undelete" => undelete::plan((&source, None), cluster, &last_deletion(key), policy).await,
        "prefix" => state::plan(&past, past.origin(), cluster, &selection, policy).await,
        "namespace" => state::plan_namespace(&past, past.origin(), cluster, "a", policy).await,
        "undo" => undo::plan((&source, None), cluster, (&selection, None), period, policy).await,
        "undo namespace" => {
            undo::plan(
                (&source, None),
                cluster,
                (&selection, Some("a")),
                period,
                policy,
            )
            .await
        }
        _ => {
            let mut file = Vec::new();
            export::write(&past, &selection.selectors[0], &mut file).await?;
            import::plan(key_file::parse(&file).unwrap(), cluster, policy).await
        }
    }
}

async fn simulate(seed: u64) -> Vec<String> {
    let (mut model, mut options) = (Model::new(seed), options());
    let mut world = World::new(&mut model);
    let way = [
        "undelete",
        "prefix",
        "namespace",
        "undo",
        "undo namespace",
        "import",
    ][seed as usize % 6];
    let victim = match model.random.random_range(0..4) {
        _ if way.contains("namespace") => NAMESPACE,
        container @ (NAMESPACE | WIDGETS) => container,
        _ => model.random.random_range(5..world.objects.len()),
    };
    options.policy.deletes_newer = way.starts_with("undo");
    // A script may always pass it.
    options.are_controllers_stopped = seed.is_multiple_of(5);
    // The restore may begin while the garbage collector is still at work.
    let is_early = !way.starts_with("undo") && model.random.random_bool(0.4);
    world.speed = if is_early { 0.01 } else { 1.0 };
    let before = model.mvcc.revision();
    world.delete(&mut model, victim);
    let key = world.objects[victim].key.clone();
    let (cluster, world) = (RefCell::new(model), RefCell::new(world));
    let kubernetes = async {
        loop {
            sleep(TICK).await;
            world.borrow_mut().tick(&mut cluster.borrow_mut());
        }
    };
    let operator = async {
        let mut occurred = vec![way.to_owned()];
        sleep(Duration::from_secs(5)).await;
        let after = cluster.borrow().mvcc.revision();
        let may_die =
            !options.are_controllers_stopped && cluster.borrow_mut().random.random_bool(0.4);
        if may_die {
            let left = cluster.borrow_mut().random.random_range(0..16);
            cluster.borrow_mut().transactions_left = left;
        }
        // It would rightly replace what the collector deletes below a living owner.
        world.borrow_mut().has_operator = !is_early
            && !may_die
            && (victim <= WIDGETS || world.borrow().objects[victim].owner.is_none());
        loop {
            let mut plan = plan(way, &cluster, (&key, (before, after)), &options)
                .await
                .unwrap();
            let ran = run(&cluster, &mut plan, &options).await;
            let position = BTreeMap::from_iter(ran.written.iter().zip(0..));
            for (number, object) in world.borrow().objects.iter().enumerate() {
                let world = world.borrow();
                let containers = [NAMESPACE, WIDGETS]
                    .into_iter()
                    .filter(|it| world.is_in(number, *it));
                for later in containers.chain(object.owner) {
                    let both = position
                        .get(&object.key)
                        .zip(position.get(&world.objects[later].key));
                    assert!(
                        both.is_none_or(|(own, later)| own < later),
                        "{:?}",
                        ran.written
                    );
                }
            }
            occurred.extend((ran.prompts > 1).then(|| "asked again".to_owned()));
            let Some(result) = ran.result else {
                occurred.push(format!("died after {} writes", ran.written.len().min(1)));
                cluster.borrow_mut().transactions_left = usize::MAX;
                let pause = cluster.borrow_mut().random.random_range(0..30);
                sleep(Duration::from_secs(pause)).await;
                continue;
            };
            assert_eq!(result, Ok(()), "{}", ran.shown);
            sleep(Duration::from_secs(20)).await;
            let states = world.borrow().states(&cluster.borrow());
            assert!(
                states.iter().all(|it| *it == Some(State::Original)),
                "{way}: {states:?}\n{}",
                ran.shown
            );
            assert!(world.borrow().renewed.is_some() && world.borrow().absent.is_empty());
            return occurred;
        }
    };
    tokio::select! {
        biased;
        () = kubernetes => unreachable!(),
        occurred = operator => occurred,
    }
}

#[test]
fn restored_objects_stay_however_they_were_selected() {
    let occurred = for_seeds(120, simulate);
    for expected in [
        "import",
        "asked again",
        "died after 0 writes",
        "died after 1 writes",
    ] {
        assert!(occurred.contains(expected), "{expected} never occurred");
    }
}
