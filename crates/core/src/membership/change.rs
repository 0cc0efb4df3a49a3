//! Configuration changes: decoding and validation.

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Member, Membership};
use etcd_base::pb::raftpb::{ConfChange, ConfChangeType};
use etcd_base::types::MemberId;
use etcd_storage::store::{Bucket, BucketWrite};
use etcd_witness::is_witness;

/// etcd's type for a change of peer URLs, which does not concern raft.
const UPDATE_NODE: i32 = 2;
/// Tag of field 2 of `ConfChange`, a varint.
const CHANGE_TYPE_TAG: u8 = 2 << 3;

/// Why a configuration change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The ID belonged to a removed member.
    #[error("membership: ID removed")]
    IdRemoved,
    #[error("membership: ID exists")]
    IdExists,
    #[error("membership: ID not found")]
    IdNotFound,
    /// Another member has one of the peer URLs.
    #[error("membership: peerURL exists")]
    PeerUrlExists,
    #[error("membership: can only promote a learner member")]
    NotLearner,
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
    /// A cluster without voters cannot commit anything. etcd panics.
    #[error("membership: the only voting member cannot be removed")]
    LastVoter,
    /// The safety of a witness has only been shown for these clusters.
    #[error(
        "membership: a cluster has at most one witness, and then at most two voting members; to grow it, run etcd cluster witness remove first"
    )]
    TooManyForWitness,
    /// Not a configuration change as written by etcd.
    #[error("membership: malformed configuration change: {0}")]
    Malformed(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigurationChange {
    /// Adds a member, as voter or learner.
    Add(Member),
    /// Turns a learner into a voter.
    Promote(MemberId),
    /// Removes a member permanently.
    Remove(MemberId),
    /// Changes a member's peer URLs.
    Update(Member),
}

/// The context of a change in etcd's JSON format.
#[derive(Default, Serialize, Deserialize)]
struct Context {
    #[serde(flatten)]
    member: Member,
    #[serde(rename = "isPromote", default)]
    is_promote: bool,
}

/// The limit that the proposer has added to the context of a new learner. etcd ignores it.
#[derive(Serialize, Deserialize)]
struct Limited<T> {
    #[serde(flatten)]
    rest: T,
    #[serde(rename = "maxLearners", skip_serializing_if = "Option::is_none")]
    learners_max: Option<usize>,
}

impl ConfigurationChange {
    /// The limit on learners under which an entry was proposed. It replaces the setting of the
    /// member that applies the entry, which may differ between members and over time. Entries of
    /// etcd and of releases up to 0.2.0+d6e76ab have none.
    pub fn learners_max(data: &[u8]) -> Option<usize> {
        let context = ConfChange::decode(data).ok()?.context;
        let limited: Limited<Context> = serde_json::from_slice(&context).ok()?;
        limited.learners_max
    }

    /// Decodes a configuration change entry: the ID of the request waiting for it, and the change.
    pub fn decode(data: &[u8]) -> Result<(u64, Self), MembershipError> {
        let malformed = |what: String| MembershipError::Malformed(what);
        let change = ConfChange::decode(data).map_err(|e| malformed(e.to_string()))?;
        let context = || {
            serde_json::from_slice::<Context>(&change.context)
                .map_err(|e| malformed(format!("context: {e}")))
        };
        let decoded = match change.change_type {
            UPDATE_NODE => Self::Update(context()?.member),
            kind => match ConfChangeType::try_from(kind) {
                Ok(ConfChangeType::RemoveNode) => Self::Remove(MemberId(change.node_id)),
                Ok(ConfChangeType::AddNode | ConfChangeType::AddLearnerNode) => {
                    let context = context()?;
                    if context.is_promote {
                        Self::Promote(MemberId(change.node_id))
                    } else {
                        Self::Add(context.member)
                    }
                }
                Err(_) => return Err(malformed(format!("type {kind}"))),
            },
        };
        Ok((change.id, decoded))
    }

    /// The data of the log entry, exactly as etcd writes it. `request_id` identifies the waiting
    /// request; 0 for none.
    pub fn encode(&self, request_id: u64) -> Bytes {
        self.encode_with_limit(request_id, None)
    }

    /// Like [`Self::encode`], with the value for [`Self::learners_max`].
    pub fn encode_with_limit(&self, request_id: u64, learners_max: Option<usize>) -> Bytes {
        let json = |rest: &Member| {
            let learners_max = learners_max.filter(|_| rest.is_learner);
            serde_json::to_vec(&Limited { rest, learners_max }).unwrap_or_default()
        };
        let (change_type, node_id, context) = match self {
            Self::Add(member) if member.is_learner => {
                let kind = ConfChangeType::AddLearnerNode;
                (kind as i32, member.id, json(member))
            }
            Self::Add(member) => (ConfChangeType::AddNode as i32, member.id, json(member)),
            Self::Promote(id) => {
                let context = format!(r#"{{"id":{},"peerURLs":null,"isPromote":true}}"#, id.0);
                (ConfChangeType::AddNode as i32, id.0, context.into_bytes())
            }
            Self::Remove(id) => (ConfChangeType::RemoveNode as i32, id.0, Vec::new()),
            Self::Update(member) => (UPDATE_NODE, member.id, json(member)),
        };
        let change = ConfChange {
            change_type,
            node_id,
            context: context.into(),
            id: request_id,
        };
        // etcd expects the type to be present even if it is 0.
        let mut data = match change_type {
            0 => vec![CHANGE_TYPE_TAG, 0],
            _ => Vec::new(),
        };
        data.extend(change.encode_to_vec());
        data.into()
    }
}

impl Membership {
    /// Applies a change and returns the rows to write, or rejects it.
    pub fn apply(
        &mut self,
        change: &ConfigurationChange,
        learners_max: usize,
    ) -> Result<Vec<BucketWrite>, MembershipError> {
        let is_full = !self.has_room_for_voter();
        match change {
            ConfigurationChange::Add(witness) if is_witness(witness.id) => {
                self.add_witness(witness)
            }
            ConfigurationChange::Add(member)
                if is_full && (!member.is_learner || member.awaits_promotion) =>
            {
                Err(MembershipError::TooManyForWitness)
            }
            ConfigurationChange::Add(member) => self.add(member, learners_max),
            ConfigurationChange::Promote(id) => {
                let member = self.existing(*id)?;
                if !member.is_learner {
                    return Err(MembershipError::NotLearner);
                }
                if is_full {
                    return Err(MembershipError::TooManyForWitness);
                }
                member.is_learner = false;
                member.awaits_promotion = false;
                Ok(vec![member.row()])
            }
            ConfigurationChange::Remove(id) => {
                let is_member = self.witness.take_if(|it| it.id == id.0).is_none();
                let is_voter = is_member && !self.existing(*id)?.is_learner;
                if is_voter && self.voters().count() == 1 {
                    return Err(MembershipError::LastVoter);
                }
                self.members.remove(&id.0);
                self.removed.insert(id.0);
                Ok(vec![
                    BucketWrite::delete(Bucket::Members, id.to_string()),
                    BucketWrite::put(Bucket::MembersRemoved, id.to_string(), "removed"),
                ])
            }
            ConfigurationChange::Update(update) => {
                self.existing(MemberId(update.id))?;
                self.reject_shared_urls(update)?;
                let member = self.existing(MemberId(update.id))?;
                member.peer_urls.clone_from(&update.peer_urls);
                Ok(vec![member.row()])
            }
        }
    }

    fn add(
        &mut self,
        member: &Member,
        learners_max: usize,
    ) -> Result<Vec<BucketWrite>, MembershipError> {
        if self.removed.contains(&member.id) {
            return Err(MembershipError::IdRemoved);
        }
        if self.members.contains_key(&member.id) {
            return Err(MembershipError::IdExists);
        }
        self.reject_shared_urls(member)?;
        if member.is_learner {
            let learners = self.members.values().filter(|m| m.is_learner).count();
            if learners + 1 > learners_max {
                return Err(MembershipError::TooManyLearners);
            }
        }
        self.members.insert(member.id, member.clone());
        Ok(vec![member.row()])
    }

    fn add_witness(&mut self, witness: &Member) -> Result<Vec<BucketWrite>, MembershipError> {
        if self.removed.contains(&witness.id) {
            return Err(MembershipError::IdRemoved);
        }
        if self.witness.is_some() || witness.is_learner || !(1..=2).contains(&self.voters().count())
        {
            return Err(MembershipError::TooManyForWitness);
        }
        self.witness = Some(witness.clone());
        Ok(vec![witness.row()])
    }

    fn existing(&mut self, id: MemberId) -> Result<&mut Member, MembershipError> {
        if self.removed.contains(&id.0) {
            return Err(MembershipError::IdRemoved);
        }
        self.members
            .get_mut(&id.0)
            .ok_or(MembershipError::IdNotFound)
    }

    fn reject_shared_urls(&self, member: &Member) -> Result<(), MembershipError> {
        let others = self.members.values().filter(|other| other.id != member.id);
        let taken: Vec<_> = others.flat_map(|other| &other.peer_urls).collect();
        if member.peer_urls.iter().any(|url| taken.contains(&url)) {
            Err(MembershipError::PeerUrlExists)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, url: &str, is_learner: bool) -> Member {
        Member {
            id,
            peer_urls: vec![url.to_owned()],
            is_learner,
            ..Member::default()
        }
    }

    #[test]
    fn validation_depends_only_on_replicated_state() {
        let mut membership = Membership::default();
        let mut apply = |change| membership.apply(&change, 1).map(|_| ());
        use ConfigurationChange::{Add, Promote, Remove, Update};
        assert_eq!(apply(Add(member(1, "http://a:1", false))), Ok(()));
        assert_eq!(
            apply(Add(member(1, "http://b:1", false))),
            Err(MembershipError::IdExists)
        );
        assert_eq!(
            apply(Add(member(2, "http://a:1", false))),
            Err(MembershipError::PeerUrlExists)
        );
        assert_eq!(apply(Add(member(2, "http://b:1", true))), Ok(()));
        assert_eq!(
            apply(Add(member(3, "http://c:1", true))),
            Err(MembershipError::TooManyLearners)
        );
        assert_eq!(
            apply(Promote(MemberId(1))),
            Err(MembershipError::NotLearner)
        );
        assert_eq!(apply(Promote(MemberId(2))), Ok(()));
        assert_eq!(
            apply(Update(member(2, "http://a:1", false))),
            Err(MembershipError::PeerUrlExists)
        );
        assert_eq!(apply(Remove(MemberId(2))), Ok(()));
        assert_eq!(
            apply(Add(member(2, "http://b:1", false))),
            Err(MembershipError::IdRemoved)
        );
        assert_eq!(apply(Remove(MemberId(9))), Err(MembershipError::IdNotFound));
        assert_eq!(apply(Add(member(3, "http://c:1", true))), Ok(()));
        assert_eq!(apply(Remove(MemberId(1))), Err(MembershipError::LastVoter));
        assert_eq!(apply(Remove(MemberId(3))), Ok(()));
    }

    /// Contexts written by a real etcd.
    #[test]
    fn changes_are_written_as_etcd_writes_them() {
        use ConfigurationChange::{Add, Promote, Remove, Update};
        let named = Member {
            name: "a".to_owned(),
            ..member(7, "http://x:1", false)
        };
        for (change, kind, context) in [
            (
                Add(named),
                0,
                r#"{"id":7,"peerURLs":["http://x:1"],"name":"a"}"#,
            ),
            (
                Add(member(7, "http://x:1", true)),
                3,
                r#"{"id":7,"peerURLs":["http://x:1"],"isLearner":true}"#,
            ),
            (
                Promote(MemberId(7)),
                0,
                r#"{"id":7,"peerURLs":null,"isPromote":true}"#,
            ),
            (
                Update(member(7, "http://x:1", false)),
                2,
                r#"{"id":7,"peerURLs":["http://x:1"]}"#,
            ),
            (Remove(MemberId(7)), 1, ""),
        ] {
            let data = change.encode(9);
            let written = ConfChange::decode(data.clone()).unwrap();
            assert_eq!((written.change_type, written.node_id), (kind, 7));
            assert_eq!(written.context, context);
            assert_eq!(ConfigurationChange::decode(&data), Ok((9, change)));
        }
    }

    #[test]
    fn upstream_contexts_are_decoded() {
        let change = ConfChange {
            id: 9,
            change_type: 3,
            node_id: 5,
            context: Bytes::from_static(
                br#"{"id":5,"peerURLs":["http://x:1"],"isLearner":true,"isPromote":false}"#,
            ),
        };
        let (id, decoded) = ConfigurationChange::decode(&change.encode_to_vec()).unwrap();
        assert_eq!(id, 9);
        assert_eq!(
            decoded,
            ConfigurationChange::Add(member(5, "http://x:1", true))
        );
        let promote = ConfChange {
            change_type: 0,
            node_id: 5,
            context: Bytes::from_static(br#"{"id":5,"peerURLs":null,"isPromote":true}"#),
            id: 0,
        };
        let (_, decoded) = ConfigurationChange::decode(&promote.encode_to_vec()).unwrap();
        assert_eq!(decoded, ConfigurationChange::Promote(MemberId(5)));
        assert!(ConfigurationChange::decode(b"\xff\xff").is_err());
    }

    #[test]
    fn membership_is_restored_from_its_rows() {
        let mut membership = Membership::default();
        let mut rows = Vec::new();
        for id in 1..=3 {
            let added = member(id, &format!("http://m{id}:1"), false);
            rows.extend(
                membership
                    .apply(&ConfigurationChange::Add(added), 1)
                    .unwrap(),
            );
        }
        rows.extend(
            membership
                .apply(&ConfigurationChange::Remove(MemberId(3)), 1)
                .unwrap(),
        );
        rows.extend(membership.set_attributes(MemberId(1), "one", &["http://c:2".to_owned()]));
        rows.push(membership.set_version("3.7.0".to_owned()));
        let mut table = std::collections::BTreeMap::new();
        for row in rows {
            table.insert((row.bucket, row.key), row.value);
        }
        let mut restored = Membership::default();
        for ((bucket, key), value) in table {
            if let Some(value) = value {
                restored.restore(bucket, &key, &value).unwrap();
            }
        }
        assert_eq!(restored, membership);
    }
}
