//! The background tasks of a member, each with what it uses.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::node::handle::Node;
use crate::node::startup::pipeline::{Parts, TaskInputs, rejoin_advice};
use crate::node::tasks::compaction::Compactor;
use crate::node::tasks::corruption::HashChecker;
use crate::node::tasks::effects::EffectFollower;
use crate::node::tasks::full_disk::{FullDiskMonitor, SpaceKeeper};
use crate::node::tasks::snapshot_sender::SnapshotSender;
use crate::node::tasks::space::QuotaMonitor;
use crate::node::tasks::versions::VersionMonitor;
use crate::node::tasks::{
    background, backup_reports, forwarded, learners, lease_clock, objections, promotion, renewals,
    witness_setting,
};
use crate::node::witness::task::WitnessTask;
use crate::node::writes::responses;
use etcd_base::disk::ReserveDisk;

type Task = BoxFuture<'static, ()>;

/// None of them has started.
pub(super) fn all(node: &Node, parts: &Parts, inputs: TaskInputs, disk: ReserveDisk) -> Vec<Task> {
    let settings = &node.settings;
    let observer = || node.observer.clone();
    let proposals = || node.proposals.clone();
    let client = || node.client.clone();
    let failures = || parts.inbox.failures.clone();
    let effects = EffectFollower {
        observer: observer(),
        proposals: proposals(),
        storage: node.storage.clone(),
        space_alarm: node.space_alarm.clone(),
        clients: node.clients.clone(),
        server_version: settings.server_version,
        removed: parts.inbox.removed.clone(),
    };
    let snapshot_sender = SnapshotSender {
        observer: observer(),
        source: parts.snapshot_source.clone(),
        peers: node.peers.clone(),
        raft: parts.raft.clone(),
        corruption: parts.stored.corruption.clone(),
    };
    let versions = VersionMonitor {
        observer: observer(),
        proposals: proposals(),
        client: client(),
        server_version: settings.server_version,
    };
    let witness = WitnessTask {
        observer: observer(),
        proposals: proposals(),
        settings: settings.clone(),
        health: parts.witness_health.clone(),
    };
    let quota = QuotaMonitor {
        observer: observer(),
        proposals: proposals(),
        compactor: compactor(node),
        space_alarm: node.space_alarm.clone(),
        tracker: parts.tracker.clone(),
        disk_space: node.disk_space.clone(),
        quota_bytes: settings.quota_bytes,
        compacts_early: settings.compacts_early && settings.auto_compaction.is_some(),
    };
    let full_disk = FullDiskMonitor {
        observer: observer(),
        client: client(),
        space_alarm: node.space_alarm.clone(),
        tracker: parts.tracker.clone(),
        disk_space: node.disk_space.clone(),
        member_dir: settings.member_dir.clone(),
    };
    let keeper = space_keeper(node, parts, disk);
    let mut tasks: Vec<Task> = vec![
        Box::pin(responses::deliver(inputs.responses)),
        Box::pin(effects.run(inputs.effects)),
        Box::pin(snapshot_sender.run(inputs.snapshots_wanted)),
        Box::pin(
            parts
                .snapshot_receiver
                .clone()
                .run(inputs.snapshots_incoming),
        ),
        Box::pin(node.clients.clone().run()),
        Box::pin(forwarded::run(
            proposals(),
            node.admission.clone(),
            settings.request_timeout(),
            inputs.diverted,
        )),
        Box::pin(lease_clock::run(
            observer(),
            proposals(),
            node.lease_state.clone(),
            settings.lease_checkpoint_interval,
        )),
        Box::pin(renewals::run(observer(), client(), inputs.renewals)),
        Box::pin(objections::run(
            parts.inbox.clone(),
            rejoin_advice(settings),
        )),
        Box::pin(versions.run()),
        Box::pin(promotion::run(observer(), node.members.clone())),
        Box::pin(witness.run(inputs.witness_requests)),
        Box::pin(backup_reports::run(
            observer(),
            client(),
            node.backups.clone(),
        )),
        Box::pin(quota.run()),
        Box::pin(learners::run(observer(), client())),
        Box::pin(full_disk.run(keeper, failures())),
        Box::pin(node.repairs.clone().run(failures())),
    ];
    tasks.extend(chosen(node));
    tasks
}

/// The tasks that only some settings ask for.
fn chosen(node: &Node) -> impl Iterator<Item = Task> {
    let settings = &node.settings;
    let observer = || node.observer.clone();
    let checks = settings.corruption_checks;
    let tasks = [
        (settings.hurries_first_election).then(|| {
            let ticks = settings.election_ticks();
            background::fast_forward_first_election(observer(), node.proposals.clone(), ticks)
                .boxed()
        }),
        Some(node.repairs.clone().watch_segments().boxed()),
        (settings.scrub_interval)
            .map(|interval| node.repairs.clone().scrub_periodically(interval).boxed()),
        (settings.witness.location.clone()).map(|location| {
            witness_setting::run(observer(), node.witness.clone(), location).boxed()
        }),
        (checks.periodic).map(|interval| hash_checker(node).check_periodically(interval).boxed()),
        (checks.compactions).map(|interval| hash_checker(node).check_compactions(interval).boxed()),
        (settings.auto_compaction).map(|mode| compactor(node).run(mode).boxed()),
    ];
    tasks.into_iter().flatten()
}

fn compactor(node: &Node) -> Compactor {
    Compactor {
        observer: node.observer.clone(),
        proposals: node.proposals.clone(),
    }
}

pub(super) fn hash_checker(node: &Node) -> HashChecker {
    HashChecker {
        observer: node.observer.clone(),
        proposals: node.proposals.clone(),
        storage: node.storage.clone(),
        client: node.client.clone(),
    }
}

pub(crate) fn space_keeper(node: &Node, parts: &Parts, disk: ReserveDisk) -> SpaceKeeper {
    SpaceKeeper::new(
        node.observer.clone(),
        node.storage.clone(),
        parts.tracker.clone(),
        node.disk_space.clone(),
        disk,
        &node.settings,
    )
}
