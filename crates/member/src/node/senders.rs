//! Decides whether a request on the peer port comes from a member; see `proof`.

use std::io;
use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::proof::{ConfirmedProofs, Proof, ProofKey, is_confirmation};
use etcd_base::types::MemberId;
use etcd_core::membership::Member;

/// Why a request does not count as a member's.
#[derive(Debug, thiserror::Error)]
pub enum UnknownSender {
    #[error(
        "the request has no proof of membership: if a member or etcd cluster has sent it, upgrade that host"
    )]
    NoProof,
    #[error(
        "the request was sent to a URL that is not a peer URL of member {own}: correct it with etcdctl member update"
    )]
    WrongUrl { own: MemberId },
    #[error(transparent)]
    Malformed(#[from] http::Error),
    #[error("member {from} does not confirm the request at {} ({reason}): start it, and check that it is reachable there", urls.join(","))]
    Unconfirmed {
        from: MemberId,
        urls: Vec<String>,
        reason: NoConfirmation,
    },
    #[error(
        "member {from} is not in this cluster: move its data away, and add it with etcdctl member add"
    )]
    NoMember { from: MemberId },
}

#[derive(Debug, thiserror::Error)]
pub enum NoConfirmation {
    #[error("{0}")]
    Response(StatusCode),
    #[error(transparent)]
    Unreachable(io::Error),
}

pub struct Senders {
    observer: Arc<Observer>,
    client: Arc<PeerClient>,
    /// Those of the settings, which may not be registered yet.
    peer_urls: Vec<String>,
    confirmed: Mutex<ConfirmedProofs>,
}

impl Senders {
    pub(crate) fn new(
        observer: Arc<Observer>,
        client: Arc<PeerClient>,
        peer_urls: Vec<String>,
    ) -> Self {
        Self {
            observer,
            client,
            peer_urls,
            confirmed: Mutex::default(),
        }
    }

    /// Keeps asking a member at its former URLs, between its removal and its addition.
    pub(crate) fn begin_replacement(&self, member: &Member) {
        let id = MemberId(member.id);
        self.confirmed.lock().replaced.insert(id, member.clone());
    }

    pub(crate) fn end_replacement(&self, id: MemberId) {
        self.confirmed.lock().replaced.remove(&id);
    }

    /// Succeeds if a member confirms the proof in these headers.
    pub async fn verify(&self, headers: &HeaderMap) -> Result<(), UnknownSender> {
        let proof = Proof::of(headers).ok_or(UnknownSender::NoProof)?;
        let own = self.observer.id();
        let from = proof.from;
        let membership = self.observer.view().membership.clone();
        let has_url = |urls: &[String]| urls.iter().any(|url| url == proof.url);
        let is_registered = membership
            .member(own)
            .is_some_and(|it| has_url(&it.peer_urls));
        if !is_registered && !has_url(&self.peer_urls) {
            return Err(UnknownSender::WrongUrl { own });
        }
        let confirmed = &self.confirmed;
        if ProofKey::own().has_signed(&proof) || confirmed.lock().contains(&proof, &membership) {
            return Ok(());
        }
        let question = proof.question()?;
        let sender = confirmed.lock().sender(&proof, &membership);
        if let Some(member) = sender {
            let reason = match self.client.ask(&member, &question).await {
                Ok(response) if is_confirmation(&response) => {
                    confirmed.lock().insert(&proof);
                    return Ok(());
                }
                Ok(response) => NoConfirmation::Response(response.status()),
                Err(error) => NoConfirmation::Unreachable(error),
            };
            let urls = member.peer_urls;
            return Err(UnknownSender::Unconfirmed { from, urls, reason });
        }
        // A member that repeats the request for its replacement is registered as a learner already.
        if membership.is_removed(from) {
            let learners: Vec<_> = membership.members().filter(|it| it.is_learner).collect();
            for learner in learners {
                let response = self.client.ask(learner, &question).await;
                if response.is_ok_and(|it| is_confirmation(&it)) {
                    return Ok(());
                }
            }
        }
        Err(UnknownSender::NoMember { from })
    }
}
