//! Entries of a single-member cluster, which are committed by the local log write.
//!
//! The raft thread puts them here with the write. Once that is on disk, the log thread passes them straight to the apply
//! thread. Until then their callers can be told that the disk takes too long.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::Mutex;

use crate::node::messages::{Committed, Responder};

#[derive(Default)]
pub(crate) struct Commits(Mutex<VecDeque<Commit>>);

struct Commit {
    /// The number of the write.
    write: u64,
    entries: Committed,
    /// When callers stop waiting.
    deadline: Instant,
}

impl Commits {
    pub(crate) fn put(&self, write: u64, entries: Committed, deadline: Instant) {
        self.0.lock().push_back(Commit {
            write,
            entries,
            deadline,
        });
    }

    /// Takes what is committed by writes up to this one, and returns it with the number of the last of them.
    pub(super) fn take(&self, persisted: u64) -> Option<(u64, Committed)> {
        let mut waiting = self.0.lock();
        let count = waiting
            .iter()
            .take_while(|commit| commit.write <= persisted)
            .count();
        let mut done = waiting.drain(..count);
        let Commit {
            mut write,
            mut entries,
            ..
        } = done.next()?;
        for next in done {
            write = next.write;
            entries.extend(next.entries);
        }
        Some((write, entries))
    }

    /// Returns callers that have waited too long. Their entries stay.
    pub(crate) fn expire(&self, now: Instant) -> Vec<Responder> {
        let mut waiting = self.0.lock();
        let late = waiting.iter_mut().take_while(|it| it.deadline <= now);
        let entries = late.flat_map(|commit| &mut commit.entries);
        entries
            .filter_map(|(_, waiter)| Some(waiter.take()?.responder))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;
    use crate::node::messages::Waiter;
    use etcd_base::pb::raftpb::Entry;

    fn indices(taken: Option<(u64, Committed)>) -> Option<(u64, Vec<u64>)> {
        let (write, entries) = taken?;
        let indices = entries.iter().map(|(entry, _)| entry.index);
        Some((write, indices.collect()))
    }

    #[test]
    fn entries_wait_for_their_write_and_callers_only_until_the_deadline() {
        let (commits, now) = (Commits::default(), Instant::now());
        let mut callers = Vec::new();
        for index in 1..=3 {
            let (responder, caller) = oneshot::channel();
            callers.push(caller);
            let entry = Entry {
                index,
                ..Entry::default()
            };
            let waiter = Waiter {
                is_forwarded: false,
                stages: None,
                permit: None,
                responder,
            };
            let deadline = now + Duration::from_secs(index);
            commits.put(10 * index, vec![(entry, Some(Box::new(waiter)))], deadline);
        }
        assert!(commits.expire(now).is_empty());
        assert_eq!(commits.expire(now + Duration::from_secs(1)).len(), 1);
        assert!(callers[0].try_recv().is_err());
        assert!(commits.expire(now + Duration::from_secs(1)).is_empty());
        assert_eq!(indices(commits.take(9)), None);
        assert_eq!(indices(commits.take(25)), Some((20, vec![1, 2])));
        assert_eq!(indices(commits.take(30)), Some((30, vec![3])));
    }
}
