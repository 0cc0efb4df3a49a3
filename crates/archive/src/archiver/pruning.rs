//! Records an archiver's retention in the archive, and deletes what no record keeps.

use super::context::ArchiverContext;
use super::health::Activity;
use crate::catalog::Catalog;
use crate::name::{Name, SnapshotName, TimelineId};
use crate::policy::{INHERITED, RetentionSettings, describe, expired, inherited, loss, policy_of};
use crate::retention::Retention;
use crate::retention_record::RetentionRecord;
use crate::storage::StorageError;
use etcd_base::mutation::{Mutation, is_mutated};

/// Failed attempts to delete the same file, one per snapshot, after which the archiver reports an
/// error.
const REFUSALS_MAX: u32 = 3;

pub(super) struct Pruner<'a> {
    context: &'a ArchiverContext,
    settings: RetentionSettings,
    /// The latest snapshot when a shorter setting was announced. It applies from the next one, so
    /// that a mistake can be corrected.
    announced_at: Option<Option<SnapshotName>>,
    /// The policy after the last audit.
    policy: Option<Retention>,
    /// Whether the last attempt to write the record has failed. Only the first failure is logged.
    has_recording_failed: bool,
    /// Whether the last attempt to delete has failed. Only the first failure is logged.
    has_deletion_failed: bool,
    /// The records after the last audit, and the latest snapshot then.
    known: Option<(Vec<RetentionRecord>, Option<SnapshotName>)>,
    /// The oldest expired file, and how often its deletion has failed.
    refusals: Option<(String, u32)>,
}

impl<'a> Pruner<'a> {
    pub(super) fn new(context: &'a ArchiverContext, settings: RetentionSettings) -> Self {
        Self {
            context,
            settings,
            announced_at: None,
            policy: None,
            has_recording_failed: false,
            has_deletion_failed: false,
            known: None,
            refusals: None,
        }
    }

    /// Brings this archiver's record up to date. Returns whether pruning is due. `may_be_full`:
    /// writes fail, so no next snapshot may come before something is deleted.
    pub(super) async fn update(
        &mut self,
        catalog: &Catalog,
        id: TimelineId,
        may_be_full: bool,
    ) -> bool {
        let (known, latest_then) = match self.known.clone() {
            Some(known) => known,
            None => (self.context.outbox.saved_retention().await, None),
        };
        let mut missing = expired(&known, catalog);
        let refreshes = !is_mutated(Mutation::ForgetExpiredRecords);
        missing.retain(|_| refreshes);
        for record in missing.iter().filter(|_| !self.has_recording_failed) {
            self.context.notice(&format!("restoring the missing {record}; to shorten the retention, see etcdutl backup retention"));
        }
        let records = catalog.retention.iter().chain(&missing).cloned();
        // To free a full store, an operator may run the host's archiver by hand.
        let takes_over = may_be_full
            && self.settings.is_stateless()
            && !self.context.outbox.has_other_writer(catalog);
        let is_own = |it: &RetentionRecord| {
            it.owner == self.settings.owner || takes_over && it.is_of_host_of(&self.settings.owner)
        };
        let (own, mut others): (Vec<_>, Vec<_>) = records.partition(is_own);
        let recorded = policy_of(&own);
        let mut outdated = Vec::new();
        let infers_all = own.is_empty() && others.is_empty();
        let mut snapshots = catalog.timelines.iter().flat_map(|it| &it.snapshots);
        // A number of hourly snapshots is a choice of the window, too.
        let is_new = infers_all && snapshots.all(|it| it.is_kept) && self.settings.hours.is_none();
        let default = is_new.then_some(Retention::OF_NEW_ARCHIVE);
        let mut wanted = self.settings.record(recorded.or(default));
        // A new archiver cannot tell whether a record has expired. Surplus hours and days may just
        // await their deletion.
        let infers_weeks = own.is_empty() && known.is_empty() && refreshes;
        if infers_all || infers_weeks {
            let least = policy_of(own.iter().chain(&others))
                .map_or(wanted.retention, |it| it.longest(wanted.retention));
            let mut inferred = inherited(catalog, id, least);
            if let Some(record) = inferred.as_mut().filter(|_| !infers_all) {
                record.retention = Retention {
                    weeks: record.retention.weeks,
                    ..least
                };
            }
            if let Some(record) = inferred.filter(|it| it.retention != least) {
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
        // This archiver's record is written again with each snapshot, so that it is never old
        // enough for a lifecycle rule.
        missing.extend(
            (!own.contains(&wanted) || refreshes && latest != latest_then).then(|| wanted.clone()),
        );
        others.push(wanted.clone());
        if others != known {
            self.context.outbox.save_retention(&others).await;
        }
        self.known = Some((others, latest));
        outdated.extend(own.into_iter().filter(|it| *it != wanted));
        let recorded = self.replace(&outdated, &missing).await;
        if let (Err(error), false) = (&recorded, self.has_recording_failed) {
            self.context.notice(&format!(
                "cannot record the retention in the archive: {error}"
            ));
        }
        self.has_recording_failed = recorded.is_err();
        if is_mutated(Mutation::PruneByOwnSettings) {
            self.policy = Some(wanted.retention);
        }
        // Another archiver may take all snapshots from now on.
        has_changed || self.refusals.is_some() && latest != latest_then
    }

    async fn replace(
        &self,
        outdated: &[RetentionRecord],
        records: &[RetentionRecord],
    ) -> Result<(), StorageError> {
        let store = &*self.context.store;
        for record in records {
            record.write(store).await?;
        }
        if outdated.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(outdated.iter().map(ToString::to_string));
        store.delete(&names).await
    }

    /// Follows [`Self::update`] with the same catalog. Returns whether it has deleted files.
    /// Nothing is lost if it fails.
    pub(super) async fn prune(&mut self, catalog: &Catalog, id: TimelineId) -> bool {
        let Some(policy) = self.policy else {
            return false;
        };
        let mut obsolete = policy.obsolete(catalog, id);
        // Retention locks end in this order, and a store that keeps refusing is not asked for all.
        obsolete.sort_by_cached_key(|path| match Name::parse(path) {
            Some(Name::Snapshot(it)) => Some(it.time),
            Some(Name::Log(it)) => Some(it.time),
            _ => None,
        });
        // Files are logged before their deletion, because a failure or a stop may come after some
        // are gone. While the store refuses, that would fill the journal.
        let has_failed = self.has_deletion_failed;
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
        if let (Some(error), false) = (&error, has_failed) {
            self.context.notice(&format!(
                "cannot delete expired files from the archive: {error}"
            ));
        }
        self.has_deletion_failed = error.is_some();
        self.count_refusal(&obsolete, error);
        has_deleted
    }

    fn count_refusal(&mut self, obsolete: &[String], error: Option<StorageError>) {
        let before = self.refusals.take();
        let health = &self.context.health;
        if let (Some(oldest), Some(error)) = (obsolete.first(), error) {
            let count = before.filter(|it| it.0 == *oldest).map_or(1, |it| it.1 + 1);
            self.refusals = Some((oldest.clone(), count));
            if count >= REFUSALS_MAX {
                let cause = format!(
                    "the archive keeps growing: allow deletions, or raise ETCD_BACKUP_KEEP_HOURLY to the time for which the store protects files ({error})"
                );
                return health.fails(Activity::Pruning, cause);
            }
        }
        health.works(Activity::Pruning, "expired files are deleted again");
    }
}
