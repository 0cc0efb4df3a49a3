//! [`Node`]: the interface of the member to the rest of the program.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::watch::streams::Watches;
use super::writes::proposals::Proposals;
use crate::node::backups::Backups;
use crate::node::clock::Timed;
use crate::node::disk_space::DiskSpace;
use crate::node::drain::Drain;
use crate::node::error::NodeError;
use crate::node::lease_state::LeaseState;
use crate::node::leases::Leases;
use crate::node::members::Members;
use crate::node::messages::RaftInput;
use crate::node::observer::{Observer, Status};
use crate::node::passwords::Passwords;
use crate::node::peer_client::PeerClient;
use crate::node::reads::read_pool::{LongRead, ReadKind, ReadPool};
use crate::node::repair::online::Repairs;
use crate::node::repair::serve::RepairServer;
use crate::node::senders::Senders;
use crate::node::settings::{Identity, Settings};
use crate::node::space_alarm::SpaceAlarm;
use crate::node::storage::Storage;
use crate::node::witness::changes::Witness;
use crate::node::writes::admission::Admission;
use etcd_accounting::{Clients, Meter};
use etcd_base::disk::RealDisk;
use etcd_base::pb::etcdserverpb::TxnRequest;
use etcd_base::pb::inspectpb::{UsageEntry, UsageRequest, UsageResponse};
use etcd_core::auth::{Caller, Tokens};
use etcd_core::machine::{Command, Published, Response};
use etcd_core::mvcc::{Deferred, MvccError, Outline};
use etcd_core::raft::CoreStatus;
use etcd_core::reaction::disk_space::SpaceState;
use etcd_peer::Peers;
use etcd_platform::systemd::Progress;
use etcd_storage::store::Values;
use etcd_storage::wal::LogTailer;

/// How often a waiting health check looks whether an expensive entry is the cause.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Cheap to clone.
pub type NodeHandle = Arc<Node>;

/// A running member, for the services that it offers. Its own threads and tasks never get this
/// value, but only the parts that they use.
pub struct Node {
    pub leases: Leases,
    pub storage: Arc<Storage>,
    pub members: Arc<Members>,
    pub drain: Drain,
    pub witness: Arc<Witness>,
    pub repairs: Arc<Repairs>,
    pub repair_server: RepairServer,
    pub senders: Arc<Senders>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) client: Arc<PeerClient>,
    pub(crate) space_alarm: Arc<SpaceAlarm>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) peers: Peers,
    pub(crate) values: Arc<Values>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) lease_state: Arc<LeaseState>,
    /// Added and ended by the `apply` thread; every use extends their lifetime.
    pub(crate) tokens: Arc<Timed<Tokens>>,
    pub(crate) passwords: Passwords,
    pub(crate) watches: Watches,
    pub(crate) backups: Arc<Backups>,
}

impl Node {
    /// IDs and names, which never change while the process runs.
    pub fn identity(&self) -> &Identity {
        &self.observer.identity
    }

    /// The current role, leader, term and indices.
    pub fn status(&self) -> Status {
        self.observer.status()
    }

    /// Whether this member knows no leader, but knew one less than `time` ago.
    pub fn has_lost_leader_within(&self, time: Duration) -> bool {
        let status = &self.observer.raft_status;
        let since = status.led_since();
        let elapsed = self.observer.clock.now_milliseconds().saturating_sub(since);
        status.leader() == 0 && since != 0 && Duration::from_millis(elapsed) < time
    }

    /// The state as of the last applied entry.
    pub fn view(&self) -> Arc<Published> {
        self.observer.view()
    }

    /// Records and history, for watchers that catch up.
    pub fn values(&self) -> &Arc<Values> {
        &self.values
    }

    /// Also true of a member that has rejected its own addition, which upstream etcd leaves to each
    /// member's `--max-learners`.
    pub fn is_read_replica(&self) -> bool {
        self.settings.is_read_replica && !self.observer.is_voter()
    }

    pub fn has_auto_compaction(&self) -> bool {
        self.settings.auto_compaction.is_some()
    }

    pub fn disk_space(&self) -> SpaceState {
        self.disk_space.state()
    }

    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Notifies of leader changes; holds the leader's ID, 0 if there is none.
    pub fn leader_changes(&self) -> watch::Receiver<u64> {
        self.observer.raft_status.leader_changes()
    }

    /// A new request ID. Masked to 63 bits, it is a new lease ID.
    pub fn next_request_id(&self) -> u64 {
        self.proposals.next_request_id()
    }

    /// Sends a command to the log at once; what it returns waits for the outcome. Headers are
    /// filled but for ids and term. If the future is dropped, a leader change drops the command.
    pub fn propose(
        &self,
        caller: Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + Send + use<> {
        self.proposals.propose_with(None, None, caller, command)
    }

    /// Waits until [`Node::view`] includes every write acknowledged before this call.
    pub fn read_index(&self) -> impl Future<Output = Result<(), NodeError>> + Send {
        self.proposals.read_index()
    }

    /// Like [`Node::read_index`], but always goes through the raft thread, which proves that
    /// it is alive.
    pub async fn read_index_from_raft(&self) -> Result<(), NodeError> {
        self.proposals.read_index_from_raft().await
    }

    /// How much of a wait for Raft this member's WAL can explain.
    pub fn sync_time(&self, wait: &std::ops::Range<std::time::Instant>) -> std::time::Duration {
        let status = &self.observer.wal_status;
        let now = std::time::Instant::now();
        let age = status.write_age(self.observer.clock.now_milliseconds());
        status.syncs.share_of(wait, now - age..now)
    }

    /// Raises a NOSPACE alarm for this member.
    pub async fn raise_no_space(&self) {
        self.space_alarm.raise_for_quota().await;
    }

    /// For health checks: a linearizable read, except that it does not wait for an expensive entry
    /// that is being applied.
    pub async fn probe(&self) -> Result<(), NodeError> {
        let mut read = std::pin::pin!(self.proposals.read_index_from_raft());
        loop {
            if let Ok(result) = tokio::time::timeout(PROBE_INTERVAL, &mut read).await {
                return result;
            }
            if self.observer.published.is_at_expensive_entry() {
                return self.proposals.confirm_leader().await;
            }
        }
    }

    /// The transport, which also handles the other members' requests below `/raft`.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    pub fn request_timeout(&self) -> Duration {
        self.observer.request_timeout
    }

    /// The state of raft; on the leader with the progress of all members.
    pub async fn replication(&self) -> Result<CoreStatus, NodeError> {
        self.proposals.replication().await
    }

    /// Fails the calls that wait for the cluster, which a removed member never hears from again.
    /// Reads that have begun continue.
    pub fn stop_consensus(&self) {
        // If the inbox is full, the calls end at their timeout.
        let _ = self.proposals.send(RaftInput::Stop);
    }

    pub fn clients(&self) -> &Arc<Clients> {
        &self.clients
    }

    /// Whether authentication is enabled.
    pub fn is_auth_enabled(&self) -> bool {
        self.observer.published.load().auth.is_enabled()
    }

    /// The user of a simple token, if this member knows it.
    pub fn known_token_user(&self, token: &str) -> Option<String> {
        self.tokens.with(|tokens, now| tokens.user(token, now))
    }

    /// The user of a simple token, if it is valid.
    pub async fn token_user(&self, token: &str) -> Result<Option<String>, NodeError> {
        let user = self.known_token_user(token);
        let applied = self.observer.published.applied_index();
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
        &self.passwords
    }

    /// Starts a long read, which runs on threads of its own. Waits while its client has too many.
    pub async fn begin_read(&self, client: &Meter) -> Result<LongRead, NodeError> {
        self.read_pool.begin(client, ReadKind::Call).await
    }

    /// Like [`Node::begin_read`], for a read that lasts until its client has received it.
    pub async fn begin_streamed_read(&self, client: &Meter) -> Result<LongRead, NodeError> {
        self.read_pool.begin(client, ReadKind::Stream).await
    }

    /// Starts a long read whose caller reserves memory for the response, which is its only limit.
    pub fn begin_range(&self, client: &Meter) -> LongRead {
        self.read_pool.begin_range(client)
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

    /// Evaluates a transaction that [only reads](etcd_core::mvcc::only_reads), without the log.
    pub async fn read_nested(
        &self,
        client: &Meter,
        view: Arc<Published>,
        request: TxnRequest,
    ) -> Result<Result<Response, MvccError>, NodeError> {
        let read = self.begin_read(client).await?;
        let pool = self.read_pool.clone();
        read.step_of(view.mvcc.write_txn_work(&request), move |_| {
            let (outline, reads) = view.mvcc.read_nested(&request)?;
            if reads.is_empty() {
                return Ok(Response::Txn(outline));
            }
            let deferred = Arc::new(Deferred::new(Outline::Txn(outline), reads));
            pool.needs.add_deferred(&deferred);
            Ok(Response::Deferred(deferred))
        })
        .await
    }

    /// The deepest prefix that has a large share of the database.
    pub async fn largest_prefix(&self) -> Result<Option<UsageEntry>, NodeError> {
        let everything = self.view().mvcc.everything();
        let read = self.begin_read(&Meter::default()).await?;
        read.step(move |_| everything.largest()).await
    }

    /// Reads the committed entries in this member's log, from one on.
    pub fn follow_log(&self, next_index: u64) -> LogTailer {
        let wal_dir = &self.settings.wal_dir;
        LogTailer::new(Arc::new(RealDisk), wal_dir, next_index)
    }

    /// Bytes that the current defragmentation has copied, and their total.
    pub fn defragmentation_progress(&self) -> Option<(u64, u64)> {
        self.observer.checkpoint_status.defragmentation_progress()
    }

    /// Counters that show whether the raft, apply and log threads are making progress.
    pub fn progress(&self) -> Progress {
        let now = self.observer.clock.now_milliseconds();
        Progress {
            raft: self.observer.raft_status.rounds(),
            apply: self.observer.published.rounds(),
            log: self.observer.wal_status.rounds(),
            log_write_age: self.observer.wal_status.write_age(now),
            // The apply thread may have to wait for the checkpoint thread.
            long_work: self.observer.checkpoint_status.moved(now),
        }
    }

    /// The number of entries that a leader has reported as committed, and that this member has not
    /// applied.
    pub fn entries_behind_leader(&self) -> u64 {
        let committed = self.observer.raft_status.leader_commit_index();
        committed.saturating_sub(self.observer.published.applied_index())
    }
}
