//! Raft's configuration follows the state machine's membership, which is its only source (ADR 48).

use raft_proto::eraftpb::{ConfChange, ConfChangeType, ConfState};

use super::Core;
use crate::raft::conf_change::ConfChangeRejected;
use etcd_base::fault::{Fault, is_planted};

impl Core {
    /// Adopts the voters and learners, sorted by ID, as of the applied entry `index`. Call it before that index is reported as
    /// applied. It has no effect if raft has already restored a later snapshot.
    ///
    /// # Errors
    /// Raft cannot have this configuration. The member must stop.
    pub fn configure(&mut self, index: u64, target: &ConfState) -> Result<(), ConfChangeRejected> {
        if index < self.snapshot_index && !is_planted(Fault::ConfigureAfterSnapshot) {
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
}
