//! Chooses the member to which a leader transfers leadership: when it has to give it up, and when another member has a
//! higher priority (ADR 37).

use std::collections::{BTreeMap, VecDeque};

use super::Core;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{ProgressState, Role};

/// The priority of a member that should not lead now.
const UNFIT: i64 = i64::MIN;
/// For how many election timeouts a member must be healthy before it gets leadership. Doubles with each strike.
const PROBATION_ELECTIONS: usize = 10;
const STRIKES_MAX: u32 = 8;
/// Leading for this many election timeouts clears a member's strikes; losing leadership earlier adds one.
const STABLE_ELECTIONS: usize = 600;

#[derive(Default)]
pub(super) struct Preference {
    /// The commit index at each of the last ticks, oldest first. Whoever has reached the oldest is caught up.
    commits: VecDeque<u64>,
    /// Empty unless this member leads.
    followers: BTreeMap<u64, Follower>,
    /// Kept by all members, so that it survives changes of leader and restarts of the member concerned.
    strikes: BTreeMap<u64, u32>,
    /// The last known leader, and the ticks for which it has led.
    tenure: (u64, usize),
    /// The target of this member's last transfer. It has a strike until it is seen to lead.
    attempt: Option<u64>,
}

#[derive(Default)]
struct Follower {
    priority: i64,
    silent_ticks: usize,
    healthy_ticks: usize,
}

impl Preference {
    /// Notes a heartbeat response.
    pub(super) fn heard(&mut self, id: u64, priority: i64) {
        let follower = self.followers.entry(id).or_default();
        if std::mem::replace(&mut follower.priority, priority) != priority {
            follower.healthy_ticks = 0;
        }
        follower.silent_ticks = 0;
    }

    fn is_caught_up(&self, index: u64) -> bool {
        self.commits.front().is_none_or(|commit| index >= *commit)
    }

    fn strike(&mut self, id: u64) {
        *self.strikes.entry(id).or_default() += 1;
    }

    fn observe_leader(&mut self, leader: u64, stable_ticks: usize) {
        let (before, ticks) = self.tenure;
        if leader == before {
            self.tenure.1 = ticks.saturating_add(1);
            if ticks == stable_ticks {
                self.strikes.remove(&leader);
            }
            return;
        }
        self.tenure = (leader, 0);
        if ticks < stable_ticks {
            self.strike(before);
        }
        if self.attempt.take() == Some(leader)
            && let Some(strikes) = self.strikes.get_mut(&leader)
        {
            *strikes = strikes.saturating_sub(1);
        }
    }
}

impl Core {
    /// The priority that this member reports to the others.
    pub(super) fn advertised_priority(&self) -> i64 {
        let is_disk_slow = (self.outstanding.front())
            .is_some_and(|write| write.age_ticks >= self.config.lag_ticks());
        match self.is_leaving || is_disk_slow || !self.preference.is_caught_up(self.applied) {
            true => UNFIT,
            false => self.config.priority,
        }
    }

    pub(super) fn tick_preference(&mut self) {
        let (raft, preference) = (&self.node.raft, &mut self.preference);
        let lag_ticks = self.config.lag_ticks();
        preference.commits.push_back(raft.raft_log.committed);
        if preference.commits.len() > lag_ticks {
            preference.commits.pop_front();
        }
        if raft.leader_id != 0 {
            let stable_ticks = STABLE_ELECTIONS * self.config.election_ticks;
            preference.observe_leader(raft.leader_id, stable_ticks);
        }
        let progress = |id: &u64| raft.prs().get(*id);
        preference.strikes.retain(|id, _| progress(id).is_some());
        let commit = preference.commits.front().copied().unwrap_or(0);
        preference.followers.retain(|id, follower| {
            follower.silent_ticks += 1;
            let is_healthy = follower.silent_ticks <= lag_ticks
                && progress(id)
                    .is_some_and(|it| it.state == ProgressState::Replicate && it.matched >= commit);
            follower.healthy_ticks = (follower.healthy_ticks + 1) * usize::from(is_healthy);
            raft.state == Role::Leader && progress(id).is_some()
        });
        self.transfer_to_preferred();
    }

    fn transfer_to_preferred(&mut self) {
        let (raft, preference) = (&self.node.raft, &mut self.preference);
        if raft.state != Role::Leader || raft.lead_transferee.is_some() || raft.has_pending_conf() {
            return;
        }
        let is_eligible = |(id, follower): &(&u64, &mut Follower)| {
            let strikes = preference.strikes.get(id).copied().unwrap_or(0);
            let probation = PROBATION_ELECTIONS << strikes.min(STRIKES_MAX);
            follower.priority > self.config.priority
                && follower.healthy_ticks >= probation * self.config.election_ticks
                && raft.prs().conf().voters().contains(**id)
        };
        let eligible = preference.followers.iter_mut().filter(is_eligible);
        let Some((&id, follower)) = eligible.max_by_key(|(_, follower)| follower.priority) else {
            return;
        };
        let text = format!(
            "{:x} with leader priority {} is transferring leadership to {id:x} with priority {}",
            raft.id, self.config.priority, follower.priority
        );
        self.lines.push(LineLevel::Info, LineKind::General, text);
        follower.healthy_ticks = 0;
        preference.strike(id);
        preference.attempt = Some(id);
        self.node.transfer_leader(id);
    }

    /// Transfers leadership to the voter that is connected and caught up, then has the highest priority, then the longest log.
    pub(super) fn hand_over(&mut self) {
        let (raft, preference) = (&self.node.raft, &self.preference);
        if raft.state != Role::Leader || raft.lead_transferee.is_some() {
            return;
        }
        let is_voter = |id: &u64| *id != raft.id && !raft.prs().conf().learners().contains(id);
        let voters = raft.prs().iter().filter(|(id, _)| is_voter(id));
        let active = voters.filter(|(_, progress)| progress.recent_active);
        let next = active.max_by_key(|(id, progress)| {
            // A member that stopped a moment ago still counts as active.
            let is_connected = progress.state == ProgressState::Replicate;
            let is_caught_up = preference.is_caught_up(progress.matched);
            let priority = match preference.followers.get(id) {
                Some(follower) if follower.silent_ticks > self.config.lag_ticks() => UNFIT,
                Some(follower) => follower.priority,
                None => 0,
            };
            (is_connected, is_caught_up, priority, progress.matched, **id)
        });
        if let Some((&id, _)) = next {
            self.node.transfer_leader(id);
        }
    }
}
