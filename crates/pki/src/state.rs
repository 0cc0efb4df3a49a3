//! A host's view of the PKI: the registry, the CA keys and its own host key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::authority::Authority;
use crate::host_key::HostKey;
use crate::registry::{Host, HostDetails, Registry, Stage};
use crate::settings::SettingChanges;
use crate::{Error, time_text};

/// The private keys of a generation, in PEM. Deliberately not `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuthorityKeys {
    pub(crate) peer: String,
    pub(crate) client: String,
}

/// Everything that hosts replicate.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bundle {
    pub(crate) registry: Registry,
    /// The CA keys, by generation.
    pub(crate) keys: BTreeMap<String, AuthorityKeys>,
    /// The private archive keys, by their ID in the registry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) archive_keys: BTreeMap<String, String>,
    /// A version, and the content of [`WITNESS_CREDENTIALS`](crate::names::WITNESS_CREDENTIALS).
    /// The greatest wins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) witness_credentials: Option<(u64, String)>,
    #[serde(default, skip_serializing_if = "SettingChanges::is_empty")]
    pub(crate) settings: SettingChanges,
    /// A version and the password of each application that has one. The greatest wins.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) passwords: BTreeMap<String, (u64, String)>,
}

impl Bundle {
    pub(crate) fn into_state(self, host_key: HostKey) -> Result<PkiState, Error> {
        self.registry.check_format()?;
        Ok(PkiState {
            registry: self.registry,
            host_key,
            settings: self.settings,
            keys: self.keys,
            archive_keys: self.archive_keys,
            witness_credentials: self.witness_credentials,
            passwords: self.passwords,
        })
    }
}

/// The contents of a store.
#[derive(Clone)]
pub struct PkiState {
    pub registry: Registry,
    pub host_key: HostKey,
    pub settings: SettingChanges,

    pub(crate) keys: BTreeMap<String, AuthorityKeys>,
    pub(crate) archive_keys: BTreeMap<String, String>,
    pub(crate) witness_credentials: Option<(u64, String)>,
    pub(crate) passwords: BTreeMap<String, (u64, String)>,
}

impl PkiState {
    /// The password that an application was last issued.
    pub fn password(&self, user: &str) -> Option<&str> {
        self.passwords.get(user).map(|(_, password)| &**password)
    }

    pub fn set_password(&mut self, user: &str, password: String) {
        let known = self.passwords.entry(user.to_owned()).or_default();
        *known = (known.0.saturating_add(1), password);
    }

    /// The variables for the witness's bucket, as an environment file; empty: none.
    pub fn witness_credentials(&self) -> &str {
        self.witness_credentials
            .as_ref()
            .map_or("", |(_, text)| text)
    }

    pub fn set_witness_credentials(&mut self, text: String) {
        let version = self
            .witness_credentials
            .as_ref()
            .map_or(0, |(version, _)| *version);
        self.witness_credentials = Some((version.saturating_add(1), text));
    }

    /// This host's record.
    pub fn own(&self) -> Result<&Host, Error> {
        let own = self.registry.hosts.get(self.host_key.id());
        own.ok_or_else(|| Error::invalid("the PKI registry does not list this host's key"))
    }

    /// Changes this host's details.
    pub fn describe(&mut self, change: impl FnOnce(&mut HostDetails)) {
        if let Some(own) = self.registry.hosts.get_mut(self.host_key.id()) {
            let before = own.details.clone();
            change(&mut own.details);
            own.version += u64::from(own.details != before);
        }
    }

    /// The peer CA that signs.
    pub fn peer_authority(&self) -> Result<Authority, Error> {
        let (id, generation) = self.registry.active()?;
        Authority::from_pem(&generation.peer, &self.keys_of(id)?.peer)
    }

    /// The client CA that signs.
    pub fn client_authority(&self) -> Result<Authority, Error> {
        let (id, generation) = self.registry.active()?;
        Authority::from_pem(&generation.client, &self.keys_of(id)?.client)
    }

    /// Fails if a CA that signs has expired, or is not valid yet, and with it all of its
    /// certificates.
    pub fn check_unexpired(&self, now: i64) -> Result<(), Error> {
        let (peer, client) = (self.peer_authority()?, self.client_authority()?);
        let until = peer.not_after()?.min(client.not_after()?);
        let from = peer.not_before()?.max(client.not_before()?);
        if now < from {
            return Err(Error::Invalid(format!(
                "a CA is not valid until {}: correct the clock, or run etcd cert rotate-ca",
                time_text(from)
            )));
        }
        if now < until {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "a CA expired at {}: correct the clock, or run etcd cert rotate-ca",
            time_text(until)
        )))
    }

    /// The peer CA and the client CA of a generation.
    pub(crate) fn authorities(&self, id: &str) -> Result<(Authority, Authority), Error> {
        let keys = self.keys_of(id)?;
        let generation = self.registry.generations.get(id);
        let generation =
            generation.ok_or_else(|| Error::Invalid(format!("the PKI registry has no CA {id}")))?;
        Ok((
            Authority::from_pem(&generation.peer, &keys.peer)?,
            Authority::from_pem(&generation.client, &keys.client)?,
        ))
    }

    fn keys_of(&self, generation: &str) -> Result<&AuthorityKeys, Error> {
        let missing = || {
            Error::Invalid(format!(
                "the keys of CA generation {generation} are missing"
            ))
        };
        self.keys.get(generation).ok_or_else(missing)
    }

    pub(crate) fn bundle(&self) -> Bundle {
        let needed = self.registry.before(Stage::Retired);
        let keys = needed.filter_map(|(id, _)| Some((id.clone(), self.keys.get(id)?.clone())));
        Bundle {
            registry: self.registry.clone(),
            keys: keys.collect(),
            archive_keys: self.archive_keys.clone(),
            witness_credentials: self.witness_credentials.clone(),
            settings: self.settings.clone(),
            passwords: self.passwords.clone(),
        }
    }

    /// Adds what a state from [`HostIdentity::fetch`](crate::HostIdentity::fetch) knows.
    pub fn merge_from(&mut self, other: &Self) -> Result<(), Error> {
        self.merge(other.bundle())
    }

    pub(crate) fn merge(&mut self, other: Bundle) -> Result<(), Error> {
        other.registry.check_format()?;
        self.registry.merge(other.registry);
        for (id, keys) in other.keys {
            self.keys.entry(id).or_insert(keys);
        }
        self.witness_credentials = self
            .witness_credentials
            .take()
            .max(other.witness_credentials);
        for (id, key) in other.archive_keys {
            self.archive_keys.entry(id).or_insert(key);
        }
        self.settings.merge(other.settings);
        for (user, password) in other.passwords {
            let known = self.passwords.entry(user).or_default();
            *known = password.max(known.clone());
        }

        Ok(())
    }
}
