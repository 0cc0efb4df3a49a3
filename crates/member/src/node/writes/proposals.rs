//! [`Proposals`]: the way into the raft thread, for entries and read indexes.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use tokio::sync::oneshot;

use super::admission::Permit;
use super::proposal_meter::ProposalMeter;
use super::proposal_trace::{ProposalTrace, Stages};
use super::request_id::RequestIds;
use crate::node::error::NodeError;
use crate::node::messages::{RaftInput, Waiter};
use crate::node::observer::Observer;
use crate::node::queue::Sender;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::auth::Caller;
use etcd_core::lease::checkpoint_request;
use etcd_core::machine::{APPLY_LEVEL, ApplyError, Command, KeySpaceError, Request, Response};
use etcd_core::raft::{CoreStatus, Proposal};
use etcd_platform::metrics;
use etcd_platform::traces::Waiting;

pub(crate) struct Proposals {
    observer: Arc<Observer>,
    raft: Sender<RaftInput>,
    request_ids: RequestIds,
    request_bytes_max: usize,
}

impl Proposals {
    pub(crate) fn new(
        observer: Arc<Observer>,
        raft: Sender<RaftInput>,
        request_ids: RequestIds,
        request_bytes_max: usize,
    ) -> Self {
        Self {
            observer,
            raft,
            request_ids,
            request_bytes_max,
        }
    }

    pub(crate) fn next_request_id(&self) -> u64 {
        self.request_ids.next()
    }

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
        let id = self.request_ids.next();
        let view = self.observer.published.load();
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
        let bytes_max = self.request_bytes_max;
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
        if self.observer.raft_status.is_sole_leader() {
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

    /// Records the remaining seconds of leases in the log; 0: the full TTL. Only the leader of
    /// `term` may.
    pub(crate) fn propose_lease_checkpoint(
        &self,
        term: u64,
        remaining: &[(LeaseId, i64)],
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        self.propose(
            Some(term),
            Command::LeaseCheckpoint(checkpoint_request(remaining)),
        )
    }

    /// The state of raft; on the leader with the progress of all members.
    pub(crate) async fn replication(&self) -> Result<CoreStatus, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send(RaftInput::Status(responder))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    pub(crate) fn send(&self, input: RaftInput) -> Result<(), NodeError> {
        self.raft.try_send(input).map_err(NodeError::from)
    }
}
