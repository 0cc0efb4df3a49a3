//! What the diagnosis needs to know about a member, whether it runs or not.

use std::sync::Arc;

use etcd_base::settings::Identity;
use etcd_base::types::{ClusterId, MemberId};
use etcd_core::membership::Membership;
use etcd_datadir::migration::StoredMember;

/// What a member's data says, or would say after its first start.
#[derive(Clone, PartialEq)]
pub(crate) struct MemberState {
    pub(crate) cluster_id: ClusterId,
    pub(crate) member_id: MemberId,
    pub(crate) membership: Arc<Membership>,
    pub(crate) history: LeaderHistory,
    /// The other members, except for those to which this member is connected.
    pub(crate) unconnected: Vec<MemberId>,
}

/// How far a member has come.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum LeaderHistory {
    NeverStarted,
    NeverHadLeader,
    HadLeader,
}

impl LeaderHistory {
    pub(crate) fn of(stored: &StoredMember) -> Self {
        match stored.last_entry {
            // The entries of a bootstrap or a restore have the first term.
            (_, ..=1) => Self::NeverHadLeader,
            _ => Self::HadLeader,
        }
    }
}

impl MemberState {
    /// That of a member which is not running.
    pub(crate) fn new(
        cluster_id: ClusterId,
        member_id: MemberId,
        membership: Membership,
        history: LeaderHistory,
    ) -> Self {
        let ids = membership.members().map(|member| MemberId(member.id));
        Self {
            cluster_id,
            member_id,
            unconnected: ids.filter(|id| *id != member_id).collect(),
            membership: membership.into(),
            history,
        }
    }

    pub(super) fn identity(&self) -> Identity {
        Identity {
            member_id: self.member_id,
            cluster_id: self.cluster_id,
            restore_id: None,
            origin: None,
            name: String::new(),
            client_urls: Vec::new(),
        }
    }
}
