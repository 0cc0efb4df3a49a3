//! The last part of a compaction: removes from the database what the index has lost.
//!
//! Revisions are removed in ascending order, in transactions of their own. The tables have that order, so each page is rewritten
//! once. A key's tombstone is removed after its older revisions, so a restart can resume after any transaction, and no deleted key
//! returns.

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
/// Age of a compaction after which its sweep no longer rests, so that it ends before the next: Kubernetes compacts every five minutes.
const RESTING_MAX: Duration = Duration::from_secs(30);

/// Sweeps in the order of their compactions.
#[derive(Default)]
pub(super) struct Sweeps {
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
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, sweep: Sweep, now: Instant) {
        if self.is_empty() {
            self.last_step = Some((now, None));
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

    /// When the next step is due. `pause` is the configured one, which a defragmentation does not wait for: the database may be full.
    pub(super) fn next_step(&self, pause: Duration) -> Option<Instant> {
        let (ended, took) = self.last_step.filter(|_| !self.is_empty())?;
        let then = || self.queue.iter().flat_map(|it| &it.then);
        let is_defragmenting = then().any(|then| matches!(then, AfterCheckpoint::Defragment(_)));
        let Some(took) = took.filter(|_| !is_defragmenting) else {
            return Some(ended);
        };
        // Half of the time is left to clients, unless somebody waits, sweeps accumulate or this one is late.
        let is_late = ended - self.queue.front()?.sweep.began > RESTING_MAX;
        let is_urgent = is_late || self.queue.len() > 1 || then().next().is_some();
        Some(ended + if is_urgent { pause } else { pause.max(took) })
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

    /// Fills a transaction from the sweeps up to a compaction, with at most `count_max` revisions and until `is_late`.
    pub(super) fn fill(
        &mut self,
        remover: &mut Remover<'_, '_>,
        (compacted, count_max): (i64, usize),
        is_late: impl Fn() -> bool,
    ) -> Result<Swept, StoreError> {
        let mut swept = Swept::default();
        let admitted = |it: &&mut Queued| it.sweep.revision <= compacted;
        for Queued { sweep, done, .. } in self.queue.iter_mut().take_while(admitted) {
            for batch in sweep.removed[*done..].chunks(BATCH_REVISIONS.min(count_max)) {
                let count = swept.removed.len();
                if count > 0 && (count + batch.len() > count_max || is_late()) {
                    return Ok(swept);
                }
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

    /// Records a step, whose transaction is durable. Returns what waited for the sweeps that it has completed.
    pub(super) fn stepped(
        &mut self,
        swept: &Swept,
        (began, now): (Instant, Instant),
        size_bytes: i64,
    ) -> Vec<AfterCheckpoint> {
        self.last_step = Some((now, Some(now - began)));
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

    #[test]
    fn a_sweep_rests_only_until_its_compaction_is_late() {
        let (began, mut sweeps) = (Instant::now(), Sweeps::default());
        let sweep = Sweep {
            revision: 2,
            removed: Vec::new(),
            hash: None,
            began,
        };
        sweeps.push(sweep, began);
        let (step, pause) = (Duration::from_secs(1), Duration::from_millis(10));
        for (start, rest) in [(began, step), (began + RESTING_MAX, pause)] {
            sweeps.stepped(&Swept::default(), (start, start + step), 0);
            assert_eq!(sweeps.next_step(pause), Some(start + step + rest));
        }
    }
}
