//! Repairs while the member runs, and stops it for those that need a restart.
//!
//! Corrupt values are replaced by copies from other members. A corrupt log segment is retired once
//! a snapshot record makes it unnecessary, because a running member has in memory what it needs of
//! it. Other corruption of the database needs a rebuild, which `offline` makes at the next start.
//!
//! A member whose database is still usable stops for that only if the cluster can spare it and can
//! help.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::node::error::{Diagnosis, Failure, NodeError};
use crate::node::handle::NodeHandle;
use crate::node::repair::scrub;
use crate::node::repair::state::{RepairKind, RepairState, RepairTracker, now, suffix};
use crate::node::repair::unreadable::UnreadableBlocks;
use crate::node::settings::AutoRepair;
use crate::node::shared::Shared;
use crate::node::storage::Storage;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::etcdserverpb::AlarmRequest;
use etcd_base::pb::inspectpb::ScrubResponse;
use etcd_base::types::BoxError;
use etcd_core::machine::{Command, Fatal};
use etcd_core::mvcc::MvccError;
use etcd_platform::logging::{GoDuration, message_id};
use etcd_storage::store::{Reader, StoreError, shown_key};
use etcd_storage::wal::{CorruptSegment, Wal};

/// Pauses between attempts to repair what is still corrupt.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Pause after a failed scrub, and between two stops for a rebuild.
const FAILURE_PAUSE: Duration = Duration::from_secs(3600);
/// Minimum time between the start and a scrub.
const START_PAUSE: Duration = Duration::from_secs(10);
/// How often, and at which interval, a retirement of segments waits for its snapshot record.
const RETIRE_ATTEMPTS: u32 = 100;
const RETIRE_INTERVAL: Duration = Duration::from_millis(50);

/// Ends when it has stopped the member.
pub(crate) async fn run(
    storage: Arc<Storage>,
    proposals: Proposals,
    failures: mpsc::UnboundedSender<Failure>,
) {
    let repairs = &storage.shared.repairs;
    let (mut retry_at, mut pause) = (Instant::now(), RETRY_MIN);
    let mut unreadable = UnreadableBlocks::None;
    loop {
        let _ = timeout(
            unreadable.limit(pause, Instant::now()),
            repairs.changed.notified(),
        )
        .await;
        if let Some(corruption) = fatal_corruption(&storage.shared.reader, repairs, None) {
            return drop(failures.send(Failure::new("database", corruption)));
        }
        let current = repairs.unreadable_blocks.lock().at(Instant::now());
        // Neither the second scrub nor the restart after it is a retry.
        if std::mem::replace(&mut unreadable, current) != current {
            (retry_at, pause) = (Instant::now(), RETRY_MIN);
        }
        let is_due = Instant::now() >= retry_at;
        // Errors mean that the member is stopping or overloaded.
        let _ = repair_values(&storage, is_due).await;
        let has_log_corruption =
            repairs.state().log_corruption.is_some() && is_enabled(&storage.shared);
        if is_due && (repairs.is_log_suspect.swap(false, Ordering::Relaxed) || has_log_corruption) {
            // A running scrub checks the log as well.
            match repairs.scrubbing.try_lock() {
                Ok(_scrubbing) => {
                    drop(awaited(&storage.shared, repair_log(&storage, &proposals)).await)
                }
                Err(_) => repairs.is_log_suspect.store(true, Ordering::Relaxed),
            }
        }
        if is_due && unreadable == UnreadableBlocks::NeedsScrub {
            // It logs its failure. A task of its own, so that this one still notices fatal
            // corruption.
            if repairs.scrubbing.try_lock().is_ok() {
                let (storage, proposals) = (storage.clone(), proposals.clone());
                tokio::spawn(async move { drop(Box::pin(scrub(&storage, &proposals)).await) });
            }
        }
        if is_due && let Some(failure) = stop_for_rebuild(&storage.shared).await {
            return drop(failures.send(failure));
        }
        save(&storage.shared).await;
        let state = repairs.state();
        let is_corrupt = state.has_corrupt_values
            || state.database_corruption.is_some()
            || state.log_corruption.is_some();
        if !is_corrupt {
            pause = RETRY_MIN;
            retry_at = Instant::now();
        } else if is_due {
            retry_at = Instant::now() + pause;
            pause = RETRY_MAX.min(2 * pause);
        }
    }
}

/// Runs scrubs at their higher rate until `work` ends.
async fn awaited<R>(shared: &Shared, work: impl Future<Output = R>) -> R {
    let waiting = &shared.repairs.waiting;
    waiting.fetch_add(1, Ordering::Relaxed);
    let result = work.await;
    waiting.fetch_sub(1, Ordering::Relaxed);
    result
}

fn is_enabled(shared: &Shared) -> bool {
    shared.settings.auto_repair >= AutoRepair::Data
}

/// If the database is unusable because of corruption, or a thread has failed with `error` because
/// of that, requests a rebuild and returns the diagnosis. Blocks.
pub(crate) fn fatal_corruption(
    reader: &Reader,
    repairs: &RepairTracker,
    error: Option<&BoxError>,
) -> Option<Diagnosis> {
    let reason = match (reader.failure(), error.and_then(|it| it.downcast_ref())) {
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
    repairs.update(|state| state.database_corruption = Some(reason.clone()));
    repairs.save();
    if let Err(error) = repairs.request_rebuild(reason.clone()) {
        tracing::warn!(%error, "failed to request a rebuild of the database");
    }
    Some(reason)
}

/// Writes the copies of corrupt values. `retry`: first looks for those that are missing.
async fn repair_values(storage: &Storage, retry: bool) -> Result<(), NodeError> {
    let (repairs, corruption) = (&storage.shared.repairs, &storage.shared.corruption);
    if retry && is_enabled(&storage.shared) && corruption.count() > 0 {
        let (values, corruption) = (storage.shared.values.clone(), corruption.clone());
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
        storage.with_store(|_| {}).await?;
    }
    for (revision, key) in corruption.take_repaired() {
        let details = format!(
            "rewrote key {:?} at revision {}",
            shown_key(&key),
            revision.main
        );
        repairs.repaired(RepairKind::Value, &details);
    }
    let has_corrupt_values = corruption.count() > 0;
    repairs.update(|state| {
        // What an earlier run has found is only known again after a scrub.
        let is_unknown = state.has_corrupt_values && !repairs.is_current();
        state.has_corrupt_values = has_corrupt_values || is_unknown;
    });
    Ok(())
}

/// Verifies the log, and retires corrupt segments: a running member has in memory what it needs of
/// them. Returns the number of bytes verified.
async fn repair_log(storage: &Storage, proposals: &Proposals) -> Result<u64, BoxError> {
    let repairs = &storage.shared.repairs;
    loop {
        let (bytes, corrupt) = scrub::log(storage).await?;
        let reason = corrupt.as_ref().map(|corrupt| corrupt.reason.clone());
        let is_new = repairs.state().log_corruption != reason;
        repairs.update(|state| state.log_corruption = reason);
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
            storage.with_wal(Wal::rotate).await?;
        }
        if !is_enabled(&storage.shared) || !retire(storage, proposals, &corrupt).await? {
            return Ok(bytes);
        }
        repairs.repaired(
            RepairKind::Wal,
            &format!("{}; it is no longer needed", corrupt.reason),
        );
    }
}

/// Makes the segments before the current one unnecessary, and retires them up to the corrupt one.
/// Needs a quorum.
async fn retire(
    storage: &Storage,
    proposals: &Proposals,
    corrupt: &CorruptSegment,
) -> Result<bool, NodeError> {
    // Any entry will do: the snapshot record must be for one in the current segment.
    let entry = Command::Alarm(AlarmRequest::default());
    if proposals.propose(None, entry).await.is_err() {
        return Ok(false);
    }
    let index = storage.shared.status().applied_index;
    storage.request_snapshot_record()?;
    for _ in 0..RETIRE_ATTEMPTS {
        sleep(RETIRE_INTERVAL).await;
        let corrupt = corrupt.clone();
        let retired = storage.with_wal(move |wal| {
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

/// Stops a member whose database is corrupt but still usable, if the cluster can spare it and can
/// help.
async fn stop_for_rebuild(shared: &Shared) -> Option<Failure> {
    let (repairs, state) = (shared.repairs.clone(), shared.repairs.state());
    let reason = state
        .database_corruption
        .clone()
        .filter(|_| is_enabled(shared))?;
    let has_tried = state
        .stopped_at
        .is_some_and(|at| now().abs_diff(at) < FAILURE_PAUSE.as_secs());
    if has_tried || state.is_recent(RepairKind::Database) || !repairs.is_current() {
        return None;
    }
    if repairs.unreadable_blocks.lock().may_be_temporary() {
        return None;
    }
    let (client, membership) = (shared.repair_client(), shared.view().membership.clone());
    let is_connected = |id| shared.is_connected(id);
    let others = client.others_have_quorum(&membership, is_connected, |it| {
        !it.is_corrupt && !it.is_full
    });
    if others.await != (true, true) {
        return None;
    }
    repairs.update(|state| state.stopped_at = Some(now()));
    save(shared).await;
    let text = format!(
        "{}; restarting to rebuild the database from another member",
        reason.cause
    );
    let requested = tokio::task::spawn_blocking(move || repairs.request_rebuild(reason));
    let requested = requested.await.ok()?;
    requested
        .inspect_err(|error| tracing::warn!(%error, "failed to request a rebuild of the database"))
        .ok()?;
    Some(Failure::orderly(text))
}

async fn save(shared: &Shared) {
    let repairs = shared.repairs.clone();
    if repairs.needs_saving() {
        let _ = tokio::task::spawn_blocking(move || repairs.save()).await;
    }
}

/// Never ends.
pub(crate) async fn scrub_periodically(
    storage: Arc<Storage>,
    proposals: Proposals,
    interval: Duration,
) {
    let state = storage.shared.repairs.state();
    // Members that start together should not scrub together.
    let share = (storage.shared.identity.member_id.0 % 1000) as f64 / 1000.0;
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
        pause = match scrub(&storage, &proposals).await {
            Ok(_) => interval,
            Err(_) => interval.min(FAILURE_PAUSE),
        };
    }
}

async fn scrub(storage: &Storage, proposals: &Proposals) -> Result<ScrubResponse, BoxError> {
    let shared = &storage.shared;
    let repairs = &shared.repairs;
    let _scrubbing = repairs.scrubbing.lock().await;
    let (began, repairs_before) = (Instant::now(), repairs.count.load(Ordering::Relaxed));
    let scrubbed = async {
        let wal_bytes = repair_log(storage, proposals).await?;
        let (database_bytes, corruption) = scrub::database(storage).await?;
        if let Some(error) = &corruption {
            tracing::error!(
                message_id = message_id::DISK_CORRUPT,
                error = error.to_string(),
                "the database is damaged"
            );
        }
        repairs.scrubbed(corruption);
        repair_values(storage, true).await?;
        Ok::<_, BoxError>((database_bytes, wal_bytes))
    };
    let scrubbed = scrubbed.await;
    let (database_bytes, wal_bytes) =
        scrubbed.inspect_err(|error| tracing::warn!(%error, "failed to scrub"))?;
    save(shared).await;
    repairs.changed.notify_one();
    let state = repairs.state();
    let values = shared.corruption.records().into_iter();
    let values =
        values.map(|(revision, key)| StoreError::DamagedRecord { revision, key }.to_string());
    let response = ScrubResponse {
        header: None,
        database_bytes,
        wal_bytes,
        repairs: repairs.count.load(Ordering::Relaxed) - repairs_before,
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

impl NodeHandle {
    /// Verifies the database and the log, after a scrub that is running, and repairs what it can.
    /// The response has no header.
    pub async fn scrub(&self) -> Result<ScrubResponse, BoxError> {
        let (storage, proposals) = (self.storage.clone(), self.proposals.clone());
        // A task of its own does not stop in the middle of a repair if the client gives up.
        tokio::spawn(async move {
            awaited(&storage.shared, Box::pin(scrub(&storage, &proposals))).await
        })
        .await?
    }

    /// Known corruption and past repairs.
    pub fn repair_state(&self) -> RepairState {
        self.shared.repairs.state()
    }

    /// Whether an entry is in a part of the log that is known to be corrupt.
    pub fn is_entry_unreadable(&self, index: u64) -> bool {
        index <= self.shared.repairs.unreadable_index.load(Ordering::Relaxed)
    }

    /// Schedules a check of the WAL, because reading an entry has failed.
    pub fn suspect_log(&self, index: u64) {
        self.shared.repairs.suspect_log(index);
    }
}
