//! Keeps the reserve, and acts on a disk that fills up (ADR 44).
//!
//! If the other members have a quorum with free space, the cluster keeps accepting writes, and this member stops before its reserve
//! is gone. Otherwise it raises the NOSPACE alarm, which `space` disarms.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::node::disk_space::{Measurement, SpacePolicy, SpaceState, Volume};
use crate::node::error::Failure;
use crate::node::repair::online::retire;
use crate::node::tasks::capabilities::{
    DiskState, MaintainStorage, Observe, Propose, QueryPeers, SetAlarms,
};
use etcd_base::disk::ReserveDisk;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_platform::logging::{HumanBytes, message_id};
use etcd_platform::metrics;

const INTERVAL: Duration = Duration::from_secs(1);
/// With less free space than this many log segments, clients could fill the disk within the interval.
const FAST_SEGMENTS: u64 = 32;
const FAST_INTERVAL: Duration = Duration::from_millis(50);

/// Ends when it has stopped the member.
pub(crate) async fn run(
    node: impl MaintainStorage + Propose + QueryPeers + SetAlarms,
    disk: ReserveDisk,
    failures: mpsc::UnboundedSender<Failure>,
) {
    let (settings, metrics) = (node.settings(), metrics::global());
    let unit = settings.wal_segment_bytes;
    let volumes = Volume::of_member(settings);
    let mut policies: Vec<_> = volumes.iter().map(|_| SpacePolicy::default()).collect();
    let mut trimming = None;
    loop {
        let (volumes, disk) = (volumes.clone(), disk.clone());
        let measure =
            move || -> Vec<_> { volumes.iter().map(|it| measure(it, &disk, unit)).collect() };
        let Ok(measurements) = tokio::task::spawn_blocking(measure).await else {
            return;
        };
        let content_bytes = node.view().size_bytes.unsigned_abs();
        let pending_bytes = metrics.checkpoint_lag_bytes.get().max(0).unsigned_abs();
        let judged = policies.iter_mut().zip(&measurements);
        let states = judged.filter_map(|(policy, now)| {
            now.map(|now| policy.judge(now.unit(unit), now, content_bytes, pending_bytes))
        });
        let (before, state) = (
            node.space().state(),
            states.fold(SpaceState::default(), SpaceState::or),
        );
        let Some(free_bytes) = measurements.iter().flatten().map(|it| it.free_bytes).min() else {
            tokio::time::sleep(INTERVAL).await;
            continue;
        };
        node.space().set_state(state);
        report(before, state, free_bytes);
        let is_trimming = trimming
            .as_ref()
            .is_some_and(|it: &tokio::task::JoinHandle<()>| !it.is_finished());
        if state.is_tight != before.is_tight || state.is_full && !before.is_full && !is_trimming {
            trimming = Some(tokio::spawn(trim_log(node.clone())));
        }
        // The last checkpoint and the next start need space too, so the log's shrinking is not waited for.
        let mut measured = measurements.iter().flatten();
        let is_urgent = measured.any(|it| {
            let unwritten_bytes = it.database_bytes.map_or(0, |_| 2 * pending_bytes);
            it.available_bytes().saturating_sub(unwritten_bytes) < it.unit(unit) / 3
        });
        let is_needed = state.is_full && is_needed(&node).await;
        node.space().set_blocks_writes(is_needed);
        if is_needed {
            raise_alarm(&node).await;
        } else if state.is_full && is_urgent
            || state.is_exhausted && trimming.as_ref().is_none_or(|it| it.is_finished())
        {
            // A leader that runs etcd would never disarm it.
            let own = node.identity().member_id;
            if has_own_alarm(&node) {
                node.set_alarm(AlarmAction::Deactivate, AlarmType::Nospace, own)
                    .await;
            }
            let repairs = node.repairs().clone();
            repairs.update(|state| state.has_disk_alarm = has_own_alarm(&node));
            let _ = tokio::task::spawn_blocking(move || repairs.save()).await;
            let text = format!(
                "no space left on the file system of {}: this member stops until there is, or until the others need it",
                settings.member_dir.display()
            );
            return drop(failures.send(Failure::orderly(text)));
        }
        let is_near = free_bytes < FAST_SEGMENTS * unit;
        tokio::time::sleep(if is_near { FAST_INTERVAL } else { INTERVAL }).await;
    }
}

/// Also refills the reserve, unless that would take the last free space from other programs.
fn measure(volume: &Volume, disk: &ReserveDisk, unit: u64) -> Option<Measurement> {
    let now = volume.measure()?;
    let unit = now.unit(unit);
    let missing_bytes = unit.saturating_sub(now.reserve_size);
    if missing_bytes == 0 || now.free_bytes < missing_bytes + unit / 8 {
        return Some(now);
    }
    if let Err(error) = disk.refill(&volume.directory, unit) {
        tracing::debug!(%error, "failed to allocate the disk reserve");
    }
    volume.measure()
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

/// Sets the size of log segments and, if space is tight, removes all earlier ones.
async fn trim_log(node: impl MaintainStorage + Propose) {
    let member = node.clone();
    let rotated = node.with_wal(move |wal| {
        let small = member.space().small_segment_bytes();
        wal.set_segment_bytes(small.unwrap_or(member.settings().wal_segment_bytes));
        small.map(|_| wal.rotate()).transpose()
    });
    if let Ok(Some(())) = rotated.await {
        // Otherwise the next snapshot records do it.
        let _ = retire(&node, None).await;
    }
}

/// Whether the cluster has no quorum of members with free space.
async fn is_needed(node: &impl QueryPeers) -> bool {
    let (client, membership) = (node.repair_client(), node.view().membership.clone());
    let is_connected = |id| node.is_connected(id);
    let others = client.others_have_quorum(&membership, is_connected, |it| !it.is_full);
    !others.await.0
}

fn has_own_alarm(node: &impl Observe) -> bool {
    let alarms = node.view().alarms.list(AlarmType::Nospace as i32);
    let own = node.identity().member_id;
    alarms.iter().any(|it| it.member_id == own.0)
}

async fn raise_alarm(node: &(impl SetAlarms + DiskState)) {
    let (own, view) = (node.identity().member_id, node.view());
    let is_voter = view.membership.voters().any(|voter| voter.id == own.0);
    drop(view);
    if is_voter && !has_own_alarm(node) && node.status().leader != 0 {
        tracing::warn!(
            message_id = message_id::DISK_FULL,
            "no quorum of members has free disk space; raising alarm"
        );
        node.set_alarm(AlarmAction::Activate, AlarmType::Nospace, own)
            .await;
        let repairs = node.repairs();
        repairs.update(|state| state.has_disk_alarm = true);
    }
}
