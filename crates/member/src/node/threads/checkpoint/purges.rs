//! The last part of a compaction: removes from the database what the index has lost.
//!
//! Revisions are removed in ascending order, in transactions of their own. The tables have that
//! order, so each page is rewritten once. A key's tombstone is removed after its older revisions,
//! so a restart can resume after any transaction, and no deleted key returns.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::node::messages::{AfterCheckpoint, Purge};
use crate::node::reads::needs::Need;
use etcd_base::failpoint;
use etcd_base::types::Revision;
use etcd_platform::logging::{GoDuration, HumanBytes};
use etcd_platform::metrics;
use etcd_storage::store::{Remover, StoreError};

/// Number of revisions removed between two looks at the clock.
const BATCH_REVISIONS: usize = 256;
/// Age of a compaction after which its purge no longer rests, so that it ends before the next:
/// Kubernetes compacts every five minutes.
const RESTING_MAX: Duration = Duration::from_secs(30);

/// Purges in the order of their compactions.
#[derive(Default)]
pub(super) struct Purges {
    /// The configured pause, and the number of revisions between two of them. etcd pauses at least
    /// as often.
    pacing: Option<(Duration, usize)>,
    /// Revisions that the first purge has removed since its last pause.
    batch_revisions: usize,
    /// Whether the last step has completed a batch.
    is_pausing: bool,
    queue: VecDeque<Queued>,
    /// The end of the last step, and its duration; none for the start.
    last_step: Option<(Instant, Option<Duration>)>,
}

struct Queued {
    purge: Purge,
    /// Number of revisions removed so far.
    done: usize,
    /// What waits until it has ended.
    then: Vec<AfterCheckpoint>,
}

/// What a transaction has done.
#[derive(Default)]
pub(super) struct Purged {
    pub(super) removed: Vec<Revision>,
    /// Number of purges that it has completed.
    completed: usize,
}

impl Purges {
    pub(super) fn new(pause: Duration, batch_revisions: usize) -> Self {
        Self {
            pacing: (!pause.is_zero()).then_some((pause, batch_revisions)),
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, purge: Purge, now: Instant) {
        if self.is_empty() {
            (self.last_step, self.batch_revisions) = (Some((now, None)), 0);
        }
        self.queue.push_back(Queued {
            purge,
            done: 0,
            then: Vec::new(),
        });
    }

    /// Keeps `then` until the purges so far have ended. Returns it if there are none.
    pub(super) fn hold(&mut self, then: AfterCheckpoint) -> Option<AfterCheckpoint> {
        match self.queue.back_mut() {
            Some(last) => last.then.push(then),
            None => return Some(then),
        }
        None
    }

    /// Drops all purges, because the database is being replaced. Returns what waited for them.
    pub(super) fn clear(&mut self) -> Vec<AfterCheckpoint> {
        self.queue.drain(..).flat_map(|it| it.then).collect()
    }

    fn waiting(&self) -> impl Iterator<Item = &AfterCheckpoint> {
        self.queue.iter().flat_map(|it| &it.then)
    }

    /// A defragmentation does not wait for pauses: the database may be full.
    fn pacing(&self) -> Option<(Duration, usize)> {
        let is_defragmenting = || {
            self.waiting()
                .any(|it| matches!(it, AfterCheckpoint::Defragment(_)))
        };
        self.pacing.filter(|_| !is_defragmenting())
    }

    /// When the next step is due.
    pub(super) fn next_step(&self) -> Option<Instant> {
        let (ended, took) = self.last_step.filter(|_| !self.is_empty())?;
        let Some(took) = took else {
            return Some(ended);
        };
        // Without pacing, half of the time is left to clients, unless somebody waits, purges
        // accumulate or this one is late.
        let is_late = ended - self.queue.front()?.purge.began > RESTING_MAX;
        let is_urgent = is_late || self.queue.len() > 1 || self.waiting().next().is_some();
        Some(match self.pacing() {
            Some((pause, _)) if self.is_pausing => ended + pause,
            None if !is_urgent => ended + took,
            _ => ended,
        })
    }

    /// The revision of the last compaction that may be purged now.
    pub(super) fn admitted(&self, needs: &[Need]) -> Option<i64> {
        let is_held = |revision| {
            let mut needs = needs.iter();
            needs.any(|need| matches!(need, Need::Rows(needed) if *needed < revision))
        };
        let revisions = self.queue.iter().map(|it| it.purge.revision);
        revisions.take_while(|it| !is_held(*it)).last()
    }

    /// Fills a transaction from the purges up to a compaction, with at most `count_max` revisions
    /// and until `is_late`.
    pub(super) fn fill(
        &mut self,
        remover: &mut Remover<'_, '_>,
        (compacted, count_max): (i64, usize),
        is_late: impl Fn() -> bool,
    ) -> Result<Purged, StoreError> {
        let mut purged = Purged::default();
        let batch_rest = self
            .pacing()
            .map(|(_, batch)| batch.saturating_sub(self.batch_revisions));
        let count_max = count_max.min(batch_rest.unwrap_or(count_max)).max(1);
        let admitted = |it: &&mut Queued| it.purge.revision <= compacted;
        for Queued { purge, done, .. } in self.queue.iter_mut().take_while(admitted) {
            while let rest @ [_, ..] = &purge.removed[*done..] {
                let count = purged.removed.len();
                if count == count_max || count > 0 && is_late() {
                    return Ok(purged);
                }
                let batch = &rest[..rest.len().min(BATCH_REVISIONS).min(count_max - count)];
                remover.remove(batch)?;
                purged.removed.extend(batch);
                *done += batch.len();
            }
            failpoint::hit("compactBeforeSetFinishedCompact");
            remover.finish_compaction(purge.revision)?;
            failpoint::hit("compactAfterSetFinishedCompact");
            purged.completed += 1;
        }
        Ok(purged)
    }

    /// Records a step, whose transaction is durable. Returns what waited for the purges that it has
    /// completed.
    pub(super) fn stepped(
        &mut self,
        purged: &Purged,
        (began, now): (Instant, Instant),
        size_bytes: i64,
    ) -> Vec<AfterCheckpoint> {
        self.last_step = Some((now, Some(now - began)));
        self.batch_revisions += purged.removed.len();
        let is_complete = |(_, batch)| purged.completed == 0 && self.batch_revisions >= batch;
        self.is_pausing = self.pacing.is_some_and(is_complete);
        if self.is_pausing || purged.completed > 0 {
            self.batch_revisions = 0;
        }
        let removed = purged.removed.len() as u64;
        metrics::global().compaction_keys.add(removed);
        let completed = self.queue.drain(..purged.completed);
        let completed = completed.inspect(|it| report(&it.purge, now, size_bytes));
        completed.flat_map(|it| it.then).collect()
    }
}

fn report(purge: &Purge, now: Instant, size: i64) {
    let (metrics, took) = (metrics::global(), now - purge.began);
    metrics
        .compaction_total
        .observe(took.as_secs_f64() * 1000.0);
    metrics
        .compaction_last
        .set(jiff::Timestamp::now().as_second());
    tracing::info!(
        "compact-revision" = purge.revision,
        took = %GoDuration::from(took),
        "number-of-keys-compacted" = purge.removed.len(),
        hash = purge.hash.map_or(0, |hash| hash.hash),
        "current-db-size-bytes" = size,
        "current-db-size" = %HumanBytes(size.unsigned_abs()),
        "current-db-size-in-use-bytes" = size,
        "current-db-size-in-use" = %HumanBytes(size.unsigned_abs()),
        "finished scheduled compaction"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn purging(pause: Duration, began: Instant) -> Purges {
        let mut purges = Purges::new(pause, 10);
        let purge = Purge {
            revision: 2,
            removed: Vec::new(),
            hash: None,
            began,
        };
        purges.push(purge, began);
        purges
    }

    #[test]
    fn a_purge_rests_only_until_its_compaction_is_late() {
        let (began, step) = (Instant::now(), Duration::from_secs(1));
        let mut purges = purging(Duration::ZERO, began);
        for (start, rest) in [(began, step), (began + RESTING_MAX, Duration::ZERO)] {
            purges.stepped(&Purged::default(), (start, start + step), 0);
            assert_eq!(purges.next_step(), Some(start + step + rest));
        }
    }

    #[test]
    fn a_paced_purge_pauses_once_per_batch() {
        let (now, pause) = (Instant::now(), Duration::from_secs(1));
        let mut purges = purging(pause, now);
        for (count, pauses) in [(4, 0), (5, 0), (1, 1), (9, 0), (1, 1)] {
            let removed = vec![Revision::new(1, 0); count];
            purges.stepped(
                &Purged {
                    removed,
                    completed: 0,
                },
                (now, now),
                0,
            );
            assert_eq!(purges.next_step(), Some(now + pause * pauses));
        }
    }
}
