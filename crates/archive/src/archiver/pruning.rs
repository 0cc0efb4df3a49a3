//! Records an archiver's retention in the archive, and deletes what no record keeps.

use super::context::ArchiverContext;
use crate::catalog::Catalog;
use crate::name::{SnapshotName, TimelineId};
use crate::policy::{INHERITED, RetentionSettings, describe, inherited, loss, policy_of};
use crate::retention::Retention;
use crate::retention_record::RetentionRecord;
use etcd_base::fault::{Fault, is_planted};

pub(super) struct Pruner<'a> {
    context: &'a ArchiverContext,
    settings: RetentionSettings,
    /// The latest snapshot when a shorter setting was announced. It applies from the next one, so that a mistake can be corrected.
    announced_at: Option<Option<SnapshotName>>,
    /// Whether an archiver of an earlier release writes here. It prunes by itself, and may keep more than the archive has by now.
    is_suspended: bool,
    /// The policy after the last audit.
    policy: Option<Retention>,
    /// The errors of the last attempts to record and to delete, each of which is logged once.
    errors: [Option<String>; 2],
}

impl<'a> Pruner<'a> {
    pub(super) fn new(context: &'a ArchiverContext, settings: RetentionSettings) -> Self {
        Self {
            context,
            settings,
            is_suspended: false,
            announced_at: None,
            policy: None,
            errors: [None, None],
        }
    }

    /// Whether an archiver of an earlier release writes to this store; `None`: the member does not say. Its report alone proves nothing,
    /// because each host may have a directory of that name.
    async fn has_earlier_neighbour(&self, catalog: &Catalog) -> Option<bool> {
        if !self.context.outbox.has_other_writer(catalog) {
            return Some(false);
        }
        let source = self.context.connected.borrow().clone()?;
        let names = source.earlier_neighbours().await.ok()?;
        // A member of an earlier release makes all reports look like that.
        Some(
            names
                .iter()
                .any(|name| !catalog.retention.iter().any(|it| it.is_of_host_named(name))),
        )
    }

    /// Brings this archiver's record up to date. Returns whether the policy has changed. `may_be_full`: writes fail, so no next
    /// snapshot may come before something is deleted.
    pub(super) async fn update(
        &mut self,
        catalog: &Catalog,
        id: TimelineId,
        may_be_full: bool,
    ) -> bool {
        let records = catalog.retention.iter().cloned();
        // To free a full store, an operator may run the host's archiver by hand.
        let takes_over = may_be_full
            && self.settings.is_stateless()
            && !self.context.outbox.has_other_writer(catalog);
        let is_own = |it: &RetentionRecord| {
            it.owner == self.settings.owner || takes_over && it.is_of_host_of(&self.settings.owner)
        };
        let (own, mut others): (Vec<_>, Vec<_>) = records.partition(is_own);
        let recorded = policy_of(&own);
        let mut wanted = self.settings.record(recorded);
        let (mut missing, mut outdated) = (Vec::new(), Vec::new());
        let has_earlier_neighbour = self.has_earlier_neighbour(catalog).await;
        self.is_suspended = has_earlier_neighbour != Some(false);
        if catalog.retention.is_empty() || has_earlier_neighbour == Some(true) {
            let least = policy_of(&catalog.retention)
                .map_or(wanted.retention, |it| it.longest(wanted.retention));
            if let Some(record) = inherited(catalog, id, least) {
                outdated.extend(others.extract_if(.., |it| it.owner == INHERITED));
                others.push(record.clone());
                missing.push(record);
            }
        }
        let policy = policy_of(&others).map_or(wanted.retention, |it| it.longest(wanted.retention));
        let before = recorded.map_or(policy, |it| it.longest(policy));
        let latest = catalog
            .timeline(id)
            .and_then(|it| it.snapshots.last().copied());
        if before != policy && self.announced_at.is_none() {
            self.announced_at = Some(latest);
            self.context.notice(&format!(
                "retention is shortened from {before} to {policy} with the next snapshot; to prevent that, restore the setting and restart. If \
                 there is no space for that snapshot, shorten it now with etcdutl backup retention"
            ));
            for files in describe(&loss(catalog, id, before, policy)) {
                self.context.notice(&format!("will delete {files}"));
            }
        }
        let is_deferred = before != policy && self.announced_at == Some(latest) && !may_be_full;
        let policy = if is_deferred {
            wanted.retention = recorded.map_or(wanted.retention, |it| it.longest(wanted.retention));
            before
        } else {
            self.announced_at = None;
            policy
        };
        let has_changed = self.policy.replace(policy) != Some(policy);
        if has_changed && policy != wanted.retention {
            let longer = others
                .iter()
                .filter(|it| it.retention.longest(wanted.retention) != wanted.retention);
            let owners: Vec<_> = longer.map(|it| &*it.owner).collect();
            self.context.notice(&format!(
                "the archive keeps {policy}, which is longer than this host's retention, for {}: see etcdutl backup retention",
                owners.join(", ")
            ));
        }
        missing.extend((!own.contains(&wanted)).then(|| wanted.clone()));
        outdated.extend(own.into_iter().filter(|it| *it != wanted));
        let error = self
            .replace(outdated.iter().map(ToString::to_string).collect(), &missing)
            .await
            .err();
        self.report(0, "cannot record the retention in the archive", error);
        if is_planted(Fault::PruneByOwnSettings) {
            self.policy = Some(wanted.retention);
        }
        has_changed
    }

    async fn replace(
        &self,
        outdated: Vec<String>,
        records: &[RetentionRecord],
    ) -> Result<(), String> {
        let store = &*self.context.store;
        for record in records {
            record
                .write(store)
                .await
                .map_err(|error| error.to_string())?;
        }
        if outdated.is_empty() {
            return Ok(());
        }
        store
            .delete(&outdated)
            .await
            .map_err(|error| error.to_string())
    }

    /// Follows [`Self::update`] with the same catalog. Returns whether it has deleted files. Nothing is lost if it fails, and
    /// credentials need not have the right to delete.
    pub(super) async fn prune(&mut self, catalog: &Catalog, id: TimelineId) -> bool {
        let Some(policy) = self.policy.filter(|_| !self.is_suspended) else {
            return false;
        };
        let obsolete = policy.obsolete(catalog, id);
        // First, because a failure or a stop may come after some are gone. A store that keeps refusing would fill the journal.
        let has_failed = self.errors[1].is_some();
        let log = || {
            for files in describe(&obsolete) {
                self.context.notice(&format!(
                    "deleting {files}: expired under the retention of {policy}"
                ));
            }
        };
        if !has_failed {
            log();
        }
        let error = self.context.store.delete(&obsolete).await.err();
        let has_deleted = error.is_none() && !obsolete.is_empty();
        if has_failed && has_deleted {
            log();
        }
        self.report(
            1,
            "cannot delete expired files from the archive",
            error.map(|it| it.to_string()),
        );
        has_deleted
    }

    fn report(&mut self, attempt: usize, what: &str, error: Option<String>) {
        if let (Some(error), None) = (&error, &self.errors[attempt]) {
            self.context.notice(&format!("{what}: {error}"));
        }
        self.errors[attempt] = error;
    }
}
