//! Converts the data for the older upstream etcd on shutdown, while a downgrade is enabled.
//!
//! Upstream etcd needs no conversion step in a downgrade, so operators expect to simply start the older binary. A marker file
//! tells the next startup that a downgrade is enabled, so that only then a stop has to wait for the database to open.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use semver::Version;

use super::exit::Stop;
use etcd_base::disk::{self, RealDisk};
use etcd_config::Config;
use etcd_core::membership::{Downgrade, Membership};
use etcd_datadir::migration;
use etcd_member::node::NodeHandle;
use etcd_platform::systemd::Notifier;
use etcd_storage::{bbolt, store};

/// The timeout extension requested from the service manager during the conversion.
const EXTENSION: Duration = Duration::from_secs(30);
/// Interval between timeout extensions during the conversion.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// An empty file in the member directory. It is only a hint: the membership decides whether the data is converted.
const MARKER: &str = "downgrade-enabled";
/// Interval for updating the marker.
const MARKER_INTERVAL: Duration = Duration::from_secs(1);
/// The interval after a failed update, which is longer because each failure is logged.
const MARKER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The version for which a member that stops now has to convert its data.
pub(super) fn target(members: &Membership) -> Option<Version> {
    let downgrade = members.downgrade();
    // Until the cluster has the older version, etcd of that version does not start.
    let is_ready = downgrade.enabled && members.version() == Some(&downgrade.target_version);
    Version::parse(&downgrade.target_version)
        .ok()
        .filter(|target| is_ready && (migration::OLDEST..=migration::NEWEST).contains(target))
}

/// Writes the marker again if the data is converted, and returns whether a downgrade was enabled when the member last ran.
/// Does not open the member's own database.
pub(super) fn restore_marker(member_dir: &Path) -> bool {
    // Opening migrates converted data, so a crash would lose the evidence.
    if is_converted(member_dir) {
        mark(member_dir, true);
        return true;
    }
    member_dir.join(MARKER).exists()
}

/// The result of a stop before the database is open, which converts nothing.
pub(super) fn stop_unconverted(member_dir: &Path) -> Result<Option<Version>, Stop> {
    if member_dir.join(MARKER).exists() && !is_converted(member_dir) {
        return Err(Stop::Ended(
            "a downgrade is enabled, but the data was not converted because its database was not open yet; \
             before you start the older etcd, start this member and stop it once it is ready"
                .to_owned(),
        ));
    }
    Ok(None)
}

/// Updates the marker now, and then whenever a downgrade is enabled or ends.
pub(super) fn track(node: &NodeHandle, member_dir: PathBuf, was_enabled: bool, replay_end: u64) {
    let node = node.clone();
    let is_enabled = move || {
        // During the replay, the membership may predate the downgrade.
        (was_enabled && node.status().applied_index < replay_end)
            || node.view().membership.downgrade().enabled
    };
    let mut marked = mark(&member_dir, is_enabled());
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(marked.map_or(MARKER_RETRY_INTERVAL, |_| MARKER_INTERVAL)).await;
            let wanted = is_enabled();
            if marked != Some(wanted) {
                let member_dir = member_dir.clone();
                let update = tokio::task::spawn_blocking(move || mark(&member_dir, wanted));
                marked = update.await.unwrap_or(None);
            }
        }
    });
}

/// Returns the new state of the marker, or none if the update failed.
fn mark(member_dir: &Path, is_enabled: bool) -> Option<bool> {
    let path = member_dir.join(MARKER);
    if path.exists() == is_enabled {
        return Some(is_enabled);
    }
    let updated = if is_enabled {
        disk::replace_file(&RealDisk, &path, &[])
    } else {
        fs::remove_file(&path)
    };
    if let Err(error) = updated {
        tracing::warn!(path = %path.display(), %error, "failed to update the downgrade marker");
        return None;
    }
    Some(is_enabled)
}

/// Whether the data is in etcd's format, with a downgrade enabled. Errors are left to the startup, which reads the same file.
fn is_converted(member_dir: &Path) -> bool {
    let read = || {
        let file = bbolt::File::open(&RealDisk, &store::database_path(member_dir)).ok()?;
        let bucket = file.find_bucket("cluster").ok()??;
        let mut rows = file.rows_from(&bucket, b"downgrade");
        let (_, value) = rows.next().ok()?.filter(|(key, _)| *key == b"downgrade")?;
        serde_json::from_slice::<Downgrade>(value).ok()
    };
    // In our own database, bbolt would search for a meta page with 16 reads, which on a slow disk outlast the start timeout.
    !store::Store::exists(&RealDisk, member_dir)
        && read().is_some_and(|downgrade| downgrade.enabled)
}

/// Converts the data of the member, which has stopped. If that fails, this server can still use the data.
pub(super) fn write(config: &Config, target: &Version) -> Result<(), Stop> {
    let text = format!("{}.{}", target.major, target.minor);
    let notifier = Notifier::default();
    notifier.stopping(&format!("converting the data for etcd {text}"));
    let (end, ended) = channel::<()>();
    let written = thread::scope(|scope| {
        scope.spawn({
            let notifier = &notifier;
            move || extend_timeout(notifier, ended)
        });
        let member = &config.member;
        let written = migration::write(&member.member_dir(), &member.wal_dir(), target);
        drop(end);
        written
    });
    let written = written.map_err(|error| {
        let member = &config.member;
        let mut fix = format!(
            "etcdutl migrate --data-dir {} --to={text}",
            member.data_dir.display()
        );
        if let Some(wal_dir) = &member.dedicated_wal_dir {
            fix = format!("{fix} --wal-dir {}", wal_dir.display());
        }
        tracing::warn!(version = text, %error, fix, "failed to convert the data for the downgrade");
        Stop::Ended(format!(
            "the data was not converted for etcd {text}: {error}; correct that, then run {fix}"
        ))
    })?;
    mark(&config.member.member_dir(), false);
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
        let config = crate::server::bootstrap::tests::config(&[
            format!("--data-dir={path}/data"),
            format!("--wal-dir={path}/wal"),
        ]);
        let Err(Stop::Ended(text)) = write(&config, &Version::new(3, 6, 0)) else {
            panic!("there is no data to convert");
        };
        let fix = format!("--data-dir {path}/data --to=3.6 --wal-dir {path}/wal");
        assert!(text.ends_with(&fix), "{text}");
    }
}
