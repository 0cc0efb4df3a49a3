//! The I/O around one member: the work of the server's threads, event by event.

use std::error::Error;
use std::fmt::Display;

use etcd_base::disk::REBUILD;
use etcd_core::machine::{Effect, Request};
use etcd_core::raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};
use etcd_core::raft::{
    Actions, Connectivity, Core, CoreStatus, Fetch, Proposal, Rejected, Role, Write,
};
use etcd_storage::store::Checkpoint;
use etcd_storage::wal::WalError;

use super::{Event, SnapshotBody, World};
use crate::client::ClientResponse;
use crate::member::{Member, Reader, ToApply, Up, Writer};
use crate::random::{MILLISECOND, SECOND};
use crate::request::{MemberChange, Outcome};
use crate::swarm::{FaultKind, Implementation};

/// Keys whose compacted history is removed between two batches.
const PRUNED_KEYS_MAX: usize = 5;

impl World {
    pub(super) fn start(&mut self, id: u64) {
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
            member.start(&self.swarm, seed, self.now)
        };
        if member.has_bad_disk && started.as_ref().is_err_and(|why| why.contains(REBUILD)) {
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
        self.pump(id);
    }

    pub(super) fn up(&mut self, id: u64) -> Option<&mut Up> {
        self.members.get_mut(&id)?.up.as_mut()
    }

    pub(super) fn core(&self, id: u64) -> Option<&Core> {
        Some(&self.members.get(&id)?.up.as_ref()?.driver.core)
    }

    pub(super) fn status(&self, id: u64) -> CoreStatus {
        self.core(id).map(Core::status).unwrap_or_default()
    }

    pub(super) fn role(&self, id: u64) -> Role {
        self.core(id)
            .map_or(Role::Follower, |core| core.soft_state().role)
    }

    /// Feeds one input to a member that is up, and performs the resulting actions.
    pub(super) fn with(&mut self, id: u64, input: impl FnOnce(&mut Up)) {
        if let Some(up) = self.up(id) {
            up.poll_progress();
            input(up);
            self.pump(id);
        }
    }

    /// The result of a member's part, unless that has failed. Then the process ends, which is right if its disk was made
    /// to fail.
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
            // Only the request fails.
            Some(member) if member.has_bad_disk && text.contains("is damaged on disk") => {}
            Some(member) if member.has_bad_disk && text.contains(REBUILD) => {
                member.needs_rebuild = true;
                self.crash(id);
            }
            _ => self
                .checks
                .judge(|_| Err(format!("{id} fails when it {does}: {error}"))),
        }
        None
    }

    pub(super) fn propose(&mut self, at: u64, id: u64, data: bytes::Bytes, waiter: Writer) {
        self.with(at, |up| {
            up.driver.propose(Proposal {
                id,
                data,
                waiter,
                only_in_term: None,
            });
        });
    }

    // The raft thread.

    pub(super) fn tick(&mut self, id: u64) {
        let Some(member) = self.members.get(&id) else {
            return;
        };
        let (tick_every, incarnation) = (member.tick_every, member.incarnation);
        self.after(tick_every, tick_every + 1, Event::Tick(id, incarnation));
        let blocked = self
            .blocked
            .filter(|_| self.swarm.implementation(id) == Implementation::Current);
        self.with(id, |up| {
            up.driver.core.report_connectivity(Connectivity {
                undialable: blocked.into_iter().filter(|other| *other != id).collect(),
                is_blocked: blocked == Some(id),
            });
            up.driver.tick();
        });
        self.tick_leases(id);
    }

    pub(super) fn deliver(&mut self, mut message: Message, body: Option<SnapshotBody>) {
        self.filter_incoming(&mut message);
        let (from, to) = (message.from, message.to);
        let kind = message.get_msg_type();
        let facts = [
            from,
            to,
            kind as u64,
            message.term,
            message.index,
            message.commit,
        ];
        self.note(
            "deliver",
            &facts,
            format_args!(
                "{from} -> {to} {kind:?} term {} index {} of term {} commit {} reject {}, {} entries",
                message.term,
                message.index,
                message.log_term,
                message.commit,
                message.reject,
                message.entries.len(),
            ),
        );
        let outcome = self.step(message, body.as_ref());
        if let Some(SnapshotBody { incarnation, .. }) = body {
            let report = Event::ReportSnapshot {
                sender: from,
                incarnation,
                to,
                is_delivered: outcome.is_some_and(|outcome| outcome.is_ok()),
            };
            self.after(MILLISECOND, 10 * MILLISECOND, report);
        }
        self.pump(to);
    }

    /// Passes a message to its recipient's raft; `None` if that is down.
    fn step(
        &mut self,
        message: Message,
        body: Option<&SnapshotBody>,
    ) -> Option<Result<(), Rejected>> {
        let (from, to, kind) = (message.from, message.to, message.get_msg_type());
        let member = self.members.get(&to)?;
        let is_receiving = member.up.as_ref()?.is_receiving();
        let received = match body {
            Some(_) if is_receiving => return None,
            Some(body) => {
                let received = member.receive(message.get_snapshot(), &body.bytes);
                Some(self.unless_failed(to, "receives a snapshot", received)?)
            }
            None => None,
        };
        let up = self.up(to)?;
        up.poll_progress();
        let outcome = up.driver.step(message);
        match received {
            Some(received) if up.driver.core.takes_snapshot(received.applied().0) => {
                up.received = Some(Box::new(received));
            }
            Some(unneeded) => unneeded.discard(),
            None => {}
        }
        if let Err(rejected) = &outcome {
            self.note("rejected", &[to], format_args!("{to}: {rejected}"));
            if rejected.is_malformed() || matches!(rejected, Rejected::LostData { .. }) {
                self.checks
                    .judge(|_| Err(format!("{to} refuses {kind:?} of {from}: {rejected}")));
            }
        }
        Some(outcome)
    }

    /// Carries out all actions, and keeps disk and state machine busy.
    pub(super) fn pump(&mut self, id: u64) {
        while let Some(actions) = self.up(id).and_then(|up| up.driver.take_actions()) {
            self.observe(id, &actions);
            self.perform(id, actions);
        }
        self.start_work(id);
    }

    /// Notifies the checks.
    fn observe(&mut self, id: u64, actions: &Actions<Writer, Reader>) {
        let up = self.members.get(&id).and_then(|member| member.up.as_ref());
        let Some(core) = up.map(|up| &up.driver.core) else {
            return;
        };
        let status = core.status();
        let witnesses =
            self.witnesses_of((status.commit, core.term_at(status.commit).unwrap_or(0)));
        let checks = &mut self.checks;
        let mut verdict = Ok(());
        if let Some(state) = actions.state {
            self.trace.note(
                self.now,
                "state",
                &[id, state.term, state.leader, state.role as u64],
                format_args!("{id} {state:?}"),
            );
            if state.role == Role::Leader {
                self.summary.elections += 1;
                let newest = checks.committed.newest();
                let first = status.first_index;
                let term_at = |index| core.term_at(index);
                verdict = verdict.and(checks.one_leader.leads(id, state.term)).and(
                    checks
                        .leader_completeness
                        .leads(id, state.term, newest, first, term_at),
                );
            }
        }
        // What a leader commits is on the disks of a majority.
        if status.role == Role::Leader && status.commit > self.newest_durable {
            self.newest_durable = status.commit;
            let entry = (status.commit, core.term_at(status.commit).unwrap_or(0));
            let voters = core.conf_state().voters;
            verdict = verdict.and(checks.durable.commits(id, entry, (&voters, &witnesses)));
        }
        for (entry, _) in &actions.committed {
            verdict = verdict.and(checks.committed.commits(id, entry));
        }
        checks.judge(|checks| verdict.and(checks.monotone.is_at(&status)));
    }

    fn perform(&mut self, id: u64, actions: Actions<Writer, Reader>) {
        for line in &actions.lines {
            self.note("raft", &[], format_args!("{}", line.text));
            if let Some(blocked) = self.blocked
                && self.swarm.implementation(id) == Implementation::Current
                && line
                    .text
                    .contains(&format!("is transferring leadership to {blocked:x} "))
            {
                self.checks.judge(|_| {
                    Err(format!(
                        "nobody can dial the preferred member: {}",
                        line.text
                    ))
                });
            }
        }
        for message in actions.messages {
            self.send(message);
        }
        if let Some(request) = actions.witness {
            self.ask_store(id, request);
        }
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let incarnation = member.incarnation;
        if let Some(up) = &mut member.up {
            if let Some(write) = &actions.write
                && !actions.committed_by_write.is_empty()
            {
                let commits = (write.number, actions.committed_by_write);
                up.commits.push_back(commits);
            }
            up.to_write.extend(actions.write);
            if actions.install.is_some() {
                up.has_installed_snapshot = true;
                let received = up.received.take();
                up.to_apply.extend(received.map(ToApply::Snapshot));
            }
            up.commit(actions.committed);
        }
        for (reader, outcome) in actions.readers {
            self.let_read(id, reader, outcome.is_ok());
        }
        for (writer, reason) in actions.refused {
            self.reject(id, writer, reason);
        }
        for fetch in actions.fetches {
            self.after(10, 20 * MILLISECOND, Event::Fetched(id, incarnation, fetch));
        }
        for to in actions.snapshots_wanted {
            let offer = Event::OfferSnapshot(id, incarnation, to);
            self.after(0, 300 * MILLISECOND, offer);
        }
    }

    // The network.

    fn send(&mut self, mut message: Message) {
        if !self.filter_outgoing(&mut message) {
            return;
        }
        self.checks.judge(|checks| {
            checks.one_leader.sends(&message)?;
            checks.durable.votes(&message)?;
            checks.log_matching.sends(&message)
        });
        let (from, to) = (message.from, message.to);
        let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        let index = message.get_snapshot().get_metadata().index;
        let Some(sender) = self.members.get_mut(&from) else {
            return;
        };
        let incarnation = sender.incarnation;
        let body = match &mut sender.up {
            Some(up) if is_snapshot => up.snapshots_out.remove(&(to, index)),
            _ => None,
        };
        let body = body.map(|bytes| SnapshotBody { bytes, incarnation });
        let arrivals = self.net.arrivals(&message, self.now, &mut self.random);
        let is_up = |member: &Member| member.up.is_some();
        let is_lost = arrivals.is_empty() || !self.members.get(&to).is_some_and(is_up);
        if is_snapshot && arrivals.is_empty() {
            let report = Event::ReportSnapshot {
                sender: from,
                incarnation,
                to,
                is_delivered: false,
            };
            self.after(MILLISECOND, SECOND, report);
        } else if is_lost
            && self.random.one_in(4)
            // A request that is forwarded back to its origin still names that as its sender.
            && from != to
            && let Some(up) = self.up(from)
        {
            up.driver.report_unreachable(to);
        }
        for time in arrivals {
            let arrival = Event::Deliver(Box::new(message.clone()), body.clone());
            self.at(time, arrival);
        }
    }

    pub(super) fn offer_snapshot(&mut self, id: u64, to: u64) {
        let is_current = |id| self.swarm.implementation(id) == Implementation::Current;
        let is_native = is_current(id) && is_current(to);
        let Some(up) = self.up(id) else { return };
        let made = up.snapshot(is_native);
        let Some((checkpoint, body)) = self.unless_failed(id, "makes a snapshot", made) else {
            return self.with(id, |up| assert!(!up.driver.core.offer_snapshot(to, None)));
        };
        let Some(up) = self.up(id) else { return };
        let index = checkpoint.applied_index;
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = checkpoint.applied_term;
        metadata.set_conf_state(checkpoint.conf_state);
        up.snapshots_out.insert((to, index), body);
        let is_taken = up.driver.core.offer_snapshot(to, Some(snapshot));
        self.summary.snapshots += u64::from(is_taken);
        self.note(
            "snapshot",
            &[id, to],
            format_args!("{id} offers {to} one at {index}: {is_taken}"),
        );
        self.pump(id);
    }

    // The log thread, and reads of old entries.

    /// Starts a group of writes and a batch of entries, if there is something to do and none is under way.
    fn start_work(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let incarnation = member.incarnation;
        let stalled_until = member.disk_stalled_until;
        let crashes = member.is_to_crash_writing && !self.is_healed;
        let Some(up) = &mut member.up else { return };
        let starts_writing = up.writing.is_empty() && !up.to_write.is_empty();
        let starts_applying = !up.is_applying && !up.to_apply.is_empty();
        up.is_applying |= starts_applying;
        if starts_writing {
            let written = append(up);
            if self
                .unless_failed(id, "writes to its log", written)
                .is_none()
            {
                return;
            }
            let sync = self.random.between(100, self.swarm.sync_max);
            let done = (self.now + sync).max(stalled_until);
            self.at(done, Event::Synced(id, incarnation));
            if crashes {
                self.after(0, done - self.now, Event::Crash(id, incarnation));
            }
        }
        if starts_applying {
            self.after(50, self.swarm.apply_max, Event::Apply(id, incarnation));
        }
    }

    pub(super) fn synced(&mut self, id: u64) {
        let Some(up) = self.up(id) else { return };
        let synced = up.wal.sync();
        let writes = std::mem::take(&mut up.writing);
        if self.unless_failed(id, "syncs its log", synced).is_some() {
            for write in writes {
                self.persisted(id, write);
            }
        }
        self.pump(id);
    }

    fn persisted(&mut self, id: u64, write: Write) {
        self.note(
            "synced",
            &[id, write.number],
            format_args!("{id} write {}", write.number),
        );
        self.checks.judge(|checks| {
            checks.durable.syncs(id, &write);
            if let Some(hard_state) = &write.hard_state {
                checks.monotone.persisted(id, hard_state);
            }
            let first = write.entries.first().map_or(0, |entry| entry.index);
            let before = checks.durable.term_at(id, first.saturating_sub(1));
            checks.log_matching.holds(id, before, &write.entries)
        });
        let Some(up) = self.up(id) else { return };
        up.persisted = write.number;
        let is_next = |(by, _): &(u64, _)| *by == write.number;
        if up.commits.front().is_some_and(is_next) {
            let committed = up.commits.pop_front().unwrap_or_default().1;
            let checks = &mut self.checks;
            let verdict = committed.iter().try_for_each(|(entry, _)| {
                checks.committed.commits(id, entry)?;
                let place = (entry.index, entry.term);
                checks.durable.commits(id, place, (&[id], &[]))
            });
            checks.judge(|_| verdict);
            if let Some(up) = self.up(id) {
                up.commit(committed);
            }
        } else {
            up.poll_progress()
        }
        for message in write.messages {
            self.send(message);
        }
    }

    pub(super) fn fetched(&mut self, id: u64, fetch: &Fetch) {
        let bytes_max = self.swarm.fetch_bytes_max;
        let Some(up) = self.up(id) else { return };
        let Fetch { first, last, term } = *fetch;
        let read = match up.log_reader.read(first, last, term, bytes_max) {
            // The member gets a snapshot instead.
            Err(error) if error.is_corruption() && self.members[&id].has_bad_disk => Ok(Vec::new()),
            read => read,
        };
        let Some(entries) = self.unless_failed(id, "reads old entries", read) else {
            return;
        };
        self.summary.fetches += 1;
        self.note(
            "fetched",
            &[id, first, entries.len() as u64],
            format_args!("{id} {fetch:?}: {}", entries.len()),
        );
        self.with(id, |up| up.driver.core.fetched(fetch, entries));
    }

    // The apply thread.

    pub(super) fn apply(&mut self, id: u64) {
        for _ in 0..self.random.between(1, 12) {
            match self.up(id).and_then(|up| up.to_apply.pop_front()) {
                Some(ToApply::Entry(entry, writer)) => self.apply_entry(id, &entry, writer),
                Some(ToApply::Snapshot(received)) => {
                    let Some(up) = self.up(id) else { return };
                    let installed = up.install(*received);
                    self.unless_failed(id, "installs a snapshot", installed);
                    self.check_records(id);
                }
                None => break,
            }
        }
        let checkpoint_every = self.swarm.checkpoint_every;
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        let incarnation = member.incarnation;
        let Some(up) = &mut member.up else { return };
        up.is_applying = false;
        if let (Some(revision), _) = up.machine.prune(PRUNED_KEYS_MAX) {
            up.machine.finish_compaction(revision);
        }
        let applied = up.machine.applied_index();
        if applied >= up.store.applied_index() + checkpoint_every && up.checkpoint.is_none() {
            let revision = up.machine.publish().mvcc.revision();
            up.checkpoint = Some((up.machine.take_checkpoint(), revision));
            let done = Event::CheckpointDone(id, incarnation);
            self.after(MILLISECOND, SECOND / 5, done);
        }
        self.with(id, |up| up.driver.applied(applied));
        if !self.random.one_in(4) {
            self.tell_hub(id);
        }
    }

    fn apply_entry(&mut self, id: u64, entry: &Entry, writer: Option<Writer>) {
        let now = self.now;
        let Some(up) = self.up(id) else { return };
        let request = Request::of_entry(entry);
        let request_id = request.as_ref().map_or(0, |request| request.header.id);
        let applied = up.machine.apply(entry, request);
        let Some(applied) = self.unless_failed(id, "applies an entry", applied) else {
            return;
        };
        let extension = self.lease_extension(id);
        let Some(up) = self.up(id) else { return };
        let state = up.driver.core.soft_state();
        let led_term = u64::from(state.role == Role::Leader) * state.term;
        let milliseconds = up.milliseconds(now);
        if let Some(effect) = &applied.effect {
            effect.set_clock(&mut up.lease_clock, milliseconds, led_term, extension);
        }
        let mut configured = Ok(());
        if let Some(Effect::ConfigurationDecided(change)) = &applied.effect {
            let conf_state = up.driver.core.apply_conf_change(change);
            configured = conf_state
                .map(|conf_state| up.machine.set_conf_state(conf_state))
                .map_err(|error| format!("{id}: {change:?}: {error}"));
        }
        up.changes.extend(applied.changes.clone());
        let outcome = Outcome {
            revision: up.machine.publish().mvcc.revision(),
            has_changed: applied.changes.is_some(),
        };
        if let Some(Effect::LeaseGranted { id: lease, .. } | Effect::LeaseRevoked(lease)) =
            applied.effect
        {
            let effect = &applied.effect;
            self.note(
                "lease",
                &[id, lease.0 as u64],
                format_args!("{id} applies {effect:?}"),
            );
        }
        let is_accepted = applied.result.is_ok();
        let revoker = self.revokers.get(&request_id);
        let honours_unconfirmed = revoker.is_some_and(|leader| self.honours_unconfirmed(*leader));
        self.checks.judge(|checks| {
            configured?;
            checks
                .records
                .applies(applied.changes.as_deref().unwrap_or_default());
            checks
                .failed_writes
                .applies(request_id, entry.index, entry.term)?;
            if let Some(Effect::LeaseRevoked(lease)) = applied.effect {
                checks.leases.ends(lease, now, honours_unconfirmed)?;
            }
            let linearizable = &mut checks.linearizable;
            linearizable.applies(entry.index, request_id, applied, outcome)
        });
        if entry.entry_type == EntryType::EntryConfChange as i32 {
            self.follow_members(entry, is_accepted);
        }
        match writer {
            Some(Writer::Client(client, operation, _)) => {
                self.client_hears(client, operation, ClientResponse::Wrote(outcome));
            }
            Some(Writer::LeaseHolder(holder, called)) if is_accepted => {
                self.has_lease(holder, called);
            }
            Some(Writer::Renewal(lease, until)) => self.promise(lease, until, true),
            _ => {}
        }
    }

    /// Starts a member that was added, and stops one that was removed.
    fn follow_members(&mut self, entry: &Entry, is_accepted: bool) {
        let Some(change) = self.member_changes.get(&entry.data).copied() else {
            return;
        };
        self.note(
            "members",
            &[entry.index],
            format_args!("{change:?}: {is_accepted}"),
        );
        match change {
            // As etcd: a second to let the others know.
            MemberChange::Remove(out) if is_accepted && self.members.contains_key(&out) => {
                self.after(SECOND, SECOND + 1, Event::Leave(out, entry.index));
            }
            MemberChange::AddLearner(new) if is_accepted && !self.members.contains_key(&new) => {
                self.summary.member_changes += 1;
                let member = Member::new(new, self.swarm.voters, &self.swarm);
                self.members.insert(new, member);
                self.after(0, SECOND, Event::Start(new));
            }
            _ => {}
        }
    }

    // The checkpoint thread.

    pub(super) fn checkpoint_done(&mut self, id: u64) {
        let Some(up) = self.up(id) else { return };
        let Some((checkpoint, revision)) = up.checkpoint.take() else {
            return;
        };
        let written = make_durable(up, &checkpoint, revision);
        self.unless_failed(id, "writes a checkpoint", written);
        let applied = checkpoint.applied_index;
        self.note(
            "checkpoint",
            &[id, applied],
            format_args!("{id} at {applied}"),
        );
        self.pump(id);
    }
}

/// Appends all that is queued: one group, for one sync.
fn append(up: &mut Up) -> Result<(), WalError> {
    for write in up.to_write.drain(..) {
        if let Some(snapshot) = &write.snapshot {
            let metadata = snapshot.get_metadata();
            let conf_state = metadata.get_conf_state();
            up.wal
                .append_snapshot(metadata.index, metadata.term, conf_state)?;
        }
        up.wal.append(write.hard_state.as_ref(), &write.entries)?;
        up.writing.push(write);
    }
    Ok(())
}

/// Writes a checkpoint, records it in the log, and releases log files that no member needs.
fn make_durable(up: &mut Up, checkpoint: &Checkpoint, revision: i64) -> Result<(), Box<dyn Error>> {
    up.store.write(checkpoint)?;
    up.values.durable(revision);
    up.values.forget(&checkpoint.removed);
    let (index, term) = (checkpoint.applied_index, checkpoint.applied_term);
    let kept_behind = up.driver.core.checkpointed(index);
    up.wal
        .append_snapshot(index, term, &checkpoint.conf_state)?;
    up.wal.release_to(kept_behind);
    up.wal.obsolete(1)?.delete()?;
    Ok(())
}
