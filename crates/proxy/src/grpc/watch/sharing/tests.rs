//! Random clients against a model of a member, which delays responses, compacts, and loses its
//! connection.

use std::collections::BTreeMap;
use std::future::poll_fn;

use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::super::batch::tests::{puts, written};
use super::super::outbox::{Inbox, queue};
use super::*;

/// A member with one key, which is written at every revision from 2 on.
struct Member {
    requests: mpsc::UnboundedReceiver<WatchRequest>,
    responses: VecDeque<WatchResponse>,
    /// The next revision of each watch.
    watches: BTreeMap<i64, i64>,
}

struct Client {
    id: u64,
    inbox: Inbox,
    /// The start revision of the pending create request.
    creating: Option<i64>,
    /// The next revision of each watcher.
    watchers: BTreeMap<i64, i64>,
}

struct World {
    sharing: Sharing,
    member: Member,
    clients: Vec<Client>,
    revision: i64,
    compacted: i64,
    pauses: usize,
}

fn connect(sharing: &mut Sharing) -> Member {
    let (sender, requests) = mpsc::unbounded_channel();
    sharing.connect(sender);
    Member {
        requests,
        responses: VecDeque::new(),
        watches: BTreeMap::new(),
    }
}

fn open(sharing: &mut Sharing) -> Client {
    let (outbox, inbox) = queue(2_000);
    Client {
        id: sharing.open(outbox),
        inbox,
        creating: None,
        watchers: BTreeMap::new(),
    }
}

fn header(revision: i64) -> ResponseHeader {
    ResponseHeader {
        revision,
        ..Default::default()
    }
}

impl World {
    fn new(clients: usize) -> Self {
        let mut sharing = Sharing {
            retained_bytes_max: 1_200,
            recent_bytes_max: 800,
            ..Sharing::new(0, ClientConfig::RESPONSE_BYTES_MAX)
        };
        Self {
            member: connect(&mut sharing),
            clients: (0..clients).map(|_| open(&mut sharing)).collect(),
            sharing,
            revision: 1,
            compacted: 0,
            pauses: 0,
        }
    }

    fn create(&mut self, client: usize, start_revision: i64) {
        let client = &mut self.clients[client];
        client.creating = Some(start_revision);
        let create = WatchCreateRequest {
            start_revision,
            ..Default::default()
        };
        self.sharing.create(client.id, &create);
    }

    fn response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse {
            header: Some(header(self.revision)),
            watch_id,
            ..Default::default()
        }
    }

    fn member_handles_request(&mut self) -> bool {
        let Ok(request) = self.member.requests.try_recv() else {
            return false;
        };
        let response = match request.request_union.unwrap() {
            RequestUnion::CreateRequest(create) => {
                let next = Some(create.start_revision).filter(|it| *it > 0);
                if create.filters.is_empty() {
                    (self.member.watches)
                        .insert(create.watch_id, next.unwrap_or(self.revision + 1));
                }
                Some(WatchResponse {
                    created: true,
                    ..self.response(create.watch_id)
                })
            }
            RequestUnion::CancelRequest(cancel) => self
                .member
                .watches
                .remove(&cancel.watch_id)
                .map(|_| WatchResponse {
                    canceled: true,
                    ..self.response(cancel.watch_id)
                }),
            RequestUnion::ProgressRequest(_) => {
                let is_synced = self
                    .member
                    .watches
                    .values()
                    .all(|next| *next > self.revision);
                is_synced.then(|| self.response(NO_WATCH_ID))
            }
        };
        self.member.responses.extend(response);
        true
    }

    /// Sends up to three events of a watch.
    fn member_sends(&mut self, watch_id: i64) -> bool {
        let next = self.member.watches[&watch_id];
        let revisions: Vec<_> = (next.max(2)..=self.revision).take(3).collect();
        let response = if next < self.compacted {
            self.member.watches.remove(&watch_id);
            WatchResponse {
                canceled: true,
                compact_revision: self.compacted,
                ..self.response(watch_id)
            }
        } else if let Some(last) = revisions.last() {
            self.member.watches.insert(watch_id, last + 1);
            WatchResponse {
                watch_id,
                ..puts(&revisions, 1)
            }
        } else {
            self.member.watches.insert(watch_id, next.max(2));
            return false;
        };
        self.member.responses.push_back(response);
        true
    }

    fn proxy_receives(&mut self) -> bool {
        let response = self.member.responses.pop_front();
        response
            .map(|it| self.sharing.receive(it).unwrap())
            .is_some()
    }

    /// Takes a delivery and checks it.
    fn client_reads(&mut self, client: usize) -> bool {
        let client = &mut self.clients[client];
        let Some(delivery) = poll_fn(|cx| client.inbox.poll_next(cx)).now_or_never() else {
            return false;
        };
        match delivery {
            Delivery::Events(batch, filter) => {
                let next = client.watchers.get_mut(&filter.watch_id).unwrap();
                for event in written(&batch, filter).into_iter().flat_map(|it| it.events) {
                    assert_eq!(event.fields().kv.unwrap().fields().mod_revision, *next);
                    *next += 1;
                }
            }
            Delivery::Response(response) => {
                let revision = response.header.unwrap().revision;
                if response.created {
                    let start = client.creating.take().filter(|it| *it > 0);
                    let next = start.unwrap_or(revision + 1).max(2);
                    assert_eq!(client.watchers.insert(response.watch_id, next), None);
                } else if response.canceled {
                    let next = client.watchers.remove(&response.watch_id).unwrap();
                    assert!(response.compact_revision == 0 || next <= response.compact_revision);
                } else {
                    assert!(client.watchers.values().all(|next| *next > revision));
                }
            }
            Delivery::Resume => {
                self.pauses += 1;
                self.sharing.resume(client.id);
            }
            Delivery::End(status) => panic!("{status}"),
        }
        true
    }

    /// Handles all requests and their responses, without sending events.
    fn exchange(&mut self) {
        while self.member_handles_request() || self.proxy_receives() {}
    }

    fn settle(&mut self) {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            is_busy |= self.member_handles_request() | self.proxy_receives();
            for watch in self.member.watches.clone().into_keys() {
                is_busy |= self.member_sends(watch);
            }
            for client in 0..self.clients.len() {
                is_busy |= self.client_reads(client);
            }
        }
    }

    fn step(&mut self, random: &mut StdRng) {
        let at = random.random_range(0..self.clients.len());
        let (id, may_ask) = (self.clients[at].id, self.clients[at].creating.is_none());
        match random.random_range(0..200) {
            0 => {
                self.sharing.disconnect();
                self.member = connect(&mut self.sharing);
            }
            1 => self.compacted = random.random_range(self.compacted..=self.revision),
            2 => {
                self.sharing.close(id);
                self.clients[at] = open(&mut self.sharing);
            }
            3..10 if may_ask => self.create(
                at,
                random
                    .random_range(-self.revision..self.revision + 4)
                    .max(0),
            ),
            10..13 if may_ask => self.sharing.cancel((id, random.random_range(0..6))),
            13..16 if may_ask => self.sharing.request_progress(id),
            16 => self.sharing.request_own_progress(),
            17..20 => self.sharing.tick(),
            20..35 => self.revision += 1,
            35..55 => _ = self.member_handles_request(),
            55..85 => {
                if let Some(watch) = self.member.watches.keys().copied().choose(random) {
                    self.member_sends(watch);
                }
            }
            85..130 => _ = self.proxy_receives(),
            _ => _ = self.client_reads(at),
        }
    }
}

#[test]
fn every_watcher_gets_its_events_once_and_nothing_remains_upstream() {
    let mut pauses = 0;
    for seed in 0..300 {
        println!("seed {seed}");
        let (mut world, mut random) = (World::new(4), StdRng::seed_from_u64(seed));
        for _ in 0..1000 {
            world.step(&mut random);
        }
        world.settle();
        world.revision += 5;
        world.settle();
        for client in &world.clients {
            assert_eq!(client.creating, None);
            assert!(
                client
                    .watchers
                    .values()
                    .all(|next| *next == world.revision + 1)
            );
        }
        assert!(world.member.watches.len() <= 1, "catch-up feeds remain");
        for client in std::mem::take(&mut world.clients) {
            world.sharing.close(client.id);
        }
        world.settle();
        assert!(world.member.watches.is_empty() && world.sharing.feeds.is_empty());
        assert!(world.sharing.is_idle());
        pauses += world.pauses;
    }
    assert!(pauses > 100, "{pauses} pauses");
}

#[test]
fn a_stream_ends_after_a_rollback_but_not_for_a_member_that_lags() {
    for (latest, ends) in [(9, false), (8, true)] {
        let mut world = World::new(1);
        world.revision = 9;
        world.create(0, 0);
        world.settle();
        world.sharing.disconnect();
        world.member = connect(&mut world.sharing);
        world.revision = 5;
        world.settle();
        world.sharing.detect_rollback(header(latest));
        assert_eq!(world.sharing.is_idle(), ends);
    }
}

#[test]
fn recent_events_do_not_grow_with_the_number_of_watched_keys() {
    let mut world = World::new(1);
    for key in 0..100 {
        let create = WatchCreateRequest {
            key: vec![key].into(),
            ..Default::default()
        };
        world.sharing.create(world.clients[0].id, &create);
        world.settle();
    }
    for _ in 0..10 {
        world.revision += 1;
        world.settle();
    }
    let watchers = &world.clients[0].watchers;
    assert!(watchers.len() == 100 && watchers.values().all(|next| *next == 12));
    let kept = world.sharing.feeds.values().flat_map(|feed| feed.since(0));
    let bytes: usize = kept.map(|batch| batch.bytes).sum();
    assert!((1..=2_000).contains(&bytes), "{bytes}");
}

#[test]
fn recent_events_are_not_served_after_their_compaction() {
    let mut world = World::new(2);
    world.create(0, 0);
    world.settle();
    world.revision = 3;
    world.settle();
    world.compacted = 3;
    world.create(1, 2);
    world.settle();
    assert!(world.clients[1].watchers.is_empty());
}

#[test]
fn a_quiet_watcher_resumes_after_a_compaction_unless_it_may_have_missed_events() {
    for (compacted, resumes) in [(9, true), (11, false)] {
        let mut world = World::new(1);
        world.create(0, 0);
        world.settle();
        // Only other keys are written.
        world.revision = 9;
        for next in world.member.watches.values_mut() {
            *next = 10;
        }
        world.clients[0].watchers.insert(0, 10);
        world.sharing.request_own_progress();
        world.settle();
        world.sharing.disconnect();
        (world.revision, world.compacted) = (12, compacted);
        world.member = connect(&mut world.sharing);
        world.settle();
        assert_eq!(world.clients[0].watchers.get(&0), resumes.then_some(&13));
    }
}

#[test]
fn progress_that_a_create_response_has_overtaken_is_not_passed_on() {
    for revision in [3, 4] {
        let mut world = World::new(2);
        world.revision = 3;
        world.create(0, 0);
        world.settle();
        world.sharing.request_own_progress();
        world.member_handles_request();
        let overtaken = world.member.responses.pop_front().unwrap();
        world.revision = revision;
        world.create(1, 2);
        world.exchange();
        world.sharing.request_progress(world.clients[1].id);
        world.sharing.tick();
        world.sharing.tick();
        world.sharing.receive(overtaken).unwrap();
        world.settle();
        assert_eq!(world.clients[1].watchers[&0], revision + 1);
    }
}

#[test]
fn an_idle_cluster_reports_progress_after_an_ignored_request() {
    let mut world = World::new(1);
    world.revision = 3;
    world.create(0, 0);
    world.settle();
    world.sharing.request_own_progress();
    world.member.requests.try_recv().unwrap();
    world.create(0, 2);
    world.exchange();
    // Only other keys were written.
    for next in world.member.watches.values_mut() {
        *next = 4;
    }
    world.settle();
    world.sharing.request_progress(world.clients[0].id);
    world.sharing.tick();
    world.sharing.tick();
    world.exchange();
    let delivery = poll_fn(|cx| world.clients[0].inbox.poll_next(cx)).now_or_never();
    assert!(matches!(delivery, Some(Delivery::Response(it)) if it.watch_id == NO_WATCH_ID));
}

#[test]
fn a_client_that_asks_again_gets_past_the_response_to_an_earlier_request() {
    let mut world = World::new(1);
    world.create(0, 0);
    world.settle();
    world.sharing.request_own_progress();
    world.member_handles_request();
    world.revision = 2;
    world.sharing.request_progress(world.clients[0].id);
    world.sharing.tick();
    world.sharing.tick();
    // The client checks that no progress response precedes the event.
    world.settle();
    world.sharing.request_progress(world.clients[0].id);
    world.exchange();
    let delivery = poll_fn(|cx| world.clients[0].inbox.poll_next(cx)).now_or_never();
    assert!(matches!(delivery, Some(Delivery::Response(it)) if it.header == Some(header(2))));
}

/// Old releases of etcd respond to every progress request.
#[test]
fn progress_of_a_watch_that_is_behind_does_not_hide_its_compaction() {
    let mut world = World::new(1);
    (world.revision, world.compacted) = (3, 3);
    world.create(0, 2);
    world.exchange();
    world.revision = 4;
    world.sharing.request_own_progress();
    let premature = world.response(NO_WATCH_ID);
    world.sharing.receive(premature).unwrap();
    world.settle();
    assert!(world.clients[0].watchers.is_empty());
}

#[test]
fn an_endpoint_that_assigns_its_own_watch_ids_is_not_trusted() {
    let mut world = World::new(1);
    world.create(0, 0);
    let created = WatchResponse {
        created: true,
        ..world.response(0)
    };
    assert!(world.sharing.receive(created).is_err());
}

#[test]
fn fragments_are_requested_only_with_a_receive_limit() {
    for (limit, expected) in [(ClientConfig::RESPONSE_BYTES_MAX, false), (4 << 20, true)] {
        let mut sharing = Sharing::new(0, limit);
        let (mut member, client) = (connect(&mut sharing), open(&mut sharing));
        sharing.create(client.id, &WatchCreateRequest::default());
        let request = member.requests.try_recv().unwrap().request_union.unwrap();
        assert!(matches!(request, RequestUnion::CreateRequest(it) if it.fragment == expected));
    }
}
