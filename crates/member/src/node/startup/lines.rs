//! etcd's log lines about opening the data and joining the cluster.
//!
//! Deliberately absent: lines about parts that this server does not have (a bbolt file, snapshot
//! files, and the tasks that purge them).

use std::path::Path;
use std::time::Duration;

use prost::Message;

use crate::node::observer::Observer;
use crate::node::settings::{Identity, Settings};
use etcd_base::pb::raftpb::ConfChange;
use etcd_base::types::MemberId;
use etcd_core::machine::Published;
use etcd_core::membership::ConfigurationChange;
use etcd_platform::logging::{GoDuration, HumanBytes, List};
use etcd_storage::wal::Metadata;

/// The checkpoint database has been opened; it contains entries up to `applied_index`.
pub(crate) fn database_opened(member_dir: &Path, took: Duration, applied_index: u64) {
    tracing::info!(
        path = %etcd_storage::store::database_path(member_dir).display(),
        took = %GoDuration::from(took),
        "opened backend db"
    );
    tracing::info!(index = applied_index, "restore consistentIndex");
}

/// The log has been opened, and the member's identity is known.
pub(crate) fn member_starting(metadata: &Metadata, is_new: bool, commit_index: u64) {
    let (member, cluster) = (metadata.node_id, metadata.cluster_id);
    if is_new {
        tracing::info!(
            "local-member-id" = %member,
            "cluster-id" = %cluster,
            "starting local member"
        );
    } else {
        tracing::info!(
            "cluster-id" = %cluster,
            "local-member-id" = %member,
            "commit-index" = commit_index,
            "restarting local member"
        );
    }
}

/// The state of the checkpoint has been loaded.
pub(crate) fn state_restored(state: &Published, metadata: &Metadata, compacted: Option<i64>) {
    let (member, cluster) = (metadata.node_id, metadata.cluster_id);
    let membership = &state.membership;
    let is_known = membership.members().next().is_some();
    if is_known {
        let size = state.size_bytes;
        tracing::info!(
            "backend-size-bytes" = size,
            "backend-size" = %HumanBytes(size.unsigned_abs()),
            "backend-size-in-use-bytes" = size,
            "backend-size-in-use" = %HumanBytes(size.unsigned_abs()),
            "recovered v3 backend"
        );
    }
    for known in membership.members() {
        tracing::info!(
            "cluster-id" = %cluster,
            "local-member-id" = %member,
            "recovered-remote-peer-id" = %MemberId(known.id),
            "recovered-remote-peer-urls" = %List(&known.peer_urls),
            "recovered-remote-peer-is-learner" = known.is_learner,
            "recovered/added member from store"
        );
    }
    if let Some(version) = membership.version() {
        tracing::info!(
            "cluster-version" = minor(version),
            "enabled capabilities for version"
        );
        tracing::info!(
            "cluster-version" = minor(version),
            "set cluster version from store"
        );
    }
    tracing::info!("bootstrap successfully");
    if let Some(revision) = compacted {
        tracing::info!(
            "meta-bucket-name-key" = "finishedCompactRev",
            "restored-compact-revision" = revision,
            "restored last compact revision"
        );
    }
    tracing::info!("current-rev" = state.mvcc.revision(), "kvstore restored");
}

/// Logged before and after a snapshot from the leader replaces the state.
pub(crate) fn installing(what: &str, observer: &Observer, (index, term): (u64, u64)) {
    let status = observer.status();
    tracing::info!(
        "current-snapshot-index" = status.checkpoint_index,
        "current-applied-index" = status.applied_index,
        "incoming-leader-snapshot-index" = index,
        "incoming-leader-snapshot-term" = term,
        "{what} snapshot"
    );
}

/// A sole voter does not wait for an election timeout.
pub(crate) fn fast_forwarding(own: MemberId, settings: &Settings) {
    let ticks = settings.election_ticks();
    let time = |ticks: usize| {
        GoDuration::from(settings.heartbeat_interval * u32::try_from(ticks).unwrap_or(u32::MAX))
    };
    let forward = ticks.saturating_sub(1);
    tracing::info!(
        "local-member-id" = %own,
        "forward-ticks" = forward,
        "forward-duration" = %time(forward),
        "election-ticks" = ticks,
        "election-timeout" = %time(ticks),
        "started as single-node; fast-forwarding election ticks"
    );
}

/// A configuration change took effect. Rejected changes are empty and name no member.
pub(crate) fn configuration(identity: &Identity, change: &ConfChange) {
    let decoded = ConfigurationChange::decode(&change.encode_to_vec());
    if let Ok((_, ConfigurationChange::Add(member))) = decoded {
        tracing::info!(
            "cluster-id" = %identity.cluster_id,
            "local-member-id" = %identity.member_id,
            "added-peer-id" = %MemberId(member.id),
            "added-peer-peer-urls" = %List(&member.peer_urls),
            "added-peer-is-learner" = member.is_learner,
            "added member"
        );
    }
}

/// The cluster version as etcd shows it: `3.7` for `3.7.0`.
pub(crate) fn minor(version: &str) -> &str {
    version.rsplit_once('.').map_or(version, |(minor, _)| minor)
}
