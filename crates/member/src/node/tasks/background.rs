//! Background tasks of a member: publishing itself, starting the first election early, and acting
//! on applied entries.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::node::error::NodeError;
use crate::node::messages::RaftInput;
use crate::node::shared::Shared;
use crate::node::startup::lines;
use crate::node::storage::Storage;
use crate::node::tasks::versions;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etcd_base::types::MemberId;
use etcd_core::machine::{Command, Effect};

/// Delay before one of the member's own proposals is retried.
const RETRY: Duration = Duration::from_millis(500);
/// Time after startup in which the first election may start early.
const FAST_FORWARD_WINDOW: Duration = Duration::from_secs(5);
/// Interval at which peer connections are checked for an early first election.
const FAST_FORWARD_INTERVAL: Duration = Duration::from_millis(50);
/// Number of other members that must be connected, as in etcd.
const FAST_FORWARD_PEERS_MIN: usize = 2;
/// Delay while the log rejects proposals until more entries are applied.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);
/// Interval at which a starting member looks whether it has received a snapshot.
const SNAPSHOT_POLL: Duration = Duration::from_millis(50);
/// Time for which a removed member continues to run, as in etcd.
const DRAIN: Duration = Duration::from_secs(1);

/// Keeps a new member from publishing itself while it would drop keys of the v2 API, so that
/// it does not count as started, and replaces no other member. It stays in raft: a quorum may need
/// it, and it continues once those keys are deleted.
pub(crate) async fn until_no_v2_keys(proposals: &Proposals) {
    let shared = &proposals.shared;
    let own = shared.identity.member_id;
    let is_published = || {
        let membership = shared.view().membership.clone();
        membership.member(own).is_some_and(|it| it.is_published())
    };
    let (mut began, mut reported) = (Instant::now(), None);
    while shared.v2_keys.are_followed() && !is_published() {
        let leader = MemberId(shared.raft_status.leader());
        if leader.0 == 0 {
            if began.elapsed() >= shared.settings.request_timeout() {
                warn_unpublished(shared, &shared.timeout());
                began = Instant::now();
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
            continue;
        }
        // A leader that runs this server is past that decision, though its log may have such keys.
        if leader != own && shared.peers.accepts_native_snapshots(leader).await {
            break;
        }
        // Later entries may delete the keys of earlier ones.
        match proposals
            .read_index()
            .await
            .map(|()| shared.v2_keys.check())
        {
            Ok(Ok(())) => break,
            Ok(Err(rejection)) => {
                let error = Some(rejection.to_string());
                if reported != error {
                    tracing::error!(error = %rejection, "this member does not serve while it would drop v2 keys");
                    reported = error;
                }
            }
            Err(error) => warn_unpublished(shared, &error),
        }
        tokio::time::sleep(RETRY).await;
    }
    shared.v2_keys.forget();
}

fn warn_unpublished(shared: &Shared, error: &NodeError) {
    tracing::warn!(
        "local-member-id" = %shared.identity.member_id,
        %error,
        "failed to publish local member to cluster through raft"
    );
}

/// Publishes name and client URLs through the log. Returns when that is applied and the member is
/// ready.
pub(crate) async fn publish_attributes(proposals: &Proposals) {
    let shared = &proposals.shared;
    let identity = &shared.identity;
    loop {
        let publish = Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
            member_id: identity.member_id.0,
            member_attributes: Some(Attributes {
                name: identity.name.clone(),
                client_urls: identity.client_urls.clone(),
            }),
        });
        let known = shared.raft_status.snapshot_index();
        let published = tokio::select! {
            published = proposals.propose(None, publish) => published,
            // The entry may be in a snapshot, and then nothing responds to it.
            () = until_snapshot_after(shared, known) => continue,
        };
        match published {
            Ok(_) => break,
            // There are no other clients yet: entries committed before startup are still being
            // applied.
            Err(NodeError::TooManyRequests) => tokio::time::sleep(CATCH_UP_PAUSE).await,
            Err(error) => {
                warn_unpublished(shared, &error);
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
        "publish-timeout" = %etcd_platform::logging::GoDuration::from(shared.settings.request_timeout()),
        "published local member to cluster through raft"
    );
}

async fn until_snapshot_after(shared: &Shared, index: u64) {
    while shared.raft_status.snapshot_index() <= index {
        tokio::time::sleep(SNAPSHOT_POLL).await;
    }
}

/// Starts the first election before the timeout once enough other members are connected.
pub(crate) async fn fast_forward_first_election(shared: Arc<Shared>) {
    let own = shared.identity.member_id.0;
    let polls = FAST_FORWARD_WINDOW.as_millis() / FAST_FORWARD_INTERVAL.as_millis();
    for _ in 0..polls {
        tokio::time::sleep(FAST_FORWARD_INTERVAL).await;
        let membership = shared.view().membership.clone();
        let is_there = |id| shared.is_connected(MemberId(id));
        let others = membership.members().filter(|member| member.id != own);
        if others.filter(|member| is_there(member.id)).count() >= FAST_FORWARD_PEERS_MIN {
            let ticks = shared.settings.election_ticks();
            tracing::info!(
                "local-member-id" = %shared.identity.member_id,
                "forward-ticks" = ticks.saturating_sub(2),
                "election-ticks" = ticks,
                "active-remote-members" = FAST_FORWARD_PEERS_MIN,
                "initialized peer connections; fast-forwarding election ticks"
            );
            let _ = shared.raft.try_send(RaftInput::FastForwardElection);
            return;
        }
    }
}

/// A member that is behind may have yet to apply the compaction that makes room.
async fn raise_if_still_full(proposals: Proposals) {
    let shared = &proposals.shared;
    let is_due =
        || shared.is_voter() && shared.view().has_exceeded_quota && !shared.has_raised_no_space();
    if is_due() && proposals.read_index().await.is_ok() && is_due() {
        proposals.raise_no_space().await;
    }
}

/// Handles effects that require a proposal by this member.
pub(crate) async fn follow_effects(
    proposals: Proposals,
    storage: Arc<Storage>,
    mut effects: mpsc::UnboundedReceiver<Effect>,
    removed: watch::Sender<bool>,
) {
    let mut raising = JoinSet::new();
    while let Some(effect) = effects.recv().await {
        match effect {
            // Every entry above the quota has this effect.
            Effect::QuotaExceeded if raising.try_join_next().is_some() || raising.is_empty() => {
                raising.spawn(raise_if_still_full(proposals.clone()));
            }
            Effect::LeaseRevoked(lease) => proposals.shared.clients.lease_revoked(lease),
            Effect::ConfigurationDecided(change) => {
                lines::configuration(&proposals.shared.identity, &change);
                let own = proposals.shared.identity.member_id;
                if proposals.shared.view().membership.is_removed(own) {
                    // Until then it helps the other members to commit the change.
                    let removed = removed.clone();
                    tokio::spawn(async move {
                        tokio::time::sleep(DRAIN).await;
                        removed.send_replace(true);
                    });
                }
            }
            Effect::ClusterVersionChanged { former } => {
                versions::announce(&storage, former.as_deref());
            }
            _ => {}
        }
    }
}
