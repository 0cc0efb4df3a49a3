//! Starts the node, with the repairs that it needs first.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Stop;
use super::listeners::Listeners;
use etcd_base::disk::RealDisk;
use etcd_config::{Config, InitialCluster};
use etcd_member::node::{
    self, Bootstrap, ProofKey, RepairRequest, Repairer, Running, Settings, StartError,
};
use etcd_platform::systemd::Notifier;

/// How long a repair may wait for other members without using the disk.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn repairer(config: &Config, settings: &Settings, notifier: &Arc<Notifier>) -> Repairer {
    let cluster = InitialCluster::parse(&config.cluster.initial_cluster);
    let members = cluster.iter().flat_map(InitialCluster::members);
    let urls = members.flat_map(|(_, urls)| urls).map(ToString::to_string);
    let notifier = notifier.clone();
    Repairer::new(settings, urls.collect(), move |text| notifier.status(text))
}

/// See [`Repairer::resume`]. A member that is to bootstrap a new cluster has no others to ask.
pub(super) async fn resume(
    repairer: &Repairer,
    settings: &Settings,
    listeners: &Listeners,
) -> Result<Option<Bootstrap>, Stop> {
    // Without a repair, connections of other members wait for the node.
    let request = RepairRequest::load(&RealDisk, &settings.member_dir);
    if settings.force_new_cluster || matches!(request, Ok(None)) {
        Ok(None)
    } else {
        Ok(listeners.during_repair(repairer.resume()).await??)
    }
}

/// Notifies `may_exit` before a repair, which may wait for other members.
pub(super) async fn start(
    repairer: &Repairer,
    mut settings: Settings,
    listeners: &Listeners,
    notifier: &Notifier,
    may_exit: &Notify,
) -> Result<Running, Stop> {
    let attempt = async |settings: Settings| {
        notifier.status("replaying the log");
        let started = tokio::task::spawn_blocking(move || node::start(settings)).await;
        started.map_err(|error| Stop::Failure(error.to_string()))
    };
    let running = match attempt(settings.clone()).await? {
        Err(StartError::Corrupt(corruption)) if !settings.force_new_cluster => {
            may_exit.notify_one();
            let repair = Box::pin(repairer.repair(corruption));
            settings.bootstrap = listeners.during_repair(repair).await??;
            attempt(settings.clone()).await??
        }
        started => started?,
    };
    repairer.finish()?;
    // A full disk must not prevent the start.
    if let Err(error) = ProofKey::own().save(&RealDisk, &settings.member_dir) {
        tracing::warn!(%error, "failed to save the proof key; etcd cluster needs it unless the members use mutual TLS");
    }
    Ok(running)
}
