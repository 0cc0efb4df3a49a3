//! The cluster version: the leader keeps it at the lowest version of all members, or at the target
//! of a downgrade in progress.
//!
//! A leader decides only once it has applied the entries of earlier leaders, and its proposals are
//! bound to its term. Without a response from every member, it changes nothing but a missing
//! version, or one that is too new.
//!
//! A version above this server's own comes from a snapshot of a newer etcd. The leader lowers it,
//! because no member could join otherwise.
//!
//! A member can be told to report an older version than its own, to allow a rollback to that
//! version of upstream etcd. Only then can this server lead at the end of a downgrade.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Request;
use semver::Version;

use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::startup::bootstrap::BOOTSTRAP_TERM;
use crate::node::startup::lines::minor;
use crate::node::storage::Storage;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use etcd_core::machine::Command;
use etcd_core::membership::{FIRST_STORAGE_VERSION, Member, Membership, storage_version};

/// Interval at which the leader checks the versions of all members, as in etcd.
const INTERVAL: Duration = Duration::from_secs(4);
/// Delay before a failed proposal is retried.
const RETRY: Duration = Duration::from_millis(500);
/// Interval at which a new leader checks whether it has applied the entries of earlier terms.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// The version of a new cluster while some members are unreachable.
const FIRST: Version = Version::new(3, 0, 0);
/// The newest version that this server implements, whichever it reports.
const NEWEST: Version = Version::new(3, 7, 0);

pub(crate) struct VersionMonitor {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) client: Arc<PeerClient>,
    pub(crate) server_version: &'static str,
}

impl VersionMonitor {
    /// Never ends.
    pub(crate) async fn run(self) {
        let mut leader = self.observer.raft_status.leader_changes();
        loop {
            let mut pause = INTERVAL;
            let status = self.observer.status();
            let term = status.led_term;
            if is_behind(term, status.term) {
                pause = CATCH_UP_INTERVAL;
            } else if term != 0 {
                let membership = self.observer.view().membership.clone();
                let versions = self.versions(&membership).await;
                // The responses may have taken seconds.
                if membership != self.observer.view().membership {
                    continue;
                }
                if let Some(next) = decide(&membership, versions.iter().flatten().min()) {
                    self.set(term, &membership, &next).await;
                    pause = RETRY;
                } else if let Some(highest) = versions.iter().flatten().max()
                    && has_downgraded(&membership, highest)
                {
                    self.end_downgrade(term, &membership).await;
                }
            }
            let _ = tokio::time::timeout(pause, leader.changed()).await;
        }
    }

    async fn end_downgrade(&self, term: u64, membership: &Membership) {
        let version = membership.version().unwrap_or_default();
        tracing::info!(
            "cluster-version" = version,
            "the cluster has been downgraded"
        );
        let end = Command::DowngradeInfoSet(DowngradeInfoSetRequest::default());
        if let Err(error) = self.proposals.propose(Some(term), end).await {
            tracing::warn!(%error, "failed to cancel downgrade");
        }
    }

    async fn set(&self, term: u64, membership: &Membership, next: &Version) {
        let next = next.to_string();
        match membership.version() {
            None => tracing::info!(
                "cluster-version" = minor(&next),
                "setting up initial cluster version using v3 API"
            ),
            Some(version) => tracing::info!(
                from = minor(version),
                to = minor(&next),
                "updating cluster version using v3 API"
            ),
        }
        let set = Command::ClusterVersionSet(ClusterVersionSetRequest { ver: next.clone() });
        match self.proposals.propose(Some(term), set).await {
            Ok(_) => tracing::info!(
                "cluster-version" = minor(&next),
                "cluster version is updated"
            ),
            Err(error) => tracing::warn!(%error, "failed to update cluster version"),
        }
    }

    /// The versions of all members, if all respond.
    async fn versions(&self, membership: &Membership) -> Option<Vec<Version>> {
        let own = self.observer.id().0;
        let others = membership.members().filter(|member| member.id != own);
        let asked = join_all(others.map(|member| self.version_of(member))).await;
        let own = Version::parse(self.server_version).ok();
        asked.into_iter().chain([own]).collect()
    }

    async fn version_of(&self, member: &Member) -> Option<Version> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = http::Uri::from_static("/version");
        let response = self.client.ask(member, &request).await;
        let version = response.and_then(|result| {
            let versions: Versions = serde_json::from_slice(result.body())?;
            Version::parse(&versions.etcdserver).map_err(io::Error::other)
        });
        let id = etcd_base::types::MemberId(member.id);
        match version {
            Ok(version) => Some(version),
            Err(error) => {
                tracing::warn!("remote-member-id" = %id, %error, "failed to get version");
                None
            }
        }
    }
}

/// Whether a leader may have yet to apply a version that an earlier leader has set.
fn is_behind(led_term: u64, applied_term: u64) -> bool {
    led_term > applied_term.max(BOOTSTRAP_TERM + 1)
}

/// The next cluster version, if it has to change. `lowest` is the lowest version of all members, if
/// all have responded.
fn decide(membership: &Membership, lowest: Option<&Version>) -> Option<Version> {
    let minor = |version: &Version| Version::new(version.major, version.minor, 0);
    let parse = |text: &str| Version::parse(text).ok();
    let Some(now) = membership.version().and_then(parse) else {
        return Some(lowest.map_or(FIRST, minor));
    };
    let downgrade = membership.downgrade();
    if !downgrade.enabled && minor(&now) > NEWEST {
        return Some(NEWEST);
    }
    let lowest = minor(lowest?);
    if !downgrade.enabled {
        return (now < lowest).then_some(lowest);
    }
    let target = parse(&downgrade.target_version)?;
    let next = Version::new(target.major, target.minor + 1, 0);
    // etcd refuses to lower it if some member reports an even older version already, which only
    // this server can.
    (minor(&now) == next && lowest <= next).then_some(target)
}

/// Whether a downgrade in progress has reached all members. `highest` is the highest version of
/// any.
fn has_downgraded(membership: &Membership, highest: &Version) -> bool {
    let downgrade = membership.downgrade();
    downgrade.enabled
        && membership.version() == Some(&downgrade.target_version)
        && Version::parse(&downgrade.target_version)
            .is_ok_and(|target| (highest.major, highest.minor) <= (target.major, target.minor))
}

#[derive(serde::Deserialize)]
struct Versions {
    etcdserver: String,
}

/// Logs that the cluster version has changed from `former`, as every etcd member does.
pub(crate) fn announce(
    observer: &Observer,
    storage: &Arc<Storage>,
    server_version: &'static str,
    former: Option<&str>,
) {
    let membership = observer.view().membership.clone();
    let Some(version) = membership.version() else {
        return;
    };
    let identity = &observer.identity;
    match former {
        None => tracing::info!(
            "cluster-id" = %identity.cluster_id,
            "local-member-id" = %identity.member_id,
            "cluster-version" = minor(version),
            "set initial cluster version"
        ),
        Some(former) => tracing::info!(
            "cluster-id" = %identity.cluster_id,
            "local-member-id" = %identity.member_id,
            from = minor(former),
            to = minor(version),
            "updated cluster version"
        ),
    }
    tracing::info!(
        "cluster-version" = minor(version),
        "enabled capabilities for version"
    );
    let stored = storage_version(version);
    let stored_before = former.map_or(FIRST_STORAGE_VERSION, storage_version);
    if stored == stored_before {
        return;
    }
    tracing::info!(
        "cluster-version" = version,
        "storage-version" = stored_before,
        "cluster version differs from storage version."
    );
    if stored_before == FIRST_STORAGE_VERSION && stored != "3.6.0" {
        tracing::info!("new-storage-version" = "3.6.0", "updated storage version");
    }
    tracing::info!("new-storage-version" = stored, "updated storage version");
    let downgrade = membership.downgrade();
    if downgrade.enabled && downgrade.target_version == version {
        tokio::spawn(announce_downgrade(
            storage.clone(),
            server_version,
            version.to_owned(),
        ));
    }
}

/// Makes the older version durable first. The WAL's commit index may lag, so after a crash a member
/// without a quorum would not apply the change again, and would not convert its data.
async fn announce_downgrade(storage: Arc<Storage>, server_version: &'static str, version: String) {
    if storage.with_store(|_| ()).await.is_ok() {
        tracing::info!(
            "target-version" = version,
            "server-version" = server_version,
            fix = "stop this etcd, and start the target version on its data directory",
            "The server is ready to downgrade"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_core::membership::Downgrade;

    fn decided(now: Option<&str>, target: Option<&str>, lowest: Option<&str>) -> Option<String> {
        let mut membership = Membership::default();
        if let Some(now) = now {
            membership.set_version(now.to_owned());
        }
        membership.set_downgrade(Downgrade {
            enabled: target.is_some(),
            target_version: target.unwrap_or_default().to_owned(),
        });
        let lowest = lowest.map(|version| Version::parse(version).unwrap());
        decide(&membership, lowest.as_ref()).map(|next| next.to_string())
    }

    #[test]
    fn the_cluster_version_is_what_every_member_serves() {
        for (now, lowest, next) in [
            (None, Some("3.7.1"), Some("3.7.0")),
            (None, None, Some("3.0.0")),
            (Some("3.0.0"), None, None),
            (Some("3.0.0"), Some("3.7.1"), Some("3.7.0")),
            (Some("3.5.0"), Some("3.6.14"), Some("3.6.0")),
            (Some("3.7.0"), Some("3.7.1"), None),
            // Only a downgrade lowers it.
            (Some("3.7.0"), Some("3.6.14"), None),
            // Unless it is that of a newer etcd's snapshot.
            (Some("3.8.0"), Some("3.7.5"), Some("3.7.0")),
            (Some("3.8.0"), Some("3.6.0"), Some("3.7.0")),
            (Some("3.8.0"), None, Some("3.7.0")),
        ] {
            assert_eq!(
                decided(now, None, lowest).as_deref(),
                next,
                "{now:?} {lowest:?}"
            );
        }
    }

    #[test]
    fn a_downgrade_ends_when_no_member_reports_a_newer_version() {
        let mut membership = Membership::default();
        membership.set_version("3.7.0".to_owned());
        membership.set_downgrade(Downgrade {
            enabled: true,
            target_version: "3.6.0".to_owned(),
        });
        let has_ended =
            |membership: &_, highest| has_downgraded(membership, &Version::parse(highest).unwrap());
        assert!(!has_ended(&membership, "3.6.0"));
        membership.set_version("3.6.0".to_owned());
        assert!(!has_ended(&membership, "3.7.1"));
        assert!(has_ended(&membership, "3.6.17"));
        assert!(has_ended(&membership, "3.5.0"));
        membership.set_downgrade(Downgrade::default());
        assert!(!has_ended(&membership, "3.6.17"));
    }

    #[test]
    fn a_downgrade_goes_one_minor_down_and_no_further() {
        for (now, lowest, next) in [
            ("3.7.0", Some("3.7.1"), Some("3.6.0")),
            ("3.7.0", Some("3.5.0"), Some("3.6.0")),
            ("3.7.0", None, None),
            ("3.6.0", Some("3.7.1"), None),
            ("3.6.0", Some("3.6.14"), None),
        ] {
            let decided = decided(Some(now), Some("3.6.0"), lowest);
            assert_eq!(decided.as_deref(), next, "{now} {lowest:?}");
        }
    }

    #[test]
    fn a_leader_first_applies_the_entries_of_its_predecessors() {
        assert!(is_behind(3, 1) && is_behind(3, 2) && is_behind(9, 8));
        assert!(!is_behind(3, 3));
        assert!(!is_behind(2, 1), "the first leader has no predecessor");
        assert!(!is_behind(0, 5), "a follower");
    }
}
