//! [`Writes`]: the writes that are in progress, and the messages that wait for them.
//!
//! A write is *outstanding* until [`Writes::complete`] names it. A message that promises something
//! is sent with the write of its output, or is held until the newest outstanding write is durable.

use std::collections::VecDeque;

use raft_proto::eraftpb::{HardState, Message, MessageType};

/// Maximum number of held messages. The oldest are dropped, as the network might do.
pub(super) const HELD_MESSAGES_MAX: usize = 1024;

/// A write not yet confirmed by the disk.
struct Outstanding {
    number: u64,
    /// The term that it makes durable.
    term: u64,
    /// The commit index that it makes durable.
    commit: u64,
    /// Ticks since all earlier writes were completed.
    age_ticks: usize,
    /// The last entry of the snapshot it contains.
    snapshot: Option<u64>,
}

/// A message that depends on a write but is not part of it.
struct Held {
    after: u64,
    message: Message,
}

pub(super) struct Writes {
    outstanding: VecDeque<Outstanding>,
    held: VecDeque<Held>,
    /// Messages whose write has completed, until the next output.
    released: Vec<Message>,
    /// See `Output::install`.
    install: Option<u64>,
    persisted_term: u64,
    persisted_commit: u64,
    latest: HardState,
}

impl Writes {
    pub(super) fn new(term: u64, on_disk: HardState) -> Self {
        Self {
            outstanding: VecDeque::new(),
            held: VecDeque::new(),
            released: Vec::new(),
            install: None,
            persisted_term: term,
            persisted_commit: on_disk.commit,
            latest: on_disk,
        }
    }

    pub(super) fn persisted_term(&self) -> u64 {
        self.persisted_term
    }

    pub(super) fn persisted_commit(&self) -> u64 {
        self.persisted_commit
    }

    /// The hard state of the latest write, which may be outstanding.
    pub(super) fn latest(&self) -> &HardState {
        &self.latest
    }

    pub(super) fn in_flight(&self) -> usize {
        self.outstanding.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Whether this write or an earlier one is outstanding.
    pub(super) fn awaits(&self, number: u64) -> bool {
        self.outstanding
            .front()
            .is_some_and(|write| write.number <= number)
    }

    pub(super) fn holds_messages(&self) -> bool {
        !self.held.is_empty()
    }

    /// The age of the oldest outstanding write.
    pub(super) fn age_ticks(&self) -> usize {
        self.outstanding.front().map_or(0, |write| write.age_ticks)
    }

    pub(super) fn tick(&mut self) {
        if let Some(write) = self.outstanding.front_mut() {
            write.age_ticks += 1;
        }
    }

    pub(super) fn begin(&mut self, number: u64, hard_state: &HardState, snapshot: Option<u64>) {
        self.latest.clone_from(hard_state);
        self.outstanding.push_back(Outstanding {
            number,
            term: hard_state.term,
            commit: hard_state.commit,
            age_ticks: 0,
            snapshot,
        });
    }

    /// Records that the writes up to and including this number are on disk.
    pub(super) fn complete(&mut self, number: u64) {
        let done = self
            .outstanding
            .partition_point(|write| write.number <= number);
        for write in self.outstanding.drain(..done) {
            self.persisted_term = write.term;
            self.persisted_commit = write.commit;
            self.install = write.snapshot.or(self.install);
        }
        let due = self.held.partition_point(|held| held.after <= number);
        self.released
            .extend(self.held.drain(..due).map(|held| held.message));
    }

    /// Holds messages until every outstanding write is durable. If there is none, they go to
    /// `sendable` at once.
    pub(super) fn send_after(&mut self, messages: Vec<Message>, sendable: &mut Vec<Message>) {
        let Some(write) = self.outstanding.back() else {
            sendable.extend(messages);
            return;
        };
        for message in messages {
            // The loss of a snapshot would have to be reported.
            if self.held.len() >= HELD_MESSAGES_MAX
                && let Some(oldest) = self.held.iter().position(|it| !is_snapshot(&it.message))
            {
                self.held.remove(oldest);
            }
            self.held.push_back(Held {
                after: write.number,
                message,
            });
        }
    }

    pub(super) fn has_output(&self) -> bool {
        !self.released.is_empty() || self.install.is_some()
    }

    pub(super) fn take_released(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.released)
    }

    pub(super) fn take_install(&mut self) -> Option<u64> {
        self.install.take()
    }

    pub(super) fn assert_ordered(&self) {
        // An output adds at most one write.
        let newest = self.outstanding.iter().rev().take(2);
        assert!(
            newest.is_sorted_by(|b, a| a.number < b.number && a.term <= b.term),
            "writes are out of order"
        );
        if let Some(Held { after, .. }) = self.held.front() {
            assert!(
                self.awaits(*after),
                "messages wait for write {after}, which is done"
            );
        }
    }
}

pub(super) fn is_snapshot(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgSnapshot
}
