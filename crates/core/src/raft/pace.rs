//! [`Pace`]: how the follower of a pair keeps up, and how fast a leader that has engaged the witness may therefore commit.
//!
//! An engaged leader needs no follower, so on a slow link it would never have a second copy again.
//! While the follower makes progress, the leader therefore commits alone only half as many bytes as
//! the follower acknowledges. The follower then catches up in at most twice the time that it takes
//! to send what it lacks.

use std::collections::VecDeque;

use raft_proto::eraftpb::Entry;

use super::log::entry_bytes;

const CREDIT_DECAY_TICKS: i64 = 8;

/// A leader's view of its follower in one term.
#[derive(Default)]
pub(super) struct Pace {
    /// The last index and the size of each append that is not acknowledged yet, in order.
    sent: VecDeque<(u64, u64)>,
    matched: u64,
    /// Ticks for which the follower has lacked entries and acknowledged none.
    pub(super) stalled_ticks: usize,
    /// Bytes that the leader may still commit alone; `None`: any number, because the follower makes
    /// no progress.
    credit: Option<i64>,
}

impl Pace {
    pub(super) fn send(&mut self, entries: &[Entry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        // A retransmission counts once.
        while self.sent.back().is_some_and(|it| it.0 >= first.index) {
            self.sent.pop_back();
        }
        self.sent
            .push_back((last.index, entries.iter().map(entry_bytes).sum()));
    }

    pub(super) fn acknowledge(&mut self, matched: u64) {
        if matched > std::mem::replace(&mut self.matched, matched) {
            self.stalled_ticks = 0;
        }
        while let Some(&(_, bytes)) = self.sent.front().filter(|it| it.0 <= matched) {
            self.sent.pop_front();
            *self.credit.get_or_insert(0) += bytes.cast_signed() / 2;
        }
    }

    pub(super) fn tick(&mut self, durable: u64) {
        // What a long catch-up has earned would otherwise keep the leader ahead of a distant
        // follower for hours.
        if let Some(credit @ 1..) = &mut self.credit {
            *credit -= *credit / CREDIT_DECAY_TICKS;
        }
        self.stalled_ticks = (self.stalled_ticks + 1) * usize::from(self.matched < durable);
    }

    /// Lifts the limit until the follower acknowledges entries again, and forgets what it has
    /// earned.
    pub(super) fn suspend(&mut self) {
        self.credit = None;
    }

    /// The size of the append that the follower must acknowledge next.
    pub(super) fn awaited_bytes(&self) -> u64 {
        self.sent.front().map_or(0, |it| it.1)
    }

    /// The highest index that the follower may have.
    pub(super) fn offered(&self) -> u64 {
        self.sent.back().map_or(0, |it| it.0).max(self.matched)
    }

    /// Deducts from the credit the entries after `index`, and returns the last that the leader may
    /// commit alone.
    pub(super) fn spend_credit(
        &mut self,
        mut index: u64,
        last: u64,
        bytes_at: impl Fn(u64) -> u64,
    ) -> u64 {
        let Some(credit) = &mut self.credit else {
            return last;
        };
        while index < last && *credit > 0 {
            index += 1;
            *credit -= bytes_at(index).cast_signed();
        }
        index.min(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_half_of_what_was_acknowledged_and_decays() {
        let entries = Vec::from_iter((1..=100).map(|index| Entry {
            index,
            ..Entry::default()
        }));
        let committable = |ticks| {
            let mut pace = Pace::default();
            pace.send(&entries);
            pace.send(&entries);
            pace.acknowledge(100);
            (0..ticks).for_each(|_| pace.tick(1000));
            pace.spend_credit(200, 1000, |_| entry_bytes(&entries[0])) - 200
        };
        assert_eq!([0, 100].map(committable), [50, 1]);
    }
}
