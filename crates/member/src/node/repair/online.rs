//! [`Repairs`]: repairs while the member runs, and stops it for those that need a restart.
//!
//! Corrupt values are replaced by copies from other members. A corrupt log segment is retired once
//! a snapshot record makes it unnecessary, because a running member has in memory what it needs of
//! it. Other corruption of the database needs a rebuild, which `offline` makes at the next start.
//!
//! A member whose database is still usable stops for that only if the cluster can spare it and can
//! help.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::node::error::{Diagnosis, Failure, NodeError};
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::repair::scrub::Scrubber;
use crate::node::repair::state::{RepairKind, RepairState, RepairTracker, now, suffix};
use crate::node::repair::unreadable::UnreadableBlocks;
use crate::node::repair::values::StoredValues;
use crate::node::settings::{AutoRepair, Settings};
use crate::node::storage::Storage;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::AlarmRequest;
use etcd_base::pb::inspectpb::ScrubResponse;
use etcd_base::types::BoxError;
use etcd_core::machine::{Command, Fatal};
use etcd_core::mvcc::MvccError;
use etcd_platform::logging::{GoDuration, message_id};
use etcd_storage::store::{StoreError, shown_key};
use etcd_storage::wal::{CorruptSegment, Wal};

/// Pauses between attempts to repair what is still corrupt.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Pause after a failed scrub, and between two stops for a rebuild.
const FAILURE_PAUSE: Duration = Duration::from_secs(3600);
/// Minimum time between the start and a scrub.
const START_PAUSE: Duration = Duration::from_secs(10);
/// How often the WAL's directory is searched for deleted segments.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);
/// How often, and at which interval, a retirement of segments waits for its snapshot record.
const RETIRE_ATTEMPTS: u32 = 100;
const RETIRE_INTERVAL: Duration = Duration::from_millis(50);

/// When to try again to repair what is still corrupt.
struct Retries {
    due: Instant,
    /// The pause after the next attempt.
    pause: Duration,
    later_pauses: ExponentialBackoff,
}

impl Retries {
    fn begin() -> Self {
        let mut pauses = ExponentialBuilder::new()
            .with_min_delay(RETRY_MIN)
            .with_max_delay(RETRY_MAX)
            .without_max_times()
            .build();
        Self {
            due: Instant::now(),
            pause: pauses.next().unwrap_or(RETRY_MIN),
            later_pauses: pauses,
        }
    }

    fn postpone(&mut self) {
        self.due = Instant::now() + self.pause;
        self.pause = self.later_pauses.next().unwrap_or(RETRY_MAX);
    }
}

pub struct Repairs {
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    storage: Arc<Storage>,
    client: Arc<PeerClient>,
    tracker: Arc<RepairTracker>,
    stored: StoredValues,
    scrubber: Scrubber,
    wal_dir: PathBuf,
    /// Whether corruption is repaired, and not only reported.
    is_enabled: bool,
}

impl Repairs {
    pub(crate) fn new(
        observer: Arc<Observer>,
        proposals: Arc<Proposals>,
        storage: Arc<Storage>,
        client: Arc<PeerClient>,
        tracker: Arc<RepairTracker>,
        stored: StoredValues,
        settings: &Settings,
    ) -> Self {
        let is_enabled = settings.auto_repair >= AutoRepair::Data;
        let scrubber = Scrubber {
            observer: observer.clone(),
            storage: storage.clone(),
            tracker: tracker.clone(),
            member_dir: settings.member_dir.clone(),
            may_rewrite: is_enabled,
        };
        Self {
            observer,
            proposals,
            storage,
            client,
            tracker,
            stored,
            scrubber,
            wal_dir: settings.wal_dir.clone(),
            is_enabled,
        }
    }

    /// Known corruption and past repairs.
    pub fn state(&self) -> RepairState {
        self.tracker.state()
    }

    /// Number of values known to be corrupt on disk.
    pub fn corrupt_values(&self) -> usize {
        self.stored.corruption.count()
    }

    /// Whether a corrupt value may still be repaired from a member that has not responded yet.
    pub fn expects_repair(&self) -> bool {
        self.tracker.has_silent_peer.load(Ordering::Relaxed)
    }

    /// Whether an entry is in a part of the log that is known to be corrupt.
    pub fn is_entry_unreadable(&self, index: u64) -> bool {
        index <= self.tracker.unreadable_index.load(Ordering::Relaxed)
    }

    /// Schedules a check of the WAL, because reading an entry has failed.
    pub fn suspect_log(&self, index: u64) {
        self.tracker.suspect_log(index);
    }

    /// Verifies the database and the log, after a scrub that is running, and repairs what it can.
    /// The response has no header.
    pub async fn scrub(self: &Arc<Self>) -> Result<ScrubResponse, BoxError> {
        let this = self.clone();
        // A task of its own does not stop in the middle of a repair if the client gives up.
        tokio::spawn(async move { this.awaited(Box::pin(this.scrub_once())).await }).await?
    }

    /// Ends when it has stopped the member.
    pub(crate) async fn run(self: Arc<Self>, failures: mpsc::UnboundedSender<Failure>) {
        let mut retries = Retries::begin();
        let mut unreadable = UnreadableBlocks::None;
        loop {
            let _ = timeout(
                unreadable.limit(retries.pause, Instant::now()),
                self.tracker.changed.notified(),
            )
            .await;
            if let Some(corruption) = self.fatal_corruption(None) {
                return drop(failures.send(Failure::new("database", corruption)));
            }
            let current = self.tracker.unreadable_blocks.lock().at(Instant::now());
            // Neither the second scrub nor the restart after it is a retry.
            if std::mem::replace(&mut unreadable, current) != current {
                retries = Retries::begin();
            }
            let is_due = Instant::now() >= retries.due;
            // Errors mean that the member is stopping or overloaded.
            let _ = self.repair_values(is_due).await;
            let has_log_corruption =
                self.tracker.state().log_corruption.is_some() && self.is_enabled;
            if is_due
                && (self.tracker.is_log_suspect.swap(false, Ordering::Relaxed)
                    || has_log_corruption)
            {
                // A running scrub checks the log as well.
                match self.tracker.scrubbing.try_lock() {
                    Ok(_scrubbing) => drop(self.awaited(self.repair_log()).await),
                    Err(_) => self.tracker.is_log_suspect.store(true, Ordering::Relaxed),
                }
            }
            if is_due && unreadable == UnreadableBlocks::NeedsScrub {
                // It logs its failure. A task of its own, so that this one still notices fatal
                // corruption.
                if self.tracker.scrubbing.try_lock().is_ok() {
                    let this = self.clone();
                    tokio::spawn(async move { drop(Box::pin(this.scrub_once()).await) });
                }
            }
            if is_due && let Some(failure) = self.stop_for_rebuild().await {
                return drop(failures.send(failure));
            }
            self.tracker.save_in_background().await;
            let state = self.tracker.state();
            let is_corrupt = state.has_corrupt_values
                || state.database_corruption.is_some()
                || state.log_corruption.is_some();
            if !is_corrupt {
                retries = Retries::begin();
            } else if is_due {
                retries.postpone();
            }
        }
    }

    /// Runs scrubs at their higher rate until `work` ends.
    async fn awaited<R>(&self, work: impl Future<Output = R>) -> R {
        let waiting = &self.tracker.waiting;
        waiting.fetch_add(1, Ordering::Relaxed);
        let result = work.await;
        waiting.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// If the database is unusable because of corruption, or a thread has failed with `error`
    /// because of that, requests a rebuild and returns the diagnosis. Blocks.
    pub(crate) fn fatal_corruption(&self, error: Option<&BoxError>) -> Option<Diagnosis> {
        let reason = match (
            self.stored.reader.failure(),
            error.and_then(|it| it.downcast_ref()),
        ) {
            (Some(error @ StoreError::Damaged { .. }), _) => error.into(),
            (
                _,
                Some(Fatal::Storage(MvccError::Store(StoreError::DamagedRecord { revision, key }))),
            ) => {
                let cause = format!(
                    "a write depends on the value of key {:?} at revision {}, which is damaged on disk",
                    shown_key(key),
                    revision.main
                );
                Diagnosis::rebuild(cause, ": ")
            }
            _ => return None,
        };
        self.tracker
            .update(|state| state.database_corruption = Some(reason.clone()));
        self.tracker.save();
        if let Err(error) = self.tracker.request_rebuild(reason.clone()) {
            tracing::warn!(%error, "failed to request a rebuild of the database");
        }
        Some(reason)
    }

    /// Writes the copies of corrupt values. `retry`: first looks for those that are missing.
    async fn repair_values(&self, retry: bool) -> Result<(), NodeError> {
        let corruption = &self.stored.corruption;
        if retry && self.is_enabled && corruption.count() > 0 {
            let values = self.stored.values.clone();
            let corruption = corruption.clone();
            let (done, ended) = oneshot::channel::<()>();
            // Not on a thread of the runtime, which would not wait for slow members.
            let spawned = etcd_base::threads::spawn_background("repair", move || {
                for (revision, _) in corruption.records() {
                    match values.record(revision) {
                        Ok(Some(record)) => corruption.offer(revision, record),
                        Ok(None) => corruption.forget(&[revision]),
                        Err(_) => {}
                    }
                }
                drop((values, done));
            });
            if let Err(error) = spawned {
                tracing::warn!(%error, "failed to look for copies of corrupt values");
            }
            let _ = ended.await;
        }
        if corruption.has_copies() {
            self.storage.with_store(|_| {}).await?;
        }
        for (revision, key) in corruption.take_repaired() {
            let details = format!(
                "rewrote key {:?} at revision {}",
                shown_key(&key),
                revision.main
            );
            self.tracker.repaired(RepairKind::Value, &details);
        }
        let has_corrupt_values = corruption.count() > 0;
        self.tracker.update(|state| {
            // What an earlier run has found is only known again after a scrub.
            let is_unknown = state.has_corrupt_values && !self.tracker.is_current();
            state.has_corrupt_values = has_corrupt_values || is_unknown;
        });
        Ok(())
    }

    /// Verifies the log, and retires corrupt segments: a running member has in memory what it needs
    /// of them. Returns the number of bytes verified.
    async fn repair_log(&self) -> Result<u64, BoxError> {
        // A repair would fail to create a segment, and so end the process that still has the data.
        if !tokio::fs::try_exists(&self.wal_dir).await? {
            let reason = format!("{} is missing", self.wal_dir.display());
            self.tracker
                .update(|state| state.log_corruption = Some(reason));
            return Ok(0);
        }
        loop {
            let (bytes, corrupt) = self.scrubber.log().await?;
            let reason = corrupt.as_ref().map(|corrupt| corrupt.reason.clone());
            let is_new = self.tracker.state().log_corruption != reason;
            self.tracker.update(|state| state.log_corruption = reason);
            let Some(corrupt) = corrupt else {
                return Ok(bytes);
            };
            if is_new {
                tracing::error!(
                    message_id = message_id::DISK_CORRUPT,
                    error = corrupt.reason,
                    "the write-ahead log is damaged"
                );
                // Also without repairs, so that archivers can read what follows.
                self.storage.with_wal(Wal::rotate).await?;
            }
            if !self.is_enabled || !self.retire(&corrupt).await? {
                return Ok(bytes);
            }
            self.tracker.repaired(
                RepairKind::Wal,
                &format!("{}; it is no longer needed", corrupt.reason),
            );
        }
    }

    /// Makes the segments before the current one unnecessary, and retires them up to the corrupt
    /// one. Needs a quorum.
    async fn retire(&self, corrupt: &CorruptSegment) -> Result<bool, NodeError> {
        // Any entry will do: the snapshot record must be for one in the current segment.
        let entry = Command::Alarm(AlarmRequest::default());
        if self.proposals.propose(None, entry).await.is_err() {
            return Ok(false);
        }
        let index = self.observer.status().applied_index;
        self.storage.request_snapshot_record()?;
        for _ in 0..RETIRE_ATTEMPTS {
            sleep(RETIRE_INTERVAL).await;
            let corrupt = corrupt.clone();
            let retired = self.storage.with_wal(move |wal| {
                if wal.snapshot_index() >= index {
                    wal.retire(Some((&corrupt, &suffix()))).map(Some)
                } else {
                    Ok(None)
                }
            });
            if let Some(is_retired) = retired.await? {
                return Ok(is_retired);
            }
        }
        Ok(false)
    }

    /// Stops a member whose database is corrupt but still usable, if the cluster can spare it and
    /// can help.
    async fn stop_for_rebuild(&self) -> Option<Failure> {
        let state = self.tracker.state();
        let reason = state
            .database_corruption
            .clone()
            .filter(|_| self.is_enabled)?;
        let has_tried = state
            .stopped_at
            .is_some_and(|at| now().abs_diff(at) < FAILURE_PAUSE.as_secs());
        if has_tried || state.is_recent(RepairKind::Database) || !self.tracker.is_current() {
            return None;
        }
        if self.tracker.unreadable_blocks.lock().may_be_temporary() {
            return None;
        }
        let client = self.client.repair_client();
        let membership = self.observer.view().membership.clone();
        let is_connected = |id| self.observer.is_connected(id);
        let others = client.others_have_quorum(&membership, is_connected, |it| {
            !it.is_corrupt && !it.is_full
        });
        if others.await != (true, true) {
            return None;
        }
        self.tracker.update(|state| state.stopped_at = Some(now()));
        self.tracker.save_in_background().await;
        let cause = reason.cause.clone();
        let tracker = self.tracker.clone();
        let requested = tokio::task::spawn_blocking(move || tracker.request_rebuild(reason));
        let requested = requested.await.ok()?;
        requested
            .inspect_err(
                |error| tracing::warn!(%error, "failed to request a rebuild of the database"),
            )
            .ok()?;
        Some(Failure::NeedsRebuild { cause })
    }

    /// Has deleted segments reported and repaired long before the next scrub.
    pub(crate) async fn watch_segments(self: Arc<Self>) {
        loop {
            sleep(LISTING_INTERVAL).await;
            let has_lost = self.storage.with_wal(|wal| Ok(wal.has_lost_segments()));
            if matches!(has_lost.await, Ok(true)) && self.state().log_corruption.is_none() {
                self.suspect_log(0);
            }
        }
    }

    /// Never ends.
    pub(crate) async fn scrub_periodically(self: Arc<Self>, interval: Duration) {
        let state = self.tracker.state();
        // Members that start together should not scrub together.
        let share = (self.observer.id().0 % 1000) as f64 / 1000.0;
        let first = interval.min(FAILURE_PAUSE).mul_f64(0.1 + 0.9 * share);
        let age = state
            .scrubbed_at
            .map(|at| Duration::from_secs(now().abs_diff(at)));
        let mut pause = if state.has_corrupt_values || state.database_corruption.is_some() {
            START_PAUSE.min(interval)
        } else {
            age.map_or(first, |age| interval.saturating_sub(age).max(first))
        };
        loop {
            sleep(pause).await;
            pause = match self.scrub_once().await {
                Ok(_) => interval,
                Err(_) => interval.min(FAILURE_PAUSE),
            };
        }
    }

    async fn scrub_once(&self) -> Result<ScrubResponse, BoxError> {
        let _scrubbing = self.tracker.scrubbing.lock().await;
        let began = Instant::now();
        let repairs_before = self.tracker.count.load(Ordering::Relaxed);
        let scrubbed = async {
            let wal_bytes = self.repair_log().await?;
            let (database_bytes, corruption) = self.scrubber.database().await?;
            if let Some(error) = &corruption {
                tracing::error!(
                    message_id = message_id::DISK_CORRUPT,
                    error = error.to_string(),
                    "the database is damaged"
                );
            }
            self.tracker.scrubbed(corruption);
            self.repair_values(true).await?;
            Ok::<_, BoxError>((database_bytes, wal_bytes))
        };
        let scrubbed = scrubbed.await;
        let (database_bytes, wal_bytes) =
            scrubbed.inspect_err(|error| tracing::warn!(%error, "failed to scrub"))?;
        self.tracker.save_in_background().await;
        self.tracker.changed.notify_one();
        let state = self.tracker.state();
        let values = self.stored.corruption.records().into_iter();
        let values =
            values.map(|(revision, key)| StoreError::DamagedRecord { revision, key }.to_string());
        let response = ScrubResponse {
            header: None,
            database_bytes,
            wal_bytes,
            repairs: self.tracker.count.load(Ordering::Relaxed) - repairs_before,
            damage: [
                state.database_corruption.map(String::from),
                state.log_corruption,
            ]
            .into_iter()
            .flatten()
            .chain(values)
            .collect(),
        };
        tracing::info!(
            "database-bytes" = database_bytes,
            "wal-bytes" = wal_bytes,
            repairs = response.repairs,
            unrepaired = response.damage.len(),
            took = %GoDuration::from(began.elapsed()),
            "finished scrub"
        );
        Ok(response)
    }
}
