//! Replaces a failed leader without waiting for a randomised election timeout (ADR 37).
//!
//! A follower has *lost* its leader after a failure hint, or after an election timeout of silence.
//! It then holds a *pre-vote round* among the other voters, but remains a follower, so a false
//! hint changes nothing that clients can see. Only voters that have also lost the leader respond,
//! and only to a member that outranks them, so the vote rarely splits. With a quorum it campaigns.
//! Raft's own timeout keeps running, and ends all of this.
//!
//! If the members' election timeouts differ, the longest among those that the quorum needs applies.

use std::cmp::Reverse;

use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use crate::raft::failover::{Rank, Suspicion};
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{Role, SoftState};

/// How long a member supports another one's pre-vote round. Rounds are repeated with every tick.
const SUPPORT_TICKS: usize = 2;

impl Core {
    /// A failure hint: all connections with this member are closed, and it refuses new ones. The
    /// hint may be false, and must be repeated while it holds.
    pub fn report_dead(&mut self, id: u64) {
        self.report_unreachable(id);
        self.failover.hints.insert(id, 0);
        self.witness_hears_of_failure(id);
        if id == self.node.leader()
            && let Some(suspicion) = self.suspect()
        {
            suspicion.is_dead = true;
            self.request_pre_votes();
        }
    }

    /// Holds this follower's proposals, which the removed leader would lose.
    pub(super) fn suspect_removed_leader(&mut self) {
        if let Some(suspicion) = self.suspect() {
            suspicion.is_removed = true;
        }
    }

    /// Whether the leader of this state seemed to have failed when it was last known.
    #[must_use]
    pub(crate) fn suspects(&self, state: SoftState) -> bool {
        let suspicion = self.failover.suspicion.as_ref();
        suspicion.is_some_and(|it| (it.term, it.leader) == (state.term, state.leader))
    }

    /// Suspects the current leader, if this member follows one.
    fn suspect(&mut self) -> Option<&mut Suspicion> {
        let state = self.soft_state();
        if state.role != Role::Follower || state.leader == 0 {
            return None;
        }
        if !self.suspects(state) {
            self.failover.suspicion = Some(Suspicion {
                term: state.term,
                leader: state.leader,
                ..Suspicion::default()
            });
        }
        self.failover.suspicion.as_mut()
    }

    pub(super) fn tick_failover(&mut self) {
        let election_ticks = self.config.election_ticks;
        self.failover.hints.retain(|_, ticks| {
            *ticks += 1;
            *ticks <= election_ticks
        });
        if self.node.election_elapsed() >= self.config.lag_ticks() {
            self.suspect();
        }
        if let Some(suspicion) = &mut self.failover.suspicion {
            suspicion.is_round_current = false;
            suspicion.supported.take_if(|(_, ticks)| {
                *ticks += 1;
                *ticks > SUPPORT_TICKS
            });
        }
        self.request_pre_votes();
    }

    pub(super) fn has_lost_leader(&self) -> bool {
        let node = &self.node;
        let Some(suspicion) = &self.failover.suspicion else {
            return false;
        };
        if !self.config.pre_vote || !self.suspects(self.soft_state()) {
            return false;
        }
        // A leader of etcd that was removed from a pair answers linearizable reads without a quorum
        // for another second, so the last voter waits for raft's longer timeout.
        if suspicion.is_removed && node.has_single_voter() {
            return false;
        }
        // If the others seemed dead as well, the fault is more likely in a proxy or firewall that
        // they share.
        let is_alive = |id: &u64| !self.failover.hints.contains_key(id);
        let alive = node.members().map(|(id, _)| id).filter(is_alive);
        node.election_elapsed() >= self.config.election_ticks
            || (suspicion.is_dead && node.is_quorum(alive))
    }

    fn can_request_pre_votes(&self) -> bool {
        self.node.is_promotable() && self.can_campaign() && !self.is_leaving
    }

    fn rank(&self) -> Rank {
        let node = &self.node;
        Rank {
            log_term: node.last_term(),
            index: node.last_index(),
            priority: self.advertised_priority(),
            id: Reverse(self.config.id),
        }
    }

    /// Requests pre-votes if that is due, and campaigns once a quorum has agreed.
    pub(super) fn request_pre_votes(&mut self) {
        if !self.has_lost_leader() || !self.can_request_pre_votes() {
            return;
        }
        let (rank, node) = (self.rank(), &mut self.node);
        let suspicion = self.failover.suspicion.as_mut();
        let Some(suspicion) = suspicion.filter(|it| it.supported.is_none()) else {
            return;
        };
        let agreed = suspicion.grants.keys().copied().chain([self.config.id]);
        if node.is_quorum(agreed) {
            let grants = std::mem::take(&mut suspicion.grants);
            node.campaign(grants.into_values());
            return self.settle_election_timeout();
        }
        if std::mem::replace(&mut suspicion.is_round_current, true) {
            return;
        }
        if !std::mem::replace(&mut suspicion.has_requested_pre_votes, true) {
            let cause = if suspicion.is_dead {
                "refuses connections"
            } else {
                "has been silent for an election timeout"
            };
            let text = format!(
                "{:x} is polling the other voters at term {} because leader {:x} {cause}",
                self.config.id, suspicion.term, suspicion.leader
            );
            self.lines.push(LineLevel::Info, LineKind::General, text);
        }
        let mut voters = node.conf_state().voters;
        voters.retain(|id| ![self.config.id, suspicion.leader].contains(id));
        node.send(voters.into_iter().map(|to| Message {
            msg_type: MessageType::MsgRequestPreVote as i32,
            from: self.config.id,
            to,
            term: suspicion.term + 1,
            log_term: rank.log_term,
            index: rank.index,
            ..Message::default()
        }));
    }

    /// Looks at a message before `raft` does. Returns whether `raft` should get it.
    pub(super) fn screen(&mut self, message: &Message, priority: i64) -> bool {
        let Some(suspicion) = &self.failover.suspicion else {
            return true;
        };
        let is_of_next_term = message.term == suspicion.term + 1;
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                if (message.term, message.from) == (suspicion.term, suspicion.leader)
                    && !suspicion.is_removed =>
            {
                self.failover.suspicion = None;
                true
            }
            MessageType::MsgRequestPreVote if is_of_next_term && self.has_lost_leader() => {
                self.supports(Rank::of(message, priority))
            }
            MessageType::MsgRequestPreVoteResponse
                if is_of_next_term && !message.reject && self.has_lost_leader() =>
            {
                if let Some(suspicion) = &mut self.failover.suspicion
                    && self.node.is_member(message.from)
                {
                    suspicion.grants.insert(message.from, message.clone());
                }
                self.request_pre_votes();
                false
            }
            _ => true,
        }
    }

    /// If two candidates of one term split the vote, the better one tries again after
    /// [`SUPPORT_TICKS`] instead of a timeout.
    pub(super) fn break_tie(&mut self, message: &Message) {
        let node = &self.node;
        if !self.config.pre_vote
            || node.role() != Role::Candidate
            || message.term != node.term()
            || message.get_msg_type() != MessageType::MsgRequestVote
        {
            return;
        }
        let own = self.rank();
        if own > Rank::of(message, own.priority) {
            let node = &mut self.node;
            let elapsed = node.election_timeout() - SUPPORT_TICKS;
            node.set_election_elapsed(node.election_elapsed().max(elapsed));
        }
    }

    /// Decides between another member's pre-vote round and this one's own.
    fn supports(&mut self, other: Rank) -> bool {
        let (own, can_request_pre_votes) = (self.rank(), self.can_request_pre_votes());
        let Some(suspicion) = &mut self.failover.suspicion else {
            return false;
        };
        let has_log = (other.log_term, other.index) >= (own.log_term, own.index);
        let is_best = match suspicion.supported {
            Some((best, _)) => other >= best,
            None => other > own || (has_log && !can_request_pre_votes),
        };
        if is_best {
            suspicion.supported = Some((other, 0));
            suspicion.grants.clear();
        } else {
            // It may have ignored this member's request because it had not lost the leader yet.
            suspicion.is_round_current = false;
            self.request_pre_votes();
        }
        is_best
    }
}
