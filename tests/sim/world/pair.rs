//! Scenarios of two members and a witness, each with one kind of failure.

use etcd_core::raft::Role;
use etcd_member::node::simulation::Notice;

use super::World;
use super::witness::{FAILOVER_MAX, RECOVERY_MAX};
use crate::member::Writer;
use crate::random::{MILLISECOND, Micros, SECOND};
use crate::request::delete;
use crate::swarm::Swarm;

/// A bulk import keeps 2.4 s of this link's capacity in flight.
const SLOW_LINK_BYTES_PER_SECOND: u64 = 100_000;
const IMPORT_ENTRY_BYTES: usize = 8_000;
const IMPORT_ENTRIES_IN_FLIGHT: u64 = 30;

impl World {
    fn calm_pair(seed: u64, clients: u64) -> Result<Self, String> {
        let swarm = Swarm {
            voters: 2,
            clients,
            has_witness: true,
            ..Swarm::calm()
        };
        let (mut world, _) = Self::calm(swarm, seed, false)?;
        world.complete_pair();
        Ok(world)
    }

    /// Crashes a member, which stays down until it is revived.
    pub(super) fn lose_power(&mut self, id: u64) {
        self.crash(id);
        self.members.entry(id).and_modify(|it| it.is_gone = true);
    }

    fn revive(&mut self, id: u64) {
        self.members.entry(id).and_modify(|it| it.is_gone = false);
        self.start(id);
    }

    /// Each member in turn crashes, loses power, or is cut off from the other, under load. No write
    /// fails.
    pub(crate) fn pair_fails(seed: u64) -> Result<(), String> {
        let mut world = Self::calm_pair(seed, 3)?;
        for round in 0..6 {
            let leader = world.await_redundancy()?;
            let victim = [leader, world.partner_of(leader)][round % 2];
            match round / 2 {
                0 => world.fail_for_good(victim, true, FAILOVER_MAX[0])?,
                1 => world.fail_for_good(victim, false, FAILOVER_MAX[1])?,
                _ => {
                    // A write that the follower forwards into the partition times out.
                    world.set_closed(world.partner_of(leader), true);
                    world.net.split(&[1], &[2], victim == leader);
                    world.expect_commit(leader, FAILOVER_MAX[1])?;
                    world.net.mend();
                }
            }
            world.revive(victim);
        }
        let leader = world.await_redundancy()?;
        let before = (world.status(leader).term, world.summary.engagements);
        world.bucket.outage = (0, Micros::MAX);
        world.run_until(world.now + 15 * SECOND, |_| false)?;
        world.expect_commit(leader, 100 * MILLISECOND)?;
        match (
            world.failed_writes.len(),
            before == (world.status(leader).term, world.summary.engagements),
        ) {
            (0, true) => Ok(()),
            (failed, _) => Err(format!(
                "{failed} writes failed, or an outage of the store had an effect"
            )),
        }
    }

    /// A failover takes one election and one write, although that is slower than any election
    /// timeout and rate-limited.
    pub(crate) fn pair_has_slow_store(seed: u64) -> Result<(), String> {
        let mut world = Self::calm_pair(seed, 1)?;
        (world.bucket.write_latency, world.bucket.has_rate_limit) = (1900 * MILLISECOND, true);
        for _ in 0..2 {
            let leader = world.await_redundancy()?;
            let progress = |world: &Self, id| {
                let serials = world.bucket.records.values().map(|it| it.serial);
                (world.status(id).term, serials.sum::<u64>())
            };
            let (survivor, (term, serial)) = (world.partner_of(leader), progress(&world, leader));
            world.run_until(world.now + SECOND, |_| false)?;
            world.fail_for_good(leader, true, FAILOVER_MAX[0] + world.bucket.write_latency)?;
            let after = progress(&world, survivor);
            if after != (term + 1, serial + 1) {
                return Err(format!("from {:?} to {after:?}", (term, serial)));
            }
            world.revive(leader);
        }
        Ok(())
    }

    /// An import that is faster than the link keeps two copies, and regains them after the follower
    /// was away.
    pub(crate) fn pair_has_slow_link(seed: u64) -> Result<(), String> {
        let mut world = Self::calm_pair(seed, 0)?;
        let leader = world.await_redundancy()?;
        let (follower, engagements) = (world.partner_of(leader), world.summary.engagements);
        let is_single_copy = |world: &Self| {
            let status = world.core(leader).and_then(|it| it.witness_status());
            status.is_none_or(|it| it.is_single_copy)
        };
        world.net.bytes_per_second = SLOW_LINK_BYTES_PER_SECOND;
        world.import(leader, 8 * SECOND, is_single_copy)?;
        if is_single_copy(&world) || world.summary.engagements != engagements {
            return Err("the leader has outrun its follower".to_owned());
        }
        // One entry that takes longer than a follower may otherwise stall.
        let id = world.next_id();
        world.propose(
            leader,
            id,
            delete(id, vec![b'x'; 700_000].into()),
            Writer::Nobody,
        );
        world.run_until(world.now + 10 * SECOND, |_| false)?;
        if world.summary.engagements != engagements {
            return Err("the leader has not waited for a large entry".to_owned());
        }
        world.fail_for_good(follower, true, FAILOVER_MAX[0])?;
        world.import(leader, 200 * MILLISECOND, |_| false)?;
        // Unlike a connection, the simulated link would deliver what was sent before the crash.
        world.run_until(world.now + 4 * SECOND, |_| false)?;
        world.revive(follower);
        world.run_until(world.now + SECOND, |_| false)?;
        let before = world.status(leader).commit;
        world.import(leader, 2 * RECOVERY_MAX, |it| !is_single_copy(it))?;
        if is_single_copy(&world) || world.status(leader).commit == before {
            return Err(format!(
                "the follower does not catch up, or blocks writes meanwhile: {}",
                world.describe()
            ));
        }
        world.fail_for_good(leader, false, 2 * FAILOVER_MAX[1])
    }

    /// Writes as fast as entries are committed, for this time or until a condition holds.
    fn import(
        &mut self,
        leader: u64,
        time: Micros,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let deadline = self.now + time;
        while self.now < deadline && !is_done(self) {
            let status = self.status(leader);
            for _ in status.last_index - status.commit..IMPORT_ENTRIES_IN_FLIGHT {
                let id = self.next_id();
                let request = delete(id, vec![b'x'; IMPORT_ENTRY_BYTES].into());
                self.propose(leader, id, request, Writer::Nobody);
            }
            self.run_until(self.now + 50 * MILLISECOND, |_| false)?;
        }
        Ok(())
    }

    /// Both members stop, one after the other. The first can start alone unless the second has
    /// written meanwhile.
    pub(crate) fn pair_stops(seed: u64) -> Result<(), String> {
        let mut world = Self::calm_pair(seed, 0)?;
        for writes in [0, 3] {
            let leader = world.await_redundancy()?;
            let follower = world.partner_of(leader);
            world.shut_down(follower)?;
            world.report_dead(follower, &[leader]);
            world.run_until(world.now + SECOND, |_| false)?;
            for _ in 0..writes {
                world.expect_commit(leader, FAILOVER_MAX[0])?;
            }
            world.shut_down(leader)?;
            world.revive(follower);
            let leads = world.run_until(world.now + 5 * SECOND, |it| it.leader().is_some())?;
            if leads != (writes == 0) {
                return Err(format!("after {writes} writes: {}", world.describe()));
            }
            world.revive(leader);
        }
        Ok(())
    }

    /// A holder that has committed alone restarts, gets the witness's vote, and crashes before it
    /// writes again. The other member has the marked entry but not those after it, so it must wait.
    pub(crate) fn pair_holder_restarts(seed: u64) -> Result<(), String> {
        let mut world = Self::calm_pair(seed, 0)?;
        let holder = world.await_redundancy()?;
        let (other, term) = (world.partner_of(holder), world.status(holder).term);
        world.lose_power(other);
        world.report_dead(other, &[holder]);
        world.run_until(world.now + SECOND, |_| false)?;
        world.expect_commit(holder, FAILOVER_MAX[0])?;
        world.lose_power(holder);
        world.revive(holder);
        let deadline = world.now + RECOVERY_MAX;
        while world.bucket.records.values().all(|it| it.term <= term) {
            if world.now >= deadline {
                return Err(format!("the witness does not vote: {}", world.describe()));
            }
            world.run_until(world.now + MILLISECOND, |_| false)?;
        }
        world.lose_power(holder);
        world.revive(other);
        if world.run_until(world.now + 10 * SECOND, |it| it.leader().is_some())? {
            return Err(format!("a stale member leads: {}", world.describe()));
        }
        world.revive(holder);
        world.await_redundancy().map(drop)
    }

    fn shut_down(&mut self, id: u64) -> Result<(), String> {
        self.notify(id, Notice::ReleaseWitness);
        self.run_until(self.now + FAILOVER_MAX[0], |_| false)?;
        self.lose_power(id);
        Ok(())
    }

    /// A leader that runs alone steps down after a recovery on the other host, and never leads
    /// again.
    pub(crate) fn pair_is_revoked(seed: u64) -> Result<(), String> {
        let mut world = Self::calm_pair(seed, 1)?;
        let leader = world.await_redundancy()?;
        world.fail_for_good(world.partner_of(leader), true, FAILOVER_MAX[0])?;
        for record in world.bucket.records.values_mut() {
            *record = record.revoked();
        }
        world.run_until(world.now + FAILOVER_MAX[1], |_| false)?;
        let has_stepped_down = world.status(leader).role != Role::Leader;
        if !has_stepped_down
            || world.run_until(world.now + 10 * SECOND, |it| it.leader().is_some())?
        {
            return Err(format!("it still leads: {}", world.describe()));
        }
        Ok(())
    }
}
