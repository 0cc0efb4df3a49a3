//! The leader's lease clock: proposes revocations of expired leases, and checkpoints of remaining
//! times.
//!
//! Invariants:
//! - Both are proposed only as the leader of the term whose clock they come from.
//! - Both are proposed with the lock on the deadlines held, so that they are ordered with grants
//!   and renewals.
//! - No round begins while a revocation of the previous one may still be applied in this term: a
//!   repetition could hit a later lease with the same ID.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::node::clock::Timed;
use crate::node::error::NodeError;
use crate::node::lease_state::LeaseState;
use crate::node::observer::Observer;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::LeaseRevokeRequest;
use etcd_base::types::LeaseId;
use etcd_core::lease::{Expiry, checkpoint_request};
use etcd_core::machine::{Command, Response};
use etcd_platform::metrics;

/// Interval for checking expired leases.
const INTERVAL: Duration = Duration::from_millis(100);
/// A lease whose revocation has failed is revoked again after this time, as in etcd.
const REVOKE_RETRY_MILLISECONDS: u64 = 3000;
/// Maximum number of leases recorded by one log entry.
const CHECKPOINTS_PER_ENTRY_MAX: usize = 1000;

/// Runs until the member stops.
pub(crate) async fn run(
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    lease_state: Arc<LeaseState>,
    checkpoint_interval: Option<Duration>,
) {
    let mut timer = tokio::time::interval(INTERVAL);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut next_checkpoint = tokio::time::Instant::now();
    loop {
        timer.tick().await;
        // Read first, so that the expired leases found below are proposed in this term or not at
        // all.
        let term = observer.status().term;
        // Until a new term's first entry is applied, the deadlines may be those of an earlier one.
        if observer.raft_status.led_term() > term {
            continue;
        }
        let revoked = lease_state.deadlines.with(|deadlines, now| {
            // Checked with the lock held, because the apply thread starts the clock at the
            // beginning of a term.
            let expired = deadlines.tick(now, observer.is_leader(), REVOKE_RETRY_MILLISECONDS);
            metrics::global().lease_expired.add(expired.len() as u64);
            // Also proposed with the lock held, so that no later lease has taken one of the IDs.
            deadlines
                .is_leading()
                .then(|| revoke(&observer, &proposals, term, &expired))
        });
        let Some(revoked) = revoked else {
            continue;
        };
        revoked.await;
        if let Some(interval) = checkpoint_interval {
            if tokio::time::Instant::now() >= next_checkpoint {
                next_checkpoint = tokio::time::Instant::now() + interval;
                checkpoint(&proposals, &lease_state.deadlines, term, interval).await;
            }
        }
    }
}

/// Proposes revocations at once. What it returns waits until each has been applied or never will
/// be, or the term has ended. Otherwise, on a slow disk, the next round would add to this one, and
/// clients would be rejected because of it. And a repeated revocation could follow the first one in
/// the log, and hit a later lease with the same ID.
///
/// Only the leader of `term` may propose this: under the next leader, the lease may have been
/// renewed.
pub(crate) fn revoke<'a>(
    observer: &'a Observer,
    proposals: &'a Proposals,
    term: u64,
    expired: &[LeaseId],
) -> impl Future<Output = ()> + use<'a> {
    let propose = move |command| proposals.propose(Some(term), command);
    let leads = move || observer.is_leader() && observer.status().term == term;
    revoke_with(propose, leads, expired)
}

fn revoke_with<P, L, F>(
    propose: P,
    leads: L,
    expired: &[LeaseId],
) -> impl Future<Output = ()> + use<P, L, F>
where
    P: Fn(Command) -> F,
    L: Fn() -> bool,
    F: Future<Output = Result<Response, NodeError>>,
{
    let revoke =
        |lease: &LeaseId| propose(Command::LeaseRevoke(LeaseRevokeRequest { id: lease.0 }));
    let revocations = join_all(expired.iter().map(revoke));
    let is_applied = |outcome: &_| matches!(outcome, Ok(_) | Err(NodeError::Apply(_)));
    async move {
        let is_known = |it: &_| is_applied(it) || matches!(it, Err(NodeError::TooManyRequests));
        if revocations.await.iter().all(is_known) {
            return;
        }
        // An entry that changes nothing is applied after all that were proposed before it.
        while leads() {
            let barrier = Command::LeaseCheckpoint(checkpoint_request(&[]));
            if is_applied(&propose(barrier).await) {
                return;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn checkpoint(
    proposals: &Proposals,
    deadlines: &Timed<Expiry>,
    term: u64,
    interval: Duration,
) {
    let proposed: Vec<_> = deadlines.with(|deadlines, now| {
        let remaining = deadlines.begin_checkpoint(now, interval.as_secs() as i64);
        // Proposed with the lock held, so that the entry with which a renewal clears a checkpoint
        // comes later.
        let propose = |some: &[_]| {
            (
                some.to_vec(),
                proposals.propose_lease_checkpoint(term, some),
            )
        };
        remaining
            .chunks(CHECKPOINTS_PER_ENTRY_MAX)
            .map(propose)
            .collect()
    });
    for (some, outcome) in proposed {
        if let Err(
            NodeError::TooManyRequests | NodeError::RequestTooLarge | NodeError::LeaderChanged,
        ) = outcome.await
        {
            deadlines.with(|deadlines, _| {
                some.iter()
                    .for_each(|(id, _)| deadlines.end_checkpoint(*id))
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use etcd_core::lease::LeaseError;
    use etcd_core::machine::ApplyError;

    #[tokio::test(start_paused = true)]
    async fn a_round_lasts_while_its_revocations_may_still_be_applied() {
        use NodeError::{Timeout, TooManyRequests};

        let applied = || NodeError::Apply(ApplyError::Lease(LeaseError::NotFound));
        for (mut outcomes, proposals) in [
            (vec![applied(), Timeout], 1),
            (vec![TooManyRequests, Timeout], 1),
            (
                vec![Timeout, Timeout, TooManyRequests, applied(), Timeout],
                4,
            ),
            (vec![Timeout, Timeout], 2),
        ] {
            let left = outcomes.len() - proposals;
            outcomes.reverse();
            // This member leads for as long as there are outcomes.
            let outcomes = Mutex::new(outcomes);
            let propose = |_| std::future::ready(Err(outcomes.lock().pop().unwrap()));
            revoke_with(propose, || !outcomes.lock().is_empty(), &[LeaseId(1)]).await;
            assert_eq!(outcomes.lock().len(), left);
        }
    }
}
