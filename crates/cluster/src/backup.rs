//! The settings and the units of the archiver.

use super::host::{Host, Outcome};
use etcd_base::secrets::without_secrets;
use etcd_config as config;
use etcd_pki::files;

const SETTINGS: &str = "/etc/etcd/backup.conf";
pub(super) const ARCHIVER: &str = "etcd-backup.service";
pub(super) const TIMER: &str = "etcd-backup.timer";
const LOCATION: &str = "ETCD_BACKUP_TO";
/// The variables of each kind of object store.
const CREDENTIALS: [(&str, &str); 3] =
    [("s3://", "AWS_"), ("gs://", "GOOGLE_"), ("az://", "AZURE_")];
/// Variables whose values expire.
const TEMPORARY: [&str; 7] = [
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

impl Host {
    /// The archiver's variables, including its credentials.
    pub(super) fn backup_variables(&self) -> Outcome<Vec<(String, String)>> {
        let file = files::read(&self.path(SETTINGS))?.unwrap_or_default();
        Ok(config::variables(&file).map_err(|reason| format!("read {SETTINGS}: {reason}"))?)
    }

    pub(super) fn backup_location(&self) -> Outcome<Option<String>> {
        let last = self
            .backup_variables()?
            .into_iter()
            .rfind(|(name, _)| name == LOCATION);
        Ok(last.map(|(_, value)| value).filter(|it| !it.is_empty()))
    }

    /// The settings file for archiving to a location, with the store's credentials from this process's environment.
    pub(super) fn plan_backup(&self, location: &str) -> Outcome<Vec<u8>> {
        let prefix = CREDENTIALS
            .iter()
            .find(|(scheme, _)| location.starts_with(scheme));
        let is_writable = WRITABLE
            .iter()
            .any(|it| format!("{location}/").starts_with(it));
        if prefix.is_none() && !is_writable && self.backup_location()?.as_deref() != Some(location)
        {
            let directories = WRITABLE.join(", ");
            return Err(format!("--backup-to must be an s3://, gs:// or az:// URL, or a directory in one of {directories}").into());
        }
        let environment = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let credentials: Vec<_> = environment
            .filter(|(name, _)| prefix.is_some_and(|(_, it)| name.starts_with(it)))
            .collect();
        let mut changes = vec![(LOCATION, Some(location))];
        changes.extend(
            credentials
                .iter()
                .map(|(name, value)| (&**name, Some(&**value))),
        );
        let file = files::read(&self.path(SETTINGS))?.unwrap_or_default();
        Ok(config::edit(&file, &changes)
            .map_err(|reason| format!("cannot edit {SETTINGS}: {reason}"))?)
    }

    /// Returns once the archive has a snapshot.
    pub(super) async fn archive_to(&self, location: &str) -> Outcome {
        let contents = self.plan_backup(location)?;
        let variables = config::variables(&contents)?;
        if let Some((name, _)) = variables
            .iter()
            .find(|(name, value)| TEMPORARY.contains(&&**name) && !value.is_empty())
        {
            self.report.note(format!(
                "{name} is a temporary credential, and archiving stops when it expires: put permanent credentials into {SETTINGS}"
            ));
        }
        if files::read(&self.path(SETTINGS))?.as_ref() != Some(&contents) {
            self.stop(ARCHIVER).await?;
            let what = format!(
                "set the archive to {} in {SETTINGS}",
                without_secrets(location)
            );
            self.step(what, async {
                self.replace_file(SETTINGS, &contents, 0o600)
            })
            .await?;
        }
        self.set_enabled(TIMER, true).await?;
        self.start(TIMER).await?;
        self.start(ARCHIVER).await?;
        self.wait_for(ARCHIVER).await
    }
}
