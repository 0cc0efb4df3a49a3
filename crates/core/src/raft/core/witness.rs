//! Speaks for a witness (ADR 46). `raft` sees an ordinary voter, whose responses this member
//! supplies as far as its [`WitnessProxy`] permits. Without a witness, `Core::witness` is `None`
//! and nothing here runs.
//!
//! Messages from `raft` to the witness never leave this file. The leader sends it no entries; while
//! the proxy is engaged, its heartbeats are echoed and its durable entries acknowledged. Votes and
//! pre-votes become requests to the store, and grants are stepped when the response arrives. See
//! "The witness" in `docs/internals/protocol.md`.
//!
//! Invariants:
//! - At most one request to the store is in progress.
//! - A candidate asks for the vote only once its term is durable, and a leader engages only once an
//!   entry of its term is.
//! - Timers and `is_alone` decide when to ask. Only the proxy decides what the witness may have
//!   said.

use etcd_witness::{
    EntryId, Hearing, MemberView, MessageKind, Standing, StoreResponse, TokenState, VoteRejected,
    WitnessProxy, is_witness,
};
use raft_proto::eraftpb::{Message, MessageType};

use super::{Core, is_conf_change, is_snapshot};
use crate::raft::conf_change;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::output::{Role, WitnessRequest};
use crate::raft::succession::FENCED;
use crate::raft::validate::{NUMBER_MAX, Rejected};
use crate::raft::witness::{SnapshotCheck, StoreState, Witness, WitnessStatus, judge_snapshot};

/// A candidate that the other member has not responded to by then asks the witness.
const VOTE_TICKS: usize = 2;
/// Election timeouts between two reads of an idle witness, which show whether the store works.
const PROBE_ELECTIONS: usize = 10;

impl Core {
    /// Ends a [`WitnessRequest`]. Each must get a response, after a timeout at the latest.
    pub fn witness_responded(&mut self, witness: u64, response: StoreResponse) {
        let response = match response {
            StoreResponse::Stored(record) if record.is_revoked() => StoreResponse::Fenced,
            StoreResponse::Stored(record) if record.term > NUMBER_MAX => StoreResponse::Unknown,
            response => response,
        };
        let Some(view) = self.witness_view() else {
            return;
        };
        let Some(state) = self.witness.as_mut().filter(|it| it.id == witness) else {
            return;
        };
        let (was_engaged, token_state) = (state.proxy.is_engaged(), state.proxy.token_state());
        state.proxy.respond(response, &view);
        state.store = StoreState::Backoff { term: view.term };
        if let StoreResponse::Stored(record) = response {
            (state.store, state.unread_ticks) = (StoreState::Fresh { term: view.term }, 0);
            (state.record, state.record_term) = (record, view.term);
        }
        if state.store.is_failing() || state.proxy.vote(&view).is_some_and(|it| it.is_err()) {
            state.futile_term = view.term;
        }
        if state.proxy.token_state() == TokenState::Fenced && token_state != TokenState::Fenced {
            let text = format!(
                "{:x} steps down at term {}: it must no longer use the witness, nor vote with a member that does",
                view.id, view.term
            );
            self.lines.push(LineLevel::Error, LineKind::General, text);
            if self.node.role() != Role::Follower {
                self.node.step_down(view.term);
            }
            return self.settle_election_timeout();
        }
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

    /// The last step before a shutdown. This member engages the witness no more, and releases it if
    /// the other member may have every committed entry, so that that one can start without this
    /// one.
    pub fn release_witness(&mut self) {
        if let Some(state) = &mut self.witness {
            state.is_stopping = true;
        }
    }

    #[must_use]
    pub fn witness_status(&self) -> Option<WitnessStatus> {
        let (state, node) = (self.witness.as_ref()?, &self.node);
        let partner = self.partner().and_then(|id| node.progress(id));
        let is_redundant = partner.is_some_and(|it| state.proxy.is_redundant(it.matched));
        Some(WitnessStatus {
            id: state.id,
            is_single_copy: node.role() == Role::Leader && (state.is_alone || !is_redundant),
            is_engaged: node.role() == Role::Leader && state.proxy.is_engaged(),
            blocks_partner: self.blocks_partner(),
            rejected: state
                .rejected
                .filter(|_| node.leader() == 0 || self.has_lost_leader()),
        })
    }

    pub(super) fn is_fenced(&self) -> bool {
        (self.witness.as_ref()).is_some_and(|it| it.proxy.token_state() == TokenState::Fenced)
    }

    /// Whether this process has not taken part in the cluster yet.
    fn is_starting(&self) -> bool {
        self.preference.tenure.0.leader == 0
    }

    /// Whether a witness is still to be replayed from the log, so that this member cannot have
    /// checked its fencing token.
    fn replays_witness(&self) -> bool {
        let mut additions = self.node.log().witnesses_added.iter();
        self.witness.is_none()
            && self.is_starting()
            && additions.any(|(index, _)| {
                (self.applied + 1..=self.writes.persisted_commit()).contains(index)
            })
    }

    /// Applies the verdict of [`WitnessProxy::hear`]. Returns whether the message counts.
    pub(super) fn hears(&self, message: &mut Message) -> bool {
        let (Some(state), Some(view)) = (&self.witness, self.witness_view()) else {
            return !self.replays_witness();
        };
        let kind = match message.get_msg_type() {
            MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgTimeoutNow => MessageKind::Vote,
            MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgReadIndex => MessageKind::Support,
            _ => MessageKind::Other,
        };
        let hearing = (state.proxy).hear(kind, message.features & FENCED != 0, &view);
        if let Hearing::Limit(index) = hearing
            && !message.reject
        {
            message.index = message.index.min(index);
        }
        hearing != Hearing::Ignore
    }

    /// Follows the configuration.
    pub(super) fn find_witness(&mut self) {
        let ids = self.node.members().map(|(id, _)| id);
        let found = ids.filter(|id| is_witness(*id)).min();
        if found != self.witness.as_ref().map(|it| it.id) {
            let proxy = if self.is_starting() {
                WitnessProxy::unchecked()
            } else {
                WitnessProxy::default()
            };
            self.witness = found.map(|id| {
                Box::new(Witness {
                    id,
                    proxy,
                    idle_ticks: PROBE_ELECTIONS * self.config.election_ticks,
                    ..Witness::default()
                })
            });
            self.node.expect_slow_links(found.is_some(), &self.config);
        }
    }

    fn entry_id(&self, index: u64) -> EntryId {
        let term = self.node.term_at(index);
        EntryId { term, index }
    }

    fn witness_view(&self) -> Option<MemberView> {
        let (state, node) = (self.witness.as_ref()?, &self.node);
        let durable = self.entry_id(node.persisted());
        let acknowledged = node.progress(state.id).map_or(0, |it| it.matched);
        // A member that stops must not block its successor.
        let may_hold = !self.is_leaving && !state.is_stopping;
        let (standing, is_alone) = match node.role() {
            Role::Candidate if self.writes.persisted_term() == node.term() => {
                let is_alone =
                    state.pre_vote_granted == node.term() || node.election_elapsed() >= VOTE_TICKS;
                (Standing::Candidate, is_alone)
            }
            Role::Leader if state.is_stopping && self.blocks_partner() => (Standing::Leader, false),
            Role::Leader => {
                let may_engage = durable.term == node.term() && may_hold;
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
            acknowledged: self.entry_id(acknowledged.max(node.committed())),
            is_alone,
            is_being_removed: state.removal.1.is_some_and(|index| index > node.applied()),
            wants_to_hold: may_hold,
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

    /// Takes `raft`'s messages to the witness, responds to them, and prepares the next request to
    /// the store.
    pub(in crate::raft) fn speak_for_witness(&mut self) {
        let Some(witness) = self.witness.as_ref().map(|it| it.id) else {
            return;
        };
        self.observe_term();
        self.begin_leading_with_witness();
        self.node.stop_replication(witness);
        let messages = self.node.take_messages_to(witness);
        let partner = self.partner().and_then(|id| self.node.progress(id));
        let is_outdated = self.has_outdated_record();
        let (Some(view), Some(state)) = (self.witness_view(), &mut self.witness) else {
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
            // A leader that runs alone must learn of a revocation soon.
            let is_urgent = state.proxy.is_engaged() || state.store.is_failing();
            let elections = if is_urgent { 1 } else { PROBE_ELECTIONS };
            let is_due = state.idle_ticks >= elections * self.config.election_ticks;
            let wants_read = is_due
                || state.pre_vote_wanted.is_some()
                || is_outdated && !state.store.is_failing();
            state.request = state
                .proxy
                .next_request(&view)
                .or_else(|| wants_read.then(|| state.proxy.probe())?);
        }
        let node = &self.node;
        if view.standing == Standing::Leader {
            state.pace.acknowledge(partner.map_or(0, |it| it.matched));
        }
        let Some(last) = state.proxy.acknowledges(node.last_index(), &view) else {
            return state.pace.suspend();
        };
        let bytes_at = |index| node.log().bytes_at(index);
        let index = state
            .pace
            .spend_credit(view.acknowledged.index, last, bytes_at);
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
        let term = self.node.term();
        let state = self.witness.as_mut().filter(|it| it.may_send(term))?;
        state.idle_ticks = 0;
        Some(WitnessRequest {
            witness: state.id,
            request: state.request.take()?,
        })
    }

    /// Finds this member's own removal in its log, once per campaign.
    fn observe_term(&mut self) {
        let (node, Some(state)) = (&self.node, &mut self.witness) else {
            return;
        };
        if !matches!(node.role(), Role::Candidate | Role::Leader) || state.removal.0 == node.term()
        {
            return;
        }
        let is_removal =
            |data| conf_change::decode(data).is_ok_and(|it| conf_change::removes(&it, node.id()));
        let index = match &node.unapplied_entries() {
            Some(entries) => entries
                .iter()
                .rfind(|it| is_conf_change(it) && is_removal(&it.data))
                .map(|it| it.index),
            // Nothing is known until the entries of earlier terms are applied.
            None => Some(node.last_index() - u64::from(node.role() == Role::Leader)),
        };
        state.removal = (node.term(), index);
    }

    /// Whether this member must not campaign now. A candidate waits for its request: the store may
    /// be slower than its timeout, and a new term would make the response useless.
    pub(super) fn awaits_witness(&self) -> bool {
        let Some(state) = &self.witness else {
            return self.replays_witness();
        };
        let is_asking = state.proxy.is_pending()
            && !state.store.is_failing()
            && state.futile_term != self.node.term();
        state.proxy.token_state() == TokenState::Unchecked
            || self.node.role() == Role::Candidate && is_asking
    }

    /// Compares a leader's append or snapshot with the record. A snapshot replaces this member's
    /// data without any comparison of logs, so only the record can show that its sender lacks
    /// committed entries.
    pub(super) fn check_sender(&self, message: &Message) -> Result<(), Rejected> {
        let Some(state) = &self.witness else {
            return Ok(());
        };
        let (leader, committed) = (message.from, self.entry_id(self.node.committed()));
        // A leader that was rolled back may repeat the term of the last committed entry.
        let at_takeover = self.entry_id(committed.index.min(state.record.takeover.index));
        let is_lacking =
            |it: &EntryId| it.term != 0 && state.record.lacks(leader, message.term, *it);
        if let Some(EntryId { index, .. }) = [at_takeover, committed].into_iter().find(is_lacking) {
            return Err(Rejected::Diverged { leader, index });
        }
        if !is_snapshot(message) {
            return Ok(());
        }
        let is_read = state.record_term >= message.term;
        match judge_snapshot(
            is_read,
            state.store.is_failing(),
            state.unread_ticks,
            &self.config,
        ) {
            SnapshotCheck::Done => Ok(()),
            SnapshotCheck::Pending => Err(Rejected::WitnessUnread),
            SnapshotCheck::Skipped => {
                let text = format!(
                    "{:x} accepts a snapshot from {leader:x} although it cannot read the witness",
                    self.config.id
                );
                self.lines.push(LineLevel::Warning, LineKind::General, text);
                Ok(())
            }
        }
    }

    fn has_outdated_record(&self) -> bool {
        let node = &self.node;
        ![0, node.id()].contains(&node.leader())
            && (self.witness.as_ref()).is_some_and(|it| it.record_term < node.term())
    }

    /// Drops the log up to the addition of each witness that is gone. etcd panics on the location
    /// in that entry, so a member that joins later gets a snapshot instead.
    pub(super) fn expire_witness_additions(&mut self) {
        while let Some(&(index, id)) = (self.node.log().witnesses_added.iter())
            .find(|(index, id)| *index <= self.node.applied() && !self.node.is_member(*id))
        {
            let log = self.node.log_mut();
            log.witnesses_added.retain(|it| *it != (index, id));
            log.compact(index);
        }
    }

    pub(super) fn tick_witness(&mut self) {
        let is_outdated = self.has_outdated_record();
        if let Some(state) = &mut self.witness {
            // Only while its timer runs, because it takes a new term to end this.
            let is_rejected_candidate = state.rejected.is_some()
                && self.node.role() == Role::Candidate
                && state.futile_term == self.node.term();
            state.store.tick(is_rejected_candidate);
            state.unread_ticks += usize::from(is_outdated);
            state.idle_ticks += 1;
            self.tick_partner();
        }
    }
}
