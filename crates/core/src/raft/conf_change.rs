//! Configuration changes in etcd's encoding.
//!
//! A change is a `raftpb.ConfChange` with etcd's types: 0 add a voter (or promote a learner), 1
//! remove, 2 update (only URLs, which do not concern raft), 3 add a learner. The generated enum has
//! no variant for 2, so the type is read from the raw field; the getter would return 0.

use bytes::Bytes;
use etcd_witness::is_witness;
use prost::Message as _;
use raft_proto::eraftpb::{ConfChange, Entry, EntryType};

/// Type of a change that removes a member.
const REMOVE: i32 = 1;
/// Type of a change that only updates a member's URLs.
const UPDATE: i32 = 2;
/// Type of a change that adds a learner.
const ADD_LEARNER: i32 = 3;
/// The highest type used by etcd.
const KIND_MAX: i32 = ADD_LEARNER;

/// Why a configuration change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeRejected {
    /// The payload is not a `ConfChange`, or has a type that etcd does not use.
    #[error("not a configuration change: {0}")]
    Malformed(String),
    /// The change would leave no voter, or contradicts the current configuration.
    #[error("configuration change conflicts with the current membership: {0}")]
    Contradiction(String),
}

/// Decodes and validates a payload.
pub(super) fn decode(data: &Bytes) -> Result<ConfChange, ConfChangeRejected> {
    let change = ConfChange::decode(data.clone())
        .map_err(|error| ConfChangeRejected::Malformed(error.to_string()))?;
    check(&change)?;
    Ok(change)
}

/// Rejects types that etcd does not use.
pub(super) fn check(change: &ConfChange) -> Result<(), ConfChangeRejected> {
    if (0..=KIND_MAX).contains(&change.change_type) {
        Ok(())
    } else {
        Err(ConfChangeRejected::Malformed(format!(
            "unknown kind {}",
            change.change_type
        )))
    }
}

/// Whether a change removes a member.
pub(super) fn removes(change: &ConfChange, id: u64) -> bool {
    change.change_type == REMOVE && change.node_id == id
}

pub(super) fn adds_learner(entry: &Entry) -> bool {
    entry.entry_type() == EntryType::EntryConfChange
        && decode(&entry.data).is_ok_and(|change| change.change_type == ADD_LEARNER)
}

/// The ID of the witness that an entry adds.
pub(super) fn added_witness(entry: &Entry) -> Option<u64> {
    let is_change = entry.entry_type() == EntryType::EntryConfChange;
    let change = is_change.then(|| decode(&entry.data).ok())??;
    (change.change_type != REMOVE && is_witness(change.node_id)).then_some(change.node_id)
}

/// Whether raft's configuration changes at all.
pub(super) fn concerns_raft(change: &ConfChange) -> bool {
    change.change_type != UPDATE && change.node_id != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_types_match_upstream() {
        let change = |change_type| ConfChange {
            change_type,
            node_id: 7,
            ..ConfChange::default()
        };
        for kind in 0..=3 {
            let decoded = decode(&change(kind).encode_to_vec().into()).expect("known kind");
            assert_eq!(decoded.change_type, kind);
            assert_eq!(concerns_raft(&decoded), kind != 2);
        }
        assert!(decode(&change(4).encode_to_vec().into()).is_err());
        assert!(decode(&Bytes::from_static(b"\xff\xff")).is_err());
        assert!(!concerns_raft(&ConfChange {
            node_id: 0,
            ..change(0)
        }));
    }
}
