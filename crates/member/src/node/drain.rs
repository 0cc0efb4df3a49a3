//! Drains a member before it is removed: its clients fail over to other members first. A removed
//! member receives no more results, so its in-flight requests would fail.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, StatusCode};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::node::messages::RaftInput;
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::threads::raft::status::Role;
use crate::node::writes::proposals::Proposals;
use etcd_base::types::MemberId;
use etcd_core::membership::Member;

/// The path that asks a member to drain its clients. Followed by the ID of another member, it asks
/// the leader to let that member's in-flight requests finish.
pub const DRAIN_PATH: &str = "/members/farewell";
/// A member that takes longer to drain is removed anyway.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Grace period for in-flight requests on a member that cannot drain its clients.
const CALL_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Maximum time for which writes are paused while another member leaves.
const HOLD_MAX: Duration = Duration::from_millis(400);
/// Interval at which a leaving member is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Grace period for the open connections of a member that has begun to refuse new ones.
const CONNECTION_GRACE_PERIOD: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct Drain {
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    client: Arc<PeerClient>,
    /// Each gets its response when the in-flight calls of this member have finished.
    requests: mpsc::Sender<oneshot::Sender<()>>,
}

impl Drain {
    pub(crate) fn new(
        observer: Arc<Observer>,
        proposals: Arc<Proposals>,
        client: Arc<PeerClient>,
        requests: mpsc::Sender<oneshot::Sender<()>>,
    ) -> Self {
        Self {
            observer,
            proposals,
            client,
            requests,
        }
    }

    /// Drains the clients of a member. Returns when their requests have finished.
    pub(crate) async fn drain_clients(&self, id: MemberId) {
        let membership = self.observer.view().membership.clone();
        let Some(member) = membership.member(id) else {
            return;
        };
        if id == self.observer.id() {
            return self.drain_own_clients().await;
        }
        if self.observer.connected_since(id).is_none() {
            return;
        }
        let Some(request) = self.request(DRAIN_PATH.to_owned()) else {
            return;
        };
        let asking = self.client.ask(member, &request);
        match timeout(DRAIN_TIMEOUT, asking).await {
            // Upstream etcd does not support this request. Its learners have no writes to finish.
            Ok(Ok(responder))
                if responder.status() == StatusCode::NOT_FOUND && !member.is_learner => {}
            _ => return,
        }
        if self.observer.status().role == Role::Leader {
            self.pause_writes_for_removal(id).await;
        } else if let Some(request) = self.request(format!("{DRAIN_PATH}/{}", id.0)) {
            let asking = self.client.ask_leader(&request, |_| true);
            let _ = timeout(DRAIN_TIMEOUT, asking).await;
        }
    }

    fn request(&self, path: String) -> Option<Request<Bytes>> {
        let request = Request::post(path)
            .header(
                "x-etcd-cluster-id",
                self.observer.identity.cluster_id.to_string(),
            )
            .body(Bytes::new());
        request.ok()
    }

    /// Drains the clients of this member. Returns when their requests have finished.
    pub async fn drain_own_clients(&self) {
        let (done, ended) = oneshot::channel();
        if self.requests.send(done).await.is_ok() {
            let _ = ended.await;
        }
    }

    /// Lets in-flight requests finish on a member that is about to be removed and cannot drain:
    /// upstream etcd serves clients until its process exits, and then drops their connections. This
    /// leader therefore pauses writes proposed by other members. Clients then wait on a remaining
    /// member, not on the leaving one, until that one has exited.
    pub async fn pause_writes_for_removal(&self, leaving: MemberId) {
        let membership = self.observer.view().membership.clone();
        let Some(member) = membership.member(leaving).cloned() else {
            return;
        };
        let until = Instant::now() + HOLD_MAX;
        if self
            .proposals
            .send(RaftInput::HoldWrites { leaving, until })
            .is_err()
        {
            return;
        }
        tracing::info!(
            "leaving-member-id" = %leaving,
            "pausing writes to drain a member that is being removed"
        );
        sleep(CALL_GRACE_PERIOD).await;
        let drain = self.clone();
        tokio::spawn(async move {
            let _ = timeout(HOLD_MAX, drain.until_gone(&member)).await;
            let _ = drain.proposals.send(RaftInput::ReleaseWrites);
            tracing::info!("leaving-member-id" = %leaving, "resumed writes");
        });
    }

    /// Returns once a member that is being removed has exited and its clients have noticed.
    async fn until_gone(&self, member: &Member) {
        let request = Request::get("/version").body(Bytes::new());
        let Ok(request) = request else {
            return;
        };
        while self.client.ask(member, &request).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
        sleep(CONNECTION_GRACE_PERIOD).await;
    }
}
