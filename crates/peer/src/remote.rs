//! Another member: its URLs, and which connection a message takes.
//!
//! Streams are opened by the receiving side (`writer`). MsgApp has a stream of its own, so that
//! nothing else waits behind large appends. If it is missing, MsgApp takes the other stream.
//! Without any stream, messages are sent by POST.

use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::clock_offset::ClockOffset;
use super::handshake::PeerError;
use super::local::Local;
use super::queue::{Outlet, Sender};
use super::status::PeerStatus;
use super::stream_kind::StreamKind;
use super::transfer::Transfer;
use etcd_base::types::MemberId;
use etcd_core::raft::eraftpb::{Message, MessageType};
use etcd_core::raft::message_name;
use etcd_core::reaction::handshake::History;
use etcd_platform::logging::RateLimit;
use etcd_platform::metrics::{self, Counter};
use etcd_platform::net::Url;

pub(super) struct Remote {
    pub(super) local: Arc<Local>,
    pub(super) id: MemberId,
    pub(super) status: PeerStatus,
    /// The clock offset as of the last successful probe.
    pub(super) clock_offset: Mutex<ClockOffset>,
    pub(super) outgoing_snapshot: Mutex<Weak<Transfer>>,
    urls: Mutex<Urls>,
    /// Whether it has the same history as this member, as far as it has reported.
    data: Mutex<History>,
    appends: Outlet,
    messages: Outlet,
    posts: Sender,
    drops: RateLimit<()>,
    pub(super) rejections: RateLimit<()>,
    pub(super) sent_bytes: Arc<Counter>,
    pub(super) sent_failures: Arc<Counter>,
    pub(super) received_bytes: Arc<Counter>,
    pub(super) received_failures: Arc<Counter>,
    closed: CancellationToken,
}

/// The URLs of a member. The current one is used until it fails.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Urls {
    current: Url,
    all: Vec<Url>,
}

impl Urls {
    /// Ignores invalid URLs. `None` if there is no valid one.
    pub(super) fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let all: Vec<_> = texts.into_iter().flat_map(Url::parse).collect();
        let current = all.first()?.clone();
        Some(Self { current, all })
    }

    fn failed(&mut self, url: &Url) {
        if self.current == *url {
            let behind = self.all.iter().skip_while(|one| *one != url).nth(1);
            let next = behind.or(self.all.first()).cloned();
            self.current = next.unwrap_or_else(|| url.clone());
        }
    }
}

impl Remote {
    pub(super) fn new(local: Arc<Local>, id: MemberId, urls: Urls, posts: Sender) -> Self {
        let metrics = metrics::global();
        let label = id.to_string();
        let label = [label.as_str()];
        Self {
            id,
            status: PeerStatus::new(local.settings.member_id, id, local.activated.clone()),
            clock_offset: Mutex::default(),
            outgoing_snapshot: Mutex::default(),
            urls: Mutex::new(urls),
            data: Mutex::new(History::Unknown),
            appends: Outlet::default(),
            messages: Outlet::default(),
            posts,
            drops: RateLimit::default(),
            rejections: RateLimit::default(),
            sent_bytes: metrics.peer_sent_bytes.with(&label),
            sent_failures: metrics.peer_sent_failures.with(&label),
            received_bytes: metrics.peer_received_bytes.with(&label),
            received_failures: metrics.peer_received_failures.with(&label),
            closed: CancellationToken::new(),
            local,
        }
    }

    /// Runs a task until the member is removed.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        let task = async move { closed.run_until_cancelled(task).await };
        self.local.runtime.spawn(task);
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
        self.local.receiver.disconnected(self.id);
        self.local.receiver.objection(self.id, false);
        self.appends.close();
        self.messages.close();
        tracing::info!("remote-peer-id" = %self.id, "stopped remote peer");
    }

    /// Removes its metrics, so that no alert waits for it to return.
    pub(super) fn forget(&self) {
        let (local, remote) = (
            self.local.settings.member_id.to_string(),
            self.id.to_string(),
        );
        let (one, pair) = ([remote.as_str()], [local.as_str(), &remote]);
        let metrics = metrics::global();
        metrics.active_peers.remove(&pair);
        metrics.disconnected_peers.remove(&pair);
        metrics.peer_round_trip.remove(&one);
        for counters in [
            &metrics.peer_sent_bytes,
            &metrics.peer_sent_failures,
            &metrics.peer_received_bytes,
            &metrics.peer_received_failures,
            &metrics.snapshot_send_success,
            &metrics.snapshot_send_failures,
            &metrics.snapshot_receive_success,
            &metrics.snapshot_receive_failures,
        ] {
            counters.remove(&one);
        }
        for gauges in [
            &metrics.snapshot_send_inflights,
            &metrics.snapshot_receive_inflights,
        ] {
            gauges.remove(&one);
        }
        for durations in [&metrics.snapshot_send, &metrics.snapshot_receive] {
            durations.remove(&one);
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Sends a message on the best available connection without blocking. Lost messages are
    /// reported to raft.
    pub(super) fn send(&self, message: Message) {
        let kind = message.get_msg_type();
        let appends = (kind == MessageType::MsgAppend)
            .then(|| self.appends.open())
            .flatten();
        let stream = if appends.is_some() {
            "streamMsgAppV2"
        } else {
            "streamMsg"
        };
        let (is_sent, connection) = match appends.or_else(|| self.messages.open()) {
            Some(queue) => (queue.send(message), stream),
            None => (self.posts.send(message), "pipeline"),
        };
        if !is_sent {
            self.lost();
            self.log_dropped(kind, connection);
        }
    }

    /// Support tools count etcd's line.
    fn log_dropped(&self, kind: MessageType, connection: &str) {
        if !self.is_closed()
            && let Some(suppressed) = self.drops.allow((), Instant::now())
        {
            tracing::warn!(
                "message-type" = message_name(kind),
                "local-member-id" = %self.local.settings.member_id,
                from = %self.local.settings.member_id,
                "remote-peer-id" = %self.id,
                "remote-peer-name" = connection,
                "remote-peer-active" = self.status.active_since().is_some(),
                suppressed,
                "dropped internal Raft message since sending buffer is full"
            );
        }
    }

    /// Nothing else names the cause on this side: probes succeed, and a member of another cluster
    /// sends no requests.
    fn log_rejected(&self, cause: &str, error: &PeerError) {
        if let Some(suppressed) = self.rejections.allow((), Instant::now()) {
            tracing::warn!(
                "remote-peer-id" = %self.id,
                "local-member-id" = %self.local.settings.member_id,
                "local-member-cluster-id" = %self.local.settings.cluster_id,
                %error,
                suppressed,
                "request sent was ignored by remote peer due to {cause}"
            );
        }
    }

    /// Reports a lost message.
    pub(super) fn lost(&self) {
        self.sent_failures.inc();
        self.local.receiver.unreachable(self.id);
    }

    /// It has accepted this member.
    pub(super) fn accepted(&self) {
        self.status.activate();
        *self.data.lock() = History::Same;
        self.local.receiver.objection(self.id, false);
    }

    /// The connection is gone. Another process may respond next, with other data.
    pub(super) fn disconnected(&self) {
        *self.data.lock() = History::Unknown;
        self.local.receiver.disconnected(self.id);
    }

    pub(super) fn data(&self) -> History {
        *self.data.lock()
    }

    pub(super) fn outlet(&self, kind: StreamKind) -> &Outlet {
        match kind {
            StreamKind::Append => &self.appends,
            StreamKind::Message => &self.messages,
        }
    }

    pub(super) fn set_urls(&self, urls: Urls) {
        let mut known = self.urls.lock();
        if known.all != urls.all {
            tracing::info!("remote-peer-id" = %self.id, "updated remote peer");
            *known = urls;
        }
    }

    pub(super) fn url(&self) -> Url {
        self.urls.lock().current.clone()
    }

    /// Handles a failed request: switches to the next URL, and reports if this member cannot take
    /// part or the other one is dead.
    pub(super) fn failed(&self, url: &Url, failure: &PeerError) {
        match failure {
            PeerError::Removed => self.local.receiver.removed(),
            PeerError::OtherCluster => self.log_rejected("cluster ID mismatch", failure),
            PeerError::IncompatibleVersion => {
                self.log_rejected("server version incompatibility", failure)
            }
            PeerError::OtherData { has_leader } => {
                *self.data.lock() = History::Other;
                if *has_leader {
                    self.local.receiver.objection(self.id, true);
                }
            }
            // While its own streams are open, only the outbound direction is broken: a proxy or a
            // firewall refuses.
            PeerError::Io(error)
                if error.kind() == ErrorKind::ConnectionRefused
                    && self.messages.open().is_none()
                    && self.appends.open().is_none() =>
            {
                self.local.receiver.dead(self.id);
            }
            _ => {}
        }
        self.urls.lock().failed(url);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_url_rotates_to_the_next() {
        let texts = ["http://a:1", "nonsense", "http://b:1", "http://c:1"];
        let mut urls = Urls::parse(texts).unwrap();
        let first = urls.current.clone();
        let mut tried = Vec::new();
        for _ in 0..4 {
            let url = urls.current.clone();
            tried.push(url.to_string());
            urls.failed(&url);
            // A concurrent request with the same URL failed, too.
            urls.failed(&url);
        }
        assert_eq!(
            tried,
            ["http://a:1", "http://b:1", "http://c:1", "http://a:1"]
        );
        urls.failed(&first);
        assert_eq!(urls.current.to_string(), "http://b:1");
        assert_eq!(Urls::parse(["nonsense"]), None);
    }
}
