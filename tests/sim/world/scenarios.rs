//! Scenarios without random faults, and their expected results.

use bytes::Bytes;
use etcd_core::raft::{Config, FETCH_BYTES_MAX};
use etcd_member::node::simulation::Notice;

use super::{Event, World};
use crate::member::Writer;
use crate::random::{MILLISECOND, Random, SECOND};
use crate::request::{delete, put, read};
use crate::swarm::Swarm;

/// What is written while a follower is away.
const WRITTEN_BYTES: usize = 64 << 20;
/// How long the follower may take to catch up.
const CATCHING_UP_TIME: u64 = 60 * SECOND;
/// How long a member drains after its leadership transfer.
const DRAIN: u64 = 200 * MILLISECOND;
/// How long a member that crashed may take until it is up and knows the leader.
const RESTART_MAX: u64 = 4 * SECOND;
/// The client timeout.
const TIMEOUT: u64 = 7 * SECOND;
/// How long a request may take while the leader stops.
const WAIT_MAX: u64 = 100 * MILLISECOND;
/// Time until the next leader has applied an entry: after a crash, and after a partition with the
/// slowest of clocks.
const FAILOVER_MAX: [u64; 2] = [50 * MILLISECOND, 1_250 * MILLISECOND];
/// What a split vote adds.
const RETRY_MAX: u64 = 300 * MILLISECOND;

impl World {
    /// A running cluster and its leader.
    pub(super) fn calm(swarm: Swarm, seed: u64, is_verbose: bool) -> Result<(Self, u64), String> {
        let mut world = Self::of(swarm, Random::new(seed), is_verbose, seed);
        world.begin();
        world.run_until(10 * SECOND, |world| world.leader().is_some())?;
        let leader = world.leader().ok_or("nobody leads")?;
        Ok((world, leader))
    }

    /// A follower is partitioned while a lot is written. It is served from the log files, without a
    /// snapshot, and the leader's log stays within its limit in memory.
    pub(crate) fn follower_was_away() -> Result<(), String> {
        let (mut world, leader) = Self::calm(Swarm::calm(), 1, false)?;
        let away = leader % 3 + 1;
        world.net.split(&[away], &[leader, away % 3 + 1], false);

        let (mut written, mut log_bytes, mut id) = (0, 0, 0);
        while written < WRITTEN_BYTES {
            for _ in 0..16 {
                let key = vec![0xff; world.random.between(100, 8_000) as usize];
                written += key.len();
                id += 1;
                world.propose(leader, id, delete(id, key.into()), Writer::Nobody);
            }
            world.run_until(world.now + 10 * MILLISECOND, |_| false)?;
            log_bytes = log_bytes.max(world.status(leader).log_bytes);
        }
        if world.leader() != Some(leader) {
            return Err("the leader changed".to_owned());
        }
        world.net.mend();
        let end = world.now + CATCHING_UP_TIME;
        while !world.has_recovered() {
            if world.now >= end {
                return Err(format!("no recovery: {}", world.describe()));
            }
            world.run_until(world.now + 10 * MILLISECOND, |_| false)?;
            log_bytes = log_bytes.max(world.status(leader).log_bytes);
        }
        let (fetches, snapshots) = (world.summary.fetches, world.summary.snapshots);
        println!(
            "sim: a follower was away for {} MiB: {fetches} fetches, {snapshots} snapshots, the leader's log took {} KiB",
            written >> 20,
            log_bytes >> 10,
        );
        let log_bytes_max = Config::new(1, 1).log_bytes_max + FETCH_BYTES_MAX as u64;
        if snapshots > 0 || fetches == 0 || log_bytes > log_bytes_max {
            return Err(
                "it should have been served from the log files, within the limit".to_owned(),
            );
        }
        Ok(())
    }

    /// One leader after the other transfers leadership under load and shuts down gracefully. No
    /// request fails or waits for long, wherever it was made.
    pub(crate) fn leaders_stop(seed: u64, rounds: u64, is_verbose: bool) -> Result<(), String> {
        let swarm = Swarm {
            clients: 30,
            timeout: (TIMEOUT, TIMEOUT + 1),
            ..Swarm::calm()
        };
        let (mut world, _) = Self::calm(swarm, seed, is_verbose)?;
        for _ in 0..rounds {
            world.run_until(world.now + SECOND, |_| false)?;
            let leader = world.leader().ok_or("nobody leads")?;
            (world.given_up, world.longest_wait) = (0, 0);
            world.notify(leader, Notice::Leave);
            while [0, leader].contains(&world.status(leader).leader) {
                world.run_until(world.now + MILLISECOND, |_| false)?;
            }
            world.set_closed(leader, true);
            world.run_until(world.now + DRAIN, |_| false)?;
            world.notify(leader, Notice::Stop);
            world.run_until(world.now + RESTART_MAX + TIMEOUT, |_| false)?;
            world.set_closed(leader, false);
            let (failed, wait) = (world.given_up, world.longest_wait / MILLISECOND);
            if failed + world.summary.repeated_writes > 0 || world.longest_wait > WAIT_MAX {
                return Err(format!(
                    "seed {seed}: as {leader} stopped, {failed} requests failed, and one took {wait} ms"
                ));
            }
        }
        Ok(())
    }

    /// Leaders crash and are partitioned in turn, under load. Each is replaced in time, by a single
    /// election; with five voters, the vote may split once. No write fails, except at a deposed
    /// leader.
    pub(crate) fn leaders_fail(seed: u64, rounds: u64, voters: u64) -> Result<(), String> {
        let swarm = Swarm {
            voters,
            clients: 10,
            ..Swarm::calm()
        };
        let (mut world, _) = Self::calm(swarm, seed, false)?;
        let all: Vec<u64> = (1..=voters).collect();
        let retries = u64::from(voters > 3);
        let mut deposed = 0;
        for (round, limit) in (0..rounds).zip(FAILOVER_MAX.into_iter().cycle()) {
            world.run_until(world.now + RESTART_MAX, |_| false)?;
            world.check_no_write_failed(deposed)?;
            let leader = world.leader().ok_or("nobody leads")?;
            let (term, began) = (world.status(leader).term, world.now);
            deposed = leader;
            if round % 2 == 0 {
                world.crash(leader);
                world.report_dead(leader, &all);
            } else {
                world.net.split(&[leader], &all, false);
                world.at(began + 2 * SECOND, Event::TailRepair);
            }
            world.run_until(began + limit + retries * RETRY_MAX, |_| false)?;
            let has_succeeded = |id: &u64| {
                world
                    .core(*id)
                    .filter(|_| *id != leader)
                    .is_some_and(|core| {
                        core.has_applied_own_term() && core.soft_state().term <= term + 1 + retries
                    })
            };
            if !all.iter().any(has_succeeded) {
                return Err(format!(
                    "round {round}: {leader} of term {term} has no successor: {}",
                    world.describe()
                ));
            }
        }
        world.run_until(world.now + RESTART_MAX + TIMEOUT, |_| false)?;
        world.check_no_write_failed(deposed)
    }

    fn check_no_write_failed(&mut self, except: u64) -> Result<(), String> {
        match self.failed_writes.drain(..).find(|at| *at != except) {
            None => Ok(()),
            Some(at) => Err(format!("a write failed at {at}")),
        }
    }

    /// With the same value corrupt on every member, reads and snapshots fail.
    pub(crate) fn every_copy_corrupt() -> Result<(), String> {
        let swarm = Swarm {
            bad_disks: 3,
            ..Swarm::calm()
        };
        let (mut world, leader) = Self::calm(swarm, 1, false)?;
        let (key, value) = (
            Bytes::from("key"),
            Bytes::from("a value that is easy to find"),
        );
        let id = world.next_id();
        world.propose(
            leader,
            id,
            put(id, key.clone(), value.clone(), 0),
            Writer::Nobody,
        );
        // Until the next checkpoint.
        world.run_until(world.now + 6 * SECOND, |_| false)?;
        for id in 1..=3 {
            world.crash(id);
            world.corrupt_value(id, &value);
        }
        world.run_until(world.now + 2 * RESTART_MAX, |_| false)?;
        for id in 1..=3 {
            let up = world.up(id).ok_or("it is down")?;
            let read = read(&up.view(), &key).err().map(|error| error.to_string());
            let [native, bbolt] =
                [true, false].map(|it| up.snapshot(it).err().map(|error| error.to_string()));
            if let Some(other) = [read, native, bbolt]
                .iter()
                .find(|it| it.as_ref().is_none_or(|it| !it.contains("key \"key\"")))
            {
                return Err(format!("{id} does not name the damaged key: {other:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn set_closed(&mut self, id: u64, is_closed: bool) {
        if let Some(member) = self.members.get_mut(&id) {
            member.is_closed = is_closed;
        }
    }
}
