//! Distributed locks and leader elections, built from keys and leases as in etcd's clients.
//!
//! A contender creates the key `<name>/<lease in hex>`, attached to its lease. The keys below the
//! name form a queue: the oldest one holds the lock or leads the election. Every other contender
//! watches the key created just before its own, so each release wakes one process.
//!
//! There are no requests besides reads, transactions and watches, so all clients that do the same
//! exclude each other. [`Store`] makes these requests: over the network for `etcdctl`, within the
//! member for its Lock and Election services.
//!
//! Deliberately absent: leases, which are granted and renewed by the callers, and cancellation,
//! which is also up to them.

use bytes::Bytes;
use futures_util::{Stream, StreamExt};

use crate::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::pb::etcdserverpb::request_op::Request;
use crate::pb::etcdserverpb::response_op::Response;
use crate::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use crate::pb::v3electionpb::LeaderResponse;
use crate::pb::{Event, EventType, KeyValueFields};

/// The key-value store that holds the queues.
pub trait Store: Sync {
    type Error: From<LockError> + Send;
    type Watch: Stream<Item = Result<WatchResponse, Self::Error>> + Send + Unpin;

    fn range(
        &self,
        request: RangeRequest,
    ) -> impl Future<Output = Result<RangeResponse, Self::Error>> + Send;

    fn txn(
        &self,
        request: TxnRequest,
    ) -> impl Future<Output = Result<TxnResponse, Self::Error>> + Send;

    /// Watches several ranges at once. The stream ends if events may be missing, so that the caller
    /// has to read again.
    fn watch(
        &self,
        requests: Vec<WatchCreateRequest>,
    ) -> impl Future<Output = Result<Self::Watch, Self::Error>> + Send;
}

/// Errors besides those of the requests, with etcd's texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The key is gone, normally because its lease has expired.
    #[error("mutex: session is expired")]
    Expired,
    #[error("election: not leader")]
    NotLeader,
    #[error("election: no leader")]
    NoLeader,
}

impl From<LockError> for tonic::Status {
    fn from(error: LockError) -> Self {
        Self::unknown(error.to_string())
    }
}

/// A position in the queue of a lock or an election.
#[derive(Clone, Debug)]
pub struct QueuePosition {
    /// The common prefix of all keys in the queue.
    prefix: Bytes,
    /// The key that holds this position.
    pub key: Bytes,
    pub lease: i64,
    /// The revision at which the key was created; 0: not yet.
    pub create_revision: i64,
}

/// The result of joining a queue.
pub struct Joined {
    pub header: ResponseHeader,
    /// Whether the key did not exist before.
    pub is_new: bool,
    /// Whether the key is the first in the queue.
    is_first: bool,
}

impl QueuePosition {
    pub fn new(name: &[u8], lease: i64) -> Self {
        let prefix = prefix(name);
        let sign = if lease < 0 { "-" } else { "" };
        let lease_text = format!("{sign}{:x}", lease.unsigned_abs());
        Self {
            key: [&prefix, lease_text.as_bytes()].concat().into(),
            prefix,
            lease,
            create_revision: 0,
        }
    }

    /// Joins the queue of a lock, or of an election with a value. If this lease is already in it,
    /// only the value is replaced.
    pub async fn join<S: Store>(
        &mut self,
        store: &S,
        value: Option<Bytes>,
    ) -> Result<Joined, S::Error> {
        let (joined, stored) = self.enter(store, value.clone().unwrap_or_default()).await?;
        if let Some(value) = value.filter(|value| *value != stored) {
            self.proclaim(store, value).await?;
        }
        Ok(joined)
    }

    /// Creates the key, unless it exists. Also returns its value.
    pub async fn enter<S: Store>(
        &mut self,
        store: &S,
        value: Bytes,
    ) -> Result<(Joined, Bytes), S::Error> {
        let own = RangeRequest {
            key: self.key.clone(),
            ..RangeRequest::default()
        };
        let put = self.put(value.clone());
        // In the same request, so that a caller without read permission cannot join the queue
        // either.
        let first = op(Request::RequestRange(first(&self.prefix)));
        let request = TxnRequest {
            compare: vec![self.was_created_at(0)],
            success: vec![op(Request::RequestPut(put)), first.clone()],
            failure: vec![op(Request::RequestRange(own)), first],
        };
        let response = store.txn(request).await?;
        let mut found = response.responses.into_iter().map(found);
        let (own, first) = (found.next().flatten(), found.next().flatten());
        let header = response.header.unwrap_or_default();
        self.create_revision = own
            .as_ref()
            .map_or(header.revision, |own| own.create_revision);
        let joined = Joined {
            header,
            is_new: response.succeeded,
            is_first: first.is_some_and(|first| first.key == self.key),
        };
        Ok((joined, own.map_or(value, |own| own.value)))
    }

    /// Writes the existing key, with a new value or its present one, so that an earlier
    /// [`Self::withdrawal`] has no effect. `None`: the key is gone.
    pub async fn claim<S: Store>(
        &self,
        store: &S,
        value: Option<Bytes>,
    ) -> Result<Option<Joined>, S::Error> {
        let put = match value {
            Some(value) => self.put(value),
            None => PutRequest {
                key: self.key.clone(),
                ignore_value: true,
                ignore_lease: true,
                ..PutRequest::default()
            },
        };
        let mut request = self.if_taken(Request::RequestPut(put));
        request
            .success
            .push(op(Request::RequestRange(first(&self.prefix))));
        let response = store.txn(request).await?;
        let first = response.responses.into_iter().find_map(found);
        Ok(response.succeeded.then(|| Joined {
            header: response.header.unwrap_or_default(),
            is_new: false,
            is_first: first.is_some_and(|first| first.key == self.key),
        }))
    }

    /// The request that leaves the queue unless the key has been written since `joined`, which must
    /// have written it. `None` if another call with the same lease may have acquired the lock
    /// before.
    pub fn withdrawal(&self, joined: &Joined) -> Option<TxnRequest> {
        let is_unchanged = Compare {
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(joined.header.revision)),
            ..self.was_created_at(0)
        };
        (joined.is_new || !joined.is_first).then(|| TxnRequest {
            compare: vec![is_unchanged],
            ..self.leaving()
        })
    }

    /// Waits until this is first in the queue. Fails as soon as the key is gone.
    pub async fn turn<S: Store>(
        &self,
        store: &S,
        joined: &Joined,
    ) -> Result<ResponseHeader, S::Error> {
        Ok(self.wait(store, joined).await?.0)
    }

    /// Like [`Self::turn`], and whether the key has been written since `joined`.
    pub async fn wait<S: Store>(
        &self,
        store: &S,
        joined: &Joined,
    ) -> Result<(ResponseHeader, bool), S::Error> {
        if joined.is_first {
            return Ok((joined.header, false));
        }
        loop {
            let latest = RangeRequest {
                limit: 2,
                sort_order: SortOrder::Descend as i32,
                max_create_revision: self.create_revision,
                keys_only: true,
                ..first(&self.prefix)
            };
            let response = store.range(latest).await?;
            let header = response.header.unwrap_or_default();
            let pairs = response.kvs.into_iter().map(|pair| pair.into_fields());
            let (own, before): (Vec<_>, Vec<_>) = pairs.partition(|pair| pair.key == self.key);
            let modified = own.first().ok_or(LockError::Expired)?.mod_revision;
            if before.is_empty() {
                return Ok((header, modified > joined.header.revision));
            }
            let watched = own.into_iter().chain(before);
            let watched = watched.map(|pair| watch(pair.key, Bytes::new(), header.revision));
            let mut events = store.watch(watched.collect()).await?;
            while let Some(response) = events.next().await.transpose()? {
                if response.events.into_iter().any(is_delete) {
                    break;
                }
            }
        }
    }

    /// Replaces the value, if the position is still held.
    pub async fn proclaim<S: Store>(
        &self,
        store: &S,
        value: Bytes,
    ) -> Result<ResponseHeader, S::Error> {
        let put = Request::RequestPut(self.put(value));
        let response = store.txn(self.if_taken(put)).await?;
        if response.succeeded {
            Ok(response.header.unwrap_or_default())
        } else {
            Err(LockError::NotLeader.into())
        }
    }

    /// Leaves the queue, if the position is still held.
    pub async fn leave<S: Store>(&self, store: &S) -> Result<ResponseHeader, S::Error> {
        let response = store.txn(self.leaving()).await?;
        Ok(response.header.unwrap_or_default())
    }

    /// The request that leaves the queue.
    pub fn leaving(&self) -> TxnRequest {
        self.if_taken(Request::RequestDeleteRange(DeleteRangeRequest {
            key: self.key.clone(),
            ..DeleteRangeRequest::default()
        }))
    }

    fn if_taken(&self, change: Request) -> TxnRequest {
        TxnRequest {
            compare: vec![self.was_created_at(self.create_revision)],
            success: vec![op(change)],
            failure: Vec::new(),
        }
    }

    fn was_created_at(&self, revision: i64) -> Compare {
        Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: self.key.clone(),
            range_end: Bytes::new(),
            target_union: Some(TargetUnion::CreateRevision(revision)),
        }
    }

    fn put(&self, value: Bytes) -> PutRequest {
        PutRequest {
            key: self.key.clone(),
            value,
            lease: self.lease,
            ..PutRequest::default()
        }
    }
}

/// Reads the current leader of an election.
pub async fn leader<S: Store>(store: &S, name: &[u8]) -> Result<LeaderResponse, S::Error> {
    let response = store.range(first(&prefix(name))).await?;
    let header = response.header;
    let kv = response.kvs.into_iter().next();
    if kv.is_none() {
        return Err(LockError::NoLeader.into());
    }
    Ok(LeaderResponse { header, kv })
}

/// Reports the leaders of an election: the current one, each of its new values, then its
/// successors. As in etcd, a successor that resigns quickly may be skipped, but not the first
/// leader after a vacancy.
pub struct Observer<S: Store> {
    store: S,
    prefix: Bytes,
    watch: Option<S::Watch>,
    /// Events received but not yet reported.
    events: std::vec::IntoIter<Event>,
    header: Option<ResponseHeader>,
    /// Whether the watch is for the key of a leader; otherwise it waits for one.
    led: bool,
}

impl<S: Store> Observer<S> {
    pub fn new(store: S, name: &[u8]) -> Self {
        Self {
            store,
            prefix: prefix(name),
            watch: None,
            events: Vec::new().into_iter(),
            header: None,
            led: false,
        }
    }

    /// Waits for the next leader or value.
    pub async fn next(&mut self) -> Result<LeaderResponse, S::Error> {
        loop {
            if let Some(event) = self.events.next() {
                match (self.led, is_delete(event.clone())) {
                    (true, false) => {
                        return Ok(LeaderResponse {
                            header: self.header,
                            kv: event.into_fields().kv,
                        });
                    }
                    (true, true) => (self.events, self.watch) = (Vec::new().into_iter(), None),
                    (false, false) => return self.follow(event).await,
                    (false, true) => continue,
                }
            }
            let Some(watch) = &mut self.watch else {
                if let Some(leader) = self.read().await? {
                    return Ok(leader);
                }
                continue;
            };
            match watch.next().await.transpose()? {
                Some(response) => {
                    self.header = response.header;
                    self.events = response.events.into_iter();
                }
                None => self.watch = None,
            }
        }
    }

    /// Starts watching the key of the leader that an event has made. A read could come after its
    /// resignation.
    async fn follow(&mut self, event: Event) -> Result<LeaderResponse, S::Error> {
        let kv = event.into_fields().kv;
        let leader = kv
            .as_ref()
            .map(crate::pb::KeyValue::fields)
            .unwrap_or_default();
        let revision = leader.mod_revision;
        let request = watch(leader.key, Bytes::new(), revision);
        self.watch = Some(self.store.watch(vec![request]).await?);
        (self.events, self.led) = (Vec::new().into_iter(), true);
        let header = self
            .header
            .map(|header| ResponseHeader { revision, ..header });
        Ok(LeaderResponse { header, kv })
    }

    /// Reads the leader and starts watching its key, or all keys if there is none.
    async fn read(&mut self) -> Result<Option<LeaderResponse>, S::Error> {
        let response = self.store.range(first(&self.prefix)).await?;
        let header = response.header;
        let revision = header.unwrap_or_default().revision;
        let kv = response.kvs.into_iter().next();
        self.led = kv.is_some();
        let request = match &kv {
            Some(leader) => watch(leader.fields().key, Bytes::new(), revision),
            None => watch(self.prefix.clone(), prefix_end(&self.prefix), revision),
        };
        self.watch = Some(self.store.watch(vec![request]).await?);
        Ok(kv.map(|kv| LeaderResponse {
            header,
            kv: Some(kv),
        }))
    }
}

fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The end of the range of keys with this prefix, whose last byte is a slash.
fn prefix_end(prefix: &[u8]) -> Bytes {
    let name = prefix.strip_suffix(b"/").unwrap_or(prefix);
    [name, b"0"].concat().into()
}

/// Reads the first key of a queue.
fn first(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..RangeRequest::default()
    }
}

/// Watches for changes after a revision.
fn watch(key: Bytes, range_end: Bytes, revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key,
        range_end,
        start_revision: revision + 1,
        ..WatchCreateRequest::default()
    }
}

fn is_delete(event: Event) -> bool {
    event.into_fields().r#type() == EventType::Delete
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// The first pair found by a read within a transaction.
fn found(response: ResponseOp) -> Option<KeyValueFields> {
    match response.response? {
        Response::ResponseRange(range) => Some(range.kvs.into_iter().next()?.into_fields()),
        _ => None,
    }
}
