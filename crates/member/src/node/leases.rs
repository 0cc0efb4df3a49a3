//! [`Leases`]: the operations that depend on the leader's clock. Other members forward them to the leader.
//!
//! The leader renews a lease in memory first, and then has a quorum confirm that it still leads. A
//! later leader was therefore elected after the renewal, and restarts the TTL. See "Lease
//! succession" in `docs/internals/protocol.md`.
//!
//! A renewal is acknowledged only if:
//! - this member has led the same term throughout, and had applied that term's first entry, which
//!   starts its lease clock;
//! - the confirmation began at most an election timeout ago, which is what a later leader adds to
//!   the TTL;
//! - the lease has no checkpoint, from which the next leader would restart it;
//! - it was made or repeated just now, because clients count the TTL from the response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::StatusCode;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::writes::proposals::Proposals;
use crate::node::error::NodeError;
use crate::node::lease_state::LeaseState;
use crate::node::messages::Renewal;
use crate::node::observer::Observer;
use crate::node::peer_client::{PeerClient, protobuf_request};
use crate::node::storage::Storage;
use crate::node::tasks::renewals::LEASES_PER_CALLER_MAX;
use crate::node::threads::raft::status::Role;
use etcd_accounting::Meter;
use etcd_base::pb::Renewals;
use etcd_base::pb::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest,
};
use etcd_base::pb::leasepb::{LeaseInternalRequest, LeaseInternalResponse};
use etcd_base::types::LeaseId;
use etcd_core::auth::{Access, AuthError, Caller, Right};
use etcd_core::lease::{Expiry, Lease};
use etcd_core::machine::ApplyError;
use etcd_platform::metrics;

/// Leases whose keys are checked in one step; writes wait meanwhile.
const LEASES_PER_STEP_MAX: usize = 1_000;
/// Interval for checking whether an expired lease has been revoked.
const REVOCATION_POLL: Duration = Duration::from_millis(50);
/// Interval for checking whether the first entry of the term has been applied.
const FIRST_ENTRY_POLL: Duration = Duration::from_millis(5);
/// A renewal that has waited longer for a quorum is repeated before it is acknowledged.
const RENEWAL_AGE_MAX: Duration = Duration::from_millis(20);
/// How long a leader may need to prove that it still leads, in election timeouts. By then, the
/// others have another one.
const LEADERSHIP_PROOF_ELECTIONS: u32 = 2;

/// Remaining time of a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseLeft {
    /// Remaining seconds; negative if it is overdue.
    pub seconds: i64,
    /// Granted seconds.
    pub granted_seconds: i64,
    /// Its keys, if requested.
    pub keys: Vec<Bytes>,
}

pub struct Leases {
    observer: Arc<Observer>,
    proposals: Arc<Proposals>,
    storage: Arc<Storage>,
    client: Arc<PeerClient>,
    lease_state: Arc<LeaseState>,
    renewals: mpsc::Sender<Renewal>,
    heartbeat_interval: Duration,
}

impl Leases {
    pub(crate) fn new(
        observer: Arc<Observer>,
        proposals: Arc<Proposals>,
        storage: Arc<Storage>,
        client: Arc<PeerClient>,
        lease_state: Arc<LeaseState>,
        renewals: mpsc::Sender<Renewal>,
        heartbeat_interval: Duration,
    ) -> Self {
        Self {
            observer,
            proposals,
            storage,
            client,
            lease_state,
            renewals,
            heartbeat_interval,
        }
    }

    /// Checks the caller's permissions for the keys attached to a lease or, without one, to all
    /// leases.
    pub async fn check_permissions(
        &self,
        caller: &Caller,
        access: Access,
        lease: Option<LeaseId>,
    ) -> Result<(), NodeError> {
        if self
            .observer
            .view()
            .auth
            .check_right(caller, Right::Root)
            .is_ok()
        {
            return Ok(());
        }
        if let Some(lease) = lease {
            let zones = self.lease_state.zones.read();
            let checked = zones
                .as_ref()
                .map_or(Ok(()), |zones| zones.check(caller, access, lease));
            return Ok(checked.map_err(ApplyError::Auth)?);
        }
        let mut next = Some(LeaseId(i64::MIN));
        while let Some(first) = next {
            let caller = caller.clone();
            let step = self.storage.ask(move |machine| -> Result<_, AuthError> {
                let mut leases = machine.leases().iter_from(first);
                let some = leases.by_ref().take(LEASES_PER_STEP_MAX);
                machine.check_leases(&caller, access, some.map(|(_, lease)| lease))?;
                Ok(leases.next().map(|(id, _)| id))
            });
            next = step.await?.map_err(ApplyError::Auth)?;
        }
        Ok(())
    }

    /// Renews leases. Returns their TTLs in seconds; 0 for those that do not exist or have expired.
    ///
    /// Rare waits are boxed: every keep-alive of a stream moves this future, and there may be
    /// 50,000 at once.
    pub async fn keep_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, NodeError> {
        loop {
            if self.observer.raft_status.role() != Role::Leader {
                if let Some(ttls) = self.keep_alive_merged(leases).await {
                    return Ok(ttls);
                }
                return Box::pin(self.ask_to_keep_alive(leases)).await;
            }
            let led_term = self.observer.raft_status.led_term();
            let term = self.observer.published.term();
            let began = Instant::now();
            let (ttls, checkpointed) = self.renew(leases);
            if !checkpointed.is_empty() {
                match Box::pin(self.clear_checkpoints(led_term, &checkpointed)).await {
                    Ok(()) => {}
                    Err(_) if self.observer.raft_status.led_term() != led_term => continue,
                    Err(error) => return Err(error),
                }
            }
            if !self.observer.raft_status.is_sole_leader() {
                // Renewals only count if this member was still the leader: a later leader restarts
                // the TTL of all leases. Its lease clock starts with the first entry of its term.
                let needs_state = term != led_term || ttls.contains(&0);
                let proof = Box::pin(self.prove_leadership(needs_state)).await;
                if self.observer.raft_status.led_term() != led_term {
                    continue;
                }
                proof?;
                if self.observer.published.term() != term || led_term != term {
                    continue;
                }
            }
            // Clients count the TTL from the response. And an unknown lease may have been granted
            // in the meantime.
            if ttls.contains(&0) || began.elapsed() > RENEWAL_AGE_MAX {
                let (again, checkpointed) = self.renew(leases);
                if again != ttls || !checkpointed.is_empty() {
                    continue;
                }
            }
            let renewed = ttls.iter().filter(|ttl| **ttl != 0).count();
            if renewed < ttls.len() {
                let has_waited = Box::pin(self.revoked(led_term, leases, &ttls)).await;
                // The other leases have aged meanwhile. And the next leader restarts the TTL of one
                // that has not been revoked.
                if has_waited && renewed > 0 || self.observer.raft_status.led_term() != led_term {
                    continue;
                }
            }
            metrics::global().lease_renewed.add(renewed as u64);
            return Ok(ttls);
        }
    }

    /// `None` unless all leases were renewed.
    async fn keep_alive_merged(&self, leases: &[LeaseId]) -> Option<Vec<i64>> {
        let leases = (leases.len() <= LEASES_PER_CALLER_MAX).then(|| leases.to_vec())?;
        let (responder, response) = oneshot::channel();
        self.renewals.try_send(Renewal { leases, responder }).ok()?;
        response.await.ok()
    }

    /// On the leader: renews the leases of many callers. So that none delays another, this waits
    /// only for a quorum. The TTL is 0 for leases that need [`Self::keep_alive`]: those that are
    /// unknown, expired or have a checkpoint.
    pub async fn keep_live_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, NodeError> {
        let status = &self.observer.raft_status;
        let led_term = status.led_term();
        if status.role() != Role::Leader || self.observer.published.term() != led_term {
            return Err(NodeError::LeaderChanged);
        }
        let renew = |lease, known: &mut Expiry, now| {
            let ttl = known.renew(lease, now);
            ttl.filter(|_| !known.has_checkpoint(lease)).unwrap_or(0)
        };
        let began = Instant::now();
        let mut ttls: Vec<_> = self
            .lease_state
            .deadlines
            .with(|known, now| leases.iter().map(|id| renew(*id, known, now)).collect());
        if !status.is_sole_leader() {
            self.prove_leadership(false).await?;
        }
        if status.led_term() != led_term {
            return Err(NodeError::LeaderChanged);
        }
        // The follower has given up by then.
        if began.elapsed() > self.observer.election_timeout {
            return Err(NodeError::Timeout);
        }
        if began.elapsed() > RENEWAL_AGE_MAX {
            self.lease_state.deadlines.with(|known, now| {
                for (id, ttl) in leases.iter().zip(&mut ttls) {
                    if *ttl != 0 && renew(*id, known, now) != *ttl {
                        *ttl = 0;
                    }
                }
            });
        }
        let renewed = ttls.iter().filter(|ttl| **ttl != 0).count();
        metrics::global().lease_renewed.add(renewed as u64);
        Ok(ttls)
    }

    async fn prove_leadership(&self, needs_state: bool) -> Result<(), NodeError> {
        // A repetition need not wait for the state again.
        let prove = |is_first| async move {
            if needs_state && is_first {
                self.proposals.read_index().await
            } else {
                self.proposals.confirm_leader().await
            }
        };
        let proof = recent_proof(self.observer.election_timeout, prove);
        self.in_time_for_failover(proof).await
    }

    /// Otherwise the next leader would restart these leases from their checkpoints.
    async fn clear_checkpoints(&self, term: u64, leases: &[LeaseId]) -> Result<(), NodeError> {
        let cleared: Vec<_> = leases.iter().map(|lease| (*lease, 0)).collect();
        let applied = self.proposals.propose_lease_checkpoint(term, &cleared);
        self.in_time_for_failover(applied).await.map(drop)
    }

    /// Fails soon enough for clients to renew their leases elsewhere, also if the raft thread
    /// hangs, which enforces the timeouts of all other requests. Otherwise this member has stepped
    /// down by then, and the renewal waits for the next leader.
    async fn in_time_for_failover<T>(
        &self,
        work: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        let timeout =
            LEADERSHIP_PROOF_ELECTIONS * (self.observer.election_timeout + self.heartbeat_interval);
        let outcome = tokio::time::timeout(timeout, work).await;
        outcome.unwrap_or(Err(NodeError::LeaderChanged))
    }

    /// Returns the TTLs, and the renewed leases that have a checkpoint.
    fn renew(&self, leases: &[LeaseId]) -> (Vec<i64>, Vec<LeaseId>) {
        self.lease_state.deadlines.with(|known, now| {
            let mut checkpointed = Vec::new();
            let ttls = leases.iter().map(|&lease| {
                let ttl = known.renew(lease, now);
                if ttl.is_some() && known.has_checkpoint(lease) {
                    checkpointed.push(lease);
                }
                ttl.unwrap_or_default()
            });
            (ttls.collect(), checkpointed)
        })
    }

    /// Waits until the revocation of expired leases has been applied, or this member no longer
    /// leads in that term. Returns whether it had to wait.
    async fn revoked(&self, led_term: u64, leases: &[LeaseId], ttls: &[i64]) -> bool {
        let mut has_waited = false;
        for (lease, ttl) in leases.iter().zip(ttls) {
            let is_expired = || {
                let leases = &self.lease_state.deadlines;
                leases.with(|leases, now| leases.is_expired(*lease, now))
            };
            while *ttl == 0 && is_expired() && self.observer.raft_status.led_term() == led_term {
                has_waited = true;
                tokio::time::sleep(REVOCATION_POLL).await;
            }
        }
        has_waited
    }

    async fn ask_to_keep_alive(&self, leases: &[LeaseId]) -> Result<Vec<i64>, NodeError> {
        if leases.len() > 1 {
            let request = Renewals {
                leases: leases.iter().map(|lease| lease.0).collect(),
                ttls: Vec::new(),
            };
            let response: Option<Renewals> = self.ask_leader(Renewals::PATH, &request).await?;
            if let Some(response) = response.filter(|response| response.ttls.len() == leases.len())
            {
                return Ok(response.ttls);
            }
        }
        // An upstream etcd leader renews one at a time.
        let mut ttls = vec![-1; leases.len()];
        loop {
            let mut has_waited = false;
            for (lease, ttl) in leases.iter().zip(&mut ttls).filter(|(_, ttl)| **ttl != 0) {
                let request = LeaseKeepAliveRequest { id: lease.0 };
                let began = Instant::now();
                let response: Option<LeaseKeepAliveResponse> =
                    self.ask_leader("/leases", &request).await?;
                *ttl = response.map_or(0, |response| response.ttl);
                // It waits for the revocation of an expired lease, while those before it age.
                has_waited |= *ttl == 0 && began.elapsed() > RENEWAL_AGE_MAX;
            }
            if !has_waited {
                return Ok(ttls);
            }
        }
    }

    /// The remaining time of a lease; `None` if it does not exist.
    pub async fn left(
        &self,
        lease: LeaseId,
        with_keys: bool,
    ) -> Result<Option<LeaseLeft>, NodeError> {
        let (seconds, granted_seconds) = loop {
            if self.observer.raft_status.role() != Role::Leader {
                return self.ask_for_lease_left(lease, with_keys).await;
            }
            let led_term = self.observer.raft_status.led_term();
            let has_lease_clock = self.observer.published.term() == led_term;
            // A quorum confirms only what was read before it: after a pause, a successor may have
            // renewed the lease.
            let left = self.time_to_live(lease).filter(|_| has_lease_clock);
            self.proposals.read_index().await?;
            if self.observer.raft_status.led_term() != led_term {
                continue;
            }
            match (left, self.time_to_live(lease)) {
                (_, None) => return Ok(None),
                (Some(left), Some(_)) => break left,
                // The grant, or the first entry of the term, has only just been applied.
                (None, Some(_)) if self.observer.published.term() == led_term => {}
                // The read index does not always wait for that entry, and the disk may stall.
                (None, Some(_)) => tokio::time::sleep(FIRST_ENTRY_POLL).await,
            }
        };
        let keys = if with_keys {
            self.get(lease).await?.map(|lease| lease.keys)
        } else {
            None
        };
        Ok(Some(LeaseLeft {
            seconds,
            granted_seconds,
            keys: keys.into_iter().flatten().collect(),
        }))
    }

    async fn ask_for_lease_left(
        &self,
        lease: LeaseId,
        keys: bool,
    ) -> Result<Option<LeaseLeft>, NodeError> {
        let request = LeaseInternalRequest {
            lease_time_to_live_request: Some(LeaseTimeToLiveRequest { id: lease.0, keys }),
        };
        let response: Option<LeaseInternalResponse> =
            self.ask_leader("/leases/internal", &request).await?;
        let left = response.and_then(|response| response.lease_time_to_live_response);
        Ok(left.map(|left| LeaseLeft {
            seconds: left.ttl,
            granted_seconds: left.granted_ttl,
            keys: left.keys,
        }))
    }

    /// Asks the leader; `None` if it does not know the lease or the path.
    async fn ask_leader<A: Message + Default>(
        &self,
        path: &'static str,
        question: &impl Message,
    ) -> Result<Option<A>, NodeError> {
        let request = protobuf_request(path, question);
        let is_final = |status| matches!(status, StatusCode::OK | StatusCode::NOT_FOUND);
        let response = self.client.ask_leader(&request, is_final).await?;
        Ok(match response.status() {
            StatusCode::OK => A::decode(response.into_body()).ok(),
            _ => None,
        })
    }

    /// Remaining and granted seconds by this member's clock; `None` if the lease does not exist.
    pub fn time_to_live(&self, lease: LeaseId) -> Option<(i64, i64)> {
        let leases = &self.lease_state.deadlines;
        leases.with(|leases, now| leases.time_to_live(lease, now))
    }

    /// Counts leases as those of the client that has granted or renewed them.
    pub fn claim(&self, client: &Meter, leases: &[LeaseId]) {
        client.claim_leases(leases, |lease| self.time_to_live(lease).is_some());
    }

    /// All leases, the next to expire first. This takes a while for a million leases.
    pub fn by_expiry(&self) -> impl Iterator<Item = LeaseId> {
        // Keep-alives need the lock, so sort after releasing it.
        let mut leases = self
            .lease_state
            .deadlines
            .with(|leases, _| leases.deadlines());
        leases.sort_unstable();
        leases.into_iter().map(|(.., id)| id)
    }

    /// A lease with its keys, as applied.
    pub async fn get(&self, lease: LeaseId) -> Result<Option<Lease>, NodeError> {
        self.storage
            .ask(move |machine| machine.leases().get(lease).cloned())
            .await
    }
}

/// Repeats a proof of leadership until one takes at most `age_max`. Its argument says whether it is
/// the first.
async fn recent_proof<F: Future<Output = Result<(), NodeError>>>(
    age_max: Duration,
    mut prove: impl FnMut(bool) -> F,
) -> Result<(), NodeError> {
    let mut is_first = true;
    loop {
        let began = tokio::time::Instant::now();
        prove(is_first).await?;
        if began.elapsed() <= age_max {
            return Ok(());
        }
        is_first = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_proof_of_leadership_is_repeated() {
        let run = async |script: &[(u64, bool)]| {
            let mut calls = Vec::new();
            let prove = |is_first| {
                let (milliseconds, leads) = script[calls.len()];
                calls.push(is_first);
                async move {
                    tokio::time::sleep(Duration::from_millis(milliseconds)).await;
                    leads.then_some(()).ok_or(NodeError::LeaderChanged)
                }
            };
            let proof = recent_proof(Duration::from_secs(1), prove).await;
            (proof.is_ok(), calls)
        };
        assert_eq!(run(&[(900, true)]).await, (true, vec![true]));
        assert_eq!(
            run(&[(1100, true), (5, true)]).await,
            (true, vec![true, false])
        );
        assert_eq!(
            run(&[(1100, true), (5, false)]).await,
            (false, vec![true, false])
        );
    }
}
