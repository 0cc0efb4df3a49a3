//! [`Observer`]: what a member knows about itself. It changes nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::Guard;

use crate::node::clock::Clock;
use crate::node::error::NodeError;
use crate::node::settings::{Identity, Settings};
use crate::node::threads::apply::status::ApplyStatus;
use crate::node::threads::checkpoint::status::CheckpointStatus;
use crate::node::threads::raft::status::{RaftStatus, Role};
use crate::node::threads::wal::status::WalStatus;
use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::types::MemberId;
use etcd_core::machine::Published;
use etcd_peer::Peers;

/// The member's status in cluster and log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// ID of the leader; 0: none.
    pub leader: u64,
    /// Term of the last applied entry, as etcd reports it.
    pub term: u64,
    /// The term in which this member leads; 0 if it does not.
    pub led_term: u64,
    /// Index of the last entry known to be committed.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the last entry in a durable checkpoint.
    pub checkpoint_index: u64,
}

/// The member's identity, its connections, and the statuses that its threads publish. Only a thread
/// itself can write its status.
pub(crate) struct Observer {
    pub(crate) identity: Identity,
    pub(crate) clock: Clock,
    pub(crate) election_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) raft_status: Arc<RaftStatus>,
    pub(crate) wal_status: WalStatus,
    /// The state as of the last applied entry.
    pub(crate) published: Arc<ApplyStatus>,
    pub(crate) checkpoint_status: CheckpointStatus,
    peers: Peers,
}

impl Observer {
    pub(crate) fn new(
        identity: Identity,
        clock: Clock,
        raft_status: Arc<RaftStatus>,
        published: Arc<ApplyStatus>,
        peers: Peers,
        settings: &Settings,
    ) -> Self {
        Self {
            identity,
            clock,
            election_timeout: settings.election_timeout,
            request_timeout: settings.request_timeout(),
            raft_status,
            wal_status: WalStatus::default(),
            checkpoint_status: CheckpointStatus::new(published.applied_index()),
            published,
            peers,
        }
    }

    pub(crate) fn id(&self) -> MemberId {
        self.identity.member_id
    }

    /// The state as of the last applied entry.
    pub(crate) fn view(&self) -> Arc<Published> {
        Guard::into_inner(self.published.load())
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft_status.role() == Role::Leader
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.view()
            .membership
            .voters()
            .any(|it| it.id == self.identity.member_id.0)
    }

    pub(crate) fn is_connected(&self, id: MemberId) -> bool {
        self.connected_since(id).is_some()
    }

    pub(crate) fn connected_since(&self, id: MemberId) -> Option<Instant> {
        self.peers.connected_since(id)
    }

    /// See [`Peers::new_connection`].
    pub(crate) async fn new_connection(&self) {
        self.peers.new_connection().await;
    }

    pub(crate) fn connected_voters(&self) -> Vec<MemberId> {
        let voters = self.view().membership.voter_ids().into_iter();
        voters.filter(|id| self.is_connected(*id)).collect()
    }

    /// Whether there is a NOSPACE alarm in this member's name.
    pub(crate) fn has_no_space_alarm(&self) -> bool {
        let alarms = self.view().alarms.list(AlarmType::Nospace as i32);
        alarms
            .iter()
            .any(|it| it.member_id == self.identity.member_id.0)
    }

    pub(crate) fn status(&self) -> Status {
        let applied_index = self.published.applied_index();
        Status {
            role: self.raft_status.role(),
            leader: self.raft_status.leader(),
            term: self.published.term(),
            led_term: self.raft_status.led_term(),
            commit_index: self.raft_status.commit_index(),
            applied_index,
            checkpoint_index: self.checkpoint_status.index(),
        }
    }

    /// The likely reason why a write timed out just now.
    pub(crate) fn timeout(&self) -> NodeError {
        let waited = self.request_timeout;
        let milliseconds = |duration: Duration| duration.as_millis() as u64;
        let began = self
            .clock
            .now_milliseconds()
            .saturating_sub(milliseconds(waited));
        let led_since = self.raft_status.led_since();
        let unsettled = led_since.saturating_sub(2 * milliseconds(self.election_timeout));
        if (unsettled..led_since).contains(&began) {
            return NodeError::TimeoutLeaderFailed;
        }
        let is_connected = |id: u64| {
            let since = self.peers.connected_since(MemberId(id));
            since.is_some_and(|since| since.elapsed() >= waited)
        };
        let membership = self.published.load().membership.clone();
        let own = self.identity.member_id.0;
        let is_cut_off = match self.raft_status.leader() {
            0 => false,
            leader if leader == own => {
                let others = membership.voters().filter(|voter| voter.id != own);
                let connected = others.filter(|voter| is_connected(voter.id)).count();
                connected < membership.voters().count() / 2 && membership.witness().is_none()
            }
            leader => !is_connected(leader),
        };
        if is_cut_off {
            NodeError::TimeoutConnectionLost
        } else {
            NodeError::Timeout
        }
    }
}
