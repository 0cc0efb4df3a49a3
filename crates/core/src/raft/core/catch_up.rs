//! Followers that are behind: which part of the log is kept for them, reading it from disk, and snapshots.

use raft_proto::eraftpb::{Entry, Snapshot};

use super::Core;
use crate::raft::node::Progress;
use crate::raft::output::{Fetch, ProgressState, Role};
use etcd_base::fault::{Fault, is_planted};

/// etcd trims its log at this interval.
const UPSTREAM_ENTRIES_MIN: u64 = 100;

impl Core {
    /// Reports whether a snapshot message to this member was delivered.
    pub fn report_snapshot(&mut self, id: u64, is_delivered: bool) {
        if is_planted(Fault::LoseSnapshotReport) {
            return;
        }
        self.node.report_snapshot(id, is_delivered);
    }

    /// Responds to `Output::snapshots_wanted` with a snapshot at an applied index for member `to`, or with none if it
    /// could not be created. Returns whether the next output contains the message; it does not if the snapshot is no
    /// longer needed, or is older than the start of the log.
    pub fn offer_snapshot(&mut self, to: u64, snapshot: Option<Snapshot>) -> bool {
        self.snapshots_asked.remove(&to);
        let Some(snapshot) = snapshot else {
            return false;
        };
        let node = &mut self.node;
        let metadata = snapshot.get_metadata();
        let fits = metadata.index + 1 >= node.log().first_index()
            && metadata.index <= node.applied()
            && node.log().term_at(metadata.index) == Some(metadata.term);
        node.role() == Role::Leader && fits && node.send_snapshot(to, snapshot)
    }

    /// Records a durable checkpoint at `index`. Returns the index after which other members still need the log;
    /// everything up to it may be removed from disk.
    pub fn checkpointed(&mut self, index: u64) -> u64 {
        let mut kept_behind = index
            .saturating_sub(self.config.catch_up_entries)
            .min(self.node.applied());
        if self.node.members().len() > 1 {
            kept_behind = kept_behind.min(self.node.log().newest(self.config.catch_up_bytes));
        }
        self.compact_log(kept_behind)
    }

    /// Members may judge a new learner by their current `--max-learners`, so its entry is served no longer than in etcd.
    pub(super) fn expire_learner_addition(&mut self) {
        let log = self.node.log();
        let expired = (self.node.applied())
            .saturating_sub(self.config.catch_up_entries.max(UPSTREAM_ENTRIES_MIN))
            .min(log.learner_added);
        if expired >= log.first_index() {
            self.compact_log(expired);
        }
    }

    /// Drops the entries up to `kept_behind`, except those needed by a member that has responded since the last quorum check.
    /// Returns the last one dropped.
    fn compact_log(&mut self, mut kept_behind: u64) -> u64 {
        let log = self.node.log();
        let is_behind = |(id, progress): (u64, Progress)| {
            let received = match progress.state {
                _ if id == self.config.id => return None,
                ProgressState::Snapshot => return Some(progress.pending_snapshot),
                // Includes a snapshot that it has not acknowledged yet.
                ProgressState::Probe => progress.next - 1,
                ProgressState::Replicate => progress.matched,
            };
            let is_served = self.config.catch_up_bytes > 0 || received > progress.matched;
            (progress.recent_active && is_served).then_some(received)
        };
        // Only a leader updates the progress of others.
        if let Some(lagging) = self.node.members().filter_map(is_behind).min()
            && self.node.role() == Role::Leader
        {
            kept_behind = kept_behind.min(lagging.max(log.newest(self.config.lag_bytes_max)));
        }
        self.node.log_mut().compact(kept_behind);
        kept_behind
    }

    /// Responds to `Output::fetches` with the requested entries, or the first of them; none if they are no longer on
    /// disk.
    pub fn fetched(&mut self, fetch: &Fetch, entries: Vec<Entry>) {
        self.fetching.remove(&fetch.first);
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
    }

    /// The ranges that followers need next and that are not in memory.
    pub(super) fn fetches(&mut self) -> Vec<Fetch> {
        let node = &self.node;
        let waiting = node.members().map(|(_, progress)| progress);
        let waiting = waiting.filter(|progress| !progress.is_paused);
        let needed = waiting.filter_map(|progress| node.log().fetch(progress.next));
        let fetching = &mut self.fetching;
        needed
            .filter(|fetch| fetching.insert(fetch.first))
            .collect()
    }
}
