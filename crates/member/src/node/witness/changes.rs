//! [`Witness`]: adds and removes the witness, and reports its state.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::command::{CommandError, TEST_TIMEOUT, WitnessCommand, ask};
use super::conditions;
use super::error::WitnessError;
use super::fencing_token::FencingToken;
use super::health::WitnessHealth;
use super::object::{WitnessObject, witness_test_name};
use super::store::witness_timeout;
use super::verdict;
use crate::node::error::NodeError;
use crate::node::members::Members;
use crate::node::messages::RaftInput;
use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::settings::Settings;
use crate::node::writes::proposals::Proposals;
use etcd_base::types::MemberId;
use etcd_core::membership::{ConfigurationChange, Member};
use etcd_witness::{StoreRequest, VoteRejected, witness_id};

const RELEASE_POLL: Duration = Duration::from_millis(5);

/// What a member knows about its cluster's witness.
#[derive(Clone, Debug)]
pub struct WitnessState {
    /// Whether this member can use it; `None`: not known yet.
    pub health: Option<Result<(), WitnessError>>,
    /// This member leads, and the other one may lack committed entries.
    pub is_single_copy: bool,
    /// Why this member, which has no leader, cannot become one.
    pub rejected: Option<VoteRejected>,
}

pub struct Witness {
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    members: Arc<Members>,
    client: Arc<PeerClient>,
    settings: Arc<Settings>,
    health: watch::Sender<WitnessHealth>,
    /// Concurrent tests of the store would use the same object.
    testing: Mutex<()>,
}

impl Witness {
    pub(crate) fn new(
        observer: Arc<Observer>,
        proposals: Arc<Proposals>,
        members: Arc<Members>,
        client: Arc<PeerClient>,
        settings: Arc<Settings>,
        health: watch::Sender<WitnessHealth>,
    ) -> Self {
        Self {
            observer,
            proposals,
            members,
            client,
            settings,
            health,
            testing: Mutex::default(),
        }
    }

    /// `None`: the cluster has no witness.
    pub fn state(&self) -> Option<WitnessState> {
        let status = self.observer.raft_status.witness()?;
        Some(WitnessState {
            health: self.health.borrow().of(status.id),
            is_single_copy: status.is_single_copy,
            rejected: status.rejected,
        })
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.state()
            .is_some_and(|it| matches!(it.health, Some(Ok(()))))
    }

    pub async fn execute(&self, command: WitnessCommand) -> Result<String, CommandError> {
        match command {
            WitnessCommand::Add(url) => self.add(&url).await?,
            WitnessCommand::AddWithin(url, limit) => self.add_within(&url, limit).await?,
            WitnessCommand::Remove => self.remove().await?,
            WitnessCommand::Test(url, id) => self.test_store(&url, id).await?,
            WitnessCommand::Unfit(id, reason) => {
                self.keep_verdict(id, Some(WitnessError::Verdict(reason)))
                    .await?
            }
            WitnessCommand::MayRemove if self.settings.witness.location.is_some() => {
                return Err(CommandError::RequiredBySettings);
            }
            WitnessCommand::MayRemove | WitnessCommand::MayAdd => {}
            WitnessCommand::Probe => self.probe().await?,
            WitnessCommand::ReadFencingToken(member) => {
                return Ok(self.token_of(member)?.stored().await?);
            }
            WitnessCommand::RevokeFencingToken(member, value) => {
                let token = self.token_of(member)?;
                token.revoke(&value).await?;
                self.current_object()?.revoke(&token.name).await?;
            }
        }
        Ok(String::new())
    }

    /// The last step before this member stops. Lets the other one start without it, if that has
    /// every committed entry.
    pub async fn release(&self) {
        let blocks = || (self.observer.raft_status.witness()).is_some_and(|it| it.blocks_partner);
        if self.state().is_none() || self.proposals.send(RaftInput::ReleaseWitness).is_err() {
            return;
        }
        // A rate limit may delay the swap by a second, and it may have to read first.
        let limit = 2 * witness_timeout(self.observer.election_timeout);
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

    async fn probe(&self) -> Result<(), CommandError> {
        let object = self.current_object()?;
        let health = self.health.borrow().clone();
        if let Some(Err(verdict)) = health.test.filter(|_| health.id == object.id) {
            return Err(verdict.into());
        }
        let write = async {
            let _turn = self.testing.lock().await;
            Ok(conditions::overwrite(&object.location, &self.test_object(), &object.name).await?)
        };
        // The reads name a cause better.
        let (read, written) = tokio::join!(self.read(object.clone()), write);
        read.and(written)
    }

    /// Makes the reads and checks of a failover.
    async fn read(&self, mut object: WitnessObject) -> Result<(), CommandError> {
        let health = self.health.borrow().clone();
        let is_current = health.id == object.id;
        if is_current {
            object.expect_serial(health.serial);
        }
        let token = FencingToken::new(&self.settings, self.observer.id(), &object);
        let (record, ()) = tokio::try_join!(object.read(), token.check())?;
        if record.is_revoked() {
            return Err(WitnessError::Revoked.into());
        }
        if is_current && health.swap_error.is_some() {
            object.execute(StoreRequest::Swap(record.touched())).await?;
        }
        Ok(())
    }

    fn token_of(&self, member: u64) -> Result<FencingToken, CommandError> {
        Ok(FencingToken::new(
            &self.settings,
            MemberId(member),
            &self.current_object()?,
        ))
    }

    fn current_object(&self) -> Result<WitnessObject, CommandError> {
        let view = self.observer.view();
        let witness = view.membership.witness().ok_or(CommandError::NoWitness)?;
        Ok(self.object(witness.id, &witness.peer_urls.concat()))
    }

    pub(crate) async fn add(&self, url: &str) -> Result<(), CommandError> {
        self.add_within(url, TEST_TIMEOUT).await
    }

    async fn add_within(&self, url: &str, limit: Duration) -> Result<(), CommandError> {
        let prepared = timeout(limit, self.prepare(url)).await;
        let Some(witness) = prepared.map_err(|_| CommandError::SlowTests(limit))?? else {
            return Ok(());
        };
        let id = witness.id;
        let Err(error) = self.members.change(ConfigurationChange::Add(witness)).await else {
            return Ok(());
        };
        if matches!(error, NodeError::Apply(_) | NodeError::ChangeRejected(_)) {
            return Err(error.into());
        }
        // The entry may have been committed all the same.
        let _ = self.proposals.read_index().await;
        match self.observer.view().membership.witness() {
            Some(witness) if witness.id == id => Ok(()),
            _ => Err(CommandError::Undecided(error)),
        }
    }

    /// Makes all checks, and creates the record. `None`: the cluster has this witness already.
    async fn prepare(&self, url: &str) -> Result<Option<Member>, CommandError> {
        let url = url.trim_end_matches('/');
        if url.contains(['@', '?', '#']) || url.contains(char::is_control) {
            return Err(CommandError::InvalidLocation);
        }
        self.proposals.read_index().await?;
        let membership = self.observer.view().membership.clone();
        if let Some(witness) = membership.witness() {
            if witness.peer_urls != [url] {
                return Err(CommandError::OtherWitness {
                    url: witness.peer_urls.join(","),
                });
            }
            self.test_again(url, witness.id).await?;
            return Ok(None);
        }
        let voters = membership
            .members()
            .filter(|it| !it.is_learner || it.awaits_promotion)
            .count();
        if voters != 2 {
            return Err(CommandError::Voters(voters));
        }
        if membership.downgrade().enabled {
            return Err(CommandError::Downgrading);
        }
        self.ask_all(&WitnessCommand::Test(url.to_owned(), None))
            .await?;
        // Objects are never deleted, so a new one is not that of another cluster with the same ID.
        let id = witness_id(rand::random());
        if membership.is_removed(MemberId(id)) || !self.object(id, url).create().await? {
            return Err(CommandError::IdTaken);
        }
        self.ask_all(&WitnessCommand::Test(url.to_owned(), Some(id)))
            .await?;
        Ok(Some(Member {
            id,
            peer_urls: vec![url.to_owned()],
            ..Member::default()
        }))
    }

    async fn remove(&self) -> Result<(), CommandError> {
        self.proposals.read_index().await?;
        let Some(id) = self
            .observer
            .view()
            .membership
            .witness()
            .map(|it| MemberId(it.id))
        else {
            return Ok(());
        };
        self.ask_all(&WitnessCommand::MayRemove).await?;
        Ok(self.members.change(ConfigurationChange::Remove(id)).await?)
    }

    async fn test_store(&self, url: &str, id: Option<u64>) -> Result<(), CommandError> {
        let object = self.object(id.unwrap_or(0), url);
        if id.is_some() {
            self.read(object.clone()).await?;
        }
        let _turn = self.testing.lock().await;
        let verified = conditions::verify(&object.location, &self.test_object()).await;
        let verdict = verified.clone().err();
        let is_conclusive = verdict.as_ref().is_none_or(WitnessError::is_verdict);
        let kept = match id.filter(|_| is_conclusive) {
            Some(id) => self.keep_verdict(id, verdict).await,
            None => Ok(()),
        };
        verified?;
        kept
    }

    /// Has all members test the store of the cluster's witness. An unfit one may pass at one of
    /// them by chance, so all get the verdict of the other once their own test has ended.
    async fn test_again(&self, url: &str, id: u64) -> Result<(), CommandError> {
        let membership = self.observer.view().membership.clone();
        let test = WitnessCommand::Test(url.to_owned(), Some(id));
        let tests = (membership.members()).map(|member| ask(&self.client, member, &test));
        let errors = join_all(tests).await.into_iter().filter_map(Result::err);
        let (verdicts, others): (Vec<_>, Vec<_>) = errors.partition(CommandError::is_verdict);
        let Some(verdict) = verdicts.into_iter().next() else {
            return others.into_iter().next().map_or(Ok(()), Err);
        };
        // A member that misses it is the only one to use the witness, so its writes race with none.
        let unfit = WitnessCommand::Unfit(id, verdict.to_string());
        join_all((membership.members()).map(|member| ask(&self.client, member, &unfit))).await;
        Err(verdict)
    }

    /// `None`: the store has passed.
    async fn keep_verdict(
        &self,
        id: u64,
        verdict: Option<WitnessError>,
    ) -> Result<(), CommandError> {
        if self
            .observer
            .view()
            .membership
            .witness()
            .is_none_or(|it| it.id != id)
        {
            return Ok(());
        }
        let saved = verdict::save(
            &self.settings.member_dir,
            id,
            verdict.as_ref().map(WitnessError::to_string),
        )
        .await;
        super::task::update(&self.health, |health| {
            if health.id == id {
                health.test = Some(verdict.map_or(Ok(()), Err));
            }
        });
        saved.map_err(CommandError::VerdictNotSaved)
    }

    fn test_object(&self) -> String {
        let identity = &self.observer.identity;
        witness_test_name(identity.cluster_id, identity.member_id)
    }

    fn object(&self, id: u64, url: &str) -> WitnessObject {
        WitnessObject::new(&self.settings, &self.observer.identity, id, url)
    }

    /// Fails unless every member, including this one, agrees.
    async fn ask_all(&self, command: &WitnessCommand) -> Result<(), CommandError> {
        let membership = self.observer.view().membership.clone();
        let asked = (membership.members()).map(|member| ask(&self.client, member, command));
        try_join_all(asked).await.map(drop)
    }
}
