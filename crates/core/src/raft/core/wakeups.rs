//! Work that a write can do without while the cluster is stable (ADR 22).

use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use crate::raft::output::Role;

impl Core {
    /// Whether nothing but the replication of ordinary entries is in progress.
    pub(in crate::raft) fn is_steady(&self) -> bool {
        let node = &self.node;
        node.leader() != 0
            && self.writes.persisted_term() == node.term()
            && self.witness.is_none()
            && self.withheld.is_empty()
            && self.applied >= self.shared_commit
            && !node.has_pending_conf()
            && !self.has_lost_leader()
            && !self.is_write_queue_full()
    }

    /// Whether [`Core::persisted`] may cause output. If not, it can wait for the next input.
    pub(in crate::raft) fn awaits_persisted(&self) -> bool {
        let (node, committed) = (&self.node, self.node.committed());
        let may_commit = || {
            node.has_single_voter()
                || (node.members()).any(|(id, it)| id != node.id() && it.matched > committed)
        };
        !self.writes.is_idle()
            && (!self.is_steady()
                || self.writes.holds_messages()
                || committed > node.persisted()
                || node.role() == Role::Leader && may_commit())
    }

    /// Whether an append only advances the commit index. It follows an entry of the same leader,
    /// which has an acknowledgement of its own, so a response would tell nothing new. If that
    /// acknowledgement is lost, the leader repeats the append after each heartbeat, and the commit
    /// index cannot keep advancing without new entries.
    pub(super) fn is_commit_notification(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppend
            && message.entries.is_empty()
            && message.log_term == message.term
            && message.term == self.node.term()
            && message.commit.min(message.index) > self.node.committed()
    }
}
