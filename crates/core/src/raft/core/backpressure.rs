//! Backpressure from the disk and the state machine (ADR 48).
//!
//! While its write queue is full, a leader appends no proposals, and a follower drops the entries
//! of appends without a response. A rejection would make the leader repeat them at once. When half
//! of the write queue is left, the follower responds, so that new entries arrive before it runs out
//! of work. Any leader sees only lost and delayed messages.

use raft_proto::eraftpb::{Message, MessageType};

use super::Core;
use crate::raft::output::Role;
use crate::raft::validate::Rejected;
use crate::raft::write_queue::Deferred;

impl Core {
    /// Always falls to 0 without any message. Uncommitted entries alone do not count once they are
    /// on disk: it may take another append to commit or replace them.
    fn write_queue_bytes(&self) -> u64 {
        let is_applying = self.applied < self.node.committed();
        let unapplied = if is_applying {
            self.write_queue.unapplied.bytes()
        } else {
            0
        };
        unapplied.max(self.write_queue.unpersisted.bytes()) + self.node.unstable_bytes()
    }

    /// Whether this member accepts no entries until it has persisted or applied more.
    #[must_use]
    pub fn is_write_queue_full(&self) -> bool {
        self.deferred.is_some() || self.write_queue_bytes() > self.config.write_queue_bytes_max
    }

    pub(in crate::raft) fn leads_with_full_write_queue(&self) -> bool {
        self.node.role() == Role::Leader && self.is_write_queue_full()
    }

    pub(super) fn must_defer(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppend
            && message.term >= self.node.term()
            && self.is_write_queue_full()
    }

    /// Takes only term, leader and commit index from an append.
    pub(super) fn defer(&mut self, mut append: Message) -> Result<(), Rejected> {
        let entries = std::mem::take(&mut append.entries);
        self.node.step(append.clone())?;
        if self.node.role() != Role::Follower
            || !self
                .node
                .drop_last_message_if(|response| response.reject || !entries.is_empty())
        {
            return Ok(());
        }
        match &mut self.deferred {
            Some(deferred) if deferred.first.term == append.term => {
                if let Some(last) = entries.last() {
                    (append.index, append.log_term) = (last.index, last.term);
                }
                deferred.last = Some(append);
            }
            deferred => {
                let first = Message { entries, ..append };
                *deferred = Some(Box::new(Deferred { first, last: None }));
            }
        }
        Ok(())
    }

    pub(super) fn can_resume(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| {
            !self.follows_sender(&it.first)
                || self.write_queue_bytes() <= self.config.write_queue_bytes_max / 2
        })
    }

    fn follows_sender(&self, append: &Message) -> bool {
        (append.term, append.from) == (self.node.term(), self.node.leader())
    }

    pub(super) fn resume_appends(&mut self) {
        if self.can_resume()
            && let Some(deferred) = self.deferred.take()
            && self.follows_sender(&deferred.first)
        {
            // Old messages do not show that the leader is alive.
            let elapsed = self.node.election_elapsed();
            for append in [deferred.first].into_iter().chain(deferred.last) {
                // Only responses and proposals can fail.
                let _ = self.node.step(append);
            }
            self.node.set_election_elapsed(elapsed);
        }
    }
}
