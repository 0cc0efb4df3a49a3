//! Passes what a step has done to the checkers and to the rest of the world.

use etcd_core::machine::{Applied, Effect, Request};
use etcd_core::raft::eraftpb::{Entry, EntryType};
use etcd_core::raft::{Role, SoftState, Write};
use etcd_member::node;
use etcd_member::node::simulation::{Output, Thread};

use super::{Event, World};
use crate::checks::Verdict;
use crate::member::Member;
use crate::random::{MILLISECOND, SECOND};
use crate::request::{MemberChange, Outcome};
use crate::swarm::Implementation;

impl World {
    pub(super) fn observe(&mut self, id: u64, thread: Thread, outputs: Vec<Output>) {
        let is_stranger = self.is_stranger(id);
        for output in outputs {
            match output {
                Output::Send(message) => self.send(*message, None),
                _ if is_stranger => {}
                Output::SnapshotWanted(to) => {
                    let make = Event::MakeSnapshot(id, self.members[&id].incarnation, to);
                    self.after(0, 300 * MILLISECOND, make);
                }
                Output::Witness(request) => self.ask_store(id, request),
                Output::State(state) => self.changed_state(id, state),
                Output::Committed(entry) => {
                    if entry.entry_type == EntryType::EntryConfChange as i32 && entry.term > 1 {
                        self.sometimes_stop(id);
                    }
                    self.checks.judge(|it| it.committed.commits(id, &entry))
                }
                Output::Installing => {
                    self.members
                        .entry(id)
                        .and_modify(|it| it.has_new_database = true);
                    self.note("install", &[id], format_args!("{id}"));
                }
                Output::Fetching => self.summary.fetches += 1,
                Output::Line(text) => self.logged(id, &text),
                Output::Malformed(reason) => self
                    .checks
                    .judge(|_| Err(format!("malformed message: {id}: {reason}"))),
                Output::Synced(write) => self.synced(id, &write),
                Output::Applied(entry, applied, revision) => {
                    self.applied(id, &entry, *applied, revision)
                }
            }
        }
        if thread == Thread::Raft && self.core(id).is_some_and(|it| it.is_write_queue_full()) {
            self.reach("backpressure");
        }
        let verdict = match thread {
            _ if is_stranger => Ok(()),
            Thread::Raft => self.check_raft(id),
            Thread::Apply => self.check_users(id),
            Thread::Checkpoint => {
                let is_installed = |it: &node::simulation::Pipeline| {
                    it.snapshot_index() > 0
                        && it.snapshot_index() == it.node.status().checkpoint_index
                };
                if self.up(id).is_some_and(|up| is_installed(&up.pipeline)) {
                    self.check_records(id);
                    self.sometimes_stop(id);
                }
                Ok(())
            }
            _ => Ok(()),
        };
        self.checks.judge(|_| verdict);
    }

    fn changed_state(&mut self, id: u64, state: SoftState) {
        self.note(
            "state",
            &[id, state.term, state.leader, state.role as u64],
            format_args!("{id} {state:?}"),
        );
        let core = self.members[&id]
            .up
            .as_ref()
            .and_then(|up| up.pipeline.core());
        let Some(core) = core.filter(|_| state.role == Role::Leader) else {
            return;
        };
        self.summary.elections += 1;
        self.checks.judge(|checks| {
            checks.one_leader.leads(id, state.term)?;
            let (newest, first) = (checks.committed.newest(), core.status().first_index);
            checks
                .leader_completeness
                .leads(id, state.term, newest, first, |index| core.term_at(index))
        });
    }

    fn check_raft(&mut self, id: u64) -> Verdict {
        let pipeline = self.members[&id].up.as_ref().map(|up| &up.pipeline);
        let Some((pipeline, core)) = pipeline.and_then(|it| Some((it, it.core()?))) else {
            return Ok(());
        };
        let (status, conf_state, published) =
            (core.status(), core.conf_state(), pipeline.node.status());
        let index = published.applied_index.max(pipeline.snapshot_index());
        self.checks.configuration.has(id, index, &conf_state)?;
        if index == published.applied_index
            && (published.role == node::Role::Learner) != conf_state.learners.contains(&id)
        {
            return Err(format!(
                "role: {id} reports {:?} in {conf_state:?}",
                published.role
            ));
        }
        // What a leader commits is on the disks of a majority.
        if status.role == Role::Leader && status.commit > self.newest_durable {
            self.newest_durable = status.commit;
            let entry = (status.commit, core.term_at(status.commit).unwrap_or(0));
            self.checks.durable.commits(
                id,
                entry,
                (&conf_state.voters, &self.witnesses_of(entry)),
            )?;
        }
        self.checks.monotone.is_at(&status)
    }

    fn logged(&mut self, id: u64, text: &str) {
        self.note("raft", &[], format_args!("{text}"));
        if let Some(blocked) = self.blocked
            && self.swarm.implementation(id) == Implementation::Current
            && text.contains(&format!("is transferring leadership to {blocked:x} "))
        {
            self.checks
                .judge(|_| Err(format!("nobody can dial the preferred member: {text}")));
        }
    }

    fn synced(&mut self, id: u64, write: &Write) {
        self.note(
            "synced",
            &[id, write.number],
            format_args!("{id} write {}", write.number),
        );
        let state = self.core(id).map(|core| core.soft_state());
        let led_term = state.filter(|it| it.role == Role::Leader).map(|it| it.term);
        let own = write.entries.iter().filter(|it| Some(it.term) == led_term);
        for request in own.filter_map(Request::of_entry) {
            self.checks.failed_writes.appends(request.header.id, id);
        }
        self.checks.judge(|checks| {
            checks.durable.syncs(id, write);
            if let Some(hard_state) = &write.hard_state {
                checks.monotone.persisted(id, hard_state);
            }
            let first = write.entries.first().map_or(0, |entry| entry.index);
            let before = checks.durable.term_at(id, first.saturating_sub(1));
            checks.log_matching.holds(id, before, &write.entries)
        });
    }

    fn applied(&mut self, id: u64, entry: &Entry, applied: Applied, revision: i64) {
        let (now, is_accepted) = (self.now, applied.result.is_ok());
        let request_id = Request::of_entry(entry).map_or(0, |request| request.header.id);
        let outcome = Outcome {
            revision,
            has_changed: applied.changes.is_some(),
        };
        if let Some(effect) = &applied.effect {
            self.note(
                "effect",
                &[id, entry.index],
                format_args!("{id} applies {}: {effect:?}", entry.index),
            );
        }
        self.applied_on_full_disk(id, &applied);
        let Some(up) = self.up(id) else { return };
        match &applied.effect {
            Some(Effect::LoggedIn { token, .. }) => up.tokens.push((entry.index, token.clone())),
            Some(Effect::TokensEnded(_)) => self.password_changes.extend([entry.index]),
            Some(Effect::CompactionScheduled { .. })
                if up.pipeline.node.repairs.corrupt_values() > 0 =>
            {
                self.reach("compaction_with_lost_records")
            }
            Some(Effect::ConfigurationDecided(change)) if is_accepted => {
                if up.pipeline.core().is_none() {
                    self.reach("member_change_during_stop");
                } else if entry.index < up.pipeline.snapshot_index() {
                    self.reach("member_change_after_snapshot");
                }
                self.checks.configuration.applies(entry.index, change);
            }
            _ => {}
        }
        let revoker = self.revokers.get(&request_id);
        let honours_unconfirmed = revoker.is_some_and(|leader| self.honours_unconfirmed(*leader));
        self.checks.judge(|checks| {
            checks
                .records
                .applies(applied.changes.as_deref().unwrap_or_default());
            checks
                .failed_writes
                .applies(request_id, entry.index, entry.term)?;
            if let Some(Effect::LeaseRevoked(lease)) = applied.effect {
                checks.leases.ends(lease, now, honours_unconfirmed)?;
            }
            if let Some(Effect::CompactionScheduled { revision, .. }) = applied.effect {
                checks.records.compacted = revision.max(checks.records.compacted);
            }
            let linearizable = &mut checks.linearizable;
            linearizable.applies(entry.index, request_id, applied, outcome)
        });
        if entry.entry_type == EntryType::EntryConfChange as i32 {
            self.follow_members(entry, is_accepted);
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
}
