//! [`NodeHandle`]: the interface of the member to the rest of the program.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::Guard;
use jiff::Timestamp;
use tokio::sync::{oneshot, watch};

use crate::node::admission::Permit;
use crate::node::disk_space::SpaceState;
use crate::node::error::{NodeError, StartError, failed};
use crate::node::messages::{AfterCheckpoint, ApplyInput, RaftInput, Waiter, WalTask};
use crate::node::passwords::Passwords;
use crate::node::proposal_meter::ProposalMeter;
use crate::node::proposal_trace::{ProposalTrace, Stages};
use crate::node::queue::Sender;
use crate::node::reads::frozen_view::FrozenView;
use crate::node::reads::read_pool::{LongRead, ReadKind};
use crate::node::settings::Identity;
use crate::node::shared::{Shared, Status};
use crate::node::startup::state::Received;
use crate::node::watches::Watches;
use etcd_accounting::{ClientAddress, Clients, Meter};
use etcd_base::disk::RealDisk;
use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etcd_base::pb::inspectpb::{UsageEntry, UsageRequest, UsageResponse};
use etcd_base::pb::raftpb::Message;
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::auth::{Access, AuthError, Caller, Right, Tokens};
use etcd_core::machine::{
    ApplyError, Command, KeySpaceError, Machine, Published, Request, Response,
};
use etcd_core::mvcc::{KvHash, MvccError};
use etcd_core::raft::Proposal;
use etcd_peer::Peers;
use etcd_platform::metrics;
use etcd_platform::systemd::Progress;
use etcd_platform::traces::Waiting;
use etcd_storage::store::{ImportSource, Store, Values};
use etcd_storage::wal::{LogTailer, Wal, WalError};

/// Leases whose keys are checked in one step; writes wait meanwhile.
const LEASES_PER_STEP_MAX: usize = 1_000;

/// How often a waiting health check looks whether an expensive entry is the cause.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// The member's public interface: proposals, reads, leases, maintenance. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    pub(crate) shared: Arc<Shared>,
    apply: Sender<ApplyInput>,
    wal: Sender<WalTask>,
}

impl NodeHandle {
    pub(crate) fn new(
        shared: Arc<Shared>,
        apply: Sender<ApplyInput>,
        wal: Sender<WalTask>,
    ) -> Self {
        Self { shared, apply, wal }
    }

    /// IDs and names, which never change while the process runs.
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// The current role, leader, term and indices.
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// Whether this member knows no leader, but knew one less than `time` ago.
    pub fn has_lost_leader_within(&self, time: Duration) -> bool {
        let status = &self.shared.raft_status;
        let since = status.led_since();
        let elapsed = self.shared.clock.now_milliseconds().saturating_sub(since);
        status.leader() == 0 && since != 0 && Duration::from_millis(elapsed) < time
    }

    /// The state as of the last applied entry.
    pub fn view(&self) -> Arc<Published> {
        Guard::into_inner(self.shared.published.load())
    }

    /// Records and history, for watchers that catch up.
    pub fn values(&self) -> &Arc<Values> {
        &self.shared.values
    }

    pub fn has_auto_compaction(&self) -> bool {
        self.shared.settings.auto_compaction.is_some()
    }

    /// Number of values known to be corrupt on disk.
    pub fn corrupt_values(&self) -> usize {
        self.shared.corruption.count()
    }

    pub fn disk_space(&self) -> SpaceState {
        self.shared.disk_space.state()
    }

    pub fn watches(&self) -> &Watches {
        &self.shared.watches
    }

    /// Notifies of leader changes; holds the leader's ID, 0 if there is none.
    pub fn leader_changes(&self) -> watch::Receiver<u64> {
        self.shared.raft_status.leader_changes()
    }

    /// A new request ID. Masked to 63 bits, it is a new lease ID.
    pub fn next_request_id(&self) -> u64 {
        self.shared.request_ids.next()
    }

    /// Sends a command to the log at once; what it returns waits for the outcome. Headers are filled but for ids and term.
    /// If the future is dropped, a leader change drops the command.
    pub fn propose(
        &self,
        caller: Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        self.propose_in(None, caller, command)
    }

    /// Like [`NodeHandle::propose`], for commands that only the leader of a certain term may propose.
    pub(crate) fn propose_in(
        &self,
        term: Option<u64>,
        caller: Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        self.propose_with(term, None, caller, command)
    }

    pub(super) fn propose_with(
        &self,
        term: Option<u64>,
        permit: Option<Box<Permit>>,
        caller: Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        let meter = ProposalMeter::begin((&command).into(), Instant::now());
        // Sent before waiting. Otherwise the command would be kept in memory as long as the caller waits.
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
        let id = self.next_request_id();
        let view = self.shared.published.load();
        let mut header = caller.into_header(id, &view.auth);
        header.time_milliseconds = Timestamp::now().as_millisecond().unsigned_abs();
        let mut request = Request { header, command };
        if request.depends_on_level(&view.auth) {
            request.header.apply_level = self.shared.lowest_apply_level(&view.membership);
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

    /// Waits until [`NodeHandle::view`] includes every write acknowledged before this call.
    pub async fn read_index(&self) -> Result<(), NodeError> {
        if self.shared.raft_status.is_sole_leader() {
            Ok(())
        } else {
            self.read_index_from_raft().await
        }
    }

    /// Like [`NodeHandle::read_index`], but always goes through the raft thread, which proves that it is alive.
    pub async fn read_index_from_raft(&self) -> Result<(), NodeError> {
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

    /// For health checks: a linearizable read, except that it does not wait for an expensive entry that is being applied.
    pub async fn probe(&self) -> Result<(), NodeError> {
        let mut read = std::pin::pin!(self.read_index_from_raft());
        loop {
            if let Ok(result) = tokio::time::timeout(PROBE_INTERVAL, &mut read).await {
                return result;
            }
            if self.shared.published.is_at_expensive_entry() {
                return self.confirm_leader().await;
            }
        }
    }

    /// Waits until a quorum has confirmed the leader, however far the apply thread lags.
    pub(crate) async fn confirm_leader(&self) -> Result<(), NodeError> {
        let (responder, response) = oneshot::channel();
        self.send(RaftInput::ConfirmLeader(responder))?;
        response.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// The transport, which also handles the other members' requests below `/raft`.
    pub fn peers(&self) -> &Peers {
        &self.shared.peers
    }

    pub fn request_timeout(&self) -> Duration {
        self.shared.settings.request_timeout()
    }

    /// Transfers leadership to a member. Returns when that member leads.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), NodeError> {
        self.send(RaftInput::TransferLeader(to))?;
        let limit = self.shared.settings.request_timeout();
        self.until_led(limit, |leader| leader == to.0).await?;
        Ok(())
    }

    /// Transfers leadership to any member that can take it, because this one is about to stop. Returns the new leader.
    pub async fn transfer_to_any(&self) -> Result<MemberId, NodeError> {
        let own = self.identity().member_id.0;
        self.replace_leader(own, RaftInput::Leave).await
    }

    /// Asks raft to transfer leadership, and returns as soon as any member but `old` leads.
    pub(crate) async fn replace_leader(
        &self,
        old: u64,
        transfer: RaftInput,
    ) -> Result<MemberId, NodeError> {
        self.send(transfer)?;
        // Each attempt takes raft up to one election timeout.
        let limit = 2 * self.shared.settings.election_timeout;
        self.until_led(limit, |leader| leader != old && leader != 0)
            .await
    }

    async fn until_led(
        &self,
        limit: Duration,
        by: impl Fn(u64) -> bool,
    ) -> Result<MemberId, NodeError> {
        let mut leader = self.leader_changes();
        let changed = leader.wait_for(|leader| by(*leader));
        match tokio::time::timeout(limit, changed).await {
            Ok(Ok(leader)) => Ok(MemberId(*leader)),
            Ok(Err(_)) => Err(NodeError::Stopped),
            Err(_) => Err(NodeError::TransferTimeout),
        }
    }

    /// Queries the state machine for data that views do not contain. Writes wait meanwhile.
    pub async fn ask<R: Send + 'static>(
        &self,
        question: impl FnOnce(&Machine) -> R + Send + 'static,
    ) -> Result<R, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Ask(Box::new(move |machine| {
            let _ = responder.send(question(machine));
        })))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// Checks the caller's permissions for the keys attached to a lease or, without one, to all leases.
    pub async fn check_leases(
        &self,
        caller: &Caller,
        access: Access,
        lease: Option<LeaseId>,
    ) -> Result<(), NodeError> {
        if self.view().auth.check_right(caller, Right::Root).is_ok() {
            return Ok(());
        }
        if let Some(lease) = lease {
            let zones = self.shared.lease_zones.read();
            let checked = zones
                .as_ref()
                .map_or(Ok(()), |zones| zones.check(caller, access, lease));
            return Ok(checked.map_err(ApplyError::Auth)?);
        }
        let mut next = Some(LeaseId(i64::MIN));
        while let Some(first) = next {
            let caller = caller.clone();
            let step = self.ask(move |machine| -> Result<_, AuthError> {
                let mut leases = machine.leases().iter_from(first);
                let some = leases.by_ref().take(LEASES_PER_STEP_MAX);
                machine.check_leases(&caller, access, some.map(|(_, lease)| lease))?;
                Ok(leases.next().map(|(id, _)| id))
            });
            next = step.await?.map_err(ApplyError::Auth)?;
        }
        Ok(())
    }

    pub fn clients(&self) -> &Arc<Clients> {
        &self.shared.clients
    }

    /// Whether authentication is enabled.
    pub fn is_auth_enabled(&self) -> bool {
        self.shared.published.load().auth.is_enabled()
    }

    /// The user of a simple token, if this member knows it.
    pub fn known_token_user(&self, token: &str) -> Option<String> {
        self.shared
            .tokens
            .with(|tokens, now| tokens.user(token, now))
    }

    /// The user of a simple token, if it is valid.
    pub async fn token_user(&self, token: &str) -> Result<Option<String>, NodeError> {
        let shared = &self.shared;
        let user = self.known_token_user(token);
        let applied = shared.published.applied_index();
        let may_come = Tokens::login_index(token).is_some_and(|index| index >= applied);
        if user.is_some() || !may_come {
            return Ok(user);
        }
        // The login may not have been applied here yet.
        self.read_index().await?;
        Ok(self.known_token_user(token))
    }

    /// Hashes and verifies passwords.
    pub fn passwords(&self) -> &Passwords {
        &self.shared.passwords
    }

    /// Starts a long read, which runs on threads of its own. Waits while its client has too many.
    pub async fn begin_read(&self, client: &Meter) -> Result<LongRead, NodeError> {
        self.shared.read_pool.begin(client, ReadKind::Call).await
    }

    /// Like [`NodeHandle::begin_read`], for a read that lasts until its client has received it.
    pub async fn begin_streamed_read(&self, client: &Meter) -> Result<LongRead, NodeError> {
        self.shared.read_pool.begin(client, ReadKind::Stream).await
    }

    /// Starts a long read whose caller reserves memory for the response, which is its only limit.
    pub fn begin_range(&self, client: &Meter) -> LongRead {
        self.shared.read_pool.begin_range(client)
    }

    /// The hash of the history up to `revision`; 0: all.
    pub async fn hash_kv(&self, client: &Meter, revision: i64) -> Result<KvHash, NodeError> {
        if let Some(hash) = self.compaction_hash(revision) {
            return Ok(hash);
        }
        let mut read = self.begin_read(client).await?;
        loop {
            let view = self.view().mvcc.clone();
            read.needs_rows(view.compact_revision());
            let mut hashing = read.step(move |_| view.hash_kv(revision)).await??;
            let result = loop {
                let step = read.step(move |_| (hashing.step(), hashing));
                let (result, rest) = step.await?;
                hashing = rest;
                if let Some(result) = result.transpose() {
                    break result;
                }
            };
            match result {
                // A snapshot or a sweep has intervened; a new view is not affected by it.
                Err(MvccError::Stale) => {}
                result => return Ok(result?),
            }
        }
    }

    /// The space used by the keys of a range, as this member sees them. The response has no header.
    pub async fn usage(
        &self,
        client: &Meter,
        request: UsageRequest,
    ) -> Result<UsageResponse, NodeError> {
        let read = self.begin_read(client).await?;
        let mut survey = self.view().mvcc.survey(request);
        loop {
            survey = match read.step(move |_| survey.step()).await? {
                ControlFlow::Continue(rest) => rest,
                ControlFlow::Break(response) => return Ok(response),
            };
        }
    }

    /// The deepest prefix that has a large share of the database.
    pub async fn largest_prefix(&self) -> Result<Option<UsageEntry>, NodeError> {
        let everything = self.view().mvcc.everything();
        let read = self.begin_read(&Meter::default()).await?;
        read.step(move |_| everything.largest()).await
    }

    /// Reads the committed entries in this member's log, from one on.
    pub fn follow_log(&self, next_index: u64) -> LogTailer {
        let wal_dir = &self.shared.settings.wal_dir;
        LogTailer::new(Arc::new(RealDisk), wal_dir, next_index)
    }

    /// A durable view of everything applied so far, for a client's snapshot or hash.
    pub async fn freeze(&self, client: ClientAddress) -> Result<Arc<FrozenView>, NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Freeze(
            client, responder,
        )))?;
        response.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Runs on the checkpoint thread, once everything applied so far is durable.
    pub(crate) async fn with_store<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store) -> R + Send + 'static,
    ) -> Result<R, NodeError> {
        let (responder, response) = oneshot::channel();
        let run = move |store: &mut Store| drop(responder.send(work(store)));
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Run(Box::new(run))))?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// Runs on the log's thread. An error stops the member.
    pub(crate) async fn with_wal<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal) -> Result<R, WalError> + Send + 'static,
    ) -> Result<R, NodeError> {
        let response = self.send_to_wal(work)?;
        response.await.map_err(|_| NodeError::Stopped)
    }

    /// Like [`Self::with_wal`], for a caller that does not wait.
    pub(crate) fn send_to_wal<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal) -> Result<R, WalError> + Send + 'static,
    ) -> Result<oneshot::Receiver<R>, NodeError> {
        let (responder, response) = oneshot::channel();
        let run = move |wal: &mut Wal| work(wal).map(|result| drop(responder.send(result)));
        self.wal.try_send(WalTask::Run(Box::new(run)))?;
        Ok(response)
    }

    /// Bytes that the current defragmentation has copied, and their total.
    pub fn defragmentation_progress(&self) -> Option<(u64, u64)> {
        self.shared.checkpoint_status.defragmentation_progress()
    }

    /// Releases unused space without interrupting reads and writes. Returns once the database file has been replaced by
    /// one without the history of earlier compactions.
    pub async fn defragment(&self) -> Result<(), NodeError> {
        let (responder, response) = oneshot::channel();
        self.send_apply(ApplyInput::Checkpoint(AfterCheckpoint::Defragment(
            responder,
        )))?;
        response.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// The hash computed for the compaction at this revision, if it is one of the latest.
    pub(crate) fn compaction_hash(&self, revision: i64) -> Option<KvHash> {
        self.shared.published.compaction_hashes().at(revision)
    }

    /// Counters that show whether the raft, apply and log threads are making progress.
    pub fn progress(&self) -> Progress {
        let shared = &self.shared;
        let now = shared.clock.now_milliseconds();
        Progress {
            raft: shared.raft_status.rounds(),
            apply: shared.published.rounds(),
            log: shared.wal_status.rounds(),
            log_write_age: shared.wal_status.write_age(now),
            // The apply thread may have to wait for the checkpoint thread.
            long_work: shared.checkpoint_status.moved(now),
        }
    }

    /// Raises a NOSPACE alarm for this member.
    pub async fn raise_no_space(&self) {
        // Log and raise it only for the first rejected call.
        if !self.view().alarms.is_raised(AlarmType::Nospace) {
            tracing::warn!(
                message_id = etcd_platform::logging::message_id::QUOTA_EXCEEDED,
                "quota-size-bytes" = self.shared.settings.quota_bytes.unwrap_or_default(),
                "message exceeded backend quota; raising alarm"
            );
        }
        let own = self.identity().member_id;
        self.set_alarm(AlarmAction::Activate, AlarmType::Nospace, own)
            .await;
    }

    pub(crate) async fn set_alarm(&self, action: AlarmAction, alarm: AlarmType, member: MemberId) {
        let set = Command::Alarm(AlarmRequest {
            action: action as i32,
            member_id: member.0,
            alarm: alarm as i32,
        });
        if let Err(error) = self.propose(Caller::Member, set).await {
            tracing::warn!(%error, ?action, "failed to change alarm");
        }
    }

    /// Replaces this member's state by the leader's, received as a database file with `message`. Blocks until raft has
    /// accepted it, or found that this member is not behind it.
    pub fn take_snapshot<'a>(
        &self,
        message: Message,
        database: impl Into<ImportSource<'a>>,
    ) -> Result<(), StartError> {
        let (input, response) = self.import_snapshot(message, database.into())?;
        // If the raft thread has ended, there is no response.
        let _ = self.shared.raft.send(input);
        let rejected = response.blocking_recv();
        if let Some(received) = rejected.map_err(|_| failed(NodeError::Stopped))? {
            received.discard();
        }
        Ok(())
    }

    /// Returns the input for raft, and the receiver of the snapshot if raft does not need it.
    pub(crate) fn import_snapshot(
        &self,
        mut message: Message,
        database: ImportSource<'_>,
    ) -> Result<(RaftInput, oneshot::Receiver<Option<Box<Received>>>), StartError> {
        let shared = &self.shared;
        // The import would overwrite a file that the WAL may depend on.
        if self.is_installing_snapshot() {
            return Err(failed("the previous snapshot is not installed yet"));
        }
        let received = Received::import(
            &shared.importer,
            database,
            message.get_snapshot(),
            &shared.settings,
            &shared.values,
        )?;
        // A leader of an earlier release may have sent a wrong one.
        message
            .mut_snapshot()
            .mut_metadata()
            .set_conf_state(received.conf_state());
        let (rejected, response) = oneshot::channel();
        let input = RaftInput::Snapshot {
            message: Box::new(message),
            received: Box::new(received),
            rejected,
        };
        Ok((input, response))
    }

    /// The number of entries that a leader has reported as committed, and that this member has not applied.
    pub fn entries_behind_leader(&self) -> u64 {
        let committed = self.shared.raft_status.leader_commit_index();
        committed.saturating_sub(self.shared.published.applied_index())
    }

    pub(crate) fn is_installing_snapshot(&self) -> bool {
        self.shared.raft_status.snapshot_index() > self.shared.published.applied_index()
    }

    pub(crate) fn send(&self, input: RaftInput) -> Result<(), NodeError> {
        self.shared.raft.try_send(input).map_err(NodeError::from)
    }

    pub(crate) fn send_apply(&self, input: ApplyInput) -> Result<(), NodeError> {
        self.apply.try_send(input).map_err(NodeError::from)
    }
}
