//! The stages of a CA rotation. Every host must have the result of one call to [`PkiState::rotate`] before the next:
//!
//! 1. The new generation is trusted. 2. It signs, so members get new certificates. 3. The old peer CA is no longer trusted.
//!
//! The old client CA is retired separately, once applications have new certificates.

use std::collections::BTreeMap;

use crate::Error;
use crate::authority::Authority;
use crate::registry::{Generation, Issued, Registry, Stage};
use crate::state::{AuthorityKeys, PkiState};

impl PkiState {
    /// Adds a trusted generation of a peer CA and a client CA, and returns its ID. Unless `force` is set, it fails if
    /// applications could not verify the members afterwards.
    pub fn add_generation(
        &mut self,
        (peer, client): &(Authority, Authority),
        force: bool,
        now: i64,
    ) -> Result<String, Error> {
        Self::check_separate(peer, client)?;
        let mut cross_signed = BTreeMap::new();
        for (id, old) in self.registry.before(Stage::Retired) {
            let keys = self.keys_of(id)?;
            let old_peer = Authority::from_pem(&old.peer, &keys.peer)?;
            let old_client = Authority::from_pem(&old.client, &keys.client)?;
            Self::check_separate(peer, &old_client)?;
            Self::check_separate(&old_peer, client)?;
            if old_peer.certifies(peer) || old_client.certifies(client) {
                return Err(Error::invalid(
                    "the new CAs must be independent of the current ones",
                ));
            }
            if old_client.shares_a_root_with(client) || old_client.not_after()? <= now {
                continue;
            }
            let mut issued = self.registry.newest_certificates();
            match old_client.cross_sign(client, now)? {
                Some(certificate) => drop(cross_signed.insert(id.clone(), certificate)),
                None if !force && issued.any(|it| it.generation == *id) => {
                    return Err(Error::invalid(
                        "the current client CA has pathlen:0 and shares no root with the new one, so applications would reject \
                         the members until they have new credentials: pass CAs of the same root, or accept this with --force",
                    ));
                }
                None => {}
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
        self.registry.generations.insert(id.clone(), generation);
        self.keys.insert(id.clone(), keys);
        Ok(id)
    }

    /// Fails if the certificates of one CA would be accepted in place of the other's.
    pub fn check_separate(peer: &Authority, client: &Authority) -> Result<(), Error> {
        match peer.certifies(client) || client.certifies(peer) {
            true => Err(Error::invalid(
                "the peer CA and the client CA must be separate, and neither may have signed the other: otherwise an \
                 application's certificate is accepted on the peer port",
            )),
            false => Ok(()),
        }
    }

    pub(crate) fn advance(&mut self, id: &str, stage: Stage) {
        if let Some(generation) = self.registry.generations.get_mut(id) {
            generation.stage = generation.stage.max(stage);
        }
    }

    /// Takes a step that [`Registry::next_rotation_step`] returned before the registry was sent to all hosts. A step that is
    /// based on a newer registry would be unsafe, because not all hosts have that one.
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

    /// The newest generation and the stage that it or its predecessors enter next; `None`: no rotation is in progress.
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
