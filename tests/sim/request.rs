//! Requests as clients and operators send them, and the results in their responses.

use bytes::Bytes;
use etcd_base::pb::KeyValue;
use etcd_base::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestHeader,
};
use etcd_base::types::LeaseId;
use etcd_core::auth::ROOT;
use etcd_core::lease::checkpoint_request;
use etcd_core::machine::{Command, Published, Request};
use etcd_core::membership::Member;
use etcd_core::mvcc::{KvHash, MvccError};
use etcd_core::raft::eraftpb::ConfChange;
use prost::Message as _;
use serde_json::json;

/// What a write did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The store's revision afterwards. Deleting a key that does not exist changes nothing.
    pub(crate) revision: i64,
    pub(crate) has_changed: bool,
}

/// What a read saw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) revision: i64,
    pub(crate) value: Option<Bytes>,
}

pub(crate) fn encode(id: u64, command: Command) -> Bytes {
    let header = RequestHeader {
        id,
        username: ROOT.to_owned(),
        auth_revision: u64::MAX,
        ..RequestHeader::default()
    };
    Request { header, command }.to_data()
}

pub(crate) fn put(id: u64, key: Bytes, value: Bytes, lease: i64) -> Bytes {
    let put = PutRequest {
        key,
        value,
        lease,
        ..PutRequest::default()
    };
    encode(id, Command::Put(put))
}

pub(crate) fn delete(id: u64, key: Bytes) -> Bytes {
    let delete = DeleteRangeRequest {
        key,
        ..DeleteRangeRequest::default()
    };
    encode(id, Command::DeleteRange(delete))
}

pub(crate) fn compact(id: u64, revision: i64) -> Bytes {
    let compaction = CompactionRequest {
        revision,
        physical: false,
    };
    encode(id, Command::Compaction(compaction))
}

pub(crate) fn grant(id: u64, lease: i64, ttl_seconds: i64) -> Bytes {
    let grant = LeaseGrantRequest {
        id: lease,
        ttl: ttl_seconds,
    };
    encode(id, Command::LeaseGrant(grant))
}

pub(crate) fn revoke(id: u64, lease: i64) -> Bytes {
    encode(id, Command::LeaseRevoke(LeaseRevokeRequest { id: lease }))
}

pub(crate) fn checkpoint(id: u64, remaining: &[(LeaseId, i64)]) -> Bytes {
    encode(id, Command::LeaseCheckpoint(checkpoint_request(remaining)))
}

pub(crate) fn read(state: &Published, key: &Bytes) -> Result<Seen, MvccError> {
    let request = RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    };
    let response = state.mvcc.range(&request)?;
    Ok(Seen {
        revision: state.mvcc.revision(),
        value: response.kvs.first().map(value),
    })
}

pub(crate) fn value(pair: &KeyValue) -> Bytes {
    pair.fields().value
}

/// A membership change requested by an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberChange {
    AddLearner(u64),
    AddWitness(u64),
    Promote(u64),
    Remove(u64),
}

impl MemberChange {
    /// Encodes it as etcd's `ConfChange`.
    pub(crate) fn encode(self, id: u64) -> Bytes {
        let (change_type, node_id, context) = match self {
            Self::Promote(id) => (
                0,
                id,
                json!({"id": id, "peerURLs": null, "isPromote": true}),
            ),
            Self::Remove(id) => (1, id, json!(null)),
            Self::AddWitness(id) => (
                0,
                id,
                json!({"id": id, "peerURLs": ["s3://bucket/witness"]}),
            ),
            Self::AddLearner(id) => {
                let peer_urls = member(id).peer_urls;
                let learner = json!({"id": id, "peerURLs": peer_urls, "isLearner": true});
                (3, id, learner)
            }
        };
        ConfChange {
            id,
            change_type,
            node_id,
            context: if context.is_null() {
                Bytes::new()
            } else {
                context.to_string().into()
            },
        }
        .encode_to_vec()
        .into()
    }
}

/// An initial member.
pub(crate) fn member(id: u64) -> Member {
    Member {
        id,
        name: id.to_string(),
        peer_urls: vec![format!("http://{id}")],
        ..Member::default()
    }
}

/// Voters and learners.
pub(crate) fn members(state: &Published) -> (Vec<u64>, Vec<u64>) {
    let (learners, voters): (Vec<_>, Vec<_>) = state
        .membership
        .members()
        .partition(|member| member.is_learner);
    let ids = |members: Vec<&Member>| members.into_iter().map(|member| member.id).collect();
    (ids(voters), ids(learners))
}

/// A hash of the contents.
pub(crate) fn hash(state: &Published) -> Option<KvHash> {
    let mut hashing = state.mvcc.hash_kv(0).ok()?;
    loop {
        if let Some(hash) = hashing.step().ok()? {
            return Some(hash);
        }
    }
}
