//! Acts on the effects of applied entries, which the `apply` thread cannot wait for.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::node::observer::Observer;
use crate::node::space_alarm::SpaceAlarm;
use crate::node::startup::lines;
use crate::node::storage::Storage;
use crate::node::tasks::versions;
use crate::node::writes::proposals::Proposals;
use etcd_accounting::Clients;
use etcd_core::machine::Effect;

/// Time for which a removed member continues to run, as in etcd.
const DRAIN: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct EffectFollower {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space_alarm: Arc<SpaceAlarm>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) server_version: &'static str,
    pub(crate) removed: watch::Sender<bool>,
}

impl EffectFollower {
    /// Never waits while it handles an effect, because nothing else bounds the channel.
    pub(crate) async fn run(self, mut effects: mpsc::UnboundedReceiver<Effect>) {
        let mut raising = JoinSet::new();
        while let Some(effect) = effects.recv().await {
            match effect {
                // Every entry above the quota has this effect.
                Effect::QuotaExceeded
                    if raising.try_join_next().is_some() || raising.is_empty() =>
                {
                    raising.spawn(self.clone().raise_if_still_full());
                }
                Effect::LeaseRevoked(lease) => self.clients.lease_revoked(lease),
                Effect::ConfigurationDecided(change) => {
                    lines::configuration(&self.observer.identity, &change);
                    self.stop_if_removed();
                }
                Effect::ClusterVersionChanged { former } => {
                    versions::announce(
                        &self.observer,
                        &self.storage,
                        self.server_version,
                        former.as_deref(),
                    );
                }
                _ => {}
            }
        }
    }

    /// A member that is behind may have yet to apply the compaction that makes room.
    async fn raise_if_still_full(self) {
        let is_due = || {
            self.observer.is_voter()
                && self.observer.view().has_exceeded_quota
                && !self.space_alarm.is_raised()
        };
        if is_due() && self.proposals.read_index().await.is_ok() && is_due() {
            self.space_alarm.raise_for_quota().await;
        }
    }

    /// The member first helps the others to commit its removal.
    fn stop_if_removed(&self) {
        if self
            .observer
            .view()
            .membership
            .is_removed(self.observer.id())
        {
            let removed = self.removed.clone();
            tokio::spawn(async move {
                tokio::time::sleep(DRAIN).await;
                removed.send_replace(true);
            });
        }
    }
}
