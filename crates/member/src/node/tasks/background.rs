//! Background tasks of a member: publishing itself, starting the first election early, raising alarms, compacting.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use crate::node::error::NodeError;
use crate::node::handle::NodeHandle;
use crate::node::messages::RaftInput;
use crate::node::settings::AutoCompaction;
use crate::node::shared::Shared;
use crate::node::startup::lines;
use crate::node::tasks::versions;
use crate::node::threads::raft::status::Role;
use etcd_base::pb::etcdserverpb::CompactionRequest;
use etcd_base::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etcd_base::types::MemberId;
use etcd_core::auth::Caller;
use etcd_core::machine::{ApplyError, Command, Effect, KeySpaceError};

/// Delay before one of the member's own proposals is retried.
const RETRY: Duration = Duration::from_millis(500);
/// Time after startup in which the first election may start early…
const HURRY_MAX: Duration = Duration::from_secs(5);
/// …and the interval at which the connections are checked.
const HURRY_INTERVAL: Duration = Duration::from_millis(50);
/// Number of other members that must be connected, as in etcd.
const HURRY_PEERS_MIN: usize = 2;
/// Delay while the log rejects proposals until more entries are applied.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);
/// Time for which a removed member continues to run, as in etcd.
const DRAIN: Duration = Duration::from_secs(1);
/// Number of revision samples per period of a periodic compaction.
const SAMPLES_PER_PERIOD: u32 = 10;

/// Publishes name and client URLs through the log. Returns when that is applied and the member is ready.
pub(crate) async fn publish_attributes(node: &NodeHandle) {
    let identity = node.identity();
    loop {
        let publish = Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
            member_id: identity.member_id.0,
            member_attributes: Some(Attributes {
                name: identity.name.clone(),
                client_urls: identity.client_urls.clone(),
            }),
        });
        match node.propose(Caller::Member, publish).await {
            Ok(_) => break,
            // There are no other clients yet: entries committed before startup are still being applied.
            Err(NodeError::TooManyRequests) => tokio::time::sleep(CATCH_UP_PAUSE).await,
            Err(error) => {
                tracing::warn!(
                    "local-member-id" = %identity.member_id,
                    %error,
                    "failed to publish local member to cluster through raft"
                );
                tokio::time::sleep(RETRY).await;
            }
        }
    }
    tracing::info!(
        "local-member-id" = %identity.member_id,
        "local-member-attributes" = %format_args!(
            "{{Name:{} ClientURLs:[{}]}}",
            identity.name,
            identity.client_urls.join(" ")
        ),
        "cluster-id" = %identity.cluster_id,
        "publish-timeout" = %etcd_platform::logging::GoDuration::from(node.shared.settings.request_timeout()),
        "published local member to cluster through raft"
    );
}

/// Starts the first election before the timeout once enough other members are connected.
pub(crate) async fn hurry_first_election(shared: Arc<Shared>) {
    let own = shared.identity.member_id.0;
    let polls = HURRY_MAX.as_millis() / HURRY_INTERVAL.as_millis();
    for _ in 0..polls {
        tokio::time::sleep(HURRY_INTERVAL).await;
        let membership = shared.published.load().membership.clone();
        let is_there = |id| shared.peers.connected_since(MemberId(id)).is_some();
        let others = membership.members().filter(|member| member.id != own);
        if others.filter(|member| is_there(member.id)).count() >= HURRY_PEERS_MIN {
            let ticks = shared.settings.election_ticks();
            tracing::info!(
                "local-member-id" = %shared.identity.member_id,
                "forward-ticks" = ticks.saturating_sub(2),
                "election-ticks" = ticks,
                "active-remote-members" = HURRY_PEERS_MIN,
                "initialized peer connections; fast-forwarding election ticks"
            );
            let _ = shared.raft.try_send(RaftInput::Hurry);
            return;
        }
    }
}

/// Handles effects that require a proposal by this member.
pub(crate) async fn follow_effects(
    node: NodeHandle,
    mut effects: mpsc::UnboundedReceiver<Effect>,
    removed: watch::Sender<bool>,
) {
    let shared = &node.shared;
    while let Some(effect) = effects.recv().await {
        match effect {
            Effect::QuotaExceeded => node.raise_no_space().await,
            Effect::LeaseRevoked(lease) => shared.clients.lease_revoked(lease),
            Effect::ConfigurationDecided(change) => {
                lines::configuration(shared, &change);
                let own = shared.identity.member_id;
                if shared.published.load().membership.is_removed(own) {
                    // Until then it helps the other members to commit the change.
                    let removed = removed.clone();
                    tokio::spawn(async move {
                        tokio::time::sleep(DRAIN).await;
                        removed.send_replace(true);
                    });
                }
            }
            Effect::ClusterVersionChanged { former } => {
                versions::announce(shared, former.as_deref());
            }
            _ => {}
        }
    }
}

/// Compacts history by age or number of revisions, as configured. Only the leader does this.
pub(crate) async fn compact_automatically(node: NodeHandle, mode: AutoCompaction) {
    match mode {
        AutoCompaction::Periodic(period) => compact_periodically(&node, period).await,
        AutoCompaction::Revisions(kept) => compact_by_count(&node, kept).await,
    }
}

/// Keeps the history of the last `period`: samples the revision ten times per period and compacts at the oldest sample,
/// at most once per hour (or per period, if that is shorter).
async fn compact_periodically(node: &NodeHandle, period: Duration) {
    let interval = period.min(Duration::from_secs(3600));
    let sample_every = (interval / SAMPLES_PER_PERIOD).max(Duration::from_millis(1));
    let samples_max = (period.as_nanos() / sample_every.as_nanos().max(1)).max(1) as usize;
    let mut samples = std::collections::VecDeque::from([node.view().mvcc.revision()]);
    let mut timer = tokio::time::interval(sample_every);
    timer.tick().await;
    let mut since_compaction = Duration::ZERO;
    let mut last = 0;
    loop {
        timer.tick().await;
        samples.push_back(node.view().mvcc.revision());
        while samples.len() > samples_max + 1 {
            samples.pop_front();
        }
        since_compaction += sample_every;
        if samples.len() <= samples_max || since_compaction < interval {
            continue;
        }
        let Some(revision) = samples.front().copied() else {
            continue;
        };
        since_compaction = Duration::ZERO;
        if revision != last && compact(node, revision, false).await {
            last = revision;
        }
    }
}

/// Keeps the latest `kept` revisions; checked every five minutes.
async fn compact_by_count(node: &NodeHandle, kept: i64) {
    let mut timer = tokio::time::interval(Duration::from_secs(300));
    let mut last = 0;
    loop {
        timer.tick().await;
        let revision = node.view().mvcc.revision() - kept;
        if revision > 0 && revision != last && compact(node, revision, false).await {
            last = revision;
        }
    }
}

/// Returns whether the history up to a revision was compacted; with `physical` once it has been removed, too.
pub(crate) async fn compact(node: &NodeHandle, revision: i64, physical: bool) -> bool {
    if node.shared.raft_status.role() != Role::Leader {
        return false;
    }
    tracing::info!(revision, "starting auto compaction");
    let compaction = Command::Compaction(CompactionRequest { revision, physical });
    match node.propose(Caller::Member, compaction).await {
        // In the latter case somebody else has already compacted further.
        Ok(_) | Err(NodeError::Apply(ApplyError::Mvcc(KeySpaceError::Compacted))) => true,
        Err(error) => {
            tracing::warn!(revision, %error, "failed auto compaction");
            false
        }
    }
}
