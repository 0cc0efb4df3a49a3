//! Progress notifications, periodic and requested.
//!
//! A member ignores a progress request while any watch of the stream is behind. On the shared
//! stream that may be another client's, so requests are repeated until they get a response.
//! Responses do not identify their request, so after a repetition a client may get one that
//! predates its own. All events up to that revision have been delivered, and a client that needs a
//! later one asks again, as it must on a member.
//!
//! A response says nothing about watches that were created after its request, and etcd may send it
//! after their create responses. Passing it on would make a client skip their past events.
//!
//! The proxy also asks for itself. It reopens its stream where a client's would have stayed open,
//! and the watchers of a quiet key must then not be cancelled for the compaction of revisions in
//! which they had no events.

use super::{NO_WATCH_ID, SharedWatcher, Sharing, Source};
use etcd_base::pb::etcdserverpb::watch_request::RequestUnion;
use etcd_base::pb::etcdserverpb::{ResponseHeader, WatchProgressRequest, WatchResponse};

/// Stands for the proxy among the streams that ask. Their IDs start at 1, so its response goes
/// nowhere.
const PROXY: u64 = 0;

impl Sharing {
    pub(in super::super) fn request_own_progress(&mut self) {
        self.request_progress(PROXY);
    }

    pub(in super::super) fn request_progress(&mut self, stream: u64) {
        self.progress.waiting.insert(stream);
        if self.progress.asked.is_empty() {
            self.ask_progress();
        }
    }

    /// Repeats a progress request that has had no response since the previous call.
    pub(in super::super) fn tick(&mut self) {
        if std::mem::replace(&mut self.progress.is_overdue, true) {
            self.ask_progress();
        }
    }

    fn ask_progress(&mut self) {
        let progress = &mut self.progress;
        progress.asked.extend(progress.waiting.drain());
        // As on a member, a stream without watchers gets no response.
        let has_watchers = |id: &u64| {
            self.streams
                .get(id)
                .is_some_and(|it| !it.watchers.is_empty())
        };
        progress.asked.retain(|id| *id == PROXY || has_watchers(id));
        if !progress.asked.is_empty() {
            progress.sent += 1;
            progress.is_overdue = false;
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        }
    }

    /// Passes on the response to a progress request.
    pub(super) fn report_progress(&mut self, header: ResponseHeader) {
        self.progress.received += 1;
        let may_be_stale = self.confirm(header.revision);
        let has_more = !self.progress.waiting.is_empty();
        for stream in std::mem::take(&mut self.progress.asked) {
            let is_behind = |watcher: &SharedWatcher| {
                let is_covered = matches!(watcher.source, Source::Feed(feed)
                    if self.feeds.get(&feed).is_some_and(|it| it.confirmed_next > header.revision));
                watcher.is_created && !(is_covered && has_started(watcher, header))
            };
            if self.watchers_of(stream, is_behind).is_empty() {
                self.respond(stream, progress(header, NO_WATCH_ID));
            } else {
                self.progress.waiting.insert(stream);
            }
        }
        if has_more || may_be_stale {
            self.ask_progress();
        }
    }

    /// Notes which feeds have delivered everything up to the latest response's revision. Returns
    /// whether the response may be too old for one that the member has created.
    fn confirm(&mut self, revision: i64) -> bool {
        let mut may_be_stale = false;
        for feed in self.feeds.values_mut() {
            let Some(created) = feed.created else {
                continue;
            };
            let is_newer =
                revision > created.revision || self.progress.received > created.last_stale_response;
            if is_newer || feed.next > revision {
                feed.confirmed_next = revision.saturating_add(1);
            } else {
                may_be_stale = true;
            }
        }
        may_be_stale
    }

    /// Passes on the periodic notification of a feed.
    pub(super) fn notify_progress(&mut self, feed: i64, header: ResponseHeader) {
        let Some(feed) = self.feeds.get_mut(&feed) else {
            return;
        };
        feed.advance(header.revision);
        for id in feed.watchers.clone() {
            let is_read = self
                .streams
                .get(&id.0)
                .is_some_and(|it| !it.outbox.is_full());
            if is_read
                && self
                    .watcher(id)
                    .is_some_and(|it| it.wants_progress && has_started(it, header))
            {
                self.respond(id.0, progress(header, id.1));
            }
        }
    }
}

/// A client resumes after the revision of a notification, so that must not be before the watcher's
/// start.
fn has_started(watcher: &SharedWatcher, header: ResponseHeader) -> bool {
    watcher.filter.next - 1 <= header.revision
}

fn progress(header: ResponseHeader, watch_id: i64) -> WatchResponse {
    WatchResponse {
        header: Some(header),
        watch_id,
        ..Default::default()
    }
}
