//! Applies a plan in transactions, each guarded by the revisions that its keys had when they were
//! compared.
//!
//! The guards make a transaction safe to retry. When they fail, the keys are read. A key that
//! already has the target value is done, which also covers lost responses; a key with another
//! revision is a conflict; the rest are written again.

use std::collections::BTreeSet;

use super::cluster::{Writable, exceeds_prefix_quota, is_too_large, is_transient};
use super::plan::{Difference, RestoreAction, RestorePlan, WriteStatus};
use etcd_base::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use etcd_client::{Error, text};

/// Maximum keys per transaction: the server's default limit. Lowered if the server rejects it.
const BATCH_KEYS_MAX: usize = 128;
/// Maximum bytes per transaction, somewhat below the server's default limit.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// What guard and operation add to the size of a key and its value, at most.
const OVERHEAD_BYTES: usize = 48;
/// Number of attempts in a row that settle no key.
const ATTEMPTS_MAX: u32 = 15;

/// What to do after any other failure, or an interruption.
pub(super) const REPEAT: &str = "repeat the command to finish it";

/// Why not all writes were attempted.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error(transparent)]
    Request(#[from] Error),
    #[error("other clients keep changing the keys or their leases")]
    Contended,
}

impl WriteError {
    /// How to complete the restore.
    pub(super) fn advice(&self) -> &'static str {
        match self {
            Self::Request(error) if error.is(text::PERMISSION_DENIED) => {
                "it needs write permission on these keys and on all keys that share a lease with them"
            }
            Self::Request(error) if error.is("etcdserver: mvcc: database space exceeded") => {
                "free space until `etcdctl alarm list` is empty, then repeat the command"
            }
            Self::Request(error) if exceeds_prefix_quota(error) => {
                "raise the quota, then repeat the command; a compaction would remove the history that it reads"
            }
            _ => REPEAT,
        }
    }
}

/// Writes in key order, and records the status of each write in the plan as it goes. `progress`
/// gets the number of settled keys.
pub(super) async fn apply(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    progress: impl Fn(usize),
) -> Result<(), WriteError> {
    let mut order = Vec::from_iter(0..plan.differences.len());
    order.retain(|at| plan.differences[*at].is_write());
    apply_in_order(cluster, plan, &order, progress).await
}

/// Applies the writes at these positions of the plan.
pub(super) async fn apply_in_order(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    order: &[usize],
    progress: impl Fn(usize),
) -> Result<(), WriteError> {
    let settled = plan
        .differences
        .iter()
        .filter(|it| it.status != WriteStatus::Pending);
    let total = settled.count() + order.len();
    let mut differences: Vec<_> = plan.differences.iter_mut().map(Some).collect();
    // The next one is last.
    let mut pending = Vec::from_iter(order.iter().rev().filter_map(|at| differences[*at].take()));
    let mut keys_max = BATCH_KEYS_MAX;
    let mut bytes_max = BATCH_BYTES_MAX;
    let mut attempts = 0;
    let mut shrinks_first = false;
    while !pending.is_empty() {
        let mut batch = Vec::<&mut Difference>::new();
        let mut bytes = 0;
        while let Some(next) = pending.pop_if(|next| {
            batch.first().is_none_or(|first| {
                // In a prefix that is over its limit, a transaction's deletions do not make up for
                // its puts.
                let is_alike = !shrinks_first || first.grows() == next.grows();
                is_alike && batch.len() < keys_max && bytes + size(next) <= bytes_max
            })
        }) {
            bytes += size(next);
            batch.push(next);
        }
        plan.was_started = true;
        let written = write(cluster, &mut batch).await;
        let keys = batch.len();
        attempts += 1;
        match written {
            Err(error) if is_too_large(&error) => {
                attempts = 0;
                match error.is("etcdserver: too many operations in txn request") {
                    true if keys == 1 => return Err(error.into()),
                    true => keys_max = keys / 2,
                    false if keys == 1 => batch[0].status = WriteStatus::TooLarge,
                    false => bytes_max = bytes / 2,
                }
            }
            Err(error) if exceeds_prefix_quota(&error) && !shrinks_first => {
                shrinks_first = true;
                pending.extend(batch.into_iter().rev());
                pending.sort_by_key(|difference| !difference.grows());
                continue;
            }
            Err(error) if !is_transient(&error) || attempts >= ATTEMPTS_MAX => {
                return Err(error.into());
            }
            Err(_) => cluster.pause().await,
            Ok(()) => {}
        }
        batch.retain(|difference| difference.status == WriteStatus::Pending);
        if batch.len() < keys {
            attempts = 0;
        } else if attempts >= ATTEMPTS_MAX {
            return Err(WriteError::Contended);
        }
        pending.extend(batch.into_iter().rev());
        progress(total - pending.len());
    }
    Ok(())
}

fn size(difference: &Difference) -> usize {
    2 * difference.key.len() + difference.value.len() + OVERHEAD_BYTES
}

/// One attempt, which leaves pending what is to be retried.
async fn write(cluster: &impl Writable, batch: &mut [&mut Difference]) -> Result<(), Error> {
    let request = TxnRequest {
        compare: batch.iter().map(|it| guard(it)).collect(),
        success: batch.iter().map(|it| operation(it)).collect(),
        failure: Vec::new(),
    };
    match cluster.txn(request).await {
        Ok(response) if response.succeeded => {
            for difference in batch {
                difference.status = WriteStatus::Done;
                difference.intact_revision = response.header.as_ref().map_or(0, |it| it.revision);
            }
        }
        // Not in the failure branch, which would make every request larger.
        Ok(_) => {
            for difference in batch {
                difference.status = examine(cluster, difference).await?;
            }
        }
        Err(error) if error.is(text::LEASE_NOT_FOUND) => {
            let leases: BTreeSet<_> = batch.iter().map(|it| it.lease_to_write()).collect();
            for lease in leases.into_iter().filter(|lease| *lease != 0) {
                if !cluster.has_lease(lease).await? {
                    let attached = batch.iter_mut().filter(|it| it.lease_to_write() == lease);
                    attached.for_each(|it| it.status = WriteStatus::LeaseExpired);
                }
            }
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

async fn examine(
    cluster: &impl Writable,
    difference: &mut Difference,
) -> Result<WriteStatus, Error> {
    let request = RangeRequest {
        key: difference.key.clone(),
        ..RangeRequest::default()
    };
    let mut found = cluster.range(request).await?;
    let pair = found.kvs.pop().map(|pair| pair.into_fields());
    let is_as_wanted = match (&pair, difference.action) {
        (pair, RestoreAction::Delete) => pair.is_none(),
        (None, _) => false,
        (Some(pair), _) => {
            pair.value == difference.value && pair.lease == difference.lease_to_write()
        }
    };
    Ok(match pair.map_or(0, |pair| pair.mod_revision) {
        revision if is_as_wanted => {
            difference.intact_revision = revision;
            WriteStatus::Done
        }
        revision if revision == difference.seen_revision => WriteStatus::Pending,
        _ => WriteStatus::Conflict,
    })
}

fn guard(difference: &Difference) -> Compare {
    Compare {
        key: difference.key.clone(),
        target: CompareTarget::Mod as i32,
        result: CompareResult::Equal as i32,
        target_union: Some(TargetUnion::ModRevision(difference.seen_revision)),
        ..Compare::default()
    }
}

fn operation(difference: &Difference) -> RequestOp {
    let key = difference.key.clone();
    let request = match difference.action {
        RestoreAction::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }),
        _ => Request::RequestPut(PutRequest {
            key,
            value: difference.value.clone(),
            lease: difference.lease_to_write(),
            ..PutRequest::default()
        }),
    };
    RequestOp {
        request: Some(request),
    }
}
