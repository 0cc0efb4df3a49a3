//! Automatic compaction, by age or by number of revisions.

use std::sync::Arc;
use std::time::Duration;

use crate::node::error::NodeError;
use crate::node::observer::Observer;
use crate::node::settings::AutoCompaction;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::CompactionRequest;
use etcd_core::machine::{ApplyError, Command, KeySpaceError};

/// Number of revision samples per period of a periodic compaction.
const SAMPLES_PER_PERIOD: u32 = 10;

#[derive(Clone)]
pub(crate) struct Compactor {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
}

impl Compactor {
    /// Compacts history by age or number of revisions, as configured. Only the leader does this.
    pub(crate) async fn run(self, mode: AutoCompaction) {
        match mode {
            AutoCompaction::Periodic(period) => self.compact_periodically(period).await,
            AutoCompaction::Revisions(kept) => self.compact_by_count(kept).await,
        }
    }

    /// Keeps the history of the last `period`: samples the revision ten times per period and
    /// compacts at the oldest sample, at most once per hour (or per period, if that is shorter).
    async fn compact_periodically(&self, period: Duration) {
        let interval = period.min(Duration::from_secs(3600));
        let sample_every = (interval / SAMPLES_PER_PERIOD).max(Duration::from_millis(1));
        let samples_max = (period.as_nanos() / sample_every.as_nanos().max(1)).max(1) as usize;
        let mut samples = std::collections::VecDeque::from([self.observer.view().mvcc.revision()]);
        let mut timer = tokio::time::interval(sample_every);
        timer.tick().await;
        let mut since_compaction = Duration::ZERO;
        let mut last = 0;
        loop {
            timer.tick().await;
            samples.push_back(self.observer.view().mvcc.revision());
            while samples.len() > samples_max + 1 {
                samples.pop_front();
            }
            since_compaction += sample_every;
            if samples.len() <= samples_max || since_compaction < interval {
                continue;
            }
            let Some(revision) = samples.front().copied() else {
                continue;
            };
            since_compaction = Duration::ZERO;
            if revision != last && self.compact(revision, false).await {
                last = revision;
            }
        }
    }

    /// Keeps the latest `kept` revisions; checked every five minutes.
    async fn compact_by_count(&self, kept: i64) {
        let mut timer = tokio::time::interval(Duration::from_secs(300));
        let mut last = 0;
        loop {
            timer.tick().await;
            let revision = self.observer.view().mvcc.revision() - kept;
            if revision > 0 && revision != last && self.compact(revision, false).await {
                last = revision;
            }
        }
    }

    /// Returns whether the history up to a revision was compacted; with `physical` once it has been
    /// removed, too.
    pub(crate) async fn compact(&self, revision: i64, physical: bool) -> bool {
        if !self.observer.is_leader() {
            return false;
        }
        tracing::info!(revision, "starting auto compaction");
        let compaction = Command::Compaction(CompactionRequest { revision, physical });
        match self.proposals.propose(None, compaction).await {
            // In the latter case another client has already compacted further.
            Ok(_) | Err(NodeError::Apply(ApplyError::Mvcc(KeySpaceError::Compacted))) => true,
            Err(error) => {
                tracing::warn!(revision, %error, "failed auto compaction");
                false
            }
        }
    }
}
