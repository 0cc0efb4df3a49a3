//! The last part of a compaction: removes from the database what the index has lost.
//!
//! Revisions are removed in ascending order, in transactions of their own. The tables have that
//! order, so each page is rewritten once. A key's tombstone is removed after its older revisions,
//! so a restart can resume after any transaction, and no deleted key returns.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::node::messages::{AfterCheckpoint, Sweep};
use crate::node::reads::needs::Need;
use etcd_base::failpoint;
use etcd_base::types::Revision;
use etcd_platform::logging::{GoDuration, HumanBytes};
use etcd_platform::metrics;
use etcd_storage::store::{Remover, StoreError};

/// Number of revisions removed between two looks at the clock.
const BATCH_REVISIONS: usize = 256;
/// Age of a compaction after which its sweep no longer rests, so that it ends before the next:
/// Kubernetes compacts every five minutes.
const RESTING_MAX: Duration = Duration::from_secs(30);

/// Sweeps in the order of their compactions.
#[derive(Default)]
pub(super) struct Sweeps {
    /// The configured pause, and the number of revisions between two of them. etcd pauses at least
    /// as often.
    pacing: Option<(Duration, usize)>,
    /// Revisions that the first sweep has removed since its last pause.
    batch_revisions: usize,
    /// Whether the last step has completed a batch.
    is_pausing: bool,
    queue: VecDeque<Queued>,
    /// The end of the last step, and its duration; none for the start.
    last_step: Option<(Instant, Option<Duration>)>,
}

struct Queued {
    sweep: Sweep,
    /// Number of revisions removed so far.
    done: usize,
    /// What waits until it has ended.
    then: Vec<AfterCheckpoint>,
}

/// What a transaction has done.
#[derive(Default)]
pub(super) struct Swept {
    pub(super) removed: Vec<Revision>,
    /// Number of sweeps that it has completed.
    completed: usize,
}

impl Sweeps {
    pub(super) fn new(pause: Duration, batch_revisions: usize) -> Self {
        Self {
            pacing: (!pause.is_zero()).then_some((pause, batch_revisions)),
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, sweep: Sweep, now: Instant) {
        if self.is_empty() {
            (self.last_step, self.batch_revisions) = (Some((now, None)), 0);
        }
        self.queue.push_back(Queued {
            sweep,
            done: 0,
            then: Vec::new(),
        });
    }

    /// Keeps `then` until the sweeps so far have ended. Returns it if there are none.
    pub(super) fn hold(&mut self, then: AfterCheckpoint) -> Option<AfterCheckpoint> {
        match self.queue.back_mut() {
            Some(last) => last.then.push(then),
            None => return Some(then),
        }
        None
    }

    /// Drops all sweeps, because the database is being replaced. Returns what waited for them.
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
        // Without pacing, half of the time is left to clients, unless somebody waits, sweeps
        // accumulate or this one is late.
        let is_late = ended - self.queue.front()?.sweep.began > RESTING_MAX;
        let is_urgent = is_late || self.queue.len() > 1 || self.waiting().next().is_some();
        Some(match self.pacing() {
            Some((pause, _)) if self.is_pausing => ended + pause,
            None if !is_urgent => ended + took,
            _ => ended,
        })
    }

    /// The revision of the last compaction that may be swept now.
    pub(super) fn admitted(&self, needs: &[Need]) -> Option<i64> {
        let is_held = |revision| {
            let mut needs = needs.iter();
            needs.any(|need| matches!(need, Need::Rows(needed) if *needed < revision))
        };
        let revisions = self.queue.iter().map(|it| it.sweep.revision);
        revisions.take_while(|it| !is_held(*it)).last()
    }

    /// Fills a transaction from the sweeps up to a compaction, with at most `count_max` revisions
    /// and until `is_late`.
    pub(super) fn fill(
        &mut self,
        remover: &mut Remover<'_, '_>,
        (compacted, count_max): (i64, usize),
        is_late: impl Fn() -> bool,
    ) -> Result<Swept, StoreError> {
        let mut swept = Swept::default();
        let batch_rest = self
            .pacing()
            .map(|(_, batch)| batch.saturating_sub(self.batch_revisions));
        let count_max = count_max.min(batch_rest.unwrap_or(count_max)).max(1);
        let admitted = |it: &&mut Queued| it.sweep.revision <= compacted;
        for Queued { sweep, done, .. } in self.queue.iter_mut().take_while(admitted) {
            while let rest @ [_, ..] = &sweep.removed[*done..] {
                let count = swept.removed.len();
                if count == count_max || count > 0 && is_late() {
                    return Ok(swept);
                }
                let batch = &rest[..rest.len().min(BATCH_REVISIONS).min(count_max - count)];
                remover.remove(batch)?;
                swept.removed.extend(batch);
                *done += batch.len();
            }
            failpoint::hit("compactBeforeSetFinishedCompact");
            remover.finish_compaction(sweep.revision)?;
            failpoint::hit("compactAfterSetFinishedCompact");
            swept.completed += 1;
        }
        Ok(swept)
    }

    /// Records a step, whose transaction is durable. Returns what waited for the sweeps that it has
    /// completed.
    pub(super) fn stepped(
        &mut self,
        swept: &Swept,
        (began, now): (Instant, Instant),
        size_bytes: i64,
    ) -> Vec<AfterCheckpoint> {
        self.last_step = Some((now, Some(now - began)));
        self.batch_revisions += swept.removed.len();
        let is_complete = |(_, batch)| swept.completed == 0 && self.batch_revisions >= batch;
        self.is_pausing = self.pacing.is_some_and(is_complete);
        if self.is_pausing || swept.completed > 0 {
            self.batch_revisions = 0;
        }
        let removed = swept.removed.len() as u64;
        metrics::global().compaction_keys.add(removed);
        let completed = self.queue.drain(..swept.completed);
        let completed = completed.inspect(|it| report(&it.sweep, now, size_bytes));
        completed.flat_map(|it| it.then).collect()
    }
}

fn report(sweep: &Sweep, now: Instant, size: i64) {
    let (metrics, took) = (metrics::global(), now - sweep.began);
    metrics
        .compaction_total
        .observe(took.as_secs_f64() * 1000.0);
    metrics
        .compaction_last
        .set(jiff::Timestamp::now().as_second());
    tracing::info!(
        "compact-revision" = sweep.revision,
        took = %GoDuration::from(took),
        "number-of-keys-compacted" = sweep.removed.len(),
        hash = sweep.hash.map_or(0, |hash| hash.hash),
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

    fn sweeping(pause: Duration, began: Instant) -> Sweeps {
        let mut sweeps = Sweeps::new(pause, 10);
        let sweep = Sweep {
            revision: 2,
            removed: Vec::new(),
            hash: None,
            began,
        };
        sweeps.push(sweep, began);
        sweeps
    }

    #[test]
    fn a_sweep_rests_only_until_its_compaction_is_late() {
        let (began, step) = (Instant::now(), Duration::from_secs(1));
        let mut sweeps = sweeping(Duration::ZERO, began);
        for (start, rest) in [(began, step), (began + RESTING_MAX, Duration::ZERO)] {
            sweeps.stepped(&Swept::default(), (start, start + step), 0);
            assert_eq!(sweeps.next_step(), Some(start + step + rest));
        }
    }

    #[test]
    fn a_paced_sweep_pauses_once_per_batch() {
        let (now, pause) = (Instant::now(), Duration::from_secs(1));
        let mut sweeps = sweeping(pause, now);
        for (count, pauses) in [(4, 0), (5, 0), (1, 1), (9, 0), (1, 1)] {
            let removed = vec![Revision::new(1, 0); count];
            sweeps.stepped(
                &Swept {
                    removed,
                    completed: 0,
                },
                (now, now),
                0,
            );
            assert_eq!(sweeps.next_step(), Some(now + pause * pauses));
        }
    }
}
