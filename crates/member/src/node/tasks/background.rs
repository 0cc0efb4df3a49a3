//! A member that has started publishes itself, and may start the first election early.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::node::error::NodeError;
use crate::node::messages::RaftInput;
use crate::node::observer::Observer;
use crate::node::v2_keys::ReceivedV2Keys;
use crate::node::writes::proposals::Proposals;
use etcd_base::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etcd_base::types::MemberId;
use etcd_core::machine::Command;
use etcd_peer::Peers;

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

/// Keeps a new member from publishing itself while it would drop keys of the v2 API, so that
/// it does not count as started, and replaces no other member. It stays in raft: a quorum may need
/// it, and it continues once those keys are deleted.
pub(crate) async fn until_no_v2_keys(
    observer: &Observer,
    proposals: &Proposals,
    peers: &Peers,
    v2_keys: &ReceivedV2Keys,
) {
    let own = observer.id();
    let is_published = || {
        let membership = observer.view().membership.clone();
        membership.member(own).is_some_and(|it| it.is_published())
    };
    let mut began = Instant::now();
    let mut reported = None;
    while v2_keys.are_followed() && !is_published() {
        let leader = MemberId(observer.raft_status.leader());
        if leader.0 == 0 {
            if began.elapsed() >= observer.request_timeout {
                warn_unpublished(observer, &observer.timeout());
                began = Instant::now();
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
            continue;
        }
        // A leader that runs this server is past that decision, though its log may have such keys.
        if leader != own && peers.accepts_native_snapshots(leader).await {
            break;
        }
        // Later entries may delete the keys of earlier ones.
        match proposals.read_index().await.map(|()| v2_keys.check()) {
            Ok(Ok(())) => break,
            Ok(Err(rejection)) => {
                let error = Some(rejection.to_string());
                if reported != error {
                    tracing::error!(error = %rejection, "this member does not serve while it would drop v2 keys");
                    reported = error;
                }
            }
            Err(error) => warn_unpublished(observer, &error),
        }
        tokio::time::sleep(RETRY).await;
    }
    v2_keys.forget();
}

fn warn_unpublished(observer: &Observer, error: &NodeError) {
    tracing::warn!(
        "local-member-id" = %observer.id(),
        %error,
        "failed to publish local member to cluster through raft"
    );
}

/// Publishes name and client URLs through the log. Returns when that is applied and the member is
/// ready.
pub(crate) async fn publish_attributes(observer: &Observer, proposals: &Proposals) {
    let identity = &observer.identity;
    loop {
        let publish = Command::ClusterMemberAttrSet(ClusterMemberAttrSetRequest {
            member_id: identity.member_id.0,
            member_attributes: Some(Attributes {
                name: identity.name.clone(),
                client_urls: identity.client_urls.clone(),
            }),
        });
        let known = observer.raft_status.snapshot_index();
        let published = tokio::select! {
            published = proposals.propose(None, publish) => published,
            // The entry may be in a snapshot, and then nothing responds to it.
            () = until_snapshot_after(observer, known) => continue,
        };
        match published {
            Ok(_) => break,
            // There are no other clients yet: entries committed before startup are still being
            // applied.
            Err(NodeError::TooManyRequests) => tokio::time::sleep(CATCH_UP_PAUSE).await,
            Err(error) => {
                warn_unpublished(observer, &error);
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
        "publish-timeout" = %etcd_platform::logging::GoDuration::from(observer.request_timeout),
        "published local member to cluster through raft"
    );
}

async fn until_snapshot_after(observer: &Observer, index: u64) {
    while observer.raft_status.snapshot_index() <= index {
        tokio::time::sleep(SNAPSHOT_POLL).await;
    }
}

/// Starts the first election before the timeout once enough other members are connected.
pub(crate) async fn fast_forward_first_election(
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    ticks: usize,
) {
    let own = observer.id().0;
    let polls = FAST_FORWARD_WINDOW.as_millis() / FAST_FORWARD_INTERVAL.as_millis();
    for _ in 0..polls {
        tokio::time::sleep(FAST_FORWARD_INTERVAL).await;
        let membership = observer.view().membership.clone();
        let is_there = |id| observer.is_connected(MemberId(id));
        let others = membership.members().filter(|member| member.id != own);
        if others.filter(|member| is_there(member.id)).count() >= FAST_FORWARD_PEERS_MIN {
            tracing::info!(
                "local-member-id" = %observer.id(),
                "forward-ticks" = ticks.saturating_sub(2),
                "election-ticks" = ticks,
                "active-remote-members" = FAST_FORWARD_PEERS_MIN,
                "initialized peer connections; fast-forwarding election ticks"
            );
            let _ = proposals.send(RaftInput::FastForwardElection);
            return;
        }
    }
}
