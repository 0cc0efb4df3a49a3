//! The queue keys with which Lock and Campaign calls have succeeded at this member.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use etcd_base::locks::QueuePosition;

/// A repeated call for a key that has been forgotten writes it again.
const WINNERS_MAX: usize = 4096;

/// Identifies keys by create revision and lease, and keeps the newest.
#[derive(Default)]
pub(super) struct RecentWinners(Mutex<BTreeSet<(i64, i64)>>);

impl RecentWinners {
    pub(super) fn insert(&self, position: &QueuePosition) {
        let mut winners = self.0.lock();
        winners.insert((position.create_revision, position.lease));
        if winners.len() > WINNERS_MAX {
            winners.pop_first();
        }
    }

    pub(super) fn contains(&self, position: &QueuePosition) -> bool {
        self.0
            .lock()
            .contains(&(position.create_revision, position.lease))
    }
}
