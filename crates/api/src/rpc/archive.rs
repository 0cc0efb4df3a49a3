//! The Archive service, which etcd does not have: streams the log to archivers and accepts their
//! reports.
//!
//! Entries are read from the log files, on the threads for long reads, and only as fast as the
//! client receives them. The member never waits for an archiver: one that is too slow gets an error
//! once the log no longer has its next entry.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use jiff::Timestamp;
use prost::Message;
use tonic::Status;

use super::caller::Credentials;
use super::services::Services;
use super::status;
use etcd_base::pb::archivepb::{
    BarrierRequest, BarrierResponse, FollowRequest, FollowResponse, Origin, ReportRequest,
    ReportResponse,
};
use etcd_base::pb::etcdserverpb::ResponseHeader;
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_core::auth::{Auth, AuthError, Caller, Right};
use etcd_core::machine::redact;
use etcd_http::grpc::Context;
use etcd_member::node::{LongRead, NodeHandle};
use etcd_storage::wal::LogTailer;

/// Size of the entries in one response, apart from the last.
const BATCH_BYTES: usize = 1 << 20;
/// How long to wait for further entries, which are then sent together.
const PAUSE: Duration = Duration::from_millis(200);

type StreamItem = Result<FollowResponse, Status>;

impl Services {
    pub(super) async fn follow(
        &self,
        context: &Context,
        request: FollowRequest,
    ) -> Result<impl Stream<Item = StreamItem> + Send + use<>, Status> {
        self.check_stream(context, true)?;
        let caller = self.caller(context).await?;
        let login = Login::new(caller, context, &self.node.view().auth);
        // Before the first response, after which an archiver may download a snapshot.
        check_encryption(request.is_encrypted, &self.node.view().auth)?;
        let read = self.node.begin_streamed_read(&context.meter).await?;
        let first_index = match request.first_index {
            0 => self.node.view().applied_index + 1,
            index => index,
        };
        let identity = self.node.identity();
        let first = FollowResponse {
            header: self.header(),
            restore_id: identity.restore_id.map_or(0, |id| id.0),
            first_index,
            entries: Vec::new(),
            redactions: Vec::new(),
            origin: identity.origin.map(|origin| Origin {
                cluster_id: origin.cluster_id.0,
                restore_id: origin.restore_id.0,
                timeline: origin.timeline,
                index: origin.index,
                revision: origin.revision,
            }),
        };
        let following = Following {
            node: self.node.clone(),
            login,
            is_encrypted: request.is_encrypted,
            read,
            log: self.node.follow_log(first_index),
            is_behind: true,
        };
        let rest = stream::unfold(Some(following), |following| async move {
            Some(match following?.next().await {
                Ok((response, following)) => (Ok(response), Some(following)),
                Err(status) => (Err(status), None),
            })
        });
        Ok(stream::iter([Ok(first)]).chain(rest))
    }

    pub(super) async fn barrier(
        &self,
        context: &Context,
        _: BarrierRequest,
    ) -> Result<BarrierResponse, Status> {
        // Before the caller is identified, which may wait for a leader.
        if self.node.status().leader == 0 {
            return Err(status::no_leader());
        }
        self.caller(context).await?;
        // Not `read_index`, which for a sole member only covers what has been acknowledged.
        self.node.read_index_from_raft().await?;
        let view = self.node.view();
        let offset = self.node.peers().clock_offset();
        Ok(BarrierResponse {
            header: self.header_at(view.mvcc.revision()),
            index: view.applied_index,
            time_milliseconds: Timestamp::now().as_millisecond(),
            peers_behind_milliseconds: offset.behind.as_millis() as u64,
            peers_ahead_milliseconds: offset.ahead.as_millis() as u64,
        })
    }

    pub(super) async fn report_backup(
        &self,
        context: &Context,
        request: ReportRequest,
    ) -> Result<ReportResponse, Status> {
        self.caller(context).await?;
        self.node
            .report_backup(&request)
            .await
            .map_err(status::of)?;
        Ok(ReportResponse {})
    }
}

/// Who opened a stream. Unlike a token, it does not expire.
struct Login {
    caller: Caller,
    /// The password hash of a caller with a token. It detects a user that was deleted and recreated
    /// between two checks.
    password_hash: Option<Bytes>,
}

impl Login {
    fn new(caller: Caller, context: &Context, auth: &Auth) -> Self {
        let token = Credentials::of(context).token().cloned();
        let password_hash = token.and_then(|_| auth.password_hash(caller.name()).ok().cloned());
        Self {
            caller,
            password_hash,
        }
    }

    fn check(&self, auth: &Auth) -> Result<(), AuthError> {
        auth.check_right(&self.caller, Right::Root)?;
        match &self.password_hash {
            Some(hash)
                if auth.is_enabled()
                    && auth.password_hash(self.caller.name()).ok() != Some(hash) =>
            {
                Err(AuthError::InvalidToken)
            }
            _ => Ok(()),
        }
    }
}

/// A client's position in the log, and the reader for the rest.
struct Following {
    node: NodeHandle,
    login: Login,
    is_encrypted: bool,
    read: LongRead,
    log: LogTailer,
    /// Whether there was more than one response can have.
    is_behind: bool,
}

impl Following {
    /// Waits for further entries.
    async fn next(mut self) -> Result<(FollowResponse, Self), Status> {
        let first_index = self.log.next_index();
        loop {
            if !std::mem::take(&mut self.is_behind) {
                tokio::time::sleep(PAUSE).await;
            }
            let (applied, revision) = {
                // The view that bounds the read decides, so no entry is sent that follows the loss
                // of the permission.
                let view = self.node.view();
                self.login.check(&view.auth).map_err(status::of)?;
                check_encryption(self.is_encrypted, &view.auth)?;
                (
                    (view.applied_index, view.applied_term),
                    view.mvcc.revision(),
                )
            };
            if applied.0 < first_index {
                continue;
            }
            if self.node.repairs.is_entry_unreadable(first_index) {
                return Err(not_in_log(first_index));
            }
            let mut log = self.log;
            let step = self
                .read
                .step(move |_| (log.read(applied, BATCH_BYTES), log));
            let read;
            (read, self.log) = step.await?;
            let entries = match read {
                // The archiver then uses another member, or a new snapshot.
                Err(error) if error.is_corruption() => {
                    tracing::warn!(%error, "failed to read entries for an archiver");
                    self.node.repairs.suspect_log(applied.0);
                    None
                }
                read => read.map_err(|error| status::failed(&error))?,
            };
            let entries = entries.ok_or_else(|| not_in_log(first_index))?;
            if entries.is_empty() {
                // Not in the files yet.
                continue;
            }
            self.is_behind = self.log.next_index() <= applied.0;
            let entries = entries
                .iter()
                .map(|entry| Bytes::from(entry.encode_to_vec()));
            let identity = self.node.identity();
            let mut response = FollowResponse {
                header: Some(ResponseHeader {
                    cluster_id: identity.cluster_id.0,
                    member_id: identity.member_id.0,
                    revision,
                    raft_term: applied.1,
                }),
                first_index,
                entries: entries.collect(),
                ..FollowResponse::default()
            };
            redact(&mut response);
            return Ok((response, self));
        }
    }
}

/// The text has the remedy, because archivers of all releases log it and report it to
/// `etcdctl doctor`.
fn check_encryption(is_encrypted: bool, auth: &Auth) -> Result<(), Status> {
    if is_encrypted || auth.role(ENCRYPTION_ROLE).is_err() {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "etcdserver: this cluster requires encrypted backups, and the archiver does not encrypt or is too old to say so: \
         upgrade it, and run `etcd cluster set ETCD_BACKUP_TO=ENCRYPTED-LOCATION` or set the keys in its backup.conf. \
         To allow unencrypted archives, run `etcdctl role delete {ENCRYPTION_ROLE}`"
    )))
}

fn not_in_log(index: u64) -> Status {
    Status::out_of_range(format!(
        "etcdserver: entry {index} is no longer in the log: it is only available in a snapshot"
    ))
}
