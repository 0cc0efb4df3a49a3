//! Small disks under the server's policy (ADR 44). A client fills them with long keys, another
//! program takes the free space at any write, and an operator answers the alarm with a deletion and
//! a compaction.
//!
//! A single member never ends for lack of space, unless its reserve is stolen. No member does so
//! again and again.

use std::sync::Arc;

use etcd_base::pb::etcdserverpb::alarm_request::AlarmAction;
use etcd_base::pb::etcdserverpb::request_op::Request;
use etcd_base::pb::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::machine::{Applied, Command, Effect};
use etcd_core::raft::Role;
use etcd_core::reaction::disk_space::Growth;
use etcd_core::reaction::full_disk::{self, FullDiskAction, Necessity, VoterReport};
use etcd_core::reaction::space_alarm::{self, AlarmSource, AlarmVerdict};
use etcd_member::node::simulation::{Notice, Space};

use super::{Event, World};
use crate::member::{Member, Writer};
use crate::random::SECOND;
use crate::request::{compact, encode, grant, revoke};
use crate::swarm::{FaultKind, Swarm};

/// The keys that are written at each tick of the leader.
const KEYS: u64 = 32;
const KEY_BYTES: usize = 200;
/// The lease of every other key, until it expires or is revoked.
const LEASE: LeaseId = LeaseId(1 << 40);
const LEASE_SECONDS: i64 = 12;
/// The client waits beyond this many entries: the reserve does not grow for what is not applied
/// yet.
const UNAPPLIED_MAX: u64 = 4;
/// One with a reserve, and one to see if the files have room inside.
const FAILURES_MAX: u64 = 2;

impl Swarm {
    pub(super) fn limit_disks(&mut self, is_single: bool) {
        use FaultKind::{ChangeMembers, Crash, CrashWriting, Defragment, FailDisk, Stop};
        (self.wal_segment_bytes, self.disk_bytes) = (512 << 10, Some(4 << 20));
        // As in the server, only a lack of space shortens the log.
        self.catch_up_bytes = 1 << 30;
        self.voters = if is_single { 1 } else { 3 };
        self.faults.retain(|it| match it {
            Crash | CrashWriting | Stop | Defragment => true,
            ChangeMembers | FailDisk => false,
            _ => !is_single,
        });
    }
}

impl World {
    /// Whether a member that is about to start waits instead, as in `Repairer::wait_for_space`.
    pub(super) fn waits_for_space(&mut self, id: u64) -> bool {
        let is_down = |it: &&Member| it.up.is_none() && !it.is_gone;
        let member = self.members.get(&id).filter(is_down);
        let Some(volume) = member.and_then(|it| it.volume.clone()) else {
            return false;
        };
        self.run_other_program(id);
        let is_needed = self.necessity(id) != Necessity::Dispensable;
        let member = self.members.get_mut(&id).unwrap();
        volume.mount(&member.settings);
        let now = volume.measure(&member.settings);
        if now.free_bytes + now.reserve_bytes >= member.settings.wal_segment_bytes / 8 {
            volume.usage.lock().failures = 0;
        }
        let space = Space::at_start(Arc::new(volume), &member.settings, now);
        let (is_futile, is_short) = (space.is_futile(), space.is_short);
        member.start_space = Some(space);
        if is_futile {
            self.reach("wait_after_no_space");
        }
        let waits = is_futile || is_short && !is_needed;
        if waits {
            self.after(SECOND / 10, SECOND / 5, Event::Start(id));
        }
        waits
    }

    /// As `RepairClient::necessity`.
    fn necessity(&self, id: u64) -> Necessity {
        let voters = Vec::from_iter((1..=self.swarm.voters).map(MemberId));
        let reached_by = |id: u64| voters.iter().filter(move |it| self.reaches(id, it.0));
        let reports = reached_by(id).map(|&voter| {
            let node = &self.members[&voter.0].up.as_ref().unwrap().pipeline.node;
            VoterReport {
                id: voter,
                is_full: node.disk_space().is_full,
                is_leader: self.role(voter.0) == Role::Leader,
                connected: reached_by(voter.0).copied().collect(),
                wins_witness: false,
            }
        });
        full_disk::necessity(MemberId(id), &voters, &Vec::from_iter(reports))
    }

    fn set_alarm(&mut self, at: u64, action: AlarmAction, member_id: u64) {
        let alarm = AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        };
        self.submit(at, Command::Alarm(alarm));
    }

    /// The tasks `full_disk` and `space`.
    pub(super) fn tick_space(&mut self, id: u64) {
        let Some(volume) = self.members[&id].volume.clone() else {
            return;
        };
        self.run_other_program(id);
        let (necessity, status) = (self.necessity(id), self.status(id));
        let Member { up, settings, .. } = self.members.get_mut(&id).unwrap();
        let Some(up) = up else { return };
        let stalled = up.commits.stalled_members(&status);
        let space = up.space.as_mut().unwrap();
        let checked = space.check(|| volume.measure(settings));
        let (now, state) = (volume.measure(settings), up.pipeline.node.disk_space());
        let alarms = up.view().alarms.list(AlarmType::Nospace as i32);
        let has_alarm = alarms.iter().any(|it| it.member_id == id);
        let first = settings
            .wal_dir
            .join("0000000000000000-0000000000000000.wal");
        let is_shortened = self.members[&id].disk.content(&first).is_err();
        let text = format_args!("{id}: {now:?} {state:?} {checked:?}");
        self.note("space", &[id, now.free_bytes], text);
        if is_shortened && state.is_tight && self.swarm.voters > 1 {
            self.reach("shortened_wal");
        }
        if now.free_bytes == 0 && checked.growth == Growth::Fits {
            self.reach("writes_on_full_disk");
        }
        let has_leader = self.status(id).leader != 0;
        let action = full_disk::action(checked.growth, necessity, has_alarm);
        let blocks_writes = action == FullDiskAction::BlockWrites;
        if blocks_writes && !has_alarm && has_leader {
            self.set_alarm(id, AlarmAction::Activate, id);
        }
        let is_leader = self.role(id) == Role::Leader;
        for owner in alarms.iter().map(|it| it.member_id) {
            let source = if owner == id {
                AlarmSource::ThisMember
            } else if self.reaches(id, owner) && !stalled.contains(&MemberId(owner)) {
                AlarmSource::ConnectedMember
            } else {
                AlarmSource::AbsentMember
            };
            if space_alarm::judge(source, !blocks_writes, is_leader) == AlarmVerdict::Disarm {
                self.set_alarm(id, AlarmAction::Deactivate, owner);
            }
        }
        if action == FullDiskAction::Stop {
            self.reach("stop_for_space");
            self.notify(id, Notice::Stop);
        }
        let has_outsider = self.outage.outsiders.iter().any(|it| self.is_running(*it));
        if (!self.is_healed || has_outsider) && self.leader() == Some(id) {
            self.use_space(id);
        }
        self.poll_calls(id);
    }

    fn run_other_program(&mut self, id: u64) {
        let mut usage = self.members[&id].volume.as_ref().unwrap().usage.lock();
        if self.is_outsider(id) {
            usage.fill();
        } else if self.is_healed {
            (usage.total_bytes, usage.foreign_bytes) = (1 << 30, 0);
            (usage.fills_in, usage.is_greedy) = (None, false);
        } else if usage.foreign_bytes > 0 && self.random.one_in(40) {
            (usage.foreign_bytes, usage.is_greedy) = (0, false);
        } else if usage.foreign_bytes > 0 {
            usage.fill();
        } else if self.now > 2 * SECOND && self.random.one_in(150) {
            usage.fills_in = Some(self.random.between(0, 100));
            usage.is_greedy = self.random.one_in(4);
            usage.was_greedy |= usage.is_greedy;
        }
    }

    /// The client and the operator.
    fn use_space(&mut self, id: u64) {
        let (request, last_index) = (self.next_id(), self.status(id).last_index);
        let Some(machine) = self.up(id).and_then(|up| up.pipeline.machine()) else {
            return;
        };
        let (view, has_lease) = (machine.publish(), machine.leases().get(LEASE).is_some());
        if view.alarms.is_raised(AlarmType::Nospace) {
            match self.random.between(0, 10) {
                0 => {
                    // All keys, or some on every page.
                    let end = self.random.pick(&["bulk/1", "bulk/2"]).unwrap();
                    let delete = DeleteRangeRequest {
                        key: "bulk/".into(),
                        range_end: end.into(),
                        prev_kv: false,
                    };
                    self.submit(id, Command::DeleteRange(delete));
                }
                1 => {
                    let data = compact(request, view.mvcc.revision());
                    self.propose(id, request, data, Writer::Nobody);
                }
                2 => self.propose(id, request, revoke(request, LEASE.0), Writer::Nobody),
                _ => {}
            }
        } else if !has_lease && self.random.one_in(2) {
            let data = grant(request, LEASE.0, LEASE_SECONDS);
            self.propose(id, request, data, Writer::Nobody);
        } else if last_index <= view.applied_index + UNAPPLIED_MAX {
            let put = |number| PutRequest {
                key: format!(
                    "{:KEY_BYTES$}",
                    format!("bulk/{}/{request}/{number}", number % 2)
                )
                .into(),
                lease: if has_lease && number % 2 == 1 {
                    LEASE.0
                } else {
                    0
                },
                ..PutRequest::default()
            };
            let puts = (0..KEYS).map(|number| RequestOp {
                request: Some(Request::RequestPut(put(number))),
            });
            let txn = TxnRequest {
                success: puts.collect(),
                ..TxnRequest::default()
            };
            self.submit(id, Command::Txn(txn));
        }
    }

    pub(super) fn submit(&mut self, at: u64, command: Command) {
        let request = self.next_id();
        self.propose(at, request, encode(request, command), Writer::Nobody);
    }

    /// Counts the entries that need space on a full disk.
    pub(super) fn applied_on_full_disk(&mut self, id: u64, applied: &Applied) {
        let is_full = (self.up(id)).is_some_and(|up| up.pipeline.node.disk_space().is_full);
        let is_large = (applied.changes.as_ref()).is_some_and(|it| it.len() > 10 * KEYS as usize);
        match applied.effect {
            _ if !is_full => {}
            Some(Effect::CompactionScheduled { .. }) => self.reach("compaction_on_full_disk"),
            Some(Effect::LeaseRevoked(_)) if is_large => self.reach("revocation_on_full_disk"),
            _ if is_large => self.reach("deletion_on_full_disk"),
            _ => {}
        }
    }

    pub(super) fn ran_out_of_space(&mut self, id: u64, does: &str, error: &str) {
        // The member rejects it and goes on.
        if does == "receives a snapshot" {
            return;
        }
        let member = &self.members[&id];
        member.start_space.as_ref().unwrap().ran_out();
        let mut usage = member.volume.as_ref().unwrap().usage.lock();
        usage.failures += 1;
        if usage.failures > FAILURES_MAX || self.swarm.voters == 1 && !usage.was_greedy {
            let count = usage.failures;
            let verdict = Err(format!("space: {id} {does}, failure {count}: {error}"));
            self.checks.judge(|_| verdict);
        }
        drop(usage);
        self.crash(id);
    }
}
