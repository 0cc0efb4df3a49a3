//! Members that behave like upstream etcd.
//!
//! They run this server's code behind a filter for their messages. Without feature bits in either
//! direction, their proposals have no term and get forwarded, and the others treat them as another
//! implementation. They also do not poll, and renew leases without a quorum.

use etcd_core::raft::Role;
use etcd_core::raft::eraftpb::{Message, MessageType};

use super::World;
use crate::random::{MILLISECOND, Micros};
use crate::swarm::Implementation;

/// How long an upstream leader renews leases after it has lost its quorum: two election timeouts,
/// less what the skew of the simulated clocks takes from the others' timeouts.
const UNCONFIRMED_TIME: Micros = 1_700 * MILLISECOND;

impl World {
    /// Changes a message to what its sender would send. Returns false if it would send none.
    pub(super) fn filter_outgoing(&mut self, message: &mut Message) -> bool {
        if self.swarm.implementation(message.from) == Implementation::Current {
            return true;
        }
        message.features = 0;
        message.undialable.clear();
        let kind = message.get_msg_type();
        self.has_foreign_transfer |= kind == MessageType::MsgTimeoutNow;
        message.priority = 0;
        kind != MessageType::MsgRequestPreVote || self.role(message.from) != Role::Follower
    }

    /// Changes a message so that its recipient acts like its implementation.
    pub(super) fn filter_incoming(&mut self, message: &mut Message) {
        use MessageType::{
            MsgAppend, MsgHeartbeat, MsgRequestPreVote, MsgRequestVote, MsgSnapshot,
        };
        let kind = message.get_msg_type();
        let is_from_leader = matches!(kind, MsgAppend | MsgHeartbeat | MsgSnapshot);
        if is_from_leader
            && self
                .core(message.to)
                .is_some_and(|core| core.soft_state().term <= message.term)
        {
            self.heard.insert((message.to, message.term), self.now);
        }
        if self.swarm.implementation(message.to) == Implementation::Current {
            return;
        }
        let waits_to_vote = matches!(kind, MsgRequestPreVote | MsgRequestVote);
        message.features = if is_from_leader || waits_to_vote {
            0
        } else {
            u32::MAX
        };
        message.undialable.clear();
        message.priority = 0;
    }

    /// Whether an upstream leader would still renew leases. Pauses and late responses can make it
    /// go on for longer, which no successor can allow for.
    pub(super) fn renews_unconfirmed(&self, id: u64) -> bool {
        let Some(core) = self.core(id) else {
            return false;
        };
        let (term, voters) = (core.soft_state().term, core.conf_state().voters);
        let is_recent = |voter: &&u64| {
            let heard = self.heard.get(&(**voter, term));
            **voter == id || heard.is_some_and(|time| self.now <= time + UNCONFIRMED_TIME)
        };
        core.has_applied_own_term() && voters.iter().filter(is_recent).count() > voters.len() / 2
    }

    /// Whether this leader must honour unconfirmed renewals. etcd itself fails to after a restart
    /// or a transfer.
    pub(super) fn honours_unconfirmed(&self, id: u64) -> bool {
        match self.swarm.implementation(id) {
            Implementation::Current => true,
            Implementation::Upstream => self.summary.crashes == 0 && !self.has_foreign_transfer,
        }
    }
}
