//! Watchers with `prev_kv` behind a short queue. Each event is compared with the model.

use std::collections::BTreeMap;

use prost::Message;

use super::model::{Model, Row, Span};
use etcd_base::pb::etcdserverpb::{WatchCreateRequest, WatchResponse};
use etcd_base::pb::{EventFields, KeyValue, KeyValueFields};
use etcd_base::types::Revision;
use etcd_core::mvcc::{StoreLimits, View};
use etcd_core::watch::{Delivery, Hub, Outbox, StreamId};
use etcd_storage::store::Change;

const DELIVERIES_MAX: usize = 50;

struct Queue(Vec<Delivery>);

impl Outbox for Queue {
    fn try_send(&mut self, stream: StreamId, delivery: Delivery) -> bool {
        let has_room = self.0.len() < DELIVERIES_MAX;
        if has_room {
            self.send(stream, delivery);
        }
        has_room
    }

    fn send(&mut self, _: StreamId, response: Delivery) {
        self.0.push(response);
    }
}

pub(crate) struct Watchers {
    hub: Hub,
    stream: StreamId,
    queue: Queue,
    /// By watch ID: the range, and the first revision that has not been received.
    cursors: BTreeMap<i64, (Span, Revision)>,
}

impl Watchers {
    pub(crate) fn new(revision: i64, limits: &'static StoreLimits) -> Self {
        let mut hub = Hub::with_limits(revision, limits);
        Self {
            stream: hub.open(),
            hub,
            queue: Queue(Vec::new()),
            cursors: BTreeMap::new(),
        }
    }

    /// Replaces the watcher with this ID. The queue must hold none of its events.
    pub(crate) fn watch(&mut self, watch_id: i64, span: Span, start_revision: i64) {
        let Span(key, range_end) = span.clone();
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            watch_id,
            prev_kv: true,
            ..Default::default()
        };
        self.hub.cancel(self.stream, watch_id, &mut self.queue);
        self.hub
            .create(self.stream, Default::default(), &request, &mut self.queue);
        self.cursors
            .insert(watch_id, (span, Revision::new(start_revision, 0)));
    }

    pub(crate) fn notify(&mut self, changes: &[Change], view: &View) {
        self.hub.notify(changes, view, &mut self.queue).unwrap();
    }

    pub(crate) fn is_behind(&self) -> bool {
        self.hub.counts().unsynced > 0
    }

    /// Receives everything up to the current revision.
    pub(crate) fn drain(&mut self, view: &View, model: &Model) {
        self.hub.check_invariants();
        while self.is_behind() || !self.queue.0.is_empty() {
            for delivery in std::mem::take(&mut self.queue.0) {
                self.receive(delivery, model);
            }
            self.hub.drained(self.stream, &mut self.queue);
            self.hub.catch_up(view, &mut self.queue).unwrap();
        }
        self.hub.check_invariants();
        for (span, next) in self.cursors.values_mut() {
            let lost = model
                .rows_from(*next)
                .iter()
                .find(|row| span.contains(&row.key));
            assert_eq!(lost.map(|row| row.revision), None, "lost event in {span:?}");
            *next = Revision::new(model.revision + 1, 0);
        }
    }

    fn receive(&mut self, delivery: Delivery, model: &Model) {
        let events = match delivery {
            Delivery::Events(events) => events,
            Delivery::Created { .. } | Delivery::Canceled { .. } => return,
            other => panic!("unexpected {other:?}"),
        };
        for (part, fields) in events.parts() {
            let (span, next) = self.cursors.get_mut(&part.watch_id).unwrap();
            let mut rows = model
                .rows_from(*next)
                .iter()
                .filter(|row| span.contains(&row.key));
            for field in fields {
                let row = rows.next().expect("an event that never happened");
                assert_eq!(
                    *field,
                    event(row, model),
                    "event {:?} in {span:?}",
                    row.revision
                );
                *next = Revision::new(row.revision.main, row.revision.sub + 1);
            }
        }
    }
}

fn event(row: &Row, model: &Model) -> Vec<u8> {
    let main = row.revision.main;
    let kv = if row.is_tombstone() {
        KeyValue::from(KeyValueFields {
            key: row.key.clone(),
            mod_revision: main,
            ..Default::default()
        })
    } else {
        KeyValue::from_encoded(row.record.clone())
    };
    let previous = model
        .get(&row.key, main - 1)
        .filter(|_| main > model.compacted && row.version != 1);
    let event = EventFields {
        r#type: row.is_tombstone().into(),
        kv: Some(kv),
        prev_kv: previous.map(|row| KeyValue::from_encoded(row.record.clone())),
    };
    WatchResponse {
        events: vec![event.into()],
        ..Default::default()
    }
    .encode_to_vec()
}
