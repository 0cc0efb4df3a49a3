//! The callers, metrics and log lines of a defragmentation.

use std::time::{Duration, Instant};

use crate::node::clock::Clock;
use crate::node::messages::DefragmentResponder;
use etcd_platform::logging::{GoDuration, HumanBytes};
use etcd_platform::metrics;
use etcd_storage::store::{Size, Store, StoreError};

pub(crate) struct Defragmentation {
    clock: Clock,
    began: Instant,
    before: Size,
    callers: Vec<DefragmentResponder>,
}

impl Defragmentation {
    /// Starts a defragmentation; `store` is in the state before it.
    pub(crate) fn begin(clock: Clock, store: &Store, callers: Vec<DefragmentResponder>) -> Self {
        metrics::global().defrag_inflight.set(1);
        let before = store.size().unwrap_or_default();
        let (size, in_use) = (before.allocated_bytes, before.in_use_bytes);
        tracing::info!(
            path = %store.path().display(),
            "current-db-size-bytes" = size,
            "current-db-size" = %HumanBytes(size),
            "current-db-size-in-use-bytes" = in_use,
            "current-db-size-in-use" = %HumanBytes(in_use),
            "defragmenting"
        );
        Self {
            clock,
            began: clock.now(),
            before,
            callers,
        }
    }

    /// Whether it was requested, even if the callers have gone.
    pub(crate) fn has_callers(&self) -> bool {
        !self.callers.is_empty()
    }

    /// Ends the defragmentation; `store` is in the state after it. Returns how long it took.
    pub(crate) fn end(self, store: &Store, outcome: Result<(), StoreError>) -> Duration {
        let took = self.clock.now() - self.began;
        metrics::global().defrag_inflight.set(0);
        match &outcome {
            Ok(()) => self.log_success(store, took),
            Err(error) => {
                tracing::warn!(%error, "defragmentation failed; the database is unchanged")
            }
        }
        for caller in self.callers {
            let _ = caller.send(outcome.clone().map_err(Into::into));
        }
        took
    }

    /// Ends one whose database has been replaced.
    pub(crate) fn into_callers(self) -> Vec<DefragmentResponder> {
        metrics::global().defrag_inflight.set(0);
        self.callers
    }

    /// Ends an automatic one that would free too little.
    pub(crate) fn abandon(self) {
        metrics::global().defrag_inflight.set(0);
        tracing::info!("stopped defragmenting: most of the file is needed for its content");
    }

    fn log_success(&self, store: &Store, took: Duration) {
        metrics::global().defrag.observe_duration(took);
        let after = store.size().unwrap_or_default();
        let (size, in_use) = (after.allocated_bytes, after.in_use_bytes);
        tracing::info!(
            path = %store.path().display(),
            "current-db-size-bytes-diff" = size as i64 - self.before.allocated_bytes as i64,
            "current-db-size-bytes" = size,
            "current-db-size" = %HumanBytes(size),
            "current-db-size-in-use-bytes-diff" = in_use as i64 - self.before.in_use_bytes as i64,
            "current-db-size-in-use-bytes" = in_use,
            "current-db-size-in-use" = %HumanBytes(in_use),
            took = %GoDuration::from(took),
            "finished defragmenting directory"
        );
    }
}
