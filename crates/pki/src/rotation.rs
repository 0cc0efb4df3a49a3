//! The stages of a CA rotation. Every host must have the result of one call to [`PkiState::rotate`]
//! before the next:
//!
//! 1. The new generation is trusted. 2. It signs, so members get new certificates. 3. The old peer
//!    CA is no longer trusted.
//!
//! The old client CA is retired separately, once applications have new certificates.

use std::collections::{BTreeMap, BTreeSet};

use crate::authority::{Authority, Role, certificates, first_of, pem};
use crate::registry::{Generation, Issued, Registry, Stage};
use crate::rehearsal::rehearse;
use crate::state::{AuthorityKeys, PkiState};
use crate::{DAY, Error};
use etcd_platform::tls;

impl PkiState {
    /// Adds a trusted generation of a peer CA and a client CA, and returns its ID. Unless `force`
    /// is set, it fails if applications could not verify the members afterwards.
    pub fn add_generation(
        &mut self,
        authorities: &(Authority, Authority),
        force: bool,
        now: i64,
    ) -> Result<String, Error> {
        let names = self
            .registry
            .current_hosts()
            .flat_map(|(_, it)| it.names.clone());
        let server = rehearse(authorities, &names.collect())?;
        let (peer, client) = authorities;
        // The peer port has no revocation list, so retired CAs count for as long as their
        // certificates last.
        for (id, old) in &self.registry.generations {
            let mut issued = self.registry.certificates.values();
            let is_relevant = old.stage < Stage::Retired
                || issued.any(|it| it.generation == *id && it.not_after > now);
            let chain = certificates(&old.client)?;
            if is_relevant && peer.certifies(&chain) {
                return Err(Error::Invalid(format!(
                    "the new CAs must be independent of the current ones: the peer CA is, or is above, the client CA {id}"
                )));
            }
        }
        let mut cross_signed = BTreeMap::new();
        for (id, _) in self.registry.before(Stage::Retired) {
            let (old_peer, old_client) = self.authorities(id)?;
            let pairs = [
                (&old_peer, peer),
                (&old_client, client),
                (&old_peer, client),
                (&old_client, peer),
            ];
            let is_below = pairs.iter().any(|(old, new)| old.certifies(new.chain()));
            if is_below || client.certifies(old_peer.chain()) {
                return Err(Error::invalid(
                    "the new CAs must be independent of the current ones: both need new keys, also to extend their validity",
                ));
            }
            if old_client.not_after()? > now {
                cross_signed.extend(
                    old_client
                        .cross_sign(client, now)?
                        .map(|it| (id.clone(), it)),
                );
            }
        }
        let sequence = self.registry.generations.len() + 1;
        let id = format!("{sequence:06}-{}", &peer.fingerprint()[..8]);
        let (peer, client) = (peer.to_pair(), client.to_pair());
        let generation = Generation {
            peer: peer.chain,
            client: client.chain,
            cross_signed,
            created: now,
            removed_hosts: self.registry.removed_hosts(),
            stage: Stage::Trusted,
        };
        let keys = AuthorityKeys {
            peer: peer.key,
            client: client.key,
        };
        let mut registry = self.registry.clone();
        registry.generations.insert(id.clone(), generation);
        let chain = registry.server_chain(&id, &pem(&first_of(&server.chain)?), crate::now())?;
        let in_use = registry.generations_in_use(now);
        if let Some((old, reason)) = chain
            .rejected_by
            .iter()
            .find(|(old, _)| !force && in_use.contains(old))
        {
            return Err(Error::Invalid(format!(
                "the client CA {old} cannot certify the new one, usually because of a path length constraint ({reason}), so its \
                 applications would reject the members until they have new credentials. Pass CAs of the same root, finish any earlier \
                 rotation first, or accept this with --force"
            )));
        }
        self.registry = registry;
        self.keys.insert(id.clone(), keys);
        Ok(id)
    }

    /// Whether a client that trusts only an old client CA, and tries one path as OpenSSL does,
    /// verifies the members once that is retired.
    pub fn serves_old_trust_after_finish(&self, now: i64) -> Result<bool, Error> {
        let (active, mut finished) = (self.registry.active()?.0, self.clone());
        finished.rotate(&(active.clone(), Stage::Retired));
        let server =
            self.client_authority()?
                .issue(Role::Server("member", &BTreeSet::new()), now, DAY)?;
        let leaf = pem(&first_of(&server.chain)?);
        let sent = certificates(&(finished.registry.server_chain(active, &leaf, now)?.above))?;
        let sent = [certificates(&leaf)?, sent].concat();
        for (_, old) in self.registry.before(Stage::Retired) {
            if tls::verify_without_backtracking(&sent, &certificates(&old.client)?, now).is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) fn advance(&mut self, id: &str, stage: Stage) {
        if let Some(generation) = self.registry.generations.get_mut(id) {
            generation.stage = generation.stage.max(stage);
        }
    }

    /// Takes a step that [`Registry::next_rotation_step`] returned before the registry was sent to
    /// all hosts. A step that is based on a newer registry would be unsafe, because not all hosts
    /// have that one.
    pub fn rotate(&mut self, (id, stage): &(String, Stage)) {
        match stage {
            Stage::Trusted | Stage::Active => self.advance(id, *stage),
            Stage::ClientsOnly | Stage::Retired => {
                let older = self.registry.generations.range_mut(..id.clone());
                older.for_each(|(_, it)| it.stage = it.stage.max(*stage));
            }
        }
        // Their tokens carry the fingerprint of an earlier CA.
        if *stage == Stage::Active {
            self.registry.revoke_invitations();
        }
    }
}

impl Registry {
    pub fn removed_hosts(&self) -> usize {
        self.hosts.len() - self.current_hosts().count()
    }

    /// The newest generation and the stage that it or its predecessors enter next; `None`: no
    /// rotation is in progress.
    pub fn next_rotation_step(&self) -> Option<(String, Stage)> {
        let (id, newest) = self.generations.last_key_value()?;
        let stage = match newest.stage {
            Stage::Trusted => Stage::Active,
            _ if self.before(Stage::ClientsOnly).count() > 1 => Stage::ClientsOnly,
            _ => return None,
        };
        Some((id.clone(), stage))
    }

    /// The applications that would lose access if the old client CAs were retired now.
    pub fn awaiting_reissue(&self, now: i64) -> Vec<&Issued> {
        let newest = self.generations.keys().next_back();
        let old = |it: &&Issued| Some(&it.generation) != newest && it.not_after > now;
        self.newest_certificates().filter(old).collect()
    }
}
