//! Runs the budget with clients that stop, resume or disappear at any stage of a call.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::admission::stall::STALL_TICKS_MIN;
use etcd_base::mutation::set_mutation;

const TOTAL: u64 = 800;
/// Connections below [`NEIGHBOURS`] share a group; each of the others has its own.
const CONNECTIONS: usize = 10;
const NEIGHBOURS: usize = 8;
/// Paused watchers may each take a turn before they are evicted.
const WAIT_TICKS_MAX: u32 = CONNECTIONS as u32 * EVICT_TICKS;

fn holder(connection: usize) -> Holder<usize, usize> {
    let group = if connection < NEIGHBOURS {
        0
    } else {
        connection
    };
    Holder { group, connection }
}

#[derive(Clone, Debug)]
enum Event {
    /// Several calls of a connection, with their size. A request is followed by a response.
    Calls(usize, usize, Purpose, u64),
    /// The client neither sends nor reads, and may never resume. With `true`, its socket is full,
    /// which pins the memory of cancelled calls.
    Stop(usize, bool),
    /// The client makes progress, but never finishes.
    SlowDown(usize),
    Resume(usize),
    GiveUp(prop::sample::Index),
    Ticks(u32),
}

#[derive(Clone, Copy)]
struct Call {
    connection: usize,
    purpose: Purpose,
    /// For how long it has been the next of its flow while its client was running.
    waited_ticks: u32,
}

struct Model {
    /// The owner of a share is its connection.
    budget: Budget<usize, usize, usize>,
    calls: BTreeMap<ShareId, Call>,
    stopped: [Option<bool>; CONNECTIONS],
    is_slow: [bool; CONNECTIONS],
}

type Verdict = Result<(), TestCaseError>;

impl Model {
    fn new() -> Self {
        Self {
            budget: Budget::new(Ceiling::of_budget(TOTAL)),
            calls: BTreeMap::new(),
            stopped: [None; CONNECTIONS],
            is_slow: [false; CONNECTIONS],
        }
    }

    fn call(&mut self, connection: usize, purpose: Purpose, bytes: u64) -> ShareId {
        let id = self
            .budget
            .request(holder(connection), purpose, bytes, connection);
        self.calls.insert(
            id,
            Call {
                connection,
                purpose,
                waited_ticks: 0,
            },
        );
        self.budget.grant(|_| {});
        id
    }

    fn end(&mut self, id: ShareId) {
        self.calls.remove(&id);
        self.budget.release(id);
        self.budget.grant(|_| {});
    }

    fn waits(&self, id: ShareId) -> bool {
        self.budget.shares[&id].stage == Stage::Waiting
    }

    fn held_in(&self, stage: Stage, by: impl Fn(usize) -> bool) -> u64 {
        let shares = self.budget.shares.values();
        shares
            .filter(|it| it.stage == stage && by(it.owner))
            .map(|it| it.bytes)
            .sum()
    }

    fn held(&self, by: impl Fn(usize) -> bool) -> u64 {
        self.held_in(Stage::InBudget, by)
    }

    fn is_healthy(&self, connection: usize) -> bool {
        self.stopped[connection].is_none() && !self.is_slow[connection]
    }

    fn tick(&mut self) -> Verdict {
        let done = self
            .calls
            .iter()
            .filter(|(id, call)| self.is_healthy(call.connection) && !self.waits(**id));
        for (id, call) in done.map(|(id, call)| (*id, *call)).collect::<Vec<_>>() {
            let bytes = self.budget.shares[&id].bytes;
            self.end(id);
            if call.purpose == Purpose::Request {
                self.call(call.connection, Purpose::Response, bytes);
            }
        }
        let healthy: [bool; CONNECTIONS] =
            std::array::from_fn(|connection| self.is_healthy(connection));
        let is_wanted = !self.budget.waiting.is_empty();
        let (stopped, mut reclaims) = (self.stopped, Vec::new());
        let progress = |connection: &mut usize| Progress {
            awaits_client: !healthy[*connection],
            has_moved: stopped[*connection].is_none(),
            ..Progress::default()
        };
        self.budget.tick(
            progress,
            |_| {},
            |connection, reclaim| reclaims.push((*connection, reclaim)),
        );
        for (connection, reclaim) in reclaims {
            prop_assert!(is_wanted, "memory was not short");
            prop_assert!(
                stopped[connection].is_some() || reclaim == Reclaim::Evict && !healthy[connection],
                "{reclaim:?} hits a client that reads"
            );
            let ends = |id: &&ShareId| match (&self.budget.shares[*id], reclaim) {
                (share, _) if share.owner != connection => false,
                (_, Reclaim::Evict) => false,
                (share, Reclaim::Cancel) => {
                    share.cancelled.is_some() && stopped[connection] == Some(false)
                }
                (_, Reclaim::Disconnect) => true,
            };
            let ended: Vec<_> = self.calls.keys().filter(ends).copied().collect();
            ended.into_iter().for_each(|id| self.end(id));
        }
        let mut flows = HashSet::new();
        for (id, call) in &mut self.calls {
            let is_next = self.budget.shares[id].stage == Stage::Waiting
                && flows.insert((call.connection, call.purpose));
            call.waited_ticks += u32::from(is_next && healthy[call.connection]);
            prop_assert!(
                call.waited_ticks <= WAIT_TICKS_MAX,
                "a client that reads is not served"
            );
        }
        Ok(())
    }

    fn check(&self) -> Verdict {
        prop_assert_eq!(self.budget.used(), self.held(|_| true));
        prop_assert!(
            self.held(|it| it < NEIGHBOURS) <= TOTAL * 7 / 8,
            "one group leaves no room for others"
        );
        prop_assert_eq!(
            self.budget.overflow(),
            self.held_in(Stage::InOverflow, |_| true)
        );
        prop_assert!(self.budget.overflow() <= TOTAL * 3 / 2 + CONNECTIONS as u64 * 3 * TOTAL / 8);
        for connection in 0..CONNECTIONS {
            prop_assert!(self.held(|it| it == connection) <= TOTAL * 9 / 16);
        }
        let mut waiting = HashSet::new();
        for (id, call) in &self.calls {
            let flow = (call.connection, call.purpose);
            prop_assert!(
                self.waits(*id) || !waiting.contains(&flow),
                "a flow keeps its order"
            );
            if self.waits(*id) {
                waiting.insert(flow);
                let group = holder(call.connection).group;
                let is_alone = self.held(|it| holder(it).group == group) == 0;
                let groups = self.budget.pool.groups.len();
                prop_assert!(!is_alone || groups > 1, "one group makes another wait");
            }
        }
        Ok(())
    }

    fn run(mut self, events: Vec<Event>) -> Verdict {
        for event in events {
            match event {
                Event::Calls(connection, count, purpose, bytes) => {
                    // Events need no action of the client.
                    let may_call = purpose == Purpose::Events || self.stopped[connection].is_none();
                    for _ in (0..count).filter(|_| may_call) {
                        self.call(connection, purpose, bytes);
                    }
                }
                Event::Stop(connection, is_full) => self.stopped[connection] = Some(is_full),
                Event::SlowDown(connection) => self.is_slow[connection] = true,
                Event::Resume(connection) => {
                    (self.stopped[connection], self.is_slow[connection]) = (None, false)
                }
                Event::GiveUp(index) if !self.calls.is_empty() => {
                    self.end(
                        *self
                            .calls
                            .keys()
                            .nth(index.index(self.calls.len()))
                            .unwrap(),
                    );
                }
                Event::GiveUp(_) => {}
                Event::Ticks(ticks) => (0..ticks).try_for_each(|_| self.tick())?,
            }
            self.check()?;
        }
        while self
            .calls
            .values()
            .any(|call| self.is_healthy(call.connection))
        {
            self.tick()?;
            self.check()?;
        }
        while let Some(id) = self.calls.keys().next() {
            self.end(*id);
        }
        let Budget {
            pool,
            overflow,
            waiting,
            turns,
            ..
        } = &self.budget;
        prop_assert!(waiting.is_empty() && turns.is_empty());
        for pool in [pool, overflow] {
            prop_assert!(
                pool.groups.is_empty() && pool.holders.is_empty() && pool.flows.is_empty()
            );
        }
        Ok(())
    }
}

fn explore(purposes: &'static [Purpose], mutation: Option<Mutation>) -> Result<(), String> {
    let connection = || 0..CONNECTIONS;
    let calls = (
        connection(),
        1..6_usize,
        prop::sample::select(purposes),
        1..150_u64,
    );
    let event = prop_oneof![
        10 => calls.prop_map(|(connection, count, purpose, bytes)| Event::Calls(connection, count, purpose, bytes)),
        4 => (connection(), any::<bool>()).prop_map(|(connection, is_full)| Event::Stop(connection, is_full)),
        2 => connection().prop_map(Event::SlowDown),
        1 => connection().prop_map(Event::Resume),
        1 => any::<prop::sample::Index>().prop_map(Event::GiveUp),
        2 => prop_oneof![1..3_u32, 1..30_u32].prop_map(Event::Ticks),
    ];
    let config = Config {
        failure_persistence: None,
        max_shrink_iters: if mutation.is_some() { 0 } else { 1000 },
        ..Config::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    set_mutation(mutation);
    let verdict = runner.run(&prop::collection::vec(event, 0..50), |events| {
        Model::new().run(events)
    });
    set_mutation(None);
    verdict.map_err(|error| error.to_string())
}

const ALL: &[Purpose] = &[
    Purpose::Request,
    Purpose::Response,
    Purpose::Events,
    Purpose::Stream,
];

#[test]
fn a_client_that_reads_is_served_whatever_the_others_do() {
    assert_eq!(explore(ALL, None), Ok(()));
}

#[test]
#[cfg(debug_assertions)]
fn the_model_catches_stalled_watchers_that_keep_their_buffers() {
    let error = explore(&[Purpose::Events], Some(Mutation::KeepStalledMemory)).unwrap_err();
    assert!(error.contains("is not served"), "{error}");
}

#[test]
#[cfg(debug_assertions)]
fn the_model_catches_a_share_for_each_purpose() {
    let error = explore(ALL, Some(Mutation::SharePerPurpose)).unwrap_err();
    assert!(error.contains("one group"), "{error}");
}

#[test]
fn a_stalled_connection_leaves_room_for_others_of_its_user() {
    let mut model = Model::new();
    let mut fill = |connection| {
        let mut is_granted = || {
            let id = model.call(connection, Purpose::Response, 10);
            !model.waits(id)
        };
        (0..).take_while(|_| is_granted()).count()
    };
    assert_eq!([fill(0), fill(1), fill(2), fill(3)], [40, 20, 10, 0]);
}

#[test]
fn a_stalled_call_is_kept_while_others_can_be_served() {
    let mut model = Model::new();
    let calls =
        [0, 0, 0, 0, 1, 1, 2].map(|connection| model.call(connection, Purpose::Response, 100));
    model.stopped[..3].fill(Some(false));
    (0..1000).for_each(|_| model.tick().unwrap());
    let reader = model.call(3, Purpose::Response, 100);
    assert!(model.waits(reader));
    model.tick().unwrap();
    assert!(!model.waits(reader) && calls.iter().all(|id| model.calls.contains_key(id)));
}

#[test]
fn unread_streams_do_not_delay_a_response_on_their_connection() {
    let mut model = Model::new();
    let streams = [0; 100].map(|connection| model.call(connection, Purpose::Stream, 100));
    model.stopped[0] = Some(false);
    let list = model.call(0, Purpose::Response, 100);
    (0..=OVERDRAFT_TICKS).for_each(|_| model.tick().unwrap());
    assert!(!model.waits(list) && model.waits(streams[99]));
}

#[test]
fn a_slow_connection_keeps_its_calls_until_it_has_passed_them() {
    let reclaimed_after = |sent_bytes| {
        let mut budget = Budget::new(Ceiling::of_budget(64 << 20));
        for connection in 0..NEIGHBOURS {
            for _ in 0..4 {
                budget.request(holder(connection), Purpose::Response, 8 << 20, connection);
            }
            budget.grant(|_| {});
        }
        let progress = |connection: &mut usize| Progress {
            awaits_client: true,
            has_moved: *connection != 0,
            received_bytes: 1,
            sent_bytes,
        };
        (1..1000).find_map(|tick| {
            let mut first = None;
            budget.tick(progress, |_| {}, |_, reclaim| first = Some((tick, reclaim)));
            first
        })
    };
    let rates = [0, 100 << 10, 1 << 20, 100 << 20];
    let expected = [STALL_TICKS_MIN, STALL_TICKS_MAX, 64, STALL_TICKS_MIN];
    assert_eq!(
        rates.map(reclaimed_after),
        expected.map(|ticks| Some((ticks, Reclaim::Cancel)))
    );
}

#[test]
fn large_reads_share_the_overflow_and_block_nobody() {
    let mut budget = Budget::new(Ceiling::of_budget(800));
    let mut request =
        |connection, purpose, bytes| budget.request(holder(connection), purpose, bytes, ());
    let first = request(0, Purpose::LargeRead, 800);
    let huge = request(1, Purpose::LargeRead, 5000);
    let small = request(NEIGHBOURS, Purpose::LargeRead, 200);
    let usual = request(1, Purpose::Response, 100);
    budget.grant(|_| {});
    assert_eq!((budget.used(), budget.overflow()), (100, 1000));
    assert!(budget.owner(huge).unwrap().1);
    [first, small, usual]
        .into_iter()
        .for_each(|id| _ = budget.release(id));
    budget.grant(|_| {});
    assert_eq!((budget.used(), budget.overflow()), (0, 5000));
}

#[test]
fn a_starved_large_read_is_not_overtaken_and_costs_the_budget_nothing() {
    let mut budget = Budget::new(Ceiling::of_budget(800));
    let first = budget.request(holder(0), Purpose::LargeRead, 200, false);
    budget.request(holder(2), Purpose::Response, 50, true);
    budget.request(holder(3), Purpose::Events, 50, true);
    budget.grant(|_| {});
    let huge = budget.request(holder(1), Purpose::LargeRead, 5000, false);
    for _ in 0..=STALL_TICKS_MAX {
        let progress = |is_stalled: &mut bool| Progress {
            awaits_client: *is_stalled,
            ..Progress::default()
        };
        budget.tick(progress, |_| {}, |_, how| panic!("{how:?}"));
    }
    budget.request(holder(NEIGHBOURS), Purpose::LargeRead, 200, false);
    budget.grant(|_| {});
    assert_eq!((budget.used(), budget.overflow()), (100, 200));
    budget.release(first);
    budget.grant(|_| {});
    assert!(!budget.owner(huge).unwrap().1);
}
