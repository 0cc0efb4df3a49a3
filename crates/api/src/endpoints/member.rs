//! The interface between HTTP endpoints and the member.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request};
use serde_json::Value;

use crate::rpc::{TokenKind, token_text, token_user};
use etcd_base::pb::etcdserverpb::{AlarmMember, AlarmType};
use etcd_base::pb::inspectpb::MemberReport;
use etcd_base::types::{ClusterId, LeaseId, MemberId};
use etcd_core::auth::Right;
use etcd_core::mvcc::KvHash;
use etcd_member::node::{
    CommandError, LeaseLeft, Meter, Node, NodeError, NodeHandle, Role, UnknownSender,
    WitnessCommand,
};
use etcd_platform::net::response::HttpResponse;

/// The member as seen by the HTTP endpoints. Implemented by the node, and by a stub in tests.
pub trait ServedMember: Clone + Send + Sync + 'static {
    /// Alarms raised by any member.
    fn alarms(&self) -> Vec<AlarmMember>;
    /// Whether there is a leader.
    fn has_leader(&self) -> bool;
    fn is_learner(&self) -> bool;
    fn is_read_replica(&self) -> bool;
    /// Waits until a linearizable read is possible.
    fn linearizable_read(&self) -> impl Future<Output = Result<(), NodeError>> + Send;
    /// `None` until it is decided.
    fn cluster_version(&self) -> Option<String>;
    /// The version of the storage format, once known.
    fn storage_version(&self) -> Option<String>;
    fn cluster_id(&self) -> ClusterId;
    /// Members sorted by ID, in the format of `/members`.
    fn members(&self) -> Vec<etcd_core::membership::Member>;
    fn member_id(&self) -> MemberId;
    /// Whether the cluster consists of this member, and possibly a witness.
    fn is_only_member(&self) -> bool;
    /// Whether authentication is known to be enabled.
    fn requires_login(&self) -> bool;
    /// Whether authentication is enabled, or may be because this member is still joining.
    fn may_require_login(&self) -> bool;
    /// Succeeds if the headers prove that a member has sent them.
    fn verify_sender(
        &self,
        headers: &HeaderMap,
    ) -> impl Future<Output = Result<(), UnknownSender>> + Send;
    /// Whether the user of a token has the root role.
    fn is_root(&self, kind: &TokenKind, token: &HeaderValue) -> impl Future<Output = bool> + Send;
    /// Ends a simple token on this member.
    fn log_out(&self, token: &HeaderValue) -> impl Future<Output = Result<(), NodeError>> + Send;
    /// Makes a learner a voting member. `token` is passed on to the leader.
    fn promote(
        &self,
        learner: MemberId,
        token: Option<&HeaderValue>,
    ) -> impl Future<Output = Result<(), NodeError>> + Send;
    /// Drains this member's clients before its removal.
    fn drain_own_clients(&self) -> impl Future<Output = ()> + Send;
    /// Pauses the writes of other members until the in-flight calls of a member that is being
    /// removed have finished.
    fn pause_writes_for_removal(&self, leaving: MemberId) -> impl Future<Output = ()> + Send;
    /// Whether a downgrade is in progress.
    fn is_downgrading(&self) -> bool;
    /// This member's status report for cluster diagnostics.
    fn report(&self) -> MemberReport;
    /// The same with no metrics.
    fn backups_report(&self) -> MemberReport;
    /// Serves a repair request of a corrupt member.
    fn serve_repair(&self, request: Request<Bytes>) -> impl Future<Output = HttpResponse> + Send;
    /// Changes or tests the witness.
    fn command_witness(
        &self,
        command: WitnessCommand,
    ) -> impl Future<Output = Result<String, CommandError>> + Send;
    /// Raft's state, in the format of `/debug/vars`.
    fn raft_status(&self) -> Value;
    /// The hash of the history up to `revision` (0: all), and the current revision.
    fn hash_kv(
        &self,
        revision: i64,
    ) -> impl Future<Output = Result<(KvHash, i64), NodeError>> + Send;
    /// Renews leases. Returns their TTLs; 0 for those that do not exist.
    fn keep_alive(
        &self,
        leases: &[LeaseId],
    ) -> impl Future<Output = Result<Vec<i64>, LeaseError>> + Send;
    /// Renews the leases that need no log entry for it. Returns their TTLs; 0 for all others.
    fn keep_live_alive(
        &self,
        leases: &[LeaseId],
    ) -> impl Future<Output = Result<Vec<i64>, NodeError>> + Send;
    /// The remaining time of a lease.
    fn lease_left(
        &self,
        lease: LeaseId,
        keys: bool,
    ) -> impl Future<Output = Result<Option<LeaseLeft>, LeaseError>> + Send;
}

/// Why a request about a lease, which another member has forwarded, has failed.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    /// etcd's error on members that do not track lease expiry.
    #[error("not a primary lessor")]
    NotLeader,
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl ServedMember for NodeHandle {
    fn alarms(&self) -> Vec<AlarmMember> {
        self.view().alarms.list(AlarmType::None as i32)
    }

    fn has_leader(&self) -> bool {
        self.status().leader != 0
    }

    fn is_learner(&self) -> bool {
        self.status().role == Role::Learner
    }

    fn is_read_replica(&self) -> bool {
        Node::is_read_replica(self)
    }

    async fn linearizable_read(&self) -> Result<(), NodeError> {
        self.probe().await
    }

    fn cluster_version(&self) -> Option<String> {
        self.view().membership.version().map(str::to_owned)
    }

    fn storage_version(&self) -> Option<String> {
        let view = self.view();
        view.membership.storage_version().map(str::to_owned)
    }

    fn cluster_id(&self) -> ClusterId {
        self.identity().cluster_id
    }

    fn members(&self) -> Vec<etcd_core::membership::Member> {
        self.view().membership.members().cloned().collect()
    }

    fn member_id(&self) -> MemberId {
        self.identity().member_id
    }

    fn is_only_member(&self) -> bool {
        let (view, own) = (self.view(), self.identity().member_id);
        view.membership.member(own).is_some() && view.membership.members().count() == 1
    }

    fn requires_login(&self) -> bool {
        self.is_auth_enabled()
    }

    fn may_require_login(&self) -> bool {
        let view = self.view();
        let own = view.membership.member(self.identity().member_id);
        !own.is_some_and(|it| it.is_published()) || self.is_auth_enabled()
    }

    async fn verify_sender(&self, headers: &HeaderMap) -> Result<(), UnknownSender> {
        self.senders.verify(headers).await
    }

    async fn is_root(&self, kind: &TokenKind, token: &HeaderValue) -> bool {
        let user = token_user(self, kind, token).await.ok().flatten();
        user.is_some_and(|user| self.view().auth.check_right(&user, Right::Root).is_ok())
    }

    async fn log_out(&self, token: &HeaderValue) -> Result<(), NodeError> {
        self.end_token(token_text(token)).await
    }

    async fn promote(
        &self,
        learner: MemberId,
        token: Option<&HeaderValue>,
    ) -> Result<(), NodeError> {
        self.members.promote_learner(learner, token).await
    }

    async fn drain_own_clients(&self) {
        self.drain.drain_own_clients().await;
    }

    async fn pause_writes_for_removal(&self, leaving: MemberId) {
        self.drain.pause_writes_for_removal(leaving).await;
    }

    fn is_downgrading(&self) -> bool {
        self.view().membership.downgrade().enabled
    }

    fn report(&self) -> MemberReport {
        Node::report(self)
    }

    fn backups_report(&self) -> MemberReport {
        MemberReport {
            status: Some(self.status_response()),
            backups: self.backups().all().to_vec(),
            ..MemberReport::default()
        }
    }

    async fn serve_repair(&self, request: Request<Bytes>) -> HttpResponse {
        self.repair_server.serve(request).await
    }

    async fn command_witness(&self, command: WitnessCommand) -> Result<String, CommandError> {
        self.witness.execute(command).await
    }

    fn raft_status(&self) -> Value {
        let status = self.status();
        let state = match status.role {
            Role::Leader => "StateLeader",
            Role::Candidate => "StateCandidate",
            Role::Follower | Role::Learner => "StateFollower",
        };
        serde_json::json!({
            "id": self.identity().member_id.to_string(),
            "term": status.term,
            "vote": format!("{:x}", status.leader),
            "commit": status.commit_index,
            "lead": format!("{:x}", status.leader),
            "raftState": state,
            "applied": status.applied_index,
            "progress": {},
            "leadtransferee": "0",
        })
    }

    async fn hash_kv(&self, revision: i64) -> Result<(KvHash, i64), NodeError> {
        let now = self.view().mvcc.revision();
        let hash = self.storage.hash_kv(&Meter::default(), revision).await?;
        Ok((hash, now))
    }

    async fn keep_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, LeaseError> {
        if self.status().role != Role::Leader {
            return Err(LeaseError::NotLeader);
        }
        Ok(self.leases.keep_alive(leases).await?)
    }

    async fn keep_live_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, NodeError> {
        self.leases.keep_live_alive(leases).await
    }

    async fn lease_left(
        &self,
        lease: LeaseId,
        keys: bool,
    ) -> Result<Option<LeaseLeft>, LeaseError> {
        if self.status().role != Role::Leader {
            return Err(LeaseError::NotLeader);
        }
        Ok(self.leases.left(lease, keys).await?)
    }
}
