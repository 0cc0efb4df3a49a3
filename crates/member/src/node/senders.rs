//! Decides whether a request on the peer port comes from a member; see `proof`.

use std::sync::Arc;

use http::HeaderMap;
use parking_lot::Mutex;

use crate::node::observer::Observer;
use crate::node::peer_client::PeerClient;
use crate::node::proof::{ConfirmedProofs, Proof, ProofKey, is_confirmation};
use etcd_base::types::MemberId;
use etcd_core::membership::Member;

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

    /// Succeeds if a member confirms the proof in these headers. The error says what to do.
    pub async fn verify(&self, headers: &HeaderMap) -> Result<(), String> {
        let proof = Proof::of(headers).ok_or(
            "the request has no proof of membership: if a member or etcd cluster has sent it, upgrade that host",
        )?;
        let (own, from) = (self.observer.id(), proof.from);
        let membership = self.observer.view().membership.clone();
        let has_url = |urls: &[String]| urls.iter().any(|url| url == proof.url);
        let is_registered = membership
            .member(own)
            .is_some_and(|it| has_url(&it.peer_urls));
        if !is_registered && !has_url(&self.peer_urls) {
            return Err(format!(
                "the request was sent to a URL that is not a peer URL of member {own}: correct it with etcdctl member update"
            ));
        }
        let confirmed = &self.confirmed;
        if ProofKey::own().has_signed(&proof) || confirmed.lock().contains(&proof, &membership) {
            return Ok(());
        }
        let question = proof.question().map_err(|error| error.to_string())?;
        let sender = confirmed.lock().sender(&proof, &membership);
        if let Some(member) = sender {
            let reason = match self.client.ask(&member, &question).await {
                Ok(response) if is_confirmation(&response) => {
                    confirmed.lock().insert(&proof);
                    return Ok(());
                }
                Ok(response) => response.status().to_string(),
                Err(error) => error.to_string(),
            };
            let urls = member.peer_urls.join(",");
            return Err(format!(
                "member {from} does not confirm the request at {urls} ({reason}): start it, and check that it is reachable there"
            ));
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
        Err(format!(
            "member {from} is not in this cluster: move its data away, and add it with etcdctl member add"
        ))
    }
}
