//! `--backup-to`: a location is tested before it replaces the current one, and kept only if the
//! archiver saves a snapshot there.

use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::revisions;
use crate::api::{Api, deadline};
use crate::backup::{self, ARCHIVER, ArchiveRequest, SETTINGS, TEMPORARY, TIMER};
use crate::data;
use crate::host::service;
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use etcd_archive::{Catalog, Timeline, local};
use etcd_base::pb::etcdserverpb::StatusRequest;
use etcd_base::secrets::without_secrets;
use etcd_base::types::{ClusterId, RestoreId};
use etcd_client::Client;
use etcd_config::{self as config, Config};
use etcd_pki::files;
use etcd_platform::diagnostic::shell_word;
use etcd_tools::backup::{LAST_SENT, LOCATION_VARIABLE, WAL_VARIABLE};
use etcd_tools::latest_state::ARCHIVER_LAG_MAX;
use etcd_tools::utl::BUMP_MARGIN;

/// The journal entry with the [`EarlierBackups`], until the new settings have been proved.
const JOURNAL: &str = "archive";
pub(crate) const STATE_DIRECTORY: &str = "/var/lib/etcd-backup";
/// The longest time that a switch of settings is assumed to take. A later upload must have used the
/// new settings.
const SWITCH_MAX: Duration = Duration::from_secs(600);
const LISTING_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) enum ArchivingHost<'a> {
    Member {
        config: &'a Config,

        /// Whether the command replaces this host's member with the member of a new cluster.
        is_replaced: bool,
    },
    /// The cluster's ID and archive key are only known after the enrollment.
    Joining,
}

pub(crate) struct Archiving {
    request: ArchiveRequest,
    catalog: Catalog,
    /// Whether the settings change.
    pub(crate) differs: bool,
    /// The state to roll back to. It is `None` if the settings stay the same or no backups were
    /// running; a slow archiver is then left running.
    earlier: Option<EarlierBackups>,
}

/// What a rollback restores.
#[derive(Serialize, Deserialize)]
struct EarlierBackups {
    settings: Vec<u8>,
    started: Vec<String>,
    is_enabled: bool,
    replaced_at: SystemTime,
}

impl EarlierBackups {
    /// Whether the archiver has kept uploading since the command was interrupted, which makes this
    /// record obsolete.
    fn is_outdated(&self, host: &Host) -> bool {
        let last_sent = host.path(STATE_DIRECTORY).join(LAST_SENT).metadata();
        let sent = last_sent.and_then(|file| file.modified()).ok();
        sent.and_then(|sent| sent.duration_since(self.replaced_at).ok()) > Some(SWITCH_MAX)
    }
}

impl Archiving {
    pub(crate) async fn plan(
        host: &Host,
        request: ArchiveRequest,
        writer: ArchivingHost<'_>,
    ) -> Outcome<Self> {
        let location = request.location.clone();
        service::require(&[TIMER, ARCHIVER]).await?;
        if host.backup_setting(WAL_VARIABLE)?.is_some() {
            return Err("etcd-archiver.service archives this member: run etcd archiver remove first. If its archive is a directory, \
                 choose a new one, because the two services have different users"
                .into());
        }
        host.require_known_location(STATE_DIRECTORY, &location)
            .await?;
        let contents = host.requested_settings(&request)?;
        let variables = config::variables(&contents)?;
        let current = files::read(&host.path(SETTINGS))?.unwrap_or_default();
        let unusable = |error| backup::unusable(&location, error);
        let catalog = backup::catalog(&location, &variables, host.timeout()).await;
        let catalog = catalog.map_err(unusable)?;
        if let ArchivingHost::Member {
            config,
            is_replaced,
        } = writer
        {
            host.check_encryption(&request, &catalog).await?;
            check_owner(host, (config, is_replaced), &request, &catalog).await?;
        }
        let differs = current != contents || matches!(writer, ArchivingHost::Joining);
        if differs {
            let written = backup::test_write(&location, &variables, host.timeout());
            written.await.map_err(unusable)?;
        }
        note_temporary_credentials(host, &variables);
        let started = service::started(&[TIMER, ARCHIVER]).await?;
        let running = (differs && !started.is_empty()).then_some(EarlierBackups {
            settings: current,
            replaced_at: SystemTime::now(),
            started: started.into_iter().map(str::to_owned).collect(),
            is_enabled: service::is_enabled(TIMER).await?,
        });
        let interrupted = host.read_journal::<EarlierBackups>(JOURNAL)?;
        let earlier = interrupted
            .filter(|earlier| !earlier.is_outdated(host))
            .or(running);
        Ok(Self {
            request,
            catalog,
            differs,
            earlier,
        })
    }

    /// The checks that [`ArchivingHost::Joining`] has postponed.
    pub(crate) async fn check_enrolled(&self, host: &Host) -> Outcome {
        let Self {
            request, catalog, ..
        } = self;
        let location = &request.location;
        host.check_encryption(request, catalog).await?;
        let api = Api::of_others(host, &host.store.state()?);
        let status = async |client: &Client| client.status(StatusRequest {}, deadline()).await;
        let own = api
            .call("for a quorum", status)
            .await?
            .header
            .unwrap_or_default();
        if let Some(other) = foreign(catalog, Some(ClusterId(own.cluster_id)))
            && (own.revision < BUMP_MARGIN.max(other.highest_revision().saturating_add(1))
                || is_growing(host, request, other).await?)
        {
            return Err(format!(
                "{} holds the archive of another cluster, {}: repeat this command with another location",
                without_secrets(location),
                other.id.cluster_id
            )
            .into());
        }
        Ok(())
    }

    /// Fails unless a new directory shows the archive that another host writes. It could otherwise
    /// be the mount point of a share, or any path that the other host has made up.
    pub(crate) async fn require_shared(&self, host: &Host, patience: Duration) -> Outcome {
        let (location, began) = (&self.request.location, Instant::now());
        if backup::store_prefix(location).is_some() || host.archives_to(location)? {
            return Ok(());
        }
        // A share may show new files late.
        while backup::list(location, &[])
            .await
            .is_none_or(|it| it.timelines.is_empty())
        {
            if began.elapsed() >= patience {
                return Err(format!(
                    "{location} does not have the cluster's archive on this host: mount the same share on all hosts. To archive to this \
                     host's own disk instead, set {LOCATION_VARIABLE} in its {SETTINGS}, and repeat the command"
                )
                .into());
            }
            host.report
                .waiting(format!("for the archive to appear in {location}"));
            tokio::time::sleep(LISTING_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the location has a snapshot of this cluster. The unit's readiness is not enough:
    /// an archiver that resumes from its queue is ready before it reaches the store.
    async fn await_snapshot(&self, host: &Host) -> Outcome {
        let metadata = data::metadata(&host.service_config()?.config);
        let cluster_id = metadata
            .ok_or("this host's member has no readable WAL")?
            .cluster_id;
        let has_snapshot = |catalog: &Catalog| {
            let own = catalog
                .timelines
                .iter()
                .rfind(|timeline| timeline.id.cluster_id == cluster_id);
            own.is_some_and(|own| !own.snapshots.is_empty())
        };
        let path = host.path(STATE_DIRECTORY).join(LAST_SENT);
        let last_sent = || files::read(&path);
        // Existing snapshots, from another host or an earlier use of the location, do not prove
        // that this archiver can write.
        let needs_upload = self.earlier.is_some()
            && has_snapshot(&self.catalog)
            && path.parent().is_some_and(|queue| queue.exists());
        let (variables, before) = (host.backup_variables()?, last_sent()?);
        let mut wait = service::StartWait::begin();
        while needs_upload && last_sent()? == before
            || !has_snapshot(
                &backup::catalog(&self.request.location, &variables, host.timeout()).await?,
            )
        {
            let checked = host.check_start(ARCHIVER, &mut wait).await;
            checked.map_err(|error| format!("nothing has been archived there: {error}"))?;
            tokio::time::sleep(LISTING_INTERVAL.max(wait.began.elapsed() / 10)).await;
        }
        Ok(())
    }
}

impl Plan for Archiving {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let (mut switch, mut rollback) = (Steps::new(host), Steps::new(host));
        if self.differs {
            switch.stop(ARCHIVER);
            let what = format!(
                "set the archive to {} in {SETTINGS}",
                without_secrets(&self.request.location)
            );
            // An earlier step may have created the archive key.
            switch.change(what, async {
                let contents = host.requested_settings(&self.request)?;
                host.forget_earlier_location(STATE_DIRECTORY, &self.request.location)?;
                host.replace_file(SETTINGS, &contents, 0o600)
            });
        }
        switch.set_enabled(TIMER, true);
        switch.start(TIMER);
        switch.start(ARCHIVER);
        switch.wait_for(ARCHIVER);
        switch.then(self.await_snapshot(host));
        let Some(earlier) = &self.earlier else {
            return Ok(steps.append(switch));
        };
        rollback.stop(TIMER);
        rollback.stop(ARCHIVER);
        rollback.change(format!("roll back {SETTINGS}"), async {
            host.replace_file(SETTINGS, &earlier.settings, 0o600)
        });
        rollback.set_enabled(TIMER, earlier.is_enabled);
        rollback.resume(&earlier.started);
        for steps in [&mut switch, &mut rollback] {
            steps.then(async { host.clear_journal(JOURNAL) });
        }
        let result = "The backups have their earlier settings: check them with etcd cluster status";
        steps.then(async move { host.write_journal(JOURNAL, earlier) });
        steps.attempt(switch, rollback, result);
        Ok(())
    }
}

pub(crate) fn note_temporary_credentials(host: &Host, variables: &[(String, String)]) {
    let is_temporary =
        |(name, value): &&(String, String)| TEMPORARY.contains(&&**name) && !value.is_empty();
    if let Some((name, _)) = variables.iter().find(is_temporary) {
        host.report.note(format!(
                "{name} is a temporary credential, and archiving stops when it expires: repeat this command with permanent credentials"
            ));
    }
}

/// The newest timeline of a location that this cluster has never written to.
pub(crate) fn foreign(catalog: &Catalog, own: Option<ClusterId>) -> Option<&Timeline> {
    let mut timelines = catalog.timelines.iter();
    let is_own = timelines
        .clone()
        .any(|timeline| Some(timeline.id.cluster_id) == own);
    timelines.rfind(|timeline| !is_own && !timeline.snapshots.is_empty())
}

/// Whether a cluster still writes to `timeline`, as even an idle one does. A restored copy must not
/// take over the archive of the running original.
pub(crate) async fn is_growing(
    host: &Host,
    request: &ArchiveRequest,
    timeline: &Timeline,
) -> Outcome<bool> {
    let (location, variables) = (
        &request.location,
        config::variables(&host.requested_settings(request)?)?,
    );
    let now = Timestamp::now();
    let age = now.duration_since(timeline.ends().unwrap_or_default().min(now));
    let deadline = Instant::now() + ARCHIVER_LAG_MAX.saturating_sub(age.unsigned_abs());
    loop {
        let catalog = backup::catalog(location, &variables, host.timeout()).await?;
        let has_grown = catalog.timeline(timeline.id).and_then(Timeline::ends) > timeline.ends();
        if has_grown || Instant::now() >= deadline {
            return Ok(has_grown);
        }
        host.report
            .waiting("to confirm that no other cluster archives there".to_owned());
        tokio::time::sleep(2 * LISTING_INTERVAL).await;
    }
}

/// Whether this host archives there, or the cluster has another host that might.
fn may_archive_to(host: &Host, location: &str) -> Outcome<bool> {
    let state = host.store.load()?;
    Ok(host.archives_to(location)?
        || state.is_some_and(|it| it.registry.current_hosts().count() > 1))
}

/// Fails if the location belongs to another cluster, whose restores would then be ambiguous.
async fn check_owner(
    host: &Host,
    (config, is_replaced): (&Config, bool),
    request: &ArchiveRequest,
    catalog: &Catalog,
) -> Outcome {
    let location = &*request.location;
    // The member that the package starts has the same ID on every host. If that member is unused,
    // an archive with keys must belong to another cluster.
    let has_keys = catalog
        .timelines
        .iter()
        .any(|timeline| timeline.highest_revision() > 1);
    let own = data::metadata(config).filter(|_| !(is_replaced && has_keys));
    let Some(newest) = foreign(catalog, own.map(|own| own.cluster_id)) else {
        // Equal IDs prove little: they follow from the peer URL and the token, which are often the
        // defaults.
        if let Some(newest) = catalog.timelines.last()
            && has_keys
            && !may_archive_to(host, location)?
            && (!host.is_configured(config) || is_growing(host, request, newest).await?)
        {
            return Err(format!(
                "{} may hold the archive of another cluster with the same ID: use another location. If this member still has the \
                 archive's data, stop any archiver that writes there, run etcd cluster init without --backup-to, and repeat this command. To \
                 replace this member's data with the archive, as on a rebuilt host, run etcd cluster restore --from that location in between",
                without_secrets(location)
            )
            .into());
        }
        return Ok(());
    };
    let own = own.unwrap_or_default();
    let (family, ends) = (catalog.family(newest.id), newest.ends().unwrap_or_default());
    if own.restore_id.is_some_and(RestoreId::is_of_snapshot) {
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
            if !is_growing(host, request, newest).await? {
                return Ok(());
            }
            return Err(format!(
                "another cluster, {}, is still archiving to {}: use another location",
                newest.id.cluster_id,
                without_secrets(location)
            )
            .into());
        }
    }
    let location = without_secrets(location);
    Err(format!(
        "{location} holds the archive of another cluster, {}, until {}. For a new cluster, use another location. To restore that one, run \
         etcd cluster init without --backup-to, then etcd cluster restore --from {}, then this command",
        newest.id.cluster_id,
        local(ends),
        shell_word(&*location)
    )
    .into())
}
