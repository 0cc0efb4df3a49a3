//! Applies a plan in transactions, each guarded by the revisions that its keys had when they were
//! compared.
//!
//! The guards make a transaction safe to retry. When they fail, the keys are read. A key that
//! already has the target value is done, which also covers lost responses; a key with another
//! revision is a conflict; the rest are written again. The guard of an absent key cannot tell that
//! another client has created and deleted it meanwhile.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::plan::{Difference, RestoreAction, RestorePlan, WriteStatus};
use crate::past::{Writable, exceeds_prefix_quota, is_too_large, is_transient};
use etcd_base::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use etcd_client::{Error, text};

/// Maximum keys per transaction: the server's default limit. Lowered if the server rejects it.
const BATCH_KEYS_MAX: usize = 128;
/// Maximum bytes per transaction, somewhat below the server's default limit.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// What guard and operation add to the size of a key and its value, at most.
const OVERHEAD_BYTES: usize = 48;
/// Number of attempts in a row that settle no key.
const ATTEMPTS_MAX: u32 = 15;
/// Delay before a request is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Number of transactions of a wave that are under way at once.
const WRITES_MAX: usize = 32;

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

/// Records the status of each write in the plan as it goes. `waves`: the positions of the writes
/// that get a revision each, in groups that are written one after the other. All others go first,
/// in key order. `progress` gets the number of settled keys.
pub(super) async fn apply(
    cluster: &impl Writable,
    plan: &mut RestorePlan,
    waves: &[Vec<usize>],
    progress: impl Fn(usize),
) -> Result<(), WriteError> {
    plan.was_started |= plan.writes() > 0;
    let settled = Cell::new(0);
    let count = |keys| {
        settled.set(settled.get() + keys);
        progress(settled.get());
    };
    let mut differences = Vec::from_iter(plan.differences.iter_mut().map(Some));
    let mut take = |at: &usize| differences[*at].take();
    let waves = waves
        .iter()
        .map(|wave| Vec::from_iter(wave.iter().filter_map(&mut take)));
    let waves = Vec::from_iter(waves);
    let others = differences.into_iter().flatten().filter(|it| it.is_write());
    write_all(cluster, others.rev().collect(), &count).await?;
    let mut has_failed = false;
    for mut wave in waves {
        // An object that has kept its newer version may need what is to be deleted.
        if has_failed && wave.iter().any(|it| !it.is_put()) {
            break;
        }
        let writes = stream::iter(&mut wave).map(Ok);
        let write = async |difference: &mut &mut Difference| {
            write_all(cluster, vec![difference], &count).await
        };
        writes.try_for_each_concurrent(WRITES_MAX, &write).await?;
        has_failed |= wave.iter().any(|it| it.status != WriteStatus::Done);
    }
    Ok(())
}

/// Writes the last of `pending` first. `count` gets the number of keys that a step has settled.
async fn write_all(
    cluster: &impl Writable,
    mut pending: Vec<&mut Difference>,
    count: &impl Fn(usize),
) -> Result<(), WriteError> {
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
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            Ok(()) => {}
        }
        batch.retain(|difference| difference.status == WriteStatus::Pending);
        if batch.len() < keys {
            attempts = 0;
        } else if attempts >= ATTEMPTS_MAX {
            return Err(WriteError::Contended);
        }
        count(keys - batch.len());
        pending.extend(batch.into_iter().rev());
    }
    Ok(())
}

fn size(difference: &Difference) -> usize {
    2 * difference.key().len() + difference.value().len() + OVERHEAD_BYTES
}

/// One attempt, which leaves pending what is to be retried.
async fn write(cluster: &impl Writable, batch: &mut [&mut Difference]) -> Result<(), Error> {
    let request = TxnRequest {
        compare: batch
            .iter()
            .map(|it| guard(it.key(), it.seen_revision()))
            .collect(),
        success: batch.iter().map(|it| operation(it)).collect(),
        failure: Vec::new(),
    };
    match cluster.txn(request).await {
        Ok(response) if response.succeeded => {
            for difference in batch {
                difference.status = WriteStatus::Done;
                difference.written_revision = response.header.as_ref().map_or(0, |it| it.revision);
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
    let pair = cluster.get(difference.key()).await?;
    let is_as_wanted = match (&pair, difference.action) {
        (pair, RestoreAction::Delete) => pair.is_none(),
        (None, _) => false,
        (Some(pair), _) => {
            pair.value == difference.value() && pair.lease == difference.lease_to_write()
        }
    };
    Ok(match pair.map_or(0, |pair| pair.mod_revision) {
        revision if is_as_wanted => {
            difference.written_revision = revision;
            WriteStatus::Done
        }
        revision if revision == difference.seen_revision() => WriteStatus::Pending,
        _ => WriteStatus::Conflict,
    })
}

/// Writes a value if its key still has this `mod_revision`.
pub(super) fn guarded_put(key: &Bytes, revision: i64, value: Vec<u8>) -> TxnRequest {
    let put = PutRequest {
        key: key.clone(),
        value: value.into(),
        ..PutRequest::default()
    };
    TxnRequest {
        compare: vec![guard(key, revision)],
        success: vec![RequestOp {
            request: Some(Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}

/// Holds while a key has this `mod_revision`; 0: while it is absent.
fn guard(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod as i32,
        result: CompareResult::Equal as i32,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

fn operation(difference: &Difference) -> RequestOp {
    let key = difference.key().clone();
    let request = match difference.action {
        RestoreAction::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }),
        _ => Request::RequestPut(PutRequest {
            key,
            value: difference.value(),
            lease: difference.lease_to_write(),
            ..PutRequest::default()
        }),
    };
    RequestOp {
        request: Some(request),
    }
}
