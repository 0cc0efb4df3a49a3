//! Gathers the facts about slow disks, and acts on the verdicts of `raft/disks.rs` (ADR 37).

use etcd_witness::is_witness;

use super::Core;
use crate::raft::disks::{self, Leadership, Timer, TimerFacts};
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::Role;
use crate::raft::retention::Follower;

impl Core {
    /// The other voting members, as this leader has seen them.
    fn voting_followers(&self) -> impl Iterator<Item = (u64, &Follower)> {
        let followers = self.retention.followers.iter().map(|(id, it)| (*id, it));
        followers
            .filter(|&(id, _)| id != self.config.id && !is_witness(id) && self.node.is_voter(id))
    }

    /// Advances `raft`'s clocks.
    pub(super) fn tick_timers(&mut self) {
        let (role, elapsed) = (self.node.role(), self.node.election_elapsed());
        let timer = disks::judge_timer(TimerFacts {
            role,
            write_ticks: self.writes.age_ticks(),
            awaits_upstream: match role {
                Role::Leader => self.voting_followers().any(|(_, it)| !it.has_backpressure),
                _ => self.node.leader() != 0 && !self.binds_proposals(),
            },
            is_transferring: self.node.transferee().is_some(),
            request_ticks: self.config.request_ticks as usize,
            vote_ticks: self.campaign.vote_ticks,
        });
        self.campaign.vote_ticks = self.campaign.vote_ticks.saturating_sub(1);
        match (role, timer) {
            (Role::Leader, Timer::Runs) => self.node.tick(),
            (Role::Leader, Timer::Suspended) => {
                // Heartbeats continue.
                self.node.set_election_elapsed(elapsed.saturating_sub(1));
                self.node.tick();
            }
            (_, Timer::Suspended) => {}
            _ if self.can_campaign() && !self.awaits_witness() => {
                let is_due = elapsed + 1 >= self.node.election_timeout();
                self.campaign.count += u64::from(is_due && self.node.is_promotable());
                self.node.tick();
            }
            // Time continues, so that a campaign can start with the first tick after the disk has
            // recovered.
            (Role::Follower, _) => self.node.set_election_elapsed(elapsed + 1),
            // A candidate's time starts when its requests are sent, which is after its write.
            _ => {}
        }
    }

    /// Transfers leadership if this leader's disk is much slower than those of other voters.
    pub(super) fn tick_disks(&mut self) {
        self.writes.tick();
        let (node, config) = (&self.node, &self.config);
        for (id, follower) in &mut self.retention.followers {
            let matched = node.progress(*id).map_or(0, |it| it.matched);
            (follower.disk).tick(matched, node.persisted(), node.last_index(), config);
        }
        let write_ticks = self.writes.age_ticks();
        let better: Vec<_> = (self.voting_followers())
            .filter(|(_, it)| it.silent_ticks <= config.lag_ticks())
            .map(|(id, it)| (id, it.disk.advantage_ticks(write_ticks)))
            .filter(|(_, ticks)| *ticks > config.election_ticks)
            .collect();
        let Some(advantage_ticks) = better.iter().map(|(_, ticks)| *ticks).max() else {
            return;
        };
        let witness = self.witness.as_ref();
        let witness = witness.filter(|it| !it.store.is_failing() && !it.proxy.may_be_holder());
        let electors = better.iter().map(|(id, _)| *id);
        let is_quorum = node.is_quorum(electors.chain(witness.map(|it| it.id)));
        if disks::judge_leader(advantage_ticks, is_quorum, config) == Leadership::Keep {
            return;
        }
        if !std::mem::replace(&mut self.preference.has_stalled, true) {
            let text = format!(
                "{:x} is transferring leadership at term {} because its disk has stalled, and another voter's has not",
                config.id,
                node.term()
            );
            self.lines.push(LineLevel::Warning, LineKind::General, text);
        }
        self.transfer_to_best(|id| better.iter().any(|it| it.0 == id));
    }
}
