//! The invariants of a [`Core`], asserted for every output in all builds. The cost is linear in the
//! size of the output.
//!
//! - Term and commit index never decrease, and a vote does not change within its term.
//! - applied ≤ committed ≤ last index, and persisted ≤ last index.
//! - Committed entries are delivered consecutively, and no write replaces one that was delivered.
//! - A configuration change is delivered only once its commit is durable.
//! - Writes are numbered in order, and a message that promises a term is sent only once that term
//!   is durable.

use raft_proto::eraftpb::{Entry, Message, MessageType};

use super::Core;
use crate::raft::output::{Output, Role};
use etcd_base::mutation::{Mutation, is_mutated};

impl Core {
    pub(super) fn assert_invariants(&mut self, output: &Output) {
        self.assert_log_indexes();
        self.assert_hard_state_advances();
        self.writes.assert_ordered();
        self.assert_entries_are_consecutive(output);
        // The simulation's own checks must find this mutation.
        if !is_mutated(Mutation::SendBeforeSync) {
            for message in output.messages.iter().filter(|it| is_promise(it)) {
                assert!(
                    message.term <= self.writes.persisted_term(),
                    "{:?} sent before term {} is durable",
                    message.get_msg_type(),
                    message.term
                );
            }
        }
    }

    fn assert_entries_are_consecutive(&mut self, output: &Output) {
        let (mut index, mut term) = self.watermarks.delivered;
        if let Some(install) = output.install {
            assert!(install > index, "snapshot {install} follows entry {index}");
            (index, term) = (install, term.max(self.node.term_at(install)));
        }
        for entry in &output.committed {
            assert_follows("committed", entry, (index, term));
            assert!(
                self.can_deliver(entry),
                "configuration change {} is delivered before its commit is durable",
                entry.index
            );
            (index, term) = (entry.index, entry.term);
        }
        assert!(
            index <= self.node.committed(),
            "uncommitted entry {index} is delivered"
        );
        self.watermarks.delivered = (index, term);
        if let Some(write) = &output.write
            && let Some(first) = write.entries.first()
        {
            assert!(
                first.index > index,
                "delivered entry {} is replaced",
                first.index
            );
            let mut previous = (first.index - 1, self.node.term_at(first.index - 1));
            for entry in &write.entries {
                assert_follows("written", entry, previous);
                previous = (entry.index, entry.term);
            }
        }
    }

    /// Term and commit index never decrease, and a member votes once per term.
    fn assert_hard_state_advances(&mut self) {
        let next = self.node.hard_state();
        let last = std::mem::replace(&mut self.watermarks.hard_state, next.clone());
        let keeps_vote = last.term < next.term || last.vote == 0 || last.vote == next.vote;
        assert!(
            last.term <= next.term && last.commit <= next.commit && keeps_vote,
            "{next:?} follows {last:?}"
        );
    }

    fn assert_log_indexes(&self) {
        let node = &self.node;
        assert!(
            self.applied <= node.committed(),
            "applied {} > committed {}",
            self.applied,
            node.committed()
        );
        assert!(
            node.committed() <= node.last_index(),
            "committed {} > last {}",
            node.committed(),
            node.last_index()
        );
        assert!(
            node.persisted() <= node.last_index(),
            "persisted {} > last {}",
            node.persisted(),
            node.last_index()
        );
        assert!(
            self.writes.persisted_term() <= node.term(),
            "term {} is behind the disk's",
            node.term()
        );
        if node.role() == Role::Leader {
            assert_eq!(
                (node.leader(), node.vote()),
                (node.id(), node.id()),
                "a leader has voted for itself"
            );
            assert_eq!(
                node.last_term(),
                node.term(),
                "a leader's log ends in its term"
            );
        }
    }
}

fn assert_follows(kind: &str, entry: &Entry, (index, term): (u64, u64)) {
    // The simulation's own checks must find this mutation.
    let is_term_ordered = entry.term >= term || is_mutated(Mutation::KeepConflicts);
    assert!(
        entry.index == index + 1 && is_term_ordered,
        "{kind} entry {} of term {} follows {index} of term {term}",
        entry.index,
        entry.term
    );
}

/// Whether the receiver relies on the sender never returning to an earlier term.
fn is_promise(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgRequestVoteResponse | MessageType::MsgAppendResponse => !message.reject,
        MessageType::MsgRequestVote
        | MessageType::MsgAppend
        | MessageType::MsgHeartbeat
        | MessageType::MsgSnapshot
        | MessageType::MsgTimeoutNow => true,
        _ => false,
    }
}
