//! Cluster membership: members, IDs that must never return, cluster version and downgrade state.
//!
//! This is replicated state. Configuration changes arrive as etcd's `ConfChange` entries with a
//! JSON context. Their effect depends only on the state here, so that every member reaches the same
//! decision.

mod change;
mod identity;
mod quorum;
mod tree;
mod votes;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use etcd_base::pb::etcdserverpb;
use etcd_base::pb::raftpb::ConfState;
use etcd_base::types::MemberId;
use etcd_storage::store::{Bucket, BucketWrite};
use etcd_witness::is_witness;

pub use change::{ConfigurationChange, MembershipError};
pub use identity::{cluster_id, member_id};
pub use quorum::{ChangeRejected, check_learner};
pub use votes::{Votes, majority};

/// A member as stored in the members bucket and in configuration changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: u64,
    #[serde(rename = "peerURLs", default, deserialize_with = "null_is_empty")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "is_false")]
    pub is_learner: bool,
    /// Whether the leader promotes this learner once it has caught up. etcd ignores this.
    #[serde(rename = "awaitsPromotion", default, skip_serializing_if = "is_false")]
    pub awaits_promotion: bool,
    /// Empty until the member has started and published it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Empty until the member has published them.
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "null_is_empty"
    )]
    pub client_urls: Vec<String>,
}

fn is_false(value: &bool) -> bool {
    !value
}

fn null_is_empty<'de, D: serde::Deserializer<'de>>(d: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::<Vec<String>>::deserialize(d)?.unwrap_or_default())
}

impl Member {
    /// The member in API responses.
    pub fn to_wire(&self) -> etcdserverpb::Member {
        etcdserverpb::Member {
            id: self.id,
            name: self.name.clone(),
            peer_ur_ls: self.peer_urls.clone(),
            client_ur_ls: self.client_urls.clone(),
            is_learner: self.is_learner,
            awaits_promotion: self.awaits_promotion,
        }
    }

    /// Whether it has run as a member of this cluster. Its name may be known before.
    pub fn is_published(&self) -> bool {
        !self.client_urls.is_empty()
    }

    /// The row in which the member is stored.
    pub fn row(&self) -> BucketWrite {
        let value = serde_json::to_vec(self).unwrap_or_default();
        BucketWrite::put(Bucket::Members, MemberId(self.id).to_string(), value)
    }
}

/// The state of a cluster downgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    /// `major.minor.0`; empty if no downgrade is in progress.
    #[serde(rename = "target-version")]
    pub target_version: String,
    /// Whether a downgrade is in progress.
    pub enabled: bool,
}

/// The membership as of the last applied entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    members: BTreeMap<u64, Member>,
    /// It is stored like a member, with its location as its peer URL, but is none for clients and
    /// peers.
    witness: Option<Member>,
    removed: BTreeSet<u64>,
    /// `major.minor.0`; `None` until the leader has set it.
    version: Option<String>,
    downgrade: Downgrade,
}

impl FromIterator<Member> for Membership {
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Self {
        let mut members: BTreeMap<_, _> = members.into_iter().map(|it| (it.id, it)).collect();
        let witness = members.keys().copied().find(|id| is_witness(*id));
        Self {
            witness: witness.and_then(|id| members.remove(&id)),
            members,
            ..Self::default()
        }
    }
}

impl Membership {
    /// Restores one row of a membership bucket. `None`: the row is invalid.
    pub fn restore(&mut self, bucket: Bucket, key: &[u8], value: &[u8]) -> Option<()> {
        let id = || u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok();
        match (bucket, key) {
            (Bucket::Members, _) => {
                let member: Member = serde_json::from_slice(value).ok()?;
                if is_witness(id()?) {
                    self.witness = Some(member);
                } else {
                    self.members.insert(id()?, member);
                }
            }
            (Bucket::MembersRemoved, _) => {
                self.removed.insert(id()?);
            }
            (Bucket::Cluster, b"clusterVersion") => {
                self.version = Some(String::from_utf8(value.to_vec()).ok()?);
            }
            (Bucket::Cluster, b"downgrade") => {
                self.downgrade = serde_json::from_slice(value).ok()?;
            }
            // Keys of newer etcd versions.
            (Bucket::Cluster, _) => {}
            _ => return None,
        }
        Some(())
    }

    /// Members sorted by ID.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// The voting members, sorted by ID.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| !member.is_learner)
    }

    pub fn voter_ids(&self) -> Vec<MemberId> {
        self.voters().map(|it| MemberId(it.id)).collect()
    }

    /// The voter that is an object in a store (ADR 46).
    pub fn witness(&self) -> Option<&Member> {
        self.witness.as_ref()
    }

    /// Promotes those of `voters` that are listed as learners.
    pub(crate) fn promote_all(&mut self, voters: &[u64]) -> Vec<BucketWrite> {
        let stale = self
            .members
            .values_mut()
            .filter(|it| it.is_learner && voters.contains(&it.id));
        stale
            .map(|member| {
                (member.is_learner, member.awaits_promotion) = (false, false);
                member.row()
            })
            .collect()
    }

    /// Raft's configuration, sorted by ID.
    pub fn conf_state(&self) -> ConfState {
        let mut voters: Vec<_> = self.voters().chain(&self.witness).map(|it| it.id).collect();
        voters.sort_unstable();
        let learners = self.members().filter(|it| it.is_learner);
        ConfState {
            voters,
            learners: learners.map(|it| it.id).collect(),
            ..ConfState::default()
        }
    }

    pub fn has_room_for_voter(&self) -> bool {
        self.witness.is_none() || self.voters().count() < 2
    }

    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id.0)
    }

    /// Whether this ID belonged to a member that was removed and must not return.
    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id.0)
    }

    /// The number of members that were removed.
    pub fn removed_count(&self) -> usize {
        self.removed.len()
    }

    pub fn removed(&self) -> impl Iterator<Item = MemberId> {
        self.removed.iter().copied().map(MemberId)
    }

    /// The cluster version, `major.minor.0`.
    pub fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    /// The version of the storage format.
    pub fn storage_version(&self) -> Option<&str> {
        self.version().map(storage_version)
    }

    pub fn downgrade(&self) -> &Downgrade {
        &self.downgrade
    }

    pub fn set_version(&mut self, version: String) -> BucketWrite {
        self.version = Some(version.clone());
        BucketWrite::put(Bucket::Cluster, "clusterVersion", version)
    }

    pub fn set_downgrade(&mut self, downgrade: Downgrade) -> BucketWrite {
        let value = serde_json::to_vec(&downgrade).unwrap_or_default();
        self.downgrade = downgrade;
        BucketWrite::put(Bucket::Cluster, "downgrade", value)
    }

    /// Sets the name and client URLs that a member has published. Ignored if the member has been
    /// removed.
    pub fn set_attributes(
        &mut self,
        id: MemberId,
        name: &str,
        client_urls: &[String],
    ) -> Option<BucketWrite> {
        let member = self.members.get_mut(&id.0)?;
        member.name = name.to_owned();
        member.client_urls = client_urls.to_vec();
        Some(member.row())
    }
}

/// The storage version that etcd assumes for data without one.
pub const FIRST_STORAGE_VERSION: &str = "3.5.0";

/// The storage version that belongs to a cluster version. New clusters start at version 3.0 until
/// all members are known.
pub fn storage_version(cluster_version: &str) -> &str {
    match cluster_version {
        "3.0.0" => FIRST_STORAGE_VERSION,
        version => version,
    }
}
