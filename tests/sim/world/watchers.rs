//! Watchers of all keys.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etcd_base::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use etcd_core::auth::ROOT;
use etcd_core::watch::{Delivery, Events, Reader};
use prost::Message as _;

use super::{Event, World};
use crate::random::{MILLISECOND, SECOND};

impl World {
    /// A watcher takes what was delivered. Now and then it pauses, or resumes at another member.
    pub(super) fn watcher_looks(&mut self, id: u64) {
        let pause_max = if self.random.one_in(20) && !self.is_healed {
            8 * SECOND
        } else {
            200 * MILLISECOND
        };
        self.after(10 * MILLISECOND, pause_max, Event::WatcherLooks(id));
        let moves = self.random.one_in(20);
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        let Some(at) = watcher.at else {
            return self.watch(id);
        };
        let up = self
            .members
            .get_mut(&at)
            .and_then(|member| member.up.as_mut());
        let Some(mut stream) = up.and_then(|up| up.streams.remove(&id)) else {
            watcher.at = None;
            return;
        };
        let mut deliveries = Vec::new();
        while let Poll::Ready(Some(delivery)) =
            stream.poll_next(&mut Context::from_waker(Waker::noop()))
        {
            deliveries.push(delivery);
        }
        let has_ended = |delivery: &Delivery| {
            matches!(
                delivery,
                Delivery::Compacted { .. } | Delivery::Damaged { .. }
            )
        };
        let stream = (!moves && !deliveries.iter().any(has_ended)).then_some(stream);
        self.with(at, |up| {
            if let Some(stream) = stream {
                stream.progress();
                up.streams.insert(id, stream);
            }
        });
        for delivery in deliveries {
            self.watcher_hears(id, &delivery);
        }
    }

    /// A watcher asks some member for everything from the next revision on.
    fn watch(&mut self, id: u64) {
        let Some(at) = self.somebody() else { return };
        let (Some(member), Some(watcher)) = (self.members.get_mut(&at), self.watchers.get_mut(&id))
        else {
            return;
        };
        let Some(up) = member.up.as_mut() else { return };
        let stream = up.pipeline.node.watches().open(&Default::default());
        let all_keys = WatchCreateRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            start_revision: watcher.next,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        stream.create(Reader::Certificate(ROOT.into()), all_keys);
        watcher.at = Some(at);
        self.with(at, |up| up.streams.extend([(id, stream)]));
    }

    fn watcher_hears(&mut self, id: u64, delivery: &Delivery) {
        match delivery {
            Delivery::Events(events) => self.watcher_hears_events(id, events),
            Delivery::Compacted {
                compact_revision, ..
            } => {
                self.summary.compacted_watchers += 1;
                let Some(watcher) = self.watchers.get_mut(&id) else {
                    return;
                };
                if watcher.next >= *compact_revision {
                    let next = watcher.next;
                    self.checks.judge(|_| {
                        Err(format!(
                            "watch: {id} needs revision {next}, and is ended by a compaction at {compact_revision}"
                        ))
                    });
                }
                watcher.next = *compact_revision;
            }
            Delivery::Progress { revision } => {
                let next = self.watchers.get(&id).map(|watcher| watcher.next);
                if next.is_some_and(|next| next <= *revision) {
                    self.checks.judge(|_| {
                        Err(format!(
                            "watch: {id} is told of progress to {revision}, and has yet to hear of {next:?}"
                        ))
                    });
                }
            }
            Delivery::Refused { rejection, .. } => self
                .checks
                .judge(|_| Err(format!("watcher {id} is refused: {rejection:?}"))),
            _ => {}
        }
    }

    fn watcher_hears_events(&mut self, id: u64, events: &Events) {
        for (_, fields) in events.parts() {
            let encoded: Vec<u8> = fields.flat_map(|field| field.iter().copied()).collect();
            let response = WatchResponse::decode(&encoded[..]);
            let heard = response.map(|response| response.events).unwrap_or_default();
            self.summary.watched_events += heard.len() as u64;
            self.note(
                "watch",
                &[id, heard.len() as u64],
                format_args!("watcher {id} hears {} events", heard.len()),
            );
            if let Some(watcher) = self.watchers.get_mut(&id) {
                let (next, may_lose) = (&mut watcher.next, self.swarm.bad_disks > 0);
                self.checks.judge(|checks| {
                    checks.linearizable.is_next(next, &heard)?;
                    checks.records.has_previous(&heard, may_lose)
                });
            }
        }
    }
}
