//! The path of a client's write into the log: admission, prefix quotas, proposal.

use futures_util::TryFutureExt;
use futures_util::future::Either;

use super::admission::Permit;
use crate::node::error::NodeError;
use crate::node::handle::Node;
use etcd_accounting::{
    CALL_BYTES, CallStage, Limit, MEMORY_TIMEOUT, Meter, OrderedWrite, UNCOUNTED_BYTES_MAX,
};
use etcd_base::pb::etcdserverpb::compare::CompareTarget;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use etcd_base::types::{LeaseId, Revision};
use etcd_core::admission::KeySet;
use etcd_core::auth::{Auth, AuthError, Caller, Right};
use etcd_core::lease::Zones;
use etcd_core::machine::{ApplyError, Command, KeySpaceError, Published, Response};
use etcd_core::mvcc::{KeyRange, MvccError};
use etcd_core::quota::{Charges, Exceeded};
use etcd_storage::store::StoreError;

/// Checking the permission for this many keys takes about as long as visiting one in the index.
const CHECKS_PER_KEY: u64 = 16;
/// The most bytes to prefetch for one write, and the minimum that each record counts towards that
/// limit.
const PREFETCHED_BYTES_MAX: u64 = 4 << 20;
const PREFETCH_BYTES_MIN: u64 = 4 << 10;

impl Node {
    /// The estimated work of applying a command, in keys visited.
    pub fn write_work(&self, caller: &Caller, command: &Command) -> u64 {
        let view = self.observer.published.load();
        view.work(command) + self.lease_work(&view, caller, command)
    }

    /// A put with a lease needs the permission for all keys of that lease, which are checked one by
    /// one.
    fn lease_work(&self, view: &Published, caller: &Caller, command: &Command) -> u64 {
        let is_cheap = matches!(command, Command::Put(put) if put.lease == 0);
        if is_cheap || !view.auth.is_enabled() || view.auth.check_right(caller, Right::Root).is_ok()
        {
            return 0;
        }
        let zones = self.lease_state.zones.read();
        let keys = zones.as_ref().map_or(0, |zones| match command {
            Command::Put(put) => zones.keys(LeaseId(put.lease)),
            Command::Txn(txn) => {
                leased_keys(zones, &txn.success) + leased_keys(zones, &txn.failure)
            }
            _ => 0,
        });
        keys / CHECKS_PER_KEY
    }

    /// Returns the records of single keys that applying a command may have to read from disk. They
    /// are prefetched before the proposal, so that the apply thread does not stall other writes.
    /// Range reads are deferred instead.
    fn cold_records(&self, caller: &Caller, command: &Command) -> Vec<Revision> {
        let values = &self.values;
        let mut needed = Vec::new();
        match command {
            Command::Put(put) if reads_previous(put) => needed.push(KeyRange::new(&put.key, &[])),
            Command::Txn(txn) if values.is_cold() => {
                needed_values(txn, reads_previous, &mut needed)
            }
            _ => {}
        }
        if needed.is_empty() || !self.defers_cold_reads() {
            return Vec::new();
        }
        let view = self.observer.published.load();
        if check_keys(&view.auth, caller, command).is_err() {
            return Vec::new();
        }
        let points = needed.iter().filter(|it| it.is_point());
        let found = points.filter_map(|it| view.mvcc.locate(it.start, 0).ok()?);
        let mut bytes = 0;
        let cold = found.filter(|(revision, _)| values.remembered(*revision).is_none());
        let fitting = cold.take_while(|(_, record_bytes)| {
            bytes += u64::from(*record_bytes).max(PREFETCH_BYTES_MIN);
            bytes <= PREFETCHED_BYTES_MAX
        });
        fitting.map(|(revision, _)| revision).collect()
    }

    /// Whether reads of records that are not in memory should be left to the read pool.
    pub fn defers_cold_reads(&self) -> bool {
        self.read_pool.takes_cold_reads(&self.values)
    }

    /// Admits a cheap write that does not have to wait.
    pub fn try_admit(
        &self,
        meter: &Meter,
        work: u64,
        caller: &Caller,
        command: &Command,
    ) -> Option<Box<Permit>> {
        if meter.has_waiting_writes() || !self.cold_records(caller, command).is_empty() {
            return None;
        }
        self.admission.try_acquire(meter, work)
    }

    /// Waits for the connection's earlier writes of the same keys, and for the client's turn. Later
    /// writes wait for the returned `OrderedWrite`, so drop it only after proposing.
    pub async fn admit(
        &self,
        meter: &Meter,
        work: u64,
        caller: &Caller,
        command: &Command,
    ) -> Result<(Box<Permit>, Option<OrderedWrite>), NodeError> {
        let ordered = meter.enter_order(KeySet::of(command));
        // Larger requests have been counted since they arrived.
        let uncounted = Some(command.encoded_len()).filter(|bytes| *bytes <= UNCOUNTED_BYTES_MAX);
        let _waiting = uncounted
            .map(|bytes| meter.hold_backlog(CALL_BYTES + bytes))
            .transpose()?;
        let cold = self.cold_records(caller, command);
        if !cold.is_empty() {
            let values = self.values.clone();
            // Errors of the prefetch are ignored: the apply thread repeats the read and handles
            // them.
            let read = move |_: &dyn Fn() -> bool| drop(values.records(&cold, true));
            self.begin_range(meter).step(read).await?;
        }
        let timeout = self.observer.request_timeout;
        let permit = async {
            if let Some(ordered) = ordered.as_ref().filter(|ordered| ordered.is_blocked()) {
                // An earlier write may be waiting for memory.
                let timeout = if self.observer.raft_status.leader() == 0 {
                    timeout
                } else {
                    MEMORY_TIMEOUT
                };
                meter
                    .wait(Limit::Writes, timeout, ordered.unblocked())
                    .await?;
                if meter.may_be_abandoned() {
                    return None;
                }
            }
            match self.admission.try_acquire(meter, work) {
                Some(permit) => Some(permit),
                None => {
                    self.admission
                        .acquire(meter, meter.tenant(), work, timeout)
                        .await
                }
            }
        };
        let permit = permit
            .await
            .ok_or_else(|| match self.observer.raft_status.leader() {
                // Without a leader the queue stalls whatever the client's load, so report a
                // timeout.
                0 => self.observer.timeout(),
                _ => meter.rejected(Limit::Writes).into(),
            })?;
        // Without a leader, a permit only means that an earlier write has timed out.
        if self.observer.raft_status.leader() != 0 {
            meter.served();
        }
        Ok((permit, ordered))
    }

    /// Like [`Node::propose`], for a client's write, which is first checked against the
    /// quotas of prefixes.
    pub fn propose_admitted(
        &self,
        mut permit: Box<Permit>,
        mut caller: Caller,
        mut command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        let checked = self.check_values(&caller, &command);
        let guarded = match checked
            .and_then(|()| self.check_quotas(&mut permit, &mut caller, &mut command))
        {
            Ok(guarded) => guarded.map(|exceeded| (permit.meter.clone(), exceeded)),
            Err(error) => return Either::Left(std::future::ready(Err(error))),
        };
        permit.meter.enter(CallStage::Raft);
        let applied = self
            .proposals
            .propose_with(None, Some(permit), caller, command);
        Either::Right(applied.map_err(|error| match (error, guarded) {
            (
                NodeError::Apply(ApplyError::Mvcc(KeySpaceError::FutureRevision)),
                Some((meter, exceeded)),
            ) => over_quota(&meter, exceeded),
            (error, _) => error,
        }))
    }

    /// Keeps a write that depends on a corrupt value out of a single member's log, where it would
    /// stop the member (ADR 17).
    fn check_values(&self, caller: &Caller, command: &Command) -> Result<(), NodeError> {
        let mut needed = Vec::new();
        match command {
            Command::Put(put) if put.ignore_value => needed.push(KeyRange::new(&put.key, &[])),
            Command::Txn(txn) => needed_values(txn, |put| put.ignore_value, &mut needed),
            _ => {}
        }
        if needed.is_empty() {
            return Ok(());
        }
        let view = self.observer.published.load();
        if view.membership.members().count() > 1 {
            return Ok(());
        }
        // Check permissions before reading a range, which may be slow, and before returning the
        // error, which reveals a key. A denied write reads no values when it is applied.
        let check_keys = || check_keys(&view.auth, caller, command).map_err(ApplyError::Auth);
        if !needed.iter().all(KeyRange::is_point) && check_keys().is_err() {
            needed.retain(KeyRange::is_point);
        }
        // Verify every value that may be needed, because concurrent writes can change which
        // comparisons are evaluated.
        let Err(MvccError::Store(error @ StoreError::DamagedRecord { .. })) =
            view.mvcc.verify_values(needed)
        else {
            return Ok(());
        };
        check_keys()?;
        Err(ApplyError::Damaged(error.to_string()).into())
    }

    /// Reserves the write's growth against prefix quotas. If a branch of a transaction was replaced
    /// by one that fails, returns the quota that the branch would exceed ([`Charges::guarded`]).
    fn check_quotas(
        &self,
        permit: &mut Permit,
        caller: &mut Caller,
        command: &mut Command,
    ) -> Result<Option<Box<Exceeded>>, NodeError> {
        let published = &self.observer.published;
        if published.load().quotas.is_none() {
            return Ok(None);
        }
        let (auth, any_lease) = (published.load().auth.clone(), &|_| Ok(()));
        let permitted = match &*command {
            Command::Put(put) => auth.check_put(caller, put, any_lease),
            Command::Txn(txn) => auth.check_txn(caller, txn, any_lease),
            _ => return Ok(None),
        };
        // A write that every member will deny must not reserve quota. Pinning the caller's auth
        // revision keeps a later grant from permitting the write. Only a token with a newer
        // revision than this member's may still be permitted.
        if permitted.is_err() {
            let revision = match caller {
                Caller::User { revision, .. } => *revision.get_or_insert(auth.revision()),
                Caller::Member | Caller::Anonymous => 0,
            };
            if revision <= auth.revision() {
                return Ok(None);
            }
        }
        let reserved = {
            let mut ledger = self.admission.ledger.lock();
            // Loaded with the lock held, so that it includes every write whose charges were
            // released.
            let view = published.load();
            let quotas = view.quotas.as_ref();
            quotas.map_or(Ok(Charges::default()), |quotas| {
                ledger.reserve(quotas, &view.mvcc, command)
            })
        };
        let guarded = reserved.map(|mut charges| {
            let guarded = charges.guarded.take();
            permit.charges = Some(Box::new(charges));
            guarded.map(Box::new)
        });
        // Report missing permissions first: the quota error reveals a prefix, and a replaced branch
        // is not checked when the entry is applied.
        if !matches!(guarded, Ok(None)) {
            permitted.map_err(ApplyError::Auth)?;
        }
        guarded.map_err(|exceeded| over_quota(&permit.meter, Box::new(exceeded)))
    }
}

/// Checks the permissions for the keys that a put or a transaction names.
fn check_keys(auth: &Auth, caller: &Caller, command: &Command) -> Result<(), AuthError> {
    let any_lease = &|_| Ok(());
    match command {
        Command::Put(put) => auth.check_put(caller, put, any_lease),
        Command::Txn(txn) => auth.check_txn(caller, txn, any_lease),
        _ => Ok(()),
    }
}

fn reads_previous(put: &PutRequest) -> bool {
    put.prev_kv || put.ignore_value
}

/// Adds to `needed` the keys whose values a transaction compares, and the keys of the puts that
/// `selects` accepts.
fn needed_values<'a>(
    txn: &'a TxnRequest,
    selects: fn(&PutRequest) -> bool,
    needed: &mut Vec<KeyRange<'a>>,
) {
    let compared = txn.compare.iter();
    let compared = compared.filter(|it| it.target == CompareTarget::Value as i32);
    needed.extend(compared.map(|it| KeyRange::new(&it.key, &it.range_end)));
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if selects(put) => {
                needed.push(KeyRange::new(&put.key, &[]));
            }
            Some(Request::RequestTxn(nested)) => needed_values(nested, selects, needed),
            _ => {}
        }
    }
}

fn over_quota(meter: &Meter, exceeded: Box<Exceeded>) -> NodeError {
    meter.rejected(Limit::PrefixQuota);
    NodeError::PrefixQuota(exceeded)
}

fn leased_keys(zones: &Zones, ops: &[RequestOp]) -> u64 {
    let keys = ops.iter().map(|op| match &op.request {
        Some(Request::RequestPut(put)) => zones.keys(LeaseId(put.lease)),
        Some(Request::RequestTxn(nested)) => {
            leased_keys(zones, &nested.success) + leased_keys(zones, &nested.failure)
        }
        _ => 0,
    });
    keys.sum()
}
