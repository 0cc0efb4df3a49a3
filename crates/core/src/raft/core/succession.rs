//! Keeps leader changes safe in clusters with members that run upstream etcd (ADR 40, 41).
//!
//! Feature bits in messages tell a follower whether it may bind proposals to its leader's term, and
//! whether that leader is *settled*: no earlier one can still renew leases for longer than the
//! usual extension. See "Lease succession" in `docs/internals/protocol.md`.
//!
//! Invariants:
//! - A leader with other voters is settled only if its predecessor was, or after an election
//!   timeout and a margin.
//! - Within an election timeout of an unsettled leader's message, only a transfer gets another
//!   implementation this member's vote.
//! - An unsettled leader sends `MsgTimeoutNow` only to a follower that has shown the extensions.

use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use crate::raft::output::Role;
use crate::raft::succession::{EXTENSIONS_V1, SETTLED, Unsettled};
use etcd_base::mutation::{Mutation, is_mutated};

/// Covers the granularity of ticks at both leaders.
const MARGIN_TICKS: usize = 2;
/// The context of vote requests in a leadership transfer.
const TRANSFER: &[u8] = b"CampaignTransfer";

impl Core {
    /// Whether the leader appends a proposal with a term in that term or never.
    #[must_use]
    pub(crate) fn binds_proposals(&self) -> bool {
        self.succession.term == self.node.term() && self.succession.features & EXTENSIONS_V1 != 0
    }

    /// Whether a proposal is bound to a term that this member does not lead.
    pub(in crate::raft) fn is_void(&self, proposal: &Message) -> bool {
        let node = &self.node;
        proposal.term != 0 && (node.role(), node.term()) != (Role::Leader, proposal.term)
    }

    /// The ticks that this leader must add to every lease for its predecessors' unconfirmed
    /// renewals, besides the usual election timeout.
    #[must_use]
    pub fn extra_lease_ticks(&self) -> usize {
        let is_needed =
            self.succession.unsettled.is_some() && !is_mutated(Mutation::ShortLeaseExtension);
        if is_needed { self.settling_ticks() } else { 0 }
    }

    fn settling_ticks(&self) -> usize {
        self.config.election_ticks + MARGIN_TICKS
    }

    /// Notes a message's features. Returns whether `raft` should get the message.
    pub(super) fn observe_features(&mut self, message: &Message) -> bool {
        let succession = &mut self.succession;
        let has_extensions = message.features & EXTENSIONS_V1 != 0;
        match message.get_msg_type() {
            _ if message.term < self.node.term() => {}
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                succession.follow(message.term, message.features);
                succession.reserved_ticks = if succession.is_settled() {
                    0
                } else {
                    self.config.election_ticks
                };
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
                if has_extensions =>
            {
                if let Some(unsettled) = &mut succession.unsettled
                    && self.node.is_member(message.from)
                {
                    unsettled.followers_with_extensions.insert(message.from);
                }
            }
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                return has_extensions
                    || succession.reserved_ticks == 0
                    || message.context == TRANSFER;
            }
            _ => {}
        }
        true
    }

    /// Called before a leader's first messages are sent.
    pub(super) fn observe_own_election(&mut self) {
        let (node, succession) = (&self.node, &mut self.succession);
        if node.role() != Role::Leader || node.term() == succession.term {
            return;
        }
        if succession.is_settled() || node.has_single_voter() {
            succession.follow(node.term(), EXTENSIONS_V1 | SETTLED);
        } else {
            succession.follow(node.term(), EXTENSIONS_V1);
            succession.unsettled = Some(Unsettled::default());
        }
    }

    pub(super) fn tick_succession(&mut self) {
        let (settling_ticks, succession) = (self.settling_ticks(), &mut self.succession);
        succession.reserved_ticks = succession.reserved_ticks.saturating_sub(1);
        let Some(unsettled) = &mut succession.unsettled else {
            return;
        };
        unsettled.ticks += 1;
        if unsettled.ticks == settling_ticks {
            succession.features |= SETTLED;
            if let Some(to) = unsettled
                .postponed
                .take()
                .filter(|_| self.node.role() == Role::Leader)
            {
                self.node.transfer_leader(to);
            }
        }
    }

    /// Adds this member's features to an outgoing message. Returns whether it may be sent.
    pub(super) fn add_features(&mut self, message: &mut Message) -> bool {
        let succession = &mut self.succession;
        match message.get_msg_type() {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
                let is_own = message.term == succession.term;
                message.features = if is_own {
                    succession.features
                } else {
                    EXTENSIONS_V1
                };
            }
            MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestVote => message.features = EXTENSIONS_V1,
            MessageType::MsgTimeoutNow if !succession.is_settled() => {
                if let Some(unsettled) = &mut succession.unsettled
                    && !unsettled.followers_with_extensions.contains(&message.to)
                {
                    unsettled.postponed = Some(message.to);
                    // Writes need not wait meanwhile.
                    self.node.abort_leader_transfer();
                    return false;
                }
            }
            _ => {}
        }
        true
    }
}
