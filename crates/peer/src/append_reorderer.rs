//! Restores the order of appends.
//!
//! Leaders of etcd 3.7 send the appends of each Ready in reverse order, often in separate packets.
//! Raft rejects an append that does not follow its log, after which the leader sends everything
//! again: under load more than half of all appends were rejected. Therefore appends after a gap are
//! held back briefly until the missing ones have arrived.

use super::codec::LogPosition;
use etcd_core::raft::eraftpb::Message;

/// Reorders the appends of one stream.
#[derive(Debug, Default)]
pub(super) struct AppendReorderer {
    /// End of the newest append that was released.
    newest: Option<LogPosition>,
    /// Appends after a gap.
    waiting: Vec<Message>,
}

impl AppendReorderer {
    /// Adds received appends. Afterwards the list contains those that can be processed.
    pub(super) fn arrange(&mut self, appends: &mut Vec<Message>) {
        self.waiting.append(appends);
        self.waiting
            .sort_by_key(|append| (append.term, append.index));
        let newest = &mut self.newest;
        let follows = |append: &&Message| {
            let end = LogPosition::behind(append);
            match newest {
                Some(newest) if newest.term == end.term => {
                    let follows = append.index <= newest.index;
                    if follows {
                        newest.index = newest.index.max(end.index);
                    }
                    follows
                }
                // A new leader may start anywhere.
                _ => {
                    *newest = Some(end);
                    true
                }
            }
        };
        let count = self.waiting.iter().take_while(follows).count();
        appends.extend(self.waiting.drain(..count));
    }

    pub(super) fn has_gap(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Releases the appends after a gap. Raft will request what is missing.
    pub(super) fn give_up(&mut self) -> Vec<Message> {
        self.newest = self.waiting.last().map(LogPosition::behind);
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_core::raft::eraftpb::Entry;

    fn append(term: u64, index: u64) -> Message {
        let entry = Entry {
            term,
            index: index + 1,
            ..Entry::default()
        };
        Message {
            term,
            index,
            entries: vec![entry],
            ..Message::default()
        }
    }

    /// Returns term and index of the appends released after these have arrived.
    fn arrange(reorderer: &mut AppendReorderer, arrived: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let appends = arrived.iter().map(|(term, index)| append(*term, *index));
        let mut appends: Vec<_> = appends.collect();
        reorderer.arrange(&mut appends);
        let positions = appends.iter().map(|append| (append.term, append.index));
        positions.collect()
    }

    #[test]
    fn appends_wait_for_those_before_them() {
        let mut reorderer = AppendReorderer::default();
        assert_eq!(
            arrange(&mut reorderer, &[(1, 7)]),
            [(1, 7)],
            "the first of all"
        );
        assert_eq!(arrange(&mut reorderer, &[(1, 10), (1, 9)]), []);
        assert!(reorderer.has_gap());
        assert_eq!(
            arrange(&mut reorderer, &[(1, 8)]),
            [(1, 8), (1, 9), (1, 10)]
        );
        assert!(!reorderer.has_gap());
        // A retransmission does not move the end back.
        assert_eq!(arrange(&mut reorderer, &[(1, 8)]), [(1, 8)]);
        assert_eq!(arrange(&mut reorderer, &[(1, 11)]), [(1, 11)]);
        assert_eq!(
            arrange(&mut reorderer, &[(2, 20)]),
            [(2, 20)],
            "a new leader"
        );
        assert_eq!(arrange(&mut reorderer, &[(2, 5)]), [(2, 5)]);
    }

    #[test]
    fn a_persistent_gap_is_left_to_raft() {
        let mut reorderer = AppendReorderer::default();
        arrange(&mut reorderer, &[(1, 1)]);
        assert_eq!(arrange(&mut reorderer, &[(1, 5), (1, 4)]), []);
        let given_up = reorderer.give_up();
        assert_eq!(given_up, [append(1, 4), append(1, 5)]);
        assert!(!reorderer.has_gap());
        assert_eq!(arrange(&mut reorderer, &[(1, 6)]), [(1, 6)]);
    }
}
