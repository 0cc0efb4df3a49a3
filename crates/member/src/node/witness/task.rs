//! Executes raft's requests to the witness, and keeps this member's fencing token. Idle while the
//! cluster has no witness.
//!
//! Requests run one at a time, beside the renewal of the fencing token.
//!
//! Invariants:
//! - No request reaches the store unless this member's fencing token has been verified, and has not
//!   been found lost since.
//! - Nor does one unless the store has passed its last test. To raft, an unfit store is down.
//! - Every failure is reported to raft as an unknown outcome, because a swap may still take effect.
//!   A fencing token that was superseded or revoked fences this member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::error::WitnessError;
use super::fencing_token::{FENCING_TOKEN_INTERVAL, FencingToken};
use super::health::WitnessHealth;
use super::object::WitnessObject;
use super::verdict;
use crate::node::error::NodeError;
use crate::node::messages::RaftInput;
use crate::node::observer::Observer;
use crate::node::settings::Settings;
use crate::node::writes::proposals::Proposals;
use etcd_base::types::MemberId;
use etcd_core::raft::WitnessRequest;
use etcd_witness::{Record, StoreRequest, StoreResponse};

const TOKEN_RETRY: Duration = Duration::from_secs(1);
const LOST_TOKEN_RETRY: Duration = Duration::from_secs(10);
/// Longer than raft takes to repeat a swap that it still needs.
const SWAP_RETEST: Duration = Duration::from_secs(5);
/// Delay while the raft thread's inbox is full, or the witness's entry is being applied.
const PAUSE: Duration = Duration::from_millis(5);

pub(crate) struct WitnessTask {
    pub(crate) observer: Arc<Observer>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) health: watch::Sender<WitnessHealth>,
}

impl WitnessTask {
    pub(crate) async fn run(self, mut requests: mpsc::UnboundedReceiver<WitnessRequest>) {
        let mut next = requests.recv().await;
        while let Some(first) = next {
            let id = first.witness;
            let Some(url) = self.location_of(id).await else {
                self.respond(id, StoreResponse::Unknown).await;
                next = requests.recv().await;
                continue;
            };
            self.health.send_replace(WitnessHealth {
                id,
                ..WitnessHealth::default()
            });
            let object = WitnessObject::new(&self.settings, &self.observer.identity, id, &url);
            next = tokio::select! {
                other = self.serve(object.clone(), first, &mut requests) => other,
                () = self.keep_token(&object) => requests.recv().await,
            };
        }
    }

    /// Raft learns of a witness just before it is published. `None`: it has been removed.
    async fn location_of(&self, id: u64) -> Option<String> {
        loop {
            let membership = self.observer.view().membership.clone();
            match membership.witness() {
                Some(witness) if witness.id == id => return witness.peer_urls.first().cloned(),
                _ if membership.is_removed(MemberId(id)) => return None,
                _ => sleep(PAUSE).await,
            }
        }
    }

    /// Returns the first request for another witness.
    async fn serve(
        &self,
        mut object: WitnessObject,
        first: WitnessRequest,
        requests: &mut mpsc::UnboundedReceiver<WitnessRequest>,
    ) -> Option<WitnessRequest> {
        let health = &self.health;
        let mut next = first;
        while next.witness == first.witness {
            let response = execute(&mut object, health, next.request).await;
            self.respond(next.witness, response).await;
            next = requests.recv().await?;
        }
        Some(next)
    }

    /// Returns when the witness has been removed.
    async fn keep_token(&self, object: &WitnessObject) {
        let health = &self.health;
        let id = health.borrow().id;
        let recalling = async {
            // A test that has ended meanwhile knows better.
            while health.borrow().test.is_none() {
                match verdict::recall(&self.observer, &self.settings.member_dir, object).await {
                    Ok(verdict) => update(health, |it| {
                        it.test.get_or_insert(verdict.map_or(Ok(()), Err));
                    }),
                    Err(error) => {
                        update(health, |it| it.read = Some(Err(error)));
                        sleep(TOKEN_RETRY).await;
                    }
                }
            }
            std::future::pending().await
        };
        let renewing = async {
            loop {
                match self.renew(object).await {
                    Ok(serial) => {
                        let is_failing =
                            |it: &WitnessHealth| it.of(id).is_some_and(|it| it.is_err());
                        let was_failing = is_failing(&health.borrow());
                        sleep(TOKEN_RETRY).await;
                        let mut changes = health.subscribe();
                        // After a rollback of the bucket, a fenced member waits until this one
                        // finds its own fencing token lost too.
                        let is_due = |it: &WitnessHealth| {
                            it.serial > serial || is_failing(it) && !was_failing
                        };
                        let _ = timeout(
                            FENCING_TOKEN_INTERVAL - TOKEN_RETRY,
                            changes.wait_for(is_due),
                        )
                        .await;
                    }
                    Err(delay) => sleep(delay).await,
                }
            }
        };
        let removal = async {
            while self
                .observer
                .view()
                .membership
                .witness()
                .is_some_and(|it| it.id == id)
            {
                sleep(TOKEN_RETRY).await;
            }
        };
        tokio::select! {
            () = recalling => {}
            () = renewing => {}
            () = removal => {}
        }
    }

    /// Returns the serial number in the new token, or the delay until the next attempt.
    async fn renew(&self, object: &WitnessObject) -> Result<u64, Duration> {
        let health = &self.health;
        let own = self.observer.id();
        let membership = self.observer.view().membership.clone();
        let token_of = |member| FencingToken::new(&self.settings, member, object);
        let others = membership
            .voters()
            .map(|it| MemberId(it.id))
            .filter(|it| *it != own);
        let others = Vec::from_iter(others.map(token_of));
        let token = token_of(own);
        let (verified, serials) = tokio::join!(
            token.verify(),
            try_join_all(others.iter().map(FencingToken::serial))
        );
        let renewed = match verified.and_then(|it| Ok((it, serials?))) {
            Ok((verified, serials)) => {
                let serial = serials
                    .into_iter()
                    .fold(verified.serial().max(health.borrow().serial), u64::max);
                update(health, |it| (it.token, it.serial) = (Some(Ok(())), serial));
                token.renew(verified, serial).await
            }
            Err(error) if error.lost_token().is_some() => {
                update(health, |it| it.token = Some(Err(error)));
                return Err(LOST_TOKEN_RETRY);
            }
            Err(_) if health.borrow().lost_token().is_some() => return Err(LOST_TOKEN_RETRY),
            Err(error) if !health.borrow().has_token() => {
                update(health, |it| it.token = Some(Err(error)));
                return Err(TOKEN_RETRY);
            }
            Err(error) => Err(error),
        };
        update(health, |it| it.write = Some(renewed.clone().map(drop)));
        renewed.map_err(|_| TOKEN_RETRY)
    }

    async fn respond(&self, id: u64, response: StoreResponse) {
        while let Err(NodeError::TooManyRequests) =
            self.proposals.send(RaftInput::Witness(id, response))
        {
            sleep(PAUSE).await;
        }
    }
}

async fn execute(
    object: &mut WitnessObject,
    health: &watch::Sender<WitnessHealth>,
    request: StoreRequest,
) -> StoreResponse {
    let mut changes = health.subscribe();
    let is_settled =
        |it: &WitnessHealth| it.has_token() && it.test.is_some() || it.lost_token().is_some();
    let _ = timeout(object.location.timeout, changes.wait_for(is_settled)).await;
    let state = health.borrow().clone();
    match state.lost_token() {
        Some(lost) if lost.is_fencing() => return StoreResponse::Fenced,
        _ if !state.has_token() || !matches!(state.test, Some(Ok(()))) => {
            return StoreResponse::Unknown;
        }
        _ => object.expect_serial(state.serial),
    }
    let record = execute_once(object, health, request).await;
    // Raft needs no further swap, but only one can show that the store accepts them again.
    let is_due = (state.swap_error).is_some_and(|(_, at)| at.elapsed() > SWAP_RETEST);
    let record = match record {
        Some(read) if is_due && request == StoreRequest::Read && !read.is_revoked() => {
            let unchanged = StoreRequest::Swap(read.touched());
            execute_once(object, health, unchanged).await.or(record)
        }
        _ => record,
    };
    record.map_or(StoreResponse::Unknown, StoreResponse::Stored)
}

async fn execute_once(
    object: &mut WitnessObject,
    health: &watch::Sender<WitnessHealth>,
    request: StoreRequest,
) -> Option<Record> {
    let outcome = object.execute(request).await;
    update(health, |it| match (request, &outcome) {
        (_, Ok(Some(record))) if record.is_revoked() => it.read = Some(Err(WitnessError::Revoked)),
        (_, Ok(Some(record))) => {
            (it.read, it.serial) = (Some(Ok(())), it.serial.max(record.serial));
            it.swap_error.take_if(|_| request != StoreRequest::Read);
        }
        (_, Ok(None)) => {}
        (StoreRequest::Read, Err(error)) => it.read = Some(Err(error.clone())),
        (StoreRequest::Swap(_), Err(error)) => {
            it.swap_error = Some((error.clone(), Instant::now()))
        }
    });
    outcome.ok().flatten()
}

/// Logs each change of the condition.
pub(super) fn update(
    health: &watch::Sender<WitnessHealth>,
    change: impl FnOnce(&mut WitnessHealth),
) {
    health.send_modify(|health| {
        let before = health.condition();
        change(health);
        match health
            .of(health.id)
            .filter(|_| health.condition() != before)
        {
            Some(Ok(())) => tracing::info!("the witness is available"),
            Some(Err(error)) => tracing::warn!(
                %error,
                "the witness is unavailable: the cluster tolerates no failure"
            ),
            None => {}
        }
    });
}
