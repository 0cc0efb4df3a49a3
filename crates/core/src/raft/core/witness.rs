//! Speaks for a witness (ADR 46). `raft` sees an ordinary voter, whose responses this member supplies as far as its
//! [`WitnessProxy`](etcd_witness::WitnessProxy) permits. Without a witness, `Core::arbitration` is `None` and nothing here runs.

use etcd_witness::{EntryId, MemberView, Standing, StoreResponse, VoteRejected, is_witness};
use raft_proto::eraftpb::{Message, MessageType};

use super::{Core, is_conf_change};
use crate::raft::arbitration::{Arbitration, WitnessRequest, WitnessStatus};
use crate::raft::conf_change;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::Role;
use crate::raft::validate::NUMBER_MAX;

/// A candidate that the other member has not responded to by then asks the witness.
const VOTE_TICKS: usize = 2;
/// Election timeouts between two reads of an idle witness, which show whether the store works.
const PROBE_ELECTIONS: usize = 10;

impl Core {
    /// Ends a [`WitnessRequest`]. Each must get a response, after a timeout at the latest.
    pub fn witness_responded(&mut self, witness: u64, response: StoreResponse) {
        let response = match response {
            StoreResponse::Stored(record) if record.term > NUMBER_MAX => StoreResponse::Unknown,
            response => response,
        };
        let Some(view) = self.witness_view() else {
            return;
        };
        let Some(state) = self.arbitration.as_mut().filter(|it| it.id == witness) else {
            return;
        };
        let was_engaged = state.proxy.is_engaged();
        state.proxy.respond(response, &view);
        (state.has_failed, state.has_read) = (response == StoreResponse::Unknown, true);
        if let Some(term) = state.proxy.later_term(&view) {
            self.node.step_down(term);
            return self.settle_election_timeout();
        }
        if state.proxy.is_engaged() && !was_engaged {
            let text = format!(
                "{:x} has engaged the witness at term {}: new entries have a single copy",
                view.id, view.term
            );
            self.lines.push(LineLevel::Warning, LineKind::General, text);
        }
        let wanted = state
            .pre_vote_wanted
            .take()
            .filter(|term| *term == view.term + 1);
        let pre_vote = wanted.zip(state.proxy.pre_vote(&view));
        if let Some((_, verdict)) = pre_vote {
            state.rejected = verdict.err();
        } else if let Some(verdict) = state.proxy.vote(&view) {
            state.rejected = verdict
                .err()
                .filter(|it| !matches!(it, VoteRejected::Voted { .. }));
        }
        if let Some((term, Ok(()))) = pre_vote {
            state.pre_vote_granted = term;
            let grant = self.of_witness(witness, MessageType::MsgRequestPreVoteResponse);
            // It is late if this member has found a leader meanwhile.
            let _ = self.step_unchecked(Message { term, ..grant }, 0);
        } else if state.proxy.has_vote() && view.standing == Standing::Candidate {
            let vote = self.of_witness(witness, MessageType::MsgRequestVoteResponse);
            let _ = self.step_unchecked(vote, 0);
        }
    }

    #[must_use]
    pub fn witness_status(&self) -> Option<WitnessStatus> {
        let (state, node) = (self.arbitration.as_ref()?, &self.node);
        let partner = self.partner().and_then(|id| node.progress(id));
        let is_redundant = partner.is_some_and(|it| state.proxy.is_redundant(it.matched));
        Some(WitnessStatus {
            id: state.id,
            is_single_copy: node.role() == Role::Leader && (state.is_alone || !is_redundant),
            rejected: state
                .rejected
                .filter(|_| node.leader() == 0 || self.has_lost_leader()),
        })
    }

    /// Follows the configuration.
    pub(super) fn find_witness(&mut self) {
        let mut ids = self.node.members().map(|(id, _)| id);
        let found = ids.find(|id| is_witness(*id));
        if found != self.arbitration.as_ref().map(|it| it.id) {
            self.arbitration = found.map(|id| {
                Box::new(Arbitration {
                    id,
                    idle_ticks: PROBE_ELECTIONS * self.config.election_ticks,
                    ..Arbitration::default()
                })
            });
        }
    }

    /// The other voting member.
    fn partner(&self) -> Option<u64> {
        let mut ids = self.node.members().map(|(id, _)| id);
        ids.find(|id| self.node.is_voter(*id) && *id != self.config.id && !is_witness(*id))
    }

    fn witness_view(&self) -> Option<MemberView> {
        let (state, node) = (self.arbitration.as_ref()?, &self.node);
        let index = node.persisted();
        let durable = EntryId {
            term: node.term_at(index),
            index,
        };
        let (standing, is_alone) = match node.role() {
            Role::Candidate if self.persisted_term == node.term() => {
                let is_alone =
                    state.pre_vote_granted == node.term() || node.election_elapsed() >= VOTE_TICKS;
                (Standing::Candidate, is_alone)
            }
            // A leader that stops must not block its successor.
            Role::Leader => {
                let may_engage = durable.term == node.term() && !self.is_leaving;
                let is_alone = state.term == node.term() && state.is_alone;
                (
                    Standing::Leader,
                    is_alone && (may_engage || state.proxy.is_engaged()),
                )
            }
            _ => (Standing::Follower, false),
        };
        Some(MemberView {
            id: node.id(),
            term: node.term(),
            standing,
            durable,
            is_alone,
            is_being_removed: state.removal.is_some_and(|index| index > node.applied()),
        })
    }

    fn of_witness(&self, witness: u64, kind: MessageType) -> Message {
        Message {
            msg_type: kind as i32,
            from: witness,
            to: self.config.id,
            term: self.node.term(),
            ..Message::default()
        }
    }

    /// Takes `raft`'s messages to the witness, responds to them, and prepares the next request to the store.
    pub(in crate::raft) fn speak_for_witness(&mut self) {
        let Some(witness) = self.arbitration.as_ref().map(|it| it.id) else {
            return;
        };
        self.begin_leading_with_witness();
        self.node.stop_replication(witness);
        let messages = self.node.take_messages_to(witness);
        let (Some(view), Some(state)) = (self.witness_view(), &mut self.arbitration) else {
            return;
        };
        state.proxy.observe(&view);
        let mut requests = messages.iter();
        if let Some(request) =
            requests.rfind(|it| it.get_msg_type() == MessageType::MsgRequestPreVote)
        {
            state.pre_vote_wanted = Some(request.term);
        }
        if state.request.is_none() {
            let is_due = state.idle_ticks >= PROBE_ELECTIONS * self.config.election_ticks;
            let wants_read = is_due || state.pre_vote_wanted.is_some();
            state.request = state
                .proxy
                .next_request(&view)
                .or_else(|| wants_read.then(|| state.proxy.probe())?);
        }
        let node = &self.node;
        let Some(index) = state.proxy.acknowledges(node.last_index(), &view) else {
            return;
        };
        let is_new = node.progress(witness).is_some_and(|it| it.matched < index);
        let acknowledgement = Message {
            index,
            ..self.of_witness(witness, MessageType::MsgAppendResponse)
        };
        let is_heartbeat =
            |it: &Message| it.get_msg_type() == MessageType::MsgHeartbeat && it.term == view.term;
        let echo = self.of_witness(witness, MessageType::MsgHeartbeatResponse);
        let echoes = messages.into_iter().filter(is_heartbeat).map(|it| Message {
            context: it.context,
            ..echo.clone()
        });
        for response in echoes.chain(is_new.then_some(acknowledgement)) {
            // Only fails for a sender that is not in the configuration.
            let _ = self.node.step(response);
        }
    }

    pub(super) fn take_witness_request(&mut self) -> Option<WitnessRequest> {
        let state = self.arbitration.as_mut().filter(|it| it.may_send())?;
        state.idle_ticks = 0;
        Some(WitnessRequest {
            witness: state.id,
            request: state.request.take()?,
        })
    }

    fn begin_leading_with_witness(&mut self) {
        let node = &self.node;
        let Some(state) = self
            .arbitration
            .as_mut()
            .filter(|it| it.term != node.term())
        else {
            return;
        };
        // The record of an earlier term is not used.
        state.has_read &= std::mem::replace(&mut state.read_term, node.term()) == node.term();
        if node.role() != Role::Leader {
            return;
        }
        let unapplied = node.unapplied_entries();
        let is_removal =
            |data| conf_change::decode(data).is_ok_and(|it| conf_change::removes(&it, node.id()));
        state.removal = match &unapplied {
            Some(entries) => entries
                .iter()
                .rfind(|it| is_conf_change(it) && is_removal(&it.data))
                .map(|it| it.index),
            // Nothing is known until they are applied.
            None => Some(node.last_index() - 1),
        };
        (state.term, state.is_alone, state.rejected) = (node.term(), state.proxy.has_vote(), None);
        state.durable = [node.persisted()].into();
        state.is_alone |= self.failover.deaths.keys().any(|id| node.is_voter(*id));
    }

    /// A death notice makes this leader engage at once.
    pub(super) fn witness_hears_of_death(&mut self, id: u64) {
        let is_partner = self.arbitration.is_some() && self.partner() == Some(id);
        if let Some(state) = self.arbitration.as_mut().filter(|_| is_partner) {
            state.is_alone = true;
            self.preference.followers.remove(&id);
        }
    }

    /// A leader engages after half an election timeout of silence: before its quorum check fails, and before a follower that is
    /// cut off asks for the witness's vote. A follower that responds but does not acknowledge gets a whole timeout.
    pub(super) fn tick_witness(&mut self) {
        let partner = self.arbitration.as_ref().and_then(|_| self.partner());
        let (node, Some(state)) = (&self.node, &mut self.arbitration) else {
            return;
        };
        (state.has_failed, state.has_read) = (false, false);
        state.idle_ticks += 1;
        if node.role() != Role::Leader || state.term != node.term() {
            return;
        }
        let (lag_ticks, election_ticks) = (self.config.lag_ticks(), self.config.election_ticks);
        state.durable.push_back(node.persisted());
        if state.durable.len() > election_ticks + 1 {
            state.durable.pop_front();
        }
        let Some((id, progress)) = partner.and_then(|id| Some((id, node.progress(id)?))) else {
            state.is_alone = true;
            return;
        };
        let age = state.durable.len() - 1;
        let heard = self.preference.followers.get(&id).map(|it| it.silent_ticks);
        // A transfer by priority resets what is known about its target.
        let heard = heard.or(node.transferee().filter(|_| !state.is_alone).map(|_| 0));
        let lacks = |ticks: usize| progress.matched < state.durable[age.saturating_sub(ticks)];
        let was_alone = state.is_alone;
        state.is_alone = if was_alone {
            heard.is_none_or(|ticks| ticks > lag_ticks) || lacks(lag_ticks)
        } else {
            heard.unwrap_or(age) > lag_ticks || age >= election_ticks && lacks(election_ticks)
        };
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
