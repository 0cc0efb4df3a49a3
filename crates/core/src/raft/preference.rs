//! The state from which `core/preference.rs` chooses the preferred leader.
//!
//! A follower must be healthy for a *probation* before its priority moves leadership. Each *strike*
//! doubles that time, up to a limit. What is known about followers holds for one term; strikes
//! outlast terms, but not this process.
//!
//! Members of upstream etcd do not report whom they can dial, so a firewall that blocks only them
//! is noticed once it cuts their open connections. While one member can dial nobody, no follower is
//! healthy, and priorities cause no transfer.

use std::collections::{BTreeMap, VecDeque};

use super::output::SoftState;

/// For how many election timeouts a member must be healthy before it gets leadership. Doubles with
/// each strike.
pub(super) const PROBATION_ELECTIONS: usize = 10;
const STRIKES_MAX: u32 = 8;

#[derive(Default)]
pub(super) struct Preference {
    /// The commit index at each of the last ticks, oldest first. A member that has reached the
    /// oldest is caught up.
    pub(super) commits: VecDeque<u64>,
    /// Empty unless this member leads.
    pub(super) followers: BTreeMap<u64, Follower>,
    /// The term in which `followers` responded.
    pub(super) term: u64,
    /// Failures as leader, per member. All members count them, so that they survive leader changes
    /// and restarts.
    pub(super) strikes: BTreeMap<u64, u32>,
    /// The last known leader, and the ticks for which it has led.
    pub(super) tenure: (SoftState, usize),
    /// The consecutive ticks for which this member has led with a full write queue.
    pub(super) full_write_queue_ticks: usize,
    /// Whether this member's disk or state machine has stalled while it led. To the others, that
    /// transfer looks like a planned one.
    pub(super) has_stalled: bool,
    /// The remaining ticks for which this member declares itself unfit to lead after a disk stall.
    pub(super) unfit_ticks: usize,
    /// The target of this member's last transfer. It has a strike until it is seen to lead.
    pub(super) attempt: Option<u64>,
}

#[derive(Default)]
pub(super) struct Follower {
    pub(super) priority: i64,
    pub(super) silent_ticks: usize,
    pub(super) healthy_ticks: usize,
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

    pub(super) fn enter(&mut self, term: u64) {
        if std::mem::replace(&mut self.term, term) != term {
            self.followers.clear();
        }
    }

    /// For how many election timeouts a member must be healthy.
    pub(super) fn probation(&self, id: u64) -> usize {
        let strikes = self.strikes.get(&id).copied().unwrap_or(0);
        PROBATION_ELECTIONS << strikes.min(STRIKES_MAX)
    }

    pub(super) fn is_caught_up(&self, index: u64) -> bool {
        self.commits.front().is_none_or(|commit| index >= *commit)
    }

    pub(super) fn strike(&mut self, id: u64) {
        *self.strikes.entry(id).or_default() += 1;
    }
}
