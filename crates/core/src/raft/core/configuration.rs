//! Raft's configuration follows the state machine's membership, which is its only source (ADR 48).
//!
//! A change takes effect only once a commit index that covers it is durable. A removed member stops
//! for good, so a member that forgot the commit in a crash could need its vote and never get it.

use raft_proto::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry};

use super::{Core, is_conf_change};
use crate::raft::conf_change::ConfChangeRejected;
use crate::raft::output::{Output, Role};
use etcd_base::mutation::{Mutation, is_mutated};

impl Core {
    /// Adopts the voters and learners, sorted by ID, as of the applied entry `index`. Call it
    /// before that index is reported as applied. It has no effect if raft has already restored a
    /// later snapshot.
    ///
    /// # Errors
    /// Raft cannot have this configuration. The member must stop.
    pub fn configure(&mut self, index: u64, target: &ConfState) -> Result<(), ConfChangeRejected> {
        if index < self.snapshot_index && !is_mutated(Mutation::ConfigureAfterSnapshot) {
            return Ok(());
        }
        let current = self.conf_state();
        let all = |it: &ConfState| [&it.voters[..], &it.learners[..]].concat();
        // Removals come last, so that there always is a voter.
        for (kind, ids, except) in [
            (ConfChangeType::AddNode, &target.voters, &current.voters),
            (
                ConfChangeType::AddLearnerNode,
                &target.learners,
                &current.learners,
            ),
            (ConfChangeType::RemoveNode, &all(&current), &all(target)),
        ] {
            for &node_id in ids.iter().filter(|id| !except.contains(id)) {
                self.apply_conf_change(&ConfChange {
                    change_type: kind as i32,
                    node_id,
                    ..ConfChange::default()
                })?;
            }
        }
        match self.conf_state() {
            reached if reached == *target => Ok(()),
            reached => Err(ConfChangeRejected::Contradiction(format!(
                "raft has {reached:?} instead of {target:?}"
            ))),
        }
    }

    pub(super) fn can_deliver(&self, entry: &Entry) -> bool {
        !is_conf_change(entry) || entry.index <= self.writes.persisted_commit()
    }

    /// The withheld and the newly `committed` entries, up to the first change whose commit is not
    /// durable.
    pub(super) fn take_deliverable(&mut self, committed: Vec<Entry>) -> Vec<Entry> {
        if self.withheld.is_empty() && committed.iter().all(|it| self.can_deliver(it)) {
            return committed;
        }
        self.withheld.extend(committed);
        let count = self.withheld.iter().take_while(|it| self.can_deliver(it));
        self.withheld.drain(..count.count()).collect()
    }

    /// Whether messages must wait until the commit index is durable, because it may cover a change
    /// that this leader of two voters has not delivered. The other voter would apply its own
    /// removal and stop. With more voters, the rest are a quorum, and heartbeats must not wait for
    /// the disk.
    pub(super) fn must_hide_commit(&self, output: &Output) -> bool {
        let node = &self.node;
        let delivered = output.committed.last().map(|it| it.index);
        let delivered = delivered.unwrap_or(self.watermarks.delivered.0);
        node.role() == Role::Leader
            && node.has_pending_conf()
            && node.committed() > delivered.max(self.writes.persisted_commit())
            && node.members().filter(|(id, _)| node.is_voter(*id)).count() == 2
    }
}
