//! Followers that are behind: which part of the log is kept for them, reading it from disk, and
//! snapshots.
//!
//! Replaying entries is cheaper than a snapshot, up to a point. So a leader keeps the log for a
//! member that makes progress, up to a multiple of the database, and less for one that does not.
//! Entries that have left memory are requested as a [`Fetch`], and offered to `raft` only while the
//! response is handled.
//!
//! Invariants:
//! - Only applied entries are dropped from the log.
//! - A snapshot is only sent if it is of an applied index, and the log continues it.
//! - Beyond the configured minimum, entries are kept only while the disk has room. Otherwise the
//!   member gets a snapshot.

use etcd_witness::is_witness;
use raft_proto::eraftpb::{Entry, Snapshot};

use super::Core;
use crate::raft::lines::{LineKind, LineLevel};
use crate::raft::node::Progress;
use crate::raft::output::{Fetch, ProgressState, Role};
use crate::raft::retention::{Follower, Space};
use etcd_base::mutation::{Mutation, is_mutated};

/// etcd trims its log at this interval.
const UPSTREAM_ENTRIES_MIN: u64 = 100;
/// A member is absent after this many election timeouts without a response.
const SILENT_ELECTIONS_MAX: usize = 2;
/// A member that acknowledges nothing for this many election timeouts makes no progress. Installing
/// a snapshot, a restart, or applying a full write queue can each take minutes.
const STALLED_ELECTIONS_MAX: usize = 300;
/// The log that is kept for a member is at most this multiple of the database, or `lag_bytes_max`.
const LAG_DATABASES_MAX: u64 = 4;
/// Applied entries that every member keeps in memory, so that it need not read the WAL if it
/// becomes the leader.
const RECENT_LOG_BYTES: u64 = 1 << 20;

impl Core {
    /// Drops applied entries from memory, unless a follower may need them.
    pub(super) fn evict_entries(&mut self) {
        let (node, applied) = (&self.node, self.node.applied());
        let is_follower = |id| node.role() == Role::Leader && id != node.id() && !is_witness(id);
        let followers = node.members().filter(|(id, _)| is_follower(*id));
        let replicated = followers.fold(applied, |index, (_, it)| index.min(it.matched));
        let bytes_max = match node.members().len() {
            0 | 1 => 0,
            _ => self.config.log_bytes_max,
        };
        let log = self.node.log_mut();
        log.trim(replicated, bytes_max.min(RECENT_LOG_BYTES));
        log.trim(applied, bytes_max);
    }

    /// Reports whether a snapshot message to this member was delivered.
    pub fn report_snapshot(&mut self, id: u64, is_delivered: bool) {
        if is_mutated(Mutation::LoseSnapshotReport) {
            return;
        }
        self.node.report_snapshot(id, is_delivered);
    }

    /// Responds to `Output::snapshots_wanted` with a snapshot at an applied index for member `to`,
    /// or with none if it could not be created. Returns whether the next output contains the
    /// message; it does not if the snapshot is no longer needed, or is older than the start of the
    /// log.
    pub fn offer_snapshot(&mut self, to: u64, snapshot: Option<Snapshot>) -> bool {
        self.catch_up.snapshots_asked.remove(&to);
        let Some(snapshot) = snapshot else {
            return false;
        };
        let node = &mut self.node;
        let metadata = snapshot.get_metadata();
        let fits = metadata.index + 1 >= node.log().first_index()
            && metadata.index <= node.applied()
            && node.log().term_at(metadata.index) == Some(metadata.term);
        let is_sent = node.role() == Role::Leader && fits && node.send_snapshot(to, snapshot);
        if is_sent {
            let follower = self.retention.followers.entry(to).or_default();
            (follower.is_joining, follower.stalled_ticks) = (true, 0);
        }
        is_sent
    }

    /// Reports the sizes that limit the log kept for other members.
    pub fn report_space(&mut self, space: Space) {
        self.retention.space = space;
    }

    pub(super) fn tick_followers(&mut self) {
        let (node, followers) = (&self.node, &mut self.retention.followers);
        if node.role() != Role::Leader {
            return followers.clear();
        }
        followers.retain(|id, _| node.is_member(*id));
        for (id, progress) in node.members() {
            let follower = followers.entry(id).or_default();
            follower.silent_ticks += 1;
            // The transport ends a transfer that makes no progress.
            let is_awaited =
                progress.state != ProgressState::Snapshot && progress.matched < node.last_index();
            follower.stalled_ticks = (follower.stalled_ticks + 1) * usize::from(is_awaited);
        }
    }

    /// Follows a response of this member.
    pub(super) fn observe_follower(&mut self, id: u64, has_backpressure: bool) {
        let Some(Progress { matched, .. }) = self.node.progress(id) else {
            return;
        };
        let follower = self.retention.followers.entry(id).or_default();
        (follower.silent_ticks, follower.has_backpressure) = (0, has_backpressure);
        if matched != std::mem::replace(&mut follower.matched, matched) {
            follower.stalled_ticks = 0;
            let lag = self.node.applied().saturating_sub(matched);
            follower.is_joining &= lag > self.config.catch_up_entries;
        }
    }

    /// Records a durable checkpoint at `index`. Returns the index after which other members still
    /// need the log; everything up to it may be removed from disk.
    pub fn checkpointed(&mut self, index: u64) -> u64 {
        let mut kept_behind = index
            .saturating_sub(self.config.catch_up_entries)
            .min(self.node.applied());
        if self.node.members().len() > 1 {
            kept_behind = kept_behind.min(self.node.log().newest(self.config.catch_up_bytes));
        }
        let log = self.node.log();
        let absent_bytes_max = match self.config.catch_up_bytes {
            0 => 0,
            _ => (self.retention.space).absent_bytes_max(log.bytes_between(0, log.last_index())),
        };
        self.compact_log(kept_behind, absent_bytes_max)
    }

    /// Drops entries that would stop a new etcd member, which then gets a snapshot. It judges an
    /// added learner by its current `--max-learners`, so that entry is served no longer than in
    /// etcd. After a downgrade, it panics at the former version.
    pub(super) fn expire_entries(&mut self) {
        let (log, applied) = (self.node.log(), self.node.applied());
        let expired = applied
            .saturating_sub(self.config.catch_up_entries.max(UPSTREAM_ENTRIES_MIN))
            .min(log.learner_added)
            .max(log.downgraded_from.min(applied));
        if expired >= log.first_index() {
            self.compact_log(expired, 0);
        }
    }

    /// Drops the entries up to `kept_behind`, except those that other members need and the disk has
    /// room for. One that makes no progress may need up to `absent_bytes_max`. Returns the last one
    /// dropped.
    fn compact_log(&mut self, kept_behind: u64, absent_bytes_max: u64) -> u64 {
        let (node, log) = (&self.node, self.node.log());
        let log_bytes = log.bytes_between(0, log.last_index());
        let bytes_max = self.retention.space.log_bytes_max(log_bytes);
        let fitting_on_disk = log.newest(bytes_max.unwrap_or(self.config.lag_bytes_max));
        let space = self.retention.space;
        let mut dropped = kept_behind;
        // Only a leader updates the progress of others.
        let is_follower = |id| node.role() == Role::Leader && id != node.id() && !is_witness(id);
        for (id, progress) in node.members().filter(|(id, _)| is_follower(*id)) {
            let follower = self.retention.followers.get(&id);
            let follower = follower.copied().unwrap_or_default();
            let (position, is_progressing) = self.position(id, progress, follower);
            if position >= kept_behind || position + 1 < log.first_index() {
                continue;
            }
            if !is_progressing {
                if follower.has_backpressure
                    && position >= fitting_on_disk.max(log.newest(absent_bytes_max))
                {
                    dropped = dropped.min(position);
                }
                continue;
            }
            // A member that is further behind is slower than the writes, and snapshots serve it
            // better.
            let mut lag_bytes = LAG_DATABASES_MAX * space.database_bytes;
            if !follower.is_joining {
                lag_bytes = lag_bytes.min(space.beside_defragmentation(log_bytes))
                    * u64::from(follower.has_backpressure);
            }
            let useful = log.newest(self.config.lag_bytes_max.max(lag_bytes));
            if position >= fitting_on_disk.max(useful) {
                dropped = dropped.min(position);
                continue;
            }
            let (problem, fix) = if position < fitting_on_disk {
                ("has no disk space to keep the log", "free some space, or ")
            } else {
                ("keeps no more of the log", "")
            };
            let text = format!(
                "{:x} {problem} for {id:x}, which will need a snapshot: {fix}make that member faster than the writes",
                node.id()
            );
            self.lines.push(LineLevel::Warning, LineKind::General, text);
        }
        self.node.log_mut().compact(dropped);
        dropped
    }

    /// The index after which a member needs the log, and whether it makes progress.
    fn position(&self, id: u64, progress: Progress, follower: Follower) -> (u64, bool) {
        let position = match (progress.state, self.catch_up.snapshots_asked.get(&id)) {
            (ProgressState::Snapshot, _) => return (progress.pending_snapshot, true),
            (_, Some(&index)) => return (index, true),
            // Includes a snapshot that it has not acknowledged yet.
            (ProgressState::Probe, None) => progress.next - 1,
            (ProgressState::Replicate, None) => progress.matched,
        };
        let ticks = self.config.election_ticks;
        let is_present = follower.silent_ticks <= SILENT_ELECTIONS_MAX * ticks;
        let is_served = follower.is_joining || is_present && self.config.catch_up_bytes > 0;
        let is_stalled = follower.stalled_ticks > STALLED_ELECTIONS_MAX * ticks;
        (position, is_served && !is_stalled)
    }

    /// Responds to `Output::fetches` with the requested entries, or the first of them; none if they
    /// are no longer on disk.
    pub fn fetched(&mut self, fetch: &Fetch, entries: Vec<Entry>) {
        self.catch_up.fetching.remove(&fetch.first);
        let Some(last) = entries.last().map(|entry| entry.index) else {
            // Followers that need them get a snapshot.
            return self.node.log_mut().compact(fetch.last);
        };
        let node = &mut self.node;
        if node.role() != Role::Leader {
            return;
        }
        node.log_mut().set_fetched(entries);
        for id in node.members().map(|(id, _)| id).collect::<Vec<_>>() {
            let mut sent = fetch.first - 1;
            while let Some(progress) = node.progress(id)
                && (sent + 1..=last).contains(&progress.next)
                && !progress.is_paused
                && id != node.id()
            {
                sent = progress.next;
                node.send_append(id);
            }
        }
        node.log_mut().set_fetched(Vec::new());
        // The next read does not wait for a round trip.
        node.log_mut().want_entries();
    }

    /// The ranges that followers need next and that are not in memory.
    pub(super) fn fetches(&mut self) -> Vec<Fetch> {
        let node = &self.node;
        let waiting = node.members().map(|(_, progress)| progress);
        let waiting = waiting.filter(|progress| !progress.is_paused);
        let needed = waiting.filter_map(|progress| node.log().fetch(progress.next));
        let fetching = &mut self.catch_up.fetching;
        needed
            .filter(|fetch| fetching.insert(fetch.first))
            .collect()
    }
}

#[cfg(test)]
mod tests;
