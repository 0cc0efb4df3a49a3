//! Keeps copies of a member's data away from the witness: a clone, or a disk that was rolled back.
//!
//! The member has a random token both in its data directory and in the store, and replaces it regularly. Of two copies, only the
//! one that replaces it first keeps a valid one. A token also has the record's serial number, which shows the other member if the
//! record has been rolled back.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::location::Location;
use super::object::{REPLACE, WitnessObject};
use crate::node::settings::Settings;
use crate::node::witness_store::ObjectVersion;
use etcd_base::disk::{RealDisk, replace_file};
use etcd_base::types::MemberId;

/// How often a running member replaces its token.
pub const CLAIM_INTERVAL: Duration = Duration::from_secs(60);
const REVOKED: &str = "revoked";
const FILE: &str = "witness.json";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Tokens {
    /// The name of the object.
    claim: String,
    /// `None`: the object may not exist yet.
    current: Option<String>,
    /// Saved before it is written to the store, so that the outcome of that write does not matter.
    next: String,
}

pub(super) enum ClaimError {
    /// This member must not use the witness.
    Lost(String),
    /// Says nothing about the claim.
    Unavailable(String),
}

impl From<String> for ClaimError {
    fn from(text: String) -> Self {
        Self::Unavailable(text)
    }
}

/// A claim that was valid when it was read.
pub(super) struct Verified(Tokens, Option<ObjectVersion>);

impl Verified {
    pub(super) fn serial(&self) -> u64 {
        self.0.current.as_deref().map_or(0, serial_of)
    }
}

pub(super) struct Claim {
    location: Location,
    name: String,
    path: PathBuf,
}

impl Claim {
    pub(super) fn new(settings: &Settings, member: MemberId, object: &WitnessObject) -> Self {
        Self {
            location: object.location.clone(),
            name: format!("{}.{member}.claim", object.stem),
            path: settings.member_dir.join(FILE),
        }
    }

    /// Writes nothing, so that it works with a full disk.
    pub(super) async fn verify(&self) -> Result<Verified, ClaimError> {
        let saved = match tokio::fs::read(&self.path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => {
                serde_json::from_slice::<Tokens>(&read.map_err(|error| self.file_error(&error))?)
                    .ok()
            }
        };
        let tokens = saved.filter(|it| it.claim == self.name).unwrap_or_default();
        let lost = |why: &str| {
            Err(ClaimError::Lost(format!(
                "{}: {why}; {REPLACE}",
                self.location.url
            )))
        };
        match self.location.get(&self.name).await? {
            None if tokens.current.is_none() => Ok(Verified(tokens, None)),
            None => lost(&format!("{} is missing", self.name)),
            Some((token, version))
                if tokens
                    .current
                    .iter()
                    .chain([&tokens.next])
                    .any(|it| token == it) =>
            {
                let current = Some(String::from_utf8_lossy(&token).into_owned());
                Ok(Verified(Tokens { current, ..tokens }, Some(version)))
            }
            Some((token, _)) if token == REVOKED => Err(ClaimError::Lost(
                "the cluster has been recovered without this member: run etcd cluster leave --force".to_owned(),
            )),
            Some(_) => lost(
                "another copy of this member has used the witness, or this member's data or the bucket has been rolled back",
            ),
        }
    }

    /// Returns the serial number in the new token.
    pub(super) async fn renew(
        &self,
        Verified(mut tokens, version): Verified,
        serial: u64,
    ) -> Result<u64, String> {
        // Otherwise an earlier write of the next token may still arrive.
        if tokens.next.is_empty() || tokens.current.as_ref() == Some(&tokens.next) {
            tokens.claim.clone_from(&self.name);
            tokens.next = format!("{serial}-{:032x}", rand::random::<u128>());
            let (path, content) = (
                self.path.clone(),
                serde_json::to_vec(&tokens).unwrap_or_default(),
            );
            let saved =
                tokio::task::spawn_blocking(move || replace_file(&RealDisk, &path, &content)).await;
            saved
                .unwrap_or_else(|error| Err(io::Error::other(error)))
                .map_err(|error| self.file_error(&error))?;
        }
        // After a conflict, the next verification shows whose write it was.
        let serial = serial_of(&tokens.next);
        self.location.put(&self.name, tokens.next, version).await?;
        Ok(serial)
    }

    /// The stored token; empty: there is none.
    pub(super) async fn token(&self) -> Result<String, String> {
        let found = self.location.get(&self.name).await?;
        Ok(found
            .map(|(token, _)| String::from_utf8_lossy(&token).into_owned())
            .unwrap_or_default())
    }

    /// The serial number in the stored token.
    pub(super) async fn serial(&self) -> Result<u64, String> {
        Ok(serial_of(&self.token().await?))
    }

    /// Ends another member's claim, unless it has been renewed since it had this token.
    pub(super) async fn revoke(&self, token: &str) -> Result<(), String> {
        let (stored, version) = self.location.get(&self.name).await?.unzip();
        let is_unchanged = stored.unwrap_or_default() == token;
        if is_unchanged
            && self
                .location
                .put(&self.name, REVOKED, version)
                .await?
                .is_some()
        {
            return Ok(());
        }
        Err("the other member is still using the witness".to_owned())
    }

    fn file_error(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.path.display())
    }
}

fn serial_of(token: &str) -> u64 {
    token
        .split_once('-')
        .and_then(|(it, _)| it.parse().ok())
        .unwrap_or(0)
}
