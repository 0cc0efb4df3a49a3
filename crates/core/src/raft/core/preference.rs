//! Chooses the member to which a leader transfers leadership: when it has to give it up, and when
//! another member has a higher priority (ADR 37).
//!
//! A leader that stops, or stalls while others do not, transfers at once to the best voter. A
//! transfer by priority waits for the target's probation, and counts as a strike against the target
//! until that is seen to lead.
//!
//! Invariants:
//! - Leadership only moves by raft's transfer. No vote depends on a priority.
//! - A transfer by priority needs a strictly higher one, so equal members never exchange
//!   leadership.

use etcd_witness::is_witness;

use super::Core;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{ProgressState, Role};
use crate::raft::preference::PROBATION_ELECTIONS;

/// The priority of a member that should not lead now.
pub(super) const UNFIT: i64 = i64::MIN;
/// Leading for this many election timeouts clears a member's strikes; failing as the leader earlier
/// adds one.
const STABLE_ELECTIONS: usize = 600;

impl Core {
    /// The priority that this member reports to the others.
    pub(super) fn advertised_priority(&self) -> i64 {
        if self.is_fit_to_lead() {
            self.config.priority
        } else {
            UNFIT
        }
    }

    pub(super) fn is_fit_to_lead(&self) -> bool {
        let is_disk_slow = self.writes.age_ticks() >= self.config.lag_ticks();
        let is_behind = !self.preference.is_caught_up(self.applied);
        let is_blocked = self.links.own.is_blocked || !self.links.is_dialable(self.config.id);
        let is_unfit = self.is_leaving
            || is_disk_slow
            || is_behind
            || is_blocked
            || self.preference.unfit_ticks > 0;
        !is_unfit
    }

    /// Keeps count of leaders that fail. Called when the leader changes.
    pub(super) fn observe_leader(&mut self) {
        let (now, (before, ticks)) = (self.soft_state(), self.preference.tenure);
        let (has_failed, election_ticks) = (self.suspects(before), self.config.election_ticks);
        let (preference, stable_ticks) = (&mut self.preference, STABLE_ELECTIONS * election_ticks);
        if now.leader == 0 || (now.term, now.leader) == (before.term, before.leader) {
            return;
        }
        preference.tenure = (now, 0);
        let has_stalled = std::mem::take(&mut preference.has_stalled);
        if ticks < stable_ticks && (has_failed || has_stalled) {
            preference.strike(before.leader);
        }
        if has_stalled {
            let extra = preference.probation(self.config.id) - PROBATION_ELECTIONS;
            preference.unfit_ticks = extra * election_ticks;
        }
        if preference.attempt.take() == Some(now.leader)
            && let Some(strikes) = preference.strikes.get_mut(&now.leader)
        {
            *strikes = strikes.saturating_sub(1);
        }
    }

    pub(super) fn tick_preference(&mut self) {
        let (node, preference) = (&self.node, &mut self.preference);
        let lag_ticks = self.config.lag_ticks();
        preference.commits.push_back(node.committed());
        if preference.commits.len() > lag_ticks {
            preference.commits.pop_front();
        }
        if node.leader() != 0 {
            preference.tenure.1 += 1;
            if preference.tenure.1 == STABLE_ELECTIONS * self.config.election_ticks {
                preference.strikes.remove(&node.leader());
            }
        }
        preference.unfit_ticks = preference.unfit_ticks.saturating_sub(1);
        preference.enter(node.term());
        let progress = |id: &u64| node.progress(*id);
        preference.strikes.retain(|id, _| progress(id).is_some());
        let commit = preference.commits.front().copied().unwrap_or(0);
        preference.followers.retain(|id, follower| {
            follower.silent_ticks += 1;
            let is_healthy = follower.silent_ticks <= lag_ticks
                && self.links.is_dialable(*id)
                && progress(id)
                    .is_some_and(|it| it.state == ProgressState::Replicate && it.matched >= commit);
            follower.healthy_ticks = (follower.healthy_ticks + 1) * usize::from(is_healthy);
            node.role() == Role::Leader && progress(id).is_some()
        });
        self.transfer_to_preferred();
    }

    /// Returns whether this leader's write queue has blocked writes for an election timeout while
    /// another voter keeps up. If all are overloaded, a transfer gains nothing.
    pub(super) fn tick_write_queue(&mut self) -> bool {
        let ticks = (self.preference.full_write_queue_ticks + 1)
            * usize::from(self.leads_with_full_write_queue());
        self.preference.full_write_queue_ticks = ticks;
        ticks > self.config.election_ticks
            && self.preference.followers.iter().any(|(id, it)| {
                self.node.is_voter(*id)
                    && !is_witness(*id)
                    && it.priority != UNFIT
                    && it.healthy_ticks >= self.config.lag_ticks()
            })
    }

    fn transfer_to_preferred(&mut self) {
        let (node, preference) = (&self.node, &mut self.preference);
        if node.role() != Role::Leader || node.transferee().is_some() || node.has_pending_conf() {
            return;
        }
        let (own, election_ticks) = (self.config.priority, self.config.election_ticks);
        let log = |text| self.lines.push(LineLevel::Info, LineKind::General, text);
        let mut best = None;
        for (&id, follower) in &preference.followers {
            let (priority, healthy_ticks) = (follower.priority, follower.healthy_ticks);
            if priority <= own || !node.is_voter(id) {
                continue;
            }
            let probation = preference.probation(id);
            if healthy_ticks >= probation * election_ticks {
                best = best.max(Some((priority, id)));
            } else if healthy_ticks == election_ticks {
                log(format!(
                    "{:x} with leader priority {own} prefers {id:x} with priority {priority}, \
                     once that has been healthy for {probation} election timeouts",
                    node.id()
                ));
            }
        }
        let Some((priority, id)) = best else {
            return;
        };
        log(format!(
            "{:x} with leader priority {own} is transferring leadership to {id:x} with priority {priority}",
            node.id()
        ));
        preference.followers.remove(&id);
        preference.strike(id);
        preference.attempt = Some(id);
        self.node.transfer_leader(id);
    }

    pub(super) fn transfer_to_any(&mut self) {
        self.transfer_to_best(|_| true);
    }

    /// Transfers leadership to the eligible voter that is connected and caught up, then has the
    /// highest priority, then the longest log.
    pub(super) fn transfer_to_best(&mut self, is_eligible: impl Fn(u64) -> bool) {
        let (node, preference) = (&self.node, &self.preference);
        if node.role() != Role::Leader || node.transferee().is_some() {
            return;
        }
        let is_voter = |id: &u64| *id != node.id() && !is_witness(*id) && !node.is_learner(*id);
        let voters = node
            .members()
            .filter(|(id, _)| is_voter(id) && is_eligible(*id));
        let active = voters.filter(|(_, progress)| progress.recent_active);
        let next = active.max_by_key(|(id, progress)| {
            // A member that stopped a moment ago still counts as active.
            let is_connected = progress.state == ProgressState::Replicate;
            let is_caught_up = preference.is_caught_up(progress.matched);
            let priority = match preference.followers.get(id) {
                _ if !self.links.is_dialable(*id) => UNFIT,
                Some(follower) if follower.silent_ticks > self.config.lag_ticks() => UNFIT,
                Some(follower) => follower.priority,
                None => 0,
            };
            (is_connected, is_caught_up, priority, progress.matched, *id)
        });
        if let Some((id, _)) = next {
            self.node.transfer_leader(id);
        }
    }
}
