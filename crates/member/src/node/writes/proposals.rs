//! [`Proposals`]: the way into the raft thread, for entries and read indexes.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use tokio::sync::oneshot;

use super::admission::Permit;
use super::proposal_meter::ProposalMeter;
use super::proposal_trace::{ProposalTrace, Stages};
use crate::node::error::NodeError;
use crate::node::messages::{RaftInput, Waiter};
use crate::node::shared::Shared;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etcd_base::types::MemberId;
use etcd_core::auth::Caller;
use etcd_core::machine::{APPLY_LEVEL, ApplyError, Command, KeySpaceError, Request, Response};
use etcd_core::raft::{CoreStatus, Proposal};
use etcd_platform::metrics;
use etcd_platform::traces::Waiting;

#[derive(Clone)]
pub(crate) struct Proposals {
    pub(crate) shared: Arc<Shared>,
}

impl Proposals {
    /// Proposes a command as the member itself, without admission control. If `term` is given, the
    /// member must be the leader of that term.
    pub(crate) fn propose(
        &self,
        term: Option<u64>,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        self.propose_with(term, None, Caller::Member, command)
    }

    pub(crate) fn propose_with(
        &self,
        term: Option<u64>,
        permit: Option<Box<Permit>>,
        caller: Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        let meter = ProposalMeter::begin((&command).into(), Instant::now());
        // Sent before waiting. Otherwise the command would be kept in memory as long as the caller
        // waits.
        let trace = ProposalTrace::begin();
        let stages = trace.as_ref().map(|trace| trace.stages.clone());
        let sent = self.send_proposal(term, caller, command, stages, permit);
        async move {
            let result = match sent {
                // The raft thread enforces the timeout, so no timer is needed here.
                Ok(response) => response.await.unwrap_or(Err(NodeError::Stopped)),
                Err(error) => Err(error),
            };
            meter.end(&result);
            drop(trace);
            result
        }
    }

    fn send_proposal(
        &self,
        only_in_term: Option<u64>,
        caller: Caller,
        command: Command,
        stages: Option<Stages>,
        permit: Option<Box<Permit>>,
    ) -> Result<oneshot::Receiver<Result<Response, NodeError>>, NodeError> {
        let id = self.shared.request_ids.next();
        let view = self.shared.published.load();
        let mut header = caller.into_header(id, &view.auth);
        header.time_milliseconds = Timestamp::now().as_millisecond().unsigned_abs();
        let mut request = Request { header, command };
        if request.depends_on_level(&view.auth) {
            request.header.apply_level = APPLY_LEVEL;
        }
        if !request.is_utf8() {
            return Err(NodeError::InvalidUtf8);
        }
        if request.keeps_deleted_key() {
            return Err(ApplyError::Mvcc(KeySpaceError::KeyNotFound).into());
        }
        let data = request.to_data();
        let bytes_max = self.shared.settings.request_bytes_max;
        if data.len() > bytes_max.saturating_add(request.extension_bytes())
            || !request.is_storable()
        {
            return Err(NodeError::RequestTooLarge);
        }
        let (responder, response) = oneshot::channel();
        self.send(RaftInput::Propose(Proposal {
            id,
            data,
            waiter: Box::new(Waiter {
                stages,
                permit,
                responder,
                is_forwarded: false,
            }),
            only_in_term,
        }))?;
        Ok(response)
    }

    /// Waits until the view includes every write acknowledged before this call.
    pub(crate) async fn read_index(&self) -> Result<(), NodeError> {
        if self.shared.raft_status.is_sole_leader() {
            Ok(())
        } else {
            self.read_index_from_raft().await
        }
    }

    /// Like [`Self::read_index`], but always goes through the raft thread, which proves that it is
    /// alive.
    pub(crate) async fn read_index_from_raft(&self) -> Result<(), NodeError> {
        let _span = Waiting::begin("read index");
        let (responder, response) = oneshot::channel();
        self.send(RaftInput::Read(responder))?;
        // The raft thread enforces the timeout.
        let response = response.await.unwrap_or(Err(NodeError::Stopped));
        match &response {
            Ok(()) | Err(NodeError::Stopped) => {}
            Err(NodeError::Timeout) => metrics::global().slow_read_indexes.inc(),
            Err(_) => metrics::global().read_indexes_failed.inc(),
        }
        response
    }

    /// Waits until a quorum has confirmed the leader, however far the apply thread lags.
    pub(crate) async fn confirm_leader(&self) -> Result<(), NodeError> {
        let (responder, response) = oneshot::channel();
        self.send(RaftInput::ConfirmLeader(responder))?;
        response.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Raises a NOSPACE alarm for this member. A learner keeps applying instead: it must not stop
    /// the voters.
    pub(crate) async fn raise_no_space(&self) {
        if !self.shared.is_voter() {
            return;
        }
        // Log and raise it only for the first rejected call.
        if !self.shared.view().alarms.is_raised(AlarmType::Nospace) {
            tracing::warn!(
                message_id = etcd_platform::logging::message_id::QUOTA_EXCEEDED,
                "quota-size-bytes" = self.shared.settings.quota_bytes.unwrap_or_default(),
                "message exceeded backend quota; raising alarm"
            );
        }
        self.activate_no_space().await;
    }

    /// Activates NOSPACE and records that the member, not an operator, raised it, so that the alarm
    /// can be cleared when space is available again.
    pub(crate) async fn activate_no_space(&self) {
        let (own, repairs) = (self.shared.identity.member_id, &self.shared.repairs);
        // Hold the lock until the entry is applied, so that an alarm that is not active yet is not
        // mistaken for a cleared one.
        let _raising = repairs.raising_alarm.read().await;
        repairs.update(|state| state.has_raised_no_alarm = false);
        if repairs.needs_saving() {
            let repairs = repairs.clone();
            let _ = tokio::task::spawn_blocking(move || repairs.save()).await;
        }
        self.set_alarm(AlarmAction::Activate, AlarmType::Nospace, own)
            .await;
    }

    pub(crate) async fn set_alarm(&self, action: AlarmAction, alarm: AlarmType, member: MemberId) {
        let set = Command::Alarm(AlarmRequest {
            action: action as i32,
            member_id: member.0,
            alarm: alarm as i32,
        });
        if let Err(error) = self.propose(None, set).await {
            tracing::warn!(%error, ?action, "failed to change alarm");
        }
    }

    /// The state of raft; on the leader with the progress of all members.
    pub(crate) async fn replication(&self) -> Result<CoreStatus, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send(RaftInput::Status(responder))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    pub(crate) fn send(&self, input: RaftInput) -> Result<(), NodeError> {
        self.shared.raft.try_send(input).map_err(NodeError::from)
    }
}
