//! The settings and the units of the archiver.

pub(crate) mod archive_key;
pub(crate) mod archiving;
mod encryption_policy;
pub(crate) mod revisions;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Component, Path};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::statvfs::{FsFlags, statvfs};

use super::host::{Host, Outcome};
use super::plan::Steps;
use crate::host::service::MEMBER;
use crate::host::settings::Changes;
use etcd_archive::Catalog;
use etcd_archive::storage::{self, LocationError, Storage, StorageError};
use etcd_base::secrets::without_secrets;
use etcd_config as config;
use etcd_pki::{Variables, files, names, random_hex};
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE, encryption};
use etcd_tools::backup::{LOCATION_VARIABLE, UNENCRYPTED_VARIABLE, known_archive};

pub(super) const SETTINGS: &str = "/etc/etcd/backup.conf";
pub(super) const ARCHIVER: &str = "etcd-backup.service";
pub(super) const TIMER: &str = "etcd-backup.timer";
/// The URL scheme of each kind of object store, and the prefix of its environment variables.
const CREDENTIALS: [(&str, &str); 3] =
    [("s3://", "AWS_"), ("gs://", "GOOGLE_"), ("az://", "AZURE_")];
/// Variables whose values expire.
pub(super) const TEMPORARY: [&str; 7] = [
    "AWS_SESSION_TOKEN",
    "AWS_TOKEN",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "GOOGLE_BEARER_TOKEN",
    "AZURE_STORAGE_TOKEN",
    "AZURE_STORAGE_SAS_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
];
/// `ReadWritePaths=` of the unit.
const WRITABLE: [&str; 4] = ["/srv/", "/mnt/", "/media/", "/backup/"];
/// Timeout for a listing that a command can do without.
pub(super) const LISTING_TIMEOUT: Duration = Duration::from_secs(20);

/// Why an archive cannot be listed or written to.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiveAccessError {
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error(transparent)]
    Request(StorageError),
    /// The time ran out while a request was being repeated. Has the store's first complaint.
    #[error("{0}")]
    Retried(String),
    #[error("no response within {} s", .0.as_secs())]
    NoResponse(Duration),
    #[error("its file system is read-only")]
    ReadOnly,
}

/// What a set-up asks for.
pub(crate) struct ArchiveRequest {
    pub(crate) location: String,
    /// Further variables, which override those of the environment.
    pub(crate) lines: Changes,
    /// Whether the operator has named the location to this process, whose environment then has the
    /// store's variables.
    pub(crate) is_named_here: bool,
    pub(crate) allows_unencrypted: bool,
}

impl ArchiveRequest {
    /// For an archiver that does not encrypt.
    pub(crate) fn check_plaintext(&self, catalog: &Catalog) -> Outcome {
        if self.allows_unencrypted || !storage::is_bucket(&self.location) {
            return Ok(());
        }
        Ok(catalog.check_plaintext_continues().map_err(|cause| {
            format!("{cause}: encrypt it with --backup-recipient, or pass --allow-unencrypted. For etcd cluster set, these are {RECIPIENTS_VARIABLE}=KEY and {UNENCRYPTED_VARIABLE}=true")
        })?)
    }
}

/// How the variables of a location's object store begin, if it is in one.
pub(super) fn store_prefix(location: &str) -> Option<&'static str> {
    let mut stores = CREDENTIALS.into_iter();
    stores.find_map(|(scheme, prefix)| location.starts_with(scheme).then_some(prefix))
}

/// This process's variables for a kind of object store. `None`: the location is not in one.
pub(super) fn store_variables(location: &str) -> Option<Vec<(String, String)>> {
    let prefix = store_prefix(location)?;
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    Some(
        environment
            .filter(|(name, _)| name.starts_with(prefix))
            .collect(),
    )
}

/// `None`: the location cannot be listed.
pub(super) async fn list(location: &str, variables: &[(String, String)]) -> Option<Catalog> {
    catalog(location, variables, LISTING_TIMEOUT).await.ok()
}

/// Lists an archive. A missing directory counts as empty, because the archiver creates a new one.
pub(super) async fn catalog(
    location: &str,
    variables: &[(String, String)],
    timeout: Duration,
) -> Result<Catalog, ArchiveAccessError> {
    let list = async |storage: &dyn Storage| match storage.list().await {
        Err(StorageError::Missing(_)) if store_variables(location).is_none() => Ok(Vec::new()),
        files => files,
    };
    request(location, variables, timeout, list)
        .await
        .map(Catalog::new)
}

/// Tests an object store by writing an object that readers ignore. A directory is only checked for
/// a read-only file system, because its other faults show only in the archiver's sandbox.
pub(super) async fn test_write(
    location: &str,
    variables: &[(String, String)],
    timeout: Duration,
) -> Result<(), ArchiveAccessError> {
    if store_variables(location).is_none() {
        let existing = Path::new(location).ancestors().find(|path| path.exists());
        let disk = existing.and_then(|path| statvfs(path).ok());
        if disk.is_some_and(|disk| disk.flags().contains(FsFlags::ST_RDONLY)) {
            return Err(ArchiveAccessError::ReadOnly);
        }
        return Ok(());
    }
    let name = format!("test/.{}", random_hex());
    request(location, variables, timeout, async |storage| {
        storage
            .put(&name, "etcd cluster has tested this location.\n".into())
            .await?;
        // An archive may forbid deletions.
        let _ = storage.delete(std::slice::from_ref(&name)).await;
        Ok(())
    })
    .await
}

/// The message for an error of [`catalog`] or [`test_write`].
pub(super) fn unusable(location: &str, error: ArchiveAccessError) -> String {
    let location = without_secrets(location);
    format!(
        "cannot archive to {location}: {error}. Check the location, and the credentials in the environment or in {SETTINGS}"
    )
}

async fn request<T>(
    location: &str,
    variables: &[(String, String)],
    timeout: Duration,
    send: impl AsyncFnOnce(&dyn Storage) -> Result<T, StorageError>,
) -> Result<T, ArchiveAccessError> {
    let cause = Arc::new(OnceLock::new());
    let retried = cause.clone();
    let notice = Arc::new(move |cause: &str| drop(retried.set(cause.to_owned())));
    // The archiver has only `variables`, so the caller's own credentials must not stand in for
    // them.
    let is_of_store = |name: &OsString| {
        store_prefix(location).is_some_and(|it| name.to_string_lossy().starts_with(it))
    };
    let environment = std::env::vars_os().filter(|(name, _)| !is_of_store(name));
    let variables = variables
        .iter()
        .map(|(name, value)| (name.into(), value.into()));
    let storage = storage::open_with(
        location,
        variables.chain(environment).collect(),
        None,
        notice,
    )?;
    match tokio::time::timeout(timeout, send(&*storage)).await {
        Ok(result) => result.map_err(ArchiveAccessError::Request),
        Err(_) => Err(match cause.get() {
            Some(cause) => ArchiveAccessError::Retried(cause.clone()),
            None => ArchiveAccessError::NoResponse(timeout),
        }),
    }
}

impl Host {
    /// The archiver's variables, including its credentials.
    pub(super) fn backup_variables(&self) -> Outcome<Vec<(String, String)>> {
        let file = files::read(&self.path(SETTINGS))?.unwrap_or_default();
        Ok(config::variables(&file).map_err(|reason| format!("read {SETTINGS}: {reason}"))?)
    }

    pub(super) fn backup_setting(&self, wanted: &str) -> Outcome<Option<String>> {
        let last = self
            .backup_variables()?
            .into_iter()
            .rfind(|(name, _)| name == wanted);
        Ok(last.map(|(_, value)| value).filter(|it| !it.is_empty()))
    }

    pub(super) fn backup_location(&self) -> Outcome<Option<String>> {
        self.backup_setting(LOCATION_VARIABLE)
    }

    pub(super) fn cluster_key_path(&self) -> String {
        self.store.path(names::ARCHIVE_KEY).display().to_string()
    }

    pub(super) fn has_archive_key(&self) -> Outcome<bool> {
        let state = self.store.load()?;
        Ok(state.is_some_and(|it| it.registry.active_archive_key().is_some()))
    }

    /// Whether this host's backups are encrypted with the key that the hosts share.
    pub(super) fn uses_cluster_key(&self) -> Outcome<bool> {
        Ok(self.backup_setting(IDENTITY_VARIABLE)? == Some(self.cluster_key_path()))
    }

    /// Fails unless the keys that a request would leave the archiver with suit its location.
    pub(super) async fn check_encryption(
        &self,
        request: &ArchiveRequest,
        catalog: &Catalog,
    ) -> Outcome {
        let variables =
            Variables::from_iter(config::variables(&self.requested_settings(request)?)?);
        let [identity, recipients] = [IDENTITY_VARIABLE, RECIPIENTS_VARIABLE]
            .map(|name| variables.get(name).filter(|it| !it.is_empty()).cloned());
        let remedy = |error| {
            format!(
                "{SETTINGS}: {error}. Correct it, or remove the keys there and pass --backup-recipient"
            )
        };
        // The cluster's key may not have been created yet.
        let is_encrypting = recipients.is_none() && identity == Some(self.cluster_key_path())
            || encryption(identity, recipients).map_err(remedy)?.is_some();
        if !is_encrypting {
            self.check_unencrypted_allowed().await?;
            request.check_plaintext(catalog)?;
        }
        Ok(catalog.check_writer(is_encrypting)?)
    }

    /// Fails if the present archive of a service has vanished, or another one is not mounted.
    /// Provisioning repeats a set-up unattended, which must not start an archive in a mount point.
    pub(super) async fn require_known_location(&self, state: &str, location: &str) -> Outcome {
        let known = known_archive(&self.path(state), location);
        if let Some(known) = known {
            let is_present = known.is_known() && self.archives_to(location)?;
            // A share may never respond.
            let checking = tokio::task::spawn_blocking(move || -> Outcome {
                let checked = match (known.is_known(), is_present) {
                    (false, _) => return Ok(known.check_first_use()?),
                    (true, false) => known.check_mount(),
                    (true, true) => known.check_archive(),
                };
                // With root_squash, only the archiver can tell. A listing shows other errors.
                Ok(checked.unwrap_or(Ok(()))?)
            });
            let Ok(checked) = tokio::time::timeout(self.timeout(), checking).await else {
                return Err(
                    unusable(location, ArchiveAccessError::NoResponse(self.timeout())).into(),
                );
            };
            checked??;
        }
        Ok(())
    }

    /// Lets the service create a location that it has used before the present one.
    pub(super) fn forget_earlier_location(&self, state: &str, location: &str) -> Outcome {
        match known_archive(&self.path(state), location) {
            Some(known) if !self.archives_to(location)? => Ok(known.forget()?),
            _ => Ok(()),
        }
    }

    pub(super) fn archives_to(&self, location: &str) -> Outcome<bool> {
        let current = self.backup_location()?;
        Ok(current.is_some_and(|it| Path::new(&it) == Path::new(location)))
    }

    /// The settings file with all that a set-up asks for.
    pub(super) fn requested_settings(&self, request: &ArchiveRequest) -> Outcome<Vec<u8>> {
        let lines = request.lines.iter();
        let mut changes = Vec::from_iter(
            lines.map(|(name, it)| (*name, Some(&**it).filter(|it| !it.is_empty()))),
        );
        if request.allows_unencrypted {
            changes.push((UNENCRYPTED_VARIABLE, Some("true")));
        } else if !self.archives_to(&request.location)? {
            changes.push((UNENCRYPTED_VARIABLE, None));
        }
        self.backup_settings(request, &changes)
    }

    /// Whether the archiver's unit may write to a directory.
    pub(super) fn is_archive_directory(&self, path: &Path) -> bool {
        let is_below = |parent: &&str| {
            path.starts_with(parent)
                || path.starts_with(self.path(parent))
                || path.starts_with(storage::resolved(&self.path(parent)))
        };
        WRITABLE.iter().any(is_below) && !path.components().any(|it| it == Component::ParentDir)
    }

    /// `lines` take precedence over the environment.
    fn backup_settings(
        &self,
        request: &ArchiveRequest,
        lines: &[(&str, Option<&str>)],
    ) -> Outcome<Vec<u8>> {
        let location = &*request.location;
        let credentials = store_variables(location).filter(|_| request.is_named_here);
        if store_prefix(location).is_none()
            && !self.is_archive_directory(Path::new(location))
            && self.backup_location()?.as_deref() != Some(location)
        {
            let directories = WRITABLE.join(", ");
            return Err(format!("--backup-to must be an s3://, gs:// or az:// URL, or a directory in one of {directories}").into());
        }
        let mut changes = vec![(LOCATION_VARIABLE, Some(location))];
        let key_path = self.cluster_key_path();
        let committed = self.store.load()?.map(|it| it.settings.committed());
        let is_off =
            committed.is_some_and(|it| it.get(IDENTITY_VARIABLE).is_some_and(String::is_empty));
        if self.has_archive_key()? && !is_off && self.backup_setting(IDENTITY_VARIABLE)?.is_none() {
            changes.push((IDENTITY_VARIABLE, Some(&key_path)));
        }
        changes.extend(
            credentials
                .iter()
                .flatten()
                .map(|(name, value)| (&**name, Some(&**value))),
        );
        // Each variable is edited once, and the last value wins.
        let changes = BTreeMap::from_iter(changes.into_iter().chain(lines.iter().copied()));
        let file = files::read(&self.path(SETTINGS))?.unwrap_or_default();
        Ok(config::edit(&file, &Vec::from_iter(changes))
            .map_err(|reason| format!("cannot edit {SETTINGS}: {reason}"))?)
    }
}

impl Steps<'_> {
    /// Starts the units that a journal entry lists as stopped.
    pub(super) fn resume(&mut self, units: &[String]) {
        let is_listed = |unit: &&str| units.iter().any(|name| name == unit);
        if is_listed(&MEMBER) {
            self.resume_member();
        }
        [TIMER, ARCHIVER]
            .into_iter()
            .filter(is_listed)
            .for_each(|unit| self.start(unit));
    }

    /// Removes the cluster's values and its archive key from the backup settings, before the host
    /// gives up its copy of them.
    pub(super) fn forget_cluster_backups(&mut self, of_cluster: &[&'static str]) -> Outcome {
        let host = self.host;
        let key = host.uses_cluster_key()?.then_some(IDENTITY_VARIABLE);
        let names = of_cluster.iter().copied().chain(key);
        let file = files::read(&host.path(SETTINGS))?.unwrap_or_default();
        let contents = config::edit(&file, &Vec::from_iter(names.map(|name| (name, None))))?;
        // The edit has kept the store's credentials as comments.
        let is_credential = |line: &[u8]| {
            let mut names = of_cluster.iter().filter(|name| !name.starts_with("ETCD_"));
            names.any(|name| line.starts_with(format!("#{name}=").as_bytes()))
        };
        let lines = contents.split_inclusive(|byte| *byte == b'\n');
        let contents = Vec::from_iter(lines.filter(|line| !is_credential(line)).flatten().copied());
        if contents != file {
            let what = format!("remove the cluster's settings from {SETTINGS}");
            self.change(what, async move {
                host.replace_file(SETTINGS, &contents, 0o600)
            });
        }
        Ok(())
    }
}
