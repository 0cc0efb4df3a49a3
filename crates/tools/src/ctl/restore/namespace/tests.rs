//! Restores generated namespaces against a model of the garbage collector, of controllers that
//! create replacements, and of the admission that rejects those without a namespace.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::super::cluster::{Readable, Writable};
use super::super::plan::{RestorePlan, RestorePolicy, WriteStatus, compare};
use super::super::report::shortfall;
use super::super::selection::Selector;
use super::Namespace;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use etcd_cli::exit::Failure;
use etcd_client::Error;
use etcd_core::mvcc::{Mvcc, View};
use etcd_storage::store::Values;

const RESOURCES: [&str; 4] = ["claims", "pods", "secrets", "widgets"];
/// A transaction takes one tick.
const PAUSE_TICKS: u64 = 10;
/// The number of the Namespace object.
const ROOT: usize = 0;

#[derive(Clone, Copy, PartialEq)]
enum Encoding {
    Protobuf,
    Json,
    Encrypted,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Original,
    Terminating,
    Replacement,
}

struct Object {
    resource: usize,
    encoding: Encoding,
    owner: Option<usize>,
    has_finalizer: bool,
}

struct Model {
    mvcc: Mvcc,
    objects: Vec<Object>,
    now: u64,
    /// The delay of each resource's informer, in ticks.
    lags: [u64; 4],
    /// Written objects that the collector has yet to see, and when it will.
    events: Vec<(u64, usize)>,
    observed: BTreeSet<usize>,
    /// Owners that the collector remembers as absent.
    absent: BTreeSet<usize>,
    /// Objects that the collector is about to examine.
    queue: VecDeque<usize>,
    /// The same, left over from the deletion of the namespace. The collector is rate-limited.
    backlog: VecDeque<usize>,
    /// An object that a controller deletes whenever it exists.
    expired: Option<usize>,
    /// An object that finishes once the namespace exists, and is then deleted, like a job.
    job: Option<usize>,
    job_runs: usize,
    transactions_left: usize,
    deletions: usize,
    replacements: usize,
}

fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [
        &[number << 3 | 2, content.len().try_into().unwrap()],
        content,
    ]
    .concat()
}

impl Model {
    fn key(&self, at: usize) -> Bytes {
        match at {
            ROOT => "/r/namespaces/n0".into(),
            _ => format!("/r/{}/n0/n{at}", RESOURCES[self.objects[at].resource]).into(),
        }
    }

    fn value(&self, at: usize, state: State) -> Bytes {
        let uid = format!(
            "u{at}{}",
            if state == State::Replacement { "'" } else { "" }
        );
        let owner = self.objects[at].owner;
        let owner = owner.map(|it| (format!("n{it}"), format!("u{it}")));
        let is_terminating = state == State::Terminating;
        match self.objects[at].encoding {
            Encoding::Encrypted => format!("k8s:enc:{at}:{}", state as u8).into(),
            Encoding::Json => {
                let owners = owner.iter().map(|it| json!({"name": it.0, "uid": it.1}));
                let mut metadata = json!({"uid": uid, "ownerReferences": Vec::from_iter(owners)});
                if is_terminating {
                    metadata["deletionTimestamp"] = "2026-12-23T10:15:30Z".into();
                }
                json!({ "metadata": metadata }).to_string().into()
            }
            Encoding::Protobuf => {
                let mut metadata = field(5, uid.as_bytes());
                if is_terminating {
                    metadata.extend(field(9, &[8, 1]));
                }
                if let Some((name, uid)) = owner {
                    let owner = [field(3, name.as_bytes()), field(4, uid.as_bytes())];
                    metadata.extend(field(13, &owner.concat()));
                }
                [&b"k8s\0"[..], &field(2, &field(1, &metadata))]
                    .concat()
                    .into()
            }
        }
    }

    fn state(&self, at: usize) -> Option<State> {
        let request = RangeRequest {
            key: self.key(at),
            ..RangeRequest::default()
        };
        let found = self.mvcc.view().range(&request).unwrap().kvs.pop()?;
        let value = found.into_fields().value;
        let states = [State::Original, State::Terminating, State::Replacement];
        states.into_iter().find(|it| self.value(at, *it) == value)
    }

    fn put(&mut self, at: usize, state: State) {
        let put = PutRequest {
            key: self.key(at),
            value: self.value(at, state),
            ..PutRequest::default()
        };
        self.mvcc.put(&put, &|_| true).unwrap();
    }

    fn dependents(&self, owner: usize) -> Vec<usize> {
        let all = 0..self.objects.len();
        Vec::from_iter(all.filter(|at| self.objects[*at].owner == Some(owner)))
    }

    /// The collector learns that an object does not exist.
    fn miss(&mut self, at: usize) {
        self.observed.remove(&at);
        for dependent in self.dependents(at) {
            if self.observed.contains(&dependent) {
                self.absent.insert(at);
                self.queue.push_back(dependent);
            }
        }
    }

    fn remove(&mut self, at: usize) {
        let key = self.key(at);
        let mut write = self.mvcc.write();
        write.delete_keys([key]);
        write.finish();
        self.miss(at);
    }

    fn delete(&mut self, at: usize) {
        self.deletions += 1;
        // Removing a finalizer is an update, which needs the namespace.
        if self.objects[at].has_finalizer && self.state(ROOT).is_none() {
            self.put(at, State::Terminating);
        } else {
            self.remove(at);
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        let now = self.now;
        for (_, at) in Vec::from_iter(self.events.extract_if(.., |it| it.0 <= now)) {
            self.observed.insert(at);
            // An owner that it has not seen becomes a virtual node, which it examines.
            let unseen = self.objects[at]
                .owner
                .filter(|it| !self.observed.contains(it));
            self.queue.extend(unseen);
        }
        if now > 2 * PAUSE_TICKS && now.is_multiple_of(2) {
            self.queue.extend(self.backlog.pop_front());
        }
        while let Some(at) = self.queue.pop_front() {
            let is_dangling = |it| self.absent.contains(&it) || self.state(it).is_none();
            match self.state(at) {
                None => self.miss(at),
                Some(State::Original) if self.objects[at].owner.is_some_and(is_dangling) => {
                    self.delete(at);
                }
                Some(_) => {}
            }
        }
        if let Some(at) = self
            .expired
            .filter(|at| self.state(*at) == Some(State::Original))
        {
            self.delete(at);
        }
        if now.is_multiple_of(PAUSE_TICKS) && self.state(ROOT).is_some() {
            if let Some(at) = self
                .job
                .filter(|at| self.state(*at) == Some(State::Original))
            {
                self.job_runs += 1;
                self.delete(at);
            }
            for at in 1..self.objects.len() {
                let owner = self.objects[at]
                    .owner
                    .filter(|_| self.objects[at].resource == 1);
                if owner.is_some_and(|it| self.state(it).is_some()) && self.state(at).is_none() {
                    self.replacements += 1;
                    self.put(at, State::Replacement);
                }
            }
        }
    }

    fn lost(&self) -> BTreeSet<Bytes> {
        let lost = (0..self.objects.len()).filter(|at| self.state(*at) != Some(State::Original));
        lost.map(|at| self.key(at)).collect()
    }
}

impl Readable for RefCell<Model> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        Ok(self.borrow().mvcc.view().range(&request).unwrap())
    }
}

impl Writable for RefCell<Model> {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        if self.borrow().transactions_left == 0 {
            return std::future::pending().await;
        }
        let model = &mut *self.borrow_mut();
        model.transactions_left -= 1;
        let (response, _) = model.mvcc.txn(&request, &|_| true).unwrap();
        for operation in request.success.iter().filter(|_| response.succeeded) {
            let Some(Request::RequestPut(put)) = &operation.request else {
                panic!("{operation:?}");
            };
            let at = (0..).find(|at| model.key(*at) == put.key).unwrap();
            let lag = model.lags[model.objects[at].resource];
            model.events.push((model.now + lag, at));
        }
        model.tick();
        Ok(response)
    }

    async fn has_lease(&self, _: i64) -> Result<bool, Error> {
        Ok(true)
    }

    async fn pause(&self) {
        (0..PAUSE_TICKS).for_each(|_| self.borrow_mut().tick());
    }
}

/// Returns the model after the deletion of the namespace, and the state before it.
fn generate(random: &mut StdRng, encrypted: &[usize]) -> (Model, View) {
    let mut objects = Vec::new();
    for at in 0..random.random_range(2..25) {
        let resource = random.random_range(0..RESOURCES.len());
        objects.push(Object {
            resource,
            encoding: match resource {
                _ if encrypted.contains(&resource) => Encoding::Encrypted,
                3 => Encoding::Json,
                _ => Encoding::Protobuf,
            },
            owner: (at > 1 && random.random_bool(0.6)).then(|| random.random_range(1..at)),
            has_finalizer: resource == 0,
        });
    }
    // Nothing holds back the replacement of what the namespace owns, so then there are no pods.
    if random.random_bool(0.2) {
        objects
            .iter_mut()
            .for_each(|it| it.resource += usize::from(it.resource == 1));
        objects[1].owner = Some(ROOT);
    }
    let mut model = Model {
        mvcc: Mvcc::new(Values::new(None, 1, 0)),
        now: 0,
        lags: [(); 4].map(|()| random.random_range(0..PAUSE_TICKS)),
        events: Vec::new(),
        observed: (0..objects.len()).collect(),
        absent: BTreeSet::new(),
        queue: VecDeque::new(),
        backlog: VecDeque::new(),
        expired: None,
        job: None,
        job_runs: 0,
        transactions_left: usize::MAX,
        deletions: 0,
        replacements: 0,
        objects,
    };
    // An object that is created before its owner has been adopted.
    let mut order = Vec::from_iter(0..model.objects.len());
    order.shuffle(random);
    order.iter().for_each(|at| model.put(*at, State::Original));
    let source = model.mvcc.view();
    order.iter().for_each(|at| model.remove(*at));
    (model, source)
}

/// `None`: it was interrupted.
fn restore(source: &View, cluster: &RefCell<Model>) -> Option<Result<RestorePlan, Failure>> {
    let registry = Selector {
        key: "/r/".into(),
        is_prefix: true,
    };
    let policy = RestorePolicy {
        deletes_newer: false,
        detaches: false,
        is_namespace: true,
    };
    let restoring = async {
        let selection =
            super::super::kubernetes::select(source, None::<&View>, &registry, "n0").await?;
        let mut plan = compare(source, cluster, &selection, policy).await?;
        let namespace = Namespace::of(&plan, selection)?;
        namespace
            .apply(cluster, &mut plan, |_| {})
            .await
            .map_err(Failure::error)?;
        Ok(plan)
    };
    restoring.now_or_never()
}

/// Returns the rare situations that occurred.
fn simulate(seed: u64) -> Vec<&'static str> {
    let mut random = StdRng::seed_from_u64(seed);
    let encrypted: &[usize] = [&[][..], &[2], &[0, 1, 2, 3]][random.random_range(0..3)];
    let (mut model, source) = generate(&mut random, encrypted);
    let [is_busy, is_interrupted, has_expired, exists] = [(); 4].map(|()| random.random_bool(0.15));
    model
        .backlog
        .extend(model.queue.drain(..).filter(|_| is_busy));
    model.expired = has_expired.then(|| random.random_range(1..model.objects.len()));
    if random.random() {
        // A pod, or any visible object without an owner.
        let may_finish = |it: &Object| {
            it.resource == 1 || it.owner.is_none() && it.encoding != Encoding::Encrypted
        };
        model.job = model.expired.take_if(|at| may_finish(&model.objects[*at]));
    }
    if exists {
        model.put(ROOT, State::Original);
    }
    let cluster = RefCell::new(model);
    if is_interrupted {
        cluster.borrow_mut().transactions_left = random.random_range(1..4);
        restore(&source, &cluster);
        cluster.borrow_mut().transactions_left = usize::MAX;
    }
    let exists = cluster.borrow().state(ROOT).is_some();
    let plan = restore(&source, &cluster).unwrap().unwrap();
    let mut model = cluster.into_inner();
    if plan.writes() == 0 {
        return Vec::new();
    }
    (0..10 * PAUSE_TICKS).for_each(|_| model.tick());

    let failed = plan
        .differences
        .iter()
        .filter(|it| it.is_write() && it.status != WriteStatus::Done);
    let reported: BTreeSet<_> = failed.map(|it| it.key.clone()).collect();
    assert_eq!(reported, model.lost());
    assert_eq!(shortfall(&plan, false).is_none(), reported.is_empty());
    assert!(model.job_runs <= 1 || is_interrupted, "a job ran again");
    let is_owner = model.objects[1].owner == Some(ROOT);
    if !exists && !has_expired {
        assert!(
            reported.is_empty() && model.replacements == 0,
            "{reported:?}"
        );
        assert!(
            model.deletions == 0 || is_busy || is_interrupted || is_owner || !encrypted.is_empty()
        );
    }
    let was_repaired = model.deletions > 0 && reported.is_empty();
    let situations = [
        (
            "a hidden owner",
            was_repaired && !is_busy && !encrypted.is_empty(),
        ),
        (
            "a busy collector",
            was_repaired && is_busy && encrypted.is_empty(),
        ),
        (
            "a repetition",
            is_interrupted && !exists && plan.unchanged > 0,
        ),
        ("a finished job", model.job_runs == 1 && !exists),
        ("an expired object", has_expired && !reported.is_empty()),
        (
            "a replacement",
            model.replacements > 0 && !reported.is_empty(),
        ),
        ("an object of the namespace", is_owner && was_repaired),
    ];
    Vec::from_iter(situations.iter().filter(|it| it.1).map(|it| it.0))
}

#[test]
fn restored_objects_stay_or_are_reported() {
    let mut situations = BTreeMap::<_, usize>::new();
    for seed in 0..300 {
        let result = std::panic::catch_unwind(|| simulate(seed));
        for situation in result.unwrap_or_else(|_| panic!("seed {seed}")) {
            *situations.entry(situation).or_default() += 1;
        }
    }
    assert_eq!(situations.len(), 7, "only {situations:?} occurred");
}

#[test]
fn a_namespace_that_is_terminating_in_the_source_is_rejected() {
    let (mut model, _) = generate(&mut StdRng::seed_from_u64(0), &[]);
    model.put(ROOT, State::Terminating);
    let source = model.mvcc.view();
    model.remove(ROOT);
    let failure = restore(&source, &RefCell::new(model)).unwrap().unwrap_err();
    assert!(
        failure
            .message
            .unwrap()
            .contains("choose an earlier target")
    );
}
