//! Decides whether the leader of a pair can count on its follower, or needs the witness (ADR 46).
//!
//! Every engagement costs the second copy, so a follower that responds and makes progress is waited
//! for while clients can. No safety property depends on these decisions.

use etcd_witness::is_witness;
use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use super::preference::UNFIT;
use crate::raft::config::Config;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{ProgressState, Role};
use crate::raft::pace::Pace;

/// Election timeouts for which a follower that responds may acknowledge nothing.
const STALL_ELECTIONS: usize = 5;
/// An entry cannot be split, so it gets that time for each of these.
const STALL_BYTES: u64 = 256 << 10;

#[derive(Clone, Copy, Debug, Default)]
struct PartnerFacts {
    is_silent: bool,
    /// It reports a problem of its own, such as a slow disk, so it gets less time.
    is_unfit: bool,
    /// See [`Pace::stalled_ticks`] and [`Pace::awaited_bytes`].
    stalled_ticks: usize,
    awaited_bytes: u64,
    /// The last verdict was not [`Partner::Present`].
    was_alone: bool,
    /// It has what was committed half an election timeout ago, and that includes an entry of this
    /// term.
    is_caught_up: bool,
    /// It is known to lack entries of earlier terms, and the leader has committed none of its own.
    lacks_earlier_terms: bool,
    led_ticks: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Partner {
    /// The leader waits for it.
    Present,
    /// It is catching up, so it is no second copy that waiting could keep.
    Behind,
    Away,
}

/// Only time tells a slow disk from one that hangs, so the leader waits for as long as its clients
/// can.
fn judge_partner(facts: PartnerFacts, config: &Config) -> Partner {
    let election_ticks = config.election_ticks;
    // Small writes must not time out meanwhile.
    let spare_ticks = (config.request_ticks as usize).saturating_sub(2 * election_ticks);
    let period = spare_ticks.clamp(election_ticks, STALL_ELECTIONS * election_ticks);
    let stall_ticks_max = if facts.is_unfit {
        // A write waits for the sync in progress, and then for its own.
        election_ticks.max(period / 2)
    } else {
        period * facts.awaited_bytes.div_ceil(STALL_BYTES).max(1) as usize
    };
    let is_behind = if facts.was_alone {
        !facts.is_caught_up
    } else {
        facts.lacks_earlier_terms && facts.led_ticks >= election_ticks
    };
    if facts.is_silent || facts.stalled_ticks > stall_ticks_max {
        Partner::Away
    } else if is_behind {
        Partner::Behind
    } else {
        Partner::Present
    }
}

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
            state.proxy.has_vote() || self.failover.hints.keys().any(|id| node.is_voter(*id));
        (state.pace, state.led_ticks) = (Pace::default(), 0);
    }

    /// A failure hint makes this leader engage at once.
    pub(super) fn witness_hears_of_failure(&mut self, id: u64) {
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

    /// A leader engages after half an election timeout of silence: before its quorum check fails,
    /// and before a follower that is cut off asks for the witness's vote.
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
        let lag_ticks = self.config.lag_ticks();
        state.led_ticks += 1;
        state.pace.acknowledge(progress.matched);
        state.pace.tick(node.persisted());
        let (was_alone, follower) = (state.is_alone, self.preference.followers.get(&id));
        let is_silent = match follower {
            Some(follower) => follower.silent_ticks > lag_ticks,
            // A transfer by priority resets what is known about its target.
            None => was_alone || node.transferee().is_none() && state.led_ticks > lag_ticks,
        };
        // Until a probe is rejected, the follower may merely be syncing this term's first entry.
        let first_lacked = match progress.state {
            ProgressState::Probe => progress.next,
            _ => progress.matched + 1,
        };
        let facts = PartnerFacts {
            is_silent,
            is_unfit: follower.is_some_and(|it| it.priority == UNFIT),
            stalled_ticks: state.pace.stalled_ticks,
            awaited_bytes: state.pace.awaited_bytes(),
            was_alone,
            is_caught_up: node.has_committed_in_term()
                && self.preference.is_caught_up(progress.matched),
            lacks_earlier_terms: !node.has_committed_in_term()
                && node.term_at(first_lacked.min(node.last_index())) < node.term(),
            led_ticks: state.led_ticks,
        };
        let verdict = judge_partner(facts, &self.config);
        state.is_alone = verdict != Partner::Present;
        if verdict == Partner::Away || progress.state == ProgressState::Snapshot {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_responds_is_waited_for() {
        type Change = fn(&mut PartnerFacts);
        let cases: [(Change, _); 10] = [
            (|it| it.led_ticks = 99, Partner::Present),
            (|it| it.is_silent = true, Partner::Away),
            (|it| it.stalled_ticks = 50, Partner::Present),
            (|it| it.stalled_ticks = 51, Partner::Away),
            (
                |it| (it.stalled_ticks, it.awaited_bytes) = (99, 300_000),
                Partner::Present,
            ),
            (
                |it| (it.lacks_earlier_terms, it.led_ticks) = (true, 9),
                Partner::Present,
            ),
            (
                |it| (it.lacks_earlier_terms, it.led_ticks) = (true, 10),
                Partner::Behind,
            ),
            (
                |it| (it.stalled_ticks, it.awaited_bytes, it.is_unfit) = (26, 300_000, true),
                Partner::Away,
            ),
            (|it| it.was_alone = true, Partner::Behind),
            (
                |it| (it.was_alone, it.is_caught_up) = (true, true),
                Partner::Present,
            ),
        ];
        for (change, expected) in cases {
            let mut facts = PartnerFacts::default();
            change(&mut facts);
            assert_eq!(
                judge_partner(facts, &Config::new(1, 1)),
                expected,
                "{facts:?}"
            );
        }
    }
}
