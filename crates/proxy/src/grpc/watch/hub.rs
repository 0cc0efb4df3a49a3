//! The upstream stream of shared watches: open while there are watchers, and reopened when it
//! breaks.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};

use super::super::encoded::{UNEXPECTED_STATUS, framed};
use super::super::upstream::{Upstream, token};
use super::sharing::Sharing;
use etcd_base::pb::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use etcd_client::text;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// Interval of [`Sharing::tick`], and the delay before a retry.
const TICK: Duration = Duration::from_millis(50);
/// Interval of [`Sharing::request_own_progress`].
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// After attempts at all members for this long, the cluster counts as having no leader. A member
/// without one may be partitioned from the others, and would stall every watcher, so it gets the
/// stream only then, and only for a while.
const LEADER_SEARCH: Duration = Duration::from_millis(250);
const LEADERLESS_DURATION: Duration = Duration::from_secs(5);

/// One for streams that continue without a leader, and one for those that end.
pub(crate) struct Hubs([Arc<Hub>; 2]);

pub(crate) struct Hub {
    pub(super) sharing: Mutex<Sharing>,
    /// Notified of each new watcher.
    pub(super) is_needed: Notify,
    is_disabled: AtomicBool,
    upstream: Arc<Upstream>,
    requires_leader: bool,
}

impl Hubs {
    /// Keys lose their first `prefix_bytes`.
    pub(crate) fn start(upstream: &Arc<Upstream>, prefix_bytes: usize) -> Self {
        Self([false, true].map(|requires_leader| {
            let hub = Arc::new(Hub {
                sharing: Mutex::new(Sharing::new(prefix_bytes, upstream.receive_bytes_max)),
                is_needed: Notify::new(),
                is_disabled: AtomicBool::new(false),
                upstream: upstream.clone(),
                requires_leader,
            });
            hub.sharing.lock().fan_out.attach_runtime();
            tokio::spawn(hub.clone().run());
            hub
        }))
    }

    /// The hub for a stream; `None` if it has to be forwarded. A token may expire before a shared
    /// watch is created again.
    pub(crate) fn of(&self, headers: &HeaderMap) -> Option<Arc<Hub>> {
        let requires_leader = headers.get("hasleader").is_some_and(|it| it == "true");
        let hub = &self.0[usize::from(requires_leader)];
        (token(headers).is_none() && !hub.is_disabled.load(Ordering::Relaxed)).then(|| hub.clone())
    }
}

impl Hub {
    async fn run(self: Arc<Self>) {
        let (mut refused_at, mut is_leaderless) = (None, false);
        loop {
            while self.sharing.lock().is_idle() {
                refused_at = None;
                self.is_needed.notified().await;
            }
            let ended = if !std::mem::take(&mut is_leaderless) {
                self.serve(&anonymous(true), || refused_at = None).await
            } else {
                let served =
                    tokio::time::timeout(LEADERLESS_DURATION, self.serve(&anonymous(false), || ()))
                        .await;
                served.unwrap_or(Ok(()))
            };
            self.sharing.lock().disconnect();
            let Err(status) = ended else { continue };
            match status.code() {
                _ if status.message() == text::NO_LEADER => {
                    if refused_at.get_or_insert_with(Instant::now).elapsed() >= LEADER_SEARCH {
                        (refused_at, is_leaderless) = (None, !self.requires_leader);
                        if self.requires_leader {
                            self.sharing.lock().end_all(&status);
                        }
                    }
                }
                Code::Unavailable | Code::Internal | Code::Cancelled => {}
                // An ingress that is being reloaded responds with 404.
                Code::Unimplemented if status.message().starts_with(UNEXPECTED_STATUS) => {}
                // One client's large events, or the kind of endpoint, would end all clients'
                // watches again and again.
                Code::ResourceExhausted | Code::Unimplemented => {
                    tracing::warn!(
                        error = status.message(),
                        "watches cannot be shared; forwarding each stream"
                    );
                    self.is_disabled.store(true, Ordering::Relaxed);
                    let status = Status::unavailable(
                        "grpc-proxy: watches are no longer shared; open the stream again",
                    );
                    self.sharing.lock().end_all(&status);
                }
                _ => self.sharing.lock().end_all(&status),
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Serves the watchers on one stream, until none is left.
    async fn serve(&self, headers: &HeaderMap, mut responded: impl FnMut()) -> Result<(), Status> {
        // Requests would accumulate meanwhile.
        self.upstream.client.ready().await;
        let (sender, requests) = mpsc::unbounded_channel::<WatchRequest>();
        let frames = UnboundedReceiverStream::new(requests)
            .map(|request| Ok::<_, Status>(Frame::data(framed(&request.encode_to_vec()))));
        let body = tonic::body::Body::new(StreamBody::new(frames));
        let mut responses = self.upstream.stream(WATCH, headers, body);
        let is_resumed = self.sharing.lock().connect(sender);
        let mut latest = pin!(self.latest(headers).fuse());
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                response = responses.next() => {
                    let response = response.ok_or_else(|| Status::unavailable("the stream ended"))??;
                    responded();
                    let response = WatchResponse::decode(response.0);
                    let response = response.map_err(|error| Status::unknown(error.to_string()))?;
                    self.sharing.lock().receive(response)?;
                }
                latest = &mut latest, if is_resumed => {
                    if let Some(latest) = latest {
                        self.sharing.lock().detect_rollback(latest);
                    }
                }
                _ = progress.tick() => self.sharing.lock().request_own_progress(),
                _ = ticks.tick() => {
                    let mut sharing = self.sharing.lock();
                    if sharing.is_idle() {
                        return Ok(());
                    }
                    sharing.tick();
                }
            }
        }
    }

    /// The header of a linearizable read, once there is a quorum; `None` if it is rejected, as the
    /// watchers then are.
    async fn latest(&self, headers: &HeaderMap) -> Option<ResponseHeader> {
        loop {
            match self.upstream.latest(headers, vec![0].into()).await {
                Err(status) if status.code() == Code::Unavailable => tokio::time::sleep(TICK).await,
                responded => return responded.ok(),
            }
        }
    }
}

/// The headers of a client that does not identify itself.
fn anonymous(requires_leader: bool) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    if requires_leader {
        headers.insert("hasleader", HeaderValue::from_static("true"));
    }
    headers
}
