//! Reconciles the membership with the raft configuration that was stored or sent with it (ADR 48).
//!
//! Either can be stale: the configuration in the data of earlier releases, the membership if it
//! came from etcd 3.5. A member only ever advances from learner to voter to removed, so the later
//! of its two states is the true one.

use crate::node::error::StartError;
use crate::node::startup::error::UnusableData;
use etcd_base::pb::conf_state_eq;
use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::MemberId;
use etcd_core::machine::Machine;

/// Fails if the membership lacks a voter: without it the quorum would be too small, and its URLs
/// are unknown.
pub(super) fn check_voters(machine: &Machine, stored: &ConfState) -> Result<(), StartError> {
    let membership = machine.publish().membership;
    let listed = membership.conf_state();
    let is_known = |id: &u64| {
        listed.voters.contains(id)
            || listed.learners.contains(id)
            || membership.is_removed(MemberId(*id))
    };
    match stored.voters.iter().find(|id| !is_known(id)) {
        Some(id) => Err(UnusableData::UnlistedVoter(MemberId(*id)).into()),
        None => Ok(()),
    }
}

/// Returns whether the next checkpoint corrects anything.
pub(super) fn reconcile(machine: &mut Machine, stored: &ConfState) -> bool {
    let promoted = machine.complete_promotions(&stored.voters);
    if promoted > 0 {
        tracing::warn!(
            members = promoted,
            "corrected voters that the database listed as learners"
        );
    }
    let derived = machine.publish().membership.conf_state();
    let differs = !conf_state_eq(&derived, stored);
    if differs {
        log_correction(stored, &derived);
    }
    differs || promoted > 0
}

fn log_correction(stored: &ConfState, correct: &ConfState) {
    let text = |it: &ConfState| format!("voters {:x?}, learners {:x?}", it.voters, it.learners);
    tracing::warn!(
        stored = text(stored),
        membership = text(correct),
        fix = "a member may have diverged: compare the members as docs/upgrade.md describes",
        "corrected a raft configuration that differed from the membership"
    );
}
