//! The KV service.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryFutureExt;
use tonic::Status;

use super::kv_response::{DeleteResponsePieces, KvResponse, TxnResponsePieces};
use super::read::ReadResponse;
use super::services::Services;
use super::slow;
use super::status;
use etcd_accounting::CallStage;
use etcd_base::pb::etcdserverpb::{
    AlarmType, CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, PutResponse,
    RangeRequest, TxnRequest,
};
use etcd_base::pb::text::Redacted;
use etcd_core::auth::Caller;
use etcd_core::machine::{Command, Response, cost_bytes};
use etcd_core::mvcc::{
    MvccError, Operations, check_delete, check_put, check_range, check_txn, is_read_only,
    is_serializable, only_reads,
};
use etcd_http::grpc::Context;
use etcd_platform::metrics::{self, Request};

impl Services {
    pub(super) async fn range(
        self: &Arc<Self>,
        context: &Context,
        request: RangeRequest,
    ) -> Result<ReadResponse, Status> {
        if request.serializable {
            self.admit_learner(context)?
        } else {
            self.admit_replica(context)?
        }
        check_range(&request).map_err(status::of)?;
        let began = Instant::now();
        let result = self.read_range(context, &request).await;
        self.count_read(Request::Range, began.elapsed(), Redacted(&request), &result);
        result
    }

    /// Counts a read, and logs it if it was slow.
    fn count_read(
        &self,
        kind: Request,
        took: Duration,
        request: impl Display,
        result: &Result<ReadResponse, Status>,
    ) {
        let metrics = metrics::global();
        metrics.observe_request(kind, result.is_ok(), took.as_secs_f64());
        let expected = self.limits.warning_apply_duration;
        if took > expected {
            slow::log_read(kind, took, expected, request, result);
        }
    }

    async fn read_range(
        self: &Arc<Self>,
        context: &Context,
        request: &RangeRequest,
    ) -> Result<ReadResponse, Status> {
        self.linearize(context, request.serializable).await?;
        let began = Instant::now();
        let result = self
            .respond(context, request)
            .or_else(|error| Box::pin(self.retry_read(context, request, error)))
            .await;
        let seconds = began.elapsed().as_secs_f64();
        self.count_reads(&Operations::RANGE);
        metrics::global().observe_range(result.is_ok(), seconds);
        result
    }

    async fn linearize(&self, context: &Context, is_serializable: bool) -> Result<(), Status> {
        if !is_serializable {
            context.meter.enter(CallStage::Raft);
            self.node.read_index().await?;
        }
        context.meter.enter(CallStage::Response);
        Ok(())
    }

    pub(super) fn count_reads(&self, done: &Operations) {
        metrics::global().ranges.add(done.ranges);
        if done.txns > 0 {
            metrics::global().txns.add(done.txns);
        }
    }

    pub(super) async fn put(
        &self,
        context: &Context,
        request: PutRequest,
    ) -> Result<PutResponse, Status> {
        let checked = check_put(&request);
        let command = Command::Put(request);
        self.check_quota(&command).await?;
        checked.map_err(status::of)?;
        self.propose(context, command).await
    }

    pub(super) async fn delete_range(
        self: &Arc<Self>,
        context: &Context,
        request: DeleteRangeRequest,
    ) -> Result<DeleteResponsePieces, Status> {
        check_delete(&request).map_err(status::of)?;
        let (caller, command) = (self.caller(context).await?, Command::DeleteRange(request));
        let response = self.propose_as(&context.meter, caller, command).await?;
        self.respond_to_write(context, response).await
    }

    pub(super) async fn txn(
        self: &Arc<Self>,
        context: &Context,
        request: TxnRequest,
    ) -> Result<TxnResponsePieces, Status> {
        let is_replica_read = self.node.is_read_replica() && only_reads(&request);
        if is_replica_read {
            self.admit_replica(context)?
        } else {
            self.check_call(context)?
        }
        let checked = check_txn(&request, self.limits.txn_ops_max);
        if is_read_only(&request) {
            context.meter.leave_order();
            checked.map_err(status::of)?;
            let result = self.read_only_txn(context, &request).await;
            return result.map(TxnResponsePieces::Read);
        }
        if is_replica_read {
            context.meter.leave_order();
            checked.map_err(status::of)?;
            return Box::pin(self.nested_read(context, request)).await;
        }
        let command = Command::Txn(request);
        self.check_quota(&command).await?;
        checked.map_err(status::of)?;
        let caller = self.caller(context).await?;
        self.check_kept_values(&caller, &command)?;
        let response = self.propose_as(&context.meter, caller, command).await?;
        self.respond_to_write(context, response).await
    }

    /// Every member holds the copies that `ignore_value` makes until its next checkpoint.
    fn check_kept_values(&self, caller: &Caller, command: &Command) -> Result<(), Status> {
        let (view, bytes_max) = (self.node.view(), self.node.clients().memory_budget_bytes());
        match command {
            Command::Txn(txn) if view.mvcc.kept_bytes(txn) > bytes_max => {
                // The refusal would reveal something about the keys.
                (view.auth.check_txn(caller, txn, &|_| Ok(()))).map_err(status::of)?;
                Err(status::kept_values_too_large(bytes_max))
            }
            _ => Ok(()),
        }
    }

    /// Serves a nested transaction that only reads, on a read replica. A voter proposes such a
    /// transaction instead, as etcd does.
    async fn nested_read(
        self: &Arc<Self>,
        context: &Context,
        request: TxnRequest,
    ) -> Result<TxnResponsePieces, Status> {
        self.linearize(context, false).await?;
        let caller = self.caller(context).await?;
        loop {
            let view = self.node.view();
            if view.alarms.is_raised(AlarmType::Corrupt) {
                return Err(status::of(etcd_core::machine::ApplyError::Corrupt));
            }
            if view.auth.is_enabled() {
                view.auth
                    .check_txn(&caller, &request, &|_| Ok(()))
                    .map_err(status::of)?;
            }
            match self
                .node
                .read_nested(&context.meter, view, request.clone())
                .await?
            {
                Err(MvccError::Stale) => {}
                response => {
                    return self
                        .respond_to_write(context, response.map_err(status::of)?)
                        .await;
                }
            }
        }
    }

    /// Builds the response to a write, including any ranges that the apply thread left to be read
    /// later.
    async fn respond_to_write<R: TryFrom<Response>>(
        self: &Arc<Self>,
        context: &Context,
        response: Response,
    ) -> Result<KvResponse<R>, Status> {
        match response {
            Response::Deferred(deferred) => Box::pin(self.respond_deferred(context, deferred))
                .await
                .map(KvResponse::Read),
            response => self.complete(response).map(KvResponse::Written),
        }
    }

    async fn read_only_txn(
        self: &Arc<Self>,
        context: &Context,
        request: &TxnRequest,
    ) -> Result<ReadResponse, Status> {
        self.linearize(context, is_serializable(request)).await?;
        let began = Instant::now();
        let result = self
            .respond(context, request)
            .or_else(|error| Box::pin(self.retry_read(context, request, error)))
            .await;
        let took = began.elapsed();
        let ranges = result
            .as_ref()
            .map_or(0, |response| response.about.pairs.len());
        self.count_reads(&Operations::of_read_only(request, ranges));
        self.count_read(Request::ReadonlyTxn, took, Redacted(request), &result);
        result
    }

    pub(super) async fn compact(
        &self,
        context: &Context,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Status> {
        self.propose(context, Command::Compaction(request)).await
    }

    /// Rejects requests that would exceed the quota, and raises the corresponding alarm.
    pub(super) async fn check_quota(&self, command: &Command) -> Result<(), Status> {
        let cost_bytes = cost_bytes(command);
        if cost_bytes == 0 {
            return Ok(());
        }
        let state = || {
            let view = self.node.view();
            let fits = self
                .limits
                .quota_bytes
                .is_none_or(|quota| view.counted_bytes + cost_bytes < quota);
            (fits, view.alarms.is_raised(AlarmType::Nospace))
        };
        let (fits, has_alarm) = state();
        if fits {
            // On a full disk, reject the write before it is proposed, because even a rejected entry
            // takes space in the log. Catch up first: the alarm may just have been disarmed through
            // another member.
            let is_rejected = has_alarm
                && self.node.disk_space().is_full
                && Box::pin(self.node.read_index()).await.is_ok()
                && state().1;
            return if is_rejected {
                Err(status::no_space())
            } else {
                Ok(())
            };
        }
        // A member that is behind may have yet to apply the compaction that makes room.
        if Box::pin(self.node.read_index()).await.is_ok() {
            if state().0 {
                return Ok(());
            }
            self.node.raise_no_space().await;
        }
        Err(status::no_space())
    }
}
