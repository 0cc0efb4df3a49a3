//! The oldest release to which a package returns, and beside whose members it starts one.

use etcd_config::Config;
use etcd_doctor::prometheus::Metrics;
use futures_util::future::join_all;

use crate::data;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;

/// In the version of a package, this separates etcd's version from this server's release.
pub(super) const SEPARATOR: &str = "+rs";
/// The package scripts have the same limit, as a pattern.
const OLDEST: Release = Release(0, 7);

/// The major and the minor number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Release(pub(super) u64, pub(super) u64);

impl Release {
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(['.', '-', '+']).map(|it| it.parse().ok());
        Some(Self(
            numbers.next()??,
            numbers.next().flatten().unwrap_or(0),
        ))
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "{version} is older than 0.7.0, the oldest release to which this package returns: roll every \
     host back to 0.7.0 first, and then follow the manual of 0.7.0"
)]
pub(super) struct TooOld {
    version: String,
    pub(super) release: Release,
}

/// Fails for the version of a package of this server that is too old to replace this one.
pub(super) fn require_supported(version: &str) -> Result<(), TooOld> {
    let release = version.split_once(SEPARATOR);
    match release.and_then(|(_, release)| Release::parse(release)) {
        Some(release) if release < OLDEST => Err(TooOld {
            version: version.to_owned(),
            release,
        }),
        _ => Ok(()),
    }
}

/// Returns why this member must not start now, if others report a release that is too old.
pub(super) async fn find_conflict(host: &Host, config: &Config) -> Outcome<Option<String>> {
    let Some(stored) = data::stored(config)? else {
        return Ok(None);
    };
    let peers = PeerPorts::new(host, config)?;
    let members = stored.membership.members();
    let others = members.filter(|member| member.id != stored.member_id.0);
    let too_old = join_all(others.map(async |member| {
        let (report, _) = peers.report(member).await.ok()?;
        let mut labels =
            Metrics::new(report.metrics).active_labels("etcd_server_build_info", "release");
        let release = labels.pop()?;
        (Release::parse(&release)? < OLDEST).then(|| format!("{} runs {release}", member.name))
    }));
    let too_old = Vec::from_iter(too_old.await.into_iter().flatten());
    Ok((!too_old.is_empty()).then(|| {
        format!(
            "this release cannot run beside one before 0.7.0, but {}. Stop all members, as \
             /usr/share/doc/etcd-server/upgrade.md describes",
            too_old.join(" and ")
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_releases_before_the_oldest_are_too_old() {
        for (version, is_supported) in [
            ("3.7.1+rs0.1.0", false),
            ("etcd-3.7.1+rs0.6.0.20270101000000-1", false),
            ("3.7.5+rs0.7.0.20270105140027", true),
            ("3.7.5+rs0.10.0.20280101000000", true),
            ("3.7.1+rs1", true),
            ("3.5.16-4+b4", true),
        ] {
            assert_eq!(
                require_supported(version).is_ok(),
                is_supported,
                "{version}"
            );
        }
    }
}
