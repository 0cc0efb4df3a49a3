//! Adds and removes the witness, and reports its state.

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Request, StatusCode};
use serde::{Deserialize, Serialize};

use super::claim::Claim;
use super::conditions;
use super::object::WitnessObject;
use crate::node::handle::NodeHandle;
use crate::node::threads::raft::status::Role;
use etcd_base::types::{BoxError, MemberId};
use etcd_core::membership::{ConfigurationChange, Member};
use etcd_witness::{VoteRejected, witness_id};

/// Where the peer port accepts a [`WitnessCommand`]. The response is its result, or the text of an error.
pub const WITNESS_PATH: &str = "/members/witness";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WitnessCommand {
    /// At this location. If it exists there, only tests it.
    Add(String),
    Remove,
    /// Between members: tests the store, and reads this witness if there is one.
    Test(String, Option<u64>),
    /// Between members: fails if the settings would add the witness again.
    MayRemove,
    /// Fails unless this member can read the witness now.
    Probe,
    /// Returns the token of this member's claim, which changes while it runs.
    ReadClaim(u64),
    /// Keeps this member from using the witness, if its claim still has this token.
    RevokeClaim(u64, String),
}

/// What a member knows about its cluster's witness.
#[derive(Clone, Debug)]
pub struct WitnessState {
    /// Whether this member can use it; `None`: not known yet.
    pub health: Option<Result<(), String>>,
    /// This member leads, and the other one may lack committed entries.
    pub is_single_copy: bool,
    /// Why this member, which has no leader, cannot become one.
    pub rejected: Option<VoteRejected>,
}

impl NodeHandle {
    /// `None`: the cluster has no witness.
    pub fn witness(&self) -> Option<WitnessState> {
        let status = self.shared.raft_status.witness()?;
        Some(WitnessState {
            health: self.shared.witness_health.borrow().of(status.id),
            is_single_copy: status.is_single_copy,
            rejected: status.rejected,
        })
    }

    pub(crate) fn can_use_witness(&self) -> bool {
        self.witness().is_some_and(|it| it.health == Some(Ok(())))
    }

    /// Whether this member leads, and the witness would vote for the other one.
    pub(crate) fn has_eligible_partner(&self) -> bool {
        self.status().role == Role::Leader && self.witness().is_some_and(|it| !it.is_single_copy)
    }

    pub async fn command_witness(&self, command: WitnessCommand) -> Result<String, BoxError> {
        match command {
            WitnessCommand::Add(url) => self.add_witness(&url).await?,
            WitnessCommand::Remove => self.remove_witness().await?,
            WitnessCommand::Test(url, id) => self.test_store(&url, id).await?,
            WitnessCommand::MayRemove if self.shared.settings.witness.location.is_some() => {
                return Err(
                    "ETCD_WITNESS would add it again: unset that, and restart the member".into(),
                );
            }
            WitnessCommand::MayRemove => {}
            WitnessCommand::Probe => drop(self.current_witness()?.read().await?),
            WitnessCommand::ReadClaim(member) => return Ok(self.claim_of(member)?.token().await?),
            WitnessCommand::RevokeClaim(member, token) => {
                self.claim_of(member)?.revoke(&token).await?
            }
        }
        Ok(String::new())
    }

    fn claim_of(&self, member: u64) -> Result<Claim, BoxError> {
        Ok(Claim::new(
            &self.shared.settings,
            MemberId(member),
            &self.current_witness()?,
        ))
    }

    fn current_witness(&self) -> Result<WitnessObject, BoxError> {
        let view = self.view();
        let witness = view
            .membership
            .witness()
            .ok_or("the cluster has no witness")?;
        Ok(self.witness_object(witness.id, &witness.peer_urls.concat()))
    }

    pub(crate) async fn add_witness(&self, url: &str) -> Result<(), BoxError> {
        let url = url.trim_end_matches('/');
        if url.contains(['@', '?', '#']) || url.contains(char::is_control) {
            return Err(
                "the location must only name a bucket and a prefix, without credentials".into(),
            );
        }
        self.read_index().await?;
        let membership = self.view().membership.clone();
        if let Some(witness) = membership.witness() {
            if witness.peer_urls != [url] {
                let other = witness.peer_urls.join(",");
                return Err(format!(
                    "the cluster has a witness at {other}: run etcd cluster witness remove first"
                )
                .into());
            }
            return self
                .ask_all(&WitnessCommand::Test(url.to_owned(), Some(witness.id)))
                .await;
        }
        let voters = membership
            .members()
            .filter(|it| !it.is_learner || it.awaits_promotion)
            .count();
        if voters != 2 {
            return Err(format!(
                "a witness is for two voting members, and this cluster has {voters}"
            )
            .into());
        }
        if membership.downgrade().enabled {
            return Err("a downgrade is in progress: run etcdctl downgrade cancel first".into());
        }
        self.ask_all(&WitnessCommand::Test(url.to_owned(), None))
            .await?;
        // Objects are never deleted, so a new one is not that of another cluster with the same ID.
        let id = witness_id(rand::random());
        if membership.is_removed(MemberId(id)) || !self.witness_object(id, url).create().await? {
            return Err("the witness's random ID is taken: try again".into());
        }
        self.ask_all(&WitnessCommand::Test(url.to_owned(), Some(id)))
            .await?;
        let witness = Member {
            id,
            peer_urls: vec![url.to_owned()],
            ..Member::default()
        };
        Ok(self
            .change_members(ConfigurationChange::Add(witness))
            .await?)
    }

    async fn remove_witness(&self) -> Result<(), BoxError> {
        self.read_index().await?;
        let Some(id) = self.view().membership.witness().map(|it| MemberId(it.id)) else {
            return Ok(());
        };
        self.ask_all(&WitnessCommand::MayRemove).await?;
        Ok(self.change_members(ConfigurationChange::Remove(id)).await?)
    }

    async fn test_store(&self, url: &str, id: Option<u64>) -> Result<(), BoxError> {
        let (identity, mut object) = (self.identity(), self.witness_object(id.unwrap_or(0), url));
        if id.is_some() {
            object.read().await?;
        }
        let name = format!("{}.{}.test", identity.cluster_id, identity.member_id);
        let _turn = self.shared.witness_test.lock().await;
        Ok(conditions::verify(&object.location, &name).await?)
    }

    fn witness_object(&self, id: u64, url: &str) -> WitnessObject {
        WitnessObject::new(&self.shared.settings, self.identity(), id, url)
    }

    /// Fails unless every member, including this one, agrees.
    async fn ask_all(&self, command: &WitnessCommand) -> Result<(), BoxError> {
        let request = Request::post(WITNESS_PATH)
            .header("x-etcd-cluster-id", self.identity().cluster_id.to_string());
        let request = request.body(Bytes::from(serde_json::to_vec(command)?))?;
        let membership = self.view().membership.clone();
        let asked = membership.members().map(async |member| {
            let reason = match self.shared.ask(member, &request).await {
                Ok(response) if response.status() == StatusCode::OK => return Ok(()),
                Ok(response) if response.status() == StatusCode::NOT_FOUND => {
                    "it runs upstream etcd or an earlier release, which does not support a witness: upgrade it".to_owned()
                }
                Ok(response) => String::from_utf8_lossy(response.body()).trim().to_owned(),
                Err(error) => format!("it is unreachable ({error}): start it, or remove it from the cluster"),
            };
            Err(format!("member {} ({:x}): {reason}", member.name, member.id))
        });
        Ok(try_join_all(asked).await.map(drop)?)
    }
}
