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
        let retry = node.settings().request_timeout().as_millis() as u64;
        // Read first, so that the expired leases found below are proposed in this term or not at all.
        let term = node.status().term;
        let expired = node.deadlines().with(|leases, now| {
            // Checked with the lock held, because the apply thread starts the clock at the beginning of a term.
            let expired = leases.tick(now, node.is_leader(), retry);
            leases.is_leading().then_some(expired)
        });
        let Some(expired) = expired else {
            continue;
        };
        metrics::global().lease_expired.add(expired.len() as u64);
        revoke(&node, Some(term), &expired).await;
        if let Some(interval) = checkpoint_interval {
            if tokio::time::Instant::now() >= next_checkpoint {
                next_checkpoint = tokio::time::Instant::now() + interval;
                checkpoint(&node, term, interval).await;
            }
        }
    }
}

/// Revokes leases and waits for the results. Otherwise, on a slow disk, the next round would add to this one, and
/// clients would be rejected because of it. Leases that could not be revoked are returned again after the retry time.
///
/// Only the leader of `term` may propose this: under the next leader, the lease may have been renewed.
pub(crate) async fn revoke(node: &impl Propose, term: Option<u64>, leases: &[LeaseId]) {
    let revocations = leases.iter().map(|lease| {
        let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: lease.0 });
        node.propose(term, revoke)
    });
    join_all(revocations).await;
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
