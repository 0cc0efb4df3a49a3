//! A member's view of itself and, as the leader, of the others.

use etcd_witness::is_witness;

use super::Core;
use crate::raft::output::{CoreStatus, MemberProgress, Role};

impl Core {
    #[must_use]
    pub fn status(&self) -> CoreStatus {
        let raft = &self.node.raft;
        let mut progress: Vec<_> = match raft.state {
            Role::Leader => raft
                .prs()
                .iter()
                .filter(|(id, _)| !is_witness(**id))
                .map(|(&id, progress)| self.progress(id, progress))
                .collect(),
            _ => Vec::new(),
        };
        progress.sort_unstable_by_key(|member| member.id);
        CoreStatus {
            id: raft.id,
            term: raft.term,
            vote: raft.vote,
            role: raft.state,
            leader: raft.leader_id,
            commit: raft.raft_log.committed,
            applied: raft.raft_log.applied,
            persisted: raft.raft_log.persisted,
            first_index: raft.raft_log.first_index(),
            last_index: raft.raft_log.last_index(),
            log_bytes: raft.store().bytes(),
            progress,
            failing_to_dial: self.links.failing_to_dial(raft.id).collect(),
        }
    }

    fn progress(&self, id: u64, progress: &::raft::Progress) -> MemberProgress {
        MemberProgress {
            id,
            is_learner: self.node.raft.prs().conf().learners().contains(&id),
            matched: progress.matched,
            next: progress.next_idx,
            state: progress.state,
            recent_active: progress.recent_active || id == self.config.id,
        }
    }
}
