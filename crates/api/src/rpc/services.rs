//! Shared by all handlers: the member, limits, admission, response headers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;
use http::{HeaderMap, HeaderName};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::audit::{Audit, Audited};
use super::diagnose::Diagnose;
use super::lock_limits::LockLimits;
use super::lock_winners::RecentWinners;
use super::login_rounds::LoginRounds;
use super::sampler::Sampler;
use super::serving::Serving;
use super::status;
use super::tokens::TokenKind;
use etcd_base::pb::etcdserverpb::ResponseHeader;
use etcd_base::pb::inspectpb::HostsResponse;
use etcd_core::auth::Caller;
use etcd_core::machine::{Command, Response};
use etcd_http::grpc::Context;
use etcd_member::node::{CHEAP_WORK_MAX, Meter, NodeError, NodeHandle, Role};
use etcd_platform::logging::RateLimit;
use etcd_platform::metrics;

/// Settings of the services.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum size of an encoded request.
    pub request_bytes_max: usize,
    /// Maximum number of operations in a transaction.
    pub txn_ops_max: usize,
    /// Database size at which writes are rejected; `None`: no limit.
    pub quota_bytes: Option<i64>,
    /// Interval of progress notifications, before jitter.
    pub watch_progress_interval: Duration,
    /// Time without a leader before an election.
    pub election_timeout: Duration,
    /// Slower unary calls are logged.
    pub warning_unary_duration: Duration,
    /// Slower reads are logged.
    pub warning_apply_duration: Duration,
    /// Report NOT_SERVING while the database is being defragmented.
    pub stop_serving_on_defragment: bool,
    /// The kind of token that authenticates callers.
    pub token_kind: TokenKind,
}

/// What the process provides to the services.
#[derive(Default)]
pub struct Hooks {
    /// Ends streams and calls that would otherwise last as long as their clients.
    pub streams_end: CancellationToken,
    /// Ends the keep-alive streams, which outlast the others.
    pub keep_alives_end: CancellationToken,
    /// Records calls.
    pub audit: Option<Arc<Audit>>,
    /// Runs the cluster diagnostics for the console.
    pub diagnose: Option<Diagnose>,
}

/// Size allowed for a message in addition to the request it contains.
const REQUEST_OVERHEAD_BYTES: usize = 512 * 1024;
/// The operations and conditions of a request, including nested ones.
const REQUEST_ITEMS_MAX: usize = 1 << 16;

impl Limits {
    /// A transaction without nested ones, which has three lists, is only limited by `txn_ops_max`.
    pub(super) fn items_max(&self) -> usize {
        REQUEST_ITEMS_MAX.max(self.txn_ops_max.saturating_mul(3))
    }

    /// Maximum size of received messages, and of those sent unfragmented to watchers that support
    /// fragments.
    pub(super) fn message_bytes_max(&self) -> usize {
        self.request_bytes_max
            .saturating_add(REQUEST_OVERHEAD_BYTES)
    }
}

/// How responses to reads are built.
#[derive(Clone, Copy)]
pub(crate) struct ResponseSizes {
    /// Responses up to this size are built on the threads that serve connections.
    pub(crate) inline_bytes_max: usize,
    /// Responses up to this size are complete before the first byte is sent.
    pub(crate) whole_bytes_max: usize,
    /// Size of the pieces of longer responses; up to two of them wait for the client.
    pub(crate) piece_bytes: usize,
}

impl ResponseSizes {
    pub(super) const PRODUCTION: Self = Self {
        inline_bytes_max: 512 << 10,
        whole_bytes_max: 1 << 20,
        piece_bytes: 256 << 10,
    };

    /// The memory of the first part and of the pieces that wait for the client.
    pub(super) fn buffered_bytes_max(self) -> u64 {
        (self.whole_bytes_max + 3 * self.piece_bytes) as u64
    }
}

/// The methods of all gRPC services, and the state that they share.
pub(super) struct Services {
    pub(super) node: NodeHandle,
    pub(super) limits: Limits,
    pub(super) sizes: ResponseSizes,
    pub(super) serving: Serving,
    /// Ends streams and calls that would otherwise last as long as their clients.
    pub(super) streams_end: CancellationToken,
    pub(super) keep_alives_end: CancellationToken,
    pub(super) lock_limits: LockLimits,
    pub(super) recent_winners: RecentWinners,
    /// Limits log lines about failed logins by address; Unix sockets count as one.
    pub(super) failed_logins: RateLimit<Option<IpAddr>>,
    pub(super) login_rounds: LoginRounds,
    pub(super) sampler: Sampler,
    pub(super) diagnose: Option<Diagnose>,
    /// The latest response to `Hosts`, and when it was made.
    pub(super) hosts: tokio::sync::Mutex<Option<(std::time::Instant, HostsResponse)>>,
    pub(super) audit: Option<Arc<Audit>>,
}

/// The usual ratio of election timeout and heartbeat interval.
const HEARTBEATS_PER_ELECTION: u32 = 10;
/// After how many election timeouts without a leader etcd closes streams that require one.
const LEADERLESS_ELECTIONS_MAX: u32 = 3;

const CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

impl Services {
    pub(super) fn new(
        node: NodeHandle,
        limits: Limits,
        sizes: ResponseSizes,
        hooks: Hooks,
    ) -> Self {
        Self {
            node,
            limits,
            sizes,
            serving: Serving::new(),
            streams_end: hooks.streams_end,
            keep_alives_end: hooks.keep_alives_end,
            lock_limits: LockLimits::default(),
            recent_winners: RecentWinners::default(),
            failed_logins: RateLimit::default(),
            login_rounds: LoginRounds::default(),
            sampler: Sampler::default(),
            diagnose: hooks.diagnose,
            hosts: tokio::sync::Mutex::default(),
            audit: hooks.audit,
        }
    }

    /// Checks whether a unary call is admitted, before its arguments are checked.
    pub(super) fn check_call(&self, context: &Context) -> Result<(), Status> {
        self.admit_if(context, "unary", false)
    }

    /// [`Services::check_call`] for calls that learners also support.
    pub(super) fn admit_learner(&self, context: &Context) -> Result<(), Status> {
        self.admit_if(context, "unary", true)
    }

    /// [`Services::check_call`] for calls that read replicas also support.
    pub(super) fn admit_replica(&self, context: &Context) -> Result<(), Status> {
        self.admit_if(context, "unary", self.node.is_read_replica())
    }

    /// Checks whether a stream is admitted, before anything else.
    pub(super) fn check_stream(&self, context: &Context, learner: bool) -> Result<(), Status> {
        self.admit_if(context, "stream", learner)
    }

    fn admit_if(&self, context: &Context, kind: &str, learner: bool) -> Result<(), Status> {
        let status = self.node.status();
        if !learner && (status.role == Role::Learner || self.node.is_read_replica()) {
            return Err(status::unsupported_for_learner());
        }
        let version = match context.headers.get(CLIENT_API_VERSION) {
            None => "unknown",
            Some(version) => std::str::from_utf8(version.as_bytes())
                .map_err(|_| status::invalid_client_api_version())?,
        };
        let requests = &metrics::global().client_requests;
        requests.with(&[version, kind]).inc();
        if wants_leader(&context.headers) && status.leader == 0 {
            return Err(status::no_leader());
        }
        Ok(())
    }

    /// Ends a stream that requires a leader if there has been none for three election timeouts.
    pub(super) fn leader_guard(
        &self,
        headers: &HeaderMap,
    ) -> impl Future<Output = Status> + Send + 'static {
        let leader = wants_leader(headers).then(|| self.node.leader_changes());
        leader_lost(
            leader,
            LEADERLESS_ELECTIONS_MAX * self.limits.election_timeout,
        )
    }

    /// [`Services::leader_guard`] for streams without an end, which would keep their connections
    /// open when the member stops.
    pub(super) fn endless_guard(
        &self,
        headers: &HeaderMap,
    ) -> impl Future<Output = Status> + Send + 'static {
        or_stopped(self.streams_end.clone(), self.leader_guard(headers))
    }

    /// [`Services::endless_guard`] for keep-alives. It ends the stream sooner, so that the client
    /// can reach another member before its leases expire.
    pub(super) fn renewal_guard(
        &self,
        headers: &HeaderMap,
    ) -> impl Future<Output = Status> + Send + 'static {
        let (own, election_timeout) = (
            self.node.identity().member_id.0,
            self.limits.election_timeout,
        );
        let leader = wants_leader(headers).then(|| self.node.leader_changes());
        or_stopped(self.keep_alives_end.clone(), async move {
            match leader {
                Some(leader) => cut_off(leader, own, election_timeout).await,
                None => std::future::pending().await,
            }
        })
    }

    /// [`Services::check_stream`] for keep-alives. A client whose stream was closed early must not
    /// get `no leader` for its next one sooner than etcd would have closed the first (ADR 25).
    pub(super) fn admit_renewals(&self, context: &Context) -> Result<(), Status> {
        self.check_stream(context, false).map_err(|status| {
            let is_early = status.message() == status::no_leader().message()
                && self.node.has_lost_leader_within(
                    LEADERLESS_ELECTIONS_MAX * self.limits.election_timeout,
                );
            if is_early {
                NodeError::LeaderChanged.into()
            } else {
                status
            }
        })
    }

    /// The header of responses without a revision of their own: it has the store's current one.
    pub(super) fn header(&self) -> Option<ResponseHeader> {
        self.header_at(self.node.view().mvcc.revision())
    }

    pub(super) fn header_at(&self, revision: i64) -> Option<ResponseHeader> {
        let identity = self.node.identity();
        Some(ResponseHeader {
            cluster_id: identity.cluster_id.0,
            member_id: identity.member_id.0,
            revision,
            raft_term: self.node.status().term,
        })
    }

    /// Proposes a command on behalf of the caller. Returns the response with a complete header.
    pub(super) async fn propose<R: TryFrom<Response>>(
        &self,
        context: &Context,
        command: Command,
    ) -> Result<R, Status> {
        let caller = self.caller(context).await?;
        self.complete(self.propose_as(&context.meter, caller, command).await?)
    }

    /// Waits for admission, then proposes a command on behalf of an already identified caller.
    pub(super) fn propose_as<'a>(
        &'a self,
        meter: &'a Meter,
        caller: Caller,
        command: Command,
    ) -> impl Future<Output = Result<Response, NodeError>> + 'a {
        let work = self.node.write_work(&caller, &command);
        if let Some(permit) = self.node.try_admit(meter, work, &caller, &command) {
            return Either::Left(self.node.propose_admitted(permit, caller, command));
        }
        if work > CHEAP_WORK_MAX {
            describe(meter, &command);
        }
        // Boxed, so that writes that do not wait need no memory for the command.
        Either::Right(Box::pin(async move {
            let (permit, ordered) = self.node.admit(meter, work, &caller, &command).await?;
            let applied = self.node.propose_admitted(permit, caller, command);
            drop(ordered);
            applied.await
        }))
    }

    /// Completes the header of a response.
    pub(super) fn complete<R: TryFrom<Response>>(
        &self,
        mut response: Response,
    ) -> Result<R, Status> {
        if let Some(header) = response.header_mut() {
            *header = match header.map_or(0, |header| header.revision) {
                0 => self.header(),
                revision => self.header_at(revision),
            };
        }
        R::try_from(response).map_err(|_| status::unexpected_response())
    }
}

async fn or_stopped(end: CancellationToken, leader_lost: impl Future<Output = Status>) -> Status {
    tokio::select! {
        status = leader_lost => status,
        () = end.cancelled() => status::stopped(),
    }
}

fn describe(meter: &Meter, command: &Command) {
    match command {
        Command::Put(put) => put.describe(meter),
        Command::DeleteRange(delete) => delete.describe(meter),
        Command::Txn(txn) => txn.describe(meter),
        _ => {}
    }
}

/// Resolves once there has been no leader for `timeout`; never without a `leader`.
async fn leader_lost(leader: Option<watch::Receiver<u64>>, timeout: Duration) -> Status {
    let Some(mut leader) = leader else {
        return std::future::pending().await;
    };
    loop {
        if leader.wait_for(|leader| *leader == 0).await.is_err() {
            return status::stopped();
        }
        let back = leader.wait_for(|leader| *leader != 0);
        if tokio::time::timeout(timeout, back).await.is_err() {
            return status::no_leader();
        }
    }
}

/// Resolves once this member is probably partitioned from the others: it no longer leads, and no
/// other member does, or it has found no leader for an election timeout.
///
/// etcd's clients fail over to the next endpoint after any error, but on "no leader" they also give
/// up the leases of callers that require one.
async fn cut_off(mut leader: watch::Receiver<u64>, own: u64, election_timeout: Duration) -> Status {
    let mut before = 0;
    loop {
        let now = *leader.borrow_and_update();
        let changed = if now != 0 {
            before = now;
            leader.changed().await
        } else {
            // A deposed leader that is still connected hears from its successor within a heartbeat
            // interval.
            let timeout = if before == own {
                election_timeout / HEARTBEATS_PER_ELECTION
            } else {
                election_timeout
            };
            match tokio::time::timeout(timeout, leader.changed()).await {
                Ok(changed) => changed,
                Err(_) => return NodeError::LeaderChanged.into(),
            }
        };
        if changed.is_err() {
            return status::stopped();
        }
    }
}

fn wants_leader(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const OWN: u64 = 1;
    const OTHER: u64 = 2;
    const ELECTION: Duration = Duration::from_secs(1);

    /// The time after which a member that sees these leaders, each after a pause, counts as
    /// partitioned.
    async fn cut_off_after(leaders: &[(u64, Duration)]) -> Option<Duration> {
        let (seen, leader) = watch::channel(leaders[0].0);
        let began = Instant::now();
        let changes = async {
            for (leader, pause) in &leaders[1..] {
                sleep(*pause).await;
                seen.send_replace(*leader);
            }
            sleep(10 * ELECTION).await;
        };
        tokio::select! {
            status = cut_off(leader, OWN, ELECTION) => {
                assert_eq!(status.message(), "etcdserver: leader changed");
                Some(began.elapsed())
            }
            () = changes => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn keep_alive_streams_end_only_on_a_partitioned_member() {
        let (heartbeat, later) = (ELECTION / 10, Duration::from_secs(5));
        let deposed = [(OWN, later), (0, later)];
        assert_eq!(cut_off_after(&deposed).await, Some(later + heartbeat));
        let replaced = [(OWN, later), (0, later), (OTHER, heartbeat / 2)];
        assert_eq!(cut_off_after(&replaced).await, None);
        let elected = [(OTHER, later), (0, later), (OWN, ELECTION / 2)];
        assert_eq!(cut_off_after(&elected).await, None);
        let lost = [(OTHER, later), (0, later)];
        assert_eq!(cut_off_after(&lost).await, Some(later + ELECTION));
        assert_eq!(cut_off_after(&[(0, later)]).await, Some(ELECTION));
    }
}
