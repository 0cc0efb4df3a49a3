//! Records an archiver's retention in the archive, and deletes what no record keeps.

use super::context::ArchiverContext;
use crate::catalog::Catalog;
use crate::name::{LogName, SnapshotName, TimelineId};
use crate::policy::{RetentionRecord, RetentionSettings, describe, inherited, loss, policy_of};
use crate::retention::Retention;
use etcd_base::fault::{Fault, is_planted};

pub(super) struct Pruner<'a> {
    context: &'a ArchiverContext,
    settings: RetentionSettings,
    /// The last log file of the archiver that ran here before.
    earlier_log: Option<LogName>,
    /// The latest snapshot when a shorter setting was announced. It applies from the next one, so that a mistake can be corrected.
    announced_at: Option<Option<SnapshotName>>,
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
            earlier_log: context.outbox.last(),
            announced_at: None,
            policy: None,
            errors: [None, None],
        }
    }

    /// Whether a shorter setting has yet to apply.
    pub(super) fn is_shortening(&self) -> bool {
        self.announced_at.is_some()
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
        let (own, mut others): (Vec<_>, Vec<_>) =
            records.partition(|it| it.owner == self.settings.owner);
        let recorded = policy_of(&own);
        let mut wanted = self.settings.record(recorded);
        let mut missing = Vec::new();
        // An archiver that has run here before has already applied its settings.
        let is_newcomer = self
            .earlier_log
            .is_none_or(|it| catalog.timeline(it.timeline).is_none());
        if catalog.retention.is_empty() && is_newcomer {
            missing.extend(inherited(catalog, id, wanted.retention));
            others.extend(missing.clone());
        }
        let policy = policy_of(&others).map_or(wanted.retention, |it| it.longest(wanted.retention));
        let before = recorded.map_or(policy, |it| it.longest(policy));
        let latest = catalog
            .timeline(id)
            .and_then(|it| it.snapshots.last().copied());
        if before != policy && self.announced_at.is_none() {
            self.announced_at = Some(latest);
            self.context.notice(&format!(
                "retention is shortened from {before} to {policy} with the next snapshot; to prevent that, restore the setting and restart"
            ));
            for files in loss(catalog, before, policy) {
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
        let outdated = own.iter().filter(|it| **it != wanted);
        let error = self
            .replace(outdated.map(ToString::to_string).collect(), &missing)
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
        let Some(policy) = self.policy else {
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
