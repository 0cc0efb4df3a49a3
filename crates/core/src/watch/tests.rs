//! Tests the hub against a model: every watcher receives exactly the part of the history that it
//! requested, for as long as it has the permission.

mod users;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;

use self::users::{AuthChange, Users, auth_change};
use super::hub::Counts;
use super::*;
use crate::mvcc::{CompactMarks, Loader, Mvcc, StoreLimits, View};
use etcd_base::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, WatchCreateRequest, WatchResponse,
};
use etcd_base::pb::{EventFields, EventType, KeyValueFields};
use etcd_base::types::Revision;
use etcd_storage::store::{Change, RevisionRow, RevisionSource, StoreError, Values};

/// A store with all changes ever made to it.
pub(super) struct Past {
    pub(super) mvcc: Mvcc,
    pub(super) revisions: Vec<Arc<[Change]>>,
}

impl Past {
    pub(super) fn new() -> Self {
        Self {
            mvcc: Mvcc::with_limits(Values::new(None, 1, 0), StoreLimits::SMALL),
            revisions: Vec::new(),
        }
    }

    pub(super) fn view(&self) -> View {
        self.mvcc.view()
    }

    /// Runs a write transaction of puts (with a value) and deletes; returns its changes.
    pub(super) fn write(&mut self, writes: &[(&str, Option<&str>)]) -> Option<Arc<[Change]>> {
        let mut txn = self.mvcc.write();
        for (key, value) in writes {
            let key = Bytes::from(key.to_string());
            if let Some(value) = value {
                let value = value.to_string().into();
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
        let changes = txn.finish();
        self.revisions.extend(changes.clone());
        changes
    }

    fn compact(&mut self, revision: i64) {
        // Compactions at invalid revisions are rejected.
        if self.mvcc.compact(revision).is_ok() {
            while !self.mvcc.prune(3).done {}
        }
    }

    fn all(&self) -> impl DoubleEndedIterator<Item = &Change> {
        self.revisions.iter().flat_map(|changes| changes.iter())
    }

    fn pair_at(&self, key: &[u8], at: i64) -> Option<&Change> {
        let last = self
            .all()
            .rfind(|c| c.row.key == key && c.row.revision.main <= at)?;
        (!last.row.tombstone).then_some(last)
    }
}

/// Queues with room for `limit` deliveries.
pub(super) struct Queues {
    pub(super) queues: BTreeMap<StreamId, VecDeque<Delivery>>,
    pub(super) limit: usize,
    pub(super) rejected: BTreeSet<StreamId>,
}

impl Queues {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            queues: BTreeMap::new(),
            limit,
            rejected: BTreeSet::new(),
        }
    }
}

impl Outbox for Queues {
    fn try_send(&mut self, stream: StreamId, delivery: Delivery) -> bool {
        let queue = self.queues.entry(stream).or_default();
        if queue.len() >= self.limit {
            self.rejected.insert(stream);
            return false;
        }
        queue.push_back(delivery);
        true
    }

    fn send(&mut self, stream: StreamId, response: Delivery) {
        self.queues.entry(stream).or_default().push_back(response);
    }
}

/// The expected state of a watcher.
struct Expected {
    request: WatchCreateRequest,
    from: i64,
    heard: Vec<EventFields>,
    last_in_part: Vec<i64>,
    compacted: bool,
    permit: Permit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Permit {
    Held,
    NeverHeld,
    /// Lost while the store was at this revision.
    Lost(i64),
}

/// A hub with a model that checks every delivery.
struct World {
    past: Past,
    hub: Hub,
    queues: Queues,
    streams: Vec<StreamId>,
    /// By stream and watch ID, from the `Created` response on.
    watchers: BTreeMap<(StreamId, i64), Expected>,
    compacted: BTreeSet<(StreamId, i64)>,
    asked: BTreeMap<StreamId, VecDeque<(WatchCreateRequest, Permit)>>,
    users: Users,
}

impl World {
    fn new(limit: usize) -> Self {
        let mut hub = Hub::with_limits(1, StoreLimits::SMALL);
        let streams = (0..3).map(|_| hub.open()).collect();
        let (users, mut queues) = (Users::new(), Queues::new(limit));
        hub.set_auth(users.auth.clone(), &mut queues);
        Self {
            past: Past::new(),
            hub,
            queues,
            users,
            streams,
            watchers: BTreeMap::new(),
            compacted: BTreeSet::new(),
            asked: BTreeMap::new(),
        }
    }

    /// The events that a watcher should receive in `from..=to`.
    fn slice(past: &Past, request: &WatchCreateRequest, from: i64, to: i64) -> Vec<EventFields> {
        let holds = |key: &[u8]| match &request.range_end[..] {
            [] => request.key == key,
            [0] => request.key <= key,
            end => request.key <= key && key < end,
        };
        let filtered = |tombstone: bool| request.filters.contains(&i32::from(tombstone));
        let wanted = past.all().filter(|change| {
            let row = &change.row;
            (from..=to).contains(&row.revision.main) && holds(&row.key) && !filtered(row.tombstone)
        });
        let event = |change: &Change| {
            let row = &change.row;
            let created = !row.tombstone && row.create_revision == row.revision.main;
            let prev = past.pair_at(&row.key, row.revision.main - 1);
            let prev = prev.filter(|_| request.prev_kv && !created);
            let mut kv = KeyValueFields::decode(change.record.clone()).unwrap();
            if row.tombstone {
                kv = KeyValueFields {
                    key: row.key.clone(),
                    ..Default::default()
                };
            }
            kv.mod_revision = row.revision.main;
            EventFields {
                r#type: i32::from(row.tombstone),
                kv: Some(kv.into()),
                prev_kv: prev
                    .map(|prev| etcd_base::pb::KeyValue::from_encoded(prev.record.clone())),
            }
        };
        wanted.map(event).collect()
    }

    /// The hub sees several changes as one, as after a batch of entries or a snapshot.
    fn change_auth(&mut self, changes: Vec<AuthChange>) {
        let former = self.users.clone();
        changes.into_iter().for_each(|it| self.users.change(it));
        let mut sent = Queues::new(0);
        self.hub.set_auth(self.users.auth.clone(), &mut sent);
        let asked = self.asked.iter_mut().flat_map(|(stream, asked)| {
            (asked.iter_mut()).map(move |(request, permit)| (*stream, &*request, permit))
        });
        let created = self.watchers.iter_mut();
        let created = created.map(|((stream, _), it)| (*stream, &it.request, &mut it.permit));
        for (StreamId(stream), request, permit) in asked.chain(created) {
            let sent = sent.queues.get(&StreamId(stream));
            let needs_login = sent.is_some_and(|it| it.contains(&Delivery::LoginRequired));
            let stream = stream as usize;
            assert!(!needs_login || self.users.may_end_login(&former, stream));
            let is_lost = needs_login
                || self.users.ends_login(&former, stream)
                || !self.users.permits(stream, request);
            if is_lost && *permit == Permit::Held {
                *permit = Permit::Lost(self.past.mvcc.revision());
            }
        }
        for (stream, sent) in sent.queues {
            self.queues.queues.entry(stream).or_default().extend(sent);
        }
    }

    fn take(&mut self, stream: StreamId, count: usize) {
        self.hub.check_invariants();
        for _ in 0..count {
            let Some(delivery) = self.queues.queues.entry(stream).or_default().pop_front() else {
                break;
            };
            self.hear(stream, delivery);
        }
        if self.queues.rejected.remove(&stream) {
            self.hub.drained(stream, &mut self.queues);
        }
    }

    fn hear(&mut self, stream: StreamId, delivery: Delivery) {
        match delivery {
            Delivery::Created { watch_id, revision } => {
                let (request, permit) = self.asked.get_mut(&stream).unwrap().pop_front().unwrap();
                assert_ne!(permit, Permit::NeverHeld);
                let start = request.start_revision;
                let from = if start == 0 { revision + 1 } else { start };
                let (heard, last_in_part) = (Vec::new(), Vec::new());
                let fresh = Expected {
                    request,
                    from,
                    heard,
                    last_in_part,
                    compacted: false,
                    permit,
                };
                self.watchers.insert((stream, watch_id), fresh);
            }
            Delivery::Refused { rejection, .. } => {
                let (_, permit) = self.asked.get_mut(&stream).unwrap().pop_front().unwrap();
                let is_forbidden = matches!(rejection, WatchRejected::Forbidden(_));
                assert!(!is_forbidden || permit == Permit::NeverHeld);
            }
            Delivery::Denied { watch_id } => {
                let gone = self.watchers.remove(&(stream, watch_id)).expect("known");
                assert_ne!(gone.permit, Permit::Held);
            }
            Delivery::AllDenied | Delivery::LoginRequired => {
                self.watchers.retain(|(of, _), watcher| {
                    assert!(*of != stream || watcher.permit != Permit::Held);
                    *of != stream
                });
            }
            Delivery::Canceled { watch_id, .. } => {
                let was_compacted = self.compacted.remove(&(stream, watch_id));
                match self.watchers.remove(&(stream, watch_id)) {
                    Some(gone) => Self::check(&self.past, &gone, None),
                    None => assert!(was_compacted),
                }
            }
            Delivery::Compacted {
                watch_id,
                compact_revision,
            } => {
                let gone = self.watchers.get_mut(&(stream, watch_id)).expect("known");
                assert!(!gone.compacted && compact_revision <= self.past.mvcc.compact_revision());
                gone.compacted = true;
                Self::check(&self.past, gone, None);
                let whole = Self::slice(&self.past, &gone.request, gone.from, compact_revision - 1);
                assert!(gone.from < compact_revision && gone.heard.len() <= whole.len());
                self.watchers.remove(&(stream, watch_id));
                self.compacted.insert((stream, watch_id));
            }
            Delivery::Damaged { .. } => panic!("nothing is damaged"),
            Delivery::Progress { revision } => {
                let all = self.watchers.iter();
                for (_, watcher) in all.filter(|((of, _), _)| *of == stream) {
                    Self::check(&self.past, watcher, Some(revision));
                }
            }
            Delivery::Events(events) => {
                for (part, fields) in events.parts() {
                    let encoded: Vec<u8> = fields.flat_map(|field| field.to_vec()).collect();
                    let response = WatchResponse::decode(&encoded[..]).unwrap();
                    let watcher = self
                        .watchers
                        .get_mut(&(stream, part.watch_id))
                        .expect("known");
                    if part.events == 0 {
                        Self::check(&self.past, watcher, Some(part.revision));
                        continue;
                    }
                    watcher
                        .heard
                        .extend(response.events.iter().map(etcd_base::pb::Event::fields));
                    let last = watcher.heard.last().unwrap().kv.as_ref().unwrap().fields();
                    assert!(last.mod_revision <= part.revision && part.revision <= events.revision);
                    if let Permit::Lost(revision) = watcher.permit {
                        assert!(
                            last.mod_revision <= revision,
                            "an event after the revocation"
                        );
                    }
                    // Clients resume after the header's revision.
                    Self::check(&self.past, watcher, Some(part.revision));
                    let first = response.events[0].fields().kv.unwrap().fields();
                    assert!(
                        encoded.len() <= StoreLimits::SMALL.watch_response_bytes_max
                            || first.mod_revision == last.mod_revision,
                        "a response is larger than it has to be"
                    );
                    watcher.last_in_part.push(last.mod_revision);
                    assert!(
                        watcher.last_in_part.is_sorted_by(|a, b| a < b),
                        "revision split"
                    );
                }
            }
        }
    }

    /// Checks that the received events are the beginning of the expected ones, and complete up to
    /// `to`.
    fn check(past: &Past, watcher: &Expected, to: Option<i64>) {
        let upper = to.unwrap_or(i64::MAX);
        let mut slice = Self::slice(past, &watcher.request, watcher.from, upper);
        if to.is_none() {
            slice.truncate(watcher.heard.len());
        }
        let mut heard = watcher.heard.clone();
        for (heard, event) in heard.iter_mut().zip(&slice) {
            let main = event.kv.as_ref().unwrap().fields().mod_revision;
            if heard.prev_kv.is_none() && main - 1 < past.mvcc.compact_revision() {
                heard.prev_kv = event.prev_kv.clone();
            }
        }
        assert_eq!(heard, slice);
    }

    fn finish(mut self) {
        self.hub.skip_to(self.past.mvcc.revision());
        for _ in 0..10_000 {
            for stream in self.streams.clone() {
                self.take(stream, usize::MAX >> 1);
            }
            if !self.hub.is_behind() {
                break;
            }
            self.hub
                .catch_up(&self.past.view(), &mut self.queues)
                .unwrap();
        }
        assert!(!self.hub.is_behind());
        assert_eq!(self.hub.counts().unsynced, 0);
        assert_eq!(self.hub.counts().watchers, self.watchers.len());
        for watcher in self.watchers.values() {
            assert_eq!(watcher.permit, Permit::Held);
            Self::check(&self.past, watcher, Some(self.past.mvcc.revision()));
        }
        for stream in self.streams {
            self.hub.close(stream);
        }
        assert_eq!(self.hub.counts(), Counts::default());
    }
}

#[derive(Debug, Clone)]
enum Step {
    Write(BTreeMap<usize, bool>),
    /// Changes not published to the hub.
    Lost(usize),
    Create(usize, WatchCreateRequest),
    Cancel(usize, i64),
    Progress(usize),
    Interval(usize),
    Take(usize, usize),
    Evict(usize),
    CatchUp,
    /// The halves of a step whose read runs on another thread.
    BeginCatchUp,
    FinishCatchUp(usize),
    Compact(i64),
    Auth(Vec<AuthChange>),
}

const KEYS: [&str; 5] = ["a", "aa", "ab", "b", "c"];

fn step() -> impl Strategy<Value = Step> {
    let stream = || 0usize..3;
    let bound = || prop::sample::select(vec!["a", "aa", "b", "bb", "c", "d"]);
    let end = prop_oneof![
        Just("".to_owned()),
        Just("\0".to_owned()),
        bound().prop_map_into()
    ];
    let start = prop_oneof![2 => Just(0i64), 3 => 1i64..20, 1 => 20i64..60];
    let flags = (
        any::<bool>(),
        any::<bool>(),
        prop::collection::vec(0i32..3, 0..2),
    );
    let create = (bound(), end, start, flags, 0i64..4).prop_map(
        |(key, end, start_revision, (prev_kv, progress_notify, filters), watch_id)| {
            WatchCreateRequest {
                key: key.into(),
                range_end: end.into(),
                start_revision,
                progress_notify,
                filters,
                prev_kv,
                watch_id,
                fragment: false,
            }
        },
    );
    prop_oneof![
        6 => prop::collection::btree_map(0..KEYS.len(), any::<bool>(), 1..4).prop_map(Step::Write),
        1 => (0..KEYS.len()).prop_map(Step::Lost),
        3 => (stream(), create).prop_map(|(stream, request)| Step::Create(stream, request)),
        1 => (stream(), 0i64..5).prop_map(|(stream, id)| Step::Cancel(stream, id)),
        1 => stream().prop_map(Step::Progress),
        1 => stream().prop_map(Step::Interval),
        4 => (stream(), 0usize..6).prop_map(|(stream, count)| Step::Take(stream, count)),
        2 => stream().prop_map(Step::Evict),
        3 => Just(Step::CatchUp),
        2 => Just(Step::BeginCatchUp),
        2 => (0usize..3).prop_map(Step::FinishCatchUp),
        1 => (0i64..3).prop_map(Step::Compact),
        1 => prop::collection::vec(auth_change(), 1..4).prop_map(Step::Auth),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]
    #[test]
    fn every_watcher_receives_its_exact_slice_of_history(
        limit in 1usize..5,
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let (mut world, mut reads) = (World::new(limit), Vec::new());
        for step in steps.into_iter().chain(vec![Step::FinishCatchUp(0); 3]) {
            let World { past, hub, queues, streams, asked, users, .. } = &mut world;
            match step {
                Step::Write(writes) => {
                    let value = format!("v{}", past.mvcc.revision());
                    let writes: Vec<_> = writes
                        .iter()
                        .map(|(key, put)| (KEYS[*key], put.then_some(value.as_str())))
                        .collect();
                    if let Some(changes) = past.write(&writes) {
                        hub.notify(&changes, &past.view(), queues).unwrap();
                    }
                }
                Step::Lost(key) => {
                    past.write(&[(KEYS[key], Some("lost"))]);
                }
                Step::Create(stream, request) => {
                    let is_permitted = users.permits(stream, &request);
                    let permit = if is_permitted { Permit::Held } else { Permit::NeverHeld };
                    hub.create(streams[stream], users.reader(stream), &request, queues);
                    asked.entry(streams[stream]).or_default().push_back((request, permit));
                }
                Step::Cancel(stream, id) => hub.cancel(streams[stream], id, queues),
                Step::Progress(stream) => hub.progress(streams[stream], queues),
                Step::Interval(stream) => hub.progress_interval(streams[stream], queues),
                Step::Take(stream, count) => {
                    let stream = streams[stream];
                    world.take(stream, count);
                }
                Step::BeginCatchUp => {
                    let read = hub.begin_catch_up(&past.view(), queues);
                    reads.extend(read.map(|read| (read, past.view())));
                }
                Step::FinishCatchUp(_) if reads.is_empty() => {}
                Step::FinishCatchUp(at) => {
                    let (read, view) = reads.remove(at % reads.len());
                    hub.finish_catch_up(read.run(&view), &past.view(), queues).unwrap();
                }
                Step::Evict(stream) => {
                    let queue = queues.queues.entry(streams[stream]).or_default();
                    hub.evict(streams[stream], queue.make_contiguous());
                    queue.retain(|it| !it.is_evictable());
                    queues.rejected.insert(streams[stream]);
                }
                Step::CatchUp => hub.catch_up(&past.view(), queues).unwrap(),
                Step::Compact(back) => {
                    past.compact(past.mvcc.revision() - back);
                }
                Step::Auth(changes) => world.change_auth(changes),
            }
        }
        world.finish();
    }
}

#[test]
fn a_txn_that_writes_a_key_twice_has_the_pair_before_it_in_both_events() {
    let mut past = Past::new();
    let (mut hub, mut queues) = (Hub::with_limits(1, StoreLimits::SMALL), Queues::new(9));
    past.write(&[("k", Some("1"))]);
    hub.skip_to(2);
    let stream = hub.open();
    let request = WatchCreateRequest {
        key: "k".into(),
        prev_kv: true,
        ..Default::default()
    };
    hub.create(stream, Reader::Anonymous, &request, &mut queues);
    past.write(&[("k", Some("2")), ("k", None)]);
    hub.notify(past.revisions.last().unwrap(), &past.view(), &mut queues)
        .unwrap();
    let Some(Delivery::Events(events)) = queues.queues.get_mut(&stream).unwrap().pop_back() else {
        panic!("no events")
    };
    let heard = WatchResponse::decode(&events.fields.concat()[..])
        .unwrap()
        .events;
    let prev = |at: usize| heard[at].fields().prev_kv.unwrap().into_fields();
    assert_eq!(heard[1].fields().r#type(), EventType::Delete);
    assert_eq!((prev(0).value, prev(1).value), ("1".into(), "1".into()));
}

#[test]
fn a_stream_gets_one_delivery_a_revision_and_events_are_encoded_once() {
    let mut past = Past::new();
    let (mut hub, mut queues) = (Hub::with_limits(1, StoreLimits::SMALL), Queues::new(9));
    let streams: Vec<_> = (0..5).map(|_| hub.open()).collect();
    for watcher in 0..100 {
        let prev_kv = watcher % 2 == 0;
        let request = WatchCreateRequest {
            key: "k".into(),
            prev_kv,
            ..Default::default()
        };
        hub.create(
            streams[watcher % 5],
            Reader::Anonymous,
            &request,
            &mut queues,
        );
    }
    queues.queues.clear();
    for value in ["1", "2"] {
        past.write(&[("k", Some(value))]);
        hub.notify(past.revisions.last().unwrap(), &past.view(), &mut queues)
            .unwrap();
    }
    let mut addresses = BTreeSet::new();
    for queue in queues.queues.values() {
        assert_eq!(queue.len(), 2);
        for delivery in queue {
            let Delivery::Events(events) = delivery else {
                panic!("{delivery:?}")
            };
            assert_eq!(events.parts.len(), 20);
            addresses.extend(events.fields.iter().map(|field| field.as_ptr()));
        }
    }
    assert_eq!(
        addresses.len(),
        4,
        "two revisions, with and without the pair before"
    );
}

#[test]
fn catch_up_serves_the_watchers_of_a_stream_round_robin() {
    let mut past = Past::new();
    for _ in 0..100 {
        past.write(&[("old", Some("v"))]);
    }
    past.write(&[("new", Some("v"))]);
    let (mut hub, mut queues) = (
        Hub::with_limits(past.mvcc.revision(), StoreLimits::SMALL),
        Queues::new(1000),
    );
    let stream = hub.open();
    for (key, start_revision) in [("old", 2), ("new", past.mvcc.revision())] {
        let request = WatchCreateRequest {
            key: key.into(),
            start_revision,
            ..Default::default()
        };
        hub.create(stream, Reader::Anonymous, &request, &mut queues);
    }
    for _ in 0..2 {
        hub.catch_up(&past.view(), &mut queues).unwrap();
    }
    assert_eq!(
        hub.counts().unsynced,
        1,
        "the one nearly there did not wait for the other"
    );
}

/// Storage in which the values of one revision are corrupt.
struct CorruptSource(Vec<Arc<[Change]>>, i64);

impl RevisionSource for CorruptSource {
    fn record(&self, revision: Revision) -> Result<Option<Bytes>, StoreError> {
        let all = self.0.iter().flat_map(|changes| changes.iter());
        let mut found = all.filter(|change| change.row.revision == revision);
        match found.next() {
            Some(change) if revision.main == self.1 => Err(StoreError::DamagedRecord {
                revision,
                key: change.row.key.clone(),
            }),
            found => Ok(found.map(|change| change.record.clone())),
        }
    }

    fn rows(&self, from: i64, to: i64, _: usize) -> Result<Vec<RevisionRow>, StoreError> {
        let all = self.0.iter().flat_map(|changes| changes.iter());
        let rows = all.map(|change| change.row.clone());
        let wanted = rows.filter(|row| (from..to).contains(&row.revision.main));
        Ok(wanted.collect())
    }
}

#[test]
fn a_watcher_receives_all_events_before_a_corrupt_value_and_then_the_error() {
    const DAMAGED: i64 = 5;
    let mut past = Past::new();
    for main in 2..=9 {
        past.write(&[("a", Some("x")), (["b", "c"][main % 2], Some("y"))]);
    }
    let disk = Arc::new(CorruptSource(past.revisions.clone(), DAMAGED));
    let values = Values::new(Some(disk), 9, 0);
    let mut loader = Loader::with_limits(StoreLimits::SMALL);
    past.all()
        .for_each(|change| loader.push((&change.row).into()));
    past.mvcc = loader.finish(CompactMarks::default(), values).unwrap();

    let mut hub = Hub::with_limits(past.mvcc.revision(), StoreLimits::SMALL);
    let mut queues = Queues::new(100);
    let stream = hub.open();
    let watchers = [
        ("a", "", 2),
        ("b", "", 2),
        ("c", "", 2),
        ("a", "z", 6),
        ("a", "", 0),
    ];
    for (key, end, start_revision) in watchers {
        let request = WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        hub.create(stream, Reader::Anonymous, &request, &mut queues);
    }
    while hub.is_behind() {
        hub.catch_up(&past.view(), &mut queues).unwrap();
    }
    // Overwriting the value repairs it.
    let written = past.write(&[("a", Some("z"))]).unwrap();
    hub.notify(&written, &past.view(), &mut queues).unwrap();

    let mut heard = vec![Vec::new(); watchers.len()];
    let mut ended = Vec::new();
    for delivery in queues.queues.remove(&stream).unwrap() {
        match delivery {
            Delivery::Events(events) => {
                for (part, fields) in events.parts() {
                    let fields: Vec<u8> = fields.flat_map(|field| field.to_vec()).collect();
                    let response = WatchResponse::decode(&fields[..]).unwrap();
                    let mains = response.events.into_iter().map(|event| {
                        let pair = event.into_fields().kv.unwrap();
                        pair.into_fields().mod_revision
                    });
                    heard[part.watch_id as usize].extend(mains);
                }
            }
            Delivery::Damaged {
                watch_id,
                revision,
                key,
            } => {
                ended.push((watch_id, revision.main, key));
            }
            Delivery::Created { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(heard[0], [2, 3, 4]);
    // Revision 5 changed both "a" and "c".
    assert_eq!(heard[1], [2, 4, 6, 8]);
    assert_eq!(heard[2], [3]);
    assert_eq!(heard[3], [6, 6, 7, 7, 8, 8, 9, 9, 10]);
    assert_eq!(heard[4], [10]);
    ended.sort();
    let ends = [
        (0, DAMAGED, Bytes::from("a")),
        (2, DAMAGED, Bytes::from("c")),
    ];
    assert_eq!(ended, ends);
}

#[test]
fn progress_notifications_reach_all_watchers_after_a_full_stream_drains() {
    let (mut hub, mut queues) = (Hub::with_limits(7, StoreLimits::SMALL), Queues::new(1));
    let stream = hub.open();
    let request = WatchCreateRequest {
        key: "k".into(),
        progress_notify: true,
        ..Default::default()
    };
    for _ in 0..300 {
        hub.create(stream, Reader::Anonymous, &request, &mut queues);
    }
    hub.progress_interval(stream, &mut queues);
    hub.progress(stream, &mut queues);
    assert_eq!(queues.queues[&stream].len(), 300, "there was no room");
    let mut told = BTreeSet::new();
    let mut all_told = None;
    while let Some(delivery) = queues.queues.get_mut(&stream).unwrap().pop_front() {
        match delivery {
            Delivery::Events(events) => told.extend(events.parts().map(|(part, fields)| {
                assert_eq!(fields.len(), 0);
                part.watch_id
            })),
            Delivery::Progress { revision } => all_told = Some(revision),
            _ => {}
        }
        hub.drained(stream, &mut queues);
    }
    assert_eq!((told.len(), all_told), (300, Some(7)));
}

#[test]
fn a_watcher_far_behind_is_served_though_others_fall_behind_again_and_again() {
    let mut past = Past::new();
    for _ in 0..20 {
        past.write(&[("old", Some("v"))]);
    }
    let (mut hub, mut queues) = (
        Hub::with_limits(past.mvcc.revision(), StoreLimits::SMALL),
        Queues::new(usize::MAX),
    );
    let stream = hub.open();
    for (key, start_revision) in [("new 1", 0), ("new 2", 0), ("old", 2)] {
        let request = WatchCreateRequest {
            key: key.into(),
            start_revision,
            ..Default::default()
        };
        hub.create(stream, Reader::Anonymous, &request, &mut queues);
    }
    for _ in 0..50 {
        queues.limit = 0;
        past.write(&[("new 1", Some("v")), ("new 2", Some("v"))]);
        hub.notify(past.revisions.last().unwrap(), &past.view(), &mut queues)
            .unwrap();
        queues.limit = usize::MAX;
        hub.drained(stream, &mut queues);
        hub.catch_up(&past.view(), &mut queues).unwrap();
    }
    let heard = queues.queues[&stream]
        .iter()
        .filter_map(|delivery| match delivery {
            Delivery::Events(events) => Some(events),
            _ => None,
        });
    let heard = heard.flat_map(|events| events.parts().filter(|(part, _)| part.watch_id == 2));
    assert_eq!(heard.map(|(part, _)| part.events).sum::<u32>(), 20);
}
