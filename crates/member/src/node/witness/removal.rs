//! Keeps a quorum when a member or the witness of a cluster with a witness is removed.
//!
//! `MemberRemove` with the witness's ID removes the witness too. Unlike `etcd cluster witness
//! remove`, it leaves the credentials on the hosts.

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Request, StatusCode, Uri};

use super::command::{WitnessCommand, ask};
use crate::node::error::NodeError;
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use etcd_base::types::MemberId;
use etcd_core::membership::{ChangeRejected, Member};

/// Without the other voter, the remaining one needs the witness for a quorum. Without the
/// witness, each needs the other.
pub(crate) async fn check_before_removal(
    observer: &Observer,
    client: &PeerClient,
    leaving: MemberId,
) -> Result<(), NodeError> {
    let membership = observer.view().membership.clone();
    if membership.witness().is_some_and(|it| it.id == leaving.0) {
        let reads = membership.voters().map(|it| require_caught_up(client, it));
        return try_join_all(reads).await.map(drop);
    }
    let is_voter = membership.voters().any(|it| it.id == leaving.0);
    let remaining = membership.voters().find(|it| it.id != leaving.0);
    let is_engaged = observer
        .raft_status
        .witness()
        .is_some_and(|it| it.is_engaged);
    let needs_store = |it: &&Member| !is_engaged || it.id != observer.id().0;
    let Some(remaining) = remaining.filter(|it| is_voter && needs_store(it)) else {
        return Ok(());
    };
    if membership.witness().is_some()
        && let Err(error) = ask(client, remaining, &WitnessCommand::Probe).await
    {
        tracing::warn!(%error, "rejecting member remove request; the remaining member cannot use the witness");
        return Err(ChangeRejected::WitnessUnavailable.into());
    }
    Ok(())
}

/// Has a member make a linearizable read. It may be connected although its disk hangs, or it is
/// far behind.
async fn require_caught_up(client: &PeerClient, member: &Member) -> Result<(), NodeError> {
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = Uri::from_static("/downgrade/enabled");
    match client.ask(member, &request).await {
        Ok(response) if response.status() == StatusCode::OK => Ok(()),
        _ => Err(ChangeRejected::WitnessNeeded.into()),
    }
}
