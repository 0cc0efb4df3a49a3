//! Adds and removes the witness, and reports its state.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use http::{Request, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::claim::Claim;
use super::conditions;
use super::object::{REVOKED, WitnessObject, witness_test_name};
use super::store::witness_timeout;
use super::verdict;
use crate::node::error::NodeError;
use crate::node::handle::NodeHandle;
use crate::node::messages::RaftInput;
use etcd_base::types::{BoxError, MemberId};
use etcd_core::membership::{ChangeRejected, ConfigurationChange, Member};
use etcd_witness::{StoreRequest, VoteRejected, witness_id};

/// Where the peer port accepts a [`WitnessCommand`]. The response is its result, or the text of an
/// error.
pub const WITNESS_PATH: &str = "/members/witness";
/// For the tests of a store, which race writes for several seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const RELEASE_POLL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WitnessCommand {
    /// At this location. If it exists there, only tests it.
    Add(String),
    /// Like `Add`, but changes nothing unless the tests pass within this time, so that it does not
    /// outlast its caller.
    AddWithin(String, Duration),
    Remove,
    /// Between members: tests the store, and reads this witness if there is one.
    Test(String, Option<u64>),
    /// Between members: the store of this witness has failed a test, for this reason.
    Unfit(u64, String),
    /// Between members: fails if the settings would add the witness again.
    MayRemove,
    /// Does nothing. Release 0.7.0 sends it to every member before it adds a witness.
    MayAdd,
    /// Fails unless this member can read and write the witness now.
    Probe,
    /// Returns the token of this member's claim, which changes while it runs.
    ReadClaim(u64),
    /// Revokes this member's claim, if that still has this token, and then the witness.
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

    pub async fn command_witness(&self, command: WitnessCommand) -> Result<String, BoxError> {
        match command {
            WitnessCommand::Add(url) => self.add_witness(&url).await?,
            WitnessCommand::AddWithin(url, limit) => self.add_witness_within(&url, limit).await?,
            WitnessCommand::Remove => self.remove_witness().await?,
            WitnessCommand::Test(url, id) => self.test_store(&url, id).await?,
            WitnessCommand::Unfit(id, reason) => self.keep_verdict(id, Some(reason)).await?,
            WitnessCommand::MayRemove if self.shared.settings.witness.location.is_some() => {
                return Err(
                    "ETCD_WITNESS would add it again: unset that, and restart the member".into(),
                );
            }
            WitnessCommand::MayRemove | WitnessCommand::MayAdd => {}
            WitnessCommand::Probe => self.probe_witness().await?,
            WitnessCommand::ReadClaim(member) => return Ok(self.claim_of(member)?.token().await?),
            WitnessCommand::RevokeClaim(member, token) => {
                let claim = self.claim_of(member)?;
                claim.revoke(&token).await?;
                self.current_witness()?.revoke(&claim.name).await?;
            }
        }
        Ok(String::new())
    }

    /// The last step before this member stops. Lets the other one start without it, if that has
    /// every committed entry.
    pub async fn release_witness(&self) {
        let blocks = || (self.shared.raft_status.witness()).is_some_and(|it| it.blocks_partner);
        if self.witness().is_none() || self.proposals.send(RaftInput::ReleaseWitness).is_err() {
            return;
        }
        // A rate limit may delay the swap by a second, and it may have to read first.
        let limit = 2 * witness_timeout(self.shared.settings.election_timeout);
        let released = timeout(limit, async {
            while blocks() {
                sleep(RELEASE_POLL).await;
            }
        });
        if released.await.is_err() {
            tracing::warn!(
                "cannot release the witness: the other member cannot start without this one"
            );
        }
    }

    /// Without the other voter, the remaining one needs the witness for a quorum. Without the
    /// witness, each needs the other.
    pub(crate) async fn check_witness_before_removal(
        &self,
        leaving: MemberId,
    ) -> Result<(), NodeError> {
        let membership = self.view().membership.clone();
        if membership.witness().is_some_and(|it| it.id == leaving.0) {
            let reads = membership.voters().map(|it| self.require_caught_up(it));
            return try_join_all(reads).await.map(drop);
        }
        let is_voter = membership.voters().any(|it| it.id == leaving.0);
        let remaining = membership.voters().find(|it| it.id != leaving.0);
        let is_engaged = self
            .shared
            .raft_status
            .witness()
            .is_some_and(|it| it.is_engaged);
        let needs_store = |it: &&Member| !is_engaged || it.id != self.identity().member_id.0;
        let Some(remaining) = remaining.filter(|it| is_voter && needs_store(it)) else {
            return Ok(());
        };
        if membership.witness().is_some()
            && let Err(error) = self
                .ask_about_witness(remaining, &WitnessCommand::Probe)
                .await
        {
            tracing::warn!(%error, "rejecting member remove request; the remaining member cannot use the witness");
            return Err(ChangeRejected::WitnessUnavailable.into());
        }
        Ok(())
    }

    /// Has a member make a linearizable read. It may be connected although its disk hangs, or it is
    /// far behind.
    async fn require_caught_up(&self, member: &Member) -> Result<(), NodeError> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static("/downgrade/enabled");
        match self.shared.ask(member, &request).await {
            Ok(response) if response.status() == StatusCode::OK => Ok(()),
            _ => Err(ChangeRejected::WitnessNeeded.into()),
        }
    }

    async fn probe_witness(&self) -> Result<(), BoxError> {
        let object = self.current_witness()?;
        let health = self.shared.witness_health.borrow().clone();
        if let Some(Err(verdict)) = health.test.filter(|_| health.id == object.id) {
            return Err(verdict.into());
        }
        let write = async {
            let _turn = self.shared.witness_test.lock().await;
            Ok(conditions::overwrite(&object.location, &self.test_object(), &object.name).await?)
        };
        // The reads name a cause better.
        let (read, written) = tokio::join!(self.read_witness(object.clone()), write);
        read.and(written)
    }

    /// Makes the reads and checks of a failover.
    async fn read_witness(&self, mut object: WitnessObject) -> Result<(), BoxError> {
        let health = self.shared.witness_health.borrow().clone();
        let is_current = health.id == object.id;
        if is_current {
            object.expect_serial(health.serial);
        }
        let claim = Claim::new(&self.shared.settings, self.identity().member_id, &object);
        let (record, ()) = tokio::try_join!(object.read(), claim.check())?;
        if record.is_revoked() {
            return Err(REVOKED.into());
        }
        if is_current && health.swap_error.is_some() {
            object.execute(StoreRequest::Swap(record.touched())).await?;
        }
        Ok(())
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
        self.add_witness_within(url, TEST_TIMEOUT).await
    }

    async fn add_witness_within(&self, url: &str, limit: Duration) -> Result<(), BoxError> {
        let prepared = timeout(limit, self.prepare_witness(url)).await;
        let late = |_| {
            format!(
                "the tests of the store take longer than {limit:?}: check the network and the store"
            )
        };
        let Some(witness) = prepared.map_err(late)?? else {
            return Ok(());
        };
        let id = witness.id;
        let Err(error) = self.change_members(ConfigurationChange::Add(witness)).await else {
            return Ok(());
        };
        if matches!(error, NodeError::Apply(_) | NodeError::ChangeRejected(_)) {
            return Err(error.into());
        }
        // The entry may have been committed all the same.
        let _ = self.read_index().await;
        match self.view().membership.witness() {
            Some(witness) if witness.id == id => Ok(()),
            _ => {
                Err(format!("{error}; the witness may still be added: repeat this command").into())
            }
        }
    }

    /// Makes all checks, and creates the record. `None`: the cluster has this witness already.
    async fn prepare_witness(&self, url: &str) -> Result<Option<Member>, BoxError> {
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
            self.test_again(url, witness.id).await?;
            return Ok(None);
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
        Ok(Some(Member {
            id,
            peer_urls: vec![url.to_owned()],
            ..Member::default()
        }))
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
        let object = self.witness_object(id.unwrap_or(0), url);
        if id.is_some() {
            self.read_witness(object.clone()).await?;
        }
        let _turn = self.shared.witness_test.lock().await;
        let verified = conditions::verify(&object.location, &self.test_object()).await;
        let verdict = verified.clone().err();
        // A request that has failed says nothing about the store's conditions.
        let is_conclusive = (verdict.as_ref()).is_none_or(|it| it.contains(conditions::UNFIT));
        let kept = match id.filter(|_| is_conclusive) {
            Some(id) => self.keep_verdict(id, verdict).await,
            None => Ok(()),
        };
        verified?;
        kept
    }

    /// Has all members test the store of the cluster's witness. An unfit one may pass at one of
    /// them by chance, so all get the verdict of the other once their own test has ended.
    async fn test_again(&self, url: &str, id: u64) -> Result<(), BoxError> {
        let membership = self.view().membership.clone();
        let test = WitnessCommand::Test(url.to_owned(), Some(id));
        let tests = (membership.members()).map(|member| self.ask_about_witness(member, &test));
        let errors = join_all(tests).await.into_iter().filter_map(Result::err);
        let errors = Vec::from_iter(errors.map(|error| error.to_string()));
        let Some(verdict) = errors.iter().find(|it| it.contains(conditions::UNFIT)) else {
            return errors
                .into_iter()
                .next()
                .map_or(Ok(()), |it| Err(it.into()));
        };
        // A member that misses it is the only one to use the witness, so its writes race with none.
        let unfit = WitnessCommand::Unfit(id, verdict.clone());
        join_all((membership.members()).map(|member| self.ask_about_witness(member, &unfit))).await;
        Err(verdict.clone().into())
    }

    /// `None`: the store has passed.
    async fn keep_verdict(&self, id: u64, verdict: Option<String>) -> Result<(), BoxError> {
        if self
            .view()
            .membership
            .witness()
            .is_none_or(|it| it.id != id)
        {
            return Ok(());
        }
        let saved = verdict::save(&self.shared, id, verdict.clone()).await;
        super::task::update(&self.shared.witness_health, |health| {
            if health.id == id {
                health.test = Some(verdict.map_or(Ok(()), Err));
            }
        });
        saved.map_err(|error| format!("cannot save the result of the test: {error}").into())
    }

    fn test_object(&self) -> String {
        let identity = self.identity();
        witness_test_name(identity.cluster_id, identity.member_id)
    }

    fn witness_object(&self, id: u64, url: &str) -> WitnessObject {
        WitnessObject::new(&self.shared.settings, self.identity(), id, url)
    }

    /// Fails unless every member, including this one, agrees.
    async fn ask_all(&self, command: &WitnessCommand) -> Result<(), BoxError> {
        let membership = self.view().membership.clone();
        let asked = (membership.members()).map(|member| self.ask_about_witness(member, command));
        try_join_all(asked).await.map(drop)
    }

    async fn ask_about_witness(
        &self,
        member: &Member,
        command: &WitnessCommand,
    ) -> Result<(), BoxError> {
        let request = Request::post(WITNESS_PATH)
            .header("x-etcd-cluster-id", self.identity().cluster_id.to_string());
        let request = request.body(Bytes::from(serde_json::to_vec(command)?))?;
        let asked = match command {
            WitnessCommand::Test(..) | WitnessCommand::Probe => {
                self.shared.ask_slow(member, &request, TEST_TIMEOUT).await
            }
            _ => self.shared.ask(member, &request).await,
        };
        let reason = match asked {
            Ok(response) if response.status() == StatusCode::OK => return Ok(()),
            Ok(response) if response.status() == StatusCode::NOT_FOUND => {
                "it runs upstream etcd, which does not support a witness: upgrade it".to_owned()
            }
            Ok(response) => String::from_utf8_lossy(response.body()).trim().to_owned(),
            Err(error) => {
                format!("it is unreachable ({error}): start it, or remove it from the cluster")
            }
        };
        Err(format!("member {} ({:x}): {reason}", member.name, member.id).into())
    }
}
