//! The scheduler: starts members, decides when each of their threads takes its next step, and
//! completes calls.

use std::fmt::Display;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etcd_base::disk::REBUILD;
use etcd_base::mutation::{Mutation, is_mutated};
use etcd_core::raft::{Connectivity, Core, CoreStatus, Proposal, Role};
use etcd_member::node::simulation::{Notice, Thread};

use super::{Event, World};
use crate::member::{Completion, EPOCH, Up, Writer};
use crate::random::{MILLISECOND, Micros, SECOND};
use crate::request::MemberChange;
use crate::swarm::{FaultKind, Implementation};

impl World {
    pub(super) fn start(&mut self, id: u64) {
        if self.is_outsider(id) || self.waits_for_space(id) {
            return;
        }
        let seed = self.random.number();
        let tick_every = self.random.between(80, 120) * MILLISECOND;
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        if member.up.is_some() || member.is_gone {
            return;
        }
        member.incarnation += 1;
        member.tick_every = tick_every;
        let incarnation = member.incarnation;
        let may_fail = self.swarm.faults.contains(&FaultKind::FailDisk) && !self.is_healed;
        if may_fail && self.random.one_in(4) {
            member.fail_disk(&mut self.random);
        }
        let started = if member.needs_rebuild {
            Err(format!("a rebuild was requested: {REBUILD}"))
        } else {
            member.start(&self.swarm, seed)
        };
        if let Err(why) = &started
            && member.has_bad_disk
            && why.contains(REBUILD)
        {
            self.note("corrupt", &[id], format_args!("{id}: {why}"));
            self.reach_if_unreadable("unreadable_at_start", why);
            return self.repair(id);
        }
        let is_removal =
            |change: &MemberChange| matches!(change, MemberChange::Remove(out) if *out == id);
        if let Err(why) = &started
            && why.contains("permanently removed")
            && self.member_changes.values().any(is_removal)
        {
            // It crashed before it left.
            member.is_gone = true;
            self.note("leave", &[id], format_args!("{id}: {why}"));
            return;
        }
        let Some(found) = self.unless_failed(id, "starts", started) else {
            return;
        };
        let status = self.status(id);
        self.note(
            "start",
            &[id, incarnation],
            format_args!("{id}: {status:?}"),
        );
        self.checks.judge(|checks| {
            checks.durable.restarts(id, &found)?;
            checks.monotone.restarts(&status)
        });
        self.after(0, tick_every, Event::Tick(id, incarnation));
        self.connect_replicas(id);
        self.schedule(id);
    }

    pub(super) fn up(&mut self, id: u64) -> Option<&mut Up> {
        self.members.get_mut(&id)?.up.as_mut()
    }

    pub(super) fn core(&self, id: u64) -> Option<&Core> {
        self.members.get(&id)?.up.as_ref()?.pipeline.core()
    }

    pub(super) fn status(&self, id: u64) -> CoreStatus {
        self.core(id).map(Core::status).unwrap_or_default()
    }

    pub(super) fn role(&self, id: u64) -> Role {
        self.core(id)
            .map_or(Role::Follower, |core| core.soft_state().role)
    }

    /// Feeds one input to a member that is up.
    pub(super) fn with(&mut self, id: u64, input: impl FnOnce(&mut Up)) {
        if let Some(up) = self.up(id) {
            input(up);
            self.schedule(id);
        }
    }

    /// The result of a member's part, unless that has failed. Then the process ends, which is right
    /// if its disk was made to fail.
    pub(super) fn unless_failed<T>(
        &mut self,
        id: u64,
        does: &str,
        result: Result<T, impl Display>,
    ) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        self.note("failed", &[id], format_args!("{id} {does}: {error}"));
        let text = error.to_string();
        match self.members.get_mut(&id) {
            Some(member) if member.has_failing_disk => self.crash(id),
            Some(member) if member.is_full && text.to_lowercase().contains("no space") => {
                self.crash(id)
            }
            Some(member) if member.volume.is_some() && text.to_lowercase().contains("no space") => {
                self.ran_out_of_space(id, does, &text)
            }
            // Only the request fails.
            Some(member) if member.has_bad_disk && text.contains("is damaged on disk") => {}
            Some(member) if member.has_bad_disk && text.contains(REBUILD) => {
                member.needs_rebuild = true;
                self.crash(id);
            }
            _ => self
                .checks
                .judge(|_| Err(format!("failure: {id} {does}: {error}"))),
        }
        None
    }

    pub(super) fn notify(&mut self, id: u64, notice: Notice) {
        self.with(id, |up| up.pipeline.notify(notice));
    }

    pub(super) fn propose(&mut self, at: u64, id: u64, data: Bytes, writer: Writer) {
        self.propose_in(None, at, id, data, writer);
    }

    pub(super) fn propose_in(
        &mut self,
        only_in_term: Option<u64>,
        at: u64,
        id: u64,
        data: Bytes,
        writer: Writer,
    ) {
        let changes_members = self.member_changes.contains_key(&data);
        let Some(up) = self.up(at) else { return };
        let connection = match &writer {
            Writer::Client(.., connection) if !is_mutated(Mutation::RepeatAbandoned) => {
                Some(connection.clone())
            }
            _ => None,
        };
        let response = up.pipeline.propose(
            Proposal {
                id,
                data,
                waiter: (),
                only_in_term,
            },
            changes_members,
            // A burst of revocations would never pass a queue of one.
            !matches!(writer, Writer::Client(..)),
        );
        let call = async move { Completion::Write(writer, response.await) };
        up.calls.push((connection, Box::pin(call)));
        self.poll_calls(at);
    }

    pub(super) fn call(&mut self, at: u64, call: impl Future<Output = Completion> + 'static) {
        if let Some(up) = self.up(at) {
            up.calls.push((None, Box::pin(call)));
            self.poll_calls(at);
        }
    }

    pub(super) fn poll_calls(&mut self, id: u64) {
        let Some(up) = self.up(id) else { return };
        let (mut completed, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
        up.calls.retain_mut(
            |(connection, call)| match call.as_mut().poll(&mut context) {
                Poll::Pending => connection.as_ref().is_none_or(|it| it.strong_count() > 0),
                Poll::Ready(completion) => {
                    completed.push(completion);
                    false
                }
            },
        );
        for completion in completed {
            match completion {
                Completion::Write(writer, response) => self.written(id, writer, response),
                Completion::Read(reader, may_read) => self.let_read(id, reader, may_read),
                Completion::Snapshot(to, made) => self.offer_snapshot(id, to, made),
                Completion::Offered(Some(message), body) => self.send(*message, Some(body)),
                Completion::Received(is_delivered) => self.end_receiving(id, is_delivered),
                Completion::Defragmented(true) => self.reach("defragmentation"),
                Completion::Offered(None, _) | Completion::Defragmented(false) => {}
            }
        }
        self.schedule(id);
    }

    /// The timers of the transport and of the lease task.
    pub(super) fn tick(&mut self, id: u64) {
        let Some(member) = self.members.get(&id) else {
            return;
        };
        let (tick_every, incarnation) = (member.tick_every, member.incarnation);
        self.after(tick_every, tick_every + 1, Event::Tick(id, incarnation));
        let mut connectivity = Connectivity::default();
        if self.swarm.implementation(id) == Implementation::Current {
            // The transport takes a while to notice a partition, so only lasting ones count.
            let is_cut_off = |other: u64| {
                (self.is_outsider(id) || self.is_outsider(other)) && !self.reaches(id, other)
            };
            let others = self.members.keys().copied().filter(|other| *other != id);
            let undialable = others.filter(|it| self.blocked == Some(*it) || is_cut_off(*it));
            connectivity.undialable = undialable.collect();
            connectivity.is_blocked = self.blocked == Some(id);
        }
        self.with(id, |up| up.pipeline.set_connectivity(connectivity));
        if !self.outage.absent.is_empty() {
            self.dial(id);
        }
        self.tick_leases(id);
        self.tick_space(id);
    }

    /// Schedules a step for each thread that has become runnable. Its delay stands for the time
    /// that the step takes.
    fn schedule(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let (Some(up), mut events) = (&mut member.up, Vec::new()) else {
            return;
        };
        for thread in Thread::ALL {
            let scheduled = &mut up.scheduled[thread as usize];
            if scheduled.is_some_and(|(due, _)| due <= self.now) {
                continue;
            }
            let Some(due) = up.pipeline.due(thread) else {
                continue;
            };
            let due = self.now.max((due - *EPOCH).as_micros() as Micros);
            if scheduled.is_some_and(|(known, _)| known <= due) {
                continue;
            }
            let is_syncing = thread == Thread::Wal && up.pipeline.is_syncing();
            let (low, high) = match thread {
                Thread::Wal if is_syncing => (100, self.swarm.sync_max),
                Thread::Raft | Thread::Wal => (1, 30),
                Thread::Apply | Thread::Watch => (50, self.swarm.apply_max),
                Thread::Fetch => (10, 20 * MILLISECOND),
                Thread::Checkpoint | Thread::Background => (MILLISECOND, SECOND / 10),
            };
            let time = due + self.random.between(low, high);
            *scheduled = Some((due, time));
            events.push((time, Event::Step(id, member.incarnation, thread, time)));
            if is_syncing && member.is_to_crash_writing && !self.is_healed {
                events.push((
                    self.random.between(due, time),
                    Event::Crash(id, member.incarnation),
                ));
            }
        }
        for (time, event) in events {
            self.at(time, event);
        }
    }

    /// Takes the step that was scheduled for `time`, unless an earlier one has replaced it.
    pub(super) fn step(&mut self, id: u64, thread: Thread, time: Micros) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let is_current =
            |up: &&mut Up| up.scheduled[thread as usize].is_some_and(|it| it.1 == time);
        let Some(up) = member.up.as_mut().filter(is_current) else {
            return;
        };
        let (stalled_until, incarnation) =
            (member.stalled_until[thread as usize], member.incarnation);
        if stalled_until > self.now {
            return self.at(stalled_until, Event::Step(id, incarnation, thread, time));
        }
        up.scheduled[thread as usize] = None;
        if thread == Thread::Wal && self.tears(id) {
            return;
        }
        let Some(up) = self.up(id) else { return };
        let (outputs, outcome) = up.pipeline.step(thread);
        let has_stopped = up.pipeline.has_stopped();
        if thread == Thread::Apply && up.pipeline.is_blocked(thread) {
            self.reach("blocked_apply");
        }
        self.observe(id, thread, outputs);
        // A checker may have met the same disk failure first.
        if self.up(id).is_none() {
            return;
        }
        if let Err(error) = outcome {
            self.unless_failed(id, &format!("runs {thread:?}"), Err::<(), _>(error));
            if self.up(id).is_some() {
                self.crash(id);
            }
        } else if has_stopped {
            self.exit(id);
        } else if matches!(thread, Thread::Raft | Thread::Apply | Thread::Checkpoint) {
            self.poll_calls(id);
        } else {
            self.schedule(id);
        }
    }
}
