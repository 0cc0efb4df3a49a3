//! Watchers, and the thread that notifies them.

use bytes::Bytes;
use etcd_base::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use etcd_core::watch::{Delivery, Events};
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
        let Some((at, incarnation, stream)) = watcher.at else {
            return self.watch(id);
        };
        let member = self.members.get_mut(&at);
        let member = member.filter(|member| member.incarnation == incarnation);
        let Some(up) = member.and_then(|member| member.up.as_mut()) else {
            watcher.at = None;
            return;
        };
        let deliveries = up.deliveries.0.remove(&stream).unwrap_or_default();
        let has_ended = |delivery: &Delivery| {
            matches!(
                delivery,
                Delivery::Compacted { .. } | Delivery::Damaged { .. }
            )
        };
        if moves || deliveries.iter().any(has_ended) {
            up.hub.close(stream);
            watcher.at = None;
        } else {
            up.hub.drained(stream, &mut up.deliveries);
            up.hub.progress(stream, &mut up.deliveries);
        }
        for delivery in deliveries {
            self.watcher_hears(id, &delivery);
        }
        self.tell_hub(at);
    }

    /// A watcher asks some member for everything from the next revision on.
    fn watch(&mut self, id: u64) {
        let Some(at) = self.somebody() else { return };
        let (Some(member), Some(watcher)) = (self.members.get_mut(&at), self.watchers.get_mut(&id))
        else {
            return;
        };
        let Some(up) = member.up.as_mut() else { return };
        let stream = up.hub.open();
        let all_keys = WatchCreateRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            start_revision: watcher.next,
            ..WatchCreateRequest::default()
        };
        up.hub.create(stream, &all_keys, &mut up.deliveries);
        watcher.at = Some((at, member.incarnation, stream));
        self.tell_hub(at);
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
                let next = &mut watcher.next;
                self.checks
                    .judge(|checks| checks.linearizable.is_next(next, &heard));
            }
        }
    }

    /// Publishes changes to the hub, though not always all, and lets watchers catch up.
    pub(super) fn tell_hub(&mut self, id: u64) {
        let loses_one = self.random.one_in(10);
        let Some(up) = self.up(id) else { return };
        let state = up.machine.publish().mvcc;
        // Changes that did not fit into the hub's inbox: it reads them from history.
        if loses_one {
            up.changes.pop_back();
        }
        let mut outcome = Ok(());
        for changes in up.changes.drain(..) {
            outcome = outcome.and(up.hub.notify(&changes, &state, &mut up.deliveries));
        }
        up.hub.skip_to(state.revision());
        if up.hub.is_behind() {
            outcome = outcome.and(up.hub.catch_up(&state, &mut up.deliveries));
        }
        self.unless_failed(id, "tells its watchers", outcome);
    }
}
