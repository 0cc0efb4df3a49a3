//! `etcd archiver`: sets up and removes continuous archiving beside an upstream etcd member
//! (ADR 65). It changes only `backup.conf`, the archive key and its own units.

mod access;
mod layout;
pub(super) mod status;
mod units;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use nix::unistd::{AccessFlags, access};

use self::units::{ARCHIVER, READER, STATE_DIRECTORY, VERIFICATION};
use crate::arguments::ArchiverSetup;
use crate::backup::archive_key::recovery_keys;
use crate::backup::archiving::{foreign, is_growing, note_temporary_credentials};
use crate::backup::{self, ArchiveRequest, SETTINGS};
use crate::host::service::{self, StartWait, property, systemctl};
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use etcd_archive::{Catalog, PrivateKey, PublicKey};
use etcd_base::disk::RealDisk;
use etcd_base::secrets::without_secrets;
use etcd_base::types::ClusterId;
use etcd_config as config;
use etcd_pki::files::{self, FileAccess};
use etcd_storage::wal;
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, encryption};
use etcd_tools::backup::{
    ARCHIVED_STATUS, LAST_SENT, METRICS_VARIABLE, READ_VARIABLES, WAL_VARIABLE, WINDOW_VARIABLE,
};
use etcd_tools::signals;

/// The unit has no `[Install]` section, so that no preset enables or disables it.
const WANTS: &str = "/etc/systemd/system/multi-user.target.wants/etcd-archiver.service";
const ARCHIVE_KEY: &str = "/etc/etcd/archive.key";

pub(super) struct Setup {
    location: String,
    cluster_id: ClusterId,
    /// The contents of [`SETTINGS`], now and afterwards.
    current: Vec<u8>,
    wanted: Vec<u8>,
    /// What is new in them, except credentials.
    summary: String,
    new_key: Option<PrivateKey>,
    was_started: bool,
    /// What an earlier archiver has left in the upload queue.
    queued: BTreeSet<PathBuf>,
}

pub(super) async fn plan_setup(host: &Host, options: ArchiverSetup) -> Outcome<Setup> {
    let recovery_keys = recovery_keys(&options.backup_recipient)?;
    begin(host).await?;
    let location = options.backup_to;
    host.require_known_location(STATE_DIRECTORY, &location)
        .await?;
    let request = ArchiveRequest {
        location: location.clone(),
        lines: Vec::new(),
        is_named_here: true,
        allows_unencrypted: options.allow_unencrypted,
    };
    let login = layout::login(&host.backup_variables()?);
    let member = Box::pin(layout::find(host, options.member, &login)).await?;
    let (cluster_id, origin) = (member.metadata.cluster_id, member.metadata.origin);
    if let Some(wal_dir) = host.backup_setting(WAL_VARIABLE)? {
        require_same_cluster(wal_dir.as_ref(), cluster_id)?;
    }

    for (name, path) in &member.variables {
        if READ_VARIABLES.contains(&&**name) {
            access::check_member_file(host, path.as_ref())?;
        }
    }
    let mut shown = member.variables;
    shown.extend(
        options
            .metrics
            .map(|it| (METRICS_VARIABLE.to_owned(), it.to_string())),
    );
    shown.extend((options.backup_window).map(|it| (WINDOW_VARIABLE.to_owned(), it)));
    let identity = host.backup_setting(IDENTITY_VARIABLE)?;
    if !recovery_keys.is_empty() {
        let keys = Vec::from_iter(recovery_keys.iter().cloned()).join(",");
        let identity = identity.unwrap_or_else(|| host.path(ARCHIVE_KEY).display().to_string());
        shown.push((IDENTITY_VARIABLE.to_owned(), identity));
        shown.push((RECIPIENTS_VARIABLE.to_owned(), keys));
    }
    let unused = layout::VARIABLES.into_iter();
    let unused = unused.filter(|name| shown.iter().all(|it| it.0 != *name));
    let changes = shown.iter().chain(&login);
    let changes = changes.map(|(name, value)| (&**name, Some(&**value)));
    let changes: Vec<_> = changes.chain(unused.map(|name| (name, None))).collect();
    let wanted = edit(&host.requested_settings(&request)?, &changes)?;

    let variables = config::variables(&wanted)?;
    let unusable = |error| backup::unusable(&location, error);
    let catalog = backup::catalog(&location, &variables, host.timeout()).await;
    let catalog = catalog.map_err(unusable)?;
    let new_key = check_keys(&request, &variables, &recovery_keys, &catalog, cluster_id)?;
    // After a restore, the same hosts have another cluster ID.
    let before = host.backup_variables()?;
    let is_same_member = shown
        .iter()
        .any(|it| layout::IDENTIFYING.contains(&&*it.0) && before.contains(it));
    let is_known = host.archives_to(&location)? && is_same_member;
    access::check_location(host, &location).await?;
    let other = foreign(&catalog, Some(cluster_id)).map(|it| it.id.cluster_id);
    if let Some(other) = other
        && !is_known
        && origin.is_none_or(|origin| origin.cluster_id != other)
    {
        let location = without_secrets(&location);
        return Err(format!(
            "{location} holds the archive of another cluster, {other}: use another location"
        )
        .into());
    }
    // Single members with the default settings have the same ID, and the original of a restored
    // copy may still be running.
    if let Some(newest) = catalog.timelines.last()
        && (member.is_alone || other.is_some())
        && !is_known
        && is_growing(host, &request, newest).await?
    {
        let location = without_secrets(&location);
        return Err(format!("another cluster archives to {location}: use another location").into());
    }
    let written = backup::test_write(&location, &variables, host.timeout());
    written.await.map_err(unusable)?;
    note_temporary_credentials(host, &variables);
    let lines = shown
        .iter()
        .map(|(name, value)| format!("\n  {name}={value}"));
    Ok(Setup {
        summary: lines.collect(),
        current: files::read(&host.path(SETTINGS))?.unwrap_or_default(),
        queued: queue(host)?,
        was_started: service::is_started(ARCHIVER).await?,
        location,
        cluster_id,
        wanted,
        new_key,
    })
}

fn require_root(host: &Host) -> Outcome {
    Ok(access(&host.path("/etc"), AccessFlags::W_OK).map_err(|_| "run this command as root")?)
}

/// Checks the caller's privileges and the units, and excludes other commands until this one ends.
async fn begin(host: &Host) -> Outcome {
    require_root(host)?;
    host.lock(&host.path("/etc/systemd/system"))?;
    let loaded = service::require(&[ARCHIVER, READER, VERIFICATION]).await;
    Ok(loaded.map_err(|error| format!("{error}. The package etcd-tools has it"))?)
}

/// Fails if the member that is archived so far still runs, in another cluster. A host has one
/// archiver, so that cluster's archive would end.
fn require_same_cluster(wal_dir: &Path, cluster_id: ClusterId) -> Outcome {
    // After a move or a restore, the directory is gone, abandoned or the new member's.
    if !wal_dir.try_exists()? || !wal::is_in_use(&RealDisk, wal_dir)? {
        return Ok(());
    }
    let archived = wal::metadata(&RealDisk, wal_dir)?.cluster_id;
    if archived == cluster_id {
        return Ok(());
    }
    Err(format!(
        "this host already archives another cluster, {archived}, whose member still runs with {}, and a host has only one \
         archiver. Archive cluster {cluster_id} on another host, or end the first archive with etcd archiver remove",
        wal_dir.display()
    )
    .into())
}

fn edit(file: &[u8], changes: &[(&str, Option<&str>)]) -> Outcome<Vec<u8>> {
    Ok(
        config::edit(file, changes)
            .map_err(|reason| format!("cannot edit {SETTINGS}: {reason}"))?,
    )
}

/// Fails unless the keys in these settings suit the archive. Returns the archive key to create.
fn check_keys(
    request: &ArchiveRequest,
    variables: &[(String, String)],
    recovery_keys: &BTreeSet<String>,
    catalog: &Catalog,
    cluster_id: ClusterId,
) -> Outcome<Option<PrivateKey>> {
    let setting = |name| {
        let last = variables.iter().rfind(|it| it.0 == name);
        last.map(|it| it.1.clone()).filter(|it| !it.is_empty())
    };
    let (identity, recipients) = (setting(IDENTITY_VARIABLE), setting(RECIPIENTS_VARIABLE));
    let is_missing = identity.as_ref().is_none_or(|it| !Path::new(it).exists());
    // A cluster that was restored after the loss of all hosts starts with a new key.
    let mut own = catalog
        .timelines
        .iter()
        .filter(|it| it.id.cluster_id == cluster_id);
    if is_missing && own.any(|it| !it.key_periods().is_empty()) {
        return Err(format!(
            "the archive at this location is encrypted: copy {} from a host that writes to it, and pass the same --backup-recipient. If no host has that file, use a new location",
            identity.as_deref().unwrap_or(ARCHIVE_KEY)
        )
        .into());
    }
    catalog.check_writer(identity.is_some())?;
    if is_missing && !recovery_keys.is_empty() {
        let keys = PublicKey::parse_list(&recipients.unwrap_or_default())?;
        return Ok(Some(PrivateKey::generate(&keys)));
    }
    if encryption(identity, recipients)?.is_none() {
        request.check_plaintext(catalog)?;
    }
    Ok(None)
}

/// The timelines in the upload queue.
fn queue(host: &Host) -> Outcome<BTreeSet<PathBuf>> {
    let entries = match fs::read_dir(host.path(STATE_DIRECTORY).join("queue")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?.collect::<Result<Vec<_>, _>>()?,
    };
    let paths = entries.iter().map(|entry| entry.path());
    Ok(paths.filter(|path| path.is_dir()).collect())
}

/// Replaces a file with one that only root can read.
fn write_secret(host: &Host, path: &Path, contents: &[u8]) -> Outcome {
    let mut directories = DirBuilder::new();
    let parent = etcd_base::disk::parent_of(path);
    directories.recursive(true).mode(0o755).create(parent)?;
    let access = FileAccess::of(&host.path("/etc"))?.with_mode(0o600);
    Ok(files::write(path, contents, access).map(drop)?)
}

fn write_settings<'a>(steps: &mut Steps<'a>, what: String, contents: &'a [u8]) {
    let host = steps.host;
    steps.change(what, async move {
        write_secret(host, &host.path(SETTINGS), contents)
    });
}

fn disable(steps: &mut Steps<'_>) {
    let disabling = async { systemctl(&["disable", ARCHIVER]).await.map(drop) };
    steps.change(format!("disable {ARCHIVER}"), disabling);
}

impl Plan for Setup {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        let (mut switch, mut rollback) = (Steps::new(host), Steps::new(host));
        let variables = config::variables(&self.wanted)?;
        let identity = variables.iter().rfind(|it| it.0 == IDENTITY_VARIABLE);
        if let (Some(key), Some((_, path))) = (&self.new_key, identity.cloned()) {
            // It stays after a failure, because the archive may already have files for it.
            steps.change(format!("create the archive key {path}"), async move {
                write_secret(
                    host,
                    path.as_ref(),
                    format!("{}\n", key.expose()).as_bytes(),
                )
            });
        }
        if self.current != self.wanted || !self.was_started {
            switch.stop(ARCHIVER);
            rollback.stop(ARCHIVER);
        }
        if self.current != self.wanted {
            let location = without_secrets(&self.location);
            let what = format!(
                "set the archive to {location} in {SETTINGS}, with{}",
                self.summary
            );
            switch.then(async { host.forget_earlier_location(STATE_DIRECTORY, &self.location) });
            write_settings(&mut switch, what, &self.wanted);
            write_settings(
                &mut rollback,
                format!("roll back {SETTINGS}"),
                &self.current,
            );
            // They would go to the next location, whatever its keys are.
            rollback.then(async {
                // Without it, the archiver asks the earlier location where to resume.
                files::remove(&host.path(STATE_DIRECTORY).join(LAST_SENT))?;
                let queued = queue(host)?;
                Ok(queued
                    .difference(&self.queued)
                    .try_for_each(fs::remove_dir_all)?)
            });
        }
        if !host.path(WANTS).is_symlink() {
            let enabling = systemctl(&["add-wants", "multi-user.target", ARCHIVER]);
            switch.change(format!("enable {ARCHIVER}"), async {
                enabling.await.map(drop)
            });
            disable(&mut rollback);
        }
        switch.start(ARCHIVER);
        switch.then(self.await_snapshot(host, variables));
        switch.change("verify the archive", async {
            match systemctl(&["start", VERIFICATION]).await {
                Ok(_) => Ok(()),
                Err(_) => Err(format!(
                    "{VERIFICATION} has failed. Its user must be able to enter the parents of an archive's directory{}",
                    service::journal(VERIFICATION).await
                )
                .into()),
            }
        });
        if self.was_started {
            rollback.start(ARCHIVER);
        }
        let mut interruptible = Steps::new(host);
        interruptible.guarded(switch, |switch| {
            Box::pin(async {
                let interrupted =
                    signals::ended_by_user().map_err(|it| it.message.unwrap_or_default())?;
                let switched = interrupted.run_until_cancelled(switch).await;
                switched.unwrap_or_else(|| Err("interrupted".into()))
            })
        });
        steps.attempt(
            interruptible,
            rollback,
            "The archiver's settings and state are as before this command",
        );
        steps.confirm(format!(
            "Cluster {} is archived to {}. systemctl status etcd-archiver shows how current the archive is.",
            self.cluster_id,
            without_secrets(&self.location)
        ));
        Ok(())
    }
}

impl Setup {
    /// Waits until the archiver has uploaded a file without any problem, and the cluster's newest
    /// timeline has a snapshot.
    async fn await_snapshot(&self, host: &Host, variables: Vec<(String, String)>) -> Outcome {
        let (mut wait, mut healthy_at) = (StartWait::begin(), Instant::now());
        loop {
            let started = host.check_start(ARCHIVER, &mut wait).await;
            let status = property(ARCHIVER, "StatusText").await?;
            if status.is_empty() || status.starts_with(ARCHIVED_STATUS) {
                healthy_at = Instant::now();
            } else if started.is_err() || healthy_at.elapsed() > host.timeout() {
                return Err(format!(
                    "{ARCHIVER} keeps failing: {status}\nThe service has its own user, which becomes the owner of a new or empty \
                     directory only"
                )
                .into());
            }
            started?;
            if status.starts_with(ARCHIVED_STATUS) {
                let catalog = backup::catalog(&self.location, &variables, host.timeout()).await?;
                let own = catalog.timelines.iter();
                let own = own.filter(|it| it.id.cluster_id == self.cluster_id);
                if own
                    .max_by_key(|it| it.ends())
                    .is_some_and(|it| !it.snapshots.is_empty())
                {
                    return Ok(());
                }
                tokio::time::sleep(wait.began.elapsed() / 10).await;
            }
        }
    }
}

pub(super) struct Removal {
    /// The contents of [`SETTINGS`] without the member, if they have it.
    settings: Option<Vec<u8>>,
}

pub(super) async fn plan_removal(host: &Host) -> Outcome<Removal> {
    begin(host).await?;
    let current = files::read(&host.path(SETTINGS))?.unwrap_or_default();
    let names = layout::VARIABLES.into_iter().chain([METRICS_VARIABLE]);
    let changes: Vec<_> = names.map(|name| (name, None)).collect();
    // Without it, the connection is that of etcd-backup.service.
    let is_set_up = host.backup_setting(layout::VARIABLES[0])?.is_some();
    let settings = is_set_up.then(|| edit(&current, &changes)).transpose()?;
    Ok(Removal { settings })
}

impl Plan for Removal {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        if host.path(WANTS).is_symlink() {
            disable(steps);
        }
        steps.stop(ARCHIVER);
        steps.stop(VERIFICATION);
        if let Some(settings) = &self.settings {
            write_settings(
                steps,
                format!("remove the member from {SETTINGS}"),
                settings,
            );
            steps.note(
                "the archive remains, and so do its location and keys in /etc/etcd, which a restore needs. Files that the store has \
                 not received yet are in /var/lib/private/etcd-archiver",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_running_member_of_another_cluster_prevents_a_setup() {
        let directory = tempfile::tempdir().unwrap();
        let wal_dir = directory.path().join("wal");
        require_same_cluster(&wal_dir, ClusterId(2)).unwrap();
        let metadata = wal::Metadata {
            cluster_id: ClusterId(1),
            ..wal::Metadata::default()
        };
        let options = wal::Options::default();
        let running = wal::Wal::create(Arc::new(RealDisk), &wal_dir, metadata, options).unwrap();
        require_same_cluster(&wal_dir, ClusterId(1)).unwrap();
        let error = require_same_cluster(&wal_dir, ClusterId(2)).unwrap_err();
        assert!(error.to_string().contains("already archives"), "{error}");
        drop(running);
        require_same_cluster(&wal_dir, ClusterId(2)).unwrap();
    }
}
