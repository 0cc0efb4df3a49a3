//! A member's view of itself and, as the leader, of the others.

use etcd_witness::is_witness;

use super::Core;
use crate::raft::node::Progress;
use crate::raft::output::{CoreStatus, MemberProgress, Role};

impl Core {
    #[must_use]
    pub fn status(&self) -> CoreStatus {
        let node = &self.node;
        let mut progress: Vec<_> = match node.role() {
            Role::Leader => node
                .members()
                .filter(|(id, _)| !is_witness(*id))
                .map(|(id, progress)| self.progress(id, progress))
                .collect(),
            _ => Vec::new(),
        };
        progress.sort_unstable_by_key(|member| member.id);
        CoreStatus {
            id: node.id(),
            term: node.term(),
            vote: node.vote(),
            role: node.role(),
            leader: node.leader(),
            commit: node.committed(),
            applied: node.applied(),
            persisted: node.persisted(),
            first_index: node.first_index(),
            last_index: node.last_index(),
            log_bytes: node.log().bytes(),
            progress,
            failing_to_dial: self.links.failing_to_dial(node.id()).collect(),
        }
    }

    fn progress(&self, id: u64, progress: Progress) -> MemberProgress {
        MemberProgress {
            id,
            is_learner: self.node.is_learner(id),
            matched: progress.matched,
            next: progress.next,
            state: progress.state,
            recent_active: progress.recent_active || id == self.config.id,
        }
    }
}
