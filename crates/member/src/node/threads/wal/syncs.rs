//! The latest syncs of the WAL, for traces and for the log of slow requests.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The number of syncs remembered. This is ample, because an entry is applied soon after it is
/// synced.
const SYNCS_MAX: usize = 1024;

/// Newest first.
#[derive(Default)]
pub(crate) struct RecentSyncs(Mutex<VecDeque<Synced>>);

struct Synced {
    entries: Option<RangeInclusive<u64>>,
    time: Range<Instant>,
}

impl RecentSyncs {
    pub(super) fn push(&self, entries: Option<RangeInclusive<u64>>, time: Range<Instant>) {
        let mut syncs = self.0.lock();
        syncs.truncate(SYNCS_MAX - 1);
        syncs.push_front(Synced { entries, time });
    }

    /// The sync that made an entry durable.
    pub(crate) fn of(&self, index: u64) -> Option<Range<Instant>> {
        let has_entry = |it: &&Synced| it.entries.as_ref().is_some_and(|it| it.contains(&index));
        self.0
            .lock()
            .iter()
            .find(has_entry)
            .map(|it| it.time.clone())
    }

    /// Returns how much of `wait` is due to the disk. An entry waits for the sync in progress and
    /// then its own, so this is the largest overlap of two consecutive syncs with `wait`. Summing
    /// all syncs would blame a busy disk for a slow peer.
    pub(crate) fn share_of(&self, wait: &Range<Instant>, running: Range<Instant>) -> Duration {
        let overlap = |time: &Range<Instant>| {
            (time.end.min(wait.end)).saturating_duration_since(time.start.max(wait.start))
        };
        let (mut later, mut longest) = (overlap(&running), overlap(&running));
        for sync in self
            .0
            .lock()
            .iter()
            .take_while(|it| it.time.end > wait.start)
        {
            let this = overlap(&sync.time);
            (longest, later) = (longest.max(this + later), this);
        }
        longest.min(wait.end - wait.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_explains_a_wait_and_a_busy_one_does_not() {
        let began = Instant::now();
        let at = |milliseconds| began + Duration::from_millis(milliseconds);
        let syncs = RecentSyncs::default();
        for number in 0..500 {
            syncs.push(Some(number..=number), at(2 * number)..at(2 * number + 2));
        }
        syncs.push(None, at(1000)..at(1400));
        syncs.push(Some(500..=600), at(1400)..at(1800));
        let share = |from, to| syncs.share_of(&(at(from)..at(to)), at(1800)..at(9000));
        assert_eq!(share(100, 900).as_millis(), 4, "a slow peer");
        assert_eq!(share(1100, 1800).as_millis(), 700, "two slow syncs");
        assert_eq!(share(2000, 9000).as_millis(), 7000, "a hung disk");
        assert_eq!(syncs.of(550), Some(at(1400)..at(1800)));
        assert_eq!(syncs.of(601), None);
    }
}
