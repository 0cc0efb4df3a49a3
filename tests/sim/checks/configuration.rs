//! Raft's voters and learners are those that the accepted membership changes up to an index give.

use std::collections::BTreeMap;

use etcd_core::raft::eraftpb::{ConfChange, ConfChangeType, ConfState};

use super::Verdict;

/// By the index of each change.
#[derive(Default)]
pub(crate) struct Configuration(BTreeMap<u64, ConfState>);

impl Configuration {
    pub(crate) fn applies(&mut self, index: u64, change: &ConfChange) {
        let mut next = self.at(index - 1).cloned().unwrap_or_default();
        for (ids, kind) in [
            (&mut next.voters, ConfChangeType::AddNode),
            (&mut next.learners, ConfChangeType::AddLearnerNode),
        ] {
            ids.retain(|id| *id != change.node_id);
            if change.change_type == kind as i32 {
                ids.push(change.node_id);
                ids.sort_unstable();
            }
        }
        self.0.insert(index, next);
    }

    pub(crate) fn at(&self, index: u64) -> Option<&ConfState> {
        self.0.range(..=index).next_back().map(|(_, it)| it)
    }

    /// A member has applied this index, or accepted a snapshot of it.
    pub(crate) fn has(&self, member: u64, index: u64, found: &ConfState) -> Verdict {
        match self.at(index) {
            Some(expected) if expected != found => Err(format!(
                "configuration: {member} has {found:?} at {index}, not {expected:?}"
            )),
            _ => Ok(()),
        }
    }
}
