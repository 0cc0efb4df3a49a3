//! The size of the write queue: what a member has accepted but not yet persisted or applied.
//!
//! Two queues of sizes shadow the owner's queues: writes by number, and entries by index. Positions
//! ascend in each, and its sum is that of its items. Entries that a write replaces are no longer
//! counted. `core/backpressure.rs` acts on the sums.

use std::collections::VecDeque;

use raft_proto::eraftpb::{Entry, Message};

use super::log::entry_bytes;
use super::output::Write;

/// Memory used by a write and its acknowledgement, besides the entries.
const WRITE_OVERHEAD_BYTES: u64 = 1024;

/// Sizes by ascending position, and their sum.
#[derive(Default)]
pub(super) struct Sizes {
    items: VecDeque<(u64, u64)>,
    bytes: u64,
}

impl Sizes {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn push(&mut self, position: u64, bytes: u64) {
        self.items.push_back((position, bytes));
        self.bytes += bytes;
    }

    pub(super) fn release_through(&mut self, last: u64) {
        while let Some(&(position, bytes)) = self.items.front()
            && position <= last
        {
            self.items.pop_front();
            self.bytes -= bytes;
        }
    }

    fn truncate_after(&mut self, last: u64) {
        while let Some(&(position, bytes)) = self.items.back()
            && position > last
        {
            self.items.pop_back();
            self.bytes -= bytes;
        }
    }
}

#[derive(Default)]
pub(super) struct WriteQueue {
    /// Writes, by number.
    pub(super) unpersisted: Sizes,
    /// Entries, by index. Includes those before a snapshot: they may still be in the apply queue.
    pub(super) unapplied: Sizes,
}

impl WriteQueue {
    pub(super) fn new(log: &[Entry], applied: u64) -> Self {
        let mut write_queue = Self::default();
        for entry in log.iter().filter(|it| it.index > applied) {
            write_queue.unapplied.push(entry.index, entry_bytes(entry));
        }
        write_queue
    }

    pub(super) fn add(&mut self, write: &Write) {
        if let Some(snapshot) = &write.snapshot {
            self.unapplied.truncate_after(snapshot.get_metadata().index);
        }
        if let Some(first) = write.entries.first() {
            self.unapplied.truncate_after(first.index - 1);
        }
        let mut bytes = WRITE_OVERHEAD_BYTES;
        for entry in &write.entries {
            self.unapplied.push(entry.index, entry_bytes(entry));
            bytes += entry_bytes(entry);
        }
        self.unpersisted.push(write.number, bytes);
    }
}

/// The appends that a follower processes when it resumes.
pub(super) struct Deferred {
    /// A leader that probes waits for the response to this one.
    pub(super) first: Message,
    /// An empty append after the latest entry that was sent. Its rejection makes the leader repeat
    /// the dropped ones.
    pub(super) last: Option<Message>,
}
