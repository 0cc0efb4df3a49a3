//! The world: one queue of events in virtual time, the members, the network and the clients.

mod clients;
mod corruption;
mod fault;
mod implementations;
mod leases;
mod liveness;
mod observe;
mod pair;
mod scenarios;
mod schedule;
mod space;
mod strangers;
mod transport;
mod unreadable;
mod users;
mod wal;
mod watchers;
mod witness;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use etcd_base::mutation::Mutation;
use etcd_base::types::MemberId;
use etcd_core::raft::eraftpb::Message;
use etcd_core::raft::{Role, WitnessRequest};
use etcd_member::node::simulation::{Notice, Thread};
use etcd_peer::Receiver as _;
use etcd_witness::StoreResponse;

use crate::checks::Checks;
use crate::client::{Client, LeaseHolder, Operation, Watcher};
use crate::member::{Member, NOW};
use crate::net::Net;
use crate::random::{MILLISECOND, Micros, Random, SECOND};
use crate::request::{MemberChange, hash, members};
use crate::swarm::{FaultKind, Implementation, Swarm};
use crate::trace::Trace;

/// Duration of the fault phase.
const FAULT_TIME: Micros = 25 * SECOND;
/// How long a healed cluster may take to agree and serve.
const HEALING_TIME: Micros = 40 * SECOND;

/// What happens at a moment. Events of a member carry its incarnation.
enum Event {
    Tick(u64, u64),
    Deliver(Box<Message>, Option<SnapshotBody>),
    /// With the time for which it was scheduled.
    Step(u64, u64, Thread, Micros),
    MakeSnapshot(u64, u64, u64),
    /// A member is partitioned from all others for this long.
    Isolate(u64, Micros),
    ReportSnapshot {
        sender: u64,
        incarnation: u64,
        to: u64,
        is_delivered: bool,
    },
    Start(u64),
    Crash(u64, u64),
    Stop(u64, u64),
    /// A failure hint about a peer, sent to one incarnation of a member.
    FailureHint(u64, u64, u64),
    /// A member stops after its removal by the entry at this index.
    Leave(u64, u64),
    ClientCalls(u64),
    /// A client's operation reaches a member.
    Request {
        member: u64,
        client: u64,
        operation: Operation,
    },
    ClientGivesUp(u64, u64),
    LeaseHolderCalls(u64),
    WatcherLooks(u64),
    Scrub(u64, u64),
    FreeSpace(u64),
    /// Takes the next step of all replacements.
    Replace,
    Compact,
    FaultKind,
    TailRepair,
    /// With the member and incarnation that still wait for the response.
    StoreRequest(Option<(u64, u64)>, WitnessRequest),
    StoreResponse(u64, u64, u64, StoreResponse),
    CompletePair,
}

/// What travels with a snapshot message.
#[derive(Clone)]
struct SnapshotBody {
    bytes: Bytes,
    /// The sender's incarnation: only that one learns whether it arrived.
    incarnation: u64,
}

/// A scheduled event, ordered by time and then by creation.
struct Due(Micros, u64, Event);

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}
impl Eq for Due {}
impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0, self.1).cmp(&(other.0, other.1))
    }
}

/// What a clean run did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) events: u64,
    pub(crate) operations: u64,
    pub(crate) repeated_writes: u64,
    pub(crate) elections: u64,
    pub(crate) crashes: u64,
    pub(crate) fetches: u64,
    pub(crate) snapshots: u64,
    pub(crate) member_changes: u64,
    pub(crate) watched_events: u64,
    /// Watchers that were cancelled by a compaction.
    pub(crate) compacted_watchers: u64,
    pub(crate) expired_leases: u64,
    pub(crate) repaired_values: u64,
    pub(crate) retired_segments: u64,
    pub(crate) rebuilds: u64,
    pub(crate) replacements: u64,
    pub(crate) engagements: u64,
    /// How often each rare path was reached.
    pub(crate) paths: BTreeMap<&'static str, u64>,
    /// The hash of the trace, equal for equal runs.
    pub(crate) trace: u64,
}

impl Summary {
    pub(crate) fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.operations += other.operations;
        self.repeated_writes += other.repeated_writes;
        self.elections += other.elections;
        self.crashes += other.crashes;
        self.fetches += other.fetches;
        self.snapshots += other.snapshots;
        self.member_changes += other.member_changes;
        self.watched_events += other.watched_events;
        self.compacted_watchers += other.compacted_watchers;
        self.expired_leases += other.expired_leases;
        self.repaired_values += other.repaired_values;
        self.retired_segments += other.retired_segments;
        self.rebuilds += other.rebuilds;
        self.replacements += other.replacements;
        self.engagements += other.engagements;
        for (path, count) in &other.paths {
            *self.paths.entry(path).or_default() += count;
        }
        self.trace ^= other.trace;
    }
}

pub(crate) struct World {
    now: Micros,
    queue: BinaryHeap<Reverse<Due>>,
    made: u64,
    random: Random,
    swarm: Swarm,
    members: BTreeMap<u64, Member>,
    next_member: u64,
    net: Net,
    bucket: witness::Bucket,
    clients: BTreeMap<u64, Client>,
    lease_holders: BTreeMap<u64, LeaseHolder>,
    watchers: BTreeMap<u64, Watcher>,
    /// Membership changes, by the payload of their entries.
    member_changes: BTreeMap<Bytes, MemberChange>,
    /// The new ID of each member that is being replaced.
    replacements: BTreeMap<u64, u64>,
    replicas: Arc<corruption::Replicas>,
    /// The sender and its incarnation, for each member that is receiving a snapshot. It takes one
    /// at a time.
    receiving: BTreeMap<u64, (u64, u64)>,
    /// Their indexes.
    password_changes: BTreeSet<u64>,
    next_operation: u64,
    /// Operations without a result.
    given_up: u64,
    /// The member of each error that was sent for a write.
    failed_writes: Vec<u64>,
    /// Connections whose clients have given up during a partition, unnoticed by their members.
    half_open: Vec<std::rc::Rc<()>>,
    /// By member and term: when it last received a message from that term's leader.
    heard: BTreeMap<(u64, u64), Micros>,
    /// By request: the leader that has proposed a lease's revocation.
    revokers: BTreeMap<u64, u64>,
    /// Whether a leader of another implementation has transferred its leadership.
    has_foreign_transfer: bool,
    /// The member whose peer port is blocked.
    blocked: Option<u64>,
    /// The member that crashes while it writes the entry with these bytes.
    tear: Option<(u64, Bytes)>,
    /// The longest time until an operation returned.
    longest_wait: Micros,
    /// Whether random faults have ended.
    is_healed: bool,
    outage: liveness::Outage,
    /// The mutation for which this run is set up.
    scenario: Option<Mutation>,
    /// Largest commit index of a leader that was compared with the disks.
    newest_durable: u64,
    checks: Checks,
    trace: Trace,
    summary: Summary,
}

impl World {
    /// Some mutations get a scenario in which they show more often. It does not depend on whether
    /// the mutation is active.
    pub(crate) fn new(seed: u64, mutation: Option<Mutation>, is_verbose: bool) -> Self {
        let mut random = Random::new(seed);
        let mut swarm = Swarm::draw(&mut random);
        let drawn = swarm.faults.clone();
        if let Some(Mutation::SkipReadQuorum | Mutation::TwoAreQuorum) = mutation {
            // These only show while two members believe that they lead, which is rare otherwise.
            swarm.faults = vec![FaultKind::IsolateLeader];
        }
        if mutation == Some(Mutation::TwoAreQuorum) {
            swarm.voters = 5;
        }
        if let Some(Mutation::ProposeAgain | Mutation::FailEarly | Mutation::ShortLeaseExtension) =
            mutation
        {
            // These need an upstream leader that is replaced while it runs.
            (swarm.other, swarm.others) = (Implementation::Upstream, 1 << random.between(1, 4));
            (swarm.voters, swarm.lease_holders, swarm.pre_vote) = (3, 3, true);
            swarm.faults = vec![FaultKind::IsolateLeader, FaultKind::Freeze];
        }
        if mutation == Some(Mutation::ShortLeaseExtension) {
            // A holder must stay with the deposed leader, and renew just before that steps down.
            (swarm.clients, swarm.lease_holders) = (1, 16);
            swarm.faults = vec![FaultKind::IsolateLeader];
        }
        if let Some(Mutation::RepeatAbandoned | Mutation::RepeatOutOfContact) = mutation {
            (swarm.other, swarm.voters) = (Implementation::Current, 3);
            swarm.faults = vec![FaultKind::IsolateLeader];
        }
        if mutation == Some(Mutation::KeepLeaseCheckpoint) {
            (
                swarm.lease_checkpoints,
                swarm.lease_seconds,
                swarm.lease_holders,
            ) = (true, 5, 3);
            swarm.faults = vec![FaultKind::Transfer];
        }
        use FaultKind::{CorruptDatabase, CorruptLog, FillDisk};
        match mutation {
            None if seed % 4 == 3 => {
                swarm.add_corruption(&[
                    CorruptDatabase,
                    CorruptDatabase,
                    CorruptDatabase,
                    CorruptLog,
                    FillDisk,
                ]);
            }
            None if seed % 16 == 10 => swarm.limit_disks(seed % 32 == 10),
            Some(Mutation::SilenceMeansFull) => swarm.limit_disks(false),
            Some(Mutation::ZerosForCorruption | Mutation::RebuildDropsLog) => {
                swarm.add_corruption(&[CorruptDatabase; 5])
            }
            Some(Mutation::IgnoreSyncMarker | Mutation::KeepIdAfterLogCorruption) => {
                swarm.add_corruption(&[CorruptLog; 5])
            }
            Some(Mutation::OutdatedCheckpointRecord) => {
                swarm.stress_pipeline();
                (swarm.faults, swarm.overtakes_checkpoints) = (vec![FaultKind::Lag], true);
            }
            Some(Mutation::ConfigureAfterSnapshot) => {
                // A change must wait for a stalled apply thread, while a snapshot with a later one
                // arrives.
                swarm.stress_pipeline();
                (swarm.other, swarm.clients) = (Implementation::Current, 2);
                swarm.faults = vec![FaultKind::Lag];
                swarm.faults.extend([FaultKind::ChangeMembers; 6]);
            }
            Some(Mutation::StaleLeaseZones) => {
                // The first entry after a snapshot must attach a key to a lease.
                swarm.stress_pipeline();
                (swarm.clients, swarm.lease_holders) = (1, 3);
                swarm.faults = vec![FaultKind::ChangeUsers, FaultKind::Lag, FaultKind::Crash];
            }
            _ if seed % 4 == 1 && swarm.faults == drawn => swarm.stress_pipeline(),
            _ => {}
        }
        if mutation.is_none() {
            wal::add_faults(&mut swarm, seed);
        }
        Self {
            scenario: mutation,
            ..Self::of(swarm, random, is_verbose, seed)
        }
    }

    fn of(swarm: Swarm, random: Random, is_verbose: bool, seed: u64) -> Self {
        let members = (1..=swarm.voters)
            .map(|id| (id, Member::new(id, swarm.voters, &swarm)))
            .collect();
        NOW.set(0);
        let watcher = || Watcher { next: 2, at: None };
        let mut trace = Trace::new(is_verbose);
        trace.note(0, "swarm", &[seed], format_args!("{swarm:?}"));
        Self {
            now: 0,
            queue: BinaryHeap::new(),
            made: 0,
            random,
            net: Net::new(swarm.quality),
            bucket: witness::Bucket::default(),
            clients: (0..swarm.clients)
                .map(|id| (id, Client::default()))
                .collect(),
            lease_holders: (0..swarm.lease_holders)
                .map(|id| (id, LeaseHolder::default()))
                .collect(),
            watchers: (0..swarm.watchers).map(|id| (id, watcher())).collect(),
            member_changes: BTreeMap::new(),
            replacements: BTreeMap::new(),
            replicas: Arc::default(),
            next_member: swarm.voters + 1,
            swarm,
            members,
            receiving: BTreeMap::new(),
            password_changes: BTreeSet::new(),
            next_operation: 0,
            given_up: 0,
            failed_writes: Vec::new(),
            half_open: Vec::new(),
            heard: BTreeMap::new(),
            revokers: BTreeMap::new(),
            has_foreign_transfer: false,
            blocked: None,
            tear: None,
            longest_wait: 0,
            is_healed: false,
            outage: liveness::Outage::default(),
            scenario: None,
            newest_durable: 0,
            checks: Checks::default(),
            trace,
            summary: Summary::default(),
        }
    }

    /// Starts the initial members and the clients.
    fn begin(&mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.start(id);
        }
        for id in 0..self.swarm.clients {
            self.after(0, 100 * MILLISECOND, Event::ClientCalls(id));
        }
        for id in 0..self.swarm.lease_holders {
            self.after(SECOND, 2 * SECOND, Event::LeaseHolderCalls(id));
        }
        for id in 0..self.swarm.watchers {
            self.after(SECOND, 2 * SECOND, Event::WatcherLooks(id));
        }
        self.after(SECOND, 5 * SECOND, Event::Compact);
    }

    /// Runs all phases.
    pub(crate) fn run(&mut self) -> Result<Summary, String> {
        self.begin();
        self.after(SECOND, 2 * SECOND, Event::FaultKind);
        self.run_until(FAULT_TIME, |_| false)?;
        if self
            .scenario
            .is_none_or(|it| Mutation::OF_REACTIONS.contains(&it))
        {
            self.check_liveness()?;
        }
        self.heal();
        let has_recovered = self.run_until(self.now + HEALING_TIME, Self::has_recovered)?;
        if !has_recovered {
            return Err(format!("no recovery: {}", self.describe()));
        }
        self.checks.linearizable.check()?;
        self.summary.operations = self.checks.linearizable.count().0 as u64;
        self.summary.trace = self.trace.hash();
        Ok(self.summary.clone())
    }

    /// Handles events until a deadline or until a condition holds; returns which.
    fn run_until(&mut self, end: Micros, is_reached: fn(&Self) -> bool) -> Result<bool, String> {
        while let Some(Reverse(due)) = self.queue.pop() {
            if due.0 > end {
                self.queue.push(Reverse(due));
                break;
            }
            self.now = due.0;
            NOW.set(self.now);
            self.summary.events += 1;
            self.handle(due.2);
            self.checks.verdict()?;
            if is_reached(self) {
                return Ok(true);
            }
        }
        self.now = end;
        NOW.set(end);
        Ok(false)
    }

    fn handle(&mut self, event: Event) {
        let (member, incarnation) = match &event {
            Event::Deliver(message, _) => (message.to, None),
            Event::Request { member, .. } => (*member, None),
            Event::Tick(id, incarnation)
            | Event::Step(id, incarnation, ..)
            | Event::Crash(id, incarnation)
            | Event::Stop(id, incarnation)
            | Event::Scrub(id, incarnation)
            | Event::StoreResponse(id, incarnation, ..)
            | Event::FailureHint(id, incarnation, _)
            | Event::MakeSnapshot(id, incarnation, _)
            | Event::ReportSnapshot {
                sender: id,
                incarnation,
                ..
            } => (*id, Some(*incarnation)),
            _ => (0, None),
        };
        if let Some(member) = self.members.get(&member) {
            if incarnation.is_some_and(|incarnation| incarnation != member.incarnation) {
                return;
            }
            if member.frozen_until == Micros::MAX {
                // The transfer of a snapshot times out.
                if let Event::Deliver(message, Some(body)) = event {
                    self.refuse(message.from, message.to, Some(body.incarnation));
                }
                return;
            }
            if member.frozen_until > self.now {
                let wake = member.frozen_until;
                self.at(wake, event);
                return;
            }
        }
        match event {
            Event::Tick(id, _) => self.tick(id),
            Event::Deliver(message, body) => self.deliver(*message, body),
            Event::Step(id, _, thread, time) => self.step(id, thread, time),
            Event::MakeSnapshot(id, _, to) => self.make_snapshot(id, to),
            Event::Isolate(id, time) => self.isolate(id, time),
            Event::ReportSnapshot {
                sender,
                to,
                is_delivered,
                ..
            } => self.notify(sender, Notice::SnapshotSent(to, is_delivered)),
            Event::Start(id) => self.start(id),
            Event::Stop(id, _) => self.notify(id, Notice::Stop),
            Event::Crash(id, _) => self.crash(id),
            Event::FailureHint(id, ..)
                if self.swarm.implementation(id) == Implementation::Upstream => {}
            Event::FailureHint(id, _, dead) => {
                self.with(id, |up| up.pipeline.inbox().dead(MemberId(dead)))
            }
            Event::Leave(id, index) => self.leave(id, index),
            Event::ClientCalls(id) => self.client_calls(id),
            Event::Request {
                member,
                client,
                operation,
            } => self.request(member, client, operation),
            Event::ClientGivesUp(id, operation) => self.client_gives_up(id, operation),
            Event::LeaseHolderCalls(id) => self.lease_holder_calls(id),
            Event::WatcherLooks(id) => self.watcher_looks(id),
            Event::Scrub(id, _) => self.scrub(id),
            Event::FreeSpace(id) => self.free_space(id),
            Event::Replace => self.replace(),
            Event::Compact => self.compact(),
            Event::FaultKind => self.fault(),
            Event::TailRepair if self.is_healed => {}
            Event::TailRepair => self.net.mend(),
            Event::StoreRequest(sender, request) => self.store_executes(sender, request),
            Event::StoreResponse(id, _, witness, response) => {
                self.notify(id, Notice::Witness(witness, response))
            }
            Event::CompletePair => self.complete_pair(),
        }
    }

    fn at(&mut self, time: Micros, event: Event) {
        self.made += 1;
        self.queue.push(Reverse(Due(time, self.made, event)));
    }

    /// Some time from now, at least `low` and less than `high`.
    fn after(&mut self, low: Micros, high: Micros, event: Event) {
        let time = self.now + self.random.between(low, high);
        self.at(time, event);
    }

    fn note(&mut self, what: &str, facts: &[u64], text: fmt::Arguments<'_>) {
        self.trace.note(self.now, what, facts, text);
    }

    fn reach(&mut self, path: &'static str) {
        *self.summary.paths.entry(path).or_default() += 1;
    }

    /// Ends all faults.
    fn heal(&mut self) {
        self.end_random_faults();
        self.wake_clients();
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.heal_member(id);
        }
    }

    fn end_random_faults(&mut self) {
        self.note("heal", &[], format_args!("{}", self.describe()));
        self.is_healed = true;
        self.net.heal();
        self.bucket.heal();
        self.blocked = None;
        self.replicas.set_reachable(true);
        self.swarm.sync_max = 2 * MILLISECOND;
        self.swarm.apply_max = 2 * MILLISECOND;
    }

    fn heal_member(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        member.frozen_until = 0;
        member.stalled_until.fill(0);
        if member.has_failing_disk {
            self.crash(id);
        } else if member.up.is_none() {
            self.at(self.now + SECOND, Event::Start(id));
        }
    }

    /// There is one leader, every member has applied all it has and holds the same state, every
    /// client was served, every watcher has received everything, and leases without keep-alives are
    /// gone.
    fn has_recovered(&self) -> bool {
        if !self.are_clients_served() || !self.replacements.is_empty() {
            return false;
        }
        let leads = |id: &&u64| self.role(**id) == Role::Leader;
        let mut leaders = self.members.keys().filter(leads);
        let (Some(&leader), None) = (leaders.next(), leaders.next()) else {
            return false;
        };
        let Some(led) = self
            .members
            .get(&leader)
            .and_then(|leader| leader.up.as_ref())
        else {
            return false;
        };
        let state = led.view();
        let is_told = |watcher: &Watcher| watcher.next > state.mvcc.revision();
        if state.applied_index != self.status(leader).last_index
            || !self.watchers.values().all(is_told)
            || led.pipeline.node.leases.by_expiry().next().is_some()
        {
            return false;
        }
        let (voters, learners) = members(&state);
        let others = voters.into_iter().chain(learners).map(|id| {
            let up = self.members.get(&id)?.up.as_ref()?;
            up.pipeline.core().map(|_| up.view())
        });
        let others: Option<Vec<_>> = others.collect();
        let Some(others) = others else { return false };
        let is_as_far = others
            .iter()
            .all(|other| other.applied_index == state.applied_index);
        is_as_far
            && hash(&state).is_some_and(|expected| {
                others.iter().all(|other| {
                    hash(other) == Some(expected) && other.membership == state.membership
                })
            })
    }

    fn describe(&self) -> String {
        let mut text = String::new();
        for member in self.members.values() {
            let id = member.id;
            let Some(up) = &member.up else {
                let state = if member.is_gone { "gone" } else { "down" };
                text.push_str(&format!("[{id}: {state}] "));
                continue;
            };
            let (status, state) = (self.status(id), up.view());
            let (voters, learners) = members(&state);
            text.push_str(&format!(
                "[{id}: {:?} term {} leader {} commit {} last {} persisted {}, applied {}, revision {}, \
                 voters {voters:?} learners {learners:?}, {} leases] ",
                status.role,
                status.term,
                status.leader,
                status.commit,
                status.last_index,
                status.persisted,
                state.applied_index,
                state.mvcc.revision(),
                up.pipeline.node.leases.by_expiry().count(),
            ));
        }
        let waiting = self.clients.iter().filter(|(_, it)| !it.is_served());
        let watchers = self.watchers.values().map(|watcher| watcher.next);
        text.push_str(&format!(
            "clients not served: {:?}, watchers at {:?}",
            waiting.map(|(id, _)| id).collect::<Vec<_>>(),
            watchers.collect::<Vec<_>>(),
        ));
        text
    }
}
