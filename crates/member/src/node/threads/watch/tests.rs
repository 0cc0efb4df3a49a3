//! The hub's stage with its inbox, queues and memory budget under overload: the rule in
//! `etcd_core::watch`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::node::watch::inbox::WatchLimits;
use crate::node::watch::streams::{WatchStream, Watches};
use etcd_accounting::{Clients, Connection};
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, WatchCreateRequest, WatchResponse,
};
use etcd_core::mvcc::Mvcc;
use etcd_core::watch::{Delivery, Reader};
use etcd_storage::store::Values;

const KEYS: usize = 20;
const BUDGET_BYTES: u64 = 1 << 19;
/// The time of a step, for the budget.
const STEP: Duration = Duration::from_millis(100);
/// Steps from a write to its event at a stream that reads. The hub skips at most two.
const DELAY_STEPS_MAX: usize = 3;

/// Advances with every reading, so that work takes time.
fn ticking() -> Instant {
    thread_local!(static NOW: Cell<Instant> = Cell::new(Instant::now()));
    NOW.replace(NOW.get() + Duration::from_micros(100))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    Reading,
    Slow,
    Stalled,
}

struct Client {
    pace: Pace,
    stream: WatchStream,
    meter: Meter,
    /// Its key; all keys if `None`.
    key: Option<usize>,
    /// The revisions of the events that it lacks, with the step of each.
    expected: VecDeque<(i64, usize)>,
    is_cancelled: bool,
    woken: Arc<Woken>,
}

/// A stream is polled only while this is set, so a lost wake-up loses events.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct World {
    random: StdRng,
    mvcc: Mvcc,
    published: Arc<Mutex<View>>,
    watches: Watches,
    stage: WatchStage,
    budget: Arc<Clients>,
    clients: Vec<Client>,
    step: usize,
    paths: BTreeMap<&'static str, usize>,
}

fn name(key: usize) -> Bytes {
    format!("k{key:02}").into()
}

impl World {
    fn new(seed: u64) -> Self {
        let mvcc = Mvcc::new(Values::new(None, 1, 0));
        let limits = WatchLimits {
            revisions: 8,
            deliveries: 300,
        };
        let (inbox, published) = (
            Arc::new(Inbox::new(1, Arc::default(), limits)),
            Arc::new(Mutex::new(mvcc.view())),
        );
        let (latest, pool) = (
            published.clone(),
            Arc::new(ReadPool::new(1, Arc::default())),
        );
        Self {
            random: StdRng::seed_from_u64(seed),
            stage: WatchStage::new(
                inbox.clone(),
                move || latest.lock().clone(),
                pool,
                Clock::start(ticking),
            ),
            watches: Watches(inbox),
            budget: Clients::new(BUDGET_BYTES),
            clients: Vec::new(),
            step: 0,
            paths: BTreeMap::new(),
            mvcc,
            published,
        }
    }

    fn reach(&mut self, path: &'static str, count: usize) {
        *self.paths.entry(path).or_default() += count;
    }

    fn connect(&mut self, pace: Pace, key: Option<usize>, start_revision: i64) {
        let address = ([10, 0, 0, self.clients.len() as u8], 1).into();
        let connection = Connection::new(Some(address));
        let meter = Meter::new(
            &self.budget,
            "/etcdserverpb.Watch/Watch",
            true,
            connection,
            None,
        );
        let stream = self.watches.open(&meter);
        stream.create(
            Reader::Anonymous,
            WatchCreateRequest {
                key: name(key.unwrap_or(0)),
                range_end: key.map_or(name(KEYS), |_| Bytes::new()),
                prev_kv: self.random.random(),
                start_revision,
                ..Default::default()
            },
        );
        meter.await_client();
        self.clients.push(Client {
            pace,
            stream,
            meter,
            key,
            expected: VecDeque::new(),
            is_cancelled: false,
            woken: Arc::new(Woken(true.into())),
        });
    }

    /// Puts values of a size, or deletes the keys.
    fn write(&mut self, keys: std::ops::Range<usize>, value_bytes: Option<usize>) {
        let mut txn = self.mvcc.write();
        for key in keys.map(name) {
            if let Some(bytes) = value_bytes {
                let value = vec![0; bytes].into();
                txn.put(&PutRequest {
                    key,
                    value,
                    ..Default::default()
                })
                .unwrap();
            } else {
                txn.delete_range(&DeleteRangeRequest {
                    key,
                    ..Default::default()
                })
                .unwrap();
            }
        }
        let changes = Vec::from_iter(txn.finish());
        for row in changes.iter().flat_map(|it| it.iter()).map(|it| &it.row) {
            let wants = |it: &&mut Client| it.key.is_none_or(|key| name(key) == row.key);
            for client in self.clients.iter_mut().filter(wants) {
                client.expected.push_back((row.revision.main, self.step));
            }
        }
        let publish = || *self.published.lock() = self.mvcc.view();
        (self.watches.0).advance(
            (self.mvcc.revision(), ticking()),
            &Arc::default(),
            changes,
            publish,
        );
    }

    fn apply(&mut self) {
        for _ in 0..self.random.random_range(0..8) {
            if self.watches.0.is_congested(ticking()) {
                return self.reach("backpressure", 1);
            }
            let key = self.random.random_range(0..KEYS);
            match self.random.random_range(0..100) {
                0..2 => self.write(0..KEYS, Some(10_000)),
                2 => self.write(0..KEYS, None),
                _ => self.write(key..key + 1, Some(10)),
            }
        }
        if self.random.random_ratio(1, 10) && self.mvcc.compact(self.mvcc.revision()).is_ok() {
            while !self.mvcc.prune(100).done {}
            *self.published.lock() = self.mvcc.view();
        }
    }

    /// Receives up to `count` deliveries, as a response body does.
    fn read(&mut self, at: usize, count: usize) {
        for _ in 0..count {
            let client = &mut self.clients[at];
            if !client.woken.0.swap(false, Ordering::Relaxed) {
                return;
            }
            let waker = Waker::from(client.woken.clone());
            let Poll::Ready(delivery) = client.stream.poll_next(&mut Context::from_waker(&waker))
            else {
                return client.meter.await_member();
            };
            client.meter.await_client();
            waker.wake();
            match delivery.unwrap() {
                Delivery::Created { .. } => {}
                Delivery::Compacted { .. } => {
                    assert_ne!(client.pace, Pace::Reading, "a reading stream is cancelled");
                    client.is_cancelled = true;
                    self.reach("cancellation", 1);
                }
                Delivery::Events(events) => {
                    let own: usize = events.parts().flat_map(|it| it.1).map(Bytes::len).sum();
                    let retained: usize = events.fields.iter().map(Bytes::len).sum();
                    assert!(
                        retained <= 2 * (own + 32 * events.shares.len()),
                        "{retained} for {own}"
                    );
                    for (part, fields) in events.parts() {
                        for field in fields {
                            let event = WatchResponse::decode(field.clone())
                                .unwrap()
                                .events
                                .remove(0);
                            let revision = event.into_fields().kv.unwrap().fields().mod_revision;
                            assert_eq!(client.expected.pop_front().unwrap().0, revision);
                        }
                        assert!(
                            client
                                .expected
                                .front()
                                .is_none_or(|it| it.0 > part.revision)
                        );
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }

    async fn advance(&mut self, is_overloaded: bool) {
        self.step += 1;
        // The hub is slower than the writers.
        if !is_overloaded || self.step.is_multiple_of(3) || self.random.random() {
            self.stage.step().unwrap();
        }
        let woken = |world: &Self| {
            world
                .clients
                .iter()
                .filter(|it| it.woken.0.load(Ordering::Relaxed))
                .count()
        };
        let at_once = woken(self);
        tokio::time::sleep(STEP).await;
        self.reach("waiting for a turn", woken(self) - at_once);
        for at in 0..self.clients.len() {
            let count = match self.clients[at].pace {
                Pace::Slow if is_overloaded => self.random.random_range(0..3),
                Pace::Stalled if is_overloaded => 0,
                _ => usize::MAX,
            };
            self.read(at, count);
            let Client { pace, expected, .. } = &self.clients[at];
            if let (Pace::Reading, Some((_, written))) = (pace, expected.front()) {
                assert!(
                    self.step - written <= DELAY_STEPS_MAX,
                    "stream {at} waits too long"
                );
            }
        }
        let overflow_bytes = self.budget.memory_usage().overflow_bytes;
        self.reach(
            "overdraft",
            usize::from(overflow_bytes > BUDGET_BYTES * 3 / 2),
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_reading_stream_gets_every_event_promptly_whatever_others_do() {
    let mut paths = BTreeMap::new();
    for seed in 0..12 {
        let mut world = World::new(seed);
        let reclaims = tokio::spawn(world.budget.clone().run());
        for pace in [Pace::Reading, Pace::Slow, Pace::Stalled].repeat(if seed < 2 { 30 } else { 6 })
        {
            let key = world.random.random_range(0..2 * KEYS);
            world.connect(pace, (key < KEYS).then_some(key), 0);
        }
        for _ in 0..250 {
            world.apply();
            world.advance(true).await;
        }
        let unsynced = world.stage.hub.counts().unsynced;
        world.reach("falling behind", unsynced);
        world.stage.hub.check_invariants();
        for _ in 0..50 {
            world.advance(false).await;
        }
        let is_served = |it: &Client| it.is_cancelled || it.expected.is_empty();
        assert!(world.clients.iter().all(is_served), "seed {seed}");
        assert_eq!(world.budget.memory_usage().used_bytes, 0, "seed {seed}");
        assert_eq!(world.watches.0.footprint.bytes(), 0, "seed {seed}");
        reclaims.abort();
        for (path, count) in world.paths {
            *paths.entry(path).or_insert(0) += count;
        }
    }
    paths.retain(|_, count| *count > 0);
    let all = [
        "backpressure",
        "cancellation",
        "falling behind",
        "overdraft",
        "waiting for a turn",
    ];
    assert_eq!(Vec::from_iter(paths.into_keys()), all);
}

#[test]
fn catch_up_gets_as_much_time_as_live_changes() {
    let mut world = World::new(0);
    for key in 0..KEYS {
        world.write(key..key + 1, Some(1));
        world.connect(Pace::Reading, Some(key), 2);
    }
    for _ in 0..2 * KEYS {
        world.write(0..1, Some(1));
    }
    world.stage.step().unwrap();
    assert_eq!(world.stage.hub.counts().unsynced, 0);
}

#[test]
fn a_stream_that_always_has_pending_events_catches_up() {
    let mut world = World::new(0);
    world.write(1..2, Some(1));
    world.connect(Pace::Reading, Some(0), 0);
    let write = |world: &mut World| {
        world.write(0..1, Some(50_000));
        world.stage.step().unwrap();
    };
    (0..100).for_each(|_| write(&mut world));
    world.clients[0].stream.create(
        Reader::Anonymous,
        WatchCreateRequest {
            key: name(1),
            start_revision: 2,
            ..Default::default()
        },
    );
    write(&mut world);
    assert_eq!(world.stage.hub.counts().unsynced, 0);
}

#[tokio::test(start_paused = true)]
async fn events_count_once_however_many_streams_pause() {
    let mut world = World::new(0);
    tokio::spawn(world.budget.clone().run());
    (0..100).for_each(|_| world.connect(Pace::Stalled, None, 0));
    world.write(0..KEYS, Some(10_000));
    for _ in 0..30 {
        world.advance(true).await;
    }
    // The events with and without previous pairs, and 55 kB for the shares of the streams.
    assert!((255_000..505_000).contains(&world.budget.memory_usage().overflow_bytes));
    assert_eq!(world.stage.hub.counts().unsynced, 0);
}

#[tokio::test(start_paused = true)]
async fn stalled_streams_allocate_little_and_what_is_counted() {
    const STREAMS: usize = 200;
    // Streams share a delivery only if their watch IDs are equal.
    for (has_own_id, bytes_per_stream_max) in [(false, 6_000), (true, 130_000)] {
        let mut world = World::new(0);
        for at in 0..STREAMS {
            world.connect(Pace::Stalled, Some(1), 0);
            let watch_id = if has_own_id { at as i64 + 1 } else { 1 };
            world.clients[at].stream.create(
                Reader::Anonymous,
                WatchCreateRequest {
                    key: name(0),
                    watch_id,
                    ..Default::default()
                },
            );
        }
        world.stage.step().unwrap();
        (0..300).for_each(|_| world.write(0..1, Some(100)));
        let allocated =
            allocation_counter::measure(|| _ = world.stage.step().unwrap()).bytes_current as u64;
        let counted = world.watches.0.footprint.bytes();
        assert!(
            counted.abs_diff(allocated) < allocated / 5,
            "{counted} of {allocated}"
        );
        assert!(
            allocated < STREAMS as u64 * bytes_per_stream_max,
            "{allocated}"
        );
        // Without a step of the hub.
        world.clients.clear();
        assert_eq!(world.watches.0.footprint.bytes(), 0);
    }
}

#[test]
fn many_streams_catch_up_in_small_steps() {
    let mut world = World::new(0);
    (0..100).for_each(|_| world.write(0..1, Some(5_000)));
    (0..2100).for_each(|_| world.connect(Pace::Stalled, Some(0), 2));
    while matches!(world.stage.step().unwrap(), Next::Now) {}
    let mut next = || {
        world.clients[2099]
            .stream
            .poll_next(&mut Context::from_waker(Waker::noop()))
    };
    assert!(
        matches!([next(), next()], [_, Poll::Ready(Some(it))] if (1..=5).contains(&it.events()))
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_reads_gets_large_steps_beside_stalled_ones() {
    let mut world = World::new(0);
    world.budget = Clients::new(1 << 34);
    (0..250).for_each(|_| world.write(0..1, Some(5_000)));
    (0..2100).for_each(|_| world.connect(Pace::Stalled, Some(0), 2));
    let mut largest = 0;
    for _ in 0..200 {
        while matches!(world.stage.step().unwrap(), Next::Now) {}
        let stream = &mut world.clients[2099].stream;
        if let Poll::Ready(Some(delivery)) =
            stream.poll_next(&mut Context::from_waker(Waker::noop()))
        {
            largest = largest.max(delivery.events());
        }
    }
    // The first steps have four events.
    assert!(largest > 5, "{largest}");
}
