//! Appends proposals to a leader's log, or sends them to the leader.
//!
//! A follower binds a proposal to the term if its leader supports that. Who waits for the result is
//! the driver's concern.
//!
//! Invariants:
//! - Nothing of a rejected proposal is in the log, or was sent.
//! - A follower sends nothing to a leader that it suspects.
//! - The leader of two voters, or of a cluster with a witness, never appends its own removal: it
//!   transfers leadership first.

use bytes::Bytes;
use raft_proto::eraftpb::{Entry, EntryType, Message, MessageType};

use super::{Core, is_conf_change};
use crate::raft::conf_change;
use crate::raft::output::Role;
use crate::raft::rejected::ProposalRejected;

impl Core {
    /// Whether a proposal would currently be accepted or forwarded.
    ///
    /// # Errors
    /// The reason if not.
    pub(crate) fn can_propose(&self) -> Result<(), ProposalRejected> {
        let node = &self.node;
        match node.role() {
            Role::Leader if node.transferee().is_some() => Err(ProposalRejected::Transferring),
            Role::Leader => Ok(()),
            Role::Follower if node.leader() != 0 && !self.suspects(self.soft_state()) => Ok(()),
            _ => Err(ProposalRejected::NoLeader),
        }
    }

    /// Whether another member's proposal would be accepted or forwarded now. `raft` replaces a
    /// membership change by an empty entry while the previous one has not been applied.
    pub(in crate::raft) fn can_take(&self, proposal: &Message) -> bool {
        let node = &self.node;
        let is_pending = node.role() == Role::Leader && node.has_pending_conf();
        let must_wait = is_pending && proposal.entries.iter().any(is_conf_change);
        self.can_propose().is_ok() && !must_wait && !self.is_stranding(proposal)
    }

    /// Whether a change removes the leader of a pair, and must be left to its partner. That could
    /// not win an election if it missed the commit or, with a witness, the entry.
    fn would_strand_partner(&self, change: &Bytes) -> bool {
        self.node.role() == Role::Leader
            && conf_change::decode(change).is_ok_and(|it| conf_change::removes(&it, self.config.id))
            && (self.witness.is_some() || self.conf_state().voters.len() == 2)
    }

    pub(in crate::raft) fn is_stranding(&self, proposal: &Message) -> bool {
        let mut changes = proposal
            .entries
            .iter()
            .filter(|entry| is_conf_change(entry));
        changes.any(|entry| self.would_strand_partner(&entry.data))
    }

    /// Starts a leadership transfer if another member's proposal removes this leader. The next
    /// leader then takes the proposal. Otherwise there would be no leader for an election timeout.
    pub(in crate::raft) fn transfer_before_removal(&mut self, proposal: &Message) {
        let own = self.node.id();
        let removes_leader = proposal.entries.iter().any(|entry| {
            let change = is_conf_change(entry).then(|| conf_change::decode(&entry.data));
            matches!(change, Some(Ok(change)) if conf_change::removes(&change, own))
        });
        if removes_leader && (self.can_take(proposal) || self.is_stranding(proposal)) {
            self.transfer_to_any();
        }
    }

    /// Proposes entries, either all or none. On a follower they are sent to the leader, which may
    /// still drop them.
    ///
    /// # Errors
    /// The entries were rejected.
    pub fn propose(&mut self, payloads: Vec<Bytes>) -> Result<(), ProposalRejected> {
        if payloads.is_empty() {
            return Ok(());
        }
        let entry = |data| Entry {
            data,
            ..Entry::default()
        };
        self.propose_entries(payloads.into_iter().map(entry).collect())
    }

    /// Proposes a configuration change, encoded as etcd's `ConfChange`. Only one may be pending:
    /// the leader rejects a second one here, where `raft` would silently replace it with an empty
    /// entry.
    ///
    /// # Errors
    /// The change was rejected.
    pub fn propose_conf_change(&mut self, payload: Bytes) -> Result<(), ProposalRejected> {
        conf_change::decode(&payload).map_err(|_| ProposalRejected::Malformed)?;
        self.can_propose()?;
        let node = &self.node;
        if node.role() == Role::Leader && node.has_pending_conf() {
            return Err(ProposalRejected::PendingConfChange);
        }
        if self.would_strand_partner(&payload) {
            // The driver retries after every output, and each attempt at a postponed transfer would
            // cause one.
            if !self.succession.has_postponed_transfer() {
                self.transfer_to_any();
            }
            return Err(ProposalRejected::Transferring);
        }
        let entry_type = EntryType::EntryConfChange as i32;
        self.propose_entries(vec![Entry {
            entry_type,
            data: payload,
            ..Entry::default()
        }])
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(), ProposalRejected> {
        self.can_propose()?;
        let mut message = Message {
            from: self.config.id,
            entries,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        if self.node.role() == Role::Follower && self.binds_proposals() {
            // `raft` cannot send a proposal that has a term.
            let node = &mut self.node;
            (message.to, message.term) = (node.leader(), node.term());
            node.send([message]);
            return Ok(());
        }
        // Other reasons for which `raft` drops proposals were excluded above.
        self.node
            .step(message)
            .map_err(|_| ProposalRejected::TooLarge)
    }
}
