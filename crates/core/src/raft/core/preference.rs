//! Chooses the member to which a leader transfers leadership: when it has to give it up, and when another member has a
//! higher priority (ADR 37).

use std::collections::{BTreeMap, VecDeque};

use super::Core;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{ProgressState, Role, SoftState};

/// The priority of a member that should not lead now.
const UNFIT: i64 = i64::MIN;
/// For how many election timeouts a member must be healthy before it gets leadership. Doubles with each strike.
const PROBATION_ELECTIONS: usize = 10;
const STRIKES_MAX: u32 = 8;
/// Leading for this many election timeouts clears a member's strikes; failing as the leader earlier adds one.
const STABLE_ELECTIONS: usize = 600;

#[derive(Default)]
pub(super) struct Preference {
    /// The commit index at each of the last ticks, oldest first. Whoever has reached the oldest is caught up.
    commits: VecDeque<u64>,
    /// Empty unless this member leads.
    followers: BTreeMap<u64, Follower>,
    /// The term in which `followers` were heard.
    term: u64,
    /// Kept by all members, so that it survives changes of leader and restarts of the member concerned.
    strikes: BTreeMap<u64, u32>,
    /// The last known leader, and the ticks for which it has led.
    tenure: (SoftState, usize),
    /// Whether this member's disk has hung while it led. To the others, that transfer looks like a planned one.
    pub(super) has_stalled: bool,
    /// The remainder of the waiting time that it has imposed on itself for that.
    unfit_ticks: usize,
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
    /// Notes a follower's response.
    pub(super) fn heard(&mut self, term: u64, id: u64, priority: i64) {
        self.enter(term);
        let follower = self.followers.entry(id).or_default();
        if std::mem::replace(&mut follower.priority, priority) != priority {
            follower.healthy_ticks = 0;
        }
        follower.silent_ticks = 0;
    }

    fn enter(&mut self, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.followers.clear();
        }
    }

    /// For how many election timeouts a member must be healthy.
    fn probation(&self, id: u64) -> usize {
        let strikes = self.strikes.get(&id).copied().unwrap_or(0);
        PROBATION_ELECTIONS << strikes.min(STRIKES_MAX)
    }

    fn is_caught_up(&self, index: u64) -> bool {
        self.commits.front().is_none_or(|commit| index >= *commit)
    }

    fn strike(&mut self, id: u64) {
        *self.strikes.entry(id).or_default() += 1;
    }
}

impl Core {
    /// The priority that this member reports to the others.
    pub(super) fn advertised_priority(&self) -> i64 {
        let is_disk_slow = (self.outstanding.front())
            .is_some_and(|write| write.age_ticks >= self.config.lag_ticks());
        let is_behind = !self.preference.is_caught_up(self.applied);
        match self.is_leaving || is_disk_slow || is_behind || self.preference.unfit_ticks > 0 {
            true => UNFIT,
            false => self.config.priority,
        }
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
        let (raft, preference) = (&self.node.raft, &mut self.preference);
        let lag_ticks = self.config.lag_ticks();
        preference.commits.push_back(raft.raft_log.committed);
        if preference.commits.len() > lag_ticks {
            preference.commits.pop_front();
        }
        if raft.leader_id != 0 {
            preference.tenure.1 += 1;
            if preference.tenure.1 == STABLE_ELECTIONS * self.config.election_ticks {
                preference.strikes.remove(&raft.leader_id);
            }
        }
        preference.unfit_ticks = preference.unfit_ticks.saturating_sub(1);
        preference.enter(raft.term);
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
        let (own, election_ticks) = (self.config.priority, self.config.election_ticks);
        let log = |text| self.lines.push(LineLevel::Info, LineKind::General, text);
        let mut best = None;
        for (
            &id,
            &Follower {
                priority,
                healthy_ticks,
                ..
            },
        ) in &preference.followers
        {
            if priority <= own || !raft.prs().conf().voters().contains(id) {
                continue;
            }
            let probation = preference.probation(id);
            if healthy_ticks >= probation * election_ticks {
                best = best.max(Some((priority, id)));
            } else if healthy_ticks == election_ticks {
                log(format!(
                    "{:x} with leader priority {own} prefers {id:x} with priority {priority}, \
                     once that has been healthy for {probation} election timeouts",
                    raft.id
                ));
            }
        }
        let Some((priority, id)) = best else {
            return;
        };
        log(format!(
            "{:x} with leader priority {own} is transferring leadership to {id:x} with priority {priority}",
            raft.id
        ));
        preference.followers.remove(&id);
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
