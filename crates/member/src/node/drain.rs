//! The clients of a member that is to be removed go on at others first. Afterwards it hears of no result any more, and
//! calls that are under way there fail.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, StatusCode};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::node::handle::NodeHandle;
use crate::node::messages::RaftInput;
use crate::node::threads::raft::status::Role;
use etcd_base::types::MemberId;
use etcd_core::membership::Member;

/// Where a member is asked to send its clients away. Followed by the ID of another member, it asks the leader to let that
/// member's calls finish.
pub const DRAIN_PATH: &str = "/members/farewell";
/// A member that takes longer for that is removed all the same.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which the calls at a member finish that cannot send its clients away.
const LAST_CALLS: Duration = Duration::from_millis(100);
/// Maximum time for which writes wait because another member leaves.
const HOLD_MAX: Duration = Duration::from_millis(400);
/// Delay before a member that leaves is looked for again.
const LOOK_AGAIN: Duration = Duration::from_millis(5);
/// Time in which the connections of a member end that has begun to refuse new ones.
const LAST_CONNECTIONS: Duration = Duration::from_millis(50);

impl NodeHandle {
    /// Has the clients of a member go on at others. Returns when their calls have ended.
    pub(crate) async fn relieve_clients(&self, id: MemberId) {
        let membership = self.view().membership.clone();
        let Some(member) = membership.member(id) else {
            return;
        };
        if id == self.identity().member_id {
            return self.send_clients_away().await;
        }
        if self.peers().connected_since(id).is_none() {
            return;
        }
        let Some(request) = self.drain(DRAIN_PATH.to_owned()) else {
            return;
        };
        let asking = self.shared.ask(member, &request);
        match timeout(DRAIN_TIMEOUT, asking).await {
            // etcd in Go does not know the request.
            Ok(Ok(reply)) if reply.status() == StatusCode::NOT_FOUND => {}
            _ => return,
        }
        if self.status().role == Role::Leader {
            self.let_calls_finish(id).await;
        } else if let Some(request) = self.drain(format!("{DRAIN_PATH}/{}", id.0)) {
            let asking = self.shared.ask_leader(&request, |_| true);
            let _ = timeout(DRAIN_TIMEOUT, asking).await;
        }
    }

    fn drain(&self, path: String) -> Option<Request<Bytes>> {
        let request = Request::post(path)
            .header("x-etcd-cluster-id", self.identity().cluster_id.to_string())
            .body(Bytes::new());
        request.ok()
    }

    /// Sends the clients of this member to others. Returns when their calls have ended.
    pub async fn send_clients_away(&self) {
        let (done, ended) = oneshot::channel();
        if self.shared.drains.send(done).await.is_ok() {
            let _ = ended.await;
        }
    }

    /// Lets the calls at a member finish that is about to be removed, and cannot send its clients away: etcd in Go serves
    /// them until its process ends, and cuts them off. So this leader holds back the writes that other members bring. A
    /// client then waits at a member that stays, and not at the one that leaves, until that one is gone.
    pub async fn let_calls_finish(&self, leaving: MemberId) {
        let membership = self.view().membership.clone();
        let Some(member) = membership.member(leaving).cloned() else {
            return;
        };
        let until = Instant::now() + HOLD_MAX;
        if self.send(RaftInput::HoldWrites { leaving, until }).is_err() {
            return;
        }
        tracing::info!(
            "leaving-member-id" = %leaving,
            "holding back writes until the calls at a member that is being removed have ended"
        );
        sleep(LAST_CALLS).await;
        let handle = self.clone();
        tokio::spawn(async move {
            let _ = timeout(HOLD_MAX, handle.until_gone(&member)).await;
            let _ = handle.send(RaftInput::ReleaseWrites);
            tracing::info!("leaving-member-id" = %leaving, "writes go on");
        });
    }

    /// Returns once a member that is being removed is gone, and its clients know it.
    async fn until_gone(&self, member: &Member) {
        let request = Request::get("/version").body(Bytes::new());
        let Ok(request) = request else {
            return;
        };
        while self.shared.ask(member, &request).await.is_ok() {
            sleep(LOOK_AGAIN).await;
        }
        sleep(LAST_CONNECTIONS).await;
    }
}
