//! Records an archiver's retention in the archive, and deletes what no record keeps.

use super::context::ArchiverContext;
use crate::catalog::Catalog;
use crate::name::{SnapshotName, TimelineId};
use crate::policy::{
    INHERITED, RetentionRecord, RetentionSettings, describe, inherited, loss, policy_of,
};
use crate::retention::Retention;
use etcd_base::fault::{Fault, is_planted};

pub(super) struct Pruner<'a> {
    context: &'a ArchiverContext,
    settings: RetentionSettings,
    /// The latest snapshot when a shorter setting was announced. It applies from the next one, so that a mistake can be corrected.
    announced_at: Option<Option<SnapshotName>>,
    /// Whether an archiver of an earlier release writes here. It records nothing, and may keep more than the archive has by now.
    has_earlier_neighbour: bool,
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
            has_earlier_neighbour: false,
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
        has_earlier_neighbour: Option<bool>,
    ) -> bool {
        let records = catalog.retention.iter().cloned();
        let (own, mut others): (Vec<_>, Vec<_>) =
            records.partition(|it| it.owner == self.settings.owner);
        let recorded = policy_of(&own);
        let mut wanted = self.settings.record(recorded);
        let mut missing = Vec::new();
        let mut outdated = Vec::new();
        self.has_earlier_neighbour = has_earlier_neighbour != Some(false);
        if catalog.retention.is_empty() || has_earlier_neighbour == Some(true) {
            let least = policy_of(&catalog.retention)
                .map_or(wanted.retention, |it| it.longest(wanted.retention));
            let mut record = inherited(catalog, id, least);
            // Only the weeks: whatever is not pruned yet would pass for a longer retention.
            if let Some(record) = record.as_mut().filter(|_| !catalog.retention.is_empty()) {
                record.retention = Retention {
                    weeks: record.retention.weeks,
                    ..least
                };
            }
            if let Some(record) = record.filter(|it| it.retention != least) {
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
                "retention is shortened from {before} to {policy} with the next snapshot; to prevent that, restore the setting and restart"
            ));
            for files in describe(&loss(catalog, before, policy)) {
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
        let Some(policy) = self.policy else {
            return false;
        };
        // Not the hours: its location may only have the same name, and then nobody else prunes this one.
        let (days, weeks) = (usize::MAX, usize::MAX);
        let spared = self.has_earlier_neighbour.then_some(Retention {
            days,
            weeks,
            ..policy
        });
        let obsolete = spared.unwrap_or(policy).obsolete(catalog, id);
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
