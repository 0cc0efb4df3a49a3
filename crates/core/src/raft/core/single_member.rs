//! Optimisations for a leader that is the only member.

use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use crate::raft::output::Role;

impl Core {
    /// Whether this member leads, is the only one, and has applied what former ones may have
    /// acknowledged. Its state then includes every acknowledged write by the time the response is
    /// sent, so reads need no read-index round. A learner may have applied and acknowledged more.
    #[must_use]
    pub fn is_sole_leader(&self) -> bool {
        self.has_applied_own_term()
            && self.applied >= self.shared_commit
            && self.node.is_promotable()
            && self.node.members().len() == 1
    }

    /// Whether a message would tell a removed member of a commit after `shared_commit`. It might
    /// apply and acknowledge that write before this member does.
    pub(super) fn reveals_commit(&self, message: &Message) -> bool {
        let commit = match message.get_msg_type() {
            MessageType::MsgReadIndexResp => message.index,
            _ => message.commit,
        };
        commit > self.shared_commit
            && self.node.role() == Role::Leader
            && self.node.members().len() == 1
    }
}
