//! One upstream watch, and its recent events.
//!
//! `recent` holds every event of the topic from `floor` up to `next`, in order, and no revision is
//! split between batches. So a watcher whose next revision is at least `floor` can join without a
//! gap. Dropping a batch raises `floor`.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashSet;

use super::batch::Batch;
use etcd_base::pb::Event;
use etcd_base::pb::etcdserverpb::watch_create_request::FilterType;
use etcd_base::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};

/// A client's stream, and the watch ID on it.
pub(super) type WatcherId = (u64, i64);

/// What watchers that share a feed have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Topic {
    key: Bytes,
    range_end: Bytes,
    no_puts: bool,
    no_deletes: bool,
}

impl Topic {
    pub(super) fn of(create: &WatchCreateRequest) -> Self {
        let has_filter = |filter: FilterType| create.filters.contains(&(filter as i32));
        Self {
            // Slices would keep the read buffer of their connection in memory.
            key: Bytes::copy_from_slice(&create.key),
            range_end: Bytes::copy_from_slice(&create.range_end),
            no_puts: has_filter(FilterType::Noput),
            no_deletes: has_filter(FilterType::Nodelete),
        }
    }

    /// The same range without any event.
    pub(super) fn muted(&self) -> Self {
        Self {
            no_puts: true,
            no_deletes: true,
            ..self.clone()
        }
    }

    /// The request for a watch that has everything a watcher may ask for.
    pub(super) fn request(
        &self,
        watch_id: i64,
        start_revision: i64,
        fragment: bool,
    ) -> WatchCreateRequest {
        let no_puts = self.no_puts.then_some(FilterType::Noput as i32);
        let no_deletes = self.no_deletes.then_some(FilterType::Nodelete as i32);
        WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            filters: no_puts.into_iter().chain(no_deletes).collect(),
            watch_id,
            start_revision,
            progress_notify: true,
            prev_kv: true,
            fragment,
        }
    }
}

/// What distinguishes the progress responses that are older than a watch.
#[derive(Clone, Copy)]
pub(super) struct Created {
    /// The member's revision. A response with a higher one is newer.
    pub(super) revision: i64,
    /// The number of the stream's last response that can be older.
    pub(super) last_stale_response: u64,
}

pub(super) struct Feed {
    pub(super) topic: Topic,
    pub(super) watchers: HashSet<WatcherId>,
    /// All events from this revision on are in `recent` or still to come; 0 until the member has
    /// named the first one.
    pub(super) floor: i64,
    /// All events before this revision have arrived.
    pub(super) next: i64,
    /// `None` until the member has created the watch.
    pub(super) created: Option<Created>,
    /// According to a progress response, all events before this revision have arrived.
    pub(super) confirmed_next: i64,
    recent: VecDeque<Arc<Batch>>,
    recent_bytes: usize,
    /// The events of a response's first fragments.
    partial: Vec<Event>,
}

impl Feed {
    pub(super) fn new(topic: Topic, start_revision: i64) -> Self {
        Self {
            topic,
            watchers: HashSet::new(),
            floor: start_revision,
            next: start_revision,
            created: None,
            confirmed_next: 0,
            recent: VecDeque::new(),
            recent_bytes: 0,
            partial: Vec::new(),
        }
    }

    /// Whether it has, or will have, all events from a revision on.
    pub(super) fn covers(&self, revision: i64) -> bool {
        (1..=revision).contains(&self.floor)
    }

    /// Notes that no further events up to a revision will come.
    pub(super) fn advance(&mut self, revision: i64) {
        self.next = self.next.max(revision.saturating_add(1));
    }

    /// Adds a response with events; `None` if further fragments follow. Keys lose the first
    /// `prefix_bytes`.
    pub(super) fn push(
        &mut self,
        mut response: WatchResponse,
        prefix_bytes: usize,
        recent_bytes_max: usize,
    ) -> Option<Arc<Batch>> {
        self.partial.append(&mut response.events);
        if response.fragment {
            return None;
        }
        response.events = std::mem::take(&mut self.partial);
        let batch = Arc::new(Batch::new(response, prefix_bytes)?);
        self.advance(batch.last());
        self.recent_bytes += batch.bytes;
        self.recent.push_back(batch.clone());
        while self.recent_bytes > recent_bytes_max
            && let Some(oldest) = self.recent.front()
        {
            self.forget(oldest.last());
        }
        Some(batch)
    }

    /// Drops the recent batches up to a revision.
    pub(super) fn forget(&mut self, revision: i64) {
        let count = self
            .recent
            .partition_point(|batch| batch.last() <= revision);
        for oldest in self.recent.drain(..count) {
            self.recent_bytes -= oldest.bytes;
            self.floor = oldest.last() + 1;
        }
        if self.recent.capacity() > 4 * self.recent.len() {
            self.recent.shrink_to_fit();
        }
    }

    /// The recent batches with events from a revision on.
    pub(super) fn since(&self, revision: i64) -> Vec<Arc<Batch>> {
        let first = self.recent.partition_point(|batch| batch.last() < revision);
        self.recent.range(first..).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::batch::tests::puts;
    use super::*;

    #[test]
    fn the_latest_events_are_kept() {
        let mut feed = Feed::new(Topic::default(), 2);
        for revision in 2..12 {
            assert!(feed.push(puts(&[revision], 20), 0, 800).is_some());
        }
        let kept: Vec<_> = feed.since(0).iter().map(|batch| batch.last()).collect();
        assert_eq!(kept, (feed.floor..12).collect::<Vec<_>>());
        assert!(
            kept.len() > 1 && feed.covers(feed.floor) && !feed.covers(2),
            "{kept:?}"
        );
    }

    #[test]
    fn fragments_become_one_batch() {
        let mut feed = Feed::new(Topic::default(), 2);
        let first = WatchResponse {
            fragment: true,
            ..puts(&[2], 1)
        };
        assert!(feed.push(first, 0, 800).is_none() && feed.next == 2);
        assert_eq!(feed.push(puts(&[2, 3], 1), 0, 800).unwrap().events(), 3);
        assert_eq!(feed.next, 4);
    }

    #[test]
    fn a_topic_does_not_keep_its_request_in_memory() {
        let received = Bytes::from(vec![1; 1000]);
        let _topic = Topic::of(&WatchCreateRequest {
            key: received.slice(..1),
            range_end: received.slice(1..3),
            ..Default::default()
        });
        assert!(received.is_unique());
    }
}
