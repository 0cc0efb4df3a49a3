//! Decides whether the leader of a pair can count on its follower, or needs the witness (ADR 46).
//!
//! Every engagement costs the second copy, so a follower that responds and makes progress is waited for, however slow it is. No
//! safety property depends on these decisions.

use etcd_witness::is_witness;
use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use super::preference::UNFIT;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{ProgressState, Role};
use crate::raft::pace::Pace;

/// Election timeouts for which a follower that reports no problem may acknowledge nothing.
const STALL_ELECTIONS: usize = 5;
/// An entry cannot be split, so it gets that time for each of these.
const STALL_BYTES: u64 = 256 << 10;

impl Core {
    /// The other voting member.
    pub(super) fn partner(&self) -> Option<u64> {
        let mut ids = self.node.members().map(|(id, _)| id);
        ids.find(|id| self.node.is_voter(*id) && *id != self.config.id && !is_witness(*id))
    }

    pub(super) fn begin_leading_with_witness(&mut self) {
        let (node, Some(state)) = (&self.node, &mut self.witness) else {
            return;
        };
        if node.role() != Role::Leader || state.term == node.term() {
            return;
        }
        (state.term, state.rejected) = (node.term(), None);
        state.is_alone =
            state.proxy.has_vote() || self.failover.deaths.keys().any(|id| node.is_voter(*id));
        (state.pace, state.led_ticks) = (Pace::default(), 0);
    }

    /// A death notice makes this leader engage at once.
    pub(super) fn witness_hears_of_death(&mut self, id: u64) {
        let is_partner = self.witness.is_some() && self.partner() == Some(id);
        if let Some(state) = self.witness.as_mut().filter(|_| is_partner) {
            state.is_alone = true;
            state.pace.suspend();
            self.preference.followers.remove(&id);
        }
    }

    pub(super) fn observe_append(&mut self, message: &Message) {
        if self.witness.is_some()
            && message.get_msg_type() == MessageType::MsgAppend
            && self.node.is_voter(message.to)
            && let Some(state) = &mut self.witness
        {
            state.pace.send(&message.entries);
        }
    }

    /// Whether this leader is the holder, although the other member may have every committed entry.
    pub(super) fn blocks_partner(&self) -> bool {
        self.witness.as_ref().is_some_and(|state| {
            self.node.role() == Role::Leader
                && state.proxy.may_be_holder()
                && self.partner().is_some()
                && self.node.committed() <= state.pace.offered()
        })
    }

    /// A leader engages after half an election timeout of silence: before its quorum check fails, and before a follower that is
    /// cut off asks for the witness's vote.
    pub(super) fn tick_partner(&mut self) {
        let partner = self.witness.as_ref().and_then(|_| self.partner());
        let (node, Some(state)) = (&self.node, &mut self.witness) else {
            return;
        };
        if node.role() != Role::Leader || state.term != node.term() {
            return;
        }
        let Some((id, progress)) = partner.and_then(|id| Some((id, node.progress(id)?))) else {
            (state.is_alone, state.pace) = (true, Pace::default());
            return;
        };
        let (lag_ticks, election_ticks) = (self.config.lag_ticks(), self.config.election_ticks);
        state.led_ticks += 1;
        state.pace.acknowledge(progress.matched);
        state.pace.tick(node.persisted());
        let (was_alone, follower) = (state.is_alone, self.preference.followers.get(&id));
        let is_silent = match follower {
            Some(follower) => follower.silent_ticks > lag_ticks,
            // A transfer by priority resets what is known about its target.
            None => was_alone || node.transferee().is_none() && state.led_ticks > lag_ticks,
        };
        // A follower whose disk hangs says so. Otherwise a large append may still be on its way.
        let is_unfit = follower.is_some_and(|it| it.priority == UNFIT);
        // Small writes must not time out meanwhile.
        let spare_ticks = (self.config.request_ticks as usize).saturating_sub(2 * election_ticks);
        let stall_ticks_max = if is_unfit {
            election_ticks
        } else {
            let periods = state.pace.awaited_bytes().div_ceil(STALL_BYTES).max(1);
            spare_ticks.clamp(election_ticks, STALL_ELECTIONS * election_ticks) * periods as usize
        };
        let is_away = is_silent || state.pace.stalled_ticks > stall_ticks_max;
        // A follower that is catching up with earlier terms is no second copy that waiting could keep.
        let is_behind = if was_alone {
            !node.has_committed_in_term() || !self.preference.is_caught_up(progress.matched)
        } else {
            !node.has_committed_in_term() && state.led_ticks >= election_ticks
        };
        state.is_alone = is_away || is_behind;
        if is_away || progress.state == ProgressState::Snapshot {
            state.pace.suspend();
        }
        if was_alone && !state.is_alone && state.proxy.is_engaged() {
            let text = format!(
                "{:x} releases the witness at term {}: {id:x} has caught up",
                node.id(),
                node.term()
            );
            self.lines.push(LineLevel::Info, LineKind::General, text);
        }
    }
}
