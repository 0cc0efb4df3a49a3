//! Two members and a witness: the store, the operator's changes, and what must hold after a single
//! failure.

use std::collections::BTreeMap;

use etcd_base::mutation::Mutation;
use etcd_core::raft::WitnessRequest;
use etcd_witness::{EntryId, Record, StoreRequest, StoreResponse, witness_id};

use super::{Event, Summary, World};
use crate::random::{MILLISECOND, Micros, Random, SECOND};
use crate::request::{MemberChange, delete, members};
use crate::swarm::{FaultKind, Implementation, Swarm};

/// After this time, a member gives up on a request.
const STORE_TIMEOUT: Micros = 2 * SECOND;
/// Each way. The targets assume a round trip of 50 ms.
const STORE_LATENCY: Micros = 25 * MILLISECOND;
/// Time until writes resume after a failure hint, and after silence, with the slowest of clocks.
pub(super) const FAILOVER_MAX: [Micros; 2] = [500 * MILLISECOND, 2 * SECOND];
/// Time in which a cluster whose members are up becomes redundant.
pub(super) const RECOVERY_MAX: Micros = 20 * SECOND;

/// The object store.
#[derive(Default)]
pub(super) struct Bucket {
    pub(super) records: BTreeMap<u64, Record>,
    /// The member that cannot reach it, or all with 0, and until when.
    pub(super) outage: (u64, Micros),
    /// How often a request or its response is lost, or a request is delayed beyond its timeout; 0:
    /// never.
    fails_one_in: u64,
    /// What a write takes in addition to the round trip.
    pub(super) write_latency: Micros,
    /// Whether it rejects a write within a second of the previous one, as Google and Cloudflare do.
    pub(super) has_rate_limit: bool,
    written_at: Option<Micros>,
}

impl Bucket {
    pub(super) fn heal(&mut self) {
        (self.outage, self.fails_one_in) = ((0, 0), 0);
    }
}

impl World {
    /// Random faults, then a single failure of the healed cluster.
    pub(crate) fn with_witness(
        seed: u64,
        mutation: Option<Mutation>,
        is_verbose: bool,
    ) -> Result<Summary, String> {
        let mut random = Random::new(seed);
        let mut swarm = Swarm::draw(&mut random);
        (swarm.voters, swarm.other, swarm.has_witness) = (2, Implementation::Current, true);
        swarm
            .faults
            .extend([FaultKind::StoreOutage, FaultKind::Split]);
        if mutation.is_some() {
            use FaultKind::{Crash, CrashWriting, IsolateLeader, StallDisk, StoreOutage};
            swarm.faults = vec![
                Crash,
                CrashWriting,
                IsolateLeader,
                IsolateLeader,
                StallDisk,
                StoreOutage,
            ];
            swarm.fault_every_max = 2 * SECOND;
        }
        let fails_one_in = random.pick(&[0, 20, 4]).unwrap_or(0);
        let write_latency = random.pick(&[0, 0, 300, 1100]).unwrap_or(0) * MILLISECOND;
        let has_rate_limit = random.one_in(3);
        let bytes_per_second = random.pick(&[0, 0, 2_000, 20_000]).unwrap_or(0);
        let mut world = Self::of(swarm, random, is_verbose, seed);
        (world.scenario, world.net.bytes_per_second) = (mutation, bytes_per_second);
        (world.bucket.write_latency, world.bucket.has_rate_limit) = (write_latency, has_rate_limit);
        world.bucket.fails_one_in = fails_one_in;
        world.after(0, SECOND, Event::CompletePair);
        let mut summary = world.run()?;
        // Otherwise a dead leader's queued appends would keep its follower from campaigning.
        if world.net.drained_at() > world.now {
            world.run_until(world.net.drained_at(), |_| false)?;
        }
        let leader = world.await_redundancy()?;
        let victim = if world.random.one_in(2) {
            leader
        } else {
            world.partner_of(leader)
        };
        // Without pre-vote rounds, an election takes its whole timeout.
        let mut limit = 2 * FAILOVER_MAX[1];
        if write_latency > 0 || has_rate_limit {
            // A leader's quorum check may fail before its swap ends, which costs an election and
            // another swap.
            limit += FAILOVER_MAX[1] + 2 * (write_latency + SECOND);
        }
        world.fail_for_good(victim, false, limit)?;
        (summary.engagements, summary.paths) = (world.summary.engagements, world.summary.paths);
        Ok(summary)
    }

    pub(super) fn partner_of(&self, leader: u64) -> u64 {
        let voters = self
            .status(leader)
            .progress
            .into_iter()
            .filter(|it| !it.is_learner);
        voters.map(|it| it.id).find(|id| *id != leader).unwrap_or(0)
    }

    /// Returns the leader of two members that both know the witness, once it reports two copies.
    pub(super) fn await_redundancy(&mut self) -> Result<u64, String> {
        let is_redundant = |world: &Self| {
            let Some((id, core)) = world.leader().and_then(|id| Some((id, world.core(id)?))) else {
                return false;
            };
            let partner = world.core(world.partner_of(id));
            core.has_applied_own_term()
                && core.witness_status().is_some_and(|it| !it.is_single_copy)
                && world.status(id).applied == core.last_index()
                && partner.is_some_and(|it| {
                    (it.conf_state(), it.soft_state().term)
                        == (core.conf_state(), core.soft_state().term)
                        && it.status().applied == core.last_index()
                })
        };
        // Clients would rarely let the follower have applied everything.
        self.members.values_mut().for_each(|it| it.is_closed = true);
        self.run_until(self.now + SECOND, |_| false)?;
        let is_reached = self.run_until(self.now + RECOVERY_MAX, is_redundant)?;
        self.members
            .values_mut()
            .for_each(|it| it.is_closed = false);
        let leader = self.leader().filter(|_| is_reached);
        leader.ok_or_else(|| format!("no redundancy: {}", self.describe()))
    }

    pub(super) fn fail_for_good(
        &mut self,
        victim: u64,
        has_hint: bool,
        limit: Micros,
    ) -> Result<(), String> {
        let leader = self.leader().ok_or("nobody leads")?;
        let survivor = if victim == leader {
            self.partner_of(leader)
        } else {
            leader
        };
        self.lose_power(victim);
        if has_hint {
            self.report_dead(victim, &[survivor]);
        }
        self.expect_commit(survivor, limit)
    }

    /// A write that is proposed now is committed in time.
    pub(super) fn expect_commit(&mut self, at: u64, limit: Micros) -> Result<(), String> {
        let (index, deadline) = (self.status(at).last_index + 1, self.now + limit);
        let id = self.next_id();
        self.propose(
            at,
            id,
            delete(id, "absent".into()),
            crate::member::Writer::Nobody,
        );
        while self.status(at).commit < index {
            if self.now >= deadline {
                return Err(format!(
                    "writes do not resume after a single failure: {}",
                    self.describe()
                ));
            }
            self.run_until(self.now + 5 * MILLISECOND, |_| false)?;
        }
        Ok(())
    }

    /// The operator's next step toward two voters and a witness.
    pub(super) fn complete_pair(&mut self) {
        self.after(SECOND / 2, 2 * SECOND, Event::CompletePair);
        let Some(leader) = self.leader() else { return };
        let Some(state) = self.up(leader).map(|up| up.view()) else {
            return;
        };
        let (voters, learners) = members(&state);
        let change = match (state.membership.witness(), &voters[..], &learners[..]) {
            (None, ..) => {
                MemberChange::AddWitness(witness_id(state.membership.removed_count() as u16))
            }
            (_, [_], []) => {
                self.next_member += 1;
                MemberChange::AddLearner(self.next_member - 1)
            }
            // Whether or not it has caught up.
            (_, [_], [learner, ..]) => MemberChange::Promote(*learner),
            _ => return,
        };
        self.propose_change(leader, change);
    }

    /// Removes the witness or a member, for [`Self::complete_pair`] to replace.
    pub(super) fn break_pair(&mut self, at: u64) {
        let Some(voters) = self.core(at).map(|core| core.conf_state().voters) else {
            return;
        };
        if let Some(voter) = self.random.pick(&voters).filter(|_| voters.len() == 3) {
            self.propose_change(at, MemberChange::Remove(voter));
        }
    }

    pub(super) fn store_outage(&mut self, victim: u64) {
        let member = if self.random.one_in(2) { victim } else { 0 };
        self.bucket.outage = (
            member,
            self.now + self.random.between(SECOND / 5, 5 * SECOND),
        );
    }

    pub(super) fn ask_store(&mut self, id: u64, request: WitnessRequest) {
        let (incarnation, (cut_off, until)) = (self.members[&id].incarnation, self.bucket.outage);
        let is_unreachable = self.now < until && [0, id].contains(&cut_off);
        if !is_unreachable && !self.random.one_in(self.bucket.fails_one_in) {
            let arrival = Event::StoreRequest(Some((id, incarnation)), request);
            let is_write = request.request != StoreRequest::Read;
            let extra = self.bucket.write_latency * u64::from(is_write);
            return self.after(extra + STORE_LATENCY / 2, extra + STORE_LATENCY, arrival);
        }
        let timeout =
            Event::StoreResponse(id, incarnation, request.witness, StoreResponse::Unknown);
        self.after(0, STORE_TIMEOUT, timeout);
        // It still takes effect, before or long after its timeout.
        if self.random.one_in(2) && !self.is_healed {
            self.after(0, 3 * STORE_TIMEOUT, Event::StoreRequest(None, request));
        }
    }

    pub(super) fn store_executes(
        &mut self,
        sender: Option<(u64, u64)>,
        WitnessRequest { witness, request }: WitnessRequest,
    ) {
        let is_recent = |time| self.now < time + SECOND;
        let is_throttled = request != StoreRequest::Read
            && self.bucket.has_rate_limit
            && self.bucket.written_at.is_some_and(is_recent);
        if is_throttled {
            self.reach("throttled_swap");
        }
        let stored = self.bucket.records.entry(witness).or_default();
        let response = match request {
            StoreRequest::Read => StoreResponse::Stored(*stored),
            // The client would repeat it, but raft must not depend on that.
            StoreRequest::Swap(_) if is_throttled => StoreResponse::Unknown,
            StoreRequest::Swap(record) if record.serial == stored.serial + 1 => {
                self.bucket.written_at = Some(self.now);
                self.summary.engagements +=
                    u64::from(record.holder != 0 && record.mark.term == record.term);
                *stored = record;
                StoreResponse::Stored(record)
            }
            StoreRequest::Swap(_) => StoreResponse::Unknown,
        };
        self.note(
            "store",
            &[witness],
            format_args!("{sender:?} {request:?}: {response:?}"),
        );
        if let Some((id, incarnation)) = sender {
            let response = Event::StoreResponse(id, incarnation, witness, response);
            self.after(STORE_LATENCY / 2, STORE_LATENCY, response);
        }
    }

    /// The witnesses that would reject a candidate without this entry, and elect one that has it on
    /// disk.
    pub(super) fn witnesses_of(&self, (index, term): (u64, u64)) -> Vec<u64> {
        let covers = |record: &Record| {
            let is_held = record.mark.term == term
                && self.checks.durable.term_at(record.holder, index) == Some(term);
            is_held || record.mark >= EntryId { term, index }
        };
        let records = self.bucket.records.iter();
        records
            .filter(|(_, record)| covers(record))
            .map(|(id, _)| *id)
            .collect()
    }
}
