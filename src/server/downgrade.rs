//! Converts the data for the older upstream etcd on shutdown, while a downgrade is enabled.
//!
//! Upstream etcd needs no conversion step in a downgrade, so operators expect to simply start the older binary.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use semver::Version;

use etcd_base::disk;
use etcd_config::Config;
use etcd_core::membership::Membership;
use etcd_datadir::migration;
use etcd_platform::metrics;
use etcd_platform::systemd::Notifier;

/// The timeout extension requested from the service manager during the conversion.
const EXTENSION: Duration = Duration::from_secs(30);
/// Interval between timeout extensions during the conversion.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);

/// The version for which a member that stops now has to convert its data.
pub(super) fn target(members: &Membership) -> Option<Version> {
    let downgrade = members.downgrade();
    // Until the cluster has the older version, etcd of that version does not start.
    let is_ready = downgrade.enabled && members.version() == Some(&downgrade.target_version);
    Version::parse(&downgrade.target_version)
        .ok()
        .filter(|target| is_ready && (migration::OLDEST..=migration::NEWEST).contains(target))
}

/// Converts the data of the member, which has stopped. If that fails, this server can still use the data.
pub(super) fn write(config: &Config, target: &Version) {
    // As long as anything holds the member, its database is locked.
    metrics::global().end_gathering();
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
    if let (Ok(written), Some(quota_bytes)) = (&written, config.storage.quota_bytes)
        && written.upstream_bytes >= quota_bytes
    {
        tracing::warn!(
            "upstream-db-size-bytes" = written.upstream_bytes,
            fix = "raise --quota-backend-bytes well above this size before you start upstream etcd",
            "upstream etcd can need more space for this data than the quota allows"
        );
    }
    match written {
        Ok(written) => tracing::info!(
            version = text,
            "former-file" = %written.former_file.display(),
            "converted the data for the downgrade; the target version of etcd can now be started"
        ),
        Err(error) => tracing::warn!(
            version = text,
            %error,
            fix = format!(
                "etcdutl migrate --data-dir {} --to={text}",
                config.member.data_dir.display()
            ),
            "failed to convert the data for the downgrade"
        ),
    }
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
    use etcd_core::membership::Downgrade;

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
}
