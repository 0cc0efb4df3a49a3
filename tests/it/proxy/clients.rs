//! The random clients of a differential run.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::*;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::connection::{Connection, TIMEOUT, range};
use super::history::{Change, Observed, Outcome, Phase, Read, Watch, Write, key_and_value};

/// What the clients know about the run.
#[derive(Clone, Copy, Default)]
pub struct Situation {
    pub phase: Phase,
    /// Whether authentication is enabled on any member, and on all.
    pub may_have_users: bool,
    pub has_users: bool,
    /// Whether a member was stopped, or there are elections: connections and calls may fail.
    pub is_disturbed: bool,
    /// The highest revision that a client has seen in this phase.
    pub seen: i64,
    pub compacted: i64,
    pub is_stopping: bool,
    /// Known once the writers have stopped.
    pub last_revision: Option<i64>,
}

pub struct Run {
    pub address: String,
    pub is_ordered: bool,
    pub is_single_member: bool,
    pub padding_bytes: usize,
    pub situation: Mutex<Situation>,
    pub observed: Mutex<Observed>,
}

impl Run {
    pub fn now(&self) -> Situation {
        *self.situation.lock()
    }

    fn require(&self, is_true: bool, violation: impl FnOnce() -> String) {
        if !is_true {
            self.observed.lock().violations.push(violation());
        }
    }

    /// The phase to which something belongs that began in `before`.
    fn phase_since(&self, before: Situation) -> Phase {
        Some(before.phase)
            .filter(|it| *it == self.now().phase)
            .unwrap_or(Phase::Restoring)
    }

    /// Checks that a direct client could get this error. Returns whether the call certainly had no
    /// effect.
    fn check_error(&self, error: &Status, is_permitted: bool) -> bool {
        let (now, text) = (self.now(), error.message());
        let is_rejection = match () {
            () if text.contains("permission denied") => now.may_have_users && !is_permitted,
            () if ["auth token", "user name is empty", "auth store is old"]
                .iter()
                .any(|it| text.contains(it)) =>
            {
                now.may_have_users
            }
            () => text.contains("lease not found") && now.phase != Phase::Original,
        };
        let is_transport = [
            Code::Unavailable,
            Code::Unknown,
            Code::Cancelled,
            Code::Internal,
        ]
        .contains(&error.code());
        self.require(is_rejection || is_transport && now.is_disturbed, || {
            format!("unexpected error: {error}")
        });
        is_rejection
    }
}

/// A key or prefix, mostly the user's own.
fn prefix(random: &mut StdRng, user: &str, is_key: bool) -> String {
    let owner = match random.random_range(0..10) {
        0 => "a",
        1 => "b",
        _ => user,
    };
    match random.random_range(0..if is_key { 4 } else { 7 }) {
        4 | 5 => format!("/{owner}/"),
        6 => String::new(),
        number => format!("/{owner}/{number}"),
    }
}

/// Makes unary calls.
pub struct Caller {
    run: Arc<Run>,
    user: &'static str,
    connection: Connection,
    random: StdRng,
}

impl Caller {
    pub async fn run(run: Arc<Run>, user: &'static str, seed: u64) {
        let mut this = Self {
            connection: Connection::to_proxy(&run),
            random: StdRng::seed_from_u64(seed),
            run,
            user,
        };
        while !this.run.now().is_stopping {
            match this.random.random_range(0..40) {
                0 => this.connection = Connection::to_proxy(&this.run),
                1..3 => this.lease().await,
                3..8 => this.delete().await,
                8..20 => this.read().await,
                _ => this.write(0).await,
            }
            sleep(Duration::from_millis(this.random.random_range(0..80))).await;
        }
    }

    /// The error says whether the call certainly had no effect.
    async fn call<Q, R>(&mut self, method: &str, prefix: &str, request: Q) -> Result<R, bool>
    where
        Q: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        let is_permitted =
            self.connection.token.is_some() && prefix.starts_with(&format!("/{}/", self.user));
        let before = self.run.now();
        match self.connection.call(method, request).await {
            Ok(response) => {
                let is_allowed = is_permitted || !before.has_users;
                (self.run).require(is_allowed, || {
                    format!("permission crossed: {method} {prefix:?} by {}", self.user)
                });
                Ok(response)
            }
            Err(error) => {
                let is_rejection = self.run.check_error(&error, is_permitted);
                if is_rejection
                    && error.code() != Code::PermissionDenied
                    && self.run.now().has_users
                {
                    // A failed login shows in the next call.
                    let _ = self.connection.log_in(self.user).await;
                }
                Err(is_rejection)
            }
        }
    }

    /// Checks and notes the revision of a response.
    fn revision(
        &self,
        header: Option<ResponseHeader>,
        before: Situation,
        may_be_stale: bool,
    ) -> i64 {
        let revision = header.unwrap_or_default().revision;
        let mut now = self.run.situation.lock();
        if now.phase == before.phase && now.phase != Phase::Restoring {
            now.seen = now.seen.max(revision);
            (self.run).require(may_be_stale || revision >= before.seen, || {
                format!("stale response: {revision} after {}", before.seen)
            });
        }
        revision
    }

    /// A put, or a transaction that creates the key if it is absent. Some are abandoned.
    async fn write(&mut self, lease: i64) {
        let key = match lease {
            0 => prefix(&mut self.random, self.user, true),
            _ => format!("/{}/0", self.user),
        };
        let value = format!("{:x}", self.random.random::<u64>());
        let put = PutRequest {
            key: key.clone().into(),
            value: (value.clone() + &" ".repeat(self.run.padding_bytes)).into(),
            lease,
            ..Default::default()
        };
        let is_txn = self.random.random_ratio(1, 3);
        let time_limit = if self.random.random_ratio(1, 15) {
            Duration::from_millis(self.random.random_range(0..3))
        } else {
            // The connection's timeout reports a hang, which this one would hide.
            Duration::MAX
        };
        let before = self.run.now();
        let writing = async {
            if !is_txn {
                return Ok((
                    true,
                    self.call::<_, PutResponse>("KV/Put", &key, put)
                        .await?
                        .header,
                ));
            }
            let txn = TxnRequest {
                compare: vec![Compare {
                    key: put.key.clone(),
                    target_union: Some(compare::TargetUnion::Version(0)),
                    ..Default::default()
                }],
                success: vec![RequestOp {
                    request: Some(request_op::Request::RequestPut(put)),
                }],
                failure: Vec::new(),
            };
            let response: TxnResponse = self.call("KV/Txn", &key, txn).await?;
            Ok((response.succeeded, response.header))
        };
        let outcome = match timeout(time_limit, writing).await {
            Ok(Ok((true, header))) => Outcome::Applied(self.revision(header, before, false)),
            Ok(Ok((false, _)) | Err(true)) => Outcome::Refused,
            Ok(Err(false)) | Err(_) => Outcome::Unknown,
        };
        let phase = self.run.phase_since(before);
        (self.run.observed.lock().writes).push(Write {
            phase,
            key,
            value,
            outcome,
        });
    }

    async fn delete(&mut self) {
        let prefix = prefix(&mut self.random, self.user, false);
        let (key, range_end) = range(&prefix);
        let request = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: true,
        };
        let before = self.run.now();
        if let Ok(response) = self
            .call::<_, DeleteRangeResponse>("KV/DeleteRange", &prefix, request)
            .await
        {
            // What it has deleted is a read of the revision before.
            let revision =
                self.revision(response.header, before, false) - i64::from(response.deleted > 0);
            self.saw(before, prefix, revision, &response.prev_kvs);
        }
    }

    async fn read(&mut self) {
        let prefix = prefix(&mut self.random, self.user, false);
        let (key, range_end) = range(&prefix);
        let serializable = self.random.random();
        let request = RangeRequest {
            key,
            range_end,
            serializable,
            ..Default::default()
        };
        let before = self.run.now();
        if let Ok(response) = self
            .call::<_, RangeResponse>("KV/Range", &prefix, request)
            .await
        {
            let revision = self.revision(
                response.header,
                before,
                serializable && !self.run.is_ordered,
            );
            self.saw(before, prefix, revision, &response.kvs);
        }
    }

    fn saw(
        &self,
        before: Situation,
        prefix: String,
        revision: i64,
        pairs: &[etcd_base::pb::KeyValue],
    ) {
        let (phase, pairs) = (
            self.run.phase_since(before),
            pairs.iter().map(key_and_value).collect(),
        );
        (self.run.observed.lock().reads).push(Read {
            phase,
            prefix,
            revision,
            pairs,
        });
    }

    async fn lease(&mut self) {
        // Lease calls without keys need no permission.
        let granted = self
            .connection
            .call("Lease/LeaseGrant", LeaseGrantRequest { ttl: 600, id: 0 });
        let Ok(LeaseGrantResponse { id, .. }) = granted.await else {
            return;
        };
        self.write(id).await;
        let asked = self.connection.call(
            "Lease/LeaseTimeToLive",
            LeaseTimeToLiveRequest { id, keys: true },
        );
        if let Ok(LeaseTimeToLiveResponse { keys, .. }) = asked.await {
            let own = format!("/{}/0", self.user);
            (self.run).require(keys.iter().all(|key| *key == own), || {
                format!("wrong keys of a lease: {keys:?}")
            });
        }
        let revoked = self
            .connection
            .call::<_, LeaseRevokeResponse>("Lease/LeaseRevoke", LeaseRevokeRequest { id });
        if let Err(error) = revoked.await {
            self.run.check_error(&error, true);
        }
    }
}

/// One watch stream, on a connection and with a token of its own.
pub struct Watcher {
    run: Arc<Run>,
    user: &'static str,
    has_token: bool,
    opened: Situation,
    random: StdRng,
    requests: UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    creating: VecDeque<(Watch, Situation)>,
    watches: BTreeMap<i64, Watch>,
    cancelled: Vec<i64>,
    /// Watchers that a compaction has ended. As in etcd, a cancellation of one is still confirmed.
    compacted: Vec<i64>,
    /// The revision of the latest response to a progress request.
    progress: i64,
    /// Catching up with large values may take long on a busy machine; only silence is a failure.
    last_event: Instant,
}

impl Watcher {
    /// Opens one stream after the other. `is_brief`: each is dropped within milliseconds, often
    /// during a creation.
    pub async fn run(run: Arc<Run>, user: &'static str, seed: u64, is_brief: bool) {
        let mut random = StdRng::seed_from_u64(seed);
        while !run.now().is_stopping {
            let ended = async {
                let mut this = Self::open(&run, user, random.random()).await?;
                let ended = if is_brief {
                    this.visit().await
                } else {
                    this.stay().await
                };
                run.observed
                    .lock()
                    .watches
                    .extend(this.watches.into_values());
                ended
            };
            if let Err(error) = ended.await {
                // A resumed watch may be rejected once there are users.
                if !error.message().contains("cannot resume") || !run.now().is_disturbed {
                    run.check_error(&error, true);
                }
            }
            sleep(Duration::from_millis(70)).await;
        }
    }

    async fn open(run: &Arc<Run>, user: &'static str, seed: u64) -> Result<Self, Status> {
        let (mut connection, mut random) = (Connection::to_proxy(run), StdRng::seed_from_u64(seed));
        let opened = run.now();
        if opened.has_users && random.random_ratio(9, 10) {
            connection.log_in(user).await?;
        }
        let first = WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
        };
        let (requests, responses) = connection.stream("Watch/Watch", first).await?;
        Ok(Self {
            run: run.clone(),
            user,
            has_token: connection.token.is_some(),
            opened,
            random,
            requests: requests.unwrap(),
            responses,
            creating: VecDeque::new(),
            watches: BTreeMap::new(),
            cancelled: Vec::new(),
            compacted: Vec::new(),
            progress: 0,
            last_event: Instant::now(),
        })
    }

    async fn visit(&mut self) -> Result<(), Status> {
        for id in 0..self.random.random_range(1..6) {
            self.create();
            let millis = self.random.random_range(0..4);
            self.read_for(millis).await?;
            self.cancel(id);
        }
        Ok(())
    }

    async fn stay(&mut self) -> Result<(), Status> {
        while !self.run.now().is_stopping {
            match self.random.random_range(0..60) {
                0 => return Ok(()),
                // Longer than a token lasts.
                1 if !self.watches.is_empty() => sleep(Duration::from_millis(2100)).await,
                2..16 if self.watches.len() < 5 => self.create(),
                16..20 => {
                    if let Some(id) = self.watches.keys().copied().choose(&mut self.random) {
                        self.cancel(id);
                    }
                }
                20..24 => self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})),
                _ => self.read_for(30).await?,
            }
        }
        self.finish().await
    }

    /// Reads until a progress notification confirms that nothing is missing.
    async fn finish(&mut self) -> Result<(), Status> {
        self.last_event = Instant::now();
        while self.run.phase_since(self.opened) != Phase::Restoring {
            self.read_for(30).await?;
            if self.last_event.elapsed() > TIMEOUT {
                return Err(Status::aborted("a stream does not reach the last revision"));
            }
            let Some(last) = self
                .run
                .now()
                .last_revision
                .filter(|_| self.creating.is_empty())
            else {
                continue;
            };
            if self.watches.is_empty() || self.progress >= last {
                break;
            }
            // They would keep a member from reporting progress.
            let future = self.watches.iter().filter(|(_, watch)| watch.start > last);
            for id in future.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.cancel(id);
            }
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }
        Ok(())
    }

    fn send(&self, request: RequestUnion) {
        // A broken stream is noticed when it is read.
        let _ = self.requests.send(WatchRequest {
            request_union: Some(request),
        });
    }

    fn cancel(&mut self, watch_id: i64) {
        self.cancelled.push(watch_id);
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    fn create(&mut self) {
        let (random, now) = (&mut self.random, self.run.now());
        let watch = Watch {
            phase: self.opened.phase,
            prefix: prefix(random, self.user, false),
            start: random.random_range(-now.seen..now.seen + 5).max(0),
            no_puts: random.random_ratio(1, 10),
            no_deletes: random.random_ratio(1, 10),
            wants_previous: random.random(),
            ..Default::default()
        };
        let (key, range_end) = range(&watch.prefix);
        let filters = [watch.no_puts.then_some(0), watch.no_deletes.then_some(1)];
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: watch.start,
            filters: filters.into_iter().flatten().collect(),
            prev_kv: watch.wants_previous,
            progress_notify: random.random(),
            fragment: random.random(),
            watch_id: 0,
        };
        self.creating.push_back((watch, now));
        self.send(RequestUnion::CreateRequest(create));
    }

    async fn read_for(&mut self, millis: u64) -> Result<(), Status> {
        let until = tokio::time::Instant::now() + Duration::from_millis(millis);
        while let Ok(response) = tokio::time::timeout_at(until, self.responses.message()).await {
            self.receive(response?.ok_or_else(|| Status::unavailable("the stream ended"))?)?;
        }
        Ok(())
    }

    fn receive(&mut self, response: WatchResponse) -> Result<(), Status> {
        let (run, id) = (self.run.clone(), response.watch_id);
        let revision = response.header.unwrap_or_default().revision;
        let is_comparable = run.phase_since(self.opened) != Phase::Restoring;
        let stray = || Status::aborted(format!("a response for no watcher: {id}"));
        if response.created {
            let (mut watch, before) = self.creating.pop_front().ok_or_else(stray)?;
            let is_permitted =
                self.has_token && watch.prefix.starts_with(&format!("/{}/", self.user));
            if response.canceled {
                run.check_error(&Status::aborted(response.cancel_reason), is_permitted);
                return Ok(());
            }
            run.require(is_permitted || !before.has_users, || {
                format!("permission crossed: {watch:?}")
            });
            let is_stale = is_comparable
                && run.is_single_member
                && !run.now().is_disturbed
                && revision < before.seen;
            run.require(!is_stale, || {
                format!("a watch starts at {revision}, after {}", before.seen)
            });
            if watch.start == 0 {
                watch.start = revision + 1;
            }
            run.require(self.watches.insert(id, watch).is_none(), || {
                format!("watch ID {id} is in use")
            });
        } else if response.canceled && !self.watches.contains_key(&id) {
            let ended = self.compacted.iter().position(|it| *it == id);
            self.compacted.swap_remove(ended.ok_or_else(stray)?);
            run.require(self.cancelled.contains(&id), || {
                format!("a watch was ended twice: {response:?}")
            });
        } else if response.canceled {
            let watch = self.watches.remove(&id).ok_or_else(stray)?;
            if response.compact_revision != 0 {
                self.compacted.push(id);
            }
            let has_cause = match response.compact_revision {
                0 => self.cancelled.contains(&id) && response.cancel_reason.is_empty(),
                compacted => (watch.start..=run.now().compacted).contains(&compacted),
            };
            run.require(has_cause, || {
                format!("a watch from {} was ended: {response:?}", watch.start)
            });
            run.observed.lock().watches.push(watch);
        } else if response.events.is_empty() {
            let concerned = self
                .watches
                .iter_mut()
                .filter(|(own, _)| id == -1 || id == **own);
            for (_, watch) in concerned.filter(|_| is_comparable) {
                watch.progress.push((revision, watch.events.len()));
            }
            self.progress = if id == -1 { revision } else { self.progress };
        } else {
            let watch = self.watches.get_mut(&id).ok_or_else(stray)?;
            self.last_event = Instant::now();
            for event in &response.events {
                let change = Change::of(event);
                let is_own = change.key.starts_with(&watch.prefix);
                run.require(is_own, || {
                    format!("another key's event: {change:?} for {:?}", watch.prefix)
                });
                if is_comparable {
                    let previous = event.fields().prev_kv.map(|pair| key_and_value(&pair).1);
                    watch.events.push((change, previous));
                }
            }
        }
        Ok(())
    }
}
