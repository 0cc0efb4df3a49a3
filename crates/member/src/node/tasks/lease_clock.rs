//! The leader's lease clock: proposes revocations of expired leases, and checkpoints of remaining times.

use std::time::Duration;

use futures_util::future::join_all;

use crate::node::error::NodeError;
use crate::node::tasks::capabilities::{LeaseDeadlines, Propose};
use etcd_base::pb::etcdserverpb::LeaseRevokeRequest;
use etcd_base::types::LeaseId;
use etcd_core::lease::checkpoint_request;
use etcd_core::machine::Command;
use etcd_platform::metrics;

/// Interval for checking expired leases.
const INTERVAL: Duration = Duration::from_millis(100);
/// A lease whose revocation has failed is revoked again after this time, as in etcd.
const REVOKE_RETRY_MILLISECONDS: u64 = 3000;
/// Maximum number of leases recorded by one log entry.
const CHECKPOINTS_PER_ENTRY_MAX: usize = 1000;

/// Runs until the member stops.
pub(crate) async fn run(node: impl Propose + LeaseDeadlines) {
    let mut timer = tokio::time::interval(INTERVAL);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let checkpoint_interval = node.settings().lease_checkpoint_interval;
    let mut next_checkpoint = tokio::time::Instant::now();
    loop {
        timer.tick().await;
        // Read first, so that the expired leases found below are proposed in this term or not at all.
        let term = node.status().term;
        // Until a new term's first entry is applied, the deadlines may be those of an earlier one.
        if node.led_term() > term {
            continue;
        }
        let revoked = node.deadlines().with(|leases, now| {
            // Checked with the lock held, because the apply thread starts the clock at the beginning of a term.
            let expired = leases.tick(now, node.is_leader(), REVOKE_RETRY_MILLISECONDS);
            metrics::global().lease_expired.add(expired.len() as u64);
            // Also proposed with the lock held, so that no later lease has taken one of the IDs.
            leases.is_leading().then(|| revoke(&node, term, &expired))
        });
        let Some(revoked) = revoked else {
            continue;
        };
        revoked.await;
        if let Some(interval) = checkpoint_interval {
            if tokio::time::Instant::now() >= next_checkpoint {
                next_checkpoint = tokio::time::Instant::now() + interval;
                checkpoint(&node, term, interval).await;
            }
        }
    }
}

/// Proposes revocations at once. What it returns waits until each has been applied or never will be, or the term has ended.
/// Otherwise, on a slow disk, the next round would add to this one, and clients would be rejected because of it. And a
/// repeated revocation could follow the first one in the log, and hit a later lease with the same ID.
///
/// Only the leader of `term` may propose this: under the next leader, the lease may have been renewed.
pub(crate) fn revoke<'a, N: Propose>(
    node: &'a N,
    term: u64,
    leases: &[LeaseId],
) -> impl Future<Output = ()> + use<'a, N> {
    let revocations = join_all(leases.iter().map(|lease| {
        let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: lease.0 });
        node.propose(Some(term), revoke)
    }));
    let is_applied = |outcome: &_| matches!(outcome, Ok(_) | Err(NodeError::Apply(_)));
    async move {
        let is_known = |it: &_| is_applied(it) || matches!(it, Err(NodeError::TooManyRequests));
        if revocations.await.iter().all(is_known) {
            return;
        }
        // An entry that changes nothing is applied after all that were proposed before it.
        while node.is_leader() && node.status().term == term {
            let barrier = Command::LeaseCheckpoint(checkpoint_request(&[]));
            if is_applied(&node.propose(Some(term), barrier).await) {
                return;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn checkpoint(node: &(impl Propose + LeaseDeadlines), term: u64, interval: Duration) {
    let leases = node.deadlines();
    let proposed: Vec<_> = leases.with(|leases, now| {
        let remaining = leases.begin_checkpoint(now, interval.as_secs() as i64);
        // Proposed with the lock held, so that the entry with which a renewal clears a checkpoint comes later.
        let propose = |some: &[_]| {
            (
                some.to_vec(),
                node.propose(
                    Some(term),
                    Command::LeaseCheckpoint(checkpoint_request(some)),
                ),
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
            leases.with(|leases, _| some.iter().for_each(|(id, _)| leases.end_checkpoint(*id)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::sync::watch;

    use super::*;
    use crate::node::settings::{Identity, Settings};
    use crate::node::shared::Status;
    use crate::node::tasks::capabilities::Observe;
    use etcd_base::types::MemberId;
    use etcd_core::lease::LeaseError;
    use etcd_core::machine::{ApplyError, Published, Response};

    /// Leads term 1 for as long as it has outcomes for proposals, last first.
    #[derive(Clone)]
    struct Leader(Arc<Mutex<Vec<NodeError>>>);

    impl Observe for Leader {
        fn identity(&self) -> &Identity {
            unreachable!()
        }
        fn settings(&self) -> &Settings {
            unreachable!()
        }
        fn status(&self) -> Status {
            Status {
                term: 1,
                ..Status::default()
            }
        }
        fn snapshot_index(&self) -> u64 {
            0
        }

        fn is_leader(&self) -> bool {
            !self.0.lock().is_empty()
        }
        fn leader_changes(&self) -> watch::Receiver<u64> {
            unreachable!()
        }
        fn view(&self) -> Arc<Published> {
            unreachable!()
        }
        fn is_connected(&self, _: MemberId) -> bool {
            unreachable!()
        }
    }

    impl Propose for Leader {
        fn propose(
            &self,
            _: Option<u64>,
            _: Command,
        ) -> impl Future<Output = Result<Response, NodeError>> + Send {
            std::future::ready(Err(self.0.lock().pop().unwrap()))
        }
    }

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
            let leader = Leader(Arc::new(Mutex::new(outcomes)));
            revoke(&leader, 1, &[LeaseId(1)]).await;
            assert_eq!(leader.0.lock().len(), left);
        }
    }
}
