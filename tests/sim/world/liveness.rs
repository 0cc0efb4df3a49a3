//! Liveness while faults last: one random quorum is healed, and every fault outside it is
//! permanent.
//!
//! The quorum must serve its clients, expire leases and keep its leader. It grows whenever one of
//! its members has a configuration in which it is no majority, because membership changes may still
//! be in the log.

use std::collections::{BTreeMap, BTreeSet};

use etcd_base::pb::etcdserverpb::AlarmType;
use etcd_base::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::machine::Command;
use etcd_core::raft::{CoreStatus, Role};
use etcd_member::node::simulation::Thread;
use etcd_witness::is_witness;

use super::{Event, World};
use crate::checks::Verdict;
use crate::member::{Member, Writer};
use crate::random::{MILLISECOND, Micros, SECOND};
use crate::request::{delete, grant};
use crate::swarm::Implementation;

/// How long a quorum may take to serve.
const SERVICE_TIME: Micros = 60 * SECOND;
/// How long it must then keep its leader.
const TENURE: Micros = 5 * SECOND;
/// After this time, delayed messages have arrived and stops that had begun are over.
const SETTLING_TIME: Micros = 3 * SECOND;
/// So many failed elections show that the members keep campaigning.
const DISRUPTED_TERMS_MIN: u64 = 20;
const POLL_INTERVAL: Micros = 250 * MILLISECOND;

/// The faults that last.
#[derive(Default)]
pub(super) struct Outage {
    /// The members outside the quorum, and the witness if it is. They are never restarted.
    pub(super) outsiders: BTreeSet<u64>,
    /// The outsiders in whose place a stranger runs (`strangers.rs`).
    pub(super) absent: BTreeMap<u64, Member>,
    /// Whether upstream etcd has begun the logs, which then have no restore ID.
    pub(super) is_migrated: bool,
    /// When the temporary faults in the quorum have ended.
    settled_at: Micros,
}

impl World {
    pub(super) fn is_outsider(&self, id: u64) -> bool {
        self.outage.outsiders.contains(&id)
    }

    pub(super) fn check_liveness(&mut self) -> Verdict {
        self.end_random_faults();
        let present = self.members.values().filter(|it| !it.is_gone);
        let outsiders = present.map(|it| it.id);
        let witness = self.bucket.records.keys().last().copied();
        self.outage.outsiders = outsiders.chain(witness).collect();
        while self.grow_quorum() {}
        for id in self.outage.outsiders.clone() {
            self.fail_permanently(id);
        }
        self.expect_service()?;
        if !self.outage.outsiders.is_empty() {
            self.reach("service_beside_outsiders");
        }
        if self.add_strangers() {
            // A member is most vulnerable to their word while it has no leader.
            let (leader, restarts_all) = (self.current_leader(), self.random.one_in(2));
            for id in self.quorum() {
                if restarts_all || leader.is_some_and(|(leader, _)| leader == id) {
                    self.crash(id);
                }
            }
            self.expect_service()?;
        }
        for id in self.outage.outsiders.clone() {
            self.admit(id);
        }
        self.members
            .values_mut()
            .for_each(|it| it.is_closed = false);
        Ok(())
    }

    pub(super) fn quorum(&self) -> Vec<u64> {
        let members = self.members.values();
        let healthy = members.filter(|it| !it.is_gone && !self.is_outsider(it.id));
        healthy.map(|it| it.id).collect()
    }

    /// Admits one more outsider if the quorum needs it.
    fn grow_quorum(&mut self) -> bool {
        let quorum = self.quorum();
        // All witnesses share the store, including one that has no record in it yet.
        let has_store = !self.outage.outsiders.iter().any(|id| is_witness(*id));
        let is_healthy = |id: &&u64| quorum.contains(id) || is_witness(**id) && has_store;
        let has_replayed = |id: &&u64| {
            let status = self.status(**id);
            self.core(**id).is_some() && status.applied >= status.commit
        };
        let known = quorum.iter().filter(has_replayed);
        let known = known.filter_map(|id| Some(self.core(*id)?.conf_state().voters));
        let (majorities, minorities): (Vec<_>, Vec<_>) =
            known.partition(|it| it.iter().filter(is_healthy).count() > it.len() / 2);
        let mut candidates = Vec::from_iter(self.outage.outsiders.iter().copied());
        let is_wanted = |id: &u64| {
            let mut voters = minorities.iter().flatten();
            voters.any(|voter| voter == id || is_witness(*voter) && is_witness(*id))
        };
        // Otherwise all configurations are empty or outdated, and anybody may have a newer one.
        if candidates.iter().any(is_wanted)
            || !majorities.is_empty()
            || minorities.len() < quorum.len()
        {
            candidates.retain(is_wanted);
        }
        // Bad disks keep failing.
        let is_sound = |id: &u64| self.members.get(id).is_some_and(|it| !it.has_bad_disk);
        if candidates.iter().any(is_sound) {
            candidates.retain(is_sound);
        }
        let admitted = self.random.pick(&candidates);
        admitted.inspect(|id| self.admit(*id)).is_some()
    }

    /// Ends the faults of an outsider.
    fn admit(&mut self, id: u64) {
        self.note("admit", &[id], format_args!("{id}"));
        self.outage.outsiders.remove(&id);
        if is_witness(id) {
            return self.bucket.heal();
        }
        self.remove_stranger(id);
        let outsiders = &self.outage.outsiders;
        self.net.mend_links(id, |other| !outsiders.contains(&other));
        let member = self.members.get_mut(&id).unwrap();
        member.is_closed = false;
        // Events that are already postponed stay so.
        let busy_until = member.stalled_until.into_iter().max().unwrap_or(0);
        match busy_until.max(member.frozen_until) {
            Micros::MAX => self.crash(id),
            until => self.outage.settled_at = until.max(self.now).max(self.outage.settled_at),
        }
        self.heal_member(id);
    }

    fn fail_permanently(&mut self, id: u64) {
        if is_witness(id) {
            self.bucket.outage = (0, Micros::MAX);
            return self.reach("unreachable_witness");
        }
        let all = Vec::from_iter(self.members.keys().copied());
        if !self.random.one_in(3) {
            for &other in all.iter().filter(|other| **other != id) {
                match self.random.between(0, 8) {
                    0 | 1 => self.net.split(&[id], &[other], false),
                    2 => self.net.split(&[id], &[other], true),
                    3 => self.net.split(&[other], &[id], true),
                    _ => {}
                }
            }
        }
        let (fault, has_hint) = (self.random.between(0, 6), self.random.one_in(2));
        self.note(
            "outsider",
            &[id, fault],
            format_args!("{id}: fault {fault}"),
        );
        let member = self.members.get_mut(&id).unwrap();
        member.is_closed = true;
        match fault {
            0 => member.frozen_until = Micros::MAX,
            1 => member.stalled_until[Thread::Wal as usize] = Micros::MAX,
            2 => {
                self.crash(id);
                self.report_dead(id, if has_hint { &all } else { &[] });
            }
            _ => {}
        }
    }

    /// The leader of the highest term among the members that run.
    pub(super) fn current_leader(&self) -> Option<(u64, u64)> {
        let running = self.members.keys().filter(|id| self.is_running(**id));
        let states = running.filter_map(|id| Some((*id, self.core(*id)?.soft_state())));
        let leaders = states.filter(|(id, it)| it.role == Role::Leader && !self.is_stranger(*id));
        leaders.map(|(id, it)| (id, it.term)).max_by_key(|it| it.1)
    }

    fn expect_service(&mut self) -> Verdict {
        let mut deadline = self.now + SERVICE_TIME;
        let lease = LeaseId(self.next_id() as i64);
        let terms = self.quorum().into_iter().map(|id| self.status(id).term);
        let first_term = terms.max().unwrap_or(0);
        self.wake_clients();
        loop {
            while self.grow_quorum() {
                deadline = self.now + SERVICE_TIME;
            }
            let leader = self.current_leader();
            if let Some(leader) = leader.filter(|(id, _)| self.serves(*id, lease)) {
                // A new leader must serve too.
                if self.expect_tenure(leader)? {
                    return Ok(());
                }
            }
            if self.now >= deadline {
                let Some(id) = self.disruptive_outsider(first_term) else {
                    return Err(self.outage_report("the quorum does not serve"));
                };
                self.admit(id);
                deadline = self.now + SERVICE_TIME;
            }
            self.probe(lease);
            self.run_until(self.now + POLL_INTERVAL, |_| false)?;
        }
    }

    /// A running outsider with a vote that the quorum needs. It may lead with the witness, and
    /// serve where the other member cannot reach it. Without pre-votes, it may win that vote in
    /// every term, as in etcd.
    fn disruptive_outsider(&self, first_term: u64) -> Option<u64> {
        let quorum = self.quorum();
        let is_cut_off = |id: u64, member: &u64| self.net.is_cut_between(*member, id);
        if let Some((id, _)) = self.current_leader() {
            let status = self.status(id);
            let serves_alone = self.core(id)?.witness_status()?.is_engaged
                && status.commit == status.last_index
                && quorum.iter().all(|member| is_cut_off(id, member));
            return (self.is_outsider(id) && serves_alone).then_some(id);
        }
        let takes_votes = |id: &u64| {
            let (candidate, mut voters) = (self.status(*id), quorum.iter());
            let has_voted = |it: CoreStatus| (it.term, it.vote) == (candidate.term, *id);
            candidate.role == Role::Candidate
                && candidate.term >= first_term + DISRUPTED_TERMS_MIN
                && quorum.iter().any(|member| is_cut_off(*id, member))
                && voters.any(|voter| has_voted(self.status(*voter)))
        };
        let outsiders = self.outage.outsiders.iter().copied();
        let mut running = outsiders.filter(|id| !is_witness(*id) && self.is_running(*id));
        running.find(takes_votes).filter(|_| !self.swarm.pre_vote)
    }

    /// Grants the lease until that has worked, and publishes members as they do when they start.
    fn probe(&mut self, lease: LeaseId) {
        let Some(at) = self.somebody() else { return };
        let view = self.up(at).unwrap().view();
        if !self.checks.leases.has_ended(lease) {
            let request = self.next_id();
            self.propose(at, request, grant(request, lease.0, 2), Writer::Nobody);
        }
        for member in view.membership.voters().filter(|it| !it.is_published()) {
            let publish = ClusterMemberAttrSetRequest {
                member_id: member.id,
                member_attributes: Some(Attributes {
                    name: member.name.clone(),
                    client_urls: member.peer_urls.clone(),
                }),
            };
            self.submit(at, Command::ClusterMemberAttrSet(publish));
        }
    }

    /// An outsider may lead without reaching the whole quorum, as in etcd.
    fn serves(&self, leader: u64, lease: LeaseId) -> bool {
        let view = |id: u64| self.members[&id].up.as_ref().map(|up| up.view());
        let (Some(led), commit) = (view(leader), self.status(leader).commit) else {
            return false;
        };
        let is_current = |id: &u64| {
            let follows = led.membership.member(MemberId(*id)).is_some();
            // The probes of the last two polls may be under way.
            !follows
                || self.net.is_cut_between(*id, leader)
                || view(*id).is_some_and(|it| it.applied_index + 2 >= commit)
        };
        self.now >= self.outage.settled_at + SETTLING_TIME
            && self.checks.leases.has_ended(lease)
            && self.are_clients_served()
            && !led.alarms.is_raised(AlarmType::Nospace)
            && self.quorum().iter().all(is_current)
    }

    /// Returns false if leadership has moved for a good reason.
    fn expect_tenure(&mut self, (leader, term): (u64, u64)) -> Result<bool, String> {
        let end = self.now + TENURE;
        let membership = self.up(leader).unwrap().view().membership.voter_ids();
        let commit = self.status(leader).commit;
        while self.now < end {
            if let Some(at) = self.somebody() {
                let request = self.next_id();
                self.propose(
                    at,
                    request,
                    delete(request, "absent".into()),
                    Writer::Nobody,
                );
            }
            self.run_until(self.now + POLL_INTERVAL, |_| false)?;
            let Some(view) = self.up(leader).map(|up| up.view()) else {
                break;
            };
            if view.membership.voter_ids() != membership {
                return Ok(false);
            }
            if view.alarms.is_raised(AlarmType::Nospace) {
                return Err(self.outage_report("an outsider has raised an alarm"));
            }
        }
        // A transfer may be under way.
        self.run_until(end + TENURE, |it| it.current_leader().is_some())?;
        let now = self.current_leader();
        if now == Some((leader, term)) {
            return Ok(self.status(leader).commit > commit);
        }
        let is_preferred = |id: u64| {
            // Only this release reports whom it cannot reach.
            let objects = |other: &u64| {
                self.swarm.implementation(*other) == Implementation::Current
                    && self.swarm.implementation(leader) == Implementation::Current
                    && self.net.is_cut_between(*other, id)
            };
            self.swarm.priority(id) > self.swarm.priority(leader)
                && !self.quorum().iter().any(objects)
        };
        if self.is_outsider(leader) || now.is_some_and(|it| is_preferred(it.0)) {
            return Ok(false);
        }
        Err(self.outage_report(&format!("leader {leader} of term {term} is deposed")))
    }

    /// Makes every client complete further operations.
    pub(super) fn wake_clients(&mut self) {
        for id in Vec::from_iter(self.clients.keys().copied()) {
            let client = self.clients.get_mut(&id).unwrap();
            let was_idle = client.is_served();
            (client.reads_since_heal, client.writes_since_heal) = (0, 0);
            if was_idle {
                self.after(0, 100 * MILLISECOND, Event::ClientCalls(id));
            }
        }
    }

    fn outage_report(&self, violation: &str) -> String {
        let outsiders = &self.outage.outsiders;
        format!(
            "liveness: {violation}, beside {outsiders:?}: {}",
            self.describe()
        )
    }
}
