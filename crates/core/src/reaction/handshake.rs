//! Whether a member accepts raft traffic from a sender (ADR 23).
//!
//! Logs that continue from different snapshots have entries with the same indexes and terms, which
//! raft treats as identical. A log that upstream etcd has begun has no restore ID. Its owner
//! belongs to a restored cluster if it has published itself there, because a restore clears what
//! was published. Only members with an ID can check that, so it waits for their verdict.

use etcd_base::types::RestoreId;

/// How the history of another member compares with this one's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum History {
    Same,
    Other,
    /// Only the other member can decide.
    Unknown,
}

/// What a request says about its sender.
#[derive(Clone, Copy, Debug)]
pub struct SenderFacts {
    /// Upstream etcd says nothing else, and checks nothing.
    pub is_upstream: bool,
    pub restore_id: Option<RestoreId>,
    /// It has no record of having taken part.
    pub is_new: bool,
}

/// What the receiver of a request knows.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeFacts {
    pub restore_id: Option<RestoreId>,
    pub is_new: bool,
    /// It is a voter, and follows or is a leader.
    pub has_leader: bool,
    /// It has the same cluster ID.
    pub is_sender_of_cluster: bool,
    pub is_sender_removed: bool,
    pub is_sender_published: bool,
    /// The sender has voted or acknowledged entries. `None`: the receiver is still replaying its
    /// log.
    pub has_sender_participated: Option<bool>,
    /// The sender's verdict on the receiver; `None` if it is not a known member.
    pub sender_verdict: Option<History>,
    /// What the [directory IDs](super::directory_ids) of the two say.
    pub directories: History,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handshake {
    Accept,
    /// The sender must try again.
    Defer,
    OtherCluster,
    Removed,
    LostData,
    Diverged,
}

/// `is_published`: the sender has published itself in this member's cluster.
pub fn compare(own: Option<RestoreId>, sender: SenderFacts, is_published: bool) -> History {
    match (own, sender.restore_id) {
        _ if sender.is_upstream => History::Same,
        (Some(RestoreId::ANY), _) | (_, Some(RestoreId::ANY)) => History::Same,
        (Some(own), Some(other)) if own != other => History::Other,
        (Some(_), None) if !is_published => History::Other,
        (None, Some(_)) => History::Unknown,
        _ => History::Same,
    }
}

pub fn judge(own: HandshakeFacts, sender: SenderFacts) -> Handshake {
    let mut history = match own.directories {
        History::Other => History::Other,
        _ => compare(own.restore_id, sender, own.is_sender_published),
    };
    match own.has_sender_participated {
        _ if !own.is_sender_of_cluster => return Handshake::OtherCluster,
        // The members that `etcd cluster recover` has removed have another history. So has a
        // restored one that reuses a removed ID, and only a quorum may stop that.
        _ if own.is_sender_removed && (history == History::Same || own.has_leader) => {
            return Handshake::Removed;
        }
        _ if own.is_sender_removed => return Handshake::Defer,
        Some(true) if sender.is_new => return Handshake::LostData,
        None if sender.is_new => return Handshake::Defer,
        _ => {}
    }
    // If this member has lost its data, a sender that has taken part may know. One without a
    // restore ID waits for this member's verdict, and passes only if this member is joining.
    let may_know = own.is_new && !sender.is_new && sender.restore_id.is_some();
    if history == History::Unknown || (history == History::Same && may_know) {
        // An unknown sender has joined the cluster after this member.
        history = own.sender_verdict.unwrap_or(History::Same);
    }
    match history {
        History::Same if own.directories == History::Same => Handshake::Accept,
        History::Same | History::Unknown => Handshake::Defer,
        History::Other => Handshake::Diverged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENDER: SenderFacts = SenderFacts {
        is_upstream: false,
        restore_id: Some(RestoreId(0)),
        is_new: false,
    };

    #[test]
    fn only_members_of_one_restore_have_the_same_history() {
        let any = Some(RestoreId::ANY.0);
        for (own, other, is_published, expected) in [
            (Some(7), Some(7), false, History::Same),
            (Some(0), Some(0), false, History::Same),
            (Some(7), Some(8), true, History::Other),
            (Some(0), Some(7), true, History::Other),
            (Some(7), None, true, History::Same),
            (Some(7), None, false, History::Other),
            (None, Some(7), true, History::Unknown),
            (Some(0), None, true, History::Same),
            // An empty member among those that upstream's etcdutl has restored.
            (Some(0), None, false, History::Other),
            (None, Some(0), false, History::Unknown),
            (None, None, false, History::Same),
            (any, Some(7), false, History::Same),
            (Some(7), any, false, History::Same),
            (any, None, false, History::Same),
            (None, any, false, History::Same),
        ] {
            let sender = SenderFacts {
                restore_id: other.map(RestoreId),
                ..SENDER
            };
            let found = compare(own.map(RestoreId), sender, is_published);
            assert_eq!(found, expected, "{own:?} {other:?} {is_published}");
        }
    }

    #[test]
    #[rustfmt::skip]
    fn a_sender_is_accepted_only_with_the_data_of_this_cluster() {
        let own = HandshakeFacts {
            restore_id: Some(RestoreId(0)),
            is_new: false,
            has_leader: true,
            is_sender_of_cluster: true,
            is_sender_removed: false,
            is_sender_published: true,
            has_sender_participated: Some(true),
            sender_verdict: Some(History::Unknown),
            directories: History::Same,
        };
        let restored = HandshakeFacts { restore_id: Some(RestoreId(7)), is_sender_published: false, ..own };
        let repeated = HandshakeFacts { directories: History::Other, ..own };
        let new = |sender_verdict| HandshakeFacts { is_new: true, sender_verdict, ..own };
        let empty = SenderFacts { is_new: true, ..SENDER };
        let upstream = SenderFacts { is_upstream: true, restore_id: None, ..SENDER };
        let migrated = SenderFacts { restore_id: None, ..SENDER };
        for (own, sender, expected) in [
            (own, SENDER, Handshake::Accept),
            (HandshakeFacts { is_sender_of_cluster: false, ..own }, empty, Handshake::OtherCluster),
            (own, empty, Handshake::LostData),
            (HandshakeFacts { has_sender_participated: None, ..own }, empty, Handshake::Defer),
            (HandshakeFacts { has_sender_participated: Some(false), ..own }, empty, Handshake::Accept),
            (restored, SENDER, Handshake::Diverged),
            (repeated, SENDER, Handshake::Diverged),
            (HandshakeFacts { is_sender_removed: true, has_leader: false, ..repeated }, SENDER, Handshake::Defer),
            (HandshakeFacts { directories: History::Unknown, ..own }, SENDER, Handshake::Defer),
            (restored, upstream, Handshake::Accept),
            (HandshakeFacts { is_sender_removed: true, ..restored }, SENDER, Handshake::Removed),
            (HandshakeFacts { is_sender_removed: true, has_leader: false, ..restored }, SENDER, Handshake::Defer),
            (HandshakeFacts { is_sender_removed: true, has_leader: false, ..own }, SENDER, Handshake::Removed),
            (new(Some(History::Unknown)), SENDER, Handshake::Defer),
            (new(Some(History::Unknown)), upstream, Handshake::Accept),
            (new(Some(History::Unknown)), migrated, Handshake::Accept),
            (HandshakeFacts { restore_id: None, ..own }, SENDER, Handshake::Defer),
            (new(Some(History::Other)), SENDER, Handshake::Diverged),
            (new(Some(History::Same)), SENDER, Handshake::Accept),
            (new(None), SENDER, Handshake::Accept),
        ] {
            assert_eq!(judge(own, sender), expected, "{own:?} {sender:?}");
        }
    }
}
