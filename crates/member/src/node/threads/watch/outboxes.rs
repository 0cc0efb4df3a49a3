//! Puts the hub's deliveries into the streams' queues, shares equal ones between them, and decides
//! when the streams are woken.

use std::sync::{Arc, Weak};
use std::task::Waker;

use bytes::Bytes;
use hashbrown::HashMap;

use crate::node::watch::deliveries::{Completion, Pushed, Queue, Queued};
use etcd_accounting::{FanOut, IMMEDIATE_STREAMS_MAX};
use etcd_base::footprint::Footprint;
use etcd_core::watch::{Delivery, Outbox, StreamId, UnreadPrevious};

#[derive(Default)]
pub(super) struct Outboxes {
    /// The streams' queues by ID.
    pub(super) queues: Vec<Option<Arc<Queue>>>,
    pub(super) incomplete: Vec<Incomplete>,
    footprint: Footprint,
    /// Since the last [`Self::wake`]: the live deliveries by their first watch ID and event, their
    /// streams, and those that need a turn.
    shared: HashMap<(i64, usize), Weak<Queued>>,
    recipients: Vec<StreamId>,
    wakers: Vec<Waker>,
}

/// Events that lack previous pairs, and the queues in which they wait.
pub(super) struct Incomplete {
    pub(super) fields: Arc<[Bytes]>,
    pub(super) unread: Vec<UnreadPrevious>,
    pub(super) completion: Completion,
    pub(super) queues: Vec<Arc<Queue>>,
}

type Push = fn(&mut Outboxes, StreamId, Delivery, Option<Completion>) -> bool;

impl Outboxes {
    pub(super) fn new(footprint: Footprint) -> Self {
        Self {
            footprint,
            ..Self::default()
        }
    }

    pub(super) fn get(&self, id: StreamId) -> Option<&Arc<Queue>> {
        self.queues.get(id.0 as usize)?.as_ref()
    }

    /// Wakes the streams that have got live deliveries since the last call.
    pub(super) fn wake(&mut self, fan_out: &Arc<FanOut>) {
        if self.recipients.len() <= IMMEDIATE_STREAMS_MAX {
            self.wakers.clear();
            self.recipients
                .iter()
                .filter_map(|id| self.get(*id))
                .for_each(|queue| queue.wake());
        } else if !self.wakers.is_empty() {
            fan_out.wake_in_turn(self.wakers.drain(..));
        }
        self.recipients.clear();
        self.shared.clear();
        self.shared.shrink_to(IMMEDIATE_STREAMS_MAX);
    }

    fn share(&mut self, delivery: Delivery, completion: Option<Completion>) -> Arc<Queued> {
        if let Delivery::Events(events) = &delivery
            && let Some((part, field)) = events.parts.first().zip(events.shares.first())
        {
            let key = (
                part.watch_id,
                events.fields[*field as usize].as_ptr().addr(),
            );
            let known = self.shared.entry(key).or_default();
            let same = known
                .upgrade()
                .filter(|it| it.is_same(events, completion.as_ref()));
            return same.unwrap_or_else(|| {
                let new = Queued::live(delivery, completion, &self.footprint);
                *known = Arc::downgrade(&new);
                new
            });
        }
        Queued::live(delivery, completion, &self.footprint)
    }

    fn push_live(
        &mut self,
        id: StreamId,
        delivery: Delivery,
        completion: Option<Completion>,
    ) -> bool {
        let queued = self.share(delivery, completion);
        let Some(Pushed::Queued(waker)) = self.get(id).map(|it| it.try_push(queued)) else {
            return false;
        };
        self.recipients.push(id);
        self.wakers.extend(waker);
        true
    }

    fn push(&mut self, id: StreamId, delivery: Delivery, push: Push) -> bool {
        let events = match &delivery {
            Delivery::Events(events) if !events.unread.is_empty() => events,
            _ => return push(self, id, delivery, None),
        };
        // The deliveries that share their fields are consecutive.
        let known = (self.incomplete).pop_if(|it| Arc::ptr_eq(&it.fields, &events.fields));
        let mut incomplete = known.unwrap_or_else(|| Incomplete {
            fields: events.fields.clone(),
            unread: events.unread.clone(),
            completion: Completion::default(),
            queues: Vec::new(),
        });
        let is_queued = push(self, id, delivery, Some(incomplete.completion.clone()));
        incomplete
            .queues
            .extend(self.get(id).filter(|_| is_queued).cloned());
        if !incomplete.queues.is_empty() {
            self.incomplete.push(incomplete);
        }
        is_queued
    }
}

impl Outbox for Outboxes {
    fn try_send(&mut self, id: StreamId, delivery: Delivery) -> bool {
        self.push(id, delivery, Self::push_live)
    }

    fn try_send_history(&mut self, id: StreamId, delivery: Delivery) -> bool {
        self.push(id, delivery, |this, id, delivery, completion| {
            this.get(id)
                .is_some_and(|it| it.try_push_history(delivery, completion))
        })
    }

    fn send(&mut self, id: StreamId, response: Delivery) {
        if let Some(queue) = self.get(id) {
            queue.push(response);
        }
    }
}
