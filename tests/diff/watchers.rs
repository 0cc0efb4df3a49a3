//! Creates the same watchers on both servers: each must receive the same events in the same order.

use std::collections::BTreeMap;
use std::time::Duration;

use etcd_base::pb::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::calls::channel;

/// Maximum time for a stream to deliver all events.
const SETTLE_MAX: Duration = Duration::from_secs(20);
/// By then, both servers have sent the past events of a new watcher.
const CATCH_UP: Duration = Duration::from_millis(120);
/// A stream without messages for this long counts as complete.
const QUIET: Duration = Duration::from_millis(400);

/// One stream on each server.
pub struct Watchers {
    ours: Side,
    theirs: Side,
}

struct Side {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    /// Events received by each watcher since the last comparison, in order. How they are grouped into responses may
    /// differ.
    seen: BTreeMap<i64, Vec<String>>,
}

impl Watchers {
    pub async fn connect(ours: &str, theirs: &str) -> Self {
        Self {
            ours: Side::connect(ours).await,
            theirs: Side::connect(theirs).await,
        }
    }

    pub async fn send(&mut self, request: pb::WatchRequest) {
        if let Some(RequestUnion::CancelRequest(_)) = request.request_union {
            // etcd drops unsent events of a cancelled watcher.
            self.ours.read(CATCH_UP).await;
            self.theirs.read(CATCH_UP).await;
        }
        let _ = self.ours.requests.send(request.clone()).await;
        let _ = self.theirs.requests.send(request).await;
        // etcd processes watchers that start in the past every 100 ms. An earlier compaction would cancel one that this
        // server has already served.
        self.ours.read(CATCH_UP).await;
        self.theirs.read(CATCH_UP).await;
    }

    /// Reads until both streams are quiet, then compares.
    pub async fn compare(&mut self, revision: i64) -> Result<(), String> {
        let deadline = tokio::time::Instant::now() + SETTLE_MAX;
        loop {
            self.ours.read(QUIET).await;
            self.theirs.read(QUIET).await;
            if self.ours.seen == self.theirs.seen || tokio::time::Instant::now() > deadline {
                break;
            }
        }
        let (ours, theirs) = (
            std::mem::take(&mut self.ours.seen),
            std::mem::take(&mut self.theirs.seen),
        );
        if ours == theirs {
            return Ok(());
        }
        let mut ids = ours.keys().chain(theirs.keys());
        let different = ids.find(|id| ours.get(id) != theirs.get(id));
        Err(format!(
            "watcher {different:?} at revision {revision}\n  ours {:?}\n  etcd {:?}",
            different.and_then(|id| ours.get(id)),
            different.and_then(|id| theirs.get(id)),
        ))
    }
}

impl Side {
    async fn connect(endpoint: &str) -> Self {
        let (requests, outgoing) = mpsc::channel(64);
        // Keep one watcher permanently, because etcd delays the response headers of a stream without any.
        let first = pb::WatchCreateRequest {
            key: bytes::Bytes::from_static(b"nothing"),
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(first));
        let _ = requests.send(pb::WatchRequest { request_union }).await;
        let mut client = WatchClient::new(channel(endpoint).await);
        let responses = client
            .watch(ReceiverStream::new(outgoing))
            .await
            .expect("watch");
        Self {
            requests,
            responses: responses.into_inner(),
            seen: BTreeMap::new(),
        }
    }

    async fn read(&mut self, quiet: Duration) {
        while let Ok(Ok(Some(response))) =
            tokio::time::timeout(quiet, self.responses.message()).await
        {
            let seen = self.seen.entry(response.watch_id).or_default();
            if response.created || response.canceled || response.compact_revision != 0 {
                seen.push(format!(
                    "created {} canceled {} compacted {} reason {:?}",
                    response.created,
                    response.canceled,
                    response.compact_revision,
                    response.cancel_reason
                ));
            }
            seen.extend(response.events.iter().map(|event| format!("{event:?}")));
        }
    }
}
