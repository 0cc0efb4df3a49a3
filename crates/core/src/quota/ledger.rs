//! Checks writes against quotas before they are proposed, and counts their growth until they are applied.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use hashbrown::HashMap;

use super::{Quota, Quotas};
use crate::mvcc::{Growth, View};
use etcd_base::go::{HumanBytes, quote};
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use etcd_base::pb::inspectpb::Usage;

/// Reading this revision fails on every member, and with it the whole transaction.
const GUARD_REVISION: i64 = i64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Keys,
    Bytes,
    /// Current records and history together.
    History,
}

/// A write would exceed a quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Exceeded {
    pub prefix: Bytes,
    pub limit: Limit,
    pub maximum: u64,
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "etcdserver: quota of prefix {} exceeded: ",
            quote(&self.prefix)
        )?;
        let bytes = HumanBytes(self.maximum);
        match self.limit {
            Limit::Keys => write!(f, "the limit is {} keys; delete keys", self.maximum)?,
            Limit::Bytes => write!(f, "the limit is {bytes}; delete keys")?,
            Limit::History => write!(
                f,
                "the limit is {bytes} including history; wait for a compaction, compact"
            )?,
        }
        f.write_str(" or raise it with etcdctl quota set")
    }
}

/// What a proposed write counts with; return it with [`Ledger::release`].
#[derive(Debug, Default)]
pub struct Charges {
    growths: Vec<(Bytes, Growth)>,
    /// Set if a branch was replaced by one that fails with "future revision". That error then stands for this one.
    pub guarded: Option<Exceeded>,
}

/// The growth of each prefix by the writes that this member has in flight.
#[derive(Debug, Default)]
pub struct Ledger(HashMap<Bytes, Growth>);

impl Ledger {
    /// Checks a command against `view`, which must include all writes whose charges were released.
    ///
    /// Which branch a transaction takes is only known when it is applied. If just one exceeds a quota, it is replaced by a guard.
    pub fn reserve(
        &mut self,
        quotas: &Quotas,
        view: &View,
        command: &mut Command,
    ) -> Result<Charges, Exceeded> {
        let mut charges = Charges::default();
        match command {
            Command::Put(put) => {
                for at in quotas.tallies.covering(&put.key) {
                    charges
                        .growths
                        .push(self.check(quotas, at, view.put_growth(put))?);
                }
            }
            Command::Txn(txn) => charges = self.check_txn(quotas, view, txn)?,
            _ => {}
        }
        for (prefix, growth) in &charges.growths {
            let pending = self.0.entry(prefix.clone()).or_default();
            *pending = pending.plus(*growth);
        }
        Ok(charges)
    }

    pub fn release(&mut self, charges: &Charges) {
        for (prefix, growth) in &charges.growths {
            if let Some(pending) = self.0.get_mut(prefix) {
                *pending = pending.combine(*growth, i64::saturating_sub);
                if *pending == Growth::default() {
                    self.0.remove(prefix);
                }
            }
        }
    }

    fn check_txn(
        &self,
        quotas: &Quotas,
        view: &View,
        txn: &mut TxnRequest,
    ) -> Result<Charges, Exceeded> {
        let success = self.check_branch(quotas, view, &txn.success);
        let Some(condition) = txn.compare.first() else {
            return Ok(Charges {
                growths: success?,
                guarded: None,
            });
        };
        let (growths, exceeded, branch) =
            match (success, self.check_branch(quotas, view, &txn.failure)) {
                (Ok(success), Ok(failure)) => {
                    return Ok(Charges {
                        growths: larger(success, failure),
                        guarded: None,
                    });
                }
                (Err(exceeded), Err(_)) => return Err(exceeded),
                (Err(exceeded), Ok(growths)) => (growths, exceeded, &mut txn.success),
                (Ok(growths), Err(exceeded)) => (growths, exceeded, &mut txn.failure),
            };
        // The condition shows that the caller may read this range.
        let guard = RangeRequest {
            key: condition.key.clone(),
            range_end: condition.range_end.clone(),
            revision: GUARD_REVISION,
            ..RangeRequest::default()
        };
        *branch = vec![RequestOp {
            request: Some(Request::RequestRange(guard)),
        }];
        Ok(Charges {
            growths,
            guarded: Some(exceeded),
        })
    }

    fn check_branch(
        &self,
        quotas: &Quotas,
        view: &View,
        ops: &[RequestOp],
    ) -> Result<Vec<(Bytes, Growth)>, Exceeded> {
        let mut written = BTreeSet::new();
        find_written(quotas, ops, &mut written);
        let check = |at: usize| {
            let (quota, usage) = (&quotas.quotas[at], quotas.tallies.usage()[at]);
            // Concurrent transactions can each count on deleting the same key. That must not go on beyond a limit.
            let is_within = quota.keys.is_none_or(|keys| usage.keys <= keys)
                && quota.bytes.is_none_or(|bytes| usage.live_bytes <= bytes);
            self.check(
                quotas,
                at,
                view.branch_growth(&quota.prefix, ops, is_within),
            )
        };
        written.into_iter().map(check).collect()
    }

    /// Returns the charge. Space that a write frees is only available once it is applied.
    fn check(
        &self,
        quotas: &Quotas,
        at: usize,
        growth: Growth,
    ) -> Result<(Bytes, Growth), Exceeded> {
        let (quota, usage): (&Quota, Usage) = (&quotas.quotas[at], quotas.tallies.usage()[at]);
        let growth = growth.combine(Growth::default(), i64::max);
        let pending = self.0.get(&quota.prefix).copied().unwrap_or_default();
        let stored = usage.live_bytes + usage.history_bytes;
        for (limit, maximum, used, pending, growth) in [
            (
                Limit::Keys,
                quota.keys,
                usage.keys,
                pending.keys,
                growth.keys,
            ),
            (
                Limit::Bytes,
                quota.bytes,
                usage.live_bytes,
                pending.live_bytes,
                growth.live_bytes,
            ),
            (
                Limit::History,
                quota.stored_bytes(),
                stored,
                pending.stored_bytes,
                growth.stored_bytes,
            ),
        ] {
            if let Some(maximum) =
                maximum.filter(|maximum| growth > 0 && used + (pending + growth) as u64 > *maximum)
            {
                return Err(Exceeded {
                    prefix: quota.prefix.clone(),
                    limit,
                    maximum,
                });
            }
        }
        Ok((quota.prefix.clone(), growth))
    }
}

/// Whether a branch of a transaction has been replaced by a guard.
pub fn is_guarded(txn: &TxnRequest) -> bool {
    [&txn.success, &txn.failure].iter().any(|ops| {
        matches!(&ops[..], [RequestOp { request: Some(Request::RequestRange(range)) }] if range.revision == GUARD_REVISION)
    })
}

/// Adds the positions of the quotas that cover a put.
fn find_written(quotas: &Quotas, ops: &[RequestOp], written: &mut BTreeSet<usize>) {
    for op in ops {
        match &op.request {
            Some(Request::RequestPut(put)) => written.extend(quotas.tallies.covering(&put.key)),
            Some(Request::RequestTxn(nested)) => {
                find_written(quotas, &nested.success, written);
                find_written(quotas, &nested.failure, written);
            }
            _ => {}
        }
    }
}

fn larger(mut one: Vec<(Bytes, Growth)>, other: Vec<(Bytes, Growth)>) -> Vec<(Bytes, Growth)> {
    for (prefix, growth) in other {
        match one.iter_mut().find(|(known, _)| *known == prefix) {
            Some((_, known)) => *known = known.combine(growth, i64::max),
            None => one.push((prefix, growth)),
        }
    }
    one
}
