//! Keeps the reserve, and acts on a disk that fills up (ADR 44).
//!
//! A member that needs more space than there is first shortens its WAL. If that is not enough and
//! the other members have a quorum with free space, the cluster keeps accepting writes, and this
//! member stops before its reserve is gone. Otherwise it raises the NOSPACE alarm, which `space`
//! disarms.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use crate::node::disk_space::{DiskSpace, Volume};
use crate::node::error::Failure;
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::repair::state::RepairTracker;
use crate::node::settings::Settings;
use crate::node::space_alarm::SpaceAlarm;
use crate::node::storage::Storage;
use etcd_base::disk::ReserveDisk;
use etcd_core::reaction::disk_space::{
    Demand, Growth, Measurement, SpacePolicy, SpaceState, SpaceVerdict,
};
use etcd_core::reaction::full_disk::{self, FullDiskAction, VoterReport};
use etcd_platform::logging::{HumanBytes, message_id};
use etcd_platform::metrics;

const INTERVAL: Duration = Duration::from_secs(1);
/// With less free space than this many log segments, clients could fill the disk within the
/// interval.
const FAST_SEGMENTS: u64 = 32;
const FAST_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct FullDiskMonitor {
    pub(crate) observer: Arc<Observer>,
    pub(crate) client: Arc<PeerClient>,
    pub(crate) space_alarm: Arc<SpaceAlarm>,
    pub(crate) tracker: Arc<RepairTracker>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) member_dir: PathBuf,
}

impl FullDiskMonitor {
    /// Ends when it has stopped the member.
    pub(crate) async fn run(
        self,
        mut keeper: SpaceKeeper,
        failures: mpsc::UnboundedSender<Failure>,
    ) {
        loop {
            let check = move || (keeper.check(Volume::measure), keeper);
            let Ok((checked, returned)) = tokio::task::spawn_blocking(check).await else {
                return;
            };
            keeper = returned;
            let action = self.decide(checked.growth).await;
            let blocks_writes = action == FullDiskAction::BlockWrites;
            self.disk_space.set_blocks_writes(blocks_writes);
            if blocks_writes {
                self.raise_alarm().await;
            } else if action == FullDiskAction::Stop {
                return drop(failures.send(self.prepare_stop().await));
            }
            let pause = if checked.is_near {
                FAST_INTERVAL
            } else {
                INTERVAL
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn decide(&self, growth: Growth) -> FullDiskAction {
        if growth == Growth::Fits {
            return FullDiskAction::Continue;
        }
        let client = self.client.repair_client();
        let membership = self.observer.view().membership.clone();
        let own = VoterReport {
            id: self.observer.id(),
            is_full: true,
            is_leader: self.observer.is_leader(),
            connected: self.observer.connected_voters(),
            wins_witness: false,
        };
        let necessity = client.necessity(&membership, Some(own)).await;
        full_disk::action(growth, necessity, self.disk_space.blocks_writes())
    }

    async fn raise_alarm(&self) {
        let observer = &self.observer;
        if observer.is_voter() && !self.space_alarm.is_raised() && observer.status().leader != 0 {
            tracing::warn!(
                message_id = message_id::DISK_FULL,
                "no quorum of members has free disk space; raising alarm"
            );
            self.space_alarm.raise().await;
            self.tracker.update(|state| state.has_disk_alarm = true);
        }
    }

    async fn prepare_stop(&self) -> Failure {
        // A leader that runs etcd would never disarm this member's alarm.
        if self.space_alarm.is_raised() {
            self.space_alarm.disarm(self.observer.id()).await;
        }
        let has_alarm = self.space_alarm.is_raised();
        self.tracker
            .update(|state| state.has_disk_alarm = has_alarm);
        self.tracker.save_in_background().await;
        Failure::DiskFull(self.member_dir.clone())
    }
}

/// What is left to do after a check.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceActions {
    pub growth: Growth,
    /// The disk could be full within [`INTERVAL`].
    is_near: bool,
}

/// The part of the task that waits for nobody, which the simulation runs too.
pub(crate) struct SpaceKeeper {
    observer: Arc<Observer>,
    storage: Arc<Storage>,
    tracker: Arc<RepairTracker>,
    disk_space: Arc<DiskSpace>,
    wal_segment_bytes: u64,
    disk: ReserveDisk,
    volumes: Vec<(Volume, SpacePolicy)>,
    /// Until a checkpoint has passed this entry, the reserve may be meant for entries that are
    /// still to be replayed.
    replayed_index: u64,
    has_small_segments: bool,
    /// The response to the last request to the WAL, as from `Wal::shorten`.
    shortening: Option<oneshot::Receiver<(u64, Option<u64>)>>,
    /// The last request has found nothing to remove.
    is_wal_minimal: bool,
    /// The applied index when a snapshot from the leader last found no free space.
    lent_at_index: Option<u64>,
    /// The volumes whose latest refill has failed.
    failed_refills: BTreeSet<PathBuf>,
}

impl SpaceKeeper {
    pub(crate) fn new(
        observer: Arc<Observer>,
        storage: Arc<Storage>,
        tracker: Arc<RepairTracker>,
        disk_space: Arc<DiskSpace>,
        disk: ReserveDisk,
        settings: &Settings,
    ) -> Self {
        let state = tracker.state();
        let policy =
            || SpacePolicy::new(state.has_disk_alarm).with_former_reserve(state.had_reserve);
        let volumes = Volume::of_member(settings).into_iter();
        Self {
            volumes: volumes.map(|it| (it, policy())).collect(),
            replayed_index: observer.status().commit_index,
            observer,
            storage,
            tracker,
            disk_space,
            wal_segment_bytes: settings.wal_segment_bytes,
            disk,
            has_small_segments: false,
            shortening: None,
            is_wal_minimal: false,
            lent_at_index: None,
            failed_refills: BTreeSet::new(),
        }
    }

    /// Measures the volumes, and adjusts the reserves and the WAL. Blocks.
    pub(crate) fn check(
        &mut self,
        measure: impl Fn(&Volume) -> Option<Measurement>,
    ) -> SpaceActions {
        // First, so that a request is never based on a measurement from before the last one.
        let is_wal_busy = self.poll_wal();
        let Some((verdict, free_bytes)) = self.judge(measure) else {
            self.disk_space.set_state(SpaceState::default());
            return SpaceActions::default();
        };
        if !self.tracker.state().had_reserve && self.volumes.iter().all(|it| it.1.had_reserve()) {
            self.tracker.update(|state| state.had_reserve = true);
            self.tracker.save();
        }
        report(self.disk_space.state(), verdict.state, free_bytes);
        self.disk_space.set_state(verdict.state);
        if !is_wal_busy {
            self.adjust_wal(verdict);
        }
        let applied_index = Some(self.observer.status().applied_index);
        if self.disk.take_has_lent() {
            self.lent_at_index = applied_index;
        }
        // A member that waits for a snapshot does not grow. Nor would it see its alarm, which only
        // it disarms.
        let is_waiting = self.lent_at_index == applied_index;
        SpaceActions {
            growth: if is_waiting {
                Growth::Fits
            } else {
                verdict.growth(self.is_wal_minimal)
            },
            is_near: free_bytes < FAST_SEGMENTS * self.wal_segment_bytes,
        }
    }

    /// The worst verdict and the least free space; `None` if no file system reports its size.
    fn judge(
        &mut self,
        measure: impl Fn(&Volume) -> Option<Measurement>,
    ) -> Option<(SpaceVerdict, u64)> {
        let view = self.observer.view();
        // In this order, a deletion is counted at least once.
        let demand = Demand {
            content_bytes: view.size_bytes.unsigned_abs(),
            tombstone_bytes: view.tombstone_bytes,
            checkpoint_index: self.observer.status().checkpoint_index,
            unwritten_bytes: self.disk_space.unwritten_bytes(),
            has_alarm: self.observer.has_no_space_alarm(),
        };
        drop(view);
        let has_replayed = demand.checkpoint_index > self.replayed_index;
        let judged = self.volumes.iter_mut().filter_map(|(volume, policy)| {
            let mut now = measure(volume)?;
            let unit = now.unit(self.wal_segment_bytes);
            let demand = now.database_bytes.map(|_| demand).unwrap_or_default();
            if now.wal_bytes.is_some() {
                let directory = volume.directory.clone();
let size = demand.reserve_bytes(unit);
                *self.disk_space.wal_reserve.lock() = Some((self.disk.clone(), directory, size));
                *self.disk_space.wal_volume.lock() =
                    (Some(now.free_bytes), now.database_bytes.is_none());
            }
            if now.database_bytes.is_some() {
                self.disk.lend_above(unit + demand.unwritten_bytes);
            }
            let size = demand.reserve_size(unit, now);
            if let Some(size) = size.filter(|size| has_replayed || *size > now.reserve_size) {
                let error = self.disk.refill(&volume.directory, size).err();
                // A full disk is reported as such.
                let full = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::Unsupported];
                let error = error.filter(|it| !full.contains(&it.kind()));
                match error {
                    None => _ = self.failed_refills.remove(&volume.directory),
                    Some(error) if self.failed_refills.insert(volume.directory.clone()) => {
                        tracing::warn!(path = %volume.directory.display(), %error, "failed to allocate the disk reserve");
                    }
                    Some(_) => {}
                }
                now = measure(volume)?;
            }
            Some((policy.judge(unit, now, demand), now.free_bytes))
        });
        judged.reduce(|one, other| (one.0.or(other.0), one.1.min(other.1)))
    }

    /// Returns whether the last request is still in progress.
    fn poll_wal(&mut self) -> bool {
        match self.shortening.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return true,
            Some(Ok((freed_bytes, awaited))) => {
                let is_due = awaited.is_some_and(|it| it <= self.observer.status().applied_index);
                if is_due {
                    // If the queue is full, the next request leads here again.
                    let _ = self.storage.request_snapshot_record();
                }
                self.is_wal_minimal = freed_bytes == 0 && !is_due;
            }
            _ => self.is_wal_minimal = false,
        }
        self.shortening = None;
        false
    }

    /// Gives up preallocated space first, and then the oldest entries: followers may need any of
    /// them.
    fn adjust_wal(&mut self, verdict: SpaceVerdict) {
        let is_tight = verdict.state.is_tight;
        let excess_bytes = verdict.wal_excess_bytes;
        let reclaim = self.disk_space.reclaimer();
        if is_tight != self.has_small_segments {
            let bytes = self.wal_segment_bytes;
            let sent = self.storage.send_to_wal(move |wal| {
                wal.set_segment_bytes(if is_tight { bytes / 16 } else { bytes });
                if is_tight {
                    wal.rotate()?;
                    reclaim(bytes);
                }
                Ok((bytes, None))
            });
            self.has_small_segments ^= sent.is_ok();
            self.shortening = sent.ok();
        } else if excess_bytes > 0 {
            let sent = self.storage.send_to_wal(move |wal| {
                let shortened = wal.shorten(excess_bytes)?;
                reclaim(shortened.0);
                Ok(shortened)
            });
            self.shortening = sent.ok();
        }
    }
}

fn report(before: SpaceState, state: SpaceState, free_bytes: u64) {
    let metrics = metrics::global();
    metrics
        .disk_free
        .set(i64::try_from(free_bytes).unwrap_or(i64::MAX));
    metrics.disk_low.set(state.is_low.into());
    metrics.disk_full.set(state.is_full.into());
    let free = HumanBytes(free_bytes);
    let fix = "free space or enlarge the file system; or delete keys, compact and defragment";
    if state.is_full && !before.is_full {
        tracing::error!(message_id = message_id::DISK_FULL, %free, fix, "the disk is full");
    } else if state.is_low && !before.is_low {
        tracing::warn!(message_id = message_id::DISK_FULL, %free, fix, "the disk is filling up");
    } else if before.is_full && !state.is_full {
        tracing::info!(%free, "the disk is no longer full");
    }
}
