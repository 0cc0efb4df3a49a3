//! A model of a cluster with other writers, expiring leases, limits and failures. It remembers
//! every state.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::super::execution::{Dialog, carry_out};
use super::super::options::WriteOptions;
use super::super::plan::{RestorePlan, RestorePolicy};
use super::super::report::{difference, shortfall};
use super::super::undelete::Deletion;
use crate::past::{PastSource, Readable, Registry, Writable};
use etcd_base::pb::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use etcd_base::pb::inspectpb::Quota;
use etcd_base::pb::{KeyValue, KeyValueFields};
use etcd_cli::exit::Failure;
use etcd_client::{ALL_KEYS, Error, text};
use etcd_core::mvcc::{Mvcc, View, check_txn};
use etcd_storage::store::Values;

pub(super) type Keys = BTreeMap<Bytes, KeyValueFields>;

pub(super) struct Model {
    pub(super) mvcc: Mvcc,
    pub(super) leases: BTreeSet<i64>,
    pub(super) random: StdRng,
    pub(super) operations_max: usize,
    pub(super) request_bytes_max: usize,
    pub(super) response_bytes_max: usize,
    /// The probability of each kind of disturbance.
    pub(super) turbulence: f64,
    /// Transactions that timed out, and may still be applied.
    delayed: Vec<TxnRequest>,
    /// Number of transactions until the command dies.
    pub(super) transactions_left: usize,
    /// Each key that a command has changed, with the revisions that it had before and has now.
    pub(super) overwritten: Vec<(Bytes, i64, i64)>,
}

pub(super) fn keys_at(view: &View, revision: i64) -> Keys {
    let all = RangeRequest {
        key: ALL_KEYS.into(),
        range_end: ALL_KEYS.into(),
        revision,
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
    /// Without limits or disturbances.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            mvcc: Mvcc::new(Values::new(None, 1, 0)),
            leases: (1..6).collect(),
            random: StdRng::seed_from_u64(seed),
            operations_max: 128,
            request_bytes_max: usize::MAX,
            response_bytes_max: usize::MAX,
            turbulence: 0.0,
            delayed: Vec::new(),
            transactions_left: usize::MAX,
            overwritten: Vec::new(),
        }
    }

    pub(super) fn keys(&self) -> Keys {
        keys_at(&self.mvcc.view(), 0)
    }

    /// Its history up to now.
    pub(super) fn source(&self) -> PastSource {
        PastSource::Snapshot {
            view: self.mvcc.view(),
            _database: None,
        }
    }

    fn is_disturbed(&mut self) -> bool {
        self.random.random_bool(self.turbulence)
    }

    pub(super) fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) {
        let put = PutRequest {
            key: key.into(),
            value: value.into(),
            lease,
            ..PutRequest::default()
        };
        self.mvcc.put(&put, &|_| true).unwrap();
    }

    pub(super) fn delete(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        let mut write = self.mvcc.write();
        write.delete_keys(keys);
        write.finish();
    }

    /// A change by another client.
    pub(super) fn change(&mut self) {
        let prefix = ["/a/", "/a/x/", "/b", "/c/"][self.random.random_range(0..4)];
        let key = Bytes::from(format!("{prefix}{}", self.random.random_range(0..8)));
        let lease = self.random.random_range(1..12);
        match self.random.random_range(0..20) {
            0 => {
                self.leases.remove(&lease);
                let attached = self.keys().into_values().filter(|it| it.lease == lease);
                self.delete(attached.map(|it| it.key));
            }
            1..7 => self.delete([key]),
            _ => {
                let bytes = [0, 1, 2, 40, 400][self.random.random_range(0..5)];
                let byte = [b'v', b'\n', 0xff][self.random.random_range(0..3)];
                let lease = self.leases.get(&lease).copied().unwrap_or(0);
                self.put(key, vec![byte; bytes], lease);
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
        let done = self.mvcc.txn(request, &|id| self.leases.contains(&id));
        let (response, changes) = done.map_err(|_| etcd(Code::NotFound, text::LEASE_NOT_FOUND))?;
        for change in changes.iter().flat_map(|changes| changes.iter()) {
            let before = change.previous.map_or(0, |it| it.main);
            let now = change.row.revision.main;
            self.overwritten.push((change.row.key.clone(), before, now));
        }
        Ok(response)
    }

    fn respond(&mut self, request: TxnRequest) -> Result<TxnResponse, Error> {
        self.meanwhile();
        if request.encoded_len() > self.request_bytes_max {
            let text = "etcdserver: request is too large";
            return Err(etcd(Code::InvalidArgument, text));
        }
        check_txn(&request, self.operations_max)
            .map_err(|error| etcd(Code::InvalidArgument, &error.to_string()))?;
        if self.is_disturbed() {
            self.delayed.push(request);
            return Err(Error::DeadlineExceeded);
        }
        let response = self.execute(&request);
        if self.is_disturbed() {
            Err(etcd(Code::Unavailable, "etcdserver: request timed out"))
        } else {
            response
        }
    }
}

impl Readable for RefCell<Model> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let model = &mut *self.borrow_mut();
        model.meanwhile();
        let response = model.mvcc.view().range(&request).unwrap();
        if response.encoded_len() > model.response_bytes_max {
            return Err(Error::Rpc {
                code: Code::ResourceExhausted,
                text: "grpc: received message larger than max".to_owned(),
            });
        }
        Ok(response)
    }
}

impl Writable for RefCell<Model> {
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        // Concurrent transactions overtake each other.
        let delay = self.borrow_mut().random.random_range(1..200);
        tokio::time::sleep(Duration::from_millis(delay)).await;
        let left = self.borrow().transactions_left.checked_sub(1);
        match left {
            Some(left) => self.borrow_mut().transactions_left = left,
            None => std::future::pending().await,
        }
        self.borrow_mut().respond(request)
    }

    async fn has_lease(&self, id: i64) -> Result<bool, Error> {
        self.borrow_mut().meanwhile();
        Ok(self.borrow().leases.contains(&id))
    }

    async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        Ok(Vec::new())
    }
}

pub(super) fn last_deletion(key: &Bytes) -> Deletion {
    Deletion {
        key: key.clone(),
        by_revision: None,
    }
}

pub(super) fn options() -> WriteOptions {
    WriteOptions {
        policy: RestorePolicy {
            deletes_newer: false,
            detaches: false,
            shows_values: false,
            registry: Registry::new("/registry"),
        },
        accepts_skipped: false,
        are_controllers_stopped: false,
        allowed_duplicates: Vec::new(),
        allowed_claims: Vec::new(),
        allowed_keys: Vec::new(),
        is_dry_run: false,
        is_confirmed: true,
    }
}

/// A user who confirms everything.
struct User<'a> {
    options: &'a WriteOptions,
    shown: RefCell<String>,
    /// The keys that were confirmed last, with their revisions.
    confirmed: RefCell<BTreeMap<Bytes, i64>>,
    prompts: Cell<usize>,
}

impl Dialog for User<'_> {
    fn show(&self, plan: &RestorePlan) -> Result<(), Failure> {
        self.shown.replace(difference(plan, self.options));
        Ok(())
    }

    async fn confirm(&self, plan: &RestorePlan) -> Result<(), Failure> {
        let writes = plan.differences.iter().filter(|it| it.is_write());
        let writes = writes.map(|it| (it.key().clone(), it.seen_revision()));
        self.confirmed.replace(writes.collect());
        self.prompts.update(|prompts| prompts + 1);
        Ok(())
    }
}

pub(super) struct Ran {
    /// `None`: the command has died. An error is its message.
    pub(super) result: Option<Result<(), String>>,
    pub(super) shown: String,
    pub(super) prompts: usize,
    /// The keys that it has changed, in order, except for the controllers' Lease.
    pub(super) written: Vec<Bytes>,
}

/// Checks that the command overwrites only what the user has confirmed, and that each object gets
/// a revision of its own.
pub(super) async fn run(
    cluster: &RefCell<Model>,
    plan: &mut RestorePlan,
    options: &WriteOptions,
) -> Ran {
    assert!(plan.differences.is_sorted_by(|a, b| a.key() < b.key()));
    let user = User {
        options,
        shown: RefCell::default(),
        confirmed: RefCell::default(),
        prompts: Cell::new(0),
    };
    let death = async {
        while cluster.borrow().transactions_left > 0 {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    };
    let result = tokio::select! {
        biased;
        () = death => None,
        result = Box::pin(carry_out(cluster, plan, options, &user)) => Some(result),
    };
    let result = result.map(|result| match result {
        Ok(()) => shortfall(plan, options).map_or(Ok(()), Err),
        Err(failure) => Err(failure.message.unwrap()),
    });
    let model = &mut *cluster.borrow_mut();
    model.delayed.clear();
    let mut writes = std::mem::take(&mut model.overwritten);
    writes.retain(|(key, ..)| {
        !key.ends_with(b"/kube-controller-manager") && !key.starts_with(b"/registry/ranges/")
    });
    for (key, before, now) in &writes {
        assert_eq!(user.confirmed.borrow().get(key), Some(before), "{key:?}");
        let is_alone = writes.iter().filter(|it| it.2 == *now).count() == 1;
        assert!(
            is_alone || !key.starts_with(b"/registry/"),
            "{key:?} shares its revision"
        );
    }
    Ran {
        result,
        shown: user.shown.into_inner(),
        prompts: user.prompts.get(),
        written: writes.into_iter().map(|(key, ..)| key).collect(),
    }
}

/// Runs each seed with a virtual clock, and returns what has occurred in any.
pub(super) fn for_seeds(
    seeds: u64,
    simulate: impl AsyncFn(u64) -> Vec<String> + std::panic::RefUnwindSafe,
) -> BTreeSet<String> {
    let seeds = std::env::var("RESTORE_SEEDS").map_or(seeds, |it| it.parse().unwrap());
    let run = |seed| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(Box::pin(simulate(seed)))
    };
    let results = (0..seeds).map(|seed| {
        std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| panic!("seed {seed}"))
    });
    results.flatten().collect()
}
