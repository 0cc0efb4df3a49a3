//! The Lock and Election services, for clients without a library for locks.
//!
//! They make the same requests as such a library (module `locks`), so all clients exclude each
//! other. A caller is identified once, when its call begins; its permissions are checked for every
//! request. If it disconnects or its call fails while it waits, this member withdraws its key, with
//! its own privileges: the caller's may have changed since.
//!
//! Calls with the same lease share a key, and a client may repeat its call at another member while
//! the first one is partitioned. So each call writes the key, and withdraws it only at the revision
//! of that write. Invariant: when a call succeeds, the last write is its own or was made to the
//! head of the queue, so no other call can withdraw the key. That stays true, so the holder's
//! further calls at this member need no write, as in etcd.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::caller::Credentials;
use super::read::{Read, WORK_INLINE_MAX};
use super::services::Services;
use super::status;
use etcd_base::keys::prefix_end;
use etcd_base::locks::{self, Joined, LockError, Observer, QueuePosition, Store};
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::v3electionpb::*;
use etcd_base::pb::v3lockpb::*;
use etcd_core::auth::{Access, Caller, Right};
use etcd_core::machine::{ApplyError, Command, Response};
use etcd_core::mvcc::{Operations, check_delete, check_txn};
use etcd_core::watch::{Delivery, Reader, WatchRejected};
use etcd_http::grpc::Context;
use etcd_member::node::{Meter, NodeError, WatchStream};

/// TTL of leases granted to callers without one. They are not renewed.
const LEASE_SECONDS: i64 = 60;
/// Interval between attempts to withdraw a key while the member is overloaded.
const LEAVE_INTERVAL: Duration = Duration::from_millis(100);

impl Services {
    pub(super) async fn lock(
        self: &Arc<Self>,
        context: &Context,
        request: LockRequest,
    ) -> Result<LockResponse, Status> {
        let keys = self.keys(context).await?;
        let position = QueuePosition::new(&request.name, keys.lease(request.lease).await?);
        let lost = self.leader_guard(&context.headers);
        let won = keys.win(position, None, lost).await?;
        Ok(LockResponse {
            header: Some(won.header),
            key: won.position.key,
        })
    }

    pub(super) async fn unlock(
        self: &Arc<Self>,
        context: &Context,
        request: UnlockRequest,
    ) -> Result<UnlockResponse, Status> {
        let keys = self.keys(context).await?;
        let delete = DeleteRangeRequest {
            key: request.key,
            ..DeleteRangeRequest::default()
        };
        check_delete(&delete)
            .map_err(status::of)
            .map_err(status::within_lock)?;
        let deleted: DeleteRangeResponse = keys.propose(Command::DeleteRange(delete)).await?;
        let header = deleted.header;
        Ok(UnlockResponse { header })
    }

    pub(super) async fn campaign(
        self: &Arc<Self>,
        context: &Context,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let keys = self.keys(context).await?;
        let position = QueuePosition::new(&request.name, keys.lease(request.lease).await?);
        let lost = self.leader_guard(&context.headers);
        let Acquired {
            position, joined, ..
        } = keys.win(position, Some(request.value), lost).await?;
        Ok(CampaignResponse {
            header: Some(joined),
            leader: Some(LeaderKey {
                name: request.name,
                key: position.key,
                rev: position.create_revision,
                lease: position.lease,
            }),
        })
    }

    pub(super) async fn proclaim(
        self: &Arc<Self>,
        context: &Context,
        request: ProclaimRequest,
    ) -> Result<ProclaimResponse, Status> {
        let keys = self.keys(context).await?;
        let position = keys.position_of(request.leader).await?;
        let header = Some(position.proclaim(&keys, request.value).await?);
        Ok(ProclaimResponse { header })
    }

    pub(super) async fn resign(
        self: &Arc<Self>,
        context: &Context,
        request: ResignRequest,
    ) -> Result<ResignResponse, Status> {
        let keys = self.keys(context).await?;
        let position = keys.position_of(request.leader).await?;
        let header = Some(position.leave(&keys).await?);
        Ok(ResignResponse { header })
    }

    pub(super) async fn leader(
        self: &Arc<Self>,
        context: &Context,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Status> {
        locks::leader(&self.keys(context).await?, &request.name).await
    }

    /// An invalid token or a missing permission is an error, where etcd returns an empty stream.
    pub(super) async fn observe(
        self: &Arc<Self>,
        context: &Context,
        request: LeaderRequest,
    ) -> Result<impl Stream<Item = Result<LeaderResponse, Status>> + Send + use<>, Status> {
        let (auditing, request) = self.begin_audit(context, request);
        let keys = match self.check_call(context) {
            Ok(()) => self.keys(context).await,
            Err(status) => Err(status),
        };
        // A missing permission is reported within the stream, which is too late for the record.
        let permitted = keys.as_ref().map_err(Status::clone).and_then(|keys| {
            let queue = [&request.name[..], b"/"].concat();
            self.node
                .view()
                .auth
                .check(&keys.caller, Access::Read, &queue, &prefix_end(&queue))
                .map_err(status::of)
        });
        self.end_audit(context, auditing, permitted.as_ref());
        let keys = keys?;
        let (services, reader) = (self.clone(), keys.reader.clone());
        let password = move || match &reader {
            Reader::Token(name) => services.node.view().auth.password_hash(name).ok().cloned(),
            Reader::Anonymous | Reader::Certificate(_) => None,
        };
        let first_password = password();
        let observer = Observer::new(keys, &request.name);
        let leaders = stream::try_unfold(observer, async |mut observer| {
            let leader = observer.next().await?;
            Ok::<_, Status>(Some((leader, observer)))
        });
        // The observer opens a new watch whenever one ends, without another look at the token.
        Ok(futures_util::StreamExt::map(
            leaders,
            move |leader: Result<LeaderResponse, Status>| match (&first_password, password()) {
                (Some(first), Some(current)) if *first != current => Err(status::login_required()),
                _ => leader,
            },
        ))
    }

    async fn keys(self: &Arc<Self>, context: &Context) -> Result<Keys, Status> {
        let caller = self.lasting_caller(context).await;
        let caller = caller.map_err(status::within_lock)?;
        Ok(Keys {
            services: self.clone(),
            reader: Credentials::of(context).reader(&caller),
            caller,
            meter: context.meter.clone(),
        })
    }

    /// The caller of a call that may last longer than its token is valid: from now on, its current
    /// permissions count.
    async fn lasting_caller(&self, context: &Context) -> Result<Caller, Status> {
        let caller = self.caller(context).await?;
        let Caller::User {
            name,
            revision: Some(1..),
        } = &caller
        else {
            return Ok(caller);
        };
        self.node.read_index().await?;
        self.node
            .view()
            .auth
            .check_revision(&caller)
            .map_err(status::of)?;
        Ok(Caller::User {
            name: name.clone(),
            revision: None,
        })
    }
}

/// The key space, as far as the caller's permissions reach.
struct Keys {
    services: Arc<Services>,
    caller: Caller,
    reader: Reader,
    meter: Meter,
}

/// Dropped with a call, when its client has cancelled it, has gone, or its deadline has expired.
struct AbandonOnDrop(CancellationToken, Meter);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        // A write that waits for a leader is then dropped. One that has been sent still gets its
        // result.
        self.1.abandon();
        self.0.cancel();
    }
}

/// A lock or leadership that has been acquired.
struct Acquired {
    position: QueuePosition,
    /// The header of the response that created the queue key.
    joined: ResponseHeader,
    /// The header of the response that showed the key to be first in the queue.
    header: ResponseHeader,
}

impl Keys {
    async fn propose<R: TryFrom<Response>>(&self, command: Command) -> Result<R, Status> {
        let response = async {
            match self
                .services
                .propose_as(&self.meter, self.caller.clone(), command)
                .await?
            {
                Response::Deferred(deferred) => self.services.complete(Response::Txn(
                    self.services.whole_txn(&self.meter, deferred).await?,
                )),
                response => self.services.complete(response),
            }
        };
        response.await.map_err(status::within_lock)
    }

    /// The lease of a request, or a new one.
    async fn lease(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let checked = self.services.check_right(&self.caller, Right::User);
        checked.map_err(status::within_lock)?;
        let grant = Command::LeaseGrant(LeaseGrantRequest {
            id: self.services.new_lease_id(),
            ttl: LEASE_SECONDS,
        });
        self.services
            .check_quota(&grant)
            .await
            .map_err(status::within_lock)?;
        let granted: LeaseGrantResponse = self.propose(grant).await?;
        Ok(granted.id)
    }

    /// The queue position described by a caller's earlier response.
    async fn position_of(&self, leader: Option<LeaderKey>) -> Result<QueuePosition, Status> {
        let leader = leader.ok_or_else(status::missing_leader)?;
        let lease = self.lease(leader.lease).await?;
        let mut position = QueuePosition::new(&leader.name, lease);
        position.key = leader.key;
        position.create_revision = leader.rev;
        Ok(position)
    }

    /// Joins a queue and waits to become its head, or until `leader_lost`: a member without a
    /// leader would not see that the lock was acquired, and would block all other waiters.
    async fn win(
        self,
        mut position: QueuePosition,
        value: Option<Bytes>,
        leader_lost: impl Future<Output = Status> + Send + 'static,
    ) -> Result<Acquired, Status> {
        let gone = CancellationToken::new();
        let _waiting = AbandonOnDrop(gone.clone(), self.meter.clone());
        // In a task of its own, so that the key can be deleted afterwards, and never while it is
        // being created.
        let won = tokio::spawn(async move {
            let (created, joined) = self.join(&mut position, value, &gone).await?;
            let turn = tokio::select! {
                () = gone.cancelled() => Err(cancelled()),
                () = self.services.streams_end.cancelled() => Err(status::stopped()),
                status = leader_lost => Err(status),
                turn = position.wait(&self, &joined) => turn,
            };
            let (header, is_claimed_by_other) = match turn {
                Ok(turn) if !gone.is_cancelled() => turn,
                turn => {
                    if let Some(withdrawal) = position.withdrawal(&joined) {
                        self.services.withdraw(withdrawal).await;
                    }
                    return Err(turn.err().unwrap_or_else(cancelled));
                }
            };
            if is_claimed_by_other {
                position
                    .claim(&self, None)
                    .await?
                    .ok_or(LockError::Expired)?;
            }
            self.services.recent_winners.insert(&position);
            Ok(Acquired {
                header,
                joined: created,
                position,
            })
        });
        won.await.unwrap_or_else(|_| Err(status::stopped()))
    }

    /// Creates the queue key, or takes it over from an earlier call. Also returns the header of the
    /// first request.
    async fn join(
        &self,
        position: &mut QueuePosition,
        value: Option<Bytes>,
        gone: &CancellationToken,
    ) -> Result<(ResponseHeader, Joined), Status> {
        loop {
            let (joined, stored) = position
                .enter(self, value.clone().unwrap_or_default())
                .await?;
            if joined.is_new {
                return Ok((joined.header, joined));
            }
            // The key may be that of a later call.
            if gone.is_cancelled() {
                return Err(cancelled());
            }
            if self.services.recent_winners.contains(position) {
                if let Some(value) = value.filter(|value| *value != stored) {
                    position.proclaim(self, value).await?;
                }
                return Ok((joined.header, joined));
            }
            if let Some(claimed) = position.claim(self, value.clone()).await? {
                return Ok((joined.header, claimed));
            }
        }
    }
}

fn cancelled() -> Status {
    Status::cancelled("context canceled")
}

impl Services {
    /// Deletes the queue key on behalf of a caller that may no longer be able to. It gives up after
    /// the request timeout, as etcd does: a client library takes over a key without writing it.
    async fn withdraw(&self, withdrawal: TxnRequest) {
        let attempts = async {
            let _place = self.lock_limits.leaving.acquire().await;
            loop {
                let command = Command::Txn(withdrawal.clone());
                match self.node.propose(Caller::Member, command).await {
                    // Users or roles were being changed.
                    Err(NodeError::Apply(ApplyError::Auth(_))) => {}
                    Err(NodeError::TooManyRequests) => tokio::time::sleep(LEAVE_INTERVAL).await,
                    _ => return,
                }
            }
        };
        let _ = tokio::time::timeout(self.node.request_timeout(), attempts).await;
    }
}

impl Store for Keys {
    type Error = Status;
    type Watch = Events;

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let node = &self.services.node;
        let result = async {
            node.read_index().await?;
            let is_short = request.work(&node.view().mvcc) <= WORK_INLINE_MAX;
            let read = move |services: &Services, caller: &Caller| {
                services.read_latest(&request, caller, |view| view.range(&request))
            };
            if is_short {
                return read(&self.services, &self.caller);
            }
            let _place = self.services.lock_limits.reading.acquire().await;
            let long = node.begin_read(&self.meter).await?;
            let (services, caller) = (self.services.clone(), self.caller.clone());
            long.step(move |_| read(&services, &caller)).await?
        };
        let mut response = result.await.map_err(status::within_lock)?;
        self.services.count_reads(&Operations::RANGE);
        let revision = response.header.unwrap_or_default().revision;
        response.header = self.services.header_at(revision);
        Ok(response)
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let checked = check_txn(&request, self.services.limits.txn_ops_max);
        let command = Command::Txn(request);
        let quota = self.services.check_quota(&command).await;
        let checked = quota.and_then(|()| checked.map_err(status::of));
        checked.map_err(status::within_lock)?;
        self.propose(command).await
    }

    async fn watch(&self, requests: Vec<WatchCreateRequest>) -> Result<Events, Status> {
        let stream = self.services.node.watches().open(&self.meter);
        requests
            .into_iter()
            .for_each(|request| stream.create(self.reader.clone(), request));
        let services = self.services.clone();
        Ok(Events { services, stream })
    }
}

/// The events of a watch.
struct Events {
    services: Arc<Services>,
    stream: WatchStream,
}

impl Stream for Events {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(self.stream.poll_next(cx)) {
                Some(Delivery::Events(events)) => {
                    // Each is a field of the response.
                    let fields: Vec<_> = events.parts().flat_map(|(_, fields)| fields).collect();
                    let mut response = WatchResponse::default();
                    for field in fields {
                        let merged = response.merge(&field[..]);
                        merged.map_err(|_| status::unexpected_response())?;
                    }
                    response.header = self.services.header_at(events.revision);
                    return Poll::Ready(Some(Ok(response)));
                }
                // The caller reads the keys again, which also reports a missing permission.
                Some(
                    Delivery::Compacted { .. }
                    | Delivery::Damaged { .. }
                    | Delivery::Denied { .. }
                    | Delivery::AllDenied
                    | Delivery::LoginRequired
                    | Delivery::Refused {
                        rejection: WatchRejected::Forbidden(_),
                        ..
                    },
                ) => {
                    return Poll::Ready(None);
                }
                Some(Delivery::Refused { .. }) => {
                    return Poll::Ready(Some(Err(status::unexpected_response())));
                }
                Some(_) => {}
                None => return Poll::Ready(Some(Err(status::stopped()))),
            }
        }
    }
}
