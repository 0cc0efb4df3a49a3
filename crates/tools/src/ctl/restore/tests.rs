//! Plans and applies restores against a model of a cluster with other writers, expiring leases,
//! limits and failures.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::FutureExt;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::apply::apply;
use super::cluster::{Readable, Writable};
use super::plan::{RestoreAction, RestorePlan, RestorePolicy, WriteStatus, compare};
use super::report::shortfall;
use super::selection::{Selector, disjoint};
use etcd_base::pb::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_client::{ALL_KEYS, Error, text};
use etcd_core::mvcc::{Mvcc, View, check_txn};
use etcd_storage::store::Values;

type Keys = BTreeMap<Bytes, KeyValueFields>;

/// Fits one of the largest values, but not many.
const RESPONSE_BYTES_MAX: usize = 1000;

struct Model {
    mvcc: Mvcc,
    leases: BTreeSet<i64>,
    random: StdRng,
    operations_max: usize,
    request_bytes_max: usize,
    /// The probability of each kind of disturbance.
    turbulence: f64,
    /// Transactions that timed out, and may still be applied.
    delayed: Vec<TxnRequest>,
    /// Number of transactions until the restore is interrupted.
    transactions_left: usize,
    /// Each key that a restore has changed, with the revision that it had before.
    overwritten: Vec<(Bytes, i64)>,
}

fn keys_of(view: &View) -> Keys {
    let all = RangeRequest {
        key: ALL_KEYS.into(),
        range_end: ALL_KEYS.into(),
        ..RangeRequest::default()
    };
    let pairs = view.range(&all).unwrap().kvs.into_iter();
    let pairs = pairs.map(KeyValue::into_fields);
    pairs.map(|pair| (pair.key.clone(), pair)).collect()
}

fn etcd(code: Code, text: &str) -> Error {
    let text = text.to_owned();
    Error::Etcd { code, text }
}

impl Model {
    fn keys(&self) -> Keys {
        keys_of(&self.mvcc.view())
    }

    fn is_disturbed(&mut self) -> bool {
        self.random.random_bool(self.turbulence)
    }

    fn delete(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        let mut write = self.mvcc.write();
        write.delete_keys(keys);
        write.finish();
    }

    /// A change by another client.
    fn change(&mut self) {
        let prefix = ["/a/", "/a/x/", "/b", "/c/"][self.random.random_range(0..4)];
        let key = Bytes::from(format!("{prefix}{}", self.random.random_range(0..12)));
        let lease = self.random.random_range(1..12);
        match self.random.random_range(0..20) {
            0 => {
                self.leases.remove(&lease);
                let attached = self.keys().into_values().filter(|it| it.lease == lease);
                self.delete(attached.map(|it| it.key));
            }
            1..6 => self.delete([key]),
            _ => {
                let bytes = [0, 1, 2, 40, 400][self.random.random_range(0..5)];
                let put = PutRequest {
                    key,
                    value: vec![b'v'; bytes].into(),
                    lease: self.leases.get(&lease).copied().unwrap_or(0),
                    ..PutRequest::default()
                };
                self.mvcc.put(&put, &|_| true).unwrap();
            }
        }
    }

    /// What happens between two requests.
    fn meanwhile(&mut self) {
        while self.is_disturbed() {
            self.change();
        }
        if self.is_disturbed()
            && let Some(delayed) = self.delayed.pop()
        {
            let _ = self.execute(&delayed);
        }
    }

    fn execute(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        let before = self.keys();
        let done = self.mvcc.txn(request, &|id| self.leases.contains(&id));
        let (response, changes) = done.map_err(|_| etcd(Code::NotFound, text::LEASE_NOT_FOUND))?;
        for change in changes.iter().flat_map(|changes| changes.iter()) {
            let revision = before.get(&change.row.key).map_or(0, |it| it.mod_revision);
            self.overwritten.push((change.row.key.clone(), revision));
        }
        Ok(response)
    }
}

impl Readable for View {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let response = View::range(self, &request).unwrap();
        if response.encoded_len() > RESPONSE_BYTES_MAX {
            Err(Error::Rpc {
                code: Code::ResourceExhausted,
                text: "grpc: received message larger than max".to_owned(),
            })
        } else {
            Ok(response)
        }
    }
}

impl Readable for RefCell<Model> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        self.borrow_mut().meanwhile();
        let view = self.borrow().mvcc.view();
        Readable::range(&view, request).await
    }
}

impl Writable for RefCell<Model> {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        let response = respond(&mut self.borrow_mut(), request);
        let left = self.borrow().transactions_left.checked_sub(1);
        match left {
            Some(left) => self.borrow_mut().transactions_left = left,
            None => std::future::pending().await,
        }
        response
    }

    async fn has_lease(&self, id: i64) -> Result<bool, Error> {
        self.borrow_mut().meanwhile();
        Ok(self.borrow().leases.contains(&id))
    }

    async fn pause(&self) {}
}

fn respond(model: &mut Model, request: TxnRequest) -> Result<TxnResponse, Error> {
    model.meanwhile();
    if request.encoded_len() > model.request_bytes_max {
        return Err(etcd(
            Code::InvalidArgument,
            "etcdserver: request is too large",
        ));
    }
    check_txn(&request, model.operations_max)
        .map_err(|error| etcd(Code::InvalidArgument, &error.to_string()))?;
    if model.is_disturbed() {
        model.delayed.push(request);
        return Err(Error::DeadlineExceeded);
    }
    let response = model.execute(&request);
    if model.is_disturbed() {
        Err(etcd(Code::Unavailable, "etcdserver: request timed out"))
    } else {
        response
    }
}

fn selector(key: &'static str, is_prefix: bool) -> Selector {
    let key = key.into();
    Selector { key, is_prefix }
}

fn is_selected(key: &[u8]) -> bool {
    key.starts_with(b"/a/") || key == b"/b1"
}

/// Returns the plan, and whether it ran to its end. Checks that it overwrote only what it had
/// shown.
fn restore(
    source: &View,
    cluster: &RefCell<Model>,
    policy: RestorePolicy,
) -> Option<(RestorePlan, bool)> {
    let selection = disjoint(vec![
        selector("/b1", false),
        selector("/a/x/", true),
        selector("/a/1", false),
        selector("/a/", true),
        selector("/b1", false),
    ]);
    let planned = compare(source, cluster, &selection, policy)
        .now_or_never()
        .unwrap();
    let mut plan = match planned {
        Ok(plan) => plan,
        Err(failure) => {
            assert!(failure.message.unwrap().contains("the source has no key"));
            return None;
        }
    };
    assert!(plan.differences.is_sorted_by(|a, b| a.key < b.key));
    let applied = apply(cluster, &mut plan, |_| {}).now_or_never();
    let model = &mut *cluster.borrow_mut();
    model.delayed.clear();
    for (key, revision) in model.overwritten.drain(..) {
        let shown = plan.differences.iter().find(|it| it.key == key).unwrap();
        assert!(is_selected(&key) && shown.is_write(), "{shown:?}");
        assert_eq!(
            shown.seen_revision, revision,
            "{shown:?} overwrote a concurrent change"
        );
    }
    Some((plan, matches!(applied, Some(Ok(())))))
}

/// Returns the write statuses that occurred.
fn simulate(seed: u64) -> Vec<WriteStatus> {
    let mut random = StdRng::seed_from_u64(seed);
    let policy = RestorePolicy {
        deletes_newer: random.random(),
        detaches: random.random(),
        is_namespace: false,
    };
    let mut model = Model {
        mvcc: Mvcc::new(Values::new(None, 1, 0)),
        leases: (1..6).collect(),
        operations_max: [1, 3, 128][random.random_range(0..3)],
        request_bytes_max: [300, 600, 100_000][random.random_range(0..3)],
        turbulence: [0.0, 0.1, 0.3][random.random_range(0..3)],
        delayed: Vec::new(),
        transactions_left: random.random_range(0..40),
        overwritten: Vec::new(),
        random,
    };
    (0..80).for_each(|_| model.change());
    let source = model.mvcc.view();
    (0..60).for_each(|_| model.change());
    let is_alone = model.turbulence == 0.0;
    let cluster = RefCell::new(model);
    let Some((first, has_ended)) = restore(&source, &cluster, policy) else {
        return Vec::new();
    };
    let writes = first.differences.iter().filter(|it| it.is_write());
    let statuses: Vec<_> = writes.map(|it| it.status).collect();
    assert!(!has_ended || !statuses.contains(&WriteStatus::Pending));
    assert!(!is_alone || !statuses.contains(&WriteStatus::Conflict));
    if has_ended {
        let is_complete = statuses.iter().all(|status| *status == WriteStatus::Done);
        assert_eq!(shortfall(&first, true).is_none(), is_complete);
    }

    // Repeated without disturbance, it finishes the job.
    cluster.borrow_mut().turbulence = 0.0;
    cluster.borrow_mut().transactions_left = usize::MAX;
    let mut expected = cluster.borrow().keys();
    let Some((second, has_ended)) = restore(&source, &cluster, policy) else {
        return statuses;
    };
    assert!(has_ended);
    let model = cluster.borrow();
    let earlier = keys_of(&source);
    expected
        .retain(|key, _| !policy.deletes_newer || !is_selected(key) || earlier.contains_key(key));
    for (key, mut pair) in earlier.into_iter().filter(|(key, _)| is_selected(key)) {
        let shown = second.differences.iter().find(|it| it.key == key);
        if pair.lease != 0 && !model.leases.contains(&pair.lease) {
            if !policy.detaches {
                assert_eq!(shown.unwrap().action, RestoreAction::Skip);
                assert!(shortfall(&second, false).is_some());
                continue;
            }
            pair.lease = 0;
        }
        if shown.is_some_and(|it| it.status == WriteStatus::TooLarge) {
            assert!(pair.value.len() > model.request_bytes_max)
        } else {
            drop(expected.insert(key, pair))
        }
    }
    let content =
        |keys: Keys| Vec::from_iter(keys.into_values().map(|it| (it.key, it.value, it.lease)));
    assert_eq!(content(model.keys()), content(expected));
    drop(model);

    let (third, _) = restore(&source, &cluster, policy).unwrap();
    assert!(
        third
            .differences
            .iter()
            .all(|it| it.status != WriteStatus::Done)
    );
    statuses
}

#[test]
fn a_restore_overwrites_only_what_it_showed_and_converges_when_repeated() {
    let mut statuses = Vec::new();
    for seed in 0..300 {
        let result = std::panic::catch_unwind(|| simulate(seed));
        statuses.extend(result.unwrap_or_else(|_| panic!("seed {seed}")));
    }
    for status in [
        WriteStatus::Pending,
        WriteStatus::Done,
        WriteStatus::Conflict,
        WriteStatus::LeaseExpired,
        WriteStatus::TooLarge,
    ] {
        assert!(statuses.contains(&status), "{status:?} never occurred");
    }
}

#[test]
fn a_key_does_not_hide_the_prefix_of_the_same_name() {
    let both = vec![
        selector("/n", false),
        selector("/n", true),
        selector("/o", false),
        selector("/o0", false),
    ];
    let expected = [
        selector("/n", true),
        selector("/o", false),
        selector("/o0", false),
    ];
    assert_eq!(disjoint(both), expected);
}
