//! Decides whether a request on the peer port comes from a member; see `proof`.

use http::HeaderMap;

use crate::node::handle::NodeHandle;
use crate::node::proof::{Proof, ProofKey, is_confirmation};

impl NodeHandle {
    /// Succeeds if a member confirms the proof in these headers. The error says what to do.
    pub async fn verify_sender(&self, headers: &HeaderMap) -> Result<(), String> {
        let proof = Proof::of(headers).ok_or(
            "the request has no proof of membership: if a member or etcd cluster has sent it, upgrade that host",
        )?;
        let (own, from) = (self.identity().member_id, proof.from);
        let membership = self.view().membership.clone();
        let has_url = |urls: &[String]| urls.iter().any(|url| url == proof.url);
        let is_registered = membership
            .member(own)
            .is_some_and(|it| has_url(&it.peer_urls));
        if !is_registered && !has_url(&self.shared.settings.peer_urls) {
            return Err(format!(
                "the request was sent to a URL that is not a peer URL of member {own}: correct it with etcdctl member update"
            ));
        }
        let confirmed = &self.shared.confirmed_proofs;
        if ProofKey::own().has_signed(&proof) || confirmed.lock().contains(&proof, &membership) {
            return Ok(());
        }
        let question = proof.question().map_err(|error| error.to_string())?;
        let sender = confirmed.lock().sender(&proof, &membership);
        if let Some(member) = sender {
            let reason = match self.shared.ask(&member, &question).await {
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
                let response = self.shared.ask(learner, &question).await;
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
