//! Values for tests of member 1.

use super::eraftpb::{ConfState, Entry, Message, MessageType, Snapshot};

pub(super) fn members(voters: &[u64], learners: &[u64]) -> ConfState {
    ConfState {
        voters: voters.to_vec(),
        learners: learners.to_vec(),
        ..ConfState::default()
    }
}

/// A message from member 2.
pub(super) fn message(kind: MessageType, term: u64) -> Message {
    Message {
        msg_type: kind as i32,
        from: 2,
        to: 1,
        term,
        ..Message::default()
    }
}

/// An append of one entry of 1000 bytes for each of `terms`.
pub(super) fn append(
    term: u64,
    (index, log_term): (u64, u64),
    terms: &[u64],
    commit: u64,
) -> Message {
    let entry = |(index, &term)| Entry {
        index,
        term,
        data: vec![0; 1000].into(),
        ..Entry::default()
    };
    let entries = (index + 1..).zip(terms).map(entry).collect();
    Message {
        index,
        log_term,
        entries,
        commit,
        ..message(MessageType::MsgAppend, term)
    }
}

pub(super) fn snapshot(term: u64, last: (u64, u64), members: ConfState) -> Message {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = last;
    metadata.set_conf_state(members);
    Message {
        snapshot: Some(snapshot),
        ..message(MessageType::MsgSnapshot, term)
    }
}
