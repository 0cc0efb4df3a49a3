//! The invariants of a [`Core`], asserted for every output in debug builds, and so in the simulation and the fuzzer.

use raft_proto::eraftpb::{HardState, Message, MessageType};

use super::Core;
use crate::raft::output::{Output, Role};
use etcd_base::fault::{Fault, is_planted};

impl Core {
    pub(super) fn assert_invariants(&self, output: &Output) {
        self.assert_log_indexes();
        self.assert_writes_are_ordered();
        // The simulation's own checks must find this fault.
        if !is_planted(Fault::SendBeforeSync) {
            for message in output.messages.iter().filter(|it| is_promise(it)) {
                assert!(
                    message.term <= self.persisted_term,
                    "sent before term {} is durable: {message:?}",
                    message.term
                );
            }
        }
        for pair in output.committed.windows(2) {
            assert_eq!(pair[0].index + 1, pair[1].index, "gap in committed entries");
        }
        if let Some(last) = output.committed.last() {
            assert!(
                last.index <= self.node.committed(),
                "uncommitted entry {} is delivered",
                last.index
            );
        }
    }

    /// Term and commit index never decrease, and a member votes once per term.
    pub(super) fn assert_hard_state_advances(&self, next: &HardState) {
        let written = &self.written;
        let keeps_vote = written.term < next.term || written.vote == 0 || written.vote == next.vote;
        assert!(
            written.term <= next.term && written.commit <= next.commit && keeps_vote,
            "{next:?} follows {written:?}"
        );
    }

    fn assert_log_indexes(&self) {
        let node = &self.node;
        assert!(
            node.applied() <= node.committed(),
            "applied {} > committed {}",
            node.applied(),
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
            self.persisted_term <= node.term(),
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

    fn assert_writes_are_ordered(&self) {
        assert!(
            self.outstanding
                .iter()
                .is_sorted_by(|a, b| a.number < b.number && a.term <= b.term),
            "writes are out of order"
        );
        for held in &self.held {
            assert!(
                self.outstanding
                    .iter()
                    .any(|write| write.number == held.after),
                "messages wait for write {}, which is done",
                held.after
            );
        }
    }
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
