//! The public state that all hosts of a cluster share: hosts, CA certificates, application
//! certificates and invitations.
//!
//! It is a state-based CRDT. Records are never deleted and their fields only grow, so hosts that
//! merge each other's registries converge in any order and without a quorum, and a revocation is
//! never undone.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::authority::{Leaf, is_generated};
use etcd_platform::tls::Presentation;

/// The version of the file and of the messages that carry it.
const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    format: u32,
    /// The hosts, by the fingerprint of their host key.
    pub hosts: BTreeMap<String, Host>,
    /// The CA generations, by an ID that sorts in the order of creation.
    pub generations: BTreeMap<String, Generation>,
    /// Application certificates, by serial number, in hexadecimal.
    pub certificates: BTreeMap<String, Issued>,
    pub invitations: BTreeMap<String, Invitation>,
    /// The archive's keys, by an ID that sorts in the order of creation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub archive_keys: BTreeMap<String, ArchiveKey>,
}

/// The public part of an archive key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveKey {
    /// As in the names of files.
    pub id: String,
    /// The operator's public keys, to which files are encrypted as well.
    pub recovery_keys: BTreeSet<String>,
    /// The newest active key encrypts.
    pub is_active: bool,
}

/// A machine that holds or has held the CA keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Raised by the host itself whenever it changes its details.
    pub version: u64,
    pub details: HostDetails,
    pub removed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostDetails {
    /// The name of its member.
    pub name: String,
    /// `host:port` of the member's peer port, which relays to the agent.
    pub peer_address: String,
    /// Where the member serves clients with TLS.
    pub client_url: String,
    /// Host names and IP addresses for the member's certificates.
    pub names: BTreeSet<String>,
    /// Whether its member can connect to peers with TLS, which `etcd cluster secure` waits for.
    pub prepared: bool,
}

/// A peer CA and a client CA, which are rotated together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The CA's certificate and those above it, in PEM.
    pub peer: String,
    pub client: String,
    /// The client CA as certified by those of earlier generations, for applications that only trust
    /// one of them.
    pub cross_signed: BTreeMap<String, String>,
    pub created: i64,
    /// How many hosts had been removed by then; they never had its keys.
    pub removed_hosts: usize,
    pub stage: Stage,
}

impl Generation {
    /// Whether both CAs are within their validity.
    pub fn is_valid(&self, now: i64) -> bool {
        is_valid(&self.peer, now) && is_valid(&self.client, now)
    }

    /// Whether the client CA is the operator's, and has not expired. It may have signed
    /// certificates that the registry does not know.
    pub fn has_unknown_clients(&self, now: i64) -> bool {
        !is_generated(&self.client) && Leaf::of(&self.client).is_ok_and(|it| now < it.not_after)
    }
}

pub(crate) fn is_valid(chain: &str, now: i64) -> bool {
    Leaf::of(chain).is_ok_and(|it| (it.not_before..it.not_after).contains(&now))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Accepted, but not used for signing yet.
    Trusted,
    /// The newest active generation signs.
    Active,
    /// Only its client CA is still accepted, for applications.
    ClientsOnly,
    Retired,
}

/// The certificate of an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The user that it was issued for.
    pub name: String,
    /// The kind of client, as given to `etcd cert issue --for`.
    pub kind: String,
    pub generation: String,
    /// Stored records may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<i64>,
    pub not_after: i64,
    pub revoked: bool,
}

/// What hosts know about a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The only host that redeems it, so that uses are counted exactly.
    pub issuer: String,
    pub secret_sha256: String,
    pub expires: i64,
    pub uses: usize,
    /// The hosts that have enrolled with it.
    pub used_by: BTreeSet<String>,
    pub revoked: bool,
}

impl Default for Registry {
    fn default() -> Self {
        Self {
            format: FORMAT,
            hosts: BTreeMap::new(),
            generations: BTreeMap::new(),
            certificates: BTreeMap::new(),
            invitations: BTreeMap::new(),
            archive_keys: BTreeMap::new(),
        }
    }
}

impl Registry {
    pub(crate) fn check_format(&self) -> Result<(), Error> {
        match self.format {
            FORMAT => Ok(()),
            other => Err(Error::Invalid(format!(
                "the PKI registry has format {other}, and this release supports {FORMAT}: upgrade etcd on this host"
            ))),
        }
    }

    /// Adds everything that another registry knows.
    pub(crate) fn merge(&mut self, other: Self) {
        merge_records(&mut self.hosts, other.hosts, |own, other| {
            own.removed |= other.removed;
            if (other.version, &other.details) > (own.version, &own.details) {
                (own.version, own.details) = (other.version, other.details);
            }
        });
        merge_records(&mut self.generations, other.generations, |own, other| {
            own.stage = own.stage.max(other.stage);
        });
        merge_records(&mut self.certificates, other.certificates, |own, other| {
            own.revoked |= other.revoked;
        });
        merge_records(&mut self.invitations, other.invitations, |own, other| {
            own.revoked |= other.revoked;
            own.used_by.extend(other.used_by);
        });
        merge_records(&mut self.archive_keys, other.archive_keys, |own, other| {
            own.is_active |= other.is_active;
        });
    }

    /// Whether it knows everything that another one does.
    pub fn includes(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other.clone());
        merged == *self
    }

    /// Grows with every change, and is equal on hosts that are in sync.
    pub fn version(&self) -> u64 {
        let hosts = self
            .hosts
            .values()
            .map(|it| it.version.saturating_add(it.removed.into()));
        let generations = self.generations.values().map(|it| it.stage as u64);
        let certificates = self.certificates.values().map(|it| it.revoked.into());
        let invitations = self
            .invitations
            .values()
            .map(|it| it.used_by.len() as u64 + u64::from(it.revoked));
        let records = hosts
            .chain(generations)
            .chain(certificates)
            .chain(invitations)
            .chain(self.archive_keys.values().map(|it| it.is_active.into()));
        records.fold(0, |sum, changes| {
            sum.saturating_add(changes).saturating_add(1)
        })
    }

    /// The generation that signs.
    pub fn active(&self) -> Result<(&String, &Generation), Error> {
        let mut generations = self.generations.iter();
        let active = generations.rfind(|(_, it)| it.stage == Stage::Active);
        active.ok_or_else(|| Error::invalid("the PKI registry has no active CA"))
    }

    /// The archive key that encrypts.
    pub fn active_archive_key(&self) -> Option<(&String, &ArchiveKey)> {
        self.archive_keys.iter().rfind(|(_, it)| it.is_active)
    }

    /// The archive key of an unfinished rotation.
    pub fn pending_archive_key(&self) -> Option<(&String, &ArchiveKey)> {
        let newest = self.archive_keys.last_key_value();
        newest.filter(|(_, it)| !it.is_active)
    }

    /// The generations that have not reached a stage, oldest first.
    pub fn before(&self, stage: Stage) -> impl Iterator<Item = (&String, &Generation)> {
        let generations = self.generations.iter();
        generations.filter(move |(_, it)| it.stage < stage)
    }

    /// The hosts that have not been removed.
    pub fn current_hosts(&self) -> impl Iterator<Item = (&String, &HostDetails)> {
        let current = self.hosts.iter().filter(|(_, host)| !host.removed);
        current.map(|(id, host)| (id, &host.details))
    }

    pub fn remove_hosts(&mut self, mut which: impl FnMut(&str, &HostDetails) -> bool) {
        for (id, host) in &mut self.hosts {
            host.removed |= which(id, &host.details);
        }
    }

    /// Whether members accept an application's certificate, if it has not expired.
    pub fn accepts(&self, issued: &Issued) -> bool {
        let generation = self.generations.get(&issued.generation);
        !issued.revoked && generation.is_some_and(|it| it.stage < Stage::Retired)
    }

    /// The newest accepted certificate of each application and kind of client: the one that needs
    /// renewal in time.
    pub fn newest_certificates(&self) -> impl Iterator<Item = &Issued> {
        let mut newest = BTreeMap::new();
        for issued in self.certificates.values().filter(|it| self.accepts(it)) {
            let known: &mut &Issued = newest.entry((&issued.name, &issued.kind)).or_insert(issued);
            if (&issued.generation, issued.not_after) > (&known.generation, known.not_after) {
                *known = issued;
            }
        }
        newest.into_values()
    }

    /// The other certificates of an application that its clients have presented, and whether each
    /// is certainly still in use.
    pub fn presented_beside(
        &self,
        newest: &Issued,
        presented: impl Fn(&str) -> Option<Presentation>,
    ) -> Vec<(&String, &Issued, bool)> {
        let own = self.certificates.iter().filter(|(_, it)| {
            (&it.name, &it.kind) == (&newest.name, &newest.kind) && self.accepts(it)
        });
        let (current, others): (Vec<_>, Vec<_>) = own.partition(|(_, it)| *it == newest);
        let since = current
            .iter()
            .filter_map(|(serial, _)| Some(presented(serial)?.time))
            .max()
            .max(newest.created);
        // kube-apiserver and Patroni read their files for each connection, so an open one proves
        // nothing.
        let needs_restart = !["kubernetes", "json"].contains(&&*newest.kind);
        others
            .into_iter()
            .filter_map(|(serial, issued)| {
                let presentation = presented(serial)?;
                let is_recent = since.is_some_and(|since| presentation.time > since);
                Some((
                    serial,
                    issued,
                    is_recent || presentation.is_connected && needs_restart,
                ))
            })
            .collect()
    }

    /// The CA certificates with which clients verify members, in PEM.
    pub fn server_trust(&self) -> String {
        let signing = self.before(Stage::ClientsOnly);
        signing.map(|(_, it)| it.client.as_str()).collect()
    }
}

fn merge_records<T>(
    own: &mut BTreeMap<String, T>,
    other: BTreeMap<String, T>,
    merge: impl Fn(&mut T, T),
) {
    for (id, record) in other {
        match own.entry(id) {
            Entry::Vacant(vacant) => drop(vacant.insert(record)),
            Entry::Occupied(mut known) => merge(known.get_mut(), record),
        }
    }
}
