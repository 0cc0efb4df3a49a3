//! The stage of the watch hub. It receives changes from `apply` and requests from streams, and puts
//! deliveries into the streams' queues. While the database is cold, it leaves its reads to the read
//! pool.

mod outboxes;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use self::outboxes::Outboxes;
use crate::node::clock::Clock;
use crate::node::reads::read_pool::ReadPool;
use crate::node::threads::stage::{Next, PipelineStage, Stepped};
use crate::node::watch::deliveries::Queue;
use crate::node::watch::inbox::{Inbox, Input, Request};
use etcd_accounting::Meter;
use etcd_core::mvcc::{MvccError, View};
use etcd_core::watch::{HistoryRead, Hub, StreamId, complete};
use etcd_platform::metrics;

/// Interval for measuring the lag of watchers.
const LAG_INTERVAL: Duration = Duration::from_millis(100);
/// How long inputs are processed before catch-up gets the same time.
const TURN: Duration = Duration::from_millis(1);
/// Maximum number of cold reads of history at a time.
const HISTORY_READS_MAX: usize = 8;
/// Previous pairs read in one step. If a delivery needs more, they are read in the turns of a
/// client.
const STEP_READS_MAX: usize = 8;

pub(crate) struct WatchStage {
    hub: Hub,
    inbox: Arc<Inbox>,
    /// The latest published state.
    view: Box<dyn Fn() -> View + Send>,
    read_pool: Arc<ReadPool>,
    clock: Clock,
    /// Empty between steps; keeps its capacity.
    inputs: Vec<Input>,
    outboxes: Outboxes,
    /// The number of history reads running in the read pool. Further reads queue in
    /// `waiting_reads`.
    history_reads: usize,
    waiting_reads: VecDeque<HistoryRead>,
    lag_measured: Instant,
}

impl PipelineStage for WatchStage {
    /// When it stops, all streams end.
    fn step(&mut self) -> Stepped {
        let failed = |error: MvccError| format!("history cannot be read: {error}");
        let mut inputs = std::mem::take(&mut self.inputs);
        let revision = self.inbox.take(&mut inputs);
        let (began, mut revisions) = (self.clock.now(), 0);
        let mut turn_began = began;
        for input in inputs.drain(..) {
            match input {
                Input::Changes(changes) => {
                    revisions += 1;
                    let told = (self.hub).notify(&changes, &(self.view)(), &mut self.outboxes);
                    told.map_err(failed)?;
                }
                Input::Auth(auth) => self.hub.set_auth(auth, &mut self.outboxes),
                Input::Request {
                    stream,
                    revision,
                    request,
                } => {
                    self.hub.skip_to(revision);
                    self.serve(&stream, request);
                }
                Input::History(result) => {
                    self.history_reads -= 1;
                    let view = &(self.view)();
                    let step = self.hub.finish_catch_up(*result, view, &mut self.outboxes);
                    step.map_err(failed)?;
                }
                Input::Stop => {
                    let queues = self.outboxes.queues.iter().flatten();
                    queues.for_each(|queue| queue.close());
                    return Ok(Next::Stopped);
                }
            }
            self.outboxes.wake(&self.inbox.fan_out);
            if self.hub.is_behind() && self.clock.now() >= turn_began + TURN {
                turn_began = self.catch_up_turn(turn_began).map_err(failed)?;
            }
        }
        if revisions > 0 {
            self.inbox.processed(revisions, self.clock.now() - began);
        }
        self.hub.skip_to(revision);
        if self.hub.is_behind() || !self.waiting_reads.is_empty() {
            self.catch_up_turn(turn_began).map_err(failed)?;
        }
        self.outboxes.wake(&self.inbox.fan_out);
        self.complete_events();
        self.measure();
        self.inputs = inputs;
        if self.hub.counts().watchers == 0 {
            self.inbox.unwatch();
        }
        Ok(if self.hub.is_behind() {
            Next::Now
        } else {
            Next::Input(None)
        })
    }

    fn wait(&mut self, _: Option<Instant>) {
        self.inbox.wait();
    }
}

impl Drop for WatchStage {
    fn drop(&mut self) {
        self.inbox.close();
    }
}

impl WatchStage {
    pub(crate) fn new(
        inbox: Arc<Inbox>,
        view: impl Fn() -> View + Send + 'static,
        read_pool: Arc<ReadPool>,
        clock: Clock,
    ) -> Self {
        let mut hub = Hub::new(view().revision());
        hub.defer_cold_reads();
        hub.count_in(inbox.footprint.clone());
        Self {
            hub,
            outboxes: Outboxes::new(inbox.footprint.clone()),
            inbox,
            view: Box::new(view),
            read_pool,
            clock,
            inputs: Vec::new(),
            history_reads: 0,
            waiting_reads: VecDeque::new(),
            lag_measured: Instant::now(),
        }
    }

    /// Catches up for as long as inputs have been processed since `began`, and for at least one
    /// step. Returns the time then.
    fn catch_up_turn(&mut self, began: Instant) -> Result<Instant, MvccError> {
        let now = self.clock.now();
        let end = now + (now - began);
        loop {
            self.catch_up()?;
            let now = self.clock.now();
            if now >= end || !self.hub.is_behind() {
                return Ok(now);
            }
        }
    }

    fn catch_up(&mut self) -> Result<(), MvccError> {
        let view = &(self.view)();
        if let Some(read) = self.hub.begin_catch_up(view, &mut self.outboxes) {
            if read.is_cold(view) {
                self.waiting_reads.push_back(read);
            } else {
                (self.hub).finish_catch_up(read.run(view), view, &mut self.outboxes)?;
            }
        }
        while self.history_reads < HISTORY_READS_MAX
            && let Some(read) = self.waiting_reads.pop_front()
        {
            let Some(queue) = self
                .outboxes
                .get(read.stream())
                .filter(|_| self.hub.wants(&read))
            else {
                self.hub.end_catch_up(&read);
                continue;
            };
            self.history_reads += 1;
            let (inbox, view) = (self.inbox.clone(), view.clone());
            let read = move || inbox.history(read.run(&view));
            self.read_pool.spawn(&queue.meter, read);
        }
        Ok(())
    }

    /// Starts to read the previous pairs that queued events lack.
    fn complete_events(&mut self) {
        for events in self.outboxes.incomplete.drain(..) {
            let (pool, view) = (&self.read_pool, (self.view)());
            let values = view.shared_values();
            let mut need = pool.begin_range(&Meter::default());
            need.needs(view.compact_revision());
            need.needs_up_to(self.hub.revision());
            let completion = Arc::downgrade(&events.completion);
            let queues = Vec::from_iter(events.queues.iter().map(Arc::downgrade));
            let is_short = events.unread.len() <= STEP_READS_MAX;
            let (mut fields, mut unread) = (events.fields.to_vec(), events.unread);
            let mut step = move || {
                let _until_the_end = &need;
                // Stop if all deliveries of these events have been evicted or dropped.
                let Some(completion) = completion.upgrade() else {
                    return false;
                };
                let some = unread.drain(..unread.len().min(STEP_READS_MAX));
                let completed = complete(&mut fields, some.as_slice(), &values);
                drop(some);
                let queues = queues.iter().filter_map(Weak::upgrade);
                match completed {
                    Ok(()) if !unread.is_empty() => return true,
                    Ok(()) => {
                        completion.get_or_init(|| std::mem::take(&mut fields).into());
                        queues.for_each(|queue| queue.wake());
                    }
                    // The database has failed, which stops the member.
                    Err(_) => queues.for_each(|queue| queue.close()),
                }
                false
            };
            match &events.queues[..] {
                _ if is_short => pool.spawn(&Meter::default(), move || _ = step()),
                [only] => pool.spawn_steps(&only.meter, step),
                // Events for several streams must not wait behind the history of one.
                _ => pool.spawn_steps(&Meter::default(), step),
            }
        }
    }

    fn serve(&mut self, stream: &Arc<Queue>, request: Request) {
        let id = StreamId(stream.id());
        match request {
            Request::Open => {
                let id = self.hub.open();
                stream.set_id(id.0);
                let slot = id.0 as usize;
                if self.outboxes.queues.len() <= slot {
                    self.outboxes.queues.resize(slot + 1, None);
                }
                self.outboxes.queues[slot] = Some(stream.clone());
            }
            Request::Create(reader, request) => {
                self.hub.create(id, reader, &request, &mut self.outboxes);
            }
            Request::Cancel(watch_id) => self.hub.cancel(id, watch_id, &mut self.outboxes),
            Request::Progress => self.hub.progress(id, &mut self.outboxes),
            Request::Interval => self.hub.progress_interval(id, &mut self.outboxes),
            Request::Drained => self.hub.drained(id, &mut self.outboxes),
            Request::Evict => {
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
                    self.hub.evict(id, &deliveries);
                }
            }
            Request::Close => {
                self.hub.close(id);
                if let Some(slot) = self.outboxes.queues.get_mut(id.0 as usize) {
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
        // Measuring the lag examines every stream, so it is rate-limited.
        let is_behind = counts.unsynced > 0;
        if (is_behind || was_behind) && (!is_behind || self.lag_measured.elapsed() >= LAG_INTERVAL)
        {
            self.lag_measured = Instant::now();
            metrics.watcher_lag.set(self.hub.lag_revisions());
        }
    }
}

#[cfg(test)]
mod tests;
