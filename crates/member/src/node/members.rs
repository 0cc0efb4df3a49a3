//! [`Members`]: changes of the membership and of the leader. A membership change is checked first,
//! so that it does not lose quorum by mistake, and then appended to the log after those before it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, StatusCode};
use tokio::sync::oneshot;

use crate::node::drain::Drain;
use crate::node::error::NodeError;
use crate::node::messages::{RaftInput, Waiter};
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::settings::Settings;
use crate::node::threads::raft::status::Role;
use crate::node::witness::removal::check_before_removal;
use crate::node::writes::proposals::Proposals;
use etcd_base::types::MemberId;
use etcd_core::machine::ApplyError;
use etcd_core::membership::{ChangeRejected, ConfigurationChange, MembershipError, check_learner};
use etcd_core::raft::Proposal;
use etcd_platform::metrics;

pub struct Members {
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    client: Arc<PeerClient>,
    drain: Drain,
    learners_max: usize,
    /// Whether changes that could lose quorum are rejected.
    is_strict: bool,
}

impl Members {
    pub(crate) fn new(
        observer: Arc<Observer>,
        proposals: Arc<Proposals>,
        client: Arc<PeerClient>,
        drain: Drain,
        settings: &Settings,
    ) -> Self {
        Self {
            observer,
            proposals,
            client,
            drain,
            learners_max: settings.learners_max,
            is_strict: settings.strict_reconfiguration,
        }
    }

    /// Changes the membership. Returns once the view contains the change.
    pub async fn change(&self, change: ConfigurationChange) -> Result<(), NodeError> {
        match &change {
            ConfigurationChange::Promote(id) => return self.promote_learner(*id, None).await,
            _ => self.check_quorum(&change)?,
        }
        if let ConfigurationChange::Remove(id) = change {
            check_before_removal(&self.observer, &self.client, id).await?;
            let leader = self.observer.status().leader;
            if id.0 == leader {
                // Saves an election timeout. If it fails, the cluster elects a new leader after the
                // removal.
                let _ = self
                    .replace_leader(leader, RaftInput::RequestLeadershipTransfer)
                    .await;
            }
            self.drain.drain_clients(id).await;
        }
        let deadline = Instant::now() + self.observer.request_timeout;
        loop {
            match self.propose_change(&change).await {
                // The old leader may be dead, and so the change no longer safe.
                Err(NodeError::LeaderChanged) if Instant::now() < deadline => {
                    self.check_quorum(&change)?
                }
                outcome => return outcome,
            }
        }
    }

    /// Promotes a learner. `token` is the client's: a leader that runs etcd checks it as well.
    pub async fn promote_learner(
        &self,
        id: MemberId,
        token: Option<&HeaderValue>,
    ) -> Result<(), NodeError> {
        // Only the leader knows the progress of a learner.
        if self.observer.status().role != Role::Leader {
            return self.promote_through_leader(id, token).await;
        }
        let promoted = self.promote(id, &ConfigurationChange::Promote(id)).await;
        let metrics = metrics::global();
        match &promoted {
            Err(NodeError::LeaderChanged) => return self.promote_through_leader(id, token).await,
            Ok(()) => metrics.learner_promote_successes.inc(),
            Err(error) => {
                let reason = error.to_string();
                metrics.learner_promote_failures.with(&[&reason]).inc();
            }
        }
        promoted
    }

    async fn promote(&self, id: MemberId, change: &ConfigurationChange) -> Result<(), NodeError> {
        self.check_learner(id).await?;
        self.check_quorum(change)?;
        self.propose_change(change).await
    }

    /// Promotes a learner if it has caught up. This member leads.
    pub(crate) async fn promote_if_ready(&self, id: MemberId) -> Result<(), NodeError> {
        let change = ConfigurationChange::Promote(id);
        let (learner, leader) = self.matched(id).await?;
        check_learner(learner, leader)?;
        self.check_quorum(&change)?;
        self.propose_change(&change).await
    }

    /// Transfers leadership to a member. Returns when that member leads.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), NodeError> {
        self.proposals.send(RaftInput::TransferLeader(to))?;
        let limit = self.observer.request_timeout;
        self.until_led(limit, |leader| leader == to.0).await?;
        Ok(())
    }

    /// Transfers leadership to any member that can take it, because this one is about to stop.
    /// Returns the new leader.
    pub async fn transfer_to_any(&self) -> Result<MemberId, NodeError> {
        let own = self.observer.id().0;
        self.replace_leader(own, RaftInput::Leave).await
    }

    /// Asks raft to transfer leadership, and returns as soon as any member but `old` leads.
    async fn replace_leader(&self, old: u64, transfer: RaftInput) -> Result<MemberId, NodeError> {
        self.proposals.send(transfer)?;
        // Each attempt takes raft up to one election timeout.
        let limit = 2 * self.observer.election_timeout;
        self.until_led(limit, |leader| leader != old && leader != 0)
            .await
    }

    async fn until_led(
        &self,
        limit: Duration,
        by: impl Fn(u64) -> bool,
    ) -> Result<MemberId, NodeError> {
        let mut leader = self.observer.raft_status.leader_changes();
        let changed = leader.wait_for(|leader| by(*leader));
        match tokio::time::timeout(limit, changed).await {
            Ok(Ok(leader)) => Ok(MemberId(*leader)),
            Ok(Err(_)) => Err(NodeError::Stopped),
            Err(_) => Err(NodeError::TransferTimeout),
        }
    }

    async fn propose_change(&self, change: &ConfigurationChange) -> Result<(), NodeError> {
        let id = self.proposals.next_request_id();
        let (responder, response) = oneshot::channel();
        self.proposals.send(RaftInput::ChangeMembers(Proposal {
            id,
            data: change.encode_with_limit(id, Some(self.learners_max)),
            waiter: Box::new(Waiter {
                stages: None,
                permit: None,
                responder,
                is_forwarded: false,
            }),
            only_in_term: None,
        }))?;
        response.await.unwrap_or(Err(NodeError::Stopped))?;
        Ok(())
    }

    fn check_quorum(&self, change: &ConfigurationChange) -> Result<(), NodeError> {
        if !self.is_strict {
            return Ok(());
        }
        let now = Instant::now();
        let connected_for = |id| {
            let since = self.observer.connected_since(id)?;
            Some(now.saturating_duration_since(since))
        };
        let own = self.observer.id();
        let membership = &self.observer.view().membership;
        let judged = membership.check_quorum(change, own, connected_for);
        if let Err(rejected) = &judged {
            tracing::warn!(
                "local-member-id" = %own,
                change = ?change,
                error = %rejected,
                "{}",
                reason(change, *rejected)
            );
        }
        Ok(judged?)
    }

    /// The last log indices of a learner and of this member, the leader.
    async fn matched(&self, learner: MemberId) -> Result<(u64, u64), NodeError> {
        let status = self.proposals.replication().await?;
        let matched = |id: u64| {
            let progress = status.progress.iter().find(|member| member.id == id);
            progress.map(|progress| progress.matched)
        };
        let leader = matched(status.id).ok_or(NodeError::NotLeader)?;
        let unknown = ApplyError::Membership(MembershipError::IdNotFound);
        Ok((matched(learner.0).ok_or(unknown)?, leader))
    }

    async fn check_learner(&self, id: MemberId) -> Result<(), NodeError> {
        let (learner, leader) = self.matched(id).await?;
        check_learner(learner, leader).inspect_err(|_| {
            tracing::error!(
                "learner-ready-percent" = learner as f64 / leader as f64,
                "ready-percent-threshold" = 0.9,
                "rejecting promote learner: learner is not ready"
            );
        })?;
        Ok(())
    }

    async fn promote_through_leader(
        &self,
        id: MemberId,
        token: Option<&HeaderValue>,
    ) -> Result<(), NodeError> {
        let request = promotion(id, token).map_err(|_| NodeError::Stopped)?;
        let is_final = |status| {
            matches!(
                status,
                StatusCode::OK | StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED
            )
        };
        let is_learner = || {
            self.observer
                .view()
                .membership
                .member(id)
                .map(|it| it.is_learner)
        };
        let before = self.observer.status();
        let was_learner = is_learner();
        let response = self.client.ask_leader(&request, is_final).await;
        let has_new_term = self.observer.status().term != before.term;
        let response = response.map_err(|error| match error {
            // A leader may have got the request.
            NodeError::NoLeader if before.leader != 0 || has_new_term => NodeError::Timeout,
            error => error,
        })?;
        let text = String::from_utf8_lossy(response.body());
        match response.status() {
            // Wait until the change is applied here as well.
            StatusCode::OK => self.proposals.read_index().await,
            StatusCode::NOT_FOUND => {
                Err(ApplyError::Membership(MembershipError::IdNotFound).into())
            }
            _ if text.contains("in sync") => Err(ChangeRejected::LearnerNotReady.into()),
            _ if text.contains(&MembershipError::TooManyForWitness.to_string()) => {
                Err(ApplyError::Membership(MembershipError::TooManyForWitness).into())
            }
            // The previous leader has committed the request, but has not responded.
            _ if has_new_term && was_learner == Some(true) => self.proposals.read_index().await,
            _ => Err(ApplyError::Membership(MembershipError::NotLearner).into()),
        }
    }
}

/// The request to the leader for a client with this token.
fn promotion(id: MemberId, token: Option<&HeaderValue>) -> http::Result<Request<Bytes>> {
    let mut request = Request::post(format!("/members/promote/{}", id.0));
    if let Some(token) = token {
        request = request.header(AUTHORIZATION, token);
    }
    request.body(Bytes::new())
}

/// etcd's log message for a rejected change.
fn reason(change: &ConfigurationChange, rejected: ChangeRejected) -> &'static str {
    use ConfigurationChange::{Add, Promote, Remove, Update};
    match (change, rejected) {
        (Add(_), ChangeRejected::Unhealthy) => {
            "rejecting member add request; local member has not been connected to majority peers, reconfigure breaks active \
             quorum"
        }
        (Add(_), _) => "rejecting member add request; not enough healthy members",
        (Promote(_), _) => "rejecting member promote request; not enough healthy members",
        (Remove(_) | Update(_), ChangeRejected::Unhealthy) => {
            "rejecting member remove request; local member has not been connected to all peers, reconfigure breaks active \
             quorum"
        }
        (Remove(_) | Update(_), _) => "rejecting member remove request; not enough healthy members",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader that runs etcd rejects promotions without it when authentication is enabled.
    #[test]
    fn a_promotion_takes_the_clients_token_to_the_leader() {
        let token = HeaderValue::from_static("abc.17");
        let request = promotion(MemberId(5), Some(&token)).unwrap();
        assert_eq!(request.uri(), "/members/promote/5");
        assert_eq!(request.headers()[AUTHORIZATION], token);
    }
}
