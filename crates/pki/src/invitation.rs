//! Join tokens: their text form, their creation and their redemption.
//!
//! A token lets each side verify the other: its fingerprint identifies the cluster, and its secret
//! the invited host. The registry has only the secret's hash. Only the issuer redeems a token, so
//! uses are counted exactly without consensus. A use is recorded by host key, which makes a
//! repetition free.

use std::collections::BTreeSet;
use std::fmt;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::authority::first_of;
use crate::registry::{Host, HostDetails, Invitation, Registry};
use crate::state::PkiState;
use crate::{Error, random_hex, sha256_hex, time_text};

const PREFIX: &str = "etcd1-";
const FINGERPRINT_BYTES: usize = 32;
const ID_BYTES: usize = 4;
const SECRET_BYTES: usize = 16;

/// Everything that a new host needs to find the cluster, verify it and prove that it is invited.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// `host:port` of the issuer's peer port, in the order in which to try them.
    pub addresses: Vec<String>,
    /// The SHA-256 of the peer CA's certificate.
    pub(crate) fingerprint: String,
    pub(crate) ticket: Ticket,
}

/// The part of a token that is sent to the cluster. Deliberately not `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ticket {
    id: String,
    secret: String,
}

/// Why an input has no join token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token has NUL bytes, and may be UTF-16: save it as UTF-8")]
    NotText,
    #[error(
        "this is not a join token, which starts with {PREFIX}: create one with etcd cluster \
         invite on a member"
    )]
    Missing,
    #[error("the token is mistyped or incomplete (its checksum does not match): copy it again")]
    Checksum,
}

impl Token {
    /// The public ID of its invitation.
    pub fn id(&self) -> &str {
        &self.ticket.id
    }

    /// Finds the token in a text, which may be a whole command, quoted, or wrapped over several
    /// lines.
    pub fn parse(input: &[u8]) -> Result<Self, TokenError> {
        let (text, ..) = encoding_rs::UTF_8.decode(input);
        let text = text.replace(|c: char| c.is_whitespace() || matches!(c, '"' | '\''), "");
        if text.contains('\0') {
            return Err(TokenError::NotText);
        }
        if !text.contains(PREFIX) {
            return Err(TokenError::Missing);
        }
        // The prefix also occurs in host names, as in a shell's prompt.
        let mut starts = text.match_indices(PREFIX);
        let token = starts.find_map(|(at, _)| Self::decode(&text[at + PREFIX.len()..]));
        token.ok_or(TokenError::Checksum)
    }

    fn decode(encoded: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (payload, checksum) = bytes.split_last_chunk()?;
        if crc32c::crc32c(payload) != u32::from_be_bytes(*checksum) {
            return None;
        }
        let (fingerprint, rest) = payload.split_at_checked(FINGERPRINT_BYTES)?;
        let (id, rest) = rest.split_at_checked(ID_BYTES)?;
        let (secret, addresses) = rest.split_at_checked(SECRET_BYTES)?;
        let addresses = std::str::from_utf8(addresses).ok()?.split(',');
        Some(Self {
            addresses: addresses.map(str::to_owned).collect(),
            fingerprint: hex::encode(fingerprint),
            ticket: Ticket {
                id: hex::encode(id),
                secret: hex::encode(secret),
            },
        })
    }

    /// Whether it was made by the cluster of this registry.
    pub fn belongs_to(&self, registry: &Registry) -> bool {
        let mut generations = registry.generations.values();
        generations
            .any(|it| first_of(&it.peer).is_ok_and(|der| sha256_hex(&der) == self.fingerprint))
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fixed = [&*self.fingerprint, &self.ticket.id, &self.ticket.secret].concat();
        let mut bytes = hex::decode(fixed).unwrap_or_default();
        bytes.extend(self.addresses.join(",").bytes());
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl Invitation {
    /// `open`, `revoked`, `used` or `expired`.
    pub fn status(&self, now: i64) -> &'static str {
        match self {
            Self { revoked: true, .. } => "revoked",
            _ if self.used_by.len() >= self.uses => "used",
            _ if now >= self.expires => "expired",
            _ => "open",
        }
    }

    pub fn is_open(&self, now: i64) -> bool {
        self.status(now) == "open"
    }
}

impl Registry {
    pub fn revoke_invitations(&mut self) {
        let unused = |it: &&mut Invitation| it.used_by.len() < it.uses;
        let open = self.invitations.values_mut().filter(unused);
        open.for_each(|it| it.revoked = true);
    }

    /// Checks that a host may enroll with a ticket. One that already has may repeat that, in case
    /// it lost the response.
    pub(crate) fn admit(
        &self,
        ticket: &Ticket,
        host: &str,
        now: i64,
    ) -> Result<&Invitation, Error> {
        let reject = |reason: &str| {
            Error::Invalid(format!(
                "the token {reason}: create a new one with etcd cluster invite on a member"
            ))
        };
        let invitation = self.invitations.get(&ticket.id);
        let invitation =
            invitation.filter(|it| it.secret_sha256 == sha256_hex(ticket.secret.as_bytes()));
        let invitation = invitation.ok_or_else(|| reject("is unknown to this cluster"))?;
        if self.hosts.get(host).is_some_and(|it| it.removed) {
            return Err(Error::Removed);
        }
        match invitation.status(now) {
            "revoked" => Err(reject(
                "has been revoked, by an operator or by a CA rotation",
            )),
            _ if invitation.used_by.contains(host) => Ok(invitation),
            "used" => Err(reject(&format!(
                "is used up ({0} of {0} uses)",
                invitation.uses
            ))),
            "expired" => Err(reject(&format!(
                "expired at {}",
                time_text(invitation.expires)
            ))),
            _ => Ok(invitation),
        }
    }
}

impl PkiState {
    /// Creates an invitation and returns its ID.
    pub fn invite(&mut self, uses: usize, expires: i64) -> String {
        let id = random_hex()[..2 * ID_BYTES].to_owned();
        let invitation = Invitation {
            issuer: self.host_key.id().to_owned(),
            secret_sha256: sha256_hex(self.host_key.invitation_secret(&id).as_bytes()),
            expires,
            uses,
            used_by: BTreeSet::new(),
            revoked: false,
        };
        self.registry.invitations.insert(id.clone(), invitation);
        id
    }

    /// The token of one of this host's invitations. `alternatives`: further addresses of its peer
    /// port.
    pub fn token(&self, id: &str, alternatives: &[String]) -> Result<Token, Error> {
        let own = &self.own()?.details.peer_address;
        let others = alternatives.iter().filter(|it| *it != own);
        Ok(Token {
            addresses: std::iter::once(own).chain(others).cloned().collect(),
            fingerprint: self.peer_authority()?.fingerprint(),
            ticket: Ticket {
                id: id.to_owned(),
                secret: self.host_key.invitation_secret(id),
            },
        })
    }

    /// Counts a use of an invitation and adds the host.
    pub(crate) fn redeem(
        &mut self,
        ticket: &Ticket,
        (host, details): (&str, HostDetails),
        now: i64,
    ) -> Result<(), Error> {
        if self.registry.admit(ticket, host, now)?.issuer != self.host_key.id() {
            return Err(Error::invalid(
                "only the member that created the token accepts it",
            ));
        }
        if let Some(invitation) = self.registry.invitations.get_mut(&ticket.id) {
            invitation.used_by.insert(host.to_owned());
        }
        let version = self.registry.hosts.get(host).map_or(0, |it| it.version + 1);
        let record = Host {
            version,
            details,
            removed: false,
        };
        self.registry.hosts.insert(host.to_owned(), record);
        Ok(())
    }
}
