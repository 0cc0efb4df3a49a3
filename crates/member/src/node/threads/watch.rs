//! The stage of the watch hub. It receives changes from `apply` and requests from streams, and puts deliveries into
//! the streams' queues.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::node::shared::Shared;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use crate::node::watch_inbox::{Input, Queue, Request};
use etcd_core::watch::{Delivery, Hub, Outbox, StreamId};
use etcd_platform::metrics;

/// Interval for measuring the lag of watchers.
const LAG_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct WatchStage {
    hub: Hub,
    shared: Arc<Shared>,
    /// Empty between steps; keeps its capacity.
    inputs: Vec<Input>,
    outboxes: Outboxes,
    lag_measured: Instant,
}

/// The streams' queues by ID.
#[derive(Default)]
struct Outboxes(Vec<Option<Arc<Queue>>>);

impl Outboxes {
    fn get(&self, id: StreamId) -> Option<&Arc<Queue>> {
        self.0.get(id.0 as usize)?.as_ref()
    }
}

impl Outbox for Outboxes {
    fn try_send(&mut self, id: StreamId, delivery: Delivery) -> bool {
        self.get(id).is_none_or(|queue| queue.try_push(delivery))
    }

    fn send(&mut self, id: StreamId, responder: Delivery) {
        if let Some(queue) = self.get(id) {
            queue.push(responder);
        }
    }
}

impl PipelineStage for WatchStage {
    /// When it stops, all streams end.
    fn step(&mut self) -> Stepped {
        let failed = |error: etcd_core::mvcc::MvccError| format!("history cannot be read: {error}");
        let mut inputs = std::mem::take(&mut self.inputs);
        let revision = self.shared.watches.0.take(&mut inputs);
        for input in inputs.drain(..) {
            match input {
                Input::Changes(changes) => {
                    let published = self.shared.published.load();
                    let told = self
                        .hub
                        .notify(&changes, &published.mvcc, &mut self.outboxes);
                    told.map_err(failed)?;
                }
                Input::Request {
                    stream,
                    revision,
                    request,
                } => {
                    self.hub.skip_to(revision);
                    self.serve(&stream, request);
                }
                Input::Stop => {
                    let queues = self.outboxes.0.iter().flatten();
                    queues.for_each(|queue| queue.close());
                    return Ok(Next::Stopped);
                }
            }
        }
        self.hub.skip_to(revision);
        if self.hub.is_behind() {
            let published = self.shared.published.load();
            let step = self.hub.catch_up(&published.mvcc, &mut self.outboxes);
            step.map_err(failed)?;
        }
        self.measure();
        self.inputs = inputs;
        if self.hub.counts().watchers == 0 {
            self.shared.watches.0.unwatch();
        }
        Ok(if self.hub.is_behind() {
            Next::Now
        } else {
            Next::Input(None)
        })
    }

    fn wait(&mut self, _: Option<Instant>) {
        self.shared.watches.0.wait();
    }
}

impl WatchStage {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            hub: Hub::new(shared.published.load().mvcc.revision()),
            shared,
            inputs: Vec::new(),
            outboxes: Outboxes::default(),
            lag_measured: Instant::now(),
        }
    }

    fn serve(&mut self, stream: &Arc<Queue>, request: Request) {
        let id = StreamId(stream.id());
        match request {
            Request::Open => {
                let id = self.hub.open();
                stream.set_id(id.0);
                let slot = id.0 as usize;
                if self.outboxes.0.len() <= slot {
                    self.outboxes.0.resize(slot + 1, None);
                }
                self.outboxes.0[slot] = Some(stream.clone());
            }
            Request::Create(request) => self.hub.create(id, &request, &mut self.outboxes),
            Request::Cancel(watch_id) => self.hub.cancel(id, watch_id, &mut self.outboxes),
            Request::Progress => self.hub.progress(id, &mut self.outboxes),
            Request::Interval => self.hub.progress_interval(id, &mut self.outboxes),
            Request::Drained => self.hub.drained(id, &mut self.outboxes),
            Request::Retract => {
                // The stream may have been closed since, and its ID reused.
                let is_open = self
                    .outboxes
                    .get(id)
                    .is_some_and(|open| Arc::ptr_eq(open, stream));
                let deliveries = if is_open {
                    stream.take_back()
                } else {
                    Vec::new()
                };
                if !deliveries.is_empty() {
                    self.hub.retract(id, &deliveries);
                }
            }
            Request::Close => {
                self.hub.close(id);
                if let Some(slot) = self.outboxes.0.get_mut(id.0 as usize) {
                    *slot = None;
                }
            }
        }
    }

    fn measure(&mut self) {
        let (metrics, counts) = (metrics::global(), self.hub.counts());
        metrics.watch_streams.set(counts.streams as i64);
        metrics.watchers.set(counts.watchers as i64);
        let was_behind = metrics.slow_watchers.get() > 0;
        metrics.slow_watchers.set(counts.unsynced as i64);
        // This examines every stream.
        let is_behind = counts.unsynced > 0;
        if (is_behind || was_behind) && (!is_behind || self.lag_measured.elapsed() >= LAG_INTERVAL)
        {
            self.lag_measured = Instant::now();
            metrics.watcher_lag.set(self.hub.lag_revisions());
        }
    }
}
