//! `--backup-to`: a location is tested before it replaces the current one, and kept only if the archiver saves a snapshot there.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::backup::{self, ARCHIVER, SETTINGS, TEMPORARY, TIMER};
use super::host::{Host, Outcome};
use super::plan::{Plan, Steps};
use super::{data, restore_journal, revisions, service};
use etcd_archive::{Catalog, Timeline, local};
use etcd_base::secrets::without_secrets;
use etcd_base::types::RestoreId;
use etcd_config::{self as config, Config};
use etcd_ctl::latest_state::ARCHIVER_LAG_MAX;
use etcd_pki::files;

const LISTING_INTERVAL: Duration = Duration::from_millis(500);

pub(super) enum ArchivingHost<'a> {
    /// With the recovery keys on the command line.
    Member(&'a Config, &'a BTreeSet<String>),
    /// The cluster's ID and archive key are only known after the join.
    Joining,
}

pub(super) struct Archiving {
    location: String,
    catalog: Catalog,
    is_checked: bool,
    /// The settings file, if it changes.
    replaced: Option<Vec<u8>>,
    is_moved: bool,
    /// What a rollback starts and enables again.
    started: Vec<&'static str>,
    was_enabled: bool,
}

impl Archiving {
    pub(super) async fn plan(
        host: &Host,
        location: String,
        writer: ArchivingHost<'_>,
    ) -> Outcome<Self> {
        service::require(&[TIMER, ARCHIVER]).await?;
        let contents = host.backup_settings(&location)?;
        let variables = config::variables(&contents)?;
        let current = files::read(&host.path(SETTINGS))?.unwrap_or_default();
        let (mut differs, shown) = (current != contents, without_secrets(&location));
        let unusable = |error| {
            format!(
                "cannot archive to {shown}: {error}. Check the location, and the credentials in the environment"
            )
        };
        let catalog = backup::catalog(&location, &variables, host.timeout()).await;
        let catalog = catalog.map_err(unusable)?;
        if let ArchivingHost::Member(config, recovery_keys) = writer {
            host.check_encryption(&location, recovery_keys, &catalog)?;
            check_owner(host, config, &location, &catalog).await?;
            differs |= !recovery_keys.is_empty() && !host.has_archive_key()?;
        }
        if differs {
            let written = backup::test_write(&location, &variables, host.timeout());
            written.await.map_err(unusable)?;
        }
        let is_temporary =
            |(name, value): &&(String, String)| TEMPORARY.contains(&&**name) && !value.is_empty();
        if let Some((name, _)) = variables.iter().find(is_temporary) {
            host.report.note(format!(
                "{name} is a temporary credential, and archiving stops when it expires: put permanent credentials into {SETTINGS}"
            ));
        }
        let is_checked = matches!(writer, ArchivingHost::Member(..));
        Ok(Self {
            is_moved: host
                .backup_location()?
                .is_some_and(|current| current != location),
            location,
            catalog,
            is_checked,
            replaced: (differs || !is_checked).then_some(current),
            started: service::started(&[TIMER, ARCHIVER]).await?,
            was_enabled: service::is_enabled(TIMER).await?,
        })
    }

    /// An archiver that resumes from its queue is ready without having reached the store.
    async fn await_snapshot(&self, host: &Host) -> Outcome {
        let metadata = data::metadata(&host.service_config()?.config);
        let cluster_id = metadata
            .ok_or("this host's member has no readable WAL")?
            .cluster_id;
        let end = |catalog: &Catalog| -> Option<Timestamp> {
            let mut timelines = catalog.timelines.iter();
            let own = timelines.rfind(|timeline| timeline.id.cluster_id == cluster_id)?;
            own.ends().filter(|_| !own.snapshots.is_empty())
        };
        // Files from an earlier use of the location prove nothing.
        let before = end(&self.catalog).filter(|_| self.is_moved);
        let (variables, began, mut shown) =
            (host.backup_variables()?, Instant::now(), Instant::now());
        while end(&backup::catalog(&self.location, &variables, host.timeout()).await?) <= before {
            let checked = host.check_start(ARCHIVER, began, &mut shown).await;
            checked.map_err(|error| format!("the archive has no current snapshot: {error}"))?;
            tokio::time::sleep(LISTING_INTERVAL.max(began.elapsed() / 10)).await;
        }
        Ok(())
    }
}

impl Plan for Archiving {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let Self {
            location, catalog, ..
        } = self;
        if !self.is_checked {
            steps.then(async {
                host.check_encryption(location, &BTreeSet::new(), catalog)?;
                check_owner(host, &host.service_config()?.config, location, catalog).await
            });
        }
        let (mut switch, mut rollback) = (Steps::new(host), Steps::new(host));
        if self.replaced.is_some() {
            switch.stop(ARCHIVER);
            let what = format!(
                "set the archive to {} in {SETTINGS}",
                without_secrets(location)
            );
            // An earlier step may have created the archive key.
            switch.change(what, async {
                host.replace_file(SETTINGS, &host.backup_settings(location)?, 0o600)
            });
        }
        switch.set_enabled(TIMER, true);
        switch.start(TIMER);
        switch.start(ARCHIVER);
        switch.wait_for(ARCHIVER);
        switch.then(self.await_snapshot(host));
        // Without earlier backups, an archiver that is only slow may as well continue.
        let Some(earlier) = self.replaced.as_ref().filter(|_| !self.started.is_empty()) else {
            return Ok(steps.append(switch));
        };
        rollback.stop(TIMER);
        rollback.stop(ARCHIVER);
        rollback.change(format!("roll back {SETTINGS}"), async {
            host.replace_file(SETTINGS, earlier, 0o600)
        });
        rollback.set_enabled(TIMER, self.was_enabled);
        self.started.iter().for_each(|unit| rollback.start(unit));
        steps.attempt(
            switch,
            rollback,
            "The backups have their earlier settings: check them with etcd cluster status",
        );
        Ok(())
    }
}

/// Fails if the location belongs to another cluster, whose restores would then be ambiguous.
async fn check_owner(host: &Host, config: &Config, location: &str, catalog: &Catalog) -> Outcome {
    let own = data::metadata(config).unwrap_or_default();
    let mut timelines = catalog.timelines.iter();
    let Some(newest) = timelines
        .clone()
        .rfind(|timeline| !timeline.snapshots.is_empty())
    else {
        return Ok(());
    };
    if timelines.any(|timeline| timeline.id.cluster_id == own.cluster_id) {
        return Ok(());
    }
    let (family, ends) = (catalog.family(newest.id), newest.ends().unwrap_or_default());
    let restored =
        restore_journal::completed(host)?.map_or_else(etcd_pki::now, |restore| restore.time);
    // A copy for a test must not take over the archive of the running original.
    let has_ended =
        ends.as_second() <= restored.saturating_add_unsigned(ARCHIVER_LAG_MAX.as_secs());
    if has_ended && own.restore_id.is_some_and(RestoreId::is_of_snapshot) {
        let origin = own.origin.map(|origin| origin.cluster_id);
        let highest = family.iter().copied().map(Timeline::highest_revision).max();
        if family
            .iter()
            .any(|timeline| Some(timeline.id.cluster_id) == origin)
            || revisions::of_member(host, config)
                .await?
                .map(|member| member.revision)
                > highest
        {
            return Ok(());
        }
    }
    let location = without_secrets(location);
    Err(format!(
        "{location} holds the archive of another cluster, {}, until {}. For a new cluster, use another location. To restore that one, run \
         etcd cluster init without --backup-to, then etcd cluster restore --from {}, then this command",
        newest.id.cluster_id,
        local(ends),
        shlex::try_quote(&location)?
    )
    .into())
}
