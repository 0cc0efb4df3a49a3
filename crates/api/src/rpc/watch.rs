//! The Watch service: passes requests of a stream to the hub, and turns deliveries into responses.
//!
//! All work for a stream happens while its response is polled, so it needs no task, and if the
//! client does not receive, its requests wait as well. A delivery for many watchers results in one
//! response for each, written one after the other into the same chunk of the response body.

mod writing;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::Body;
use rand::RngExt;
use tokio::time::Sleep;
use tonic::Status;

use self::writing::Writing;
use super::caller::Credentials;
use super::services::Services;
use super::status;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use etcd_core::auth::{Access, AuthError, Caller, Right};
use etcd_core::watch::{Delivery, Reader, WatchRejected};
use etcd_http::grpc::{Context, MessageSource, Messages, Outgoing};
use etcd_member::node::WatchStream;
use etcd_platform::metrics;
use etcd_storage::store::StoreError;

/// Maximum number of watchers requested on a stream but not yet confirmed. Beyond that, further
/// requests are not read, which only affects the client that sends them.
const CREATES_OPEN_MAX: usize = 4096;
/// The ID in responses that concern no watcher, or all of them.
const NO_WATCH_ID: i64 = -1;
/// etcd's Go client panics if a stream's progress closely follows a cancellation that it has not
/// requested. For this long, requests for progress get no response, as while a watcher is behind.
const PROGRESS_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Watch<B> {
    services: Arc<Services>,
    requests: Messages<B>,
    /// Whether the client has sent its last request. Its watchers continue.
    requests_over: bool,
    creates_open: usize,
    credentials: Credentials,
    /// A create request whose permissions are being checked. Further requests wait.
    checking: Option<Checking>,
    /// The error of a rejected create request. It has no watch ID, so it waits for the responses to
    /// earlier ones, and further requests wait for it.
    forbidden: Option<Status>,
    stream: WatchStream,
    /// The rest of a delivery.
    writing: Option<Writing>,
    /// Fires at the next progress interval; set from the first watcher on that requests
    /// notifications.
    interval: Option<Pin<Box<Sleep>>>,
    /// When a watcher last ended without a request or a compaction.
    ended_at: Option<Instant>,
}

type Checking = Pin<Box<dyn Future<Output = Result<(Reader, WatchCreateRequest), Status>> + Send>>;

impl Services {
    /// Returns a create request if its caller may read the whole range.
    async fn check_watch(
        self: Arc<Self>,
        credentials: Credentials,
        create: WatchCreateRequest,
    ) -> Result<(Reader, WatchCreateRequest), Status> {
        // The hub rejects it. In etcd, that error precedes those of permissions.
        if create.start_revision < 0 {
            return Ok((Reader::Anonymous, create));
        }
        let checked = self.may_watch(&credentials, &create).await;
        self.audit_message(&credentials, &create, checked.as_ref().map(|_| &()));
        Ok((credentials.reader(&checked?), create))
    }

    async fn may_watch(
        &self,
        credentials: &Credentials,
        create: &WatchCreateRequest,
    ) -> Result<Caller, Status> {
        let caller = self.identify(credentials, Right::Named).await?;
        // An empty key stands for the first one.
        let key: &[u8] = if create.key.is_empty() {
            &[0]
        } else {
            &create.key
        };
        let auth = &self.node.view().auth;
        let checked = auth.check(&caller, Access::Read, key, &create.range_end);
        checked.map(|()| caller).map_err(status::of)
    }

    pub(super) fn watch<B>(
        self: &Arc<Self>,
        context: &Context,
        requests: Messages<B>,
    ) -> Result<Watch<B>, Status> {
        self.check_stream(context, self.node.is_read_replica())?;
        Ok(Watch {
            services: self.clone(),
            requests,
            requests_over: false,
            creates_open: 0,
            credentials: Credentials::of(context),
            checking: None,
            forbidden: None,
            stream: self.node.watches().open(&context.meter),
            writing: None,
            interval: None,
            ended_at: None,
        })
    }
}

impl<B: Body<Data = Bytes> + Unpin + Send> MessageSource for Watch<B> {
    fn poll_messages(
        self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
        out: &mut Outgoing,
    ) -> Poll<Result<(), Status>> {
        let this = self.get_mut();
        loop {
            if !out.is_ending()
                && let Poll::Ready(Err(status)) = this.poll_requests(cx)
            {
                return Poll::Ready(Err(status));
            }
            this.poll_interval(cx);
            let waiting = this.defers_requests();
            this.poll_deliveries(cx, out)?;
            // Sending responses may have made room for requests.
            if out.is_full() || !waiting || this.defers_requests() {
                return Poll::Pending;
            }
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Watch<B> {
    fn defers_requests(&self) -> bool {
        self.creates_open >= CREATES_OPEN_MAX || self.forbidden.is_some()
    }

    fn poll_requests(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<(), Status>> {
        loop {
            if let Some(checking) = &mut self.checking {
                let checked = std::task::ready!(checking.as_mut().poll(cx));
                self.checking = None;
                let created = checked.and_then(|(reader, it)| self.stream.try_create(reader, it));
                self.forbidden = created.err();
            }
            if self.requests_over || self.defers_requests() {
                return Poll::Ready(Ok(()));
            }
            match std::task::ready!(self.requests.poll_next::<WatchRequest>(cx)) {
                Some(Ok(request)) => self.request(request),
                Some(Err(status)) if status.code() == tonic::Code::Cancelled => {
                    return Poll::Ready(Err(status::watch_canceled()));
                }
                Some(Err(status)) => {
                    let labels = ["watch", "receive"];
                    metrics::global().stream_failures.with(&labels).inc();
                    return Poll::Ready(Err(status));
                }
                None => self.requests_over = true,
            }
        }
    }

    fn request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                if create.progress_notify && self.interval.is_none() {
                    self.interval = Some(Box::pin(self.next_interval()));
                }
                self.creates_open += 1;
                if self.services.node.is_auth_enabled() {
                    let (services, credentials) = (self.services.clone(), self.credentials.clone());
                    self.checking = Some(Box::pin(services.check_watch(credentials, create)));
                } else {
                    self.services
                        .audit_message(&self.credentials, &create, Ok(&()));
                    let reader = self.credentials.reader(&Caller::Anonymous);
                    self.forbidden = self.stream.try_create(reader, create).err();
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.stream.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.stream.progress(),
            None => tracing::info!("invalid watch request type <nil> received in gRPC stream"),
        }
    }

    fn next_interval(&self) -> Sleep {
        let interval = self.services.limits.watch_progress_interval;
        // Avoids simultaneous notifications on streams that were opened together.
        let jitter = rand::rng().random_range(0.0..0.1);
        tokio::time::sleep(interval.mul_f64(1.0 + jitter))
    }

    fn poll_interval(&mut self, cx: &mut TaskContext<'_>) {
        while let Some(interval) = &mut self.interval
            && interval.as_mut().poll(cx).is_ready()
        {
            self.stream.progress_interval();
            let next = self.next_interval();
            self.interval = Some(Box::pin(next));
        }
    }

    /// Writes available deliveries until `out` is full. An error ends the stream.
    fn poll_deliveries(
        &mut self,
        cx: &mut TaskContext<'_>,
        out: &mut Outgoing,
    ) -> Result<(), Status> {
        let (mut started, mut events) = (None, 0);
        while !out.is_full() {
            if let Some(writing) = &mut self.writing {
                started.get_or_insert_with(Instant::now);
                events += writing.write_some(out, self.services.limits.message_bytes_max());
                if writing.is_done() {
                    self.writing = None;
                }
                continue;
            }
            if let Some(status) = self.forbidden.take_if(|_| self.creates_open == 1) {
                self.creates_open -= 1;
                out.message(&rejected(self.services.header(), go_text(&status)));
            }
            match self.stream.poll_next(cx) {
                Poll::Ready(Some(delivery)) => self.deliver(delivery, out)?,
                Poll::Ready(None) => return Err(status::stopped()),
                Poll::Pending => break,
            }
        }
        if let Some(started) = started {
            let seconds = started.elapsed().as_secs_f64();
            metrics::global().watch_loop.observe(seconds);
            metrics::global()
                .watch_loop_event
                .observe(seconds / events.max(1) as f64);
        }
        Ok(())
    }

    fn deliver(&mut self, delivery: Delivery, out: &mut Outgoing) -> Result<(), Status> {
        let began = Instant::now();
        let is_progress = matches!(delivery, Delivery::Progress { .. });
        if matches!(delivery, Delivery::Denied { .. } | Delivery::Damaged { .. }) {
            self.ended_at = Some(began);
        } else if is_progress && self.ended_at.is_some_and(|it| began < it + PROGRESS_PAUSE) {
            return Ok(());
        }
        let header = |revision| self.services.header_at(revision);
        let response = match delivery {
            Delivery::Events(events) => {
                let header = header(events.revision).unwrap_or_default();
                self.writing = Some(Writing::new(header, events));
                return Ok(());
            }
            Delivery::Created { watch_id, revision } => {
                self.creates_open -= 1;
                WatchResponse {
                    header: header(revision),
                    watch_id,
                    created: true,
                    ..Default::default()
                }
            }
            Delivery::Refused {
                rejection,
                revision,
            } => {
                self.creates_open -= 1;
                rejected(header(revision), reason(rejection))
            }
            Delivery::Canceled { watch_id, revision } => WatchResponse {
                header: header(revision),
                watch_id,
                canceled: true,
                ..Default::default()
            },
            Delivery::Compacted {
                watch_id,
                compact_revision,
            } => WatchResponse {
                header: header(0),
                watch_id,
                canceled: true,
                compact_revision,
                ..Default::default()
            },
            Delivery::Damaged {
                watch_id,
                revision,
                key,
            } => WatchResponse {
                header: header(0),
                watch_id,
                canceled: true,
                cancel_reason: self
                    .services
                    .unless_repairable(status::corrupt(&StoreError::DamagedRecord {
                        revision,
                        key,
                    }))
                    .message()
                    .to_owned(),
                ..Default::default()
            },
            Delivery::Denied { watch_id } => WatchResponse {
                header: header(0),
                watch_id,
                canceled: true,
                cancel_reason: go_text(&status::of(AuthError::PermissionDenied)),
                ..Default::default()
            },
            // etcd's Go client drops the reason of a cancellation, but reports a stream's status.
            Delivery::AllDenied => return Err(status::of(AuthError::PermissionDenied)),
            Delivery::LoginRequired => return Err(status::login_required()),
            Delivery::Progress { revision } => WatchResponse {
                header: header(revision),
                watch_id: NO_WATCH_ID,
                ..Default::default()
            },
        };
        out.message(&response);
        let metrics = metrics::global();
        let family = if is_progress {
            &metrics.watch_loop_progress
        } else {
            &metrics.watch_loop_control
        };
        family.observe_duration(began.elapsed());
        Ok(())
    }
}

/// The response to a rejected create request.
fn rejected(header: Option<ResponseHeader>, cancel_reason: String) -> WatchResponse {
    WatchResponse {
        header,
        watch_id: NO_WATCH_ID,
        created: true,
        canceled: true,
        cancel_reason,
        ..Default::default()
    }
}

fn reason(rejection: WatchRejected) -> String {
    let text = match rejection {
        WatchRejected::Compacted => "etcdserver: mvcc: required revision has been compacted",
        WatchRejected::EmptyRange => "mvcc: watcher range is empty",
        WatchRejected::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream",
        WatchRejected::Forbidden(error) => return go_text(&status::of(error)),
    };
    text.to_owned()
}

/// A status as Go prints it, which is how etcd puts one into a `cancel_reason`.
fn go_text(status: &Status) -> String {
    let name = metrics::grpc_code_name(status.code());
    format!("rpc error: code = {name} desc = {}", status.message())
}
