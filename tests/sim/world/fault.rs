//! Random faults and membership changes.

use etcd_base::types::MemberId;
use etcd_core::raft::Role;
use etcd_member::node::simulation::{Notice, Thread};

use super::{Event, World};
use crate::member::{Completion, Member, Writer};
use crate::random::{MILLISECOND, Micros, SECOND};
use crate::request::{MemberChange, members};
use crate::swarm::FaultKind;

/// Largest cluster a run grows to.
const MEMBERS_MAX: usize = 7;

impl World {
    pub(super) fn fault(&mut self) {
        if self.is_healed {
            return;
        }
        self.after(
            50 * MILLISECOND,
            self.swarm.fault_every_max,
            Event::FaultKind,
        );
        let Some(fault) = self.random.pick(&self.swarm.faults) else {
            return;
        };
        let up = self.members.values().filter(|member| member.up.is_some());
        let up: Vec<u64> = up.map(|member| member.id).collect();
        let Some(victim) = self.random.pick(&up) else {
            return;
        };
        self.note(
            "trouble",
            &[fault as u64, victim],
            format_args!("{fault:?} {victim}"),
        );
        match fault {
            FaultKind::Crash => {
                self.crash(victim);
                // After a power failure, nothing refuses connections.
                if !self.random.one_in(3) {
                    self.report_dead(victim, &up);
                }
            }
            FaultKind::FalseFailureHint => {
                let dead = self.leader().filter(|_| !self.random.one_in(4));
                let mut told = up;
                told.retain(|_| !self.random.one_in(4));
                self.report_dead(dead.unwrap_or(victim), &told);
            }
            FaultKind::CrashWriting => {
                if let Some(member) = self.members.get_mut(&victim) {
                    member.is_to_crash_writing = true;
                }
            }
            FaultKind::CrashAll => up.into_iter().for_each(|id| self.crash(id)),
            FaultKind::Split => self.split(&up),
            FaultKind::IsolateLeader => self.isolate_leader(&up),
            FaultKind::Clog => {
                let Some(other) = self.random.pick(&up) else {
                    return;
                };
                let until = self.now + self.random.between(SECOND / 2, 4 * SECOND);
                self.net.clog(victim, other, until);
            }
            FaultKind::Freeze => {
                let until = self.now + self.random.between(SECOND / 5, 4 * SECOND);
                if let Some(member) = self.members.get_mut(&victim) {
                    member.frozen_until = until;
                }
            }
            FaultKind::StallDisk => self.stall(victim, &[Thread::Wal], 5 * SECOND),
            FaultKind::StallThread => self.stall(victim, &Thread::ALL, 8 * SECOND),
            FaultKind::Lag => {
                let threads: &[_] = if self.swarm.overtakes_checkpoints {
                    &[Thread::Checkpoint]
                } else {
                    &[Thread::Apply, Thread::Apply, Thread::Checkpoint]
                };
                self.stall(victim, threads, 12 * SECOND);
                let time = self.random.between(SECOND, 4 * SECOND);
                self.after(0, 3 * SECOND, Event::Isolate(victim, time));
            }
            FaultKind::Stop => {
                self.notify(victim, Notice::Leave);
                if self.swarm.has_witness {
                    self.notify(victim, Notice::ReleaseWitness);
                }
                self.after(
                    0,
                    SECOND / 5,
                    Event::Stop(victim, self.members[&victim].incarnation),
                );
            }
            FaultKind::Defragment => {
                let node = self.up(victim).unwrap().pipeline.node.clone();
                self.call(victim, async move {
                    Completion::Defragmented(node.storage.defragment().await.is_ok())
                });
            }
            FaultKind::TearRecord => self.propose_large_entry(victim),
            FaultKind::CorruptOpenLog => self.corrupt_open_log(victim),
            FaultKind::ChangeUsers => self.change_users(victim),
            FaultKind::FailDisk => {
                if let Some(member) = self.members.get_mut(&victim) {
                    member.fail_disk(&mut self.random);
                }
            }
            FaultKind::Transfer => {
                let Some(to) = self.random.pick(&up) else {
                    return;
                };
                self.notify(victim, Notice::TransferLeader(to));
            }
            FaultKind::StoreOutage => self.store_outage(victim),
            FaultKind::ChangeMembers if self.swarm.has_witness => self.break_pair(victim),
            FaultKind::ChangeMembers => self.change_members(victim),
            FaultKind::BlockPeerPort => self.blocked = self.blocked.or(Some(victim)),
            FaultKind::CorruptDatabase | FaultKind::CorruptLog | FaultKind::FillDisk => {
                self.corruption(fault)
            }
        }
    }

    pub(super) fn crash(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        self.replicas.remove(id);
        member.crash(self.random.number());
        self.note("crash", &[id], format_args!("{id}"));
        self.restart_later(id);
    }

    /// Ends the process after an orderly stop. Sometimes the power fails afterwards.
    pub(super) fn exit(&mut self, id: u64) {
        self.reach("orderly_stop");
        self.note("exit", &[id], format_args!("{id}"));
        if self.random.one_in(2) {
            return self.crash(id);
        }
        self.replicas.remove(id);
        let member = self.members.get_mut(&id).unwrap();
        member.finish_background_work();
        (member.up, member.incarnation) = (None, member.incarnation + 1);
        self.restart_later(id);
    }

    fn restart_later(&mut self, id: u64) {
        self.end_receiving(id, false);
        self.checks.failed_writes.crashes(id);
        self.summary.crashes += 1;
        self.after(10 * MILLISECOND, 3 * SECOND, Event::Start(id));
    }

    /// Random stops would rarely hit the moment after a snapshot or a membership change.
    pub(super) fn sometimes_stop(&mut self, id: u64) {
        let odds = if self.swarm.overtakes_checkpoints {
            2
        } else {
            10
        };
        let may_stop =
            self.swarm.overtakes_checkpoints || self.swarm.faults.contains(&FaultKind::Stop);
        if !self.is_healed && may_stop && self.random.one_in(odds) {
            self.notify(id, Notice::Stop);
        }
    }

    /// Stalls one of these threads.
    fn stall(&mut self, id: u64, threads: &[Thread], time_max: Micros) {
        let thread = self.random.pick(threads).unwrap();
        let until = self.now + self.random.between(SECOND / 2, time_max);
        self.note(
            "stall",
            &[id, until],
            format_args!("{thread:?} of {id} until {until}"),
        );
        self.members.get_mut(&id).unwrap().stalled_until[thread as usize] = until;
    }

    pub(super) fn isolate(&mut self, id: u64, time: Micros) {
        if !self.is_healed {
            self.net
                .split(&[id], &Vec::from_iter(self.members.keys().copied()), false);
            self.at(self.now + time, Event::TailRepair);
        }
    }

    /// Sends failure hints, repeated for a while as the transport does.
    pub(super) fn report_dead(&mut self, dead: u64, told: &[u64]) {
        for &id in told.iter().filter(|id| **id != dead) {
            let incarnation = self.members[&id].incarnation;
            let first = self.random.between(0, self.net.quality.latency_max);
            for pause in [0, 2, 6, 14, 30, 62] {
                let time = self.now + first + pause * MILLISECOND;
                self.at(time, Event::FailureHint(id, incarnation, dead));
            }
        }
    }

    fn split(&mut self, up: &[u64]) {
        self.net.mend();
        let (mut here, mut there) = (Vec::new(), Vec::new());
        for &id in up {
            if self.random.one_in(2) {
                here.push(id)
            } else {
                there.push(id)
            }
        }
        let is_one_way = self.random.one_in(3);
        self.net.split(&here, &there, is_one_way);
        self.after(SECOND / 5, 6 * SECOND, Event::TailRepair);
    }

    fn isolate_leader(&mut self, up: &[u64]) {
        let Some(leader) = self.leader() else { return };
        let companion = self.random.pick(up).filter(|_| self.random.one_in(2));
        let is_isolated = |id: &u64| *id == leader || Some(*id) == companion;
        let (isolated, others): (Vec<u64>, Vec<u64>) = up.iter().copied().partition(is_isolated);
        let is_one_way = self.random.one_in(4);
        self.net.split(&isolated, &others, is_one_way);
        // A firewall that rejects instead of dropping.
        if self.random.one_in(2) {
            self.report_dead(leader, &others);
        }
        self.after(2 * SECOND, 6 * SECOND, Event::TailRepair);
    }

    /// The first member that leads, or believes that it does.
    pub(super) fn leader(&self) -> Option<u64> {
        let mut ids = self.members.keys().copied();
        ids.find(|&id| self.role(id) == Role::Leader && !self.is_outsider(id))
    }

    /// A member that was removed by the entry at `index` stops for good, once one that stays has
    /// the commit on its disk. Until then the vote of the removed one may be needed: the change is
    /// committed by the members before it.
    pub(super) fn leave(&mut self, id: u64, index: u64) {
        let knows = |member: &Member| {
            member.up.as_ref().is_some_and(|up| {
                let membership = up.view().membership.clone();
                let stays = !membership.is_removed(MemberId(member.id));
                let commit = self.checks.durable.commit(member.id);
                let known = commit.max(up.pipeline.node.status().checkpoint_index);
                stays && membership.is_removed(MemberId(id)) && index <= known
            })
        };
        if !self.members.values().any(knows) {
            self.after(SECOND, SECOND + 1, Event::Leave(id, index));
            return;
        }
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        if !member.is_gone {
            member.is_gone = true;
            member.crash(0);
            self.note("leave", &[id], format_args!("{id}"));
        }
    }

    /// Proposes a change at the leader, or now and then at another member.
    fn change_members(&mut self, somebody: u64) {
        let Some(leader) = self.leader() else { return };
        let status = self.status(leader);
        let Some(up) = self.up(leader) else { return };
        let (voters, learners) = members(&up.view());
        let at = if self.random.one_in(4) {
            somebody
        } else {
            leader
        };
        let has_caught_up = |id: &u64| {
            status
                .progress
                .iter()
                .any(|member| member.id == *id && member.matched >= status.commit)
        };
        let ready: Vec<u64> = learners.iter().copied().filter(has_caught_up).collect();
        let change = match (self.random.pick(&ready), self.random.between(0, 3)) {
            (Some(learner), 0 | 1) => MemberChange::Promote(learner),
            (None, 0) if voters.len() + learners.len() < MEMBERS_MAX => {
                self.next_member += 1;
                MemberChange::AddLearner(self.next_member - 1)
            }
            _ => {
                // etcd rejects the removal of the last voter before it is proposed.
                let may_go = if voters.len() > 1 { voters } else { Vec::new() };
                let everybody: Vec<u64> = may_go.into_iter().chain(learners).collect();
                let Some(one) = self.random.pick(&everybody) else {
                    return;
                };
                MemberChange::Remove(one)
            }
        };
        self.propose_change(at, change);
    }

    pub(super) fn propose_change(&mut self, at: u64, change: MemberChange) {
        self.note("propose", &[at], format_args!("{change:?} at {at}"));
        let id = self.next_id();
        let data = change.encode(id);
        self.member_changes.insert(data.clone(), change);
        self.propose(at, id, data, Writer::Nobody);
    }
}
