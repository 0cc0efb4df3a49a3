//! Writes that are paused while a member is drained before its removal.

use std::time::Instant;

use crate::node::messages::{RaftInput, Waiter};
use etcd_base::pb::raftpb::{EntryType, Message, MessageType};
use etcd_base::types::MemberId;
use etcd_core::raft::Proposal;

pub(crate) struct HeldWrites {
    /// Writes proposed by this member are not paused.
    leaving: MemberId,
    until: Instant,
    pub(crate) proposals: Vec<Proposal<Box<Waiter>>>,
    pub(crate) messages: Vec<Message>,
}

impl HeldWrites {
    pub(crate) fn new(leaving: MemberId, until: Instant) -> Self {
        Self {
            leaving,
            until,
            proposals: Vec::new(),
            messages: Vec::new(),
        }
    }

    pub(crate) fn is_over(&self, now: Instant) -> bool {
        now >= self.until
    }

    /// Keeps a write that has to wait. Returns every other input.
    pub(crate) fn hold(&mut self, input: RaftInput) -> Option<RaftInput> {
        match input {
            RaftInput::Propose(proposal) => self.proposals.push(proposal),
            RaftInput::Message(message) if self.concerns(&message) => self.messages.push(*message),
            other => return Some(other),
        }
        None
    }

    fn concerns(&self, message: &Message) -> bool {
        let is_write = |entry: &etcd_base::pb::raftpb::Entry| {
            entry.entry_type == EntryType::EntryNormal as i32
        };
        message.msg_type == MessageType::MsgPropose as i32
            && message.from != self.leaving.0
            && message.entries.iter().all(is_write)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use etcd_base::pb::raftpb::Entry;

    fn write(from: u64, entry_type: EntryType) -> RaftInput {
        let entry = Entry {
            entry_type: entry_type as i32,
            ..Entry::default()
        };
        RaftInput::Message(Box::new(Message {
            msg_type: MessageType::MsgPropose as i32,
            from,
            entries: vec![entry],
            ..Message::default()
        }))
    }

    #[test]
    fn only_writes_of_remaining_members_are_paused() {
        let now = Instant::now();
        let mut held = HeldWrites::new(MemberId(7), now + Duration::from_secs(1));
        assert!(!held.is_over(now) && held.is_over(now + Duration::from_secs(1)));
        assert!(held.hold(write(8, EntryType::EntryNormal)).is_none());
        assert_eq!(held.messages.len(), 1);
        // The change that removes the member, and all other messages.
        for passes in [
            write(7, EntryType::EntryNormal),
            write(8, EntryType::EntryConfChange),
            RaftInput::Message(Box::default()),
            RaftInput::FastForwardElection,
        ] {
            assert!(held.hold(passes).is_some());
        }
        assert_eq!(held.messages.len(), 1);
    }
}
