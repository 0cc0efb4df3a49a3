//! Assigns watchers to upstream watches. Uses no clock and does no I/O.
//!
//! A topic has one live feed, which starts at the member's current revision. Watchers that start
//! before its latest event are served by a catch-up feed until they have caught up. A watcher whose
//! client does not read is paused, and resumes in the same way.
//!
//! The member validates every new watcher: a create request on the shared stream, the probe, is
//! accepted or rejected as the client's would be, and returns the watcher's start revision. The
//! probe for a topic's first watcher becomes the live feed. No feed outlives the stream, since the
//! next stream may connect to a restored cluster.
//!
//! Invariants:
//!
//! * A watcher has one [`Source`]. It joins only a feed that covers its next revision, and leaves
//!   with the first revision that it lacks, so it gets every event once and in order.
//! * `pending` has the order of the create requests on the stream, in which the member responds.
//! * A topic exists as long as it has watchers, and no feed outlives its topic.

mod progress;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use tokio::sync::mpsc;
use tonic::Status;

use super::batch::{Batch, EventFilter};
use super::feed::{Created, Feed, Topic, WatcherId};
use super::outbox::{Delivery, Outbox};
use etcd_accounting::FanOut;
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use etcd_client::{ClientConfig, text};
use etcd_platform::metrics;

/// The ID in responses that concern no watcher, or all of them.
const NO_WATCH_ID: i64 = -1;
/// How many responses a create response can overtake: the capacity of a watch stream's channel in
/// etcd.
const OVERTAKEN_MAX: u64 = 128;
/// Recent events that a feed keeps for watchers that join it from a catch-up feed or after a pause.
const RECENT_BYTES_MAX: usize = 256 << 10;
/// Feeds keep an event only until this much has arrived after it, so that memory does not grow with
/// their number.
const RETAINED_BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Sharing {
    /// Length of the namespace.
    prefix_bytes: usize,
    /// Only with a receive limit: etcd takes quadratic time to fragment a response.
    needs_fragments: bool,
    streams: HashMap<u64, ClientStream>,
    last_stream: u64,
    pub(super) fan_out: Arc<FanOut>,
    topics: HashMap<Topic, TopicFeeds>,
    /// The feeds, by upstream watch ID.
    feeds: HashMap<i64, Feed>,
    /// The latest batches of all feeds, oldest first. A feed may have dropped them already.
    retained: VecDeque<Retained>,
    retained_bytes: usize,
    retained_bytes_max: usize,
    recent_bytes_max: usize,
    last_upstream_id: i64,
    /// `None`: not connected.
    upstream: Option<mpsc::UnboundedSender<WatchRequest>>,
    /// Create requests in their order, since a rejection has no ID; for probes, with their watcher.
    pending: VecDeque<(i64, Option<WatcherId>)>,
    progress: ProgressRequests,
    /// The latest state of the cluster that is known.
    header: ResponseHeader,
}

struct Retained {
    feed: i64,
    last_revision: i64,
    bytes: usize,
}

struct ClientStream {
    outbox: Outbox,
    watchers: HashMap<i64, SharedWatcher>,
    next_watch_id: i64,
    /// Whether [`Delivery::Resume`] is queued.
    is_paused: bool,
    /// Where the cluster was when the upstream stream broke, until a rollback is ruled out.
    resumed_from: Option<ResponseHeader>,
}

struct SharedWatcher {
    topic: Topic,
    /// Its `next` is where the watcher was when it joined its feed.
    filter: EventFilter,
    wants_progress: bool,
    /// According to a progress response on an earlier stream, it has all events before this
    /// revision. Only used to get past a compaction after a reconnect: old releases of etcd also
    /// report progress for watches that are behind.
    confirmed_next: i64,
    /// Whether the client has been told that it exists.
    is_created: bool,
    source: Source,
}

/// Where a watcher's next events come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Disconnected,
    Probe(i64),
    Feed(i64),
    Paused,
}

#[derive(Default)]
struct TopicFeeds {
    watchers: usize,
    live: Option<i64>,
    catching_up: Vec<i64>,
}

#[derive(Default)]
struct ProgressRequests {
    /// Streams that get the next response. Later ones wait for that response or a repetition.
    asked: HashSet<u64>,
    waiting: HashSet<u64>,
    /// Requests and responses on the current stream. The difference is in flight, or was ignored.
    sent: u64,
    received: u64,
    /// Whether there was a tick since the latest request.
    is_overdue: bool,
}

/// What clients ask for.
impl Sharing {
    pub(super) fn new(prefix_bytes: usize, receive_bytes_max: usize) -> Self {
        Self {
            prefix_bytes,
            needs_fragments: receive_bytes_max < ClientConfig::RESPONSE_BYTES_MAX,
            retained_bytes_max: RETAINED_BYTES_MAX,
            recent_bytes_max: RECENT_BYTES_MAX,
            ..Self::default()
        }
    }

    pub(super) fn open(&mut self, outbox: Outbox) -> u64 {
        let stream = ClientStream {
            outbox,
            watchers: HashMap::new(),
            next_watch_id: 0,
            is_paused: false,
            resumed_from: None,
        };
        self.last_stream += 1;
        self.streams.insert(self.last_stream, stream);
        self.last_stream
    }

    pub(super) fn close(&mut self, stream: u64) {
        for watcher in self.watchers_of(stream, |_| true) {
            self.remove(watcher);
        }
        self.streams.remove(&stream);
    }

    /// Adds a watcher. The stream makes no further request until it has the response.
    pub(super) fn create(&mut self, stream_id: u64, create: &WatchCreateRequest) {
        let Some(stream) = self.streams.get_mut(&stream_id) else {
            return;
        };
        while stream.watchers.contains_key(&stream.next_watch_id) {
            stream.next_watch_id += 1;
        }
        let watch_id = match create.watch_id {
            0 => stream.next_watch_id,
            chosen => chosen,
        };
        if create.start_revision < 0 {
            return self.reject(stream_id, text::COMPACTED);
        }
        if stream.watchers.contains_key(&watch_id) {
            return self.reject(
                stream_id,
                "mvcc: duplicate watch ID provided on the WatchStream",
            );
        }
        let topic = Topic::of(create);
        let feeds = self.topics.entry(topic.clone()).or_default();
        let coalescing = &metrics::global().proxy_watchers_coalescing;
        coalescing.add(i64::from(feeds.watchers > 0));
        feeds.watchers += 1;
        let watcher = SharedWatcher {
            topic,
            filter: EventFilter {
                watch_id,
                next: create.start_revision,
                previous_pair: create.prev_kv,
                fragments: create.fragment,
            },
            wants_progress: create.progress_notify,
            confirmed_next: 0,
            is_created: false,
            source: Source::Disconnected,
        };
        stream.watchers.insert(watch_id, watcher);
        self.probe((stream_id, watch_id));
    }

    pub(super) fn cancel(&mut self, id: WatcherId) {
        if self.remove(id) {
            let response = WatchResponse {
                header: Some(self.header),
                watch_id: id.1,
                canceled: true,
                ..Default::default()
            };
            self.respond(id.0, response);
        }
    }

    /// Continues the paused watchers of a stream.
    pub(super) fn resume(&mut self, stream: u64) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.is_paused = false;
        }
        for watcher in self.watchers_of(stream, |it| it.source == Source::Paused) {
            self.attach(watcher);
        }
    }
}

/// What happens upstream.
impl Sharing {
    pub(super) fn is_idle(&self) -> bool {
        self.topics.is_empty()
    }

    /// Continues on a new stream. Returns whether [`Self::detect_rollback`] is due.
    pub(super) fn connect(&mut self, upstream: mpsc::UnboundedSender<WatchRequest>) -> bool {
        self.upstream = Some(upstream);
        (self.progress.sent, self.progress.received) = (0, 0);
        for stream in self.stream_ids() {
            for watcher in self.watchers_of(stream, |it| it.source == Source::Disconnected) {
                self.probe(watcher);
            }
        }
        self.streams.values().any(|it| it.resumed_from.is_some())
    }

    pub(super) fn disconnect(&mut self) {
        self.upstream = None;
        for feed in self.feeds.keys().copied().collect::<Vec<_>>() {
            let confirmed_next = self.feeds.get(&feed).map_or(0, |it| it.confirmed_next);
            for id in self.end_feed(feed) {
                if let Some(watcher) = self.watcher_mut(id) {
                    watcher.confirmed_next = watcher.confirmed_next.max(confirmed_next);
                }
            }
        }
        self.pending.clear();
        for stream in self.streams.values_mut() {
            for watcher in stream.watchers.values_mut() {
                if watcher.source != Source::Paused {
                    watcher.source = Source::Disconnected;
                }
                if watcher.is_created {
                    stream.resumed_from.get_or_insert(self.header);
                }
            }
        }
    }

    /// Ends the streams that have outlived a restore, given the header of a linearizable read. They
    /// would otherwise wait in silence for revisions of a history that is gone.
    pub(super) fn detect_rollback(&mut self, latest: ResponseHeader) {
        for id in self.stream_ids() {
            let before = self
                .streams
                .get_mut(&id)
                .and_then(|it| it.resumed_from.take());
            if before.is_some_and(|it| {
                it.revision > latest.revision || it.cluster_id != latest.cluster_id
            }) {
                self.end(
                    id,
                    Status::unavailable("grpc-proxy: the cluster was restored or replaced"),
                );
            }
        }
    }

    pub(super) fn end_all(&mut self, status: &Status) {
        for stream in self.stream_ids() {
            self.end(stream, status.clone());
        }
    }

    /// Handles a response of the member. After an error, the stream is unusable.
    pub(super) fn receive(&mut self, response: WatchResponse) -> Result<(), Status> {
        let (id, header) = (response.watch_id, response.header.unwrap_or_default());
        if response.created || header.revision >= self.header.revision {
            self.header = header;
        }
        if response.created {
            return self.responded(response);
        }
        if response.canceled || response.compact_revision != 0 {
            self.ended_by_member(&response);
        } else if id == NO_WATCH_ID {
            self.report_progress(header);
        } else if let Some(feed) = self.feeds.get_mut(&id) {
            if response.events.is_empty() {
                self.notify_progress(id, header);
            } else if let Some(batch) =
                feed.push(response, self.prefix_bytes, self.recent_bytes_max)
            {
                let watchers: Vec<_> = feed.watchers.iter().copied().collect();
                let shared = batch.events() * watchers.len().saturating_sub(1);
                metrics::global().proxy_events_coalescing.add(shared as u64);
                for watcher in watchers {
                    self.deliver(watcher, &batch);
                }
                self.retain(id, &batch);
            }
            self.merge(id);
        }
        Ok(())
    }

    /// Counts a feed's new batch, and drops the oldest ones of all feeds.
    fn retain(&mut self, feed: i64, batch: &Batch) {
        self.retained_bytes += batch.bytes;
        self.retained.push_back(Retained {
            feed,
            last_revision: batch.last(),
            bytes: batch.bytes,
        });
        while self.retained_bytes > self.retained_bytes_max
            && let Some(oldest) = self.retained.pop_front()
        {
            self.retained_bytes -= oldest.bytes;
            if let Some(feed) = self.feeds.get_mut(&oldest.feed) {
                feed.forget(oldest.last_revision);
            }
        }
    }

    /// Handles the response to the oldest create request.
    fn responded(&mut self, response: WatchResponse) -> Result<(), Status> {
        let is_rejected = response.canceled || response.watch_id == NO_WATCH_ID;
        let oldest = self.pending.pop_front();
        let Some((id, asker)) = oldest.filter(|(id, _)| is_rejected || *id == response.watch_id)
        else {
            return Err(Status::unimplemented(
                "the endpoint does not support watch IDs",
            ));
        };
        let asker = asker.filter(|it| {
            self.watcher(*it)
                .is_some_and(|it| it.source == Source::Probe(id))
        });
        if is_rejected {
            for watcher in self.end_feed(id).into_iter().chain(asker) {
                self.rejected(watcher, &response);
            }
            return Ok(());
        }
        let revision = response.header.unwrap_or_default().revision;
        let first = revision.saturating_add(1);
        if let Some(feed) = self.feeds.get_mut(&id) {
            let ProgressRequests { sent, received, .. } = self.progress;
            feed.created = Some(Created {
                revision,
                last_stale_response: sent.min(received + OVERTAKEN_MAX),
            });
            if feed.floor == 0 {
                (feed.floor, feed.next) = (first, first);
            }
        }
        let Some((stream_id, watch_id)) = asker else {
            return Ok(());
        };
        let mut may_replay = true;
        if let Some(stream) = self.streams.get_mut(&stream_id)
            && let Some(watcher) = stream.watchers.get_mut(&watch_id)
            && !std::mem::replace(&mut watcher.is_created, true)
        {
            if watcher.filter.next == 0 {
                watcher.filter.next = first;
            }
            // Only the member knows whether past events have been compacted.
            may_replay = watcher.filter.next >= first;
            stream.next_watch_id += i64::from(stream.next_watch_id == watch_id);
            stream
                .outbox
                .send(Delivery::Response(Box::new(WatchResponse {
                    watch_id,
                    ..response
                })));
        }
        self.attach_to_feed((stream_id, watch_id), may_replay);
        Ok(())
    }

    fn rejected(&mut self, id: WatcherId, response: &WatchResponse) {
        if self.watcher(id).is_some_and(|watcher| watcher.is_created) {
            // Authentication was enabled meanwhile. On a new stream, the client can log in.
            let text = format!(
                "grpc-proxy: cannot resume a watch: {}",
                response.cancel_reason
            );
            self.end(id.0, Status::unavailable(text));
        } else if self.remove(id) {
            self.respond(id.0, response.clone());
        }
    }

    /// Ends the watchers that needed what a feed could not deliver. Those that start later
    /// continue.
    fn ended_by_member(&mut self, response: &WatchResponse) {
        let Some(feed) = self.feeds.get(&response.watch_id) else {
            return;
        };
        let available = response.compact_revision.max(feed.next + 1);
        for id in self.end_feed(response.watch_id) {
            if let Some(watcher) = self.watcher_mut(id) {
                watcher.filter.next = watcher.filter.next.max(watcher.confirmed_next);
            }
            if self
                .watcher(id)
                .is_some_and(|it| it.filter.next >= available)
            {
                self.attach(id);
            } else if self.remove(id) {
                let last = WatchResponse {
                    watch_id: id.1,
                    canceled: true,
                    ..response.clone()
                };
                self.respond(id.0, last);
            }
        }
    }
}

/// How watchers move between feeds.
impl Sharing {
    /// Asks the member about a watcher, and starts the live feed of its topic if there is none.
    fn probe(&mut self, id: WatcherId) {
        let Some(topic) = self.watcher(id).map(|watcher| watcher.topic.clone()) else {
            return;
        };
        if self.upstream.is_none() {
            return self.set_source(id, Source::Disconnected);
        }
        let probe = if self.topics.get(&topic).is_some_and(|it| it.live.is_some()) {
            let probe = self.create_upstream(&topic.muted(), 0, Some(id));
            self.cancel_upstream(probe);
            probe
        } else {
            self.start_feed(topic, 0, Some(id))
        };
        self.set_source(id, Source::Probe(probe));
    }

    /// Adds a watcher without a feed to one that has its next event.
    fn attach(&mut self, id: WatcherId) {
        self.attach_to_feed(id, true);
    }

    /// `may_replay`: whether its first events may be among the feed's recent ones.
    fn attach_to_feed(&mut self, id: WatcherId, may_replay: bool) {
        let Some(watcher) = self.watcher(id) else {
            return;
        };
        let (topic, next) = (watcher.topic.clone(), watcher.filter.next);
        let Some(feeds) = self.topics.get(&topic) else {
            return;
        };
        let floor = |id: &i64| self.feeds.get(id).map_or(0, |feed| feed.floor);
        let covers = |id: &i64| {
            self.feeds.get(id).is_some_and(|feed| {
                feed.covers(next) && (may_replay || feed.since(next).is_empty())
            })
        };
        let Some(live) = feeds.live.filter(|live| floor(live) > 0) else {
            return self.probe(id);
        };
        let catching_up = || {
            feeds
                .catching_up
                .iter()
                .copied()
                .filter(covers)
                .max_by_key(floor)
        };
        let found = Some(live).filter(covers).or_else(catching_up);
        let feed_id = found.unwrap_or_else(|| self.start_feed(topic, next, None));
        self.set_source(id, Source::Feed(feed_id));
        if let Some(feed) = self.feeds.get_mut(&feed_id) {
            feed.watchers.insert(id);
            for batch in feed.since(next) {
                self.deliver(id, &batch);
            }
        }
    }

    /// Queues a batch for a watcher, or pauses it.
    fn deliver(&mut self, id: WatcherId, batch: &Arc<Batch>) {
        let streams = self.streams.len();
        let Some(stream) = self.streams.get_mut(&id.0) else {
            return;
        };
        let watcher = stream.watchers.get_mut(&id.1);
        let Some(watcher) = watcher.filter(|it| batch.last() >= it.filter.next) else {
            return;
        };
        let Source::Feed(feed) = watcher.source else {
            return;
        };
        let watchers = self.feeds.get(&feed).map_or(1, |it| it.watchers.len());
        if stream
            .outbox
            .try_send(batch, watcher.filter, (watchers, streams), &self.fan_out)
        {
            return;
        }
        watcher.filter.next = watcher.filter.next.max(batch.first());
        watcher.source = Source::Paused;
        if !std::mem::replace(&mut stream.is_paused, true) {
            stream.outbox.send(Delivery::Resume);
        }
        self.leave(feed, id);
    }

    /// Moves the watchers of a catch-up feed to the live one, if that has all they lack.
    fn merge(&mut self, id: i64) {
        let Some(feed) = self.feeds.get(&id) else {
            return;
        };
        let live = self.topics.get(&feed.topic).and_then(|feeds| feeds.live);
        let live = live
            .filter(|live| *live != id)
            .and_then(|live| self.feeds.get(&live));
        if live.is_some_and(|live| live.covers(feed.next)) {
            for watcher in self.end_feed(id) {
                self.attach(watcher);
            }
        }
    }

    /// A live feed stays as long as its topic has watchers, a catch-up feed as long as it has any
    /// itself.
    fn leave(&mut self, feed_id: i64, watcher: WatcherId) {
        let Some(feed) = self.feeds.get_mut(&feed_id) else {
            return;
        };
        feed.watchers.remove(&watcher);
        let is_live =
            (self.topics.get(&feed.topic)).is_some_and(|feeds| feeds.live == Some(feed_id));
        if feed.watchers.is_empty() && !is_live {
            self.end_feed(feed_id);
        }
    }

    /// Starts a catch-up feed or, from revision 0, the live one.
    fn start_feed(&mut self, topic: Topic, start_revision: i64, asker: Option<WatcherId>) -> i64 {
        let id = self.create_upstream(&topic, start_revision, asker);
        match self.topics.get_mut(&topic) {
            Some(feeds) if start_revision == 0 => feeds.live = Some(id),
            Some(feeds) => feeds.catching_up.push(id),
            None => {}
        }
        self.feeds.insert(id, Feed::new(topic, start_revision));
        id
    }

    /// Returns the feed's watchers, which are then where the feed was.
    fn end_feed(&mut self, id: i64) -> Vec<WatcherId> {
        let Some(feed) = self.feeds.remove(&id) else {
            return Vec::new();
        };
        self.cancel_upstream(id);
        if let Some(feeds) = self.topics.get_mut(&feed.topic) {
            feeds.live.take_if(|live| *live == id);
            feeds.catching_up.retain(|other| *other != id);
        }
        for watcher in &feed.watchers {
            if let Some(watcher) = self.watcher_mut(*watcher) {
                watcher.filter.next = watcher.filter.next.max(feed.next);
                watcher.source = Source::Disconnected;
            }
        }
        feed.watchers.into_iter().collect()
    }

    /// Returns whether the watcher existed.
    fn remove(&mut self, id: WatcherId) -> bool {
        let stream = self.streams.get_mut(&id.0);
        let Some(watcher) = stream.and_then(|stream| stream.watchers.remove(&id.1)) else {
            return false;
        };
        if let Source::Feed(feed) = watcher.source {
            self.leave(feed, id);
        }
        if let Some(feeds) = self.topics.get_mut(&watcher.topic) {
            feeds.watchers -= 1;
            if feeds.watchers > 0 {
                metrics::global().proxy_watchers_coalescing.add(-1);
            } else if let Some(live) = self.topics.remove(&watcher.topic).and_then(|it| it.live) {
                self.end_feed(live);
            }
        }
        true
    }
}

/// Messages and look-ups.
impl Sharing {
    fn create_upstream(
        &mut self,
        topic: &Topic,
        start_revision: i64,
        asker: Option<WatcherId>,
    ) -> i64 {
        self.last_upstream_id += 1;
        let id = self.last_upstream_id;
        self.pending.push_back((id, asker));
        self.send(RequestUnion::CreateRequest(topic.request(
            id,
            start_revision,
            self.needs_fragments,
        )));
        id
    }

    fn cancel_upstream(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    fn send(&self, request: RequestUnion) {
        if let Some(upstream) = &self.upstream {
            // A broken stream is noticed when it is read.
            let _ = upstream.send(WatchRequest {
                request_union: Some(request),
            });
        }
    }

    fn respond(&mut self, stream: u64, response: WatchResponse) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.outbox.send(Delivery::Response(response.into()));
        }
    }

    fn reject(&mut self, stream: u64, reason: &str) {
        let response = WatchResponse {
            header: Some(self.header),
            watch_id: NO_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..Default::default()
        };
        self.respond(stream, response);
    }

    fn end(&mut self, id: u64, status: Status) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.outbox.send(Delivery::End(status));
        }
        self.close(id);
    }

    fn stream_ids(&self) -> Vec<u64> {
        self.streams.keys().copied().collect()
    }

    fn watchers_of(
        &self,
        stream: u64,
        is_wanted: impl Fn(&SharedWatcher) -> bool,
    ) -> Vec<WatcherId> {
        let all = self
            .streams
            .get(&stream)
            .into_iter()
            .flat_map(|it| &it.watchers);
        let wanted = all.filter(|(_, watcher)| is_wanted(watcher));
        wanted.map(|(watch_id, _)| (stream, *watch_id)).collect()
    }

    fn watcher(&self, (stream, watch_id): WatcherId) -> Option<&SharedWatcher> {
        self.streams.get(&stream)?.watchers.get(&watch_id)
    }

    fn watcher_mut(&mut self, (stream, watch_id): WatcherId) -> Option<&mut SharedWatcher> {
        self.streams.get_mut(&stream)?.watchers.get_mut(&watch_id)
    }

    fn set_source(&mut self, id: WatcherId, source: Source) {
        if let Some(watcher) = self.watcher_mut(id) {
            watcher.source = source;
        }
    }
}
