//! Checks writes against quotas before they are proposed, and counts their growth until they are
//! applied.
//!
//! The state machine does not enforce quotas, because members of etcd would not (ADR 36). The
//! proposer checks a write against the usage in its view plus the *charges* of its own writes in
//! flight. It does not know those of other members.
//!
//! Invariants:
//! - A charge is released only once the view includes its write, or that has failed.
//! - Space that a write frees is available to others only once it is applied.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use hashbrown::HashMap;

use super::{Quota, Quotas};
use crate::mvcc::{Growth, View};
use etcd_base::go::{HumanBytes, quote};
use etcd_base::pb::etcdserverpb::internal_raft_request::Command;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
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

/// How the error begins. Clients recognise it by that, so it must not change.
pub const EXCEEDED: &str = "etcdserver: quota of prefix";

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{EXCEEDED} {} exceeded: ", quote(&self.prefix))?;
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

/// The growth reserved for a proposed write; return it with [`Ledger::release`].
#[derive(Debug, Default)]
pub struct Charges {
    id: u64,
    growths: Vec<(Bytes, Growth)>,
    /// Set if a branch was replaced by one that fails with "future revision". That error then
    /// stands for this one.
    pub guarded: Option<Exceeded>,
}

/// The writes that this member has in flight.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The sum of the charges in flight by prefix. It counts a key once for each write.
    pending: HashMap<Bytes, Growth>,
    /// The puts in flight, by [`Charges::id`].
    puts: HashMap<u64, Vec<PutRequest>>,
    ids: u64,
}

impl Ledger {
    /// Checks a command against `view`, which must include all writes whose charges were released.
    ///
    /// Which branch a transaction takes is only known when it is applied. If just one exceeds a
    /// quota, it is replaced by a guard.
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
                    charges.growths.push(self.check(
                        quotas,
                        at,
                        view,
                        view.put_growth(put),
                        [&*put].into_iter(),
                    )?);
                }
            }
            Command::Txn(txn) => charges = self.check_txn(quotas, view, txn)?,
            _ => {}
        }
        for (prefix, growth) in &charges.growths {
            let pending = self.pending.entry(prefix.clone()).or_default();
            *pending = pending.plus(*growth);
        }
        if !charges.growths.is_empty() {
            let mut puts = Vec::new();
            match command {
                Command::Put(put) => puts.push(put.clone()),
                Command::Txn(txn) => find_puts(txn, &mut puts),
                _ => {}
            }
            self.ids += 1;
            charges.id = self.ids;
            self.puts.insert(charges.id, puts);
        }
        Ok(charges)
    }

    pub fn release(&mut self, charges: &Charges) {
        self.puts.remove(&charges.id);
        for (prefix, growth) in &charges.growths {
            if let Some(pending) = self.pending.get_mut(prefix) {
                *pending = pending.combine(*growth, i64::saturating_sub);
                if *pending == Growth::default() {
                    self.pending.remove(prefix);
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
                ..Charges::default()
            });
        };
        let (growths, exceeded, branch) =
            match (success, self.check_branch(quotas, view, &txn.failure)) {
                (Ok(success), Ok(failure)) => {
                    return Ok(Charges {
                        growths: larger(success, failure),
                        ..Charges::default()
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
            ..Charges::default()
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
            // Concurrent transactions can each count on deleting the same key. That must not go on
            // beyond a limit.
            let is_within = quota.keys.is_none_or(|keys| usage.keys <= keys)
                && quota.bytes.is_none_or(|bytes| usage.live_bytes <= bytes);
            let puts = ops.iter().filter_map(|op| match &op.request {
                Some(Request::RequestPut(put)) => Some(put),
                _ => None,
            });
            let growth = view.branch_growth(&quota.prefix, ops, is_within);
            self.check(quotas, at, view, growth, puts)
        };
        written.into_iter().map(check).collect()
    }

    /// Returns the charge of a write that is certain to run `puts`. Space that it frees is only
    /// available once it is applied.
    fn check<'a>(
        &self,
        quotas: &Quotas,
        at: usize,
        view: &View,
        growth: Growth,
        puts: impl Iterator<Item = &'a PutRequest>,
    ) -> Result<(Bytes, Growth), Exceeded> {
        let (quota, usage) = (&quotas.quotas[at], quotas.tallies.usage()[at]);
        let growth = positive(growth);
        let pending = self.pending.get(&quota.prefix).copied().unwrap_or_default();
        if let Err(exceeded) = check_limits(quota, usage, pending, growth) {
            if exceeded.limit == Limit::History {
                return Err(exceeded);
            }
            // Counting each key once takes a pass over all writes in flight, so it is only done
            // where it can help.
            check_limits(quota, usage, Growth::default(), growth)?;
            let mut by_key = self.pending_by_key(&quota.prefix, view);
            for put in puts {
                if let Some(other) = by_key.get_mut(&put.key) {
                    *other = positive(
                        other.combine(positive(view.put_growth(put)), i64::saturating_sub),
                    );
                }
            }
            let others = Growth {
                // Every put adds to the history.
                stored_bytes: pending.stored_bytes,
                ..by_key.into_values().fold(Growth::default(), Growth::plus)
            };
            check_limits(quota, usage, others, growth)?;
        }
        Ok((quota.prefix.clone(), growth))
    }

    /// The largest growth of each key under a prefix by a put in flight, in any branch.
    fn pending_by_key(&self, prefix: &[u8], view: &View) -> HashMap<&Bytes, Growth> {
        let mut by_key = HashMap::new();
        for put in self
            .puts
            .values()
            .flatten()
            .filter(|put| put.key.starts_with(prefix))
        {
            let largest: &mut Growth = by_key.entry(&put.key).or_default();
            *largest = largest.combine(view.put_growth(put), i64::max);
        }
        by_key
    }
}

fn positive(growth: Growth) -> Growth {
    growth.combine(Growth::default(), i64::max)
}

fn check_limits(
    quota: &Quota,
    usage: Usage,
    pending: Growth,
    growth: Growth,
) -> Result<(), Exceeded> {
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
    Ok(())
}

fn find_puts(txn: &TxnRequest, puts: &mut Vec<PutRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => puts.push(put.clone()),
            Some(Request::RequestTxn(nested)) => find_puts(nested, puts),
            _ => {}
        }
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
