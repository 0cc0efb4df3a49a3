//! Converts the data for the older upstream etcd on shutdown, while a downgrade is enabled.
//!
//! Upstream etcd needs no conversion step in a downgrade, so operators expect to simply start the
//! older binary. The last checkpoint decides: it has the older cluster version before the member
//! logs that it is ready to downgrade.

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use semver::Version;

use etcd_base::disk::{self, RealDisk};
use etcd_config::Config;
use etcd_core::membership::{Downgrade, Membership};
use etcd_datadir::migration::{self, ExportError};
use etcd_platform::diagnostic::shell_command;
use etcd_platform::systemd::Notifier;
use etcd_storage::{bbolt, store};

/// The timeout extension requested from the service manager during the conversion.
const EXTENSION: Duration = Duration::from_secs(30);
/// Interval between timeout extensions during the conversion.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// A checkpoint may overtake a read of the database.
const READ_ATTEMPTS: usize = 3;

/// Why the data has not been converted. This server can still use it.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConversionError {
    /// The older etcd would start on the corrupt data.
    #[error(
        "a downgrade is enabled, but the data was not converted because it needs a repair; \
         before you start the older etcd, start this member and stop it once it is ready"
    )]
    NeedsRepair,
    #[error(
        "a downgrade is enabled, but the data was not converted: {0}; correct that, then run etcdutl migrate"
    )]
    Read(#[source] ExportError),
    #[error(
        "the data was not converted for etcd {version}: {source}; correct that, then run {command}"
    )]
    Write {
        version: String,
        source: ExportError,
        command: String,
    },
}

/// The version for which a member that stops now has to convert its data.
fn target(members: &Membership) -> Option<Version> {
    let downgrade = members.downgrade();
    // Until the cluster has the older version, etcd of that version does not start.
    let is_ready = downgrade.enabled && members.version() == Some(&downgrade.target_version);
    Version::parse(&downgrade.target_version)
        .ok()
        .filter(|target| is_ready && (migration::OLDEST..=migration::NEWEST).contains(target))
}

/// Whether the stored data has a downgrade enabled, in either format. The database may be in use.
pub(super) fn is_enabled(member_dir: &Path) -> bool {
    // In this order, because a migration may be in progress.
    if is_converted(member_dir) {
        return true;
    }
    let mut attempts = std::iter::repeat_with(|| stored_members(member_dir)).take(READ_ATTEMPTS);
    // No etcd could start on a database that is unreadable.
    let members = attempts.find_map(Result::ok).flatten();
    members.is_some_and(|members| members.downgrade().enabled)
}

/// The membership in the last checkpoint; `None` if this server has no database there.
fn stored_members(member_dir: &Path) -> Result<Option<Membership>, ExportError> {
    let exists = store::Store::try_exists(&RealDisk, member_dir)?;
    let read = || migration::stored_membership(&store::peek(&RealDisk, member_dir)?);
    exists.then(read).transpose()
}

/// Whether the data is in etcd's format, with a downgrade enabled. Errors are left to the startup,
/// which reads the same file.
fn is_converted(member_dir: &Path) -> bool {
    let read = || {
        let file = bbolt::File::open(&RealDisk, &store::database_path(member_dir)).ok()?;
        let bucket = file.find_bucket("cluster").ok()??;
        let mut rows = file.rows_from(&bucket, b"downgrade");
        let (_, value) = rows.next().ok()?.filter(|(key, _)| *key == b"downgrade")?;
        serde_json::from_slice::<Downgrade>(value).ok()
    };
    // In our own database, bbolt would search for a meta page with 16 reads, which on a slow disk
    // outlast the start timeout.
    !store::Store::exists(&RealDisk, member_dir)
        && read().is_some_and(|downgrade| downgrade.enabled)
}

/// Converts the data of a member that is stopping, if it is ready for that. `release` returns when
/// no thread uses the data.
pub(super) fn convert(config: &Config, release: impl FnOnce()) -> Result<(), ConversionError> {
    let notifier = Notifier::default();
    notifier.extend_timeout(EXTENSION);
    let (end, ended) = channel::<()>();
    thread::scope(|scope| {
        let _end = end;
        scope.spawn(|| extend_timeout(&notifier, ended));
        release();
        let members = stored_members(&config.member.member_dir()).map_err(ConversionError::Read)?;
        let target = members.as_ref().and_then(target);
        target.map_or(Ok(()), |target| write(config, &target, &notifier))
    })
}

fn write(config: &Config, target: &Version, notifier: &Notifier) -> Result<(), ConversionError> {
    let text = format!("{}.{}", target.major, target.minor);
    notifier.stopping(&format!("converting the data for etcd {text}"));
    let member = &config.member;
    let written = migration::write(&member.member_dir(), &member.wal_dir(), target);
    let written = written.map_err(|error| {
        let data_dir = member.data_dir.to_string_lossy();
        let wal_dir = member
            .dedicated_wal_dir
            .as_deref()
            .map(Path::to_string_lossy);
        let to = format!("--to={text}");
        let mut words = vec!["etcdutl", "migrate", "--data-dir", &data_dir, &to];
        words.extend(wal_dir.iter().flat_map(|path| ["--wal-dir", path]));
        let fix = shell_command(&words);
        tracing::warn!(version = text, %error, fix, "failed to convert the data for the downgrade");
        ConversionError::Write {
            version: text.clone(),
            source: error,
            command: fix,
        }
    })?;
    if let Some(quota_bytes) = config.storage.quota_bytes
        && written.upstream_bytes >= quota_bytes
    {
        tracing::warn!(
            "upstream-db-size-bytes" = written.upstream_bytes,
            fix = "raise --quota-backend-bytes well above this size before you start upstream etcd",
            "upstream etcd can need more space for this data than the quota allows"
        );
    }
    tracing::info!(
        version = text,
        "former-file" = %written.former_file.display(),
        "converted the data for the downgrade; the target version of etcd can now be started"
    );
    Ok(())
}

/// Extends the service manager's timeout as long as the disk is in use.
fn extend_timeout(notifier: &Notifier, ended: Receiver<()>) {
    let mut seen = disk::operations();
    while ended.recv_timeout(EXTENSION_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let now = disk::operations();
        if now != seen {
            notifier.extend_timeout(EXTENSION);
        }
        seen = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_converted_for_the_downgraded_cluster_version() {
        let target = |version: &str, enabled, to: &str| {
            let mut members = Membership::default();
            members.set_version(version.to_owned());
            members.set_downgrade(Downgrade {
                enabled,
                target_version: to.to_owned(),
            });
            super::target(&members).map(|version| version.to_string())
        };
        assert_eq!(target("3.6.0", true, "3.6.0").as_deref(), Some("3.6.0"));
        assert_eq!(target("3.7.0", true, "3.6.0"), None);
        assert_eq!(target("3.6.0", false, ""), None);
        assert_eq!(target("3.4.0", true, "3.4.0"), None);
    }

    #[test]
    fn a_failed_conversion_is_an_error_that_names_both_directories() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().display();
        let config = crate::startup::bootstrap::tests::config(&[
            format!("--data-dir={path}/data"),
            format!("--wal-dir={path}/wal"),
        ]);
        let written = write(&config, &Version::new(3, 6, 0), &Notifier::default());
        let text = written.unwrap_err().to_string();
        let fix = format!("--data-dir {path}/data --to=3.6 --wal-dir {path}/wal");
        assert!(text.ends_with(&fix), "{text}");
    }
}
